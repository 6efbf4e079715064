"""POST /v1/dbs/{db}/txn: commits checks and writes on several collections atomically.

POST /v1/dbs/{db}/snapshots: returns a snapshot that the reads of a transaction can share.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final, NamedTuple

from raftdoc.access.caller import digest_bound_values
from raftdoc.api.operation import (
    DATABASE_PATH,
    POST,
    AccessKind,
    Audience,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import parse_request_fields
from raftdoc.api.protocol.exchange import Call, HandlerResult, Reply, Response
from raftdoc.api.protocol.names import validate_collection_name, validate_database_name
from raftdoc.api.protocol.preconditions import revision_to_match
from raftdoc.api.protocol.request_fields import parse_index_token, parse_turn_ticket
from raftdoc.api.protocol.responses import format_replay_headers, json_response
from raftdoc.api.routes.bulk_lines import VERBS, parse_write
from raftdoc.api.routes.bulk_writes import result_line
from raftdoc.api.routes.dependencies import Resource
from raftdoc.api.routes.ndjson import IdAssigner, LineIdAssigner
from raftdoc.api.routes.openapi_schemas import (
    ETAG,
    ID,
    STRING_SCHEMA,
    WRITE_FILTER,
    WRITE_LINES,
    Schema,
    array_of,
    object_of,
    optional_object_of,
    ref,
    with_collection_field,
)
from raftdoc.api.routes.query_parameters import parse_time
from raftdoc.api.routes.read_snapshots import format_snapshot, parse_snapshot
from raftdoc.database.statements.commits import ON_LOOP_STEPS_MAX, TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkResult
from raftdoc.database.transactions.transactions import encode_transaction
from raftdoc.database.waits.turns import Turn
from raftdoc.document import DocumentId, check_id, encode_json, id_key, with_id
from raftdoc.document.document import ParsedDocument
from raftdoc.errors import (
    Conflict,
    InvalidId,
    InvalidQuery,
    InvalidRequest,
    RaftdocError,
    TooLarge,
    TransactionConflict,
    check_known_fields,
    format_for_message,
    invalid_field_error,
)
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.limits import TRANSACTION_ANSWER_BYTES_MAX
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.portable import extract_portable_conditions, is_portable
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS, is_within_size_limits
from raftdoc.read_sets.projections import PROJECTION_BYTES_MAX, is_valid_projection
from raftdoc.routing.fast_path import map_result
from raftdoc.statemachine.commands import expected_revision
from raftdoc.statemachine.documents.update_steps import StepResult
from raftdoc.statemachine.draft import DraftOrder
from raftdoc.statemachine.operation_time import last_operation_time_at
from raftdoc.statemachine.transactions import checks
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

_PREFERS_RIGHTS: Final = re.compile(r"(?:^|,)\s*rights=(\w+)\s*(?:,|$)", re.IGNORECASE)
CHECK_CONDITIONS: Final = ("etag", "absent", "filter")
CHECK_FIELDS: Final = frozenset({"collection", "id", "since", "projection", *CHECK_CONDITIONS})


def _schema_for_check(properties: Schema) -> Schema:
    return object_of({"collection": STRING_SCHEMA} | properties)


SCHEMAS: Final[dict[str, Schema]] = {
    "TransactionWrite": {"oneOf": [with_collection_field(line) for line in WRITE_LINES]},
    "TransactionRequest": optional_object_of(
        {
            "checks": {
                "type": "array",
                "maxItems": LARGE_LIMITS.check_count,
                "items": {
                    "oneOf": [
                        _schema_for_check(
                            {
                                "id": ID,
                                "etag": ETAG | {"description": "The document has not changed since it was read."},
                            }
                        ),
                        _schema_for_check(
                            {"id": ID, "absent": {"const": True, "description": "The document does not exist."}}
                        ),
                        _schema_for_check(
                            {
                                "id": ID,
                                "filter": WRITE_FILTER
                                | {"description": "The document exists and matches, even if it has changed."},
                            }
                        ),
                        optional_object_of(
                            {
                                "collection": STRING_SCHEMA,
                                "filter": WRITE_FILTER,
                                "since": {
                                    "type": "string",
                                    "description": "The Raftdoc-Index of the read.",
                                },
                                "projection": {"type": "object", "description": "The `read_projection` of the read."},
                            },
                            required=("collection", "since"),
                            description="No matching document was created, deleted or changed since then.",
                        ),
                    ]
                },
                "description": "The checks that have to pass before the writes are done.",
            },
            "writes": {
                "type": "array",
                "maxItems": LARGE_LIMITS.write_count,
                "items": ref("TransactionWrite"),
                "description": "Lines of a bulk, each with its collection. They are done in this order.",
            },
            "answer": {"description": "Is kept with the idempotency key, and comes with the outcome of the request."},
        }
    ),
    "SnapshotRequest": optional_object_of(
        {"checks": {"type": "array", "description": "Checks of a transaction, which must hold in the snapshot."}}
    ),
    "Snapshot": object_of({"at": STRING_SCHEMA | {"description": "For `at` of a query, and for `since` of a check."}}),
    "Transaction": object_of(
        {"results": array_of(ref("BulkResultsLine")) | {"description": "The result of each write."}}
    ),
}


class _Transaction(NamedTuple):
    """The parsed body of a transaction."""

    checks: list[TransactionCheck]
    writes: list[TransactionWrite]
    answer: bytes | None


class TransactionRoutes(Resource):
    @POST(
        path=DATABASE_PATH + "/txn",
        summary="Write to several collections if all checks pass: everything, or nothing.",
        needs=Audience.SIGHTED,
        body=BodyKind.WRITES,
        request="TransactionRequest",
        responses=(ResponseSpec(200, "All writes were done.", "Transaction"),),
        errors=(412,),
    )
    def commit_transaction(self, call: Call) -> HandlerResult:
        parse = partial(
            _parse_transaction,
            identify=LineIdAssigner(call, self._ids),
            bytes_max=self._bytes_max,
            level=self._database.level,
        )
        return self._parser.parse_then(call, parse, self._commit)

    @POST(
        path=DATABASE_PATH + "/snapshots",
        summary="Name the present state of a database, so that later queries can read it.",
        access=AccessKind.READ,
        needs=Audience.SIGHTED,
        body=BodyKind.OBJECT,
        request="SnapshotRequest",
        is_body_required=False,
        responses=(ResponseSpec(200, "The snapshot. Nothing has to be done to end it.", "Snapshot"),),
    )
    async def take_snapshot(self, call: Call) -> Reply:
        database = validate_database_name(call.parameters[0])
        checked = await self._parser.parse(_parse_snapshot_checks, call.body, call.request.deadline_ns)
        if checked is None:
            at = (await self._database.history.take_snapshot(call.request, database)).indexes
        elif not (
            at := await self._database.transaction_snapshots.refresh(
                call.request, database, self._mark_changed_rights(call, checked)
            )
        ):
            raise Conflict("no snapshot is known in which all checks hold")
        call.request.report.indexes = at
        rights_index = self._database.access.catalog_index_of_rights(call.request.caller)
        return json_response({"at": format_snapshot(at, rights_index)})

    def _commit(self, call: Call, transaction: _Transaction) -> HandlerResult:
        done = self._commit_in_turn(call, validate_database_name(call.parameters[0]), transaction)
        if len(transaction.writes) > ON_LOOP_STEPS_MAX:
            return self._build_response_in_thread(call, transaction.writes, done)
        return map_result(done, self._build_commit_response, transaction.writes, call)

    async def _commit_in_turn(self, call: Call, database: str, transaction: _Transaction) -> BulkResult[StepResult]:
        """Commit a transaction. With `Prefer: turn`, report a conflict only when the next run has its turn."""
        ticket, (checked, writes, answer) = parse_turn_ticket(call.header(b"prefer")), transaction
        turn = Turn(database, call.request.user, ticket or "", will_rerun=ticket is not None)
        if not (checked or writes):
            if not ticket:
                raise InvalidRequest("a transaction must have writes, or checks, or both")
            self._database.turns.release(turn)
            return BulkResult([])
        try:
            return await self._database.commit_transaction(
                call.request,
                database,
                self._mark_changed_rights(call, checked),
                writes,
                bytes_max=self._bytes_max,
                answer=answer,
                turn=turn,
            )
        except TransactionConflict as conflict:
            if conflict.turn is not None and not call.channel.is_open:
                self._database.turns.release(turn)
            raise

    def _mark_changed_rights(self, call: Call, checked: list[TransactionCheck]) -> list[TransactionCheck]:
        """If the caller's rights may have changed since the transaction's reads, flag that in each commit check.

        Safety: a commit check normally ignores changes to documents that the caller's row filter hides. But the row
        filter depends on token claims and lookup results. If those values have changed, the transaction's queries may
        have seen documents that are hidden now. So a flagged check does not apply the row filter.
        """
        if (caller := call.request.caller) is None:
            return checked
        if sent := _PREFERS_RIGHTS.search(call.header(b"prefer")):
            has_changed = sent[1] != digest_bound_values(caller)
        else:
            # The client sent no digest of its rights. If the rights depend on lookups, assume that they have changed,
            # but only in an unsharded database. In a sharded database, the row filter may have confined the query to
            # one shard, and a check that ignores the row filter would then fail on every retry.
            record = self._database.record_of(call.parameters[0])
            has_changed = bool(caller.rights.bindings) and record is not None and not record.parts
        return (
            [each._replace(check=checks.with_unknown_rights(each.check)) for each in checked]
            if has_changed
            else checked
        )

    async def _build_response_in_thread(
        self, call: Call, writes: list[TransactionWrite], done: Awaitable[BulkResult[StepResult]]
    ) -> Response:
        return await self._parser.run_without_rejecting(partial(self._build_commit_response, writes, call, await done))

    def _build_commit_response(
        self, writes: list[TransactionWrite], call: Call, done: BulkResult[StepResult]
    ) -> Response:
        fields = format_replay_headers(call, done)
        lines = [result_line(*write, result) for write, result in zip(writes, done.results, strict=True)]
        return json_response({"results": lines}, fields=fields)


def _parse_transaction(body: bytes, *, identify: IdAssigner, bytes_max: int, level: int) -> _Transaction:
    members = parse_request_fields(body, SCHEMAS["TransactionRequest"]["properties"])
    LARGE_LIMITS.check_counts(len(_read_list_field(members, "checks")), len(_read_list_field(members, "writes")))
    return _Transaction(
        _parse_checks(members),
        parse_writes(
            _read_list_field(members, "writes"), "/writes", identify=identify, bytes_max=bytes_max, level=level
        ),
        _encode_stored_result(members.get("answer")),
    )


def _parse_snapshot_checks(body: bytes) -> list[TransactionCheck] | None:
    members = parse_request_fields(body, SCHEMAS["SnapshotRequest"]["properties"])
    return _parse_checks(members) if "checks" in members else None


def _parse_checks(members: dict[str, Any]) -> list[TransactionCheck]:
    return [
        _parse_check(value, f"/checks/{number}") for number, value in enumerate(_read_list_field(members, "checks"))
    ]


def _encode_stored_result(value: Any) -> bytes | None:
    if value is None:
        return None
    answer = encode_json(value)
    if len(answer) > TRANSACTION_ANSWER_BYTES_MAX:
        raise TooLarge("answer", limit=TRANSACTION_ANSWER_BYTES_MAX, came=len(answer))
    return answer


def _read_list_field(members: dict[str, Any], name: str) -> list[Any]:
    value = members.get(name)
    if value is None:
        return []
    if not isinstance(value, list):
        raise invalid_field_error(name, "an array", value)
    return value


def parse_writes(
    values: list[Any], pointer: str, *, identify: IdAssigner, bytes_max: int, level: int
) -> list[TransactionWrite]:
    """Parse an array of writes. Each has the form of a bulk line, plus its collection.

    Raises:
        InvalidRequest: a write is invalid. The error's pointer starts with `pointer`.
    """
    writes = []
    for position, value in enumerate(values):
        try:
            writes.append(_parse_write(value, position, identify, bytes_max, level))
        except RaftdocError as error:
            error.pointer = f"{pointer}/{position}{error.pointer or ''}"
            raise
    return writes


def read_pending(value: Any, *, bytes_max: int, level: int) -> bytes:
    """Parse a read's `pending` writes, which the read sees as if they had been applied.

    They are returned encoded as a transaction, which is never proposed.

    Raises:
        InvalidRequest: a write is invalid. The error's pointer is relative to the body.
    """
    if not isinstance(value, list):
        raise invalid_field_error("pending", "an array of writes", value)
    writes = parse_writes(value, "/pending", identify=require_document_id, bytes_max=bytes_max, level=level)
    return encode_transaction([], writes, bytes_max=bytes_max, answer=DraftOrder().encode())


def read_at(value: Any) -> tuple[tuple[GroupId, Index], ...] | int:
    """Parse a query's `at` option: a snapshot token, or a timestamp.

    For a token, return the log index of each group. For a timestamp, return the last operation time within its
    millisecond, so that the query sees every write of that millisecond.

    Raises:
        InvalidRequest: the value is neither.
    """
    if isinstance(value, str) and value.isascii():
        if (since_epoch := parse_time(value)) is not None:
            return last_operation_time_at(since_epoch // timedelta(milliseconds=1))
        with suppress(InvalidRequest):
            return parse_snapshot("at", value.encode())
    forms = "come from POST /v1/dbs/{db}/snapshots, or be a time like 2026-12-19T22:15:00Z"
    raise InvalidRequest(f"at must {forms}, not {format_for_message(value)}", pointer="/at")


def require_document_id(document: ParsedDocument, position: int) -> tuple[DocumentId, bytes]:
    if document.id is None:
        raise InvalidId("an insert in pending must have an _id, the same as later in the transaction", pointer="/_id")
    return document.id, with_id(document.normal, document.id)


def _parse_write(value: Any, position: int, identify: IdAssigner, bytes_max: int, level: int) -> TransactionWrite:
    verbs = [name for name in value if name != "collection"] if isinstance(value, dict) else []
    if len(verbs) != 1 or verbs[0] not in VERBS:
        raise InvalidRequest(f"a write must be an object with a collection and exactly one of {', '.join(VERBS)}")
    item = parse_write(
        verbs[0], value[verbs[0]], position, identify=identify, bytes_max=bytes_max, level=level, byte_count=0
    )
    return TransactionWrite(_parse_collection(value), item)


def _parse_collection(value: dict[str, Any]) -> str:
    name = value.get("collection")
    if not isinstance(name, str):
        raise invalid_field_error("collection", "the name of a collection", name)
    try:
        return validate_collection_name(name)
    except RaftdocError as error:
        error.pointer = "/collection"
        raise


def _parse_check(value: Any, pointer: str) -> TransactionCheck:
    try:
        if not isinstance(value, dict):
            raise InvalidRequest(f"a check must be an object, not {format_for_message(value)}")
        check_known_fields(value, CHECK_FIELDS)
        if "since" in value:
            return _parse_since_check(value)
        conditions = [name for name in CHECK_CONDITIONS if name in value]
        if "projection" in value:
            raise InvalidRequest("only a check with since can have a projection", pointer="/projection")
        if "id" not in value or len(conditions) != 1:
            raise InvalidRequest(f"a check must have an id and exactly one of {', '.join(CHECK_CONDITIONS)}, or since")
        id = check_id(value["id"])
        return TransactionCheck(
            _parse_collection(value), id, _parse_condition(conditions[0], value[conditions[0]], id_key(id))
        )
    except RaftdocError as error:
        error.pointer = pointer + (error.pointer or "")
        raise


def _parse_since_check(value: dict[str, Any]) -> TransactionCheck:
    token = value["since"]
    if not isinstance(token, str) or not token.isascii():
        raise invalid_field_error("since", "the value of a Raftdoc-Index header", token)
    for name in ("id", "etag", "absent"):
        if name in value:
            raise InvalidRequest(f"a check with since is for many documents: it cannot have {name}", pointer=f"/{name}")
    projection = value.get("projection")
    if projection is not None and not is_valid_projection(projection):
        detail = f"projection must map up to {PROJECTION_BYTES_MAX} characters of paths either all to 1 or all to 0"
        raise InvalidRequest(f"{detail}, not {format_for_message(projection)}", pointer="/projection")
    condition = value.get("filter", {})
    is_whole = is_portable(
        parse_filter(condition, "/filter", may_search=True).validate_for_request().root
    ) and is_within_size_limits(condition, SHORT_QUERY_LIMITS)
    portable = condition if is_whole else extract_portable_conditions(condition)
    # If one read visited a group twice, a document may have changed in between: take the older index.
    # Without the catalog's index, the token is from a read that had no row filter, and may have seen any document.
    indexes = ({CATALOG_GROUP: Index(0)} | dict(parse_index_token("since", token.encode(), min))).items()
    return TransactionCheck(_parse_collection(value), None, checks.unchanged_check(portable, indexes, projection))


def _parse_condition(kind: str, value: Any, key: bytes) -> checks.Check:
    if kind == "etag":
        if not isinstance(value, str):
            raise invalid_field_error("etag", "an entity tag (a string)", value)
        revision = expected_revision(revision_to_match({b"if-match": value.encode()}))
        assert revision is not None
        return checks.revision_check(key, revision)
    if kind == "absent":
        if value is not True:
            raise InvalidRequest(
                f"absent must be true, not {format_for_message(value)}: use etag or filter if the document exists",
                pointer="/absent",
            )
        return checks.revision_check(key, 0)
    if not is_portable(parse_filter(value, "/filter", limits=SHORT_QUERY_LIMITS).validate_for_request().root):
        raise InvalidQuery(
            "the filter of a check must use comparison and logic only, not $regex, $expr or $jsonSchema: "
            "read the document, and check its etag",
            pointer="/filter",
            mongo_code=BAD_VALUE,
        )
    return checks.filter_check(key, value)
