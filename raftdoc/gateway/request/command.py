"""A command with its session, and typed readers for its options."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, TypeAlias

from raftdoc.access.caller import Caller
from raftdoc.access.grants import Verb
from raftdoc.access.scram import ScramExchange
from raftdoc.document import JsonValue
from raftdoc.document.names import parse_collection_name, parse_database_name
from raftdoc.errors import InvalidName, RaftdocError
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, INVALID_NAMESPACE, INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.options.collations import parse_driver_collation
from raftdoc.gateway.options.drivers import DriverQuirks
from raftdoc.gateway.options.field_types import (
    check_required_fields,
    parse_count_field,
    to_number,
    wrong_value_error,
)
from raftdoc.gateway.options.field_types import format_bson_for_message as format_bson_for_message  # noqa: PLC0414 - handlers get it here
from raftdoc.gateway.options.variables import LetVariables
from raftdoc.gateway.protocol.failures import (
    NOT_SUPPORTED,
    CommandRefused,
)
from raftdoc.gateway.protocol.framing import Body, ConversionCache
from raftdoc.limits import NS_PER_MS, QUERY_PARSED_AT_ONCE_BYTES_MAX, REQUEST_TIMEOUT_MS_MAX
from raftdoc.node.admission import Slot
from raftdoc.node.tenants import UsageAccount
from raftdoc.query.context import EPOCH, EvaluationContext
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.routing.fast_path import MaybeAwaitable
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.idempotency.sessions import SESSION_PREFIX
from raftdoc.telemetry.tracing import Span

WRITES_MAX: Final = 10_000
"""The maximum number of writes in one command. Drivers split longer lists."""
INVALID_LENGTH: Final = 16
UUID_BYTES: Final = 16
NAMESPACE_BYTES_MAX: Final = 255
"""The maximum length of `database.collection`, as in MongoDB."""
TIMEOUT_NS_MAX: Final = REQUEST_TIMEOUT_MS_MAX * NS_PER_MS
ADMIN_DATABASE: Final = "admin"
NO_VARIABLES: Final = LetVariables({}, EvaluationContext(now=EPOCH))

COMMON_FIELDS: Final = frozenset(
    {
        "$db",
        "lsid",
        "txnNumber",
        "autocommit",
        "startTransaction",
        "readConcern",
        "writeConcern",
        "maxTimeMS",
        "collation",
    }
)
"""The fields that every command may have. They are read here, or by the session and transaction code."""


LARGE_JSON_FIELDS: Final = ("filter", "query", "pipeline", "update", "arrayFilters", "projection", "fields", "let")
"""The fields that handlers read with `MongoCommand.get_json`."""

SNAPSHOT_READ_COMMANDS: Final = frozenset({"find", "aggregate", "distinct"})


@dataclass(frozen=True, slots=True)
class PendingLogin:
    """A login in progress."""

    exchange: ScramExchange
    skips_end: bool = False
    """Whether the client skips the empty final round (`skipEmptyExchange`)."""
    is_proven: bool = False
    """Whether the client's proof has been verified, so that only the empty final round remains."""
    is_enforced: bool = True
    """False for an unenforced user, whose login gives the connection no caller identity."""


@dataclass(slots=True)
class ConnectionSession:
    """The state that a connection keeps about its client."""

    id: int
    address: str = ""
    server: str = ""
    """The server address that the client connected to."""
    is_local: bool = False
    """Whether the client is on this machine."""
    certificate: str = ""
    """The user named in the connection's verified certificate, or empty if there is no certificate."""
    application: str = ""
    """The client's `appName`. A write without a `comment` is recorded in the change log with this name as its label."""
    driver: DriverQuirks = field(default_factory=DriverQuirks)
    caller: Caller | None = None
    """The authenticated caller, or None if the client has not logged in."""
    login: PendingLogin | None = None
    on_login: Callable[[str, bool], None] | None = None
    """Counts the connection for a user, or raises TooManyConnections."""
    on_login_announced: Callable[[str], None] | None = None
    """Called with the user that a hello names, who is not authenticated yet. It may set `lockout`."""
    lockout: str | None = None
    """The reason why the login is no longer valid, or why the port has no capacity for it, if any.

    The connection is then closed, because drivers log in only on a new connection.
    """
    admit_guest: Callable[[], None] | None = None
    """Set if the connection has been above the limit. It raises OverBudget while the port is still full.

    The connection then serves pings and administration, but no documents. It stays open, because a driver retries on
    the same connection, and clears its whole pool if that has been closed.
    """
    has_used_documents: bool = False
    """Whether the connection has read or written documents, which a driver's monitor never does."""
    departure: asyncio.Future[None] | None = None
    """Done once the connection is lost."""
    command: MongoCommand | None = None
    """The command that is currently running on the connection."""
    span: Span | None = None
    """The span of the current command, if it is traced. It begins before the command is authorized."""
    database: str = ""
    """The database of the last authorized command."""
    is_gone: bool = False
    """Whether the connection has been closed."""
    may_wait: bool = True
    """False once the connection is closing, so that no command may start a long poll."""
    is_waiting: bool = False
    """Whether a hello or a change stream is in a long poll. Closing the connection does not wait for it."""
    is_load_balanced: bool = False
    """Whether the driver keeps each cursor and transaction on one connection, because of `loadBalanced=true`."""
    on_close: Callable[[], None] | None = None
    """Called when a load-balanced connection closes. Aborts the last transaction that the connection began."""
    hears_of_stop: bool = False
    """Whether the driver is notified immediately when this node starts to stop. See `monitors`."""
    is_streaming: bool = False
    """The last response had `moreToCome`."""
    sent_version: Body | None = None
    """The `topologyVersion` returned by the last hello."""


class MongoCommand:
    """A running command. The class attributes are defaults, and an instance stores only the values that differ."""

    account: UsageAccount | None = None
    """The account for the command's usage, once the command is authorized for an existing database."""
    shard_count = 1
    """The number of shards to use if the command creates a database."""
    orders_new_collections = False
    """Whether the collections that the command creates keep their insertion order by default."""
    converted: ConversionCache | None = None
    """See `preconvert_large_fields`."""
    diagnostic_collection_name: str | None = None
    """The collection that diagnostics show for the command. It need not be a valid name."""
    is_in_transaction = False
    idempotency_key: str | None = None
    """The key of a retryable write or of a transaction. None if the driver would not retry the command."""
    logical_session = ""
    """The part of `idempotency_key` that names the driver's session, or empty if there is no key."""
    nodes_wanted = 0
    """How many nodes must acknowledge the writes."""
    limit_ns: int | None = None
    """When `maxTimeMS` expires, or None without it."""
    is_answered = True
    """False if the client expects no response."""
    is_feed = False
    """The command waits for changes, so a long duration is normal."""
    is_of_account = False
    """See `CommandSpec.is_of_account`."""
    has_denied_write = False
    """Whether a write of a `bulkWrite` was denied. The response may report that only in a later batch."""
    reads_snapshot = False
    """Whether the command has the read concern `snapshot` and is outside a transaction."""
    time_member = b""
    """The encoded `operationTime` field of a read's response. See `operation_times`."""
    to = ""
    """The namespace that a pipeline or a rename writes to, such as `shop.orders`, for the audit log."""
    makes_database = False
    """Whether any of the statements can create documents.

    If so, the first statement already creates the database, so that its result is recorded there. Otherwise a retry of
    it could match documents that a later statement created.
    """

    def __init__(self, body: Body, session: ConnectionSession, now_ns: int, size: int) -> None:
        """Wrap a body that has passed `field_checks.check_envelope`. `size` is the message size in bytes."""
        self.body = body
        self.name = next(iter(body))
        self.database: str = body["$db"]
        self.session = session
        self.started_ns = now_ns
        self.size = size
        if "txnNumber" in body or "autocommit" in body:
            self._parse_transaction_fields()
        self.request = Request(
            now_ns + TIMEOUT_NS_MAX,
            RequestReport(),
            caller=session.caller,
            needs_token=self.is_in_transaction,
            slot=Slot(),
            label=body["comment"] if "comment" in body and type(body["comment"]) is str else session.application,
        )

    def _parse_transaction_fields(self) -> None:
        body = self.body
        self.is_in_transaction = body.get("autocommit") is False
        lsid, number = body.get("lsid"), body.get("txnNumber")
        id = lsid.get("id") if isinstance(lsid, dict) else None
        if isinstance(number, int) and isinstance(id, bytes) and len(id) == UUID_BYTES:
            self.logical_session = f"{SESSION_PREFIX}{id.hex()}"
            self.idempotency_key = f"{self.logical_session}:{number:d}"

    def deadline_after(self, limit_ms: int) -> int:
        """Return the deadline for a timeout that counts from the start of the command."""
        return self.started_ns + limit_ms * NS_PER_MS

    def restart_timeout(self, now_ns: int) -> None:
        """Restart the command's timeout, as far as `maxTimeMS` allows, unless the client has disconnected."""
        if not self.session.is_gone:
            end_ns = now_ns + TIMEOUT_NS_MAX
            self.request = self.request._replace(
                deadline_ns=end_ns if self.limit_ns is None else min(end_ns, self.limit_ns)
            )

    def with_database(self, database: str) -> MongoCommand:
        """Return a copy of the command for another database."""
        other = self._copy_to(_CommandPart(self))
        other.database = database
        return other

    def with_body(self, body: Body) -> MongoCommand:
        """Return a command with another body, but the same caller and deadline."""
        other = self._copy_to(_CommandPart(self))
        other.body, other.name, other.idempotency_key, other.logical_session = body, next(iter(body), ""), None, ""
        other._parse_transaction_fields()
        return other

    def with_request(self, request: Request) -> MongoCommand:
        """Return a copy of the command that uses `request` instead of its own."""
        other = self._copy_to(object.__new__(MongoCommand))
        other.request = request
        return other

    def _copy_to(self, other: MongoCommand) -> MongoCommand:
        vars(other).update(vars(self))
        return other

    @property
    def is_short(self) -> bool:
        """Whether the command is short enough for its filters and updates to be parsed on the event loop."""
        return self.size <= QUERY_PARSED_AT_ONCE_BYTES_MAX

    @property
    def is_ordered(self) -> bool:
        """Whether the writes stop at the first error. In a transaction they always do, because an error aborts it."""
        return self.get_flag("ordered", default=True) or self.is_in_transaction

    def build_step_request(self) -> Request:
        """Return a new request with the same caller and deadline, for one step of the command."""
        return self.request.subrequest()

    def require_right(self, verb: Verb, collection: str = "", *, database: str = "") -> None:
        """Raise AccessDenied unless the caller has a right, by default on the command's database."""
        if self.request.caller is not None:
            self.request.caller.rights.require(verb, database or self.database, collection)

    def collection_name(self, name: str = "") -> str:
        """Return the collection name in the command's first field, or in the field `name`.

        Raises:
            CommandRefused: the name is not valid.
        """
        value = self.body.get(name or self.name)
        if type(value) is not str:
            raise wrong_value_error("a collection", "named by a string", value, INVALID_NAMESPACE)
        return validate_namespace(self.database, value)

    def namespace(self, collection: str) -> str:
        return f"{self.database}.{collection}"

    # Options --------------------------------------------------------------------------------------

    def get_flag(self, name: str, default: bool = False) -> bool:
        """Return a boolean option. Numbers are accepted too, because clients send them."""
        return parse_flag(self.body, name, default)

    def get_integer(self, name: str, default: int) -> int:
        return parse_integer(self.body, name, default)

    def get_json(self, name: str) -> JsonValue:
        """Return a field converted to JSON, or None if it is missing.

        Raises:
            InvalidDocument: the field has a type that JSON cannot hold.
        """
        value = self.body.get(name)
        if self.converted is None or id(value) not in self.converted:
            return None if value is None else bson_to_json(value)
        # Remove the cached conversion, because the caller may modify it.
        made: JsonValue | RaftdocError = self.converted.pop(id(value))[1]
        if isinstance(made, RaftdocError):
            raise made
        return made

    def evaluate_variables(self, now_ms: int) -> LetVariables:
        """Return the variables that the command defines for its expressions."""
        if self.body.get("let") is None:
            return NO_VARIABLES
        return LetVariables(
            self.get_json("let"), EvaluationContext(now=tagged_date(now_ms, "/let"), seed=self.started_ns)
        )

    def skip_and_limit(self) -> tuple[int, int]:
        """Return the `skip` and `limit` of a `count`.

        `skip` may be any non-negative number. `limit` must be an integer. Its sign is ignored, and 0 means no limit.
        """
        limit = to_number(self.body.get("limit")) or 0
        return parse_count_field(self.body, "skip") or 0, parse_integer({"limit": abs(limit)}, "limit", 0)

    def collation(self) -> dict[str, Any] | None:
        """Return the collation of the command: see `parse_driver_collation`."""
        return parse_driver_collation(self.body["collation"]) if "collation" in self.body else None

    def with_collation(self, query: Body) -> Body:
        """Return a query body with the command's collation added."""
        collation = self.collation()
        return query if collation is None else {**query, "collation": collation}

    def cursor_options(self) -> Body:
        """Return the command's `cursor` options, or {} if it has none."""
        return self.body.get("cursor") or {}

    def get_writes(self, name: str) -> list[Any]:
        """Return a write command's documents or statements, enforcing the batch limit that `hello` reports."""
        writes = self.get_list(name)
        if not 0 < len(writes) <= WRITES_MAX:
            detail = f"Write batch sizes must be between 1 and {WRITES_MAX}. Got {len(writes)} operations."
            raise CommandRefused(detail, INVALID_LENGTH)
        return writes

    def get_list(self, name: str) -> list[Any]:
        check_required_fields(self.name, self.body, name)
        value = self.body[name]
        if not isinstance(value, list):
            raise wrong_value_error(f"{self.name}.{name}", "an array", value, TYPE_MISMATCH)
        return value


class _CommandPart(MongoCommand):
    """A copy of a command, used to run one part of the command's work.

    Reading or setting the copy's `request` reads or sets the `request` of the original command.
    """

    __slots__ = ("_whole",)

    def __init__(self, whole: MongoCommand) -> None:
        self._whole = whole

    @property
    def request(self) -> Request:
        return self._whole.request

    @request.setter
    def request(self, request: Request) -> None:
        self._whole.request = request


def preconvert_large_fields(body: Body) -> ConversionCache:
    """Convert the potentially large fields of a command to JSON in advance, for `MongoCommand.get_json`.

    This runs in the thread that parses a large message, because converting 100,000 ObjectIds would block the event loop
    for 0.1 seconds.
    """
    explained = body.get("explain")
    converted: ConversionCache = {}
    for value in map((explained if isinstance(explained, dict) else body).get, LARGE_JSON_FIELDS):
        if isinstance(value, dict | list):
            try:
                converted[id(value)] = value, bson_to_json(value)
            except RaftdocError as error:
                converted[id(value)] = value, error
    return converted


def parse_flag(body: Body, name: str, default: bool = False) -> bool:
    value = body.get(name)
    if type(value) is bool:
        return value
    if value is None:
        return default
    truth = to_number(value)
    if truth is None:
        raise wrong_value_error(name, "true or false", value, TYPE_MISMATCH)
    return bool(truth)


def parse_integer(body: Body, name: str, default: int) -> int:
    value = body.get(name)
    if value is None:
        return default
    if type(value) is int and value >= 0:
        return value
    number = to_number(value)
    if number is None or not float(number).is_integer():
        code = TYPE_MISMATCH if number is None else FAILED_TO_PARSE
        raise wrong_value_error(name, "a whole number", value, code)
    if number < 0:
        raise wrong_value_error(name, "0 or more", value, BAD_VALUE)
    return int(number)


def is_snapshot_read(name: str, body: Body) -> bool:
    """Return whether a command outside a transaction reads a snapshot.

    The other read concerns need no handling, because every read already gives stronger guarantees.

    Raises:
        CommandRefused: the read concern is not allowed for this command.
    """
    concern = body["readConcern"]
    is_snapshot = concern.get("level") == "snapshot"
    if concern.get("atClusterTime") is not None and (not is_snapshot or concern.get("afterClusterTime") is not None):
        raise CommandRefused("atClusterTime needs the level snapshot, and excludes afterClusterTime", INVALID_OPTIONS)
    # A cursor keeps the snapshot with which it was opened.
    if not is_snapshot or body.get("startTransaction") or name in ("getMore", "killCursors"):
        return False
    if name not in SNAPSHOT_READ_COMMANDS or "autocommit" in body:
        detail = "only find, aggregate, distinct and the first command of a transaction take the read concern snapshot"
        raise CommandRefused(detail, INVALID_OPTIONS)
    return True


@lru_cache(maxsize=1024)
def validate_namespace(database: str, collection: str | None = None) -> str:
    """Validate a database name and an optional collection name. Return the collection name, or "".

    Valid names are cached, because nearly every command has both.

    Raises:
        CommandRefused: a name is invalid, or refers to MongoDB's oplog.
    """
    if database == "local" and collection is not None and collection.startswith("oplog."):
        # Safety: an application that tails the oplog would mistake an empty collection for a cluster without writes.
        raise CommandRefused("there is no oplog: follow the changes with a change stream", NOT_SUPPORTED)
    try:
        parse_database_name(database)
        if collection is not None:
            parse_collection_name(collection)
    except InvalidName as error:
        raise CommandRefused(f"Invalid namespace: {error.detail}", INVALID_NAMESPACE) from None
    if collection is not None and (size := len(f"{database}.{collection}".encode())) > NAMESPACE_BYTES_MAX:
        detail = f"Fully qualified namespace is too long: it has {size} bytes, and can have {NAMESPACE_BYTES_MAX}"
        raise CommandRefused(detail, INVALID_NAMESPACE)
    return collection or ""


def parse_namespace(value: str) -> tuple[str, str]:
    """Split a namespace such as `shop.orders` into its database and collection names.

    Raises:
        CommandRefused: a name is not valid.
    """
    database, _, collection = value.partition(".")
    if not collection:
        raise CommandRefused(
            f"Invalid namespace: {format_bson_for_message(value)} has no collection", INVALID_NAMESPACE
        )
    return database, validate_namespace(database, collection)


CommandResult: TypeAlias = MaybeAwaitable[Body]
CommandHandler: TypeAlias = "Callable[[MongoCommand], CommandResult]"


@dataclass(frozen=True, slots=True)
class CommandSpec:
    """The declaration of a command: its handler, its fields and the privileges that it needs."""

    handle: CommandHandler
    fields: frozenset[str] = frozenset()
    """The fields that the handler reads, besides the command's name and the common fields."""
    needs: tuple[Verb, ...] = ()
    """The privileges that a caller needs on the command's collection or database, under access control."""
    does: tuple[Verb, ...] = ()
    """The verbs that the command performs beyond `needs`. The handler checks these privileges itself."""
    is_for_anybody: bool = False
    """Whether a client may send the command before it logs in."""
    has_filter: bool = False
    """Whether the command accepts arbitrary additional fields, for example as a filter."""
    is_of_database: bool = False
    """Whether the command applies to the whole database, whatever the value of its first field."""
    is_of_account: bool = False
    """Whether the command names a user or a role. Diagnostics show only the name of such a command."""
    only_looks: bool = False
    """Whether the command is read-only, although it needs the `admin` privilege."""
