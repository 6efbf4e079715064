"""The coordinator's part in moving a document to another shard, when a write changes its shard key value.

The shards' part is in `statemachine.transactions.moves`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from raftdoc.cluster.services import NodeServices
from raftdoc.database.transactions.coordinator import (
    FINISH_TIMEOUT_MS,
    CommandSender,
    DistributedTransaction,
    TwoPhaseCoordinator,
)
from raftdoc.document.shard_hash import hash_of_place, shard_of_place
from raftdoc.errors import TRANSIENT_ERRORS, Moved, NotFound, RaftdocError, Resharded
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS
from raftdoc.routing.claims import WantedUniqueKey
from raftdoc.routing.fan_out import fan_out, fan_out_best_effort
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.log import DocumentWrite
from raftdoc.statemachine.commands import ParticipantShare
from raftdoc.statemachine.commands.bindings import Route, ShardPosition
from raftdoc.statemachine.commands.claims import ClaimTableRef
from raftdoc.statemachine.commands.transactions import prepare_arrivals
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import LOCKED
from raftdoc.statemachine.transactions.moves import DEPARTURES, Departure


class _EveryHolding:
    """A container that contains everything. Passed to `acquire_permits`, it turns off the check for duplicates.

    A moving document needs no such check, because its old shard has already checked its unique values.
    """

    def __contains__(self, _: object) -> bool:
        return True


class DocumentMover:
    def __init__(self, services: NodeServices, ask: CommandSender, coordinator: TwoPhaseCoordinator) -> None:
        self._router = services.router
        self._now_ns = services.node.clock.now_ns
        self._ask = ask
        self._coordinator = coordinator

    async def commit(self, group: GroupId, id: bytes, vote: Outcome, deadline_ns: int) -> Outcome:
        """Commit a single write that `group` has only prepared, because the write moves documents to other shards.

        Return the write's outcome, or the outcome `locked` if the transaction was aborted.
        """
        primary = self._router.record_of_shard(group).group
        key, shares = self._router.new_idempotency_key(primary), {group: ParticipantShare()}
        work = DistributedTransaction(primary, ParticipantShare(), shares, (), 0, key, self._ask, mover=self)
        try:
            verdict = await self._coordinator.commit_prepared(id, work, {group: vote._replace(code="ok")}, deadline_ns)
        except RaftdocError as error:
            error.outcome = "unknown"
            raise
        if not verdict:
            return Outcome(LOCKED, time_ms=vote.time_ms)
        # Wait until the shard has recorded the outcome, because the caller may ask for the status of its request.
        finished = await fan_out_best_effort([self._ask(group, commands.finish(id, is_committed=verdict), deadline_ns)])
        return Outcome(*vote.data["outcome"]).with_entry_index((finished or [vote])[0].entry_index)

    def list_destinations(self, votes: Mapping[GroupId, Outcome]) -> set[GroupId]:
        return {destination for _, destination, _ in self._iter_departures(votes)}

    async def deliver(self, id: bytes, votes: Mapping[GroupId, Outcome], deadline_ns: int) -> dict[GroupId, Outcome]:
        arrivals, positions = dict[GroupId, list[Departure]](), dict[GroupId, dict[GroupId, ShardPosition]]()
        wants, session, author = list[WantedUniqueKey](), b"", ()
        for source, destination, each in self._iter_departures(votes):
            index, session, author, _ = votes[source].data[DEPARTURES]
            number, revision = (
                self._router.record_of_shard(source).parts.index(source),
                DocumentWrite(*each.writes[-1])[0],
            )
            known, position = positions.setdefault(destination, {}), ShardPosition(number, index, revision)
            known[source] = max(position, known.get(source, position))
            arrivals.setdefault(destination, []).append(each)
            owner_hash = hash_of_place(each.place)
            wants += [
                WantedUniqueKey(destination, ClaimTableRef(*table), key, each.id_key, owner_hash=owner_hash)
                for table, key in each.claims
            ]
        # Safety: claim the moving documents' unique values for their new shards with a new claimer, so that the new
        # claims get a different ticket (the claimer's identifier) than the old shards' claims. Claims are removed by
        # document id and ticket. With the same ticket, removing the old claims would also remove the new ones.
        claimer = self._router.create_claimer(next(iter(votes)), deadline_ns)
        if wants:
            await claimer.acquire_permits(wants, (), _EveryHolding())
        prepares = {
            group: claimer.attach_permits(
                group, prepare_arrivals(id, [*positions[group].values()], own, session, author)
            )
            for group, own in arrivals.items()
        }
        answers = await fan_out(self._ask(group, command, deadline_ns) for group, command in prepares.items())
        return dict(zip(prepares, answers, strict=True))

    async def settle(self, votes: Mapping[GroupId, Outcome]) -> None:
        deadline_ns, moved = self._now_ns() + FINISH_TIMEOUT_MS * NS_PER_MS, dict[tuple[str, str, int], list[bytes]]()
        with suppress(*TRANSIENT_ERRORS, Moved, NotFound, Resharded):
            record = self._router.record_of_shard(next(iter(votes)))
            for _, _, each in self._iter_departures(votes):
                moved.setdefault((each.collection, each.shard_key, each.collection_id), []).append(each.id_key)
            for (name, shard_key, collection_id), id_keys in moved.items():
                binder = self._router.create_binder(record, Route(name, shard_key, {}, collection_id), deadline_ns)
                await binder.bind(dict.fromkeys(id_keys), is_patient=False)

    def _iter_departures(self, votes: Mapping[GroupId, Outcome]) -> Iterator[tuple[GroupId, GroupId, Departure]]:
        """Yield (old shard, new shard, description of the move) for each document that the votes report as moving."""
        for source, vote in votes.items():
            if DEPARTURES in vote.data:
                shards = self._router.record_of_shard(source).parts
                for each in map(Departure._make, vote.data[DEPARTURES][-1]):
                    yield source, shards[shard_of_place(each.place, len(shards))], each
