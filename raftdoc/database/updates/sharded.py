"""Sends an update of a sharded database to the shards that have its documents, and combines their results."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from raftdoc.cluster.services import NodeServices
from raftdoc.database.rpcs import INDEXES
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.progress import ResumeState, decode_progress, encode_progress, operation_id
from raftdoc.database.statements.results import (
    ERRORS_REPORTED_MAX,
    FilterUpdateResult,
    add_changed_count,
    build_all_rejected_error,
)
from raftdoc.database.updates.all_shards import AllShardUpdates, is_chunk_of_all_shards
from raftdoc.database.updates.keyed import (
    find_filter_place,
    find_id_use,
    is_keyed_change,
    may_change_path,
    may_change_unique_value,
)
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER
from raftdoc.database.writes.bulk import choose_reported_error
from raftdoc.database.writes.owners import OWNER_ERRORS, OwnerSearch, Redirects
from raftdoc.database.writes.primary_shard import PrimaryShard
from raftdoc.document import DocumentId, id_key
from raftdoc.errors import (
    Conflict,
    InvalidQuery,
    KeyExpired,
    Moved,
    NotFound,
    OnePartOnly,
    RaftdocError,
    Resharded,
    suppress_missing,
)
from raftdoc.ids import GroupId
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.sharded.targets import target_shards
from raftdoc.routing.placement import to_query_shards
from raftdoc.routing.requests import Request
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.documents.update_steps import error_to_reason
from raftdoc.statemachine.outcome import (
    Idempotency,
    MultiCommandRequest,
)
from raftdoc.statemachine.shards.service import Distribution, is_key_registration


class ShardedUpdates:
    def __init__(self, services: NodeServices, primary: PrimaryShard, all_shards: AllShardUpdates) -> None:
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._primary = primary
        self._all_shards = all_shards

    async def change(self, request: Request, database: str, collection: str, spec: UpdateSpec) -> FilterUpdateResult:
        """Change one document in the group that has it, or many documents in all groups that may have some.

        Raises:
            OnePartOnly: the change is for one document without an id, and the collection spans several groups.
        """
        if (id := spec.single_target_id) is not None:
            return await self._change_in_owner(request, database, collection, spec, (id,))
        if self._is_keyed_change(database, collection, spec):
            try:
                return await self._change_in_owner(request, database, collection, spec, ())
            except OnePartOnly:
                # The collection has been recreated with another distribution.
                if not spec.multi or self._is_keyed_change(database, collection, spec):
                    raise
        if not spec.multi or spec.atomic:
            return await self._change_on_primary(request, database, collection, spec)
        redirects = Redirects(self._primary, request, database, collection)
        while True:
            try:
                return await self._change_many(request, database, collection, spec)
            except Moved as moved:
                await redirects.follow(moved)

    async def _change_in_owner(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, ids: Sequence[DocumentId]
    ) -> FilterUpdateResult:
        """Run a change in a single group, which is determined by the document id or by the shard key value."""
        search = OwnerSearch(self._primary, request, database, collection, ids)
        owner = await search.find(None)
        while True:
            try:
                routed, sent = request, spec
                if isinstance(owner, str):
                    owner, route, sent = await self._route_by_key(request, database, collection, spec, owner)
                    routed = request._replace(routes=(route,))
                return await self._dispatcher.dispatch_to_group(
                    owner, CHANGE_BY_FILTER, routed, database, collection, sent
                )
            except OWNER_ERRORS as error:
                owner = await search.find(error)

    def _is_keyed_change(self, database: str, collection: str, spec: UpdateSpec) -> bool:
        return is_keyed_change(spec, self._placements.shard_key(database, collection))

    async def _route_by_key(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, shard_key: str
    ) -> tuple[GroupId, Route, UpdateSpec]:
        """Return the target shard of a change, the route to that shard, and the change to send there.

        The shard key value in the filter determines the shard. If the filter has no such value, the document id does.
        """
        # The following statements may be for other shards.
        alone = spec._replace(following=()) if spec.following else spec
        id, locator = spec.single_target_id, self._primary.locator
        if (place := find_filter_place(spec, shard_key)) is not None:
            if spec.multi and id is None and request.has_fresh_key:
                # Safety: register even a fresh key. In a recreated collection, a retry might go to all shards.
                await self._primary.register_key(request._replace(is_key_fresh=False), database, collection)
            group = await locator.locate_place(request, database, place)
            if spec.upsert and spec.is_new_id_random and not spec.multi:
                # A retry may choose a different id here. That is safe, because the outcome that is stored under the
                # idempotency key returns the id of the first attempt.
                alone = alone._replace(new_id=locator.choose_id(database, place, spec.new_id))
            return group, Route(collection, shard_key, {}, place=place), alone
        if id is None:
            raise OnePartOnly(f"the filter does not name one value of the shard key {shard_key}")
        use = find_id_use(spec, shard_key)
        record = await locator.get_record(request, database)
        return *await locator.locate_write(request, record, collection, shard_key, id_key(id), use), alone

    async def _change_many(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Change all matches of a filter. With several shards, the insert of an upsert is left to the caller."""
        if self._is_keyed_change(database, collection, spec):
            return await self.change(request, database, collection, spec)
        if len(groups := self._groups_of(database, collection)) == 1:
            try:
                return await self._dispatcher.dispatch_to_group(
                    groups[0], CHANGE_BY_FILTER, request, database, collection, spec
                )
            except KeyExpired:
                # The collection may in fact be sharded. The primary shard does not report `moved` if it has registered
                # the key for the shards.
                await self._primary.refresh_collection(request, database, collection, creates=False)
                if len(self._groups_of(database, collection)) == 1:
                    raise
        return await self._change_in_shards(request, database, collection, spec)

    async def _change_in_shards(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Have each shard change its own documents independently, or all shards together if id order matters.

        With an idempotency key, each shard records its own progress. Before that, the primary shard records the key,
        and notes in that record whether the update is an upsert.

        Raises:
            Conflict: the request has a key, and its collection was replaced before any document was changed.
        """
        deadline_ns = request.deadline_ns
        groups = self._groups_of(database, collection)
        distribution = self._placements.distribution(database, collection)
        asked = self._find_named_shards(groups, distribution, spec)
        request.record_scatter(collection, len(asked), len(groups), distribution)
        if self._placements.has_free_ids and await self._needs_id_order(request, database, collection, spec, asked):
            return await self._all_shards.change(request, database, collection, spec)
        whole = MultiCommandRequest(len(asked), int(spec.upsert), is_ordered=False)
        try:
            key_record = await self._primary.register_key_for_shares(
                request, database, collection, whole, distribution, must_exist=True
            )
        except KeyExpired:
            # The primary shard already has a record for the idempotency key, and that record is not a registration. An
            # earlier attempt may have updated all shards together in id order, because it saw a unique index that this
            # attempt does not see. If so, continue in id order too.
            earlier = await self._primary.get_key_status(request, database)
            if earlier is None or not is_chunk_of_all_shards(earlier.outcome):
                raise
            return await self._all_shards.change(request, database, collection, spec)
        # Safety: look the record up before the change. Afterwards the name may be gone, and that error would wrongly
        # report that nothing was applied.
        record = await self._placements.fetch_record(database, deadline_ns=deadline_ns)
        # Safety: all shards and attempts must work on one collection, or its successor is changed in some shards.
        collection_id = spec.collection_id or (
            await self._fetch_collection_id(request, database, collection)
            if key_record is None
            else key_record.collection_id
        )
        if key_record is None and self._placements.distribution(database, collection) != distribution:
            return await self._change_many(request, database, collection, spec)
        share = spec._replace(is_share=True, upsert=False, collection_id=collection_id)
        in_shards = request._replace(
            idempotency=request.idempotency if key_record is None else key_record.key_for_shares,
            routes=() if distribution.shard_key is None else (Route(collection, distribution.shard_key, {}),),
        )

        async def change_in_group(group: GroupId) -> FilterUpdateResult:
            act = partial(
                self._dispatcher.dispatch_to_group, group, CHANGE_BY_FILTER, in_shards, database, collection, share
            )
            try:
                return await act()
            except (Moved, NotFound) as refusal:
                if refusal.changed_before:
                    raise
                info = await self._primary.refresh_collection(request, database, collection, creates=False)
                if info is None or groups != self._groups_of(database, collection):
                    raise
            # This shard has not yet caught up with the primary shard's version of the collection. Retry only here,
            # because the other shards may have done their share.
            await self._primary.propagate_to_shards(record, deadline_ns)
            return await act()

        answers = dict(
            zip(asked, await asyncio.gather(*map(change_in_group, asked), return_exceptions=True), strict=True)
        )
        try:
            changed = combine_update_results(
                [*map(answers.get, groups)], request.idempotency, is_rest=bool(spec.covered)
            )
        except NotFound as error:
            if error.what != "collection" or error.outcome != "not_applied" or collection_id == spec.collection_id:
                raise
            if await self._fetch_collection_id(request, database, collection) in (0, collection_id):
                raise
            if request.idempotency is not None:
                # Some shards may have recorded under the key that they have finished.
                raise Conflict(f"{collection} was replaced, and nothing was changed: use a new key") from error
            return await self._change_many(request, database, collection, spec)
        if request.idempotency is not None:
            changed.operation = operation_id(record.group, request.idempotency.key)
        return changed

    async def _needs_id_order(
        self, request: Request, database: str, collection: str, spec: UpdateSpec, shards: Sequence[GroupId]
    ) -> bool:
        """Return whether the shards must be updated together in id order, to get the same result as without shards."""
        shard_key = self._placements.shard_key(database, collection)
        if shard_key is not None and may_change_path(spec, shard_key):
            return True
        if shard_key is None and (
            len(shards) < 2 or not await self._may_take_values(request, database, collection, spec)
        ):
            return False
        # The update should run in id order, unless an earlier attempt has already let each shard work independently.
        # That can have happened before an upgrade, or before a unique index was created. The earlier attempt's progress
        # is then recorded in the individual shards, so this attempt must continue in the same way.
        earlier = await self._primary.get_key_status(request, database)
        return earlier is None or not is_key_registration(earlier.outcome.data)

    async def _may_take_values(self, request: Request, database: str, collection: str, spec: UpdateSpec) -> bool:
        """Return whether an update may set fields of a unique index, so that documents compete for a value."""
        if spec.is_delete:
            return False
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        # Read the indexes with a stale read, which saves a read barrier. It is harmless if this misses a new unique
        # index, because that index still rejects every duplicate when the writes are applied.
        own, statuses = self._dispatcher.internal_subrequest(request)._replace(consistency="stale"), []
        with suppress_missing("collection"):
            statuses = await self._dispatcher.dispatch_to_group(record.group, INDEXES, own, database, collection)
        return any(may_change_unique_value(spec, each.info.definition) for each in statuses)

    def _find_named_shards(self, groups: list[GroupId], distribution: Distribution, spec: UpdateSpec) -> list[GroupId]:
        """Return the shards that can have the documents of a change.

        Safety: the caller has to confirm the distribution for the collection id that its shares are bound to. A row
        filter chooses no shards, because it can change between two attempts.
        """
        filter = spec.filter if spec.own_filter is None else spec.own_filter
        if not spec.collection_id and spec.collation is None and can_run_inline(filter):
            # Let the shards report an invalid filter.
            with suppress(InvalidQuery):
                return [
                    groups[each] for each in target_shards(parse_filter(filter), to_query_shards(groups, distribution))
                ]
        return groups

    async def _fetch_collection_id(self, request: Request, database: str, collection: str) -> int:
        """Return the id of the collection that has a name now, or 0 if there is none."""
        info = await self._primary.refresh_collection(request, database, collection, creates=False)
        return 0 if info is None else info.id

    def _groups_of(self, database: str, collection: str) -> list[GroupId]:
        return [*self._placements.shard_groups(database, collection)]

    async def _change_on_primary(
        self, request: Request, database: str, collection: str, spec: UpdateSpec
    ) -> FilterUpdateResult:
        """Change documents in the primary shard if it has the collection, or else atomically in all shards."""
        primary = (await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)).group
        try:
            return await self._dispatcher.dispatch_to_group(
                primary, CHANGE_BY_FILTER, request, database, collection, spec
            )
        except Moved as moved:
            self._placements.update_distribution(database, collection, moved)
            if spec.multi and self._is_keyed_change(database, collection, spec):
                return await self.change(request, database, collection, spec)
            if spec.multi and self._placements.has_free_ids:
                return await self._all_shards.change(request, database, collection, spec)
            advice = "leave out atomic, use a transaction, or " if spec.atomic else ""
            raise OnePartOnly(
                f"the documents of {collection} are in several groups, and this does not work over several yet: "
                f"{advice}name one document by its _id"
            ) from None


def _progress_of(answer: FilterUpdateResult | BaseException | None) -> ResumeState:
    """Return the progress of a shard that has finished its share, or was retired by a split before it finished."""
    if answer is None:
        return ResumeState(is_last=True)
    if isinstance(answer, Resharded):
        return decode_progress(answer.progress)[0] if answer.progress else ResumeState()
    assert isinstance(answer, FilterUpdateResult), answer
    refusal = next(((id_key(each.id), each.error.code, error_to_reason(each.error)) for each in answer.errors), None)
    return ResumeState(
        is_last=True, modified=answer.modified, matched=answer.matched, refused=answer.refused, refusal=refusal
    )


def combine_update_results(
    answers: Sequence[FilterUpdateResult | BaseException | None], key: Idempotency | None, *, is_rest: bool = False
) -> FilterUpdateResult:
    """Combine the results of all shards. A None in `answers` marks a shard that was not sent the request.

    `key` is the idempotency key. `is_rest` means that some documents were processed before a split, so it is not an
    error if the change is rejected for all remaining ones.

    Raises:
        RaftdocError: the change was rejected for all documents, or a shard failed to do its share. If another shard has
            changed documents, the outcome is unknown.
    """
    whole, errors = FilterUpdateResult(), list[RaftdocError]()
    for answer in answers:
        if isinstance(answer, FilterUpdateResult):
            whole.add(answer)
        elif isinstance(answer, RaftdocError):
            errors.append(answer)
        elif answer is not None:
            raise answer
    if errors:
        # Any other error takes precedence: the request continues in the new shards only if the split alone stopped it.
        others = [each for each in errors if not isinstance(each, Resharded)]
        error = choose_reported_error(others) if others else Resharded(encode_progress(map(_progress_of, answers)))
        error.changed_before = whole.modified + sum(each.changed_before for each in errors)
        add_changed_count(error, key)
        raise error
    # Each shard's first errors include the overall first ones. Sort them into the order in which a single group would
    # find them.
    whole.errors = sorted(whole.errors, key=lambda each: id_key(each.id))[:ERRORS_REPORTED_MAX]
    if whole.errors and not whole.modified and not is_rest:
        raise build_all_rejected_error(whole, key)
    return whole
