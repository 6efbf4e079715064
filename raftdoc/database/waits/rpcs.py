"""The RPCs that reserve contended documents."""

from __future__ import annotations

from typing import Final

from raftdoc.database.waits.holds import HoldId
from raftdoc.routing.rpc.encoding import (
    RpcKind,
    passthrough,
)

RESERVE_DOCUMENTS: Final[RpcKind[HoldId | None]] = RpcKind("reserve", passthrough, passthrough)

RELEASE_DOCUMENTS: Final[RpcKind[None]] = RpcKind("release", passthrough, passthrough)
