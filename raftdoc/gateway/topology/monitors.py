"""The awaitable hello. With it, an idle driver learns at once that a node stops or changes its role.

A hello gives a `topologyVersion`. The monitor of a driver sends it back with `maxAwaitTimeMS`, and gets its answer
when the version has changed or the time has passed. If the monitor allows several answers, `framing` marks each with
`moreToCome`, and `connection` serves the same message again.

Source: the specification of server monitoring, "streaming protocol".
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from bson.int64 import Int64
from bson.objectid import ObjectId

from raftdoc.database.database import Database
from raftdoc.errors import Draining, NoLeader
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import Command, Session
from raftdoc.gateway.topology.replica_set import ReplicaSet

POLL_INTERVAL_S: Final = 0.05
"""No single event reports all changes, so one timer polls for them while a hello waits."""
WAIT_MS_MIN: Final = 500
"""The shortest heartbeat of drivers. Without it, one message of an unauthenticated client could keep the node busy."""
WAIT_MS_MAX: Final = 60_000
"""If a client has sent much ahead, only an answer finds out that it has gone."""


class Monitors:
    def __init__(self, database: Database, replica_set: ReplicaSet | None) -> None:
        self._database = database
        self._set = replica_set
        self._process = ObjectId()
        self._counter = 0
        self._state: object = None
        self._waiting: set[asyncio.Event] = set()
        self._timer: asyncio.TimerHandle | None = None

    def is_offered(self, session: Session) -> bool:
        """Return whether a client gets a version. Without one, it asks at each heartbeat.

        A transaction stays with its router. If PyMongo or the driver for Go knows that this router has gone, the
        transaction waits 30 seconds for it. If the driver finds out by a command, it begins again at once.
        """
        return self._set is not None or session.driver.needs_notice

    def version(self) -> Body:
        """Return the version of what a hello says now. If it is a new one, wake the hellos that wait."""
        state = self._database.is_stopping, self._is_informed(), None if self._set is None else self._set.state()
        if state != self._state:
            self._state = state
            self._counter += 1
            for changed in self._waiting:
                changed.set()
        return {"processId": self._process, "counter": Int64(self._counter)}

    async def wait(self, command: Command) -> None:
        """Wait until there is news for the sender of a hello, or its `maxAwaitTimeMS` has passed.

        Raises:
            CommandRefused: its version or its time is not valid.
            Draining: its connection ends.
        """
        session, known = command.session, command.body.get("topologyVersion")
        wait_ms = min(max(command.integer("maxAwaitTimeMS", 0), WAIT_MS_MIN), WAIT_MS_MAX)
        if not isinstance(known, dict):
            raise CommandRefused("a hello with maxAwaitTimeMS must have the topologyVersion of an earlier answer")
        if not session.may_wait:
            raise Draining("this connection ends")
        if self.version() != (session.sent_version if session.is_streaming else known):
            return
        changed = asyncio.Event()
        self._waiting.add(changed)
        session.is_waiting = True
        try:
            if self._timer is None:
                self._look()
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    await changed.wait()
        finally:
            session.is_waiting = False
            self._waiting.remove(changed)
            if not self._waiting and self._timer is not None:
                self._timer.cancel()
                self._timer = None
        # The wait must not use up the time in which the hello asks a majority.
        command.started_ns = self._database.now_ns()
        command.prolong(command.started_ns)

    def _look(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._look)
        self.version()

    def _is_informed(self) -> bool:
        gate = self._database.access
        try:
            return gate.is_open or gate.is_informed()
        except NoLeader:
            return False
