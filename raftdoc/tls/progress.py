"""Socket-level details of a connection: whether the peer is reading, how far TLS reads ahead, and how it closes."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Final

from raftdoc.platform.current import system

RETRANSMISSIONS_OF_SILENCE: Final = 2
"""TCP doubles its timeout each time, so this takes under a second on a fast network, and longer on a slow one."""


def limit_read_ahead(transport: asyncio.BaseTransport) -> None:
    """Keep TLS from reading ahead of a slow reader, because uvloop drops undecrypted data when the socket closes."""
    if hasattr(transport, "set_read_buffer_limits"):
        transport.set_read_buffer_limits(high=1, low=0)


def reset_on_close(transport: asyncio.Transport, *, is_wanted: bool = True) -> None:
    """Make the connection end with a reset, so that the peer sees an error even if this process is killed."""
    sock = transport.get_extra_info("socket")
    # Under TLS, the socket is closed one loop iteration before the link is notified.
    if sock is not None and sock.fileno() != -1:
        # macOS rejects socket options once the peer has reset the connection.
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack(system.linger_format, is_wanted, 0))


def has_peer_closed(transport: asyncio.Transport | None) -> bool:
    """Return whether the peer has stopped sending. Linux reports that even before its last bytes are read."""
    if transport is None or transport.is_closing():
        return True
    sock = transport.get_extra_info("socket")
    return sock is not None and (sock.fileno() == -1 or system.has_peer_closed(sock))


def is_peer_silent(transport: asyncio.Transport) -> bool:
    """Return whether the peer's machine has stopped acknowledging data. A machine whose process is busy still does."""
    sock = transport.get_extra_info("socket")
    return sock is not None and sock.fileno() != -1 and system.retransmission_count(sock) >= RETRANSMISSIONS_OF_SILENCE


def peer_read_progress(transport: asyncio.Transport) -> int:
    """Return a number that increases as the peer reads bytes, provided that nothing more is written."""
    return acknowledged_bytes(transport) - transport.get_write_buffer_size()


def acknowledged_bytes(transport: asyncio.Transport) -> int:
    """Return how many bytes the peer's machine has acknowledged, or 0 if the system does not report it.

    The size of the write buffer does not show this, because TLS passes all its bytes on immediately, and counts only
    later ones.
    """
    sock = transport.get_extra_info("socket")
    return 0 if sock is None or sock.fileno() == -1 else system.acknowledged_bytes(sock)
