"""Binds ids in their home shards, and attaches routes to commands. See `statemachine.shards.bindings` for the rules."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

from raftdoc.document.shard_hash import hash_of, shard_of, shard_of_place
from raftdoc.ids import GroupId
from raftdoc.routing.claims import run_in_chunks
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import check_outcome
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.statemachine.commands.bindings import (
    Binding,
    Places,
    RevocationResult,
    Route,
    ShardPosition,
    parse_binding,
    rebind,
    revoke_ids,
    wrap_with_routes,
)
from raftdoc.statemachine.commands.inspection import (
    only_records_answer,
    unwrap_fence,
    unwrap_guard,
    writes_documents,
)
from raftdoc.statemachine.commands.ops import OP_OFFSET, OPS, TRANSACTION_OPS, Op, decode
from raftdoc.statemachine.documents.update_steps import StepKind, creates_document
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.shards.service import Distribution
from raftdoc.statemachine.transactions.checks import CheckKind


def find_home(shards: Sequence[GroupId], id_key: bytes) -> GroupId:
    return shards[shard_of(hash_of(id_key), len(shards))]


async def ask_homes(
    shards: Sequence[GroupId], wanted: Route, ask: Callable[[GroupId, Route], Awaitable[Route]]
) -> Route:
    """Divide the ids of a route among their homes, and return the route with the bindings that `ask` gets from each.

    Raises:
        Moved: the homes have different collections under the name, because it is being replaced.
    """
    if len(wanted.bindings) == 1 and not wanted.collection_id:
        return await ask(find_home(shards, *wanted.bindings), wanted)
    by_home: dict[GroupId, list[bytes]] = {}
    async for id_key in iter_cooperatively(wanted.bindings):
        by_home.setdefault(find_home(shards, id_key), []).append(id_key)
    bindings: dict[bytes, Any] = {}
    collection_ids = {wanted.collection_id} - {0}

    async def ask_home(home: GroupId, id_keys: Sequence[bytes]) -> None:
        found = await ask(home, wanted._replace(bindings={id_key: wanted.bindings[id_key] for id_key in id_keys}))
        bindings.update(found.bindings)
        collection_ids.add(found.collection_id)

    await run_in_chunks(by_home, ask_home)
    if len(collection_ids) > 1:
        raise Distribution(shard_key=wanted.shard_key).to_moved()
    return wanted._replace(bindings=bindings, collection_id=max(collection_ids, default=0))


class IdBinder:
    """Reads and changes the bindings of a collection with a shard key: the records of which shard stores each id.

    Its methods raise Moved if the collection does not have that shard key, and Resharded if a split has replaced
    `shards`.
    """

    def __init__(
        self,
        shards: Sequence[GroupId],
        route: Route,
        ask: Callable[[GroupId, bytes], Awaitable[Outcome]],
        bind: Callable[[GroupId, Route], Awaitable[Outcome]],
        back_off: Callable[[int], Awaitable[None]],
    ) -> None:
        self._shards = shards
        self.route = route._replace(bindings={})
        """Names the collection and its shard key. `collection_id` is filled in from the first response of a shard."""
        self._ask = ask
        self._bind = bind
        self._back_off = back_off

    async def bind(self, places: Places, *, is_patient: bool = True) -> dict[bytes, Binding | None]:
        """Bind each id to the shard that is wanted for it, unless another shard already has its document.

        `places` maps each id to a shard key hash, which identifies the wanted shard. Return the resulting bindings.
        With `is_patient`, if a document is being moved between shards, back off once to let the move finish.
        """
        found: dict[bytes, Binding | None] = {}
        attempt = 0
        while True:
            found |= await self._write_to_homes(places, self._bind)
            wrong = {key: old for key in places if (old := found[key]) and not self._is_settled(old, places[key])}
            # If a binding has a `target`, its document is being moved to another shard. Don't settle such a binding on
            # the first attempt, so that the move has time to finish: `settle` would abort a move that has not locked
            # its document yet.
            due = {key: old for key, old in wrong.items() if attempt or old.target is None or not is_patient}
            settled = await self.settle(due, places) if due else {}
            found |= settled
            if not (places := {key: places[key] for key in wrong if key not in settled}):
                return found
            await self._back_off(attempt)
            attempt += 1

    async def announce_moves(self, source: int, targets: Mapping[bytes, int]) -> dict[bytes, Binding]:
        """Record in each id's binding that its document is about to move to another shard.

        Shards are identified by shard key hashes: `source` is the shard that the documents leave, and `targets` gives
        each id's destination. An id is skipped if its document has already left the source shard.
        """
        found = await self.bind(dict.fromkeys(targets, source))
        own = {key: old for key, old in found.items() if old and self._is_settled(old, source)}
        return await self.replace({key: old._replace(target=targets[key], vacant_ms=0) for key, old in own.items()})

    async def settle(self, bindings: Mapping[bytes, Binding], wanted: Places) -> dict[bytes, Binding]:
        """Find out which shard has each id's document, and bind the id to that shard.

        If no shard has the document, bind the id to the shard key hash that `wanted` gives for it. If `wanted` gives no
        hash, mark the binding as vacant, which records that the document is absent. Return the resulting bindings,
        except those that another writer has changed meanwhile.
        """
        # Safety: a document may be moving between shards, so the order of these requests matters. Query the source
        # shard first, and the move's target second. The source responds only after the move has locked the document in
        # the target, so the two shards cannot both report an existing document as absent.
        first = await self._revoke({key: old.place for key, old in bindings.items()}, bindings)
        targets = {key: old.target for key, old in bindings.items() if old.target is not None and key in first}
        second = await self._revoke(targets, bindings)
        kept, changed, followers = {}, {}, dict[int, dict[bytes, list[ShardPosition]]]()
        for key, old in bindings.items():
            absences = [each[key] for each in (first, second) if key in each]
            if not absences and old.target is None:
                kept[key] = old
                continue
            place = targets[key] if key in targets and key not in second else old.place
            is_absent = len(absences) == 1 + (old.target is not None)
            if is_absent and (new_place := wanted.get(key)) is not None:
                place = new_place
            number = self._number_of(place)
            left = [each for each in absences if each.position.number != number]
            formers = {self._number_of(each[0]): each for each in (*old.formers, *[each[:2] for each in left])}
            formers.pop(number, None)
            vacant_ms = absences[0].time_ms if is_absent and old.target is None and wanted.get(key) is None else 0
            changed[key] = old._replace(place=place, target=None, formers=[*formers.values()], vacant_ms=vacant_ms)
            if is_absent and left:
                followers.setdefault(number, {})[key] = [each.position for each in left]
        await fan_out(
            self.revoke_in(
                self._shards[number], [bindings[key] for key in own], (), sorted({*chain.from_iterable(own.values())})
            )
            for number, own in followers.items()
        )
        return kept | await self.replace(changed)

    async def replace(self, bindings: Mapping[bytes, Binding], horizon_ms: int | None = None) -> dict[bytes, Binding]:
        """Store each binding, unless another writer has changed or renewed it since it was read.

        Return the bindings that were stored. If `horizon_ms` is given, delete the bindings instead of storing them,
        again only if no other writer has changed or renewed them.
        """

        def send(home: GroupId, own: Route) -> Awaitable[Outcome]:
            changes = [(key, new.ballot, new if horizon_ms is None else None) for key, new in own.bindings.items()]
            return self._ask(home, rebind(self.route, changes, horizon_ms or 0))

        return {key: new for key, new in (await self._write_to_homes(bindings, send)).items() if new}

    async def revoke_in(
        self,
        group: GroupId,
        voided: Iterable[Binding] = (),
        id_keys: Sequence[bytes] = (),
        follows: Sequence[ShardPosition] = (),
    ) -> tuple[RevocationResult, int]:
        """Make a shard reject the commands that carry the `voided` bindings, and report which of `id_keys` it stores.

        Return the shard's result and its log time.
        """
        floors = {each.home: each.ballot + 1 for each in sorted(voided, key=attrgetter("ballot"))}
        outcome = await self._ask(group, revoke_ids(self.route, floors, id_keys, follows))
        return RevocationResult(*self._check(outcome).data), outcome.time_ms

    async def _revoke(self, places: Mapping[bytes, int], bindings: Mapping[bytes, Binding]) -> dict[bytes, _Absence]:
        """For each id, make one shard reject the commands that carry the id's current binding.

        `places` maps each id to the shard key hash that identifies this shard. Return the ids for which the shard has
        no document.
        """
        by_shard, absences = dict[int, list[bytes]](), dict[bytes, _Absence]()
        for key, place in places.items():
            by_shard.setdefault(self._number_of(place), []).append(key)

        async def revoke_chunk(number: int, keys: Sequence[bytes]) -> None:
            result, time_ms = await self.revoke_in(self._shards[number], [bindings[key] for key in keys], keys)
            position = ShardPosition(number, result.log_index, result.revision)
            for key, is_stored in zip(keys, result.are_stored, strict=True):
                if not is_stored:
                    absences[key] = _Absence(places[key], time_ms, position)

        await run_in_chunks(by_shard, revoke_chunk)
        return absences

    async def _write_to_homes(
        self, values: Mapping[bytes, Any], send: Callable[[GroupId, Route], Awaitable[Outcome]]
    ) -> dict[bytes, Binding | None]:
        async def write_to_home(home: GroupId, own: Route) -> Route:
            collection_id, reported = self._check(await send(home, own)).data
            return own._replace(bindings=dict(zip(own.bindings, reported, strict=True)), collection_id=collection_id)

        found = await ask_homes(self._shards, self.route._replace(bindings=values), write_to_home)
        self.route = found._replace(bindings={})
        return {key: parse_binding(each) for key, each in found.bindings.items()}

    def _is_settled(self, binding: Binding, wanted: int | None) -> bool:
        # A binding is settled if no move is in progress and the binding names the wanted shard, if one is wanted.
        # `binding.home` is 0 below cluster version 7. Bindings never change in those versions, so they are always
        # settled.
        is_elsewhere = wanted is not None and self._number_of(wanted) != self._number_of(binding.place)
        return not binding.home or (binding.target is None and not is_elsewhere)

    def _number_of(self, place: int) -> int:
        return shard_of_place(place, len(self._shards))

    def _check(self, outcome: Outcome) -> Outcome:
        return check_outcome(outcome, {"collection": self.route.collection})


class _Absence(NamedTuple):
    """A shard's confirmation that it has no document with an id, and will reject in-flight inserts of that id."""

    place: int
    time_ms: int
    position: ShardPosition


def with_permits(route: Route, bindings: Mapping[bytes, Binding | None], *, is_by_id: bool = False) -> Route:
    return route._replace(bindings={key: each and each.to_permit(is_by_id=is_by_id) for key, each in bindings.items()})


def attach_routes(command: bytes, routes: Sequence[Route]) -> bytes:
    """Wrap a command that writes documents with the parts of its request's routes that concern it."""
    if not writes_documents(command):
        return command
    inner, has_one_id = unwrap_guard(unwrap_fence(command)), len(routes) == 1 and len(routes[0].bindings) <= 1
    if has_one_id and (inner[OP_OFFSET] not in TRANSACTION_OPS or only_records_answer(decode(inner))):
        return wrap_with_routes(command, routes)
    fields = decode(inner)
    documents = OPS[fields.op].row.documents
    named = [] if documents is None else [*documents(fields)]
    if fields.op in TRANSACTION_OPS:
        named += [(fields.collections[at], key) for at, kind, key, *_ in fields.checks if kind != CheckKind.SINCE]
    own = [
        route._replace(bindings={key: route.bindings[key] for key in id_keys if key in route.bindings})
        for route in routes
        if (id_keys := [key for name, key in named if name == route.collection]) or route.place is not None
    ]
    return wrap_with_routes(command, own) if own else command


def find_upsert(command: bytes) -> tuple[str, bytes, bytes] | None:
    """Return the collection, id key and starting document of an upsert whose search has found nothing."""
    if (inner := unwrap_guard(unwrap_fence(command)))[OP_OFFSET] != Op.MODIFY:
        return None
    fields = decode(inner)
    kind, id_key, expected, *rest = fields.step
    is_creation = kind == StepKind.UPDATE and expected == 0 and creates_document(fields.step)
    return (fields.collection, id_key, rest[1]) if is_creation else None
