"""The settings of the gateway."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from raftdoc import limits
from raftdoc.ids import NodeId


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewaySettings:
    """A field named after a node setting receives that setting's value. See `server.settings`."""

    document_bytes_max: int = limits.DOCUMENT_BYTES_MAX
    """The size limit of a document as it is stored."""
    connections_max: int = limits.HTTP_CONNECTIONS_MAX
    """Also limits the connections of drivers, which are counted separately."""
    linger_s_max: float = limits.HTTP_LINGER_S_MAX
    request_timeout_ms: int = limits.REQUEST_TIMEOUT_MS
    """The timeout of a single-document write. The maxTimeMS of a command can only shorten it."""
    mongo_replica_set: str = ""
    """The replica set name that the nodes report. If it is empty, they present themselves as routers."""
    mongo_shared_port: int | None = None
    """The port that several processes may share. It serves only drivers that expect a load balancer."""
    mongo_isolation: str = "snapshot"
    """The isolation of drivers' transactions: `serializable` or `snapshot`."""
    mongo_advertise: Mapping[NodeId, str] = field(default_factory=dict)
    """The address at which clients reach each replica set member, as host:port."""
    mongo_unenforced_users: bool = False
    """Whether the user commands create unenforced users while the cluster has no access control."""
    mongo_insertion_order: bool = False
    """Whether the collections that drivers create keep their insertion order."""
    mongo_shards: int = 1
    """The number of shards of a database that a driver's first write creates."""
    port: int = 0
    """The port of the members that have not registered an address, and that `mongo_advertise` does not list."""
    is_exposed: bool = False
    """Whether other machines can reach the port, so that only raftdoc's own checks keep them out."""
    node_settings: Mapping[str, object] = field(default_factory=dict)
    """All settings of the node except its secrets, for `getCmdLineOpts`."""
