"""Reserves the process's last file descriptors for the node's own files, so that clients cannot use them."""

from __future__ import annotations

from functools import cache
from typing import Final

from raftdoc.limits import DESCRIPTORS_MIN, DESCRIPTORS_RESERVED, HTTP_CONNECTIONS_MAX, STATE_OPEN_FILES_MAX
from raftdoc.platform.current import system

LOW_DESCRIPTORS_MESSAGE: Final = (
    "this process may open few more files and connections: raise LimitNOFILE of its service"
)
TABLE_DESCRIPTORS_MAX: Final = 65_536
"""Enough for 2 TiB of tables."""


def count_table_descriptors() -> int:
    """Return how many table files RocksDB may keep open. It opens only those that are read.

    Open tables and the reserve for them can each take this many descriptors, and a third share is left for clients.
    """
    return _count_table_descriptors(system.descriptor_limit())


def _count_table_descriptors(limit: int | None) -> int:
    spare = 3 * TABLE_DESCRIPTORS_MAX if limit is None else limit - 2 * HTTP_CONNECTIONS_MAX
    return max(STATE_OPEN_FILES_MAX, min(spare // 3, TABLE_DESCRIPTORS_MAX))


def count_client_descriptors() -> int | None:
    """Return how many clients of one port fit into the descriptor limit, or None if there is no limit.

    This leaves descriptors for open tables, for the reserve of users with few connections, and for health checks.
    """
    limit = system.descriptor_limit()
    if limit is None:
        return None
    usable = _first_reserved(limit)
    return max(
        min(HTTP_CONNECTIONS_MAX, usable - 2 * DESCRIPTORS_RESERVED), (usable - count_table_descriptors()) * 3 // 4
    )


def is_reserved(descriptor: int) -> bool:
    """Return whether a descriptor is in the reserved range at the top.

    The kernel always assigns the lowest free one.
    """
    limit = system.descriptor_limit()
    return limit is not None and descriptor >= _first_reserved(limit)


@cache
def _first_reserved(limit: int) -> int:
    # RocksDB opens most tables on their first read, and a failure stops the node. With a low limit, reserve fewer,
    # because the tables that are already open would otherwise leave none for clients.
    return limit - DESCRIPTORS_RESERVED - min(_count_table_descriptors(limit), max(0, limit - DESCRIPTORS_MIN))
