"""The last descriptors of the process are for the node's own files, not for clients."""

from __future__ import annotations

import resource
from typing import Final

from raftdoc.limits import DESCRIPTORS_MIN, DESCRIPTORS_RESERVED, STATE_OPEN_FILES_MAX

FEW_LEFT: Final = "this process may open few more files and connections: raise LimitNOFILE of its service"


def is_reserved(descriptor: int) -> bool:
    """Return whether a descriptor is one of the last that this process may open. The system gives the lowest first."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    # RocksDB opens most tables only when it first reads them, and a failure stops the node. A low limit cannot spare
    # as many: tables that are open already would leave none for clients.
    for_tables = min(STATE_OPEN_FILES_MAX, max(0, soft - DESCRIPTORS_MIN))
    return soft != resource.RLIM_INFINITY and descriptor >= soft - DESCRIPTORS_RESERVED - for_tables
