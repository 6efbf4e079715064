"""The permits of a cross-shard transaction for unique indexes: see `statemachine.claims`.

The claims of all its shards are taken together. So the earlier of two writes gets a key, and a key can go from one
document to another within the transaction.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftdoc.ids import GroupId
from raftdoc.routing.claims import Claimer, Want, wants_of
from raftdoc.routing.directory import Directory
from raftdoc.routing.router import FORESEEN_BYTES_MAX
from raftdoc.statemachine.claims.keys import inserted
from raftdoc.statemachine.claims.ledger import UNCLAIMED
from raftdoc.statemachine.commands import ParticipantShare
from raftdoc.statemachine.commands.claims import Holding, unpack_holdings
from raftdoc.statemachine.outcome import Outcome


def wants_ahead(directory: Directory, participants: Mapping[GroupId, ParticipantShare]) -> list[Want]:
    """Return the keys of a small transaction that only inserts, in its order. Other transactions get none."""
    views = [directory.claims(group) for group in participants]
    writes = [write for share in participants.values() for write in share.writes] if all(views) else []
    documents = [*inserted(writes)]
    if len(documents) < len(writes) or sum([len(body) for _, _, body in documents]) > FORESEEN_BYTES_MAX:
        return []
    wants = []
    for view, (group, share) in zip(views, participants.items(), strict=True):
        if view is not None and writes:
            positions = {(name, step[1]): at for (name, step), at in zip(share.writes, share.numbers[1], strict=True)}
            for table, holdings in view.of_new(inserted(share.writes)).items():
                wants += [Want(group, table, *each, False, positions[table.collection, each[1]]) for each in holdings]
    return sorted(wants, key=lambda want: want.position)


async def satisfy_votes(
    claimer: Claimer, participants: Mapping[GroupId, ParticipantShare], votes: Mapping[GroupId, Outcome]
) -> None:
    """Get the permits for the shards that have voted `unclaimed`. Raises as `Claimer.satisfy` does."""
    lacking = {group: vote for group, vote in votes.items() if vote.code == UNCLAIMED}
    wants = [want for group, vote in lacking.items() for want in wants_of(group, vote, participants[group].numbers[1])]
    wants.sort(key=lambda want: want.position)
    await claimer.satisfy(wants, lacking.values(), given_up(participants, votes))


def given_up(participants: Mapping[GroupId, ParticipantShare], votes: Mapping[GroupId, Outcome]) -> dict[Holding, int]:
    """Return the keys that documents lose if the transaction commits, with the positions of these writes."""
    return {
        holding: participants[group].numbers[1][step]
        for group, vote in votes.items()
        if vote.is_ok or vote.code == UNCLAIMED
        for step, holdings in vote.data.get("given_up", ())
        for holding in unpack_holdings(holdings)
    }
