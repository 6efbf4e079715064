"""The settings of the gateway."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from raftdoc import limits
from raftdoc.ids import NodeId


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewaySettings:
    document_bytes_max: int = limits.DOCUMENT_BYTES_MAX
    """Of a document, as it is stored."""
    connections_max: int = limits.HTTP_CONNECTIONS_MAX
    linger_s_max: float = limits.HTTP_LINGER_S_MAX
    request_timeout_ms: int = limits.REQUEST_TIMEOUT_MS
    """Of the write of one document. The maxTimeMS of a command can only shorten it."""
    replica_set: str = ""
    """The name of the replica set as whose members the nodes present themselves; empty: as routers."""
    port: int = 0
    """On which clients reach the members of the set, if `addresses` has none of them."""
    addresses: Mapping[NodeId, str] = field(default_factory=dict)
    """Where clients reach the members of the set, as host:port."""
    is_exposed: bool = False
    """Others than this machine reach the port, and nothing but raftdoc itself keeps them out."""
