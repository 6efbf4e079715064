"""Background work of a shard's leader for unique indexes across shards: see `statemachine.claims`.

The leader builds these indexes, and reports failed builds to the primary shard. It also removes stale claim entries,
whose documents no longer have the claimed key. A removal pass starts when a shard has many more claims than its share
of the index's entries, so it costs a few reads per delete. It also starts with each erasure of deleted data, because a
stale entry contains a document's id.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

from raftdoc.cluster.services import NodeServices
from raftdoc.database.descriptions import IndexStatus
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.ids import Index
from raftdoc.limits import INDEX_STEP_BYTES_MAX, INDEX_STEP_DOCUMENTS_MAX, NS_PER_MS, NS_PER_S
from raftdoc.node.replica import Replica
from raftdoc.routing.claims import KEYS_PER_COMMAND, ClaimRetryNeeded, ClaimShardAccess, revoke_tickets
from raftdoc.routing.pacing import STEP_TIMEOUT_MS
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.claims.table import NO_TICKET
from raftdoc.statemachine.claims.view import ClaimTableInfo
from raftdoc.statemachine.commands.claims import ClaimTableRef, ClaimUpdate, KeyPossession, ListedClaim
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.indexes.reads import IndexBuild
from raftdoc.statemachine.transactions.locks import deadline_ms

SURPLUS_CHECK_INTERVAL_NS: Final = 30 * NS_PER_S
SURPLUS_CLAIMS_MIN: Final = 256
"""A removal pass starts when a shard has this many claims more than 1.5 times its share of the index's entries."""
BATCHES_PER_ROUND: Final = 8
"""After this many batches, yield to the shard's index builds and TTL expiry."""


@dataclass(slots=True)
class _ClaimCleanupState:
    """A shard leader's in-memory state for removing stale claims. A new leader starts from scratch."""

    next_look_ns: int
    counts: dict[ClaimTableRef, int] = field(default_factory=dict)
    """For each table, its claim count minus its index entry count at the last check that found no surplus."""
    passes: dict[ClaimTableRef, bytes] = field(default_factory=dict)
    """For each running removal pass, the claim key after which it continues."""
    settled_index: Index | None = None
    """The last applied index at which no table had a surplus. No check is needed until the
    shard applies another entry.
    """


class ClaimMaintainer:
    def __init__(
        self,
        services: NodeServices,
        primary: PrimaryShard,
        own_request: Callable[[int], Request],
        list_indexes: Callable[[Request, str, str], Awaitable[list[IndexStatus]]],
    ) -> None:
        self._node = services.node
        self._directory = services.directory
        self._router = services.router
        self._primary = primary
        self._own_request = own_request
        self._list_indexes = list_indexes
        self._collecting: WeakKeyDictionary[DatabaseMachine, _ClaimCleanupState] = WeakKeyDictionary()

    def has_work(self, machine: DatabaseMachine) -> bool:
        view = machine.claims
        if view is None:
            return False
        collecting = self._get_cleanup_state(machine)
        if collecting.passes or view.failed_tables():
            return True
        has_changed = collecting.settled_index != machine.applied_index
        return has_changed and self._node.clock.now_ns() >= collecting.next_look_ns

    def request_cleanup_passes(self) -> None:
        """Request a removal pass for each table. A follower runs it if it becomes the leader, so that none is lost."""
        for replica in self._node.replicas.values():
            machine, record = replica.machine, self._directory.owning_database(replica.group)
            if isinstance(machine, DatabaseMachine) and machine.claims and record and replica.group in record.parts:
                for table in machine.claims.tables():
                    if table.claim_count:
                        self._get_cleanup_state(machine).passes.setdefault(table.ref, b"")

    async def run_build_step(self, replica: Replica, machine: DatabaseMachine, build: IndexBuild) -> None:
        """Run the next step of a build. Each step waits for its claims, so the steps cannot be pipelined."""
        stop = machine.index_work.find_step_end(
            build, documents_max=INDEX_STEP_DOCUMENTS_MAX, bytes_max=INDEX_STEP_BYTES_MAX
        )
        command = commands.build_index(*build.ref, build.built_to, stop)
        await self._router.write(replica.group, command, self._deadline_ns(), has_key=True)

    async def run_maintenance(self, replica: Replica, machine: DatabaseMachine) -> None:
        """Report failed indexes, and continue removing stale claims.

        Raises RaftdocError if a shard does not respond.
        """
        view, record = machine.claims, self._directory.owning_database(replica.group)
        if view is None or record is None or replica.group not in record.parts:
            return
        for table in view.failed_tables():
            command = commands.fail_index(table.ref, table.of.failure)
            await self._router.write(record.group, command, self._deadline_ns(), has_key=True)
            await self._primary.propagate_to_shards(record, self._deadline_ns())
        collecting, now_ns = self._get_cleanup_state(machine), self._node.clock.now_ns()
        if now_ns >= collecting.next_look_ns:
            collecting.next_look_ns = now_ns + SURPLUS_CHECK_INTERVAL_NS
            await self._start_cleanup_passes(collecting, machine, record.name, len(record.parts))
        for ref in list(collecting.passes):
            await self._continue_cleanup_pass(collecting, replica, machine, ref)

    async def _start_cleanup_passes(
        self, collecting: _ClaimCleanupState, machine: DatabaseMachine, database: str, shard_count: int
    ) -> None:
        """Start a removal pass for each table with a surplus of claims. An unchanged table needs no RPC."""
        view, applied_index = machine.claims, machine.applied_index
        tables = [] if view is None else view.tables()
        known = collecting.counts = {each.ref: collecting.counts.get(each.ref, 0) for each in tables}
        for table in tables:
            if table.claim_count <= SURPLUS_CLAIMS_MIN or table.ref in collecting.passes:
                continue
            # Deletes do not change the claim count. But this shard gets its share of the deletes too, so this
            # difference changes.
            count = table.claim_count - table.of.entry_count
            # Every shard asks all others for their entries, which is not worthwhile after a small change.
            if abs(count - known[table.ref]) <= SURPLUS_CLAIMS_MIN // 8:
                continue
            if (
                table.claim_count
                > await self._count_index_entries(database, table) * 3 // 2 // shard_count + SURPLUS_CLAIMS_MIN
            ):
                collecting.passes[table.ref] = b""
            else:
                known[table.ref] = count
        collecting.settled_index = None if collecting.passes else applied_index

    async def _count_index_entries(self, database: str, table: ClaimTableInfo) -> int:
        """Return an index's entry count over all shards.

        If it is not ready, return a huge number so that its claims are kept.
        """
        statuses = await self._list_indexes(self._own_request(self._deadline_ns()), database, table.ref.collection)
        ready = [each.info for each in statuses if each.info.definition.state == "ready"]
        return next((each.entry_count for each in ready if each.definition.id == table.ref.table_id), 1 << 62)

    async def _continue_cleanup_pass(
        self, collecting: _ClaimCleanupState, replica: Replica, machine: DatabaseMachine, ref: ClaimTableRef
    ) -> None:
        for _ in range(BATCHES_PER_ROUND):
            view = machine.claims
            claims = {} if view is None else view.list_claims_after(ref, collecting.passes[ref], KEYS_PER_COMMAND)
            if not claims or not replica.is_leader:
                del collecting.passes[ref]
                return
            collecting.passes[ref] = max(claims)
            # The next check finds any claims that remain.
            with suppress(ClaimRetryNeeded):
                await self._remove_stale_claims(
                    replica, self._router.claim_shard_access(replica.group, self._deadline_ns()), ref, claims
                )

    async def _remove_stale_claims(
        self,
        replica: Replica,
        shards: ClaimShardAccess,
        ref: ClaimTableRef,
        claims: Mapping[bytes, Sequence[ListedClaim]],
    ) -> None:
        """Remove the claim entries whose documents no longer have the key.

        Keep those of writes that may still be running.
        """
        is_old = partial(_has_deadline_before, self._node.clock.wall_ms())
        tenures = await revoke_tickets(
            shards, [(ref, key, each) for key in claims for each in claims[key] if is_old(each)]
        )
        takes = [
            ClaimUpdate(key, None, [each[:2]])
            for (key, each), tenure in tenures.items()
            if tenure == KeyPossession.LACKS
        ]
        if takes:
            await shards.ask(replica.group, commands.take_claims(ref, NO_TICKET, takes))

    def _get_cleanup_state(self, machine: DatabaseMachine) -> _ClaimCleanupState:
        if machine not in self._collecting:
            self._collecting[machine] = _ClaimCleanupState(self._node.clock.now_ns() + SURPLUS_CHECK_INTERVAL_NS)
        return self._collecting[machine]

    def _deadline_ns(self) -> int:
        return self._node.clock.now_ns() + STEP_TIMEOUT_MS * NS_PER_MS


def _has_deadline_before(time_ms: int, entry: ListedClaim) -> bool:
    return deadline_ms(entry.ticket) < time_ms
