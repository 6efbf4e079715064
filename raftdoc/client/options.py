"""The options of a client and of its calls, and sessions."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from dataclasses import dataclass
from os import PathLike
from typing import TYPE_CHECKING, Any, Final, Literal

from raftdoc.client.credentials import NO_CREDENTIALS, Credentials
from raftdoc.client.errors import InvalidUse
from raftdoc.limits import LABEL_CHARACTERS_MAX, MIB, REQUEST_TIMEOUT_MS_MAX, REQUEST_TIMEOUT_MS_PER_MIB

if TYPE_CHECKING:
    import ssl

Consistency = Literal["linearizable", "snapshot", "stale"]
Balance = Literal["round_robin", "random", "least_connections", "leader", "nearest"]
BALANCE_STRATEGIES: Final[tuple[Balance, ...]] = ("round_robin", "random", "least_connections", "leader", "nearest")

RESPONSE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The size limit for a response that is read into memory. It does not apply to streams."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientOptions:
    """The options that are fixed when a client is created."""

    balance: Balance = "leader"
    """How to choose the first node to try. `leader` picks the database's last known leader, which saves a hop.

    In a cluster with regions, it sends stale reads to the nearest replica instead.
    """
    connections_max: int = 64
    """The maximum number of connections per node, excluding watches. A call waits for a free one until its deadline."""
    connect_timeout_s: float = 2.0
    """The timeout for connecting to one node. After it, the client tries the next node.

    An open connection ends if the node's machine is silent for two seconds more than this.
    """
    discover: bool = True
    """Whether to discover the other nodes of the cluster. If False, only the given URLs are used."""
    topology_interval_s: float = 30.0
    """How often the client refreshes its list of nodes, as long as it is making calls or reading a watch."""
    idempotency: bool = True
    """Whether to send an idempotency key with every write, so that a retry does not apply it twice."""
    retry_rate_max: float = 0.1
    """The retry budget: retries per call, on average. It keeps retries from adding to an overload."""
    tls: ssl.SSLContext | None = None
    """The TLS context for `https` URLs. If None, it is built from `tls_ca`, `tls_cert` and `tls_key`."""
    tls_ca: str | PathLike[str] | None = None
    """A PEM file with the trusted CAs. If None, the CAs of the system are trusted."""
    tls_cert: str | PathLike[str] | None = None
    """A PEM file with the client's certificate."""
    tls_key: str | PathLike[str] | None = None
    """A file with the key of that certificate. If None, the key is in `tls_cert`."""
    unix_socket: str | PathLike[str] | None = None
    """A Unix socket that all connections use, regardless of the URL. `raftdoc.open` sets it."""
    read_only: bool = False
    """Whether the client rejects writes with AccessDenied, without sending them."""
    credentials: Credentials = NO_CREDENTIALS
    """Set by `Client(..., user=..., password=...)` or `Client(..., token=...)`."""
    region: str | None = None
    """The region whose nodes get the stale reads. If None or unavailable, the one with the shortest round trip."""

    def __post_init__(self) -> None:
        if self.balance not in list(BALANCE_STRATEGIES):
            raise InvalidUse(f"balance must be one of {', '.join(BALANCE_STRATEGIES)}, not {self.balance!r}")
        if type(self.connections_max) is not int or self.connections_max < 1:
            raise InvalidUse(f"connections_max must be a whole number of at least 1, not {self.connections_max!r:.60}")
        if self.region is not None and not (isinstance(self.region, str) and self.region):
            raise InvalidUse(f"region must be the name of a region, not {self.region!r:.60}")
        files = {"tls_ca": self.tls_ca, "tls_cert": self.tls_cert, "tls_key": self.tls_key}
        for name, file in files.items():
            if file is not None and not isinstance(file, str | PathLike):
                raise InvalidUse(f"{name} must be the path of a file, not {type(file).__name__}")
            if file is not None and self.tls is not None:
                raise InvalidUse(f"give tls or {name}, but not both")
        if self.tls_key is not None and self.tls_cert is None:
            raise InvalidUse("tls_key needs tls_cert, the certificate that it belongs to")
        _check_number("connect_timeout_s", self.connect_timeout_s, above=0)
        _check_number("topology_interval_s", self.topology_interval_s, above=0)
        _check_number("retry_rate_max", self.retry_rate_max, least=0, most=1)


class _DefaultTimeout(float):
    """Marks a timeout that the caller has not chosen. Only such a timeout grows with the size of a request."""


_DEFAULT_TIMEOUT_S: Final = _DefaultTimeout(10.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class CallOptions:
    """The options of calls. A client, a database and a collection each have them; `with_options` changes them."""

    timeout_s: float = _DEFAULT_TIMEOUT_S
    """The timeout of a call, including all its retries and hops. The default grows by 1 s for each MiB sent."""
    consistency: Consistency = "linearizable"
    """The consistency of reads. With `snapshot`, a read of a sharded database sees all shards at one point in time."""
    max_staleness_ms: int | None = None
    """With `stale` consistency, the maximum allowed age of the node's state."""
    session: Session | None = None
    idempotency_key: str | None = None
    """The idempotency key for one write, instead of a generated one.

    If a restarted program sends the same write with the same key, the write is applied only once.
    """

    label: str | None = None
    """A label for the writes, such as the name of a script. It is shown in the history of each changed document."""

    hold: bool = False
    """Whether the database retains the writes for `migrate --undo`. Set by migrations; needs the `schema` right."""

    typed: bool = False
    """Whether to read dates, binary data, decimals and NaN as datetime, bytes, Decimal and float.

    If False, they arrive as tagged objects such as `{"$date": ...}`, and a new UUID is stored as a string.
    """

    exact: bool | None = None
    """The JSON in which a program wants UUIDs and small 64-bit integers. If None, they arrive as UUID and `Long`.

    If True, both are tagged objects, unless `typed` is set. If False, the integer is a plain number, so writing the
    document back stores a 32-bit integer.
    """

    compress: bool | None = None
    """Whether to compress requests and responses.

    If None, only nodes on other machines compress their responses. If True, local nodes do too, and the client
    compresses bodies above 1 KiB, which helps on slow networks. If False, nothing is compressed.
    """

    missing_is_empty: bool = False
    """Whether reads, updates and deletes treat a missing collection as empty, instead of raising NotFound."""

    notebook_tables: bool = False
    """Whether lists of documents are returned as a subclass of list that a notebook shows as a table."""

    def __post_init__(self) -> None:
        for name in ("compress", "exact"):
            if not isinstance(flag := getattr(self, name), bool | None):
                raise InvalidUse(f"{name} must be True, False or None, not {flag!r:.60}")
        for name in ("typed", "missing_is_empty", "notebook_tables"):
            if not isinstance(flag := getattr(self, name), bool):
                raise InvalidUse(f"{name} must be True or False, not {flag!r:.60}")
        _check_number("timeout_s", self.timeout_s, above=0, most=600)
        if self.consistency not in ("linearizable", "snapshot", "stale"):
            raise InvalidUse(f"consistency must be linearizable, snapshot or stale, not {self.consistency!r}")
        if self.max_staleness_ms is not None:
            _check_number("max_staleness_ms", self.max_staleness_ms, least=0, most=86_400_000)
            if self.consistency != "stale":
                raise InvalidUse("max_staleness_ms needs consistency='stale'")
        key = self.idempotency_key
        if key is not None and not (isinstance(key, str) and key):
            raise InvalidUse(f"idempotency_key must be a string that is not empty, not {key!r:.60}")
        label = self.label
        if label is not None and not (isinstance(label, str) and 0 < len(label) <= LABEL_CHARACTERS_MAX):
            raise InvalidUse(f"label must be a string of 1 to {LABEL_CHARACTERS_MAX} characters, not {label!r:.60}")
        if self.session is not None and not isinstance(self.session, Session):
            raise InvalidUse(f"session must be the result of client.session(), not {self.session!r:.60}")

    def extra_time_s(self, body: bytes) -> float:
        """Return the time that a request with this body gets in addition to `timeout_s`."""
        if len(body) < MIB or not isinstance(self.timeout_s, _DefaultTimeout):
            return 0.0
        # The cap keeps the total below the longest timeout that a node accepts.
        return min(len(body) // MIB * REQUEST_TIMEOUT_MS_PER_MIB, REQUEST_TIMEOUT_MS_MAX // 2) / 1000

    def with_time_left(self, left_s: float) -> CallOptions:
        """Return these options for a later request of the same call. A default timeout can still grow."""
        is_default = isinstance(self.timeout_s, _DefaultTimeout)
        return self.changed({"timeout_s": _DefaultTimeout(left_s) if is_default else left_s})

    def never_stale(self) -> CallOptions:
        """Return these options without stale reads, for a read whose result must reflect all completed writes."""
        if self.consistency != "stale":
            return self
        return self.changed({"consistency": "linearizable", "max_staleness_ms": None})

    def changed(self, changes: Mapping[str, Any]) -> CallOptions:
        """Return a copy of the options with these changes.

        Raises:
            InvalidUse: an option is unknown, or its value is invalid.
        """
        known = [field.name for field in dataclasses.fields(self)]
        for name in changes:
            if name not in known:
                raise InvalidUse(f"there is no option {name} of calls; there are: {', '.join(known)}")
        return dataclasses.replace(self, **changes)


def _check_number(
    name: str, value: object, *, above: float = -math.inf, least: float = -math.inf, most: float = 86_400
) -> None:
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if not is_number or not above < value or not least <= value <= most:  # type: ignore[operator]
        bound = f"above {above}" if above > least else f"at least {least}"
        raise InvalidUse(f"{name} must be a number {bound} and at most {most}, not {value!r:.60}")


TOKEN_GROUPS_MAX: Final = 256
"""Keeps the token within the 8 KB limit of a header. Each group takes up to 25 bytes."""
CATALOG_GROUP_ID: Final = "0"
"""The id of the catalog group, which stores the list of databases."""


def indexes_of_documents(token: str) -> dict[str, str]:
    """Parse a token into a map from group id to log index, omitting the catalog.

    The catalog holds no documents. It appears in the token for a missing or renamed database.
    """
    parts = (part.partition(":") for part in token.split(",") if part)
    return {group: index for group, _, index in parts if group != CATALOG_GROUP_ID}


class Session:
    """Guarantees that a read sees all earlier writes and reads of the session, on any node and at any consistency.

    For each group, the session tracks the highest log index seen in any response, and never reads an older state. Calls
    in one session may run concurrently: each sees everything that completed before it began.
    """

    __slots__ = ("_groups", "_indexes", "_watched")

    def __init__(self) -> None:
        self._indexes: dict[str, int] = {}
        self._groups: dict[str | None, dict[str, None]] = {}
        """For each database, the groups that have served its calls, ordered from least to most recent response."""
        self._watched: set[str] = set()

    def note(self, token: str, database: str | None = None) -> None:
        """Record the `Raftdoc-Index` of a response."""
        groups = self._groups.setdefault(database, {})
        for part in token.split(","):
            group, _, index = part.partition(":")
            # The index 0 says nothing about a group. The state of a live query in one shard has such a pair.
            if len(index) < 20 and index.isdecimal() and int(index):
                groups.pop(group, None)
                groups[group] = None
                self._indexes[group] = max(int(index), self._indexes.get(group, 0))

    def is_included_in(self, token: str, database: str) -> bool:
        """Return whether a snapshot of a database has everything that this session has written or read there."""
        reached = {int(group): int(index) for group, index in indexes_of_documents(token).items()}
        # A group that the snapshot lacks is either the catalog, or was replaced by a group with a higher id.
        return all(
            reached[int(group)] >= self._indexes[group] if int(group) in reached else int(group) < max(reached)
            for group in [*self._groups.get(database, ())]
        )

    def note_change(self, database: str) -> None:
        """Record that a watch has delivered a change from this database."""
        self._watched.add(database)

    def needs_leader(self, database: str | None) -> bool:
        """Return whether the session may have seen a newer state than its token, because changes carry no log index."""
        return database in self._watched

    @property
    def token(self) -> str:
        """The highest index seen for each group, as `group:index,...`. Empty before the first response."""
        return ",".join(f"{group}:{index}" for group, index in self._indexes.items())

    def token_for(self, database: str | None) -> str:
        """Return the `Raftdoc-Min-Index` header for a call.

        If not all groups fit, it has only the catalog and the groups that most recently served the call's database.
        """
        if len(self._indexes) <= TOKEN_GROUPS_MAX:
            return self.token
        recent = list(self._groups.get(database, ()))[-TOKEN_GROUPS_MAX:]
        groups = sorted({CATALOG_GROUP_ID, *recent} & self._indexes.keys())
        return ",".join(f"{group}:{self._indexes[group]}" for group in groups)
