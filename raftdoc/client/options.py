"""The options of a client and of its calls, and sessions."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from dataclasses import dataclass
from os import PathLike
from typing import TYPE_CHECKING, Any, Final, Literal

from raftdoc.client.credentials import NOBODY, Credentials
from raftdoc.client.errors import InvalidUse

if TYPE_CHECKING:
    import ssl

Consistency = Literal["linearizable", "snapshot", "stale"]
Balance = Literal["round_robin", "random", "least_connections", "leader", "nearest"]
BALANCES: Final[tuple[Balance, ...]] = ("round_robin", "random", "least_connections", "leader", "nearest")

RESPONSE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The limit for a response that is read at once; streams are read piece by piece."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientOptions:
    """The options that are fixed when a client is created."""

    balance: Balance = "leader"
    """Which node is asked first. `leader` is the last known leader of the database, which saves a hop."""
    connections_max: int = 64
    """The most connections to each node. A call waits for a free one until its deadline. Watches do not count."""
    connect_timeout_s: float = 2.0
    """The timeout for connecting to one node. After it, the client tries the next node."""
    discover: bool = True
    """Whether to discover the other nodes of the cluster. If False, only the given URLs are used."""
    topology_interval_s: float = 30.0
    """How often the client asks which nodes there are, while it makes calls or reads a watch."""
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
    """The socket to which all connections go, whatever the URL is. `raftdoc.open` sets it."""
    credentials: Credentials = NOBODY
    """Set by `Client(..., user=..., password=...)` or `Client(..., token=...)`."""

    def __post_init__(self) -> None:
        if self.balance not in list(BALANCES):
            raise InvalidUse(f"balance must be one of {', '.join(BALANCES)}, not {self.balance!r}")
        if type(self.connections_max) is not int or self.connections_max < 1:
            raise InvalidUse(f"connections_max must be a whole number of at least 1, not {self.connections_max!r:.60}")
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


@dataclass(frozen=True, slots=True, kw_only=True)
class CallOptions:
    """The options of calls. A client, a database and a collection each have them; `with_options` changes them."""

    timeout_s: float = 10.0
    """The timeout of a call, including all its retries and hops."""
    consistency: Consistency = "linearizable"
    """The consistency of reads. With `snapshot`, a read of a sharded database sees all shards at one point in time."""
    max_staleness_ms: int | None = None
    """With the consistency `stale`: the greatest age that the node's state may have."""
    session: Session | None = None
    idempotency_key: str | None = None
    """The key for one write, instead of a generated one. If a restarted program sends the same write with the same key,
    the write is applied only once.
    """

    typed: bool = False
    """Whether to read dates, binary data, decimals, UUIDs and NaN as datetime, bytes, Decimal, UUID and float.

    If False, they arrive as tagged objects such as `{"$date": ...}`, and a UUID is sent as a string.
    """

    exact: bool = False
    """Whether a 64-bit integer that fits 32 bits keeps its type: as `{"$numberLong": "5"}`, or with `typed` as `Long`.

    If False, it arrives as a plain int, and a document that is written back has an int there.
    """

    compress: bool | None = None
    """If None, nodes on other machines compress their responses. If True, local nodes do too, and the client compresses
    bodies above 1 KiB, which helps on slow networks. If False, nothing is compressed.
    """

    missing_is_empty: bool = False
    """Whether reads, updates and deletions find nothing in a collection that does not exist. If False: NotFound."""

    notebook_tables: bool = False
    """Whether lists of documents are returned as a subclass of list that a notebook shows as a table."""

    def __post_init__(self) -> None:
        if self.compress is not None and not isinstance(self.compress, bool):
            raise InvalidUse(f"compress must be True, False or None, not {self.compress!r:.60}")
        for name in ("typed", "exact", "missing_is_empty", "notebook_tables"):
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
        if self.session is not None and not isinstance(self.session, Session):
            raise InvalidUse(f"session must be the result of client.session(), not {self.session!r:.60}")

    def never_stale(self) -> CallOptions:
        """Return the options for a read that decides something. A node that lags would deny a write that was done."""
        if self.consistency != "stale":
            return self
        return self.changed({"consistency": "linearizable", "max_staleness_ms": None})

    def changed(self, changes: Mapping[str, Any]) -> CallOptions:
        """Return the options with these changes.

        Raises:
            InvalidUse: there is no such option, or it cannot have this value.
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
"""A header has 8 KB, and a group takes up to 25 bytes."""
CATALOG: Final = "0"
"""The group that knows all databases."""


def indexes_of_documents(token: str) -> dict[str, str]:
    """Return the indexes in a token by their groups, without that of the catalog.

    The catalog has no documents. The token of a missing or renamed database names it.
    """
    parts = (part.partition(":") for part in token.split(",") if part)
    return {group: index for group, _, index in parts if group != CATALOG}


class Session:
    """Guarantees that a read sees all earlier writes and reads of the session, on any node and at any consistency.

    For each group, the session remembers the newest state that a response has shown, and accepts no older one. Calls of
    one session may run concurrently: each sees what had completed before it began.
    """

    __slots__ = ("_groups", "_indexes", "_watched")

    def __init__(self) -> None:
        self._indexes: dict[str, int] = {}
        self._groups: dict[str | None, dict[str, None]] = {}
        """The groups that have responded, by the database of the call, in the order of their last responses."""
        self._watched: set[str] = set()

    def note(self, token: str, database: str | None = None) -> None:
        """Record the `Raftdoc-Index` of a response."""
        groups = self._groups.setdefault(database, {})
        for part in token.split(","):
            group, _, index = part.partition(":")
            if len(index) < 20 and index.isdecimal():
                groups.pop(group, None)
                groups[group] = None
                self._indexes[group] = max(int(index), self._indexes.get(group, 0))

    def note_change(self, database: str) -> None:
        """Remember that a watch has shown a change of a database."""
        self._watched.add(database)

    def needs_leader(self, database: str | None) -> bool:
        """Return whether the session may have seen more than its token names: a change has no `Raftdoc-Index`."""
        return database in self._watched

    @property
    def token(self) -> str:
        """The newest states of all groups; empty before the first response."""
        return ",".join(f"{group}:{index}" for group, index in self._indexes.items())

    def token_for(self, database: str | None) -> str:
        """Return the `Raftdoc-Min-Index` for a call. If not all groups fit, it has the catalog and the groups that last
        served the call's database.
        """
        if len(self._indexes) <= TOKEN_GROUPS_MAX:
            return self.token
        recent = list(self._groups.get(database, ()))[-TOKEN_GROUPS_MAX:]
        groups = sorted({CATALOG, *recent} & self._indexes.keys())
        return ",".join(f"{group}:{self._indexes[group]}" for group in groups)
