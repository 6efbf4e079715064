"""Detects before the commit whether a transaction has read outdated documents, or has a write that would fail.

These checks are read-only. If one finds a problem, the commit would be rejected. If not, the commit can still fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.cluster.services import NodeServices
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.rpcs import ARE_READS_OUTDATED, ARE_UNCLAIMED, UNIQUE_KEY_HOLDERS
from raftdoc.database.statements.commits import TransactionCheck, TransactionRead
from raftdoc.database.transactions.transactions import restrict_check_to_rights
from raftdoc.database.writes.locator import DocumentLocator
from raftdoc.document import DocumentId, decode_id_key, encode_json
from raftdoc.document.path import MISSING
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.document.shard_keys import read_shard_value
from raftdoc.errors import Moved, NotFound, NotHosted, Resharded
from raftdoc.ids import GroupId, Index
from raftdoc.node.replica import Replica
from raftdoc.query.filters.filter import Filter
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.pacing import ITEMS_PER_YIELD
from raftdoc.routing.requests import Request
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.indexes.summary import IndexSummary
from raftdoc.statemachine.transactions.checks import CheckKind


class PrecommitChecks:
    def __init__(
        self, services: NodeServices, reads: DocumentReads, queries: QueryRunner, locator: DocumentLocator
    ) -> None:
        self._locator = locator
        self._directory, self._replicas = services.directory, services.node.replicas
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._reads = reads
        self._queries = queries

    async def is_unsharded_and_local(self, request: Request, database: str) -> bool:
        """Return whether the database that currently has this name is unsharded, and has a usable replica here.

        A follower takes a read barrier, because it may not know yet that another database has taken over the name. A
        wrong result only costs a retry, because the commit is bound to the database.
        """
        replica = self._directory.database_replica(database)
        if replica is None or self._directory.is_lagging_read_replica(replica):
            return False
        if replica.is_leader and database_machine(replica).is_plain:
            return True
        try:
            await self._reads.read_barrier(request, database)
        except (NotFound, NotHosted):
            return False
        return True

    def find_led_shard(self, database: str, collection: str, preferred: GroupId | None) -> Replica | None:
        """Return a shard that this node leads under a lease, and that has a part of a collection, or None.

        A change of indexes or options reaches all shards before it is acknowledged. So any of them can stand in for the
        shard of a document, which may be on other nodes.
        """
        record, distribution = (
            self._directory.database_record(database),
            self._placements.distribution(database, collection),
        )
        if record is None or preferred not in record.parts:
            return None
        for replica in filter(None, map(self._replicas.get, (preferred, *record.parts))):
            is_current = replica.can_serve_lease_read(self._reads.now_ns())
            if is_current and database_machine(replica).allows_query_fast_path(collection, distribution):
                return replica
        return None

    def find_constraints(
        self, database: str, collection: str, shard: GroupId | None
    ) -> tuple[Replica, IndexSummary, str | None] | None:
        """Return the local replica of a database or shard, and the collection's indexes and shard key.

        Return None if there is no local replica. Also return None if a write can be rejected because of a field that is
        neither indexed nor the shard key, for example by a schema.
        """
        replica = self._directory.group_replica(shard) if shard else self._directory.database_replica(database)
        if replica is None:
            return None
        shard_key = self._placements.shard_key(database, collection)
        summary = database_machine(replica).find_constraints(collection, shard_key)
        return None if summary is None else (replica, summary, shard_key)

    async def are_keys_free(
        self,
        request: Request,
        database: str,
        collection: str,
        shard: GroupId,
        inserted: Mapping[bytes, bytes],
        keys: Sequence[tuple[str, bytes]],
        known: Iterable[str],
    ) -> bool:
        """Like `DatabaseMachine.are_keys_free`, for documents of one shard. `inserted` maps id keys to documents."""
        distribution = self._placements.distribution(database, collection)
        shard_key = distribution.shard_key
        if (
            shard_key is not None
            and inserted
            and not await self._are_ids_unbound(request, database, collection, shard_key, inserted)
        ):
            return False
        replica = self._directory.group_replica(shard)
        if replica is None or not replica.is_leader:
            replica = None if shard_key is None else self.find_led_shard(database, collection, shard)
        if replica is None or not (machine := database_machine(replica)).allows_query_fast_path(
            collection, distribution
        ):
            return False
        if shard == replica.group:
            return machine.are_keys_free(collection, inserted if shard_key is None else (), keys, known)
        if not machine.are_keys_free(collection, (), (), known):
            return False
        return not keys or await self._are_keys_free_in(shard, request, database, collection, keys)

    async def _are_ids_unbound(
        self, request: Request, database: str, collection: str, shard_key: str, inserted: Mapping[bytes, bytes]
    ) -> bool:
        """Return whether new documents all have a value of the shard key, and ids that are known to be unbound."""
        if None in [read_shard_value(each, shard_key) for each in inserted.values()]:
            return False
        own = self._dispatcher.internal_subrequest(request)
        with suppress(Moved, NotFound, Resharded):
            located = await self._locator.locate_reads(own, database, collection, shard_key, inserted)
            return set(located.places.values()) == {None}
        return False

    async def _are_keys_free_in(
        self, shard: GroupId, request: Request, database: str, collection: str, keys: Sequence[tuple[str, bytes]]
    ) -> bool:
        own, send = self._dispatcher.internal_subrequest(request), self._dispatcher.dispatch_to_group
        with suppress(Moved, NotFound, Resharded):
            holders = await send(shard, UNIQUE_KEY_HOLDERS, own, database, collection, keys)
            return not any(holders)
        return False

    def guess_id(self, database: str, collection: str, filter: Filter) -> DocumentId | None:
        """Return the id that a local unique index has for the values that a filter fixes, or None.

        The replica may be stale, so the caller must read the document, and test it against the filter.
        """
        record, tested = self._directory.database_record(database), filter.fields or frozenset()
        groups = [] if record is None else [record.group, *record.parts]
        if len(groups) > 1 and self._placements.shard_key(database, collection) is not None:
            shard = self._placements.find_shard(database, collection, b"", filter)
            groups = groups if shard is None else [shard]
        for group in groups:
            replica = self._directory.group_replica(group)
            if replica is None or (machine := database_machine(replica)).is_closed:
                continue
            for names in machine.index_summary(collection).unique_fields:
                if not names <= tested:
                    continue
                key = {name: value for name in names if (value := filter.fixed_value((name,))) is not MISSING}
                lookup = machine.look_up_unique(collection, key) if len(key) == len(names) else None
                if lookup is not None and lookup.id_key is not None:
                    self._queries.index_uses.record_use((group, lookup.epoch, lookup.index_name))
                    return decode_id_key(lookup.id_key)
        return None

    async def dry_run_locally(
        self, request: Request, database: str, collection: str, ids: Sequence[DocumentId], pending: bytes
    ) -> bool:
        """Try a read's pending writes on the local replica. `ids` are the documents of the most recent writes.

        Return True if they can be applied. False is inconclusive: the read itself has to find out, and report the
        reason.
        """
        replicas = {self._directory.database_replica(database)}
        if None in replicas:
            replicas = {self._placements.local_replica(request, database, collection, id) for id in ids}
        if len(replicas) > 1 or (replica := replicas.pop()) is None or self._directory.is_lagging_read_replica(replica):
            return False
        grant_filter_of(request, Verb.READ, database, collection)
        command = await self._reads.chunk_access.authorize_pending(request, database, pending)
        subrequest = request.for_shard(replica.group)
        try:
            draft = await self._reads.pin_view(subrequest, database, DatabaseMachine.open_draft)
        except (NotFound, NotHosted, Resharded):
            return False
        with closing(draft):
            outcome = await self._queries.apply_to_draft(draft, command)
        if outcome.is_ok:
            request.report.merge(subrequest.report)
        return outcome.is_ok

    async def find_key_holders(
        self,
        request: Request,
        database: str,
        collection: str,
        keys: Sequence[tuple[str, bytes]],
        at: Sequence[tuple[GroupId, Index]] = (),
    ) -> list[bytes | None] | None:
        """For each (index name, value key) in `keys`, return the id key of a document that has that value, or None.

        All shards are searched, in the snapshot `at` if that is given. The caller needs no right to read the documents.

        If the collection is stored in one group, return None instead of a list. The caller then finds any duplicates
        when it tries its writes on a private copy of that group's state.
        """
        if len(groups := self._placements.shard_groups(database, collection)) < 2:
            return None
        own = self._dispatcher.internal_subrequest(request)._replace(at=tuple(at))
        if not at and await self._are_unclaimed(own, database, collection, keys, groups):
            return [None] * len(keys)
        answers = await self._dispatcher.dispatch_to_groups(groups, UNIQUE_KEY_HOLDERS, own, database, collection, keys)
        return [next(filter(None, found), None) for found in zip(*answers, strict=True)]

    async def _are_unclaimed(
        self,
        request: Request,
        database: str,
        collection: str,
        keys: Sequence[tuple[str, bytes]],
        groups: Sequence[GroupId],
    ) -> bool:
        """Return whether the homes of a few unique values confirm that they have no claims."""
        view = next(filter(None, map(self._directory.claims_view, groups)), None)
        if view is None or len(keys) >= len(groups):
            return False
        homes: dict[GroupId, list[tuple[str, bytes, bytes]]] = {}
        for key in keys:
            if (claim := view.get_claim(collection, *key)) is None:
                return False
            homes.setdefault(groups[shard_of(hash_of(claim.key), len(groups))], []).append((*key, claim.key))
        verdicts = await fan_out(
            self._dispatcher.dispatch_to_group(home, ARE_UNCLAIMED, request, database, collection, its_keys)
            for home, its_keys in homes.items()
        )
        return all(verdicts)

    async def are_unclaimed_here(
        self, request: Request, database: str, collection: str, keys: Sequence[tuple[str, bytes, bytes]]
    ) -> bool:
        view = database_machine(await self._reads.read_barrier(request, database, lambda _: ())).claims
        claims = [
            (view and view.get_claim(collection, name, value_key), expected) for name, value_key, expected in keys
        ]
        return all(claim and claim.key == expected and not claim.owner_hashes for claim, expected in claims)

    async def find_key_holders_here(
        self, request: Request, database: str, collection: str, keys: Sequence[tuple[str, bytes]]
    ) -> list[bytes | None]:
        if request.at:
            reader = await self._queries.open_snapshot_reader(request, database, {collection: None}, None)
            with closing(reader):
                return await self._queries.run_in_thread_if_large(
                    0, reader.find_key_holders, collection, keys, is_brief=len(keys) <= ITEMS_PER_YIELD
                )
        replica = await self._reads.read_barrier(request, database)
        found: list[bytes | None] = []
        for start in range(0, len(keys), ITEMS_PER_YIELD):
            await asyncio.sleep(0)
            self._reads.check_still_hosted(replica)
            found += database_machine(replica).find_key_holders(collection, keys[start : start + ITEMS_PER_YIELD])
        return found

    async def is_any_outdated(
        self,
        request: Request,
        database: str,
        reads: Sequence[TransactionRead],
        reached: Mapping[GroupId, Index],
        passed: Mapping[GroupId, Index],
    ) -> bool:
        """Return whether any of these reads is outdated in a group that has `reached` a later index.

        `passed` has, for each group, the index up to which the reads are already known to be valid.
        """
        for group, index in reached.items():
            since = [
                (read.check, max(own, passed.get(group, 0))) for read in reads if (own := dict(read.since).get(group))
            ]
            try:
                if since and await self._is_any_outdated_in_group(request, database, group, index, since):
                    return True
            except Resharded:
                return True
        return False

    async def _is_any_outdated_in_group(
        self,
        request: Request,
        database: str,
        group: GroupId,
        index: Index,
        since: Sequence[tuple[TransactionCheck, int]],
    ) -> bool:
        machine = await self._get_local_machine(request, database, group)
        present = index if machine is None else machine.applied_index
        rpcs_sent = []
        for check, after in since:
            if after >= present:
                continue
            if check.check[0] == CheckKind.SINCE:
                _, condition, _, *rest = restrict_check_to_rights(request, database, check).check
                rpcs_sent.append((check.collection, condition, after, *rest[1:]))
            elif machine is None:
                rpcs_sent.append((check.collection, encode_json({"_id": check.id}), after))
            elif _has_other_revision(machine, check):
                return True
        if not rpcs_sent:
            return False
        own = self._dispatcher.internal_request(request.deadline_ns)._replace(barriers=request.barriers)
        return await self._dispatcher.dispatch_to_group(group, ARE_READS_OUTDATED, own, database, rpcs_sent)

    async def _get_local_machine(self, request: Request, database: str, group: GroupId) -> DatabaseMachine | None:
        """Return a group's local state machine once it has every acknowledged write, or None if there is none."""
        replica = self._directory.group_replica(group)
        if replica is None or self._directory.is_lagging_read_replica(replica):
            return None
        # A leader acknowledges only what it has applied. If it has been deposed, the commit finds the conflict.
        if replica.is_leader and (machine := database_machine(replica)).is_plain:
            return machine
        if request.barriers is None or request.barriers.get(group) is not replica:
            try:
                replica = await self._reads.read_barrier(request.for_shard(group), database)
            except NotHosted:
                return None
        return database_machine(replica)

    async def is_any_outdated_here(self, request: Request, database: str, reads: Sequence[Sequence[Any]]) -> bool:
        with closing(await self._reads.pin_view(request, database, DatabaseMachine.open_draft)) as draft:
            has_changed = draft.has_changed_inline(reads)
            return await self._queries.run_in_thread(draft.has_changed, reads) if has_changed is None else has_changed


def _has_other_revision(machine: DatabaseMachine, check: TransactionCheck) -> bool:
    _, key, revision = check.check
    try:
        stored = machine.get(check.collection, key)
    except NotFound:
        stored = None
    except Moved:
        return False
    return bool(revision != (0 if stored is None else stored.revision))
