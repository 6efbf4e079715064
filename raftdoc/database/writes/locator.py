"""Finds the shard of each id in a collection with a shard key. `statemachine.shards.bindings` describes the protocol.

In such a collection, the id does not determine the document's shard. So the shard that the id hashes to, its *home*,
stores a *binding* that points to the document's shard. A write that may create a document first stores the binding,
with a BIND command. An insert into the home itself skips that step, because the home stores the binding together with
the document. All other requests look the binding up. Nothing is cached.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from raftdoc.cluster.services import NodeServices
from raftdoc.database.rpcs import LOOK_UP_BINDINGS
from raftdoc.document import DocumentId, JsonValue, encode_json, id_key
from raftdoc.document.pieces import decode_json
from raftdoc.document.shard_hash import hash_of, hash_of_place, shard_of, shard_of_place
from raftdoc.errors import AccessDenied, KeyExpired, NotFound
from raftdoc.ids import GroupId
from raftdoc.limits import IDEMPOTENCY_KEY_AHEAD_MS_MAX
from raftdoc.primitives.type_tags import OBJECT_ID_TAG
from raftdoc.routing.bindings import ask_homes, find_home, with_permits
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.commands.bindings import Binding, Places, Route, parse_binding
from raftdoc.statemachine.documents.update_steps import ChangeKind, EncodedChange, StepKind, WriteStep, replace_step
from raftdoc.statemachine.idempotency.records import uuid7_time_ms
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
    bindings: Mapping[bytes, Binding | None]
    formers: Sequence[GroupId] = ()
    """The shards that these ids were bound to earlier. Another attempt of the request may have been sent there."""

    def group_of(self, id: DocumentId) -> GroupId:
        return self.group_of_key(id_key(id))

    def group_of_key(self, key: bytes) -> GroupId:
        place = self.places[key]
        return self.shards[shard_of(hash_of(key) if place is None else hash_of_place(place), len(self.shards))]

    def list_other_deciders(self) -> set[GroupId]:
        """Return the shards to which another attempt of this request may be sent, or may have been sent already."""
        unbound = [key for key, place in self.route.bindings.items() if place is None]
        return {
            *self.recorded,
            *self.formers,
            *[find_home(self.shards, key) for key in unbound],
        }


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
        record = await self.get_record(request, database)
        created = {key: use.place for key, use in uses.items() if use.place is not None}
        if created and self._node.is_read_only:
            raise AccessDenied("the folder is open read-only")
        for key in [key for key in created if uses[key].is_insert_only and self._is_home(record, key, created[key])]:
            del created[key]
        route, recorded = Route(collection, shard_key, {}), dict[GroupId, str]()
        bindings: dict[bytes, Binding | None] = {}
        if others := [key for key, use in uses.items() if use.place is None and not use.is_insert_only]:
            own = self._dispatcher.internal_subrequest(request)
            route, bindings, recorded = await self._look_up(own, record, route, others, request.idempotency)
        if wanted := dict.fromkeys(_list_moving(bindings)) | created:
            binder = self._router.create_binder(record, route, request.deadline_ns)
            bindings |= await binder.bind(wanted)
            route = binder.route
        named = {key: bindings[key] for key, use in uses.items() if not use.is_insert_only}
        places = {key: use.place for key, use in uses.items()} | _list_places(named)
        formers = self._find_formers(record, request.idempotency, named.values()) if named else ()
        return LocatedIds(record.parts, with_permits(route, bindings), places, recorded, bindings, formers)

    async def locate_seen(
        self, request: Request, database: str, collection: str, shard_key: str, places: Places
    ) -> LocatedIds:
        """Route ids to the shards in which a query has just found their documents, without looking the ids up.

        This is safe because a shard accepts a write for any document that it stores. If the document has moved in the
        meantime, the router looks up its new shard.
        """
        shards = (await self.get_record(request, database)).parts
        return LocatedIds(shards, Route(collection, shard_key, {}), places, {}, {})

    def _find_formers(
        self, record: DatabaseRecord, key: Idempotency | None, bindings: Iterable[Binding | None]
    ) -> list[GroupId]:
        """Return the shards that any of these ids has left since the idempotency key could first have been used."""
        formers = [former for each in bindings if each for former in each.formers]
        if key is None or not formers:
            return []
        used_ms = uuid7_time_ms(key.key) or self._node.time_lower_bound_ms() - key.retention_ms
        places = [place for place, ended_ms in formers if used_ms <= ended_ms + IDEMPOTENCY_KEY_AHEAD_MS_MAX]
        return sorted({record.parts[shard_of_place(place, len(record.parts))] for place in places})

    async def locate_reads(
        self, request: Request, database: str, collection: str, shard_key: str, id_keys: Iterable[bytes]
    ) -> LocatedIds:
        """Look up ids, with the consistency of the request. Raises like `locate_writes`."""
        record = await self.get_record(request, database)
        route, bindings, _ = await self._look_up(request, record, Route(collection, shard_key, {}), id_keys, None)
        return LocatedIds(record.parts, with_permits(route, bindings), _list_places(bindings), {}, bindings)

    async def locate_pending(
        self, request: Request, database: str, collection: str, shard_key: str, uses: Mapping[bytes, IdUse]
    ) -> LocatedIds:
        """Like `locate_writes`, for a trial run. It binds nothing, and sends an insert to the shard that rejects it."""
        own = self._dispatcher.internal_subrequest(request)
        located = await self.locate_reads(own, database, collection, shard_key, uses)
        bindings = located.bindings
        if moving := _list_moving(bindings):
            binder = self._router.create_binder(await self.get_record(own, database), located.route, own.deadline_ns)
            bindings = {**bindings, **await binder.bind(dict.fromkeys(moving))}
        places = {key: uses[key].place if bound is None else bound.place for key, bound in bindings.items()}
        return located._replace(places=places, bindings=bindings)

    async def locate_write(
        self, request: Request, record: DatabaseRecord, collection: str, shard_key: str, id_key: bytes, use: IdUse
    ) -> tuple[GroupId, Route]:
        """Return the shard and the route for a write by id. `record` is from `get_record`.

        If a shard has recorded an earlier attempt of the request, return that shard, which will replay the outcome.
        Otherwise return the shard that the id is bound to.
        """
        located = await self.locate_writes(request, record.name, collection, shard_key, {id_key: use})
        recorded, route, key = dict(located.recorded), located.route, request.idempotency
        if key is not None and not use.is_insert_only:
            route = with_permits(route, located.bindings, is_by_id=True)
            if located.formers:
                own, empty = self._dispatcher.internal_subrequest(request), route._replace(bindings={})
                found = await self._dispatcher.dispatch_to_groups(
                    located.formers, LOOK_UP_BINDINGS, own, record.name, empty, key[:2]
                )
                recorded |= {group: code for group, (_, code) in zip(located.formers, found, strict=True) if code}
        if KeyExpired.code in recorded.values():
            raise error_from_code(KeyExpired.code, {})
        return next(iter(recorded), located.group_of_key(id_key)), route

    async def locate_place(self, request: Request, database: str, place: int) -> GroupId:
        """Return the shard that serves a place, which is the hash of a shard key value."""
        shards = (await self.get_record(request, database)).parts
        return shards[shard_of_place(place, len(shards))]

    def find_creating_home(self, record: DatabaseRecord, key: bytes, use: IdUse) -> GroupId | None:
        """Return the shard that the id hashes to, if the write would create its document there. Otherwise None.

        Such a write needs no separate BIND command to record where the document is.
        """
        is_home = use.place is not None and self._is_home(record, key, use.place)
        return find_home(record.parts, key) if is_home else None

    def _is_home(self, record: DatabaseRecord, key: bytes, place: int) -> bool:
        """Return whether an id and the hash of a shard key value (`place`) map to the same shard.

        That shard can then create the document and record its location in one command.
        """
        count = len(record.parts)
        return shard_of(hash_of(key), count) == shard_of_place(place, count) and self._placements.has_free_ids

    def choose_id(self, database: str, place: int, generated: DocumentId) -> DocumentId:
        """Alter a generated ObjectId or UUID so that it maps to the same shard as `place`, the shard key's hash.

        The insert then needs no separate BIND command to record where the document is.
        """
        record = self._directory.database_record(database)
        if record is None or not record.parts or not self._placements.has_free_ids:
            return generated
        count = len(record.parts)
        shard = shard_of_place(place, count)
        variants = _iter_variants(generated)
        return next((id for id in variants if shard_of(hash_of(id_key(id)), count) == shard), generated)

    async def get_record(self, request: Request, database: str) -> DatabaseRecord:
        """Return the record of a sharded database. Raise if the request may not use the database's current shards."""
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        self._directory.check_target(request, database, record.parts[0] if record.parts else record.group)
        if not record.parts:
            # Another database has taken over the name since the caller chose its way.
            raise NotFound("database", database)
        return record

    async def _look_up(
        self, request: Request, record: DatabaseRecord, route: Route, id_keys: Iterable[bytes], key: Idempotency | None
    ) -> tuple[Route, dict[bytes, Binding | None], dict[GroupId, str]]:
        recorded: dict[GroupId, str] = {}

        async def look_up_in_home(home: GroupId, own: Route) -> Route:
            found, code = await self._dispatcher.dispatch_to_group(
                home, LOOK_UP_BINDINGS, request, record.name, own, key and key[:2]
            )
            if code is not None:
                recorded[home] = code
            return found

        found = await ask_homes(record.parts, route._replace(bindings=dict.fromkeys(id_keys)), look_up_in_home)
        return found, {key: parse_binding(each) for key, each in found.bindings.items()}, recorded


def _iter_variants(generated: DocumentId) -> Iterator[DocumentId]:
    """Yield a generated ObjectId or UUID, and then the 65,535 ids that differ from it in the last four hex digits."""
    text = generated[OBJECT_ID_TAG] if isinstance(generated, dict) else generated
    assert isinstance(text, str), generated
    first = int(text[-4:], 16)
    for number in range(first, first + 0x10000):
        variant = f"{text[:-4]}{number & 0xFFFF:04x}"
        yield {OBJECT_ID_TAG: variant} if isinstance(generated, dict) else variant


def _list_places(bindings: Mapping[bytes, Binding | None]) -> dict[bytes, int | None]:
    return {key: None if each is None else each.place for key, each in bindings.items()}


def _list_moving(bindings: Mapping[bytes, Binding | None]) -> list[bytes]:
    return [key for key, each in bindings.items() if each is not None and each.target is not None]


def expose_inserted_fields(step: WriteStep, change: EncodedChange | None) -> WriteStep:
    """Return an upsert as a step that shows what it inserts, as far as that is known, so that its place is too."""
    if step[0] != StepKind.UPDATE or not step[4] or change is None:
        return step
    if change[0] not in (ChangeKind.UPDATE, ChangeKind.COLLATED_UPDATE):
        return step
    if not change[1].startswith((b"[", b'{"$')):
        return replace_step(step[1], change[1], upsert=True)
    if b'"$set' not in change[1]:
        return step
    return (*step[:4], encode_json(guess_inserted_fields(decode_json(step[4]), decode_json(change[1]))), *step[5:])


def guess_inserted_fields(base: JsonValue, update: JsonValue) -> JsonValue:
    """Guess the document that an upsert will insert: `base` plus the fields of `$set` and `$setOnInsert`.

    The guess selects the shard. If it is wrong, the only cost is that the document has to move to another shard.
    """
    fields = dict(base) if isinstance(base, dict) else {}
    for operator in ("$set", "$setOnInsert"):
        if isinstance(update, dict) and isinstance(values := update.get(operator), dict):
            for path, value in values.items():
                *parents, name = path.split(".")
                inner = fields
                for parent in parents:
                    child = dict(known) if isinstance(known := inner.get(parent), dict) else {}
                    inner[parent], inner = child, child
                inner[name] = value
    return fields


def may_change_field(change: EncodedChange, path: str) -> bool:
    """Return whether a change may modify the field at `path`.

    The result is False only for update operators or a merge patch that never mention the path's top-level field.
    """
    kind, body, *_ = change
    is_partial = kind == ChangeKind.MERGE_PATCH or body.startswith(b'{"$')
    name = encode_json(path.partition(".")[0])
    return not is_partial or name in body or name[:-1] + b"." in body
