"""Tracks the sessions that drivers have used on this node, for $listSessions. No command depends on these records."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from bson.binary import Binary

from raftdoc.gateway.request.command import MongoCommand
from raftdoc.limits import NS_PER_S

SESSION_TIMEOUT_MINUTES: Final = 30
SESSIONS_MAX: Final = 2000
"""Drivers pool their sessions, so this covers twenty clients with full pools. Beyond it, the oldest is evicted."""
SESSION_ID_BYTES: Final = 16

SessionKey = tuple[bytes, str]
"""A session's id, and the name of its user, which is empty without a login."""


class RecentSessions:
    def __init__(self) -> None:
        self._used_ns: OrderedDict[SessionKey, int] = OrderedDict()

    def record_use(self, command: MongoCommand, now_ns: int) -> None:
        lsid, caller = command.body.get("lsid"), command.session.caller
        if type(lsid) is dict and type(id := lsid.get("id")) is Binary and len(id) == SESSION_ID_BYTES:
            # Slicing gives plain bytes. `Binary` would hash and compare in Python code, on the path of every command.
            key = id[:], "" if caller is None else caller.name
            self._used_ns[key] = now_ns
            self._used_ns.move_to_end(key)
            if len(self._used_ns) > SESSIONS_MAX:
                self._used_ns.popitem(last=False)

    def end(self, command: MongoCommand) -> None:
        """Remove the sessions that `endSessions` names, if they belong to its sender."""
        ended, caller = command.body[command.name], command.session.caller
        for lsid in ended if isinstance(ended, list) else ():
            if type(lsid) is dict and type(id := lsid.get("id")) is Binary:
                self._used_ns.pop((id[:], "" if caller is None else caller.name), None)

    def list_live(self, now_ns: int) -> list[tuple[SessionKey, int]]:
        """Return the sessions that have not timed out, each with the time of its last use."""
        oldest_ns = now_ns - SESSION_TIMEOUT_MINUTES * 60 * NS_PER_S
        return [(key, used_ns) for key, used_ns in self._used_ns.items() if used_ns > oldest_ns]
