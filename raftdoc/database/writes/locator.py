"""Finds the shard of each id in a collection with a shard key. See `statemachine.shards.bindings` for the rules.

An id that a request may create is bound first, and any other is looked up in its home. Nothing is cached.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from raftdoc.cluster.services import NodeServices
from raftdoc.database.rpcs import LOOK_UP_BINDINGS
from raftdoc.document import DocumentId, encode_json, id_key
from raftdoc.document.pieces import decode_json
from raftdoc.document.shard_hash import hash_of, hash_of_place, shard_of, shard_of_place
from raftdoc.errors import AccessDenied, KeyExpired, NotFound
from raftdoc.ids import GroupId
from raftdoc.routing.bindings import ask_homes, bind_ids
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.commands.bindings import Places, Route
from raftdoc.statemachine.documents.update_steps import ChangeKind, EncodedChange, StepKind, WriteStep, replace_step
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.shards.bindings import IdUse


class LocatedIds(NamedTuple):
    """Where the ids of one request have to go, in one layout."""

    shards: Sequence[GroupId]
    route: Route
    places: Places
    """The place that each id is sent to. None stands for its home."""
    recorded: Mapping[GroupId, str]
    """The homes that know the request's idempotency key or may have evicted it, each with the code that it replays."""

    def group_of(self, id: DocumentId) -> GroupId:
        return self.group_of_key(id_key(id))

    def group_of_key(self, key: bytes) -> GroupId:
        place = self.places[key]
        return self.shards[shard_of(hash_of(key) if place is None else hash_of_place(place), len(self.shards))]

    def list_undecided_homes(self) -> set[GroupId]:
        """Return the homes that another attempt of the request may involve or have involved instead of a place."""
        unbound = [key for key, place in self.route.bindings.items() if place is None]
        return {*self.recorded, *[self.shards[shard_of(hash_of(key), len(self.shards))] for key in unbound]}


class DocumentLocator:
    def __init__(self, services: NodeServices) -> None:
        self._node = services.node
        self._directory = services.directory
        self._router = services.router
        self._placements = services.placements
        self._dispatcher = services.dispatcher

    async def locate_writes(
        self, request: Request, database: str, collection: str, shard_key: str, uses: Mapping[bytes, IdUse]
    ) -> LocatedIds:
        """Bind the ids that a write may create, and look up the others.

        Raises:
            Moved: the collection does not have this shard key.
            Resharded: a split has replaced the shards.
        """
        record = await self._get_record(request, database)
        created = {key: use.place for key, use in uses.items() if use.place is not None}
        if created and self._node.is_read_only:
            raise AccessDenied("the folder is open read-only")
        route, recorded = Route(collection, shard_key, {}), dict[GroupId, str]()
        if created:
            route = await bind_ids(
                self._router.shard_access(record, request.deadline_ns), collection, shard_key, created
            )
        if others := {key: None for key, use in uses.items() if use.place is None and not use.is_insert_only}:
            own = self._dispatcher.internal_subrequest(request)
            found, recorded = await self._look_up(own, record, route._replace(bindings=others), request.idempotency)
            route = found._replace(bindings={**route.bindings, **found.bindings})
        places = {key: use.place if use.is_insert_only else route.bindings[key] for key, use in uses.items()}
        return LocatedIds(record.parts, route, places, recorded)

    async def locate_reads(
        self, request: Request, database: str, collection: str, shard_key: str, id_keys: Iterable[bytes]
    ) -> LocatedIds:
        """Look up ids, with the consistency of the request. Raises like `locate_writes`."""
        record = await self._get_record(request, database)
        route, _ = await self._look_up(request, record, Route(collection, shard_key, dict.fromkeys(id_keys)), None)
        return LocatedIds(record.parts, route, route.bindings, {})

    async def locate_pending(
        self, request: Request, database: str, collection: str, shard_key: str, uses: Mapping[bytes, IdUse]
    ) -> LocatedIds:
        """Like `locate_writes`, for a trial run. It binds nothing, and sends an insert to the shard that rejects it."""
        own = self._dispatcher.internal_subrequest(request)
        located = await self.locate_reads(own, database, collection, shard_key, uses)
        places = {key: uses[key].place if bound is None else bound for key, bound in located.places.items()}
        return located._replace(places=places)

    async def locate_write(
        self, request: Request, database: str, collection: str, shard_key: str, id: DocumentId, use: IdUse
    ) -> tuple[GroupId, Route]:
        """Return where a write of one id runs: in the shard of its binding, or in the home if that has to respond."""
        located = await self.locate_writes(request, database, collection, shard_key, {id_key(id): use})
        if KeyExpired.code in located.recorded.values():
            raise error_from_code(KeyExpired.code, {})
        return next(iter(located.recorded), located.group_of(id)), located.route

    async def locate_place(self, request: Request, database: str, place: int) -> GroupId:
        """Return the shard of a value of the shard key."""
        shards = (await self._get_record(request, database)).parts
        return shards[shard_of_place(place, len(shards))]

    async def _get_record(self, request: Request, database: str) -> DatabaseRecord:
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        self._directory.check_target(request, database, record.parts[0] if record.parts else record.group)
        if not record.parts:
            # Another database has taken over the name since the caller chose its way.
            raise NotFound("database", database)
        return record

    async def _look_up(
        self, request: Request, record: DatabaseRecord, wanted: Route, key: Idempotency | None
    ) -> tuple[Route, dict[GroupId, str]]:
        recorded: dict[GroupId, str] = {}

        async def look_up_in_home(home: GroupId, own: Route) -> Route:
            found, code = await self._dispatcher.dispatch_to_group(
                home, LOOK_UP_BINDINGS, request, record.name, own, key and key[:2]
            )
            if code is not None:
                recorded[home] = code
            return found

        locate = self._router.shard_access(record, request.deadline_ns).locate
        return await ask_homes(locate, wanted, look_up_in_home), recorded


def expose_inserted_fields(step: WriteStep, change: EncodedChange | None) -> WriteStep:
    """Return an upsert as a step that shows what it inserts, as far as that is known, so that its place is too."""
    if step[0] != StepKind.UPDATE or not step[4] or change is None:
        return step
    if change[0] not in (ChangeKind.UPDATE, ChangeKind.COLLATED_UPDATE):
        return step
    if not change[1].startswith((b"[", b'{"$')):
        return replace_step(step[1], change[1], upsert=True)
    # The Python client sets a UUID like this, because its filter has both forms of it.
    match b'"$setOnInsert":' in change[1] and decode_json(change[1]):
        case {"$setOnInsert": dict(fields)}:
            return (*step[:4], encode_json(fields | decode_json(step[4])), *step[5:])
    return step
