"""What the primary shard decides: which collections exist, and which request owns a caller's idempotency key.

Changes to collections are then propagated to every shard ("settled"). The primary shard records which collections the
shards may still have in an older form. The node that changes a collection settles it before responding. If that fails,
the janitor on the primary shard's leader does it later.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from raftdoc.cluster.services import NodeServices
from raftdoc.database.descriptions import RequestStatus, has_executed, has_succeeded
from raftdoc.database.rpcs import (
    COLLECTION,
    COLLECTIONS,
    REQUEST_STATUS,
    UNPROPAGATED_COLLECTIONS,
    UnpropagatedCollections,
)
from raftdoc.database.writes.locator import DocumentLocator
from raftdoc.document import DocumentId
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    Conflict,
    DeadlineExceeded,
    KeyExpired,
    KeyReused,
    KeysFull,
    Moved,
    NotFound,
    RaftdocError,
    Resharded,
    suppress_missing,
)
from raftdoc.ids import GroupId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import COLLECTION_NOT_FOUND, KEY_REUSED_MESSAGE, check_outcome, mark_errors_not_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR, can_be_reused
from raftdoc.statemachine.outcome import CollectionInfo, Idempotency, MultiCommandRequest, Outcome
from raftdoc.statemachine.shards.service import (
    DEFAULT_DISTRIBUTION,
    REGISTERED_FIELD,
    Distribution,
    distribution_from_dict,
    is_key_registration,
)
from raftdoc.statemachine.transactions.decide import is_commit_decision
from raftdoc.transport.tasks import ensure_task

log = logging.getLogger("raftdoc.database")

REOPEN_TIMEOUT_MS: Final = 1000
"""How long a request that failed to drop a collection keeps trying to reopen it."""
CAPPING_COPY_PREFIX: Final = "tmp-capped-"
CAPPING_COPY_RANDOM_BYTES: Final = 8
"""The copy that `shards.capping` fills is named CAPPING_COPY_PREFIX plus this number of random bytes in hex."""
CONCURRENT_CREATES_MAX: Final = 16
"""The number of new collections that a transaction creates concurrently. They share one log entry in each shard."""


class KeyRecord(NamedTuple):
    """The primary shard's record of an idempotency key, compared with the collection that has the name now."""

    collection_id: int
    """The collection that the first attempt found, or 0 if it was missing."""
    is_of_this_collection: bool
    is_routed_alike: bool
    """Whether each document still belongs to the shard that the first attempt chose for it."""
    key_for_shares: Idempotency


class PrimaryShard:
    def __init__(self, services: NodeServices) -> None:
        self._now_ns = services.node.clock.now_ns
        self.router = services.router
        self.placements = services.placements
        self._dispatcher = services.dispatcher
        self.locator = DocumentLocator(services)
        self._locks: WeakValueDictionary[GroupId, asyncio.Lock] = WeakValueDictionary()

    async def record_missing_collection(self, request: Request, database: str) -> None:
        """Record a fresh key's rejection in all groups, as a retry can reach any of them once the collection exists."""
        key = request.idempotency
        if key is None or request.required_collection is not None:
            return
        record = await self.placements.fetch_record(database, deadline_ns=request.deadline_ns)
        command = commands.record_rejection(COLLECTION_NOT_FOUND, idempotency=key)
        send = partial(self.router.write, command=command, deadline_ns=request.deadline_ns, has_key=True)
        outcomes = await fan_out(map(send, (record.group, *record.parts)))
        if any(each.is_ok and not is_key_registration(each.data) for each in outcomes):
            # A concurrent attempt has found the collection.
            raise KeyExpired(KEY_REUSED_MESSAGE)

    async def register_key_for_shares(
        self,
        request: Request,
        database: str,
        collection: str,
        whole: MultiCommandRequest | None,
        divided_by: Distribution | None = None,
        *,
        must_exist: bool = False,
    ) -> KeyRecord | None:
        """Like `register_key`, for a write that is divided among the shards.

        Raises:
            KeyExpired: the key belongs to a write that was divided for an earlier collection with another distribution.
        """
        record = await self.register_key(request, database, collection, whole, divided_by, must_exist=must_exist)
        if record is not None and not record.is_routed_alike:
            raise KeyExpired(KEY_REUSED_MESSAGE)
        if record is not None:
            request.report.key_begun_ms = record.key_for_shares.begun_ms
        return record

    async def register_key(
        self,
        request: Request,
        database: str,
        collection: str,
        whole: MultiCommandRequest | None = None,
        divided_by: Distribution | None = None,
        *,
        must_exist: bool = False,
    ) -> KeyRecord | None:
        """Record a caller-chosen key in the primary shard, before other groups execute the write.

        `whole` describes a write that spans several groups. Return None if the key needs no record.

        Raises:
            Moved: the write was `divided_by` a distribution that the collection no longer has. The key remains unused.
            KeyReused: the key belongs to another request.
            NotFound: the collection `must_exist`, but is missing now or was for another attempt. The key records that.
        """
        key = request.idempotency
        if key is None or (request.has_fresh_key and whole is None):
            return None
        # Safety: look the record up first. What `refresh_collection` finds in this database must not be recorded in a
        # later one with the same name.
        record = await self.placements.fetch_record(database, deadline_ns=request.deadline_ns)
        info = await self.refresh_collection(request, database, collection, creates=False)
        distribution = DEFAULT_DISTRIBUTION if info is None else distribution_from_dict(info.options)
        if divided_by not in (None, distribution):
            raise distribution.to_moved()
        if distribution.is_whole:
            # The primary shard executes the write itself.
            return None
        if not record.parts:
            # The database was recreated without shards, and its single group executes the write itself.
            return None
        collection_id = 0 if info is None else info.id
        near = distribution.rule or ""
        command = self._build_registration(request, collection_id, key._replace(whole=whole, begun_ms=0), near)
        if info is None and must_exist:
            await self.finish_drop(record, request.deadline_ns)
            command = commands.record_rejection(COLLECTION_NOT_FOUND, idempotency=key)
        outcome = await self.router.write(record.group, command, request.deadline_ns, has_key=True)
        if not outcome.is_ok:
            # Safety: no other shard will contribute an index. Without one in its token, a session could still read the
            # missing collection.
            request.report.merge_outcome_index(record.group, outcome)
        outcome = check_outcome(outcome, {"database": database, "collection": collection})
        registered = outcome.data[REGISTERED_FIELD] if is_key_registration(outcome.data) else None
        is_same = registered == collection_id
        # The write that first used the key may itself have created the collection, with the default distribution.
        near_then = None if registered is None else outcome.data.get("near", None if registered else "")
        if can_be_reused(key.key):
            key = key._replace(begun_ms=outcome.time_ms)
        return KeyRecord(registered or 0, is_same, is_same or near_then == near, key)

    async def is_registered_for(self, request: Request, database: str, collection: str) -> bool:
        """Return whether a request's key is registered for the collection that has this name now."""
        info = await self.refresh_collection(request, database, collection, creates=False)
        status = await self.get_key_status(request, database)
        data = None if status is None else status.outcome.data
        return info is not None and isinstance(data, dict) and data.get(REGISTERED_FIELD) == info.id

    def _build_registration(
        self, request: Request, collection_id: int, key: Idempotency, near: str | None = None
    ) -> bytes:
        return commands.register_idempotency_key(collection_id, key, is_deletion=request.is_deletion, near=near)

    async def register_in_shards(
        self, shards: Sequence[GroupId], request: Request, database: str
    ) -> dict[GroupId, Outcome]:
        """Tell shards that the primary shard decides a key. Return the outcomes of shards that have already decided it.

        A shard decides a fresh key, which was generated for one request, on its own. But a retry may be divided
        differently, or may present the same key as caller-chosen, because after a lost response the key is all that the
        caller has.

        Safety: this is a write, not a query. The first request may still be on its way to a shard's log, or waiting
        there for a quorum. If it has not been applied yet, it will find that the primary shard decides.
        """
        key = request.idempotency
        assert key is not None, database
        if DERIVED_KEY_SEPARATOR in key.key:
            # The key belongs to one step of a request, and the primary shard decides all such steps.
            return {}
        answers = await fan_out(self._register_in_shard(shard, key, request, database) for shard in shards)
        return {shard: answer for shard, answer in zip(shards, answers, strict=True) if answer is not None}

    async def _register_in_shard(
        self, shard: GroupId, key: Idempotency, request: Request, database: str
    ) -> Outcome | None:
        """Return a shard's own outcome for a request, or None if the primary shard decides."""
        outcome = await self.router.write(
            shard, self._build_registration(request, 0, key), request.deadline_ns, has_key=True
        )
        if outcome.code in (KeyExpired.code, KeysFull.code):
            # The shard may have executed the request, or could execute another attempt once it has room for keys. So
            # the primary shard may only replay an existing outcome.
            return None if await self.get_key_status(request, database) else outcome
        if outcome.code == KeyReused.code:
            # If the other request has only left a registration in the shard, it may never reach the primary shard. The
            # key is then still unused.
            other = await self.get_key_status(request, database, shard)
            return None if other is not None and is_key_registration(other.outcome.data) else outcome
        return None if is_key_registration(outcome.data) else outcome

    async def get_key_status(
        self, request: Request, database: str, shard: GroupId | None = None
    ) -> RequestStatus | None:
        """Return the status of a request's key in `shard`, by default the primary shard, or None if there is none."""
        key = request.idempotency
        if key is None:
            return None
        record = await self.placements.fetch_record(database, deadline_ns=request.deadline_ns)
        own = self._dispatcher.internal_subrequest(request)
        group = record.group if shard is None else shard
        with suppress(KeyExpired), suppress_missing("request"):
            return await self._dispatcher.dispatch_to_group(group, REQUEST_STATUS, own, database, key.key)
        return None

    async def refresh_collection(
        self, request: Request, database: str, collection: str, *, creates: bool, ids: Sequence[DocumentId] = ()
    ) -> CollectionInfo | None:
        """Fetch a collection from the primary shard, and update this node's knowledge of its distribution.

        If the collection is missing and `creates` is true, create it, unless the request was already executed.
        Otherwise return None for a missing collection. `ids` are the ids of the documents that the request is about to
        write.

        Raises:
            KeyExpired: see `is_done_on_primary`.
        """
        record = await self.placements.fetch_record(database, deadline_ns=request.deadline_ns)
        own = self._dispatcher.internal_subrequest(request)
        try:
            info = await self._dispatcher.dispatch_to_group(record.group, COLLECTION, own, database, collection)
        except NotFound as error:
            if error.what != "collection":
                raise
            self.placements.update_distribution(database, collection, Moved())
            if (ids and await self.is_done_on_primary(request, database, collection, ids)) or not creates:
                return None
            await self.create_collection(request, database, collection)
            return await self.refresh_collection(request, database, collection, creates=True, ids=ids)
        self.placements.update_distribution(database, collection, distribution_from_dict(info.options).to_moved())
        return info

    async def refresh_collections(
        self, request: Request, database: str, ids: Mapping[str, Sequence[DocumentId]], created: Container[str]
    ) -> None:
        """Like `refresh_collection` for each of `ids`, but create the missing ones that are in `created` together."""
        names = list(ids)
        for start in range(0, len(names), CONCURRENT_CREATES_MAX):
            new = []
            # Do this sequentially. Each lookup may query all shards for the key, and concurrent ones would exhaust this
            # node's RPC budget.
            for name in names[start : start + CONCURRENT_CREATES_MAX]:
                if await self.refresh_collection(request, database, name, creates=False) is not None or not ids[name]:
                    continue
                if not await self.is_done_on_primary(request, database, name, ids[name]) and name in created:
                    new.append(name)
            await fan_out(self.create_collection(request, database, name) for name in new)
            await fan_out(self.refresh_collection(request, database, name, creates=True, ids=ids[name]) for name in new)

    async def prepare_bulk(
        self, request: Request, database: str, collection: str, ids: Sequence[DocumentId], *, creates: bool
    ) -> None:
        """Refresh the distribution of a bulk's collection, creating the collection if needed: see `refresh_collection`.

        Safety: create nothing for a retry that some group has a record of. The next retry would find an ordinary
        collection, would not search for an earlier attempt, and would be executed again in a shard that does not know
        the key.
        """
        info = await self.refresh_collection(request, database, collection, creates=False, ids=ids)
        if info is not None or not creates:
            return
        record = await self.placements.fetch_record(database, deadline_ns=request.deadline_ns)
        groups = (record.group, *record.parts) if request.has_fresh_key else (record.group,)
        if not any(await fan_out(self.get_key_status(request, database, group) for group in groups)):
            await self.create_collection(request, database, collection)
            await self.refresh_collection(request, database, collection, creates=True, ids=ids)

    async def is_done_on_primary(
        self, request: Request, database: str, collection: str, ids: Sequence[DocumentId]
    ) -> bool:
        """Return whether the primary shard has already executed a write whose collection is now missing.

        A fresh key is known only to the group that executed the write. That is the primary shard if the collection was
        stored there ("whole"). In that case this node treats the collection as whole again, so that the primary shard
        replays its outcome.

        Raises:
            KeyExpired: a shard executed the write, and `ids` no longer map to that shard, because the dropped
                collection had the option `near`.
        """
        if not request.has_fresh_key or request.idempotency is None:
            return False
        on_primary = await self.get_key_status(request, database)
        if not _is_multi_group_key(on_primary):
            if has_executed(on_primary):
                self.placements.update_distribution(database, collection, Moved(is_whole=True))
                return True
            record = await self.placements.fetch_record(database, deadline_ns=request.deadline_ns)
            groups = {self.placements.document_placement(database, collection, id).group for id in ids}
            others = [shard for shard in record.parts if {shard} != groups]
            if not any(
                map(has_executed, await fan_out(self.get_key_status(request, database, shard) for shard in others))
            ):
                return False
            # Another attempt may have created the collection and executed the write since the primary shard was
            # queried.
            if not _is_multi_group_key(await self.get_key_status(request, database)):
                raise KeyExpired(KEY_REUSED_MESSAGE)
        # Safety: stop treating the key as fresh. The write's documents may now all be in one shard, which may not know
        # the key.
        request.report.is_key_registered = True
        return False

    async def prepare_transaction(
        self, request: Request, database: str, created: Iterable[str], primary: GroupId
    ) -> None:
        """Search for an earlier attempt of a transaction, if one of the collections in `created` is missing.

        Safety: if the primary shard has committed the transaction, register its key in the shards before the collection
        is created. This retry may be interrupted. The next one would find an ordinary collection, and would be executed
        again if one shard has all documents.

        Raises:
            KeyExpired: a shard has executed the transaction under a fresh key.
        """
        if not await self._may_miss_earlier_attempt(request, database, created, primary):
            return
        await self.reject_if_applied_elsewhere(request, database, primary)
        on_primary = await self.get_key_status(request, database)
        if on_primary is not None and is_commit_decision(on_primary.outcome.data):
            record = await self.placements.fetch_record(database, deadline_ns=request.deadline_ns)
            await self.register_in_shards(record.parts, request, database)

    async def reject_if_already_applied(
        self, request: Request, database: str, collections: Iterable[str], group: GroupId
    ) -> None:
        """If `group` lacks one of a transaction's collections, search all other groups for an earlier attempt.

        Raises:
            KeyExpired: another group has executed the transaction under a fresh key.
        """
        if await self._may_miss_earlier_attempt(request, database, collections, group):
            await self.reject_if_applied_elsewhere(request, database, group)

    async def _may_miss_earlier_attempt(
        self, request: Request, database: str, collections: Iterable[str], group: GroupId
    ) -> bool:
        """Return whether the request's key is fresh, and `group` lacks one of its collections."""
        if not request.has_fresh_key or request.idempotency is None:
            return False
        own = self._dispatcher.internal_subrequest(request)
        with suppress_missing("collection"):
            await fan_out(
                self._dispatcher.dispatch_to_group(group, COLLECTION, own, database, name) for name in collections
            )
            return False
        return True

    async def reject_if_applied_elsewhere(self, request: Request, database: str, group: GroupId) -> None:
        """Search all groups except `group` for an earlier attempt of a transaction.

        Raises:
            KeyExpired: one of those groups has executed the transaction.
        """
        if any(map(has_succeeded, (await self.find_outcomes(request, database, skipped=group)).values())):
            raise KeyExpired(KEY_REUSED_MESSAGE)

    async def find_outcomes(
        self, request: Request, database: str, skipped: GroupId | None = None
    ) -> dict[GroupId, RequestStatus]:
        """Return the status of a request's key in each current group that has recorded more than a registration."""
        record = await self.placements.fetch_record(database, deadline_ns=request.deadline_ns)
        groups = [group for group in (record.group, *record.parts) if group != skipped]
        found = zip(groups, await fan_out(self.get_key_status(request, database, at) for at in groups), strict=True)
        return {group: status for group, status in found if status and not is_key_registration(status.outcome.data)}

    async def create_collection(self, request: Request, database: str, collection: str) -> None:
        """Create a collection implicitly, for its first write."""
        deadline_ns = request.deadline_ns
        record = await self.placements.fetch_record(database, deadline_ns=deadline_ns)
        command = commands.create_collection(collection)
        outcome = await self.router.write(record.group, command, deadline_ns, has_key=True, request=request)
        if outcome.code == COLLECTION_NOT_FOUND and has_succeeded(await self.get_key_status(request, database)):
            # The request requires its collection. An earlier attempt was applied, so a 404 would be untrue.
            raise KeyExpired(KEY_REUSED_MESSAGE)
        if outcome.code != "conflict":
            # A conflict is fine: it means that another request has created the collection with other options.
            check_outcome(outcome, {"database": database, "collection": collection})
        await self.propagate_to_shards(record, deadline_ns)

    async def drop_or_rename(
        self,
        request: Request,
        record: DatabaseRecord,
        collections: Sequence[str],
        drop: Callable[[], Awaitable[Outcome]],
    ) -> Outcome:
        """Drop or rename a collection.

        `drop` sends the command to the primary shard, which rejects it until all shards have closed `collections`.
        Otherwise a lagging shard would accept documents, and drop them later.

        Raises:
            NoLeader, DeadlineExceeded: a shard cannot be reached. Nothing was dropped.
        """
        await self._check_shards_have_leaders(request, record, collections[0])
        attempt = 0
        while True:
            try:
                return await drop()
            except Moved as moved:
                # The primary shard has now closed the collection, for the first time or again.
                refusal = moved
            except NotFound as missing:
                if missing.what == "collection":
                    await self.finish_drop(record, request.deadline_ns)
                raise
            except Conflict:
                if attempt:
                    await self._reopen_collections(record, collections)
                raise
            try:
                if attempt:
                    await self.router.back_off(attempt, request.deadline_ns, refusal)
                await self.propagate_to_shards(record, request.deadline_ns)
            except RaftdocError as error:
                await self._reopen_collections(record, collections)
                error.outcome = "not_applied"
                raise
            attempt += 1

    async def finish_drop(self, record: DatabaseRecord, deadline_ns: int) -> None:
        """Propagate another request's drop to the shards, which might otherwise still have what was dropped."""
        with mark_errors_not_applied():
            await self.propagate_to_shards(record, deadline_ns)

    async def _reopen_collections(self, record: DatabaseRecord, collections: Sequence[str]) -> None:
        """Make the primary shard reopen collections that were closed for a drop.

        Its janitor propagates that to the shards.
        """
        deadline_ns = self._now_ns() + REOPEN_TIMEOUT_MS * NS_PER_MS
        try:
            for name in collections:
                await self.router.write(record.group, commands.set_collection(name, {}), deadline_ns, has_key=True)
        except (*TRANSIENT_ERRORS, NotFound) as error:
            log.debug("a collection is closed: the primary shard opens it later reason=%s", error)

    async def _check_shards_have_leaders(self, request: Request, record: DatabaseRecord, collection: str) -> None:
        """Check that every shard has a leader, before a collection is closed.

        Skip the check if the request was already executed, because an error would wrongly report that it was not.

        Raises:
            NoLeader, DeadlineExceeded: a shard cannot be reached.
        """
        if await self.get_key_status(request, record.name) is None:
            own = self._dispatcher.internal_subrequest(request)
            await self._dispatcher.dispatch_to_groups(record.parts, COLLECTIONS, own, record.name, collection)

    async def propagate_to_shards(self, record: DatabaseRecord, deadline_ns: int) -> None:
        """Propagate the primary shard's current collections and change log settings to every shard.

        Safety: this takes a record and not a name, because another database may have taken over the name since the
        primary shard was changed.

        Raises:
            NotFound: the database no longer exists.
            NoLeader, DeadlineExceeded: a shard cannot be reached.
        """
        lock = self._locks.setdefault(record.group, asyncio.Lock())
        try:
            await ensure_task()
            async with asyncio.timeout(max(0, deadline_ns - self._now_ns()) / NS_PER_S):
                await lock.acquire()
        except TimeoutError:
            raise DeadlineExceeded(f"the deadline passed before all shards of {record.name} could follow") from None
        try:
            while True:
                try:
                    if not await self._propagate_batch(record, deadline_ns):
                        return
                except Resharded:
                    newer = await self.placements.wait_for_split_record(record.name, record, deadline_ns)
                    if newer.group != record.group:
                        raise NotFound("database", record.name) from None
                    record = newer
        finally:
            lock.release()

    async def _propagate_batch(self, record: DatabaseRecord, deadline_ns: int) -> bool:
        """Propagate one batch of collection changes. Return whether there may be more."""
        own = self._dispatcher.internal_request(deadline_ns)
        as_of, collections, epoch = await self._dispatcher.dispatch_to_group(
            record.group, UNPROPAGATED_COLLECTIONS, own, record.name, record.layout
        )
        if not collections:
            return False
        command = commands.align_collections(as_of, collections, epoch)
        outcomes = await fan_out(self.router.write(shard, command, deadline_ns, has_key=True) for shard in record.parts)
        for outcome in outcomes:
            if outcome.code != "outdated":
                check_outcome(outcome, {"database": record.name})
        if all(outcome.is_ok for outcome in outcomes):
            # Otherwise another node has already aligned the shards with a later state of the primary shard.
            settled = commands.settle_collections(as_of, [name for name, _ in collections])
            await self.router.write(record.group, settled, deadline_ns, has_key=True)
        return True

    async def get_unpropagated_here(self, request: Request, database: str, layout: int = 0) -> UnpropagatedCollections:
        assert request.shard is not None, database
        replica = await self.router.read_barrier(request.shard, request.deadline_ns)
        machine = database_machine(replica)
        if machine.split_participation.layout > layout:
            # Safety: the caller knows only the old shards, and would mark changes as settled that the current shards
            # lack.
            raise Resharded
        return machine.applied_index, machine.alignment.unsettled_collections(), machine.revision_offset


def _is_multi_group_key(on_primary: RequestStatus | None) -> bool:
    """Return whether a key belongs to a multi-group write, which `register_key` checks, or to a decided transaction."""
    return on_primary is not None and (
        is_key_registration(on_primary.outcome.data) or is_commit_decision(on_primary.outcome.data)
    )
