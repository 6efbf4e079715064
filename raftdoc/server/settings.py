"""The settings of a node. To add one, declare it in `Settings`, and use it.

The declaration gives the setting its flag, its environment variable, its key in the file, its line in `raftdoc serve
--help` and its row in the reference. A lower layer cannot import this module. Instead it declares a field of the same
name in its own settings class, and `Settings.build_layer_settings` fills that field.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeVar

from raftdoc import limits
from raftdoc.http.proxies import Networks
from raftdoc.ids import ClusterId, NodeId
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.server import setting_values as values
from raftdoc.server.setting_values import Address

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

LayerSettings = TypeVar("LayerSettings", bound="DataclassInstance")


class DefaultSentinel(NamedTuple):
    """A placeholder for a default that is not a value."""

    name: str


REQUIRED = DefaultSentinel("required")
DERIVED = DefaultSentinel("derived")


class SettingDeclaration(NamedTuple):
    """The declaration of one setting: how it is parsed and how it is documented."""

    name: str
    parse: Callable[[Any], Any]
    """Parses the value from a file, a variable or a flag. Its ValueError's message completes "it must be ..."."""
    default: Any
    """REQUIRED, DERIVED (see `default_text`), or the value itself."""
    metavar: str
    help: str
    default_text: str = ""

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def environment_variable(self) -> str:
        return "RAFTDOC_" + self.name.upper()

    @property
    def is_boolean(self) -> bool:
        return self.parse is values.parse_bool

    @property
    def is_secret(self) -> bool:
        """Whether the value must never be shown."""
        return self.parse is values.parse_secret

    @property
    def is_repeatable(self) -> bool:
        return self.parse in (
            values.parse_node_addresses,
            values.parse_host_names,
            values.parse_networks,
            values.parse_origins,
            values.parse_audited_operations,
        )

    @property
    def formatted_default(self) -> str:
        """The default, formatted for the help and the manual."""
        if self.default is REQUIRED:
            return "required"
        if self.default_text:
            return self.default_text
        if isinstance(self.default, bool):
            return "true" if self.default else "false"
        if isinstance(self.default, int):
            return values.format_with_unit(self.default, self.name)
        return str(self.default) if self.default else "none"


MS = "MS"
BYTES_METAVAR = "BYTES"
ADDRESS_METAVAR = "HOST:PORT"


def declare_setting(parse: Callable[[Any], Any], default: Any, metavar: str, help: str, default_text: str = "") -> Any:
    """Declare a field of `Settings`. The arguments are those of `SettingDeclaration`; `config` applies the default."""
    row = SettingDeclaration("", parse, default, metavar, help, default_text)
    return field(repr=not row.is_secret, metadata={"row": row})


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of a node. An address that is stored as a string has the form `host:port`."""

    node: NodeId = declare_setting(
        values.parse_node_id,
        REQUIRED,
        "ID",
        "name of this node, such as n1; unique in the cluster. Optional once `data` has been used",
    )
    cluster_id: ClusterId = declare_setting(
        values.parse_label,
        REQUIRED,
        "NAME",
        "name of the cluster; a node refuses peers and data of another cluster. Optional once `data` has been used",
    )
    data: Path = declare_setting(
        values.parse_path, REQUIRED, "DIR", "directory of this node's log and state; created if it does not exist"
    )
    http: Address = declare_setting(
        values.parse_address,
        Address("127.0.0.1", 8101),
        ADDRESS_METAVAR,
        "address on which the node serves clients; here and in `peer` and `mongo`, the host `*` means all IPv4 and "
        "IPv6 addresses",
    )
    mongo: Address | None = declare_setting(
        values.parse_address,
        None,
        ADDRESS_METAVAR,
        "address on which the node speaks MongoDB's protocol, such as 127.0.0.1:27017; needs the extra `mongo`",
    )
    mongo_shared_port: int | None = declare_setting(
        values.count_parser(1, limits.PORT_MAX),
        None,
        "PORT",
        "second port for MongoDB clients, on the host of `mongo`, that all processes of `cores` share; the URI must "
        "have `loadBalanced=true`",
    )
    mongo_replica_set: str = declare_setting(
        values.parse_label,
        "",
        "NAME",
        "name of the replica set that the nodes present to MongoDB clients; without it they present themselves as "
        "routers. The same on every node",
    )
    mongo_isolation: str = declare_setting(
        values.choice_parser("serializable", "snapshot"),
        "snapshot",
        "serializable|snapshot",
        "isolation of the transactions of MongoDB clients; MongoDB has `snapshot`. The same on every node",
    )
    mongo_unenforced_users: bool = declare_setting(
        values.parse_bool,
        False,
        "",
        "for test suites: while the cluster has no users, `createUser` makes users that can log in but restrict "
        "nobody, as in a MongoDB without `--auth`. The same on every node",
    )
    mongo_insertion_order: bool = declare_setting(
        values.parse_bool,
        False,
        "",
        "collections that MongoDB clients create keep their insertion order, and are not spread over shards. The same "
        "on every node",
    )
    mongo_shards: int = declare_setting(
        values.count_parser(1, limits.SHARDS_MAX),
        1,
        "COUNT",
        "number of shards of a database that a MongoDB client creates by its first write. The same on every node",
    )
    mongo_advertise: Mapping[NodeId, str] = declare_setting(
        values.parse_node_addresses,
        MappingProxyType({}),
        "ID=HOST:PORT,...",
        "addresses at which MongoDB's clients reach the members of the replica set; a node needs only its own",
        "the host of each node's `http_advertise`, with the port of its `mongo`",
    )
    peer: Address = declare_setting(
        values.parse_address,
        Address("127.0.0.1", 7101),
        ADDRESS_METAVAR,
        "address on which the node listens for the other nodes",
    )
    peers: Mapping[NodeId, str] = declare_setting(
        values.parse_node_addresses,
        DERIVED,
        "ID=HOST:PORT,...",
        "the initial members and their peer addresses, this node included; the same on every node",
        "this node alone",
    )
    """Read only at the first start of the cluster."""
    http_advertise: str = declare_setting(
        values.parse_base_url,
        DERIVED,
        "URL",
        "URL at which clients reach this node, if it differs from the address it listens on",
        "http:// and the `http` setting, with the host of `peer_advertise` for a wildcard; https:// with `tls_cert`",
    )
    """Has no trailing slash."""
    peer_advertise: str = declare_setting(
        values.parse_reachable_address,
        DERIVED,
        ADDRESS_METAVAR,
        "address at which peers reach this node, if it differs from the address it listens on",
        "its address in `peers`",
    )
    host: str = declare_setting(
        values.parse_label,
        DERIVED,
        "LABEL",
        "name of the machine: replicas are kept on different hosts where possible",
        "the machine's host name",
    )
    region: str = declare_setting(
        values.parse_optional_label,
        "",
        "LABEL",
        "name of the node's region or data centre: replicas are spread over regions, then zones, then hosts",
    )
    zone: str = declare_setting(
        values.parse_optional_label, "", "LABEL", "name of the node's availability zone or rack, within its region"
    )
    cores: int | Literal["auto"] = declare_setting(
        values.count_or_auto_parser(limits.CORES_MAX),
        1,
        "auto|COUNT",
        "number of processes that the node runs, each on one CPU core; auto is one for each core, up to 12, with at "
        "least 512MiB of memory for each",
    )
    core_port_offset: int = declare_setting(
        values.count_parser(1, 60_000),
        limits.CORE_PORT_OFFSET,
        "COUNT",
        "with `cores`: offset of the processes' own ports from those of `http`, `peer` and `mongo`",
    )
    replicas: int = declare_setting(
        values.count_parser(1, limits.REPLICAS_MAX),
        limits.REPLICAS,
        "COUNT",
        "number of replicas of a new database; fewer if the cluster has fewer nodes. The same on every node",
    )
    node_groups_max: int = declare_setting(
        values.count_parser(1, limits.GROUPS_MAX),
        limits.NODE_GROUPS_MAX,
        "COUNT",
        "number of Raft groups on one node above which no sharded database is created. The same on every node",
    )
    join: str = declare_setting(
        values.parse_base_url,
        "",
        "URL",
        "URL of any node of a running cluster, which this node joins unless it has joined before; leave out `peers`",
    )
    dial: Mapping[NodeId, str] = declare_setting(
        values.parse_node_addresses,
        MappingProxyType({}),
        "ID=HOST:PORT",
        "for tests: connect to this peer at this address, such as a proxy, instead of the one that it advertises",
    )
    secret: bytes = declare_setting(
        values.parse_secret,
        b"",
        "TEXT",
        "shared secret by which the nodes of a cluster authenticate each other; prefer `secret_file`",
    )
    previous_secret: bytes = declare_setting(
        values.parse_secret, b"", "TEXT", "the old secret, which is still accepted while `secret` is rotated"
    )
    secret_file: Path | None = declare_setting(
        values.parse_path,
        None,
        "FILE",
        "file with the secret on its first line, and during a rotation `previous: OLD` on its second; changes take "
        "effect without a restart",
    )
    insecure: bool = declare_setting(
        values.parse_bool,
        False,
        "",
        "listen beyond loopback without TLS, because something else protects the connections: anybody who can reach "
        "the port can read and change all data",
    )
    tls_cert: Path | None = declare_setting(
        values.parse_path,
        None,
        "FILE",
        "certificate of this node as PEM, followed by any intermediate CAs: clients must then use HTTPS",
    )
    tls_key: Path | None = declare_setting(
        values.parse_path, None, "FILE", "private key of `tls_cert`, as PEM without a password"
    )
    tls_client_ca: Path | None = declare_setting(
        values.parse_path, None, "FILE", "CAs of client certificates; a client may also connect without a certificate"
    )
    tls_ca: Path | None = declare_setting(
        values.parse_path,
        None,
        "FILE",
        "CAs that are trusted when this node calls others by HTTPS, as it does to join a cluster",
        "the CAs of the system",
    )
    http_names: frozenset[str] = declare_setting(
        values.parse_host_names,
        frozenset(),
        "NAME,...",
        "host names by which clients reach this node, in addition to its addresses; a cluster without users refuses "
        "other names",
    )
    trusted_proxies: Networks = declare_setting(
        values.parse_networks,
        frozenset(),
        "ADDRESS,...",
        "addresses or networks of the proxies whose `X-Forwarded-For` names the client, for logins and the audit log",
    )
    ready_port: int | None = declare_setting(
        values.count_parser(1, limits.PORT_MAX),
        None,
        "PORT",
        "second port for clients, on the host of `http`; it is closed while `/readyz` fails, so that a proxy without "
        "health checks skips this node",
    )
    cors_origins: frozenset[str] = declare_setting(
        values.parse_origins,
        frozenset(),
        "URL,...",
        "origins of web pages that may use this node from a browser, such as https://app.example.com; * means all",
    )
    first_user_file: Path | None = declare_setting(
        values.parse_path,
        None,
        "FILE",
        "user that the node creates with the role root, if the cluster has no users at its start; `raftdoc init` "
        "writes this file",
    )
    access_grace_ms: int = declare_setting(
        values.milliseconds_parser(1000, 24 * 3600 * 1000),
        limits.ACCESS_GRACE_MS,
        MS,
        "how long a node of a locked cluster still admits users after it has lost the majority, and may have missed a"
        " revocation",
    )
    audit_file: Path | None = declare_setting(
        values.parse_path,
        None,
        "FILE",
        "file in which the node records changes of users, schema and members, and failed logins, as JSON lines",
    )
    audit: frozenset[str] = declare_setting(
        values.parse_audited_operations,
        frozenset(),
        "read,write",
        "which operations on documents are also recorded in `audit_file`",
    )
    backup_folder: Path | None = declare_setting(
        values.parse_path,
        None,
        "DIR",
        "folder in which scheduled backups may be written, such as a mounted share; object stores need none",
    )
    backup_credentials: Path | None = declare_setting(
        values.parse_path,
        None,
        "FILE",
        "file with lines such as AWS_ACCESS_KEY_ID=..., for the object stores of scheduled backups",
    )
    backup_key_file: Path | None = declare_setting(
        values.parse_path,
        None,
        "FILE",
        "key that scheduled backups are encrypted with; `raftdoc backup key` creates one. The same on every node",
    )
    peer_tls: Literal["off", "accept", "require"] = declare_setting(
        values.choice_parser("off", "accept", "require"),
        "off",
        "off|accept|require",
        "TLS between nodes: accept uses it with every node that accepts it too; require refuses all others",
    )
    peer_tls_cert: Path | None = declare_setting(
        values.parse_path,
        None,
        "FILE",
        "certificate that this node presents to its peers, as PEM; one of its DNS names must be the name of the node",
    )
    peer_tls_key: Path | None = declare_setting(
        values.parse_path, None, "FILE", "private key of `peer_tls_cert`, as PEM without a password"
    )
    peer_tls_ca: Path | None = declare_setting(values.parse_path, None, "FILE", "CAs of the certificates of the nodes")
    reads: Literal["lease", "readindex"] = declare_setting(
        values.choice_parser("lease", "readindex"),
        "lease",
        "lease|readindex",
        "how the leader confirms linearizable reads: by its lease, or by a round of messages for every batch of reads",
    )
    heartbeat_interval_ms: int = declare_setting(
        values.milliseconds_parser(10, 10_000),
        limits.HEARTBEAT_INTERVAL_MS,
        MS,
        "how often a leader sends heartbeats; at most a third of the election timeout",
    )
    election_timeout_ms: int = declare_setting(
        values.milliseconds_parser(50, 60_000),
        limits.ELECTION_TIMEOUT_MS,
        MS,
        "how long a leader may be silent; after one to two times this, a new one is elected. The same on every node",
    )
    request_timeout_ms: int = declare_setting(
        values.milliseconds_parser(1, limits.REQUEST_TIMEOUT_MS_MAX),
        limits.REQUEST_TIMEOUT_MS,
        MS,
        "timeout of a request without the header Raftdoc-Timeout",
    )
    drain_timeout_ms: int = declare_setting(
        values.milliseconds_parser(0, limits.REQUEST_TIMEOUT_MS_MAX),
        limits.DRAIN_TIMEOUT_MS,
        MS,
        "how long a node that gets SIGTERM waits for open requests and for new leaders of its groups",
    )
    upgrade_offline: int | None = declare_setting(
        values.count_parser(1, CLUSTER_VERSION_MAX),
        None,
        "VERSION",
        "this release's cluster version, to confirm that all nodes were stopped and their data copied: accept a data "
        "directory of any earlier release, and finish the upgrade once every node has started. This cannot be undone. "
        "An older version has no effect",
    )
    clock_file: Path | None = declare_setting(
        values.parse_path,
        None,
        "FILE",
        "for tests: file with the offset and rate of this node's clocks, read at every tick; the node warns about it "
        "at start",
    )
    log_segment_bytes: int = declare_setting(
        values.byte_count_parser(1 * limits.MIB, 1024 * limits.MIB),
        limits.LOG_SEGMENT_BYTES,
        BYTES_METAVAR,
        "size of one file of the Raft log; the file is allocated at once",
    )
    log_bytes_max: int = declare_setting(
        values.byte_count_parser(16 * limits.MIB, 1024 * 1024 * limits.MIB),
        limits.LOG_BYTES_MAX,
        BYTES_METAVAR,
        "size of the Raft log on disk; a follower that needs older entries gets a Raft snapshot instead",
    )
    flush_bytes: int = declare_setting(
        values.byte_count_parser(256 * limits.KIB, limits.FLUSH_APPLIED_BYTES),
        limits.FLUSH_APPLIED_BYTES,
        BYTES_METAVAR,
        "bytes of applied log entries after which the state is flushed; less shortens the log and restarts, and "
        "costs more compaction",
    )
    erase_interval_ms: int = declare_setting(
        values.milliseconds_parser(1000, 365 * 24 * 3600 * 1000),
        limits.ERASE_INTERVAL_MS,
        MS,
        "how often the node rewrites the files that can hold deleted data, which then leaves its disk",
    )
    log_cache_bytes: int = declare_setting(
        values.byte_count_parser(1 * limits.MIB, 16 * 1024 * limits.MIB),
        limits.LOG_CACHE_BYTES,
        BYTES_METAVAR,
        "memory for the newest log entries of all groups",
    )
    disk_reserve_bytes: int = declare_setting(
        values.byte_count_parser(0, 1024 * 1024 * limits.MIB),
        limits.DISK_RESERVE_BYTES,
        BYTES_METAVAR,
        "with less free space than this, the node accepts only deletes and drops, and hands its leaderships over",
    )
    spill_bytes_max: int = declare_setting(
        values.byte_count_parser(0, 1024 * 1024 * limits.MIB),
        limits.SPILL_BYTES_MAX,
        BYTES_METAVAR,
        "disk space for the temporary files of long sorts, groups and results; above it, a query is refused",
    )
    search_build_bytes: int = declare_setting(
        values.byte_count_parser(16 * limits.MIB, 1024 * 1024 * limits.MIB),
        limits.SEARCH_BUILD_BYTES,
        BYTES_METAVAR,
        "memory for building search indexes, at most; with less, an index has more files and is slower to search",
    )
    column_bytes_max: int = declare_setting(
        values.byte_count_parser(0, 1024 * 1024 * limits.MIB),
        limits.COLUMN_BYTES_MAX,
        BYTES_METAVAR,
        "memory limit of the columns for reports, capped at a quarter of memory_bytes_max; 0 turns columns off",
    )
    column_documents_min: int = declare_setting(
        values.count_parser(0, 10**12),
        limits.COLUMN_DOCUMENTS_MIN,
        "N",
        "a collection with fewer documents gets no columns; a large document counts as up to four; 0 forces columns"
        " wherever possible, for tests",
    )
    block_cache_bytes: int | None = declare_setting(
        values.byte_count_parser(1 * limits.MIB, 1024 * 1024 * limits.MIB),
        None,
        BYTES_METAVAR,
        "memory for RocksDB's block cache",
        "an eighth of memory_bytes_max, but at least 64MiB or a quarter of it, whichever is less",
    )
    memory_bytes_max: int | None = declare_setting(
        values.byte_count_parser(0, 1024 * 1024 * limits.MIB),
        None,
        BYTES_METAVAR,
        "above this much memory, the node aborts large pipelines and sorts; 0 means never",
        "nine tenths of the machine's or container's memory",
    )
    snapshot_bytes_per_s: int = declare_setting(
        values.byte_count_parser(64 * limits.KIB, 16 * 1024 * limits.MIB),
        limits.SNAPSHOT_BYTES_PER_S,
        BYTES_METAVAR,
        "bytes of Raft snapshots, before compression, that a node sends per second while it also has writes; an idle "
        "node sends faster",
    )
    document_bytes_max: int = declare_setting(
        values.byte_count_parser(1 * limits.KIB, limits.DOCUMENT_BYTES_MAX),
        limits.DOCUMENT_BYTES_MAX,
        BYTES_METAVAR,
        "largest document, at most 16MiB; above it a write is refused (413). The same on every node",
    )
    idempotency_retention_ms: int = declare_setting(
        values.milliseconds_parser(1000, 365 * 24 * 3600 * 1000),
        limits.IDEMPOTENCY_RETENTION_MS,
        MS,
        "how long the outcome of a write is kept under its idempotency key. The same on every node",
    )
    changes_keep_ms_min: int = declare_setting(
        values.milliseconds_parser(60 * 1000, limits.CHANGES_KEEP_MS_MIN),
        limits.CHANGES_KEEP_MS_MIN,
        MS,
        "for tests: shortest retention that the change log of a database may be given. The same on every node",
    )
    http_connections_max: int | None = declare_setting(
        values.count_parser(1, 1_000_000),
        None,
        "COUNT",
        "maximum number of open HTTP connections; the MongoDB port has a separate limit of the same size",
        "one for each 256KiB of memory_bytes_max, but at least 4096, as far as the limit on open files allows",
    )
    slow_ms: int = declare_setting(
        values.milliseconds_parser(0, limits.REQUEST_TIMEOUT_MS_MAX),
        limits.SLOW_MS,
        MS,
        "requests on documents that take at least this long go into the slow log; 0 turns it off",
    )
    log_level: str = declare_setting(
        values.choice_parser("debug", "info", "warning", "error"),
        "info",
        "debug|info|warning|error",
        "lowest level of the lines that are written to standard error",
    )
    log_format: Literal["text", "json"] = declare_setting(
        values.choice_parser("text", "json"),
        "text",
        "text|json",
        "format of log lines: key=value, or one JSON object each",
    )

    @property
    def mongo_shared_address(self) -> Address | None:
        port = self.mongo_shared_port
        return None if self.mongo is None or port is None else Address(self.mongo.host, port)

    def build_layer_settings(self, kind: type[LayerSettings], **given: object) -> LayerSettings:
        """Build the settings of a lower layer. A field not in `given` takes the value of the setting with its name."""
        inherited = {each.name: getattr(self, each.name) for each in fields(kind) if each.name in SETTINGS_BY_NAME}
        return kind(**inherited | given)

    def describe(self) -> dict[str, object]:
        """Return the effective settings as JSON values. Secrets and unset settings are omitted."""
        shown = {each.name: getattr(self, each.name) for each in SETTINGS if not each.is_secret}
        return {name: _setting_to_json(value) for name, value in shown.items() if value is not None}


def _setting_to_json(value: object) -> object:
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, frozenset):
        return sorted(map(str, value))
    return value if isinstance(value, int) else str(value)


SETTINGS: tuple[SettingDeclaration, ...] = tuple(
    each.metadata["row"]._replace(name=each.name) for each in fields(Settings)
)
SETTINGS_BY_NAME: Mapping[str, SettingDeclaration] = {each.name: each for each in SETTINGS}
