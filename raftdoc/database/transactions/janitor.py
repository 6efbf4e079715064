"""Ends prepared transactions that stand in the way, on the node that leads or reads a group.

What a coordinator has left behind is ended by the leader of each group, or else by a follower. Reads see what is
committed, although it may not be visible in its group yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raftdoc.database.rpcs import DECISIONS
from raftdoc.database.transactions.intent_resolver import LEFT_AFTER_MS, end_prepared, settle
from raftdoc.database.transactions.reading import SharedReading, see_committed
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS, TRANSACTION_MS
from raftdoc.node.background_tasks import BackgroundTasks
from raftdoc.node.node import Node
from raftdoc.node.patrol import UNTIMED_PER_ROUND
from raftdoc.node.replica import Replica
from raftdoc.routing.directory import Directory, database_machine
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.pacing import STEP_TIMEOUT_MS
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.transactions import Verdict
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.transactions.locks import patience_ms

ROUND_INTERVAL_S: Final = 0.5
FOLLOWER_DELAY_MS: Final = 5000
"""A follower ends what its leader has left for this long: the leader may have no link to that of the primary shard."""


class TransactionJanitor:
    def __init__(
        self,
        node: Node,
        directory: Directory,
        router: Router,
        dispatcher: RpcDispatcher,
        background_tasks: BackgroundTasks,
    ) -> None:
        self._node = node
        self._directory = directory
        self._router = router
        self._dispatcher = dispatcher
        self._background_tasks = background_tasks
        self._reading = SharedReading(node.clock.now_ns)
        self._busy: set[GroupId] = set()
        self._due_ns: dict[GroupId, dict[bytes, int]] = {}
        """When a follower here ends each prepared transaction. Log time cannot tell: it may be ahead of all clocks."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._patrol = node.quiescent.patrol(UNTIMED_PER_ROUND)
        self._is_over = False

    async def run(self) -> None:
        """Look for transactions that are left in the groups of this node; runs until cancelled."""
        try:
            while True:
                known, self._due_ns = self._due_ns, {}
                for replica in self._patrol.round():
                    machine = replica.machine
                    if not isinstance(machine, DatabaseMachine) or not machine.transactions:
                        continue
                    self._patrol.keep(replica)
                    self._due_ns[replica.group] = self._due_times(machine, known.get(replica.group, {}))
                    if replica.group in self._busy:
                        continue
                    self._busy.add(replica.group)
                    self.begin(self._settle(replica.group, machine) if replica.is_leader else self._stand_in(replica))
                await asyncio.sleep(ROUND_INTERVAL_S)
        finally:
            self._is_over = True
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Begin work that nobody waits for. It ends with `run`. What it does not do is left to other nodes."""
        if self._is_over:
            work.close()
            return
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            # An error that was not expected is the loop's to report.
            task.result()

    async def ask(self, group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        """Return the outcome of a command about a transaction, which may be applied twice."""
        return await self._router.write(group, command, deadline_ns, has_key=True, waits=False)

    async def see_committed(self, request: Request, replica: Replica, waiting: Sequence[bytes]) -> bool:
        """Make visible in a replica here what was committed before this call of the transactions that it waits for.
        Return whether there was anything.

        Raises:
            RaftdocError: the primary shard does not answer. Silence decides nothing.
        """
        owner = self._directory.owner_of(replica.group)
        if owner is None:
            raise self._directory.missing(replica.group)
        look = partial(self._look, replica, owner.group, owner.name)
        if len(waiting) == 1:
            # A read of one document does not wait for what others need.
            return bool(await look(waiting, request.deadline_ns))
        return await self._reading.see(replica.group, waiting, look, request.deadline_ns)

    async def _look(
        self, replica: Replica, primary: GroupId, database: str, waiting: Sequence[bytes], deadline_ns: int
    ) -> Collection[bytes]:
        question = partial(self._question, deadline_ns, primary, database)
        return await see_committed(waiting, question, partial(self._finish, replica, deadline_ns))

    async def _settle(self, group: GroupId, machine: DatabaseMachine) -> None:
        with self._background_tasks.attempt("ending transactions", group):
            owner = self._directory.owner_of(group)
            if owner is not None:
                clock = self._node.clock
                deadline_ns = clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS
                time_ms = clock.wall_ms()
                if machine.log_time_ms > time_ms + LEFT_AFTER_MS:
                    # An earlier leader's clock was ahead. Now log time stands still, and nothing seems to grow old.
                    time_ms = machine.log_time_ms + 2 * TRANSACTION_MS
                await settle(self.ask, group, owner.group, machine.transactions, time_ms, deadline_ns)
        self._busy.discard(group)

    def _due_times(self, machine: DatabaseMachine, known: Mapping[bytes, int]) -> dict[bytes, int]:
        """Return when a follower ends each transaction that is prepared now. `known` is the last round's result."""
        due_ns = self._node.clock.now_ns() + (LEFT_AFTER_MS + FOLLOWER_DELAY_MS) * NS_PER_MS
        return {id: known.get(id, due_ns + patience_ms(id) * NS_PER_MS) for id in machine.transactions.prepared()}

    async def _stand_in(self, replica: Replica) -> None:
        """End, on a follower, what the leader should have ended long ago."""
        group, owner = replica.group, self._directory.owner_of(replica.group)
        now_ns = self._node.clock.now_ns()
        due = {id for id, due_ns in self._due_ns.get(group, {}).items() if due_ns <= now_ns}
        if owner is not None and due:
            with self._background_tasks.attempt("ending transactions", group):
                deadline_ns = now_ns + STEP_TIMEOUT_MS * NS_PER_MS
                # A replica that is stuck would ask again and again about what has ended.
                left = database_machine(await self._router.read_barrier(group, deadline_ns)).transactions
                await end_prepared(self.ask, group, owner.group, sorted(due.intersection(left.prepared())), deadline_ns)
        self._busy.discard(group)

    async def _question(
        self, deadline_ns: int, primary: GroupId, database: str, ids: Sequence[bytes]
    ) -> Sequence[Verdict | None]:
        return await self._dispatcher.do_in(
            primary, DECISIONS, self._dispatcher.own_request(deadline_ns), database, *ids
        )

    async def _finish(self, replica: Replica, deadline_ns: int, id: bytes, is_committed: Verdict) -> None:
        """End a transaction in the group of a replica here, and wait until the replica has applied that."""
        outcome = await self.ask(replica.group, commands.finish(id, is_committed=is_committed), deadline_ns)
        await self._node.wait_applied(replica, outcome.entry_index, deadline_ns)

    async def decisions_here(self, request: Request, database: str, *ids: bytes) -> list[Verdict | None]:
        assert request.shard is not None, database
        replica = await self._router.read_barrier(request.shard, request.deadline_ns)
        transactions = database_machine(replica).transactions
        return [transactions.decision(id) for id in ids]
