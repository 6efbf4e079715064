"""The settings of one node, and the table that defines them.

The table decides names, flags, environment variables, the text of `raftdoc serve --help` and what the
operations manual has to list. A setting that is not in the table does not exist.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

from raftdoc import limits
from raftdoc.ids import ClusterId, NodeId
from raftdoc.server import setting_values as values
from raftdoc.server.setting_values import Address


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of a node. Addresses as text are `host:port`. Every member has a row in SETTINGS."""

    node: NodeId
    cluster_id: ClusterId
    data: Path
    http: Address
    mongo: Address | None
    mongo_replica_set: str
    """Empty: the nodes present themselves as routers."""
    mongo_advertise: Mapping[NodeId, str]
    peer: Address
    peers: Mapping[NodeId, str]
    """The initial members, this node included; read only when the cluster is first started."""
    http_advertise: str
    """A URL without a trailing slash."""
    peer_advertise: str
    host: str
    replicas: int
    node_groups_max: int
    join: str
    dial: Mapping[NodeId, str]
    secret: bytes = field(repr=False)
    secret_file: Path | None
    insecure: bool
    tls_cert: Path | None
    """With it the node speaks HTTPS."""
    tls_key: Path | None
    tls_client_ca: Path | None
    tls_ca: Path | None
    http_names: frozenset[str]
    cors_origins: frozenset[str]
    access_grace_ms: int
    audit_file: Path | None
    audit: frozenset[str]
    backup_folder: Path | None
    backup_credentials: Path | None
    backup_key_file: Path | None
    peer_tls: Literal["off", "accept", "require"]
    peer_tls_cert: Path | None
    peer_tls_key: Path | None
    peer_tls_ca: Path | None
    reads: Literal["lease", "readindex"]
    heartbeat_interval_ms: int
    election_timeout_ms: int
    request_timeout_ms: int
    drain_timeout_ms: int
    clock_file: Path | None
    log_segment_bytes: int
    log_bytes_max: int
    log_cache_bytes: int
    disk_reserve_bytes: int
    spill_bytes_max: int
    block_cache_bytes: int
    memory_bytes_max: int | None
    """None: it follows from the machine."""
    snapshot_bytes_per_s: int
    document_bytes_max: int
    idempotency_retention_ms: int
    http_connections_max: int
    slow_ms: int
    log_level: str
    log_format: Literal["text", "json"]


class Mark(NamedTuple):
    """Takes the place of a default that is not a value."""

    name: str


REQUIRED = Mark("required")
DERIVED = Mark("derived")


class Setting(NamedTuple):
    """One row. `parse` accepts the value from a file, a variable or a flag; its ValueError completes "it must be
    ..."."""

    name: str
    parse: Callable[[Any], Any]
    default: Any
    """REQUIRED, DERIVED (see `default_text`), or the value itself."""
    metavar: str
    help: str
    default_text: str = ""

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        return "RAFTDOC_" + self.name.upper()

    @property
    def is_switch(self) -> bool:
        return self.parse is values.switch

    @property
    def is_secret(self) -> bool:
        """Return whether the value must not be shown."""
        return self.parse is values.secret

    @property
    def is_repeatable(self) -> bool:
        return self.parse in (values.node_addresses, values.host_names, values.origins, values.audited)

    @property
    def default_shown(self) -> str:
        """Return the default as the help and the manual show it."""
        if self.default is REQUIRED:
            return "required"
        if self.default_text:
            return self.default_text
        if isinstance(self.default, bool):
            return "true" if self.default else "false"
        if isinstance(self.default, int):
            return values.shown(self.default, self.name)
        return str(self.default) if self.default else "none"


MS = "MS"
BYTES = "BYTES"
ADDRESS = "HOST:PORT"

SETTINGS: tuple[Setting, ...] = (
    Setting("node", values.node_id, REQUIRED, "ID", "name of this node, such as n1; no two nodes may have the same"),
    Setting(
        "cluster_id",
        values.label,
        REQUIRED,
        "NAME",
        "name of the cluster; a node refuses peers and data of another cluster",
    ),
    Setting(
        "data", values.path, REQUIRED, "DIR", "directory of this node's log and state; created if it does not exist"
    ),
    Setting("http", values.address, Address("127.0.0.1", 8101), ADDRESS, "address on which the node serves clients"),
    Setting(
        "mongo",
        values.address,
        None,
        ADDRESS,
        "address on which the node speaks MongoDB's protocol, such as 127.0.0.1:27017; needs `raftdoc[mongo]`",
    ),
    Setting(
        "mongo_replica_set",
        values.label,
        "",
        "NAME",
        "name of the replica set as whose members the nodes present themselves to MongoDB's clients; without one they "
        "are routers. The same on every node",
    ),
    Setting(
        "mongo_advertise",
        values.node_addresses,
        MappingProxyType({}),
        "ID=HOST:PORT,...",
        "addresses at which MongoDB's clients reach the members of the replica set; the same on every node",
        "the host of each node's `http_advertise`, with the port of `mongo`",
    ),
    Setting(
        "peer",
        values.address,
        Address("127.0.0.1", 7101),
        ADDRESS,
        "address on which the node listens for the other nodes",
    ),
    Setting(
        "peers",
        values.node_addresses,
        DERIVED,
        "ID=HOST:PORT,...",
        "the first members and their peer addresses, this node included; the same on every node",
        "this node alone",
    ),
    Setting(
        "http_advertise",
        values.url,
        DERIVED,
        "URL",
        "URL at which clients reach this node, if it differs from the address it listens on",
        "http:// and the `http` setting, with the host of `peer_advertise` for 0.0.0.0; https:// with `tls_cert`",
    ),
    Setting(
        "peer_advertise",
        values.reachable_address,
        DERIVED,
        ADDRESS,
        "address at which peers reach this node, if it differs from the address it listens on",
        "its address in `peers`",
    ),
    Setting(
        "host",
        values.label,
        DERIVED,
        "LABEL",
        "name of the machine: replicas are kept on different hosts where possible",
        "the machine's host name",
    ),
    Setting(
        "replicas",
        values.count(1, limits.REPLICAS_MAX),
        limits.REPLICAS,
        "COUNT",
        "number of replicas of a new database; fewer if the cluster has fewer nodes. The same on every node",
    ),
    Setting(
        "node_groups_max",
        values.count(1, limits.GROUPS_MAX),
        limits.NODE_GROUPS_MAX,
        "COUNT",
        "number of groups on one node above which no database with parts is created. The same on every node",
    ),
    Setting(
        "join",
        values.url,
        "",
        "URL",
        "URL of any node of a running cluster: this node asks it to join, unless it has joined before; leave out "
        "`peers`",
    ),
    Setting(
        "dial",
        values.node_addresses,
        MappingProxyType({}),
        "ID=HOST:PORT",
        "connect to this peer at this address instead of the one it advertises; for tests that put a proxy between "
        "nodes",
    ),
    Setting(
        "secret",
        values.secret,
        b"",
        "TEXT",
        "secret that the nodes of a cluster share, to recognise each other; prefer `secret_file`",
    ),
    Setting("secret_file", values.path, None, "FILE", "file with the secret on its first line"),
    Setting(
        "insecure",
        values.switch,
        False,
        "",
        "listen beyond loopback without TLS, because something else protects the connections: anybody who can reach "
        "the port can read and change all data",
    ),
    Setting(
        "tls_cert",
        values.path,
        None,
        "FILE",
        "certificate of this node as PEM, followed by the CAs between it and the root, if any: clients must then use "
        "HTTPS",
    ),
    Setting("tls_key", values.path, None, "FILE", "private key of `tls_cert`, as PEM without a password"),
    Setting(
        "tls_client_ca",
        values.path,
        None,
        "FILE",
        "CAs of the certificates that clients may show; a client may also show none",
    ),
    Setting(
        "tls_ca",
        values.path,
        None,
        "FILE",
        "CAs that are trusted when this node calls others by HTTPS, as it does to join a cluster",
        "the CAs of the system",
    ),
    Setting(
        "http_names",
        values.host_names,
        frozenset(),
        "NAME,...",
        "host names by which clients call this node, beside its addresses; a cluster without users refuses others",
    ),
    Setting(
        "cors_origins",
        values.origins,
        frozenset(),
        "URL,...",
        "origins of web pages that may use this node from a browser, such as https://app.example.com; * means all",
    ),
    Setting(
        "access_grace_ms",
        values.milliseconds(1000, 24 * 3600 * 1000),
        limits.ACCESS_GRACE_MS,
        MS,
        "how long a node of a locked cluster admits users after it has lost the majority: it may not know who was "
        "locked out",
    ),
    Setting(
        "audit_file",
        values.path,
        None,
        "FILE",
        "file in which the node notes changes of users, schema and members, and failed logins, as JSON lines",
    ),
    Setting(
        "audit",
        values.audited,
        frozenset(),
        "read,write",
        "which operations on documents are noted there as well",
    ),
    Setting(
        "backup_folder",
        values.path,
        None,
        "DIR",
        "folder in which scheduled backups may be written, such as a mounted share; object stores need none",
    ),
    Setting(
        "backup_credentials",
        values.path,
        None,
        "FILE",
        "file with lines such as AWS_ACCESS_KEY_ID=..., for the object stores of scheduled backups",
    ),
    Setting(
        "backup_key_file",
        values.path,
        None,
        "FILE",
        "key that scheduled backups are encrypted with; `raftdoc backup key` makes one. The same on every node",
    ),
    Setting(
        "peer_tls",
        values.one_of("off", "accept", "require"),
        "off",
        "off|accept|require",
        "TLS between nodes: accept uses it with every node that accepts it too; require refuses all others",
    ),
    Setting(
        "peer_tls_cert",
        values.path,
        None,
        "FILE",
        "certificate that this node shows to the others, as PEM; one of its DNS names must be the name of the node",
    ),
    Setting("peer_tls_key", values.path, None, "FILE", "private key of `peer_tls_cert`, as PEM without a password"),
    Setting("peer_tls_ca", values.path, None, "FILE", "CAs of the certificates of the nodes"),
    Setting(
        "reads",
        values.one_of("lease", "readindex"),
        "lease",
        "lease|readindex",
        "how the leader confirms linearizable reads: by its lease, or by a round of messages for every batch of reads",
    ),
    Setting(
        "heartbeat_interval_ms",
        values.milliseconds(10, 10_000),
        limits.HEARTBEAT_INTERVAL_MS,
        MS,
        "how often a leader sends heartbeats; at most a third of the election timeout",
    ),
    Setting(
        "election_timeout_ms",
        values.milliseconds(50, 60_000),
        limits.ELECTION_TIMEOUT_MS,
        MS,
        "how long a leader may be silent; after one to two times this, a new one is elected. The same on every node",
    ),
    Setting(
        "request_timeout_ms",
        values.milliseconds(1, limits.REQUEST_TIMEOUT_MS_MAX),
        limits.REQUEST_TIMEOUT_MS,
        MS,
        "deadline of a request without the header Raftdoc-Timeout",
    ),
    Setting(
        "drain_timeout_ms",
        values.milliseconds(0, limits.REQUEST_TIMEOUT_MS_MAX),
        limits.DRAIN_TIMEOUT_MS,
        MS,
        "how long a node that gets SIGTERM waits for open requests and for new leaders of its groups",
    ),
    Setting(
        "clock_file",
        values.path,
        None,
        "FILE",
        "for tests: file with the offset and rate of this node's clocks, read at every tick; the node warns about "
        "it at start",
    ),
    Setting(
        "log_segment_bytes",
        values.byte_count(1 * limits.MIB, 1024 * limits.MIB),
        limits.LOG_SEGMENT_BYTES,
        BYTES,
        "size of one file of the Raft log; the file is allocated at once",
    ),
    Setting(
        "log_bytes_max",
        values.byte_count(16 * limits.MIB, 1024 * 1024 * limits.MIB),
        limits.LOG_BYTES_MAX,
        BYTES,
        "size of the Raft log on disk; a follower that needs older entries gets a snapshot instead",
    ),
    Setting(
        "log_cache_bytes",
        values.byte_count(1 * limits.MIB, 16 * 1024 * limits.MIB),
        limits.LOG_CACHE_BYTES,
        BYTES,
        "size of the newest entries of all groups that are kept in memory",
    ),
    Setting(
        "disk_reserve_bytes",
        values.byte_count(0, 1024 * 1024 * limits.MIB),
        limits.DISK_RESERVE_BYTES,
        BYTES,
        "if the disk has less free space than this, the node refuses writes (507) and hands its leaderships over",
    ),
    Setting(
        "spill_bytes_max",
        values.byte_count(0, 1024 * 1024 * limits.MIB),
        limits.SPILL_BYTES_MAX,
        BYTES,
        "disk space for the temporary files of long sorts, groups and results; above it, a query is refused",
    ),
    Setting(
        "block_cache_bytes",
        values.byte_count(1 * limits.MIB, 1024 * 1024 * limits.MIB),
        limits.BLOCK_CACHE_BYTES,
        BYTES,
        "memory for blocks of the state that were read from disk",
    ),
    Setting(
        "memory_bytes_max",
        values.byte_count(0, 1024 * 1024 * limits.MIB),
        None,
        BYTES,
        "above this much memory, the node ends large pipelines and sorts; 0 means never",
        "nine tenths of the machine's or container's memory",
    ),
    Setting(
        "snapshot_bytes_per_s",
        values.byte_count(64 * limits.KIB, 16 * 1024 * limits.MIB),
        limits.SNAPSHOT_BYTES_PER_S,
        BYTES,
        "bytes of snapshots, before compression, that a node sends per second while it also has writes; an idle "
        "node sends faster",
    ),
    Setting(
        "document_bytes_max",
        values.byte_count(1 * limits.KIB, limits.DOCUMENT_BYTES_CEILING),
        limits.DOCUMENT_BYTES_MAX,
        BYTES,
        "largest document; above it a write is refused (413). The same on every node",
    ),
    Setting(
        "idempotency_retention_ms",
        values.milliseconds(1000, 365 * 24 * 3600 * 1000),
        limits.IDEMPOTENCY_RETENTION_MS,
        MS,
        "how long the outcome of a write is kept under its idempotency key. The same on every node",
    ),
    Setting(
        "http_connections_max",
        values.count(1, 100_000),
        limits.HTTP_CONNECTIONS_MAX,
        "COUNT",
        "maximum number of open HTTP connections. The port for MongoDB clients can have as many again",
    ),
    Setting(
        "slow_ms",
        values.milliseconds(0, limits.REQUEST_TIMEOUT_MS_MAX),
        limits.SLOW_MS,
        MS,
        "requests on documents that take at least so long are remembered and logged; 0 means none",
    ),
    Setting(
        "log_level",
        values.one_of("debug", "info", "warning", "error"),
        "info",
        "debug|info|warning|error",
        "lowest level of the lines that are written to standard error",
    ),
    Setting(
        "log_format",
        values.one_of("text", "json"),
        "text",
        "text|json",
        "format of these lines: key=value, or one JSON object each",
    ),
)

BY_NAME: Mapping[str, Setting] = {setting.name: setting for setting in SETTINGS}
