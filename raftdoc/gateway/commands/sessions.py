"""killSessions, endSessions and related commands. They abort the open transactions of sessions, on every node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.errors import NoLeader
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.monitoring.sessions import RecentSessions
from raftdoc.gateway.options.field_types import check_known_fields, wrong_value_error
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import UUID_BYTES, CommandSpec, MongoCommand
from raftdoc.gateway.transactions.open_transactions import SessionPattern, TransactionRegistry
from raftdoc.statemachine.idempotency.sessions import SESSION_PREFIX

PATTERN_FIELDS: Final = frozenset({"lsid", "users"})


class SessionCommands:
    def __init__(self, database: Database, recent: RecentSessions, transactions: TransactionRegistry) -> None:
        self._database = database
        self._recent = recent
        database.diagnostics.activity.session_killers.append(transactions.abort_sessions)

    def command_specs(self) -> Mapping[str, CommandSpec]:
        return {
            "endSessions": CommandSpec(self.end, is_for_anybody=True),
            "killSessions": CommandSpec(self.kill),
            "killAllSessions": CommandSpec(self.kill_all, needs=(Verb.ADMIN,)),
            "killAllSessionsByPattern": CommandSpec(self.kill_by_pattern, needs=(Verb.ADMIN,)),
        }

    async def end(self, command: MongoCommand) -> Body:
        self._recent.end(command)
        caller = command.session.caller
        patterns = [(_parse_session(lsid), caller.name if caller else "") for lsid in command.get_list(command.name)]
        if caller is not None or self._database.access.is_open:
            # Every driver sends this when it closes, so it must not fail because of another node.
            with suppress(NoLeader):
                await self._abort(command, patterns)
        return {"ok": 1.0}

    async def kill(self, command: MongoCommand) -> Body:
        """Kill sessions of the caller, or of anybody if that is an administrator. No ids means all of the caller's."""
        caller, ids = command.request.caller, [*map(_parse_session, command.get_list(command.name))]
        own = "" if caller is None else caller.name
        user = None if caller is None or caller.rights.is_allowed(Verb.ADMIN) else own
        return await self._abort(command, [(id, user) for id in ids] or [(None, own)])

    async def kill_all(self, command: MongoCommand) -> Body:
        users = [*map(_parse_user, command.get_list(command.name))]
        return await self._abort(command, [(None, user) for user in users] or [(None, None)])

    async def kill_by_pattern(self, command: MongoCommand) -> Body:
        patterns: list[SessionPattern] = []
        for pattern in command.get_list(command.name) or [{}]:
            if not isinstance(pattern, dict) or not isinstance(pattern.get("users", []), list):
                raise wrong_value_error("a pattern", "an object whose users are an array", pattern, TYPE_MISMATCH)
            check_known_fields("a pattern", pattern, PATTERN_FIELDS)
            id = _parse_session(pattern["lsid"]) if "lsid" in pattern else None
            patterns += [(id, _parse_user(each)) for each in pattern["users"]] if "users" in pattern else [(id, None)]
        return await self._abort(command, patterns)

    async def _abort(self, command: MongoCommand, patterns: Sequence[SessionPattern]) -> Body:
        request = self._database.build_internal_request(command.request)
        await self._database.diagnostics.activity.kill_sessions(request, patterns)
        return {"ok": 1.0}


def _parse_session(lsid: object) -> str:
    """Return the `MongoCommand.logical_session` for a session id."""
    id = lsid.get("id") if isinstance(lsid, dict) else None
    if not isinstance(id, bytes) or len(id) != UUID_BYTES:
        raise wrong_value_error("a session", "an object with a UUID as its id", lsid, TYPE_MISMATCH)
    return f"{SESSION_PREFIX}{id.hex()}"


def _parse_user(user: object) -> str:
    name = user.get("user") if isinstance(user, dict) else None
    if not isinstance(name, str):
        raise wrong_value_error("a user", "an object with a name as its user", user, TYPE_MISMATCH)
    return name
