"""The old way to a database that has no replica on this node: the request itself is handed on by HTTP.

Only in a cluster at level 1, whose nodes may be of release 0.1.0 and know no other: see `raftdoc.levels`. From level 2
on `routing.dispatcher` reaches the data over the peer links, whatever the request came by. This module,
`forwarding_http`, `Backend.elsewhere` and the header Raftdoc-Forwarded can go with the release that no longer runs at
level 1.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from raftdoc.api.protocol.exchange import Call, Reply
from raftdoc.ids import NodeId

if TYPE_CHECKING:
    from raftdoc.api.forwarding_http import HttpForwarding

FORWARDED: Final = "Raftdoc-Forwarded"
_FORWARDED: Final = FORWARDED.lower().encode()


class Forwarding:
    def __init__(self, node: NodeId, now_ns: Callable[[], int], elsewhere: Callable[[str], Sequence[str]]) -> None:
        """`elsewhere` returns the URLs of the nodes that have a database, the best first; nothing: this one answers."""
        self._node = node
        self._now_ns = now_ns
        self._elsewhere = elsewhere
        self._http: HttpForwarding | None = None

    def hand_on(self, call: Call) -> Awaitable[Reply] | None:
        """Return the answer of a node that has the database of a call; None: this node answers by itself."""
        urls = self._elsewhere(call.parameters[0])
        if not urls or is_forwarded(call):
            return None
        if self._http is None:
            # Loading the HTTP client takes a third of the time in which a node starts, and hardly any node needs it.
            from raftdoc.api.forwarding_http import HttpForwarding

            self._http = HttpForwarding((FORWARDED, str(self._node)), self._now_ns)
        return self._http.forward(call, urls)

    async def close(self) -> None:
        if self._http is not None:
            await self._http.close()


def is_forwarded(call: Call) -> bool:
    """Return whether another node has sent a request on."""
    return _FORWARDED in call.message.header.fields
