"""Obtains the unique index permits for a cross-shard transaction: see `statemachine.claims`.

The claims of all the transaction's shards are taken under one ticket, so they cannot detect conflicts among its own
writes. The votes do that: each vote reports how its writes change keys, and `key_history` puts these changes in
transaction order. So a write is a duplicate exactly if it would be one in a single group, and a key can move from one
document to another and back.

Safety: only the votes of the current attempt count, because an earlier attempt may have seen different documents.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from raftdoc.database.transactions.key_history import UniqueKeyEvent, UniqueKeyHistory
from raftdoc.ids import GroupId
from raftdoc.routing.claims import UniqueKeyClaimer, WantedUniqueKey, unclaimed_keys
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.router import PRECLAIM_BYTES_MAX
from raftdoc.statemachine.claims.keys import iter_inserted_documents
from raftdoc.statemachine.claims.ledger import KEY_CHANGES, UNCLAIMED
from raftdoc.statemachine.commands import ParticipantShare
from raftdoc.statemachine.commands.claims import KeyChange, unpack_holdings
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.transactions.moves import DEPARTURES, Departure


def keys_to_claim_in_advance(
    directory: ClusterDirectory, participants: Mapping[GroupId, ParticipantShare]
) -> list[WantedUniqueKey]:
    """Return the keys to claim in advance for a small, insert-only transaction, in write order. Otherwise return []."""
    views = [directory.claims_view(group) for group in participants]
    writes = [write for share in participants.values() for write in share.writes] if all(views) else []
    documents = [*iter_inserted_documents(writes)]
    if len(documents) < len(writes) or sum([len(body) for _, _, body in documents]) > PRECLAIM_BYTES_MAX:
        return []
    wants: list[tuple[int, WantedUniqueKey]] = []
    for view, (group, share) in zip(views, participants.items(), strict=True):
        if view is not None and writes:
            positions = {(name, step[1]): at for (name, step), at in zip(share.writes, share.numbers[1], strict=True)}
            for table, holdings in view.claims_for_new_documents(iter_inserted_documents(share.writes)).items():
                owner_hash = view.owner_hash(table.collection)
                wants += [
                    (positions[table.collection, each[1]], WantedUniqueKey(group, table, *each, owner_hash=owner_hash))
                    for each in holdings
                ]
    return [want for _, want in sorted(wants)]


async def obtain_missing_permits(
    claimer: UniqueKeyClaimer, participants: Mapping[GroupId, ParticipantShare], votes: Mapping[GroupId, Outcome]
) -> None:
    """Obtain the permits for the shards that voted `unclaimed`.

    Raises the errors of `UniqueKeyClaimer.acquire_permits`.
    """
    lacking = {group: vote for group, vote in votes.items() if vote.code == UNCLAIMED}
    history = await _build_key_history(participants, votes)
    duplicates = history.find_first_duplicates()
    for group, duplicate in duplicates.items():
        claimer.record_duplicate(group, duplicate.key, duplicate.taken)
    # A shard stops at its first duplicate, so it needs no permits for later writes.
    wants = [
        want
        for group, vote in lacking.items()
        for want in unclaimed_keys(group, vote)
        if group not in duplicates or want.step < duplicates[group].taken.step
    ]
    moving = {
        (key, each.id_key)
        for vote in votes.values()
        if vote.is_ok and DEPARTURES in vote.data
        for each in map(Departure._make, vote.data[DEPARTURES][-1])
        for _, key in each.claims
    }
    await claimer.acquire_permits(wants, lacking.values(), history, lacking, moving)


async def find_vote_problem(
    claimer: UniqueKeyClaimer, participants: Mapping[GroupId, ParticipantShare], votes: Mapping[GroupId, Outcome]
) -> str:
    """Return why the final votes of an attempt cannot decide the transaction, or an empty string if they can."""
    history = await _build_key_history(participants, votes)
    refused = [_rejected_write_position(vote) for vote in votes.values() if not vote.is_ok]
    first = min(history.find_first_duplicates().values(), default=None)
    if first is not None and all(first.position < position for position in refused):
        # The duplicate's shard has already voted, because it had all permits. It will reject the write in the next
        # attempt.
        claimer.record_duplicate(first.group, first.key, first.taken)
        return "two of its writes give the same key of a unique index to documents"
    if not refused and not all(holding in history for holding in claimer.handed_over):
        claimer.restart(0)
        return "another write has changed a document whose key of a unique index goes to another one"
    return ""


def strip_key_changes(votes: Mapping[GroupId, Outcome]) -> dict[GroupId, Outcome]:
    """Strip the internal key changes from the votes, because a rejecting vote becomes the response to the client."""
    return {
        group: vote._replace(data={name: value for name, value in vote.data.items() if name != KEY_CHANGES})
        if _has_key_changes(vote)
        else vote
        for group, vote in votes.items()
    }


async def _build_key_history(
    participants: Mapping[GroupId, ParticipantShare], votes: Mapping[GroupId, Outcome]
) -> UniqueKeyHistory:
    history = UniqueKeyHistory()
    async for event in iter_cooperatively(_iter_key_events(participants, votes)):
        history.add(event)
    return history


def _iter_key_events(
    participants: Mapping[GroupId, ParticipantShare], votes: Mapping[GroupId, Outcome]
) -> Iterator[UniqueKeyEvent]:
    for group, vote in votes.items():
        for step, number, holdings in vote.data[KEY_CHANGES] if _has_key_changes(vote) else ():
            position, change = participants[group].numbers[1][step], KeyChange(number)
            for key, owner in unpack_holdings(holdings):
                yield UniqueKeyEvent(position, group, step, key, owner, change)


def _has_key_changes(vote: Outcome) -> bool:
    return isinstance(vote.data, dict) and KEY_CHANGES in vote.data


def _rejected_write_position(refusal: Outcome) -> int:
    """Return the position of the rejected write, or -1 if the rejection precedes all writes."""
    position: int = refusal.data.get("position", -1) if isinstance(refusal.data, dict) else -1
    return position
