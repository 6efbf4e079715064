"""Checks the writes of a transaction before they are buffered.

The commit would reject an invalid write anyway, but clients expect a duplicate key or a schema violation from the
statement that causes it. So writes that may be rejected get a trial run on a private copy of the state.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from itertools import chain, filterfalse
from operator import attrgetter
from typing import Final, NamedTuple

from raftdoc.database.interactive.aborts import (
    WriteConflict,
    translate_pending_write_errors,
    translate_snapshot_errors,
)
from raftdoc.database.interactive.pending import TransactionReader
from raftdoc.database.interactive.snapshot_isolation import TransactionSnapshot
from raftdoc.database.interactive.transaction import InteractiveTransaction
from raftdoc.database.interactive.unique_values import EMPTY_UNIQUE_DELTA, UniqueIndexSet, split_unique_value
from raftdoc.database.interactive.write_conflicts import protect_documents, record_unheld, take_holds
from raftdoc.database.interactive.write_set import BufferedWrite, WriteSet
from raftdoc.database.reads.queries import rejected_write_position
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.plan import DecodedVersions
from raftdoc.database.store import DocumentStore
from raftdoc.document import DocumentId, decode_id_key
from raftdoc.document.path import is_object
from raftdoc.document.pieces import decode_json
from raftdoc.document.shard_keys import read_shard_value
from raftdoc.errors import DuplicateKey, NotFound, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.node.parser import InputParser
from raftdoc.node.replica import Replica
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.reads.answers import make_get_many_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_get_many
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine.indexes.maintenance import find_changed_fields

UNTRIED_WRITES_MAX: Final = 64
"""More writes than this always get a trial, which can leave the event loop while it looks up their keys."""
UNTRIED_BYTES_MAX: Final = 8 * LARGE_DOCUMENT_BYTES
"""Writes whose documents exceed this total size are always checked by a trial run on a private copy of the state.

Checking them inline, without a trial run, would block the event loop for over 1 ms.
"""
UNHELD_MAX: Final = 500
"""From a command's second statement on, written ids and unique values are locked once this many have accumulated.

The command's first statement takes its locks immediately.
"""
_TAKEN_OF: Final = attrgetter("taken")


class RejectedWrite(NamedTuple):
    position: int
    """The position of the failed write among the writes that are being added."""
    error: RaftdocError


async def fetch_indexes(
    store: DocumentStore, request: Request, database: str, collection: str, shard: GroupId | None = None
) -> list[IndexDefinition]:
    """Return the indexes of a collection, if it exists. Every shard knows all of them, so only one is queried."""
    request = request._replace(shard=shard or store.primary_shard_of(database))
    with suppress(NotFound):
        return [each.info.definition for each in await store.list_indexes_with_hidden(request, database, collection)]
    return []


class WriteChecks:
    """Checks one chunk of writes. A chunk contains at most one write per document."""

    def __init__(
        self,
        database: DocumentStore,
        parser: InputParser,
        pending: TransactionReader,
        transaction: InteractiveTransaction,
        request: Request,
        written: WriteSet,
        writes: Sequence[BufferedWrite],
    ) -> None:
        self._database, self._parser, self._pending = database, parser, pending
        self._transaction, self._request, self._written = transaction, request, written
        self._name, self._collection = transaction.database, written.collection
        self._is_sharded = transaction.record is not None and bool(transaction.record.parts)
        self._replica: Replica | None = None
        """The local replica from which `_find_plain_changes` has read the index definitions."""
        self.writes = writes
        self.moves = [EMPTY_UNIQUE_DELTA] * len(writes)
        """For each write, the values that it adds to unique indexes and removes from them."""

    async def run(self) -> RejectedWrite | None:
        """Lock the documents against other writers, and check the writes. Return the first invalid write, or None.

        The invalid write and all later ones are removed from `self.writes`.

        Raises:
            TransactionAborted: a write conflicts with another client's write.
        """
        transaction, written = self._transaction, self._written
        changes = self._find_plain_changes()
        if changes is None or changes:
            unique = written.unique = written.unique or await self._fetch_unique_indexes(self._find_shard_for_indexes())
            if changes is None:
                await self._compute_moves(unique)
            for position, decoded, changed in changes or ():
                self.moves[position] = unique.compute_decoded_delta(decoded, changed)
        values = [*chain.from_iterable(map(_TAKEN_OF, self.moves))]
        if (unchecked := transaction.unchecked) is not None:
            spanning = self._list_spanning_indexes() if values and self._is_sharded else ()
            count = record_unheld(self._database, transaction, self._collection, self.writes, self.moves, spanning)
            if unchecked.statement_count == 1 or count >= UNHELD_MAX:
                # Lock the documents before the trial run of the writes, so that the trial sees the changes of any
                # writer that we had to wait for.
                await take_holds(self._database, transaction, self._request)
        stored: list[BufferedWrite] = []
        inserted: dict[bytes, bytes] = {}
        for write in self.writes:
            if write.before is None:
                inserted[write.key] = write.after or b""
            elif write.key not in written.documents:
                stored.append(write)
        if stored and transaction.snapshot and not transaction.is_over:
            await protect_documents(self._database, transaction, self._request, self._collection, stored)
        are_free = changes is not None and (not (inserted or values) or await self._are_keys_free(inserted, values))
        rejected = None if are_free else await self._find_rejected_write()
        if rejected is not None:
            self.writes, self.moves = self.writes[: rejected.position], self.moves[: rejected.position]
        if inserted and transaction.snapshot is not None:
            await self._check_new_ids(transaction.snapshot, are_free=are_free)
        return rejected

    async def _check_new_ids(self, snapshot: TransactionSnapshot, *, are_free: bool) -> None:
        """Raise a write conflict if a valid insert has the id of a document that was deleted since the snapshot."""
        new: dict[GroupId | None, list[DocumentId]] = {}
        for write in self.writes:
            if write.before is None and write.key not in self._written.documents:
                new.setdefault(self._find_shard(write) if self._is_sharded else None, []).append(write.item.id)
        if new and are_free and self._is_sharded and self._database.shard_key_of(self._name, self._collection):
            # `are_free` means that no shard is recorded as the location of any of these ids. Such a record (a binding)
            # remains after its document is deleted, for longer than any snapshot lives. So none of the ids exists in
            # the snapshot, and the shards that the transaction has already read need no check. The other shards are
            # still queried, because the query adds them to the snapshot now.
            new = {shard: ids for shard, ids in new.items() if shard not in dict(snapshot.at)}
        for shard, ids in new.items():
            with translate_snapshot_errors():
                if await snapshot.has_any(self._request, self._collection, shard, ids):
                    raise self._taken_key_error()

    def _find_plain_changes(self) -> list[tuple[int, DecodedVersions, Set[str]]] | None:
        """Return the writes that change indexed fields, provided that a duplicate key is the only possible error.

        That is the case if every document is small, no schema or grant applies, and all new index keys are scalars.
        Otherwise return None.

        Each item of the result has the write's position, the decoded document before and after the write, and the
        indexed fields that the write changes.
        """
        writes, caller, written = self.writes, self._request.caller, self._written
        if len(writes) > UNTRIED_WRITES_MAX or (caller and caller.rights.has_filters):
            return None
        shard = self._find_shard_for_indexes() if self._is_sharded else None
        if (found := self._database.precommit_checks.find_constraints(self._name, self._collection, shard)) is None:
            return None
        replica, summary, shard_key = found
        # Nothing has read the shard of a new document, so a follower may not know the newest index.
        if shard is not None and not all(each.before for each in writes) and not replica.is_leader:
            return None
        # Treat the shard key like an index, because its value can also cause a write to be rejected.
        indexes, names = summary.covered_fields or [], summary.all_covered_fields
        if shard_key is not None:
            indexes, names = [*indexes, frozenset([shard_key])], names | {shard_key}
        changes, bytes_left = [], UNTRIED_BYTES_MAX
        for position, write in enumerate(writes):
            before, after = write.before or b"", write.after or b""
            bytes_left -= (byte_count := len(before) + len(after))
            if byte_count > LARGE_DOCUMENT_BYTES or bytes_left < 0 or len(after) > self._pending.bytes_max:
                return None
            changed: Set[str] = names if write.fields is None else names.intersection(write.fields)
            if not changed:
                continue
            decoded = write.decoded or (decode_json(before or b"{}"), decode_json(after or b"{}"))
            if before and after and shard_key in (changed := find_changed_fields(changed, *decoded)):
                return None
            values = [*map(decoded[1].get, chain.from_iterable(filterfalse(changed.isdisjoint, indexes)))]
            if list in (kinds := {*map(type, values)}) or (dict in kinds and any(map(is_object, values))):
                return None
            if changed:
                changes.append((position, decoded, changed))
        self._replica = replica
        self._transaction.record_reached(((replica.group, replica.machine.applied_index),))
        if changes and written.unique is None and replica.is_leader:
            # The leader can use its local index definitions without a read barrier. A deposed leader might not know a
            # new unique index, but the commit would still reject a duplicate in that index.
            written.unique = UniqueIndexSet(database_machine(replica).key_makers(self._collection))
        return changes

    def _find_shard(self, write: BufferedWrite) -> GroupId | None:
        return self._database.find_shard(self._name, self._collection, write.key, write.before or write.after)

    def _find_shard_for_indexes(self) -> GroupId | None:
        """Return the shard from which to fetch the collection's index definitions.

        This is the shard of the first write. Under snapshot isolation, a shard that this node leads is preferred, which
        saves an RPC.
        """
        shard, checks = self._find_shard(self.writes[0]), self._database.precommit_checks
        # Without a snapshot, the statement also has to learn how far the shard is, to check the earlier reads.
        led = self._transaction.snapshot and shard and checks.find_led_shard(self._name, self._collection, shard)
        return led.group if led else shard

    async def _fetch_unique_indexes(self, shard: GroupId | None) -> UniqueIndexSet:
        step = self._request.subrequest()
        return UniqueIndexSet(
            (index, None) for index in await fetch_indexes(self._database, step, self._name, self._collection, shard)
        )

    async def _compute_moves(self, unique: UniqueIndexSet) -> None:
        def compute() -> None:
            self.moves = [unique.compute_delta(each.before, each.after) for each in self.writes]
            if unique.indexes and (path := self._database.shard_key_of(self._name, self._collection)):
                versions = [(each.before, each.after) for each in self.writes if each.before and each.after]
                self._written.has_moves |= any(
                    read_shard_value(old, path) != read_shard_value(new, path) for old, new in versions
                )

        byte_count = sum([write.byte_count for write in self.writes]) * len(unique.indexes)
        await self._parser.run(compute, byte_count, self._request.deadline_ns)

    async def _are_keys_free(self, inserted: Mapping[bytes, bytes], values: Sequence[bytes]) -> bool:
        """Return whether the new ids and new unique values are known to be unused. If not, a trial decides."""
        written, replica = self._written, self._replica
        if len(set(values)) < len(values) or written.has_used_any(inserted, values):
            return False
        keys, known = [*map(split_unique_value, values)], written.unique.indexes if written.unique else ()
        if not self._is_sharded:
            if replica is None or not replica.is_leader or not (machine := database_machine(replica)).is_plain:
                return False
            return machine.are_keys_free(self._collection, inserted, keys, known)
        shard, *others = {*map(self._find_shard, self.writes)}
        if shard is None or others or not self._list_spanning_indexes().isdisjoint(dict(keys)):
            return False
        checks = self._database.precommit_checks
        return await checks.are_keys_free(self._request, self._name, self._collection, shard, inserted, keys, known)

    def _list_spanning_indexes(self) -> set[str]:
        """Return the unique indexes in which documents of different shards can be duplicates."""
        # Documents that are equal in an index on the shard key share a shard, unless a collation makes them equal.
        shard_key = None if self._written.has_moves else self._database.shard_key_of(self._name, self._collection)
        indexes = self._written.unique.indexes.values() if self._written.unique else ()
        return {index.name for index in indexes if index.collation is not None or shard_key not in dict(index.fields)}

    async def _find_rejected_write(self) -> RejectedWrite | None:
        written, snapshot = self._written, self._transaction.snapshot
        rejected = await self._run_trial()
        if rejected is not None and isinstance(rejected.error, DuplicateKey) and written.documents:
            # The unique index may be new. In that case the trial may have omitted the earlier write that releases the
            # value, so reload the indexes and retry.
            unique = await self._fetch_unique_indexes(self._find_shard(self.writes[rejected.position]))
            await self._database.aside_if_large(0, written.set_unique_indexes, unique, is_brief=False)
            await self._compute_moves(unique)
            rejected = await self._run_trial()
        if rejected is not None and snapshot and isinstance(rejected.error, DuplicateKey):
            then = await self._run_trial(snapshot if snapshot.at else None)
            if then is None or then.position != rejected.position:
                raise self._taken_key_error()
        tried_count = len(self.writes) if rejected is None else rejected.position
        return await self._find_duplicate_in_other_shards(tried_count) or rejected

    async def _run_trial(self, snapshot: TransactionSnapshot | None = None) -> RejectedWrite | None:
        """Try the writes on a private copy of the current state or of a snapshot. Return the first failure, or None."""
        database, collection = self._database, self._collection
        earlier = self._written.find_prerequisite_writes(self.writes, self.moves)
        writes = earlier + [TransactionWrite(collection, each.item) for each in self.writes]
        pending = await self._pending.encode_writes(writes, keeps_order=False)
        step, ids = self._request.subrequest(), [write.item.id for write in self.writes]
        step, try_here = step._replace(at=(), needs_token=False), database.precommit_checks.dry_run_locally
        try:
            with translate_snapshot_errors(), translate_pending_write_errors(len(earlier)):
                if snapshot or not await try_here(step, self._name, collection, ids, pending):
                    # In a sharded database, this queries only the shards of these documents.
                    read = parse_get_many({"ids": ids, "projection": {"_id": 1}})._replace(pending=pending)
                    work = PreparedRead.from_request(read, make_get_many_work)
                    if snapshot:
                        await snapshot.query(step, collection, work)
                    else:
                        await database.run_query(step, self._name, collection, work, max_time_ms=None)
        except RaftdocError as error:
            position = rejected_write_position(error)
            if position is None:
                raise
            error.pointer = None
            return RejectedWrite(position - len(earlier), error)
        self._transaction.record_reached(step.report.indexes)
        return None

    async def _find_duplicate_in_other_shards(self, count: int) -> RejectedWrite | None:
        """Return the earliest write, among the first `count`, that duplicates a unique value in another shard."""
        written, spanning = self._written, self._list_spanning_indexes()
        moves = self.moves[:count]
        taken = [[each for each in move.taken if split_unique_value(each)[0] in spanning] for move in moves]
        if written.unique is None or not (values := [value for own in taken for value in own]):
            return None
        checks, keys = self._database.precommit_checks, [*map(split_unique_value, values)]
        found = await checks.find_key_holders(self._request, self._name, self._collection, keys)
        if found is None:
            return None
        stored = dict(zip(values, found, strict=True))
        holders = {value: written.find_unique_value_owner(value, holder) for value, holder in stored.items()}
        for position, (write, move, own) in enumerate(zip(self.writes, moves, taken, strict=False)):
            holders |= {value: None for value in move.given_up if holders.get(value) == write.key}
            for value in own:
                if (holder := holders[value]) is not None and holder != write.key:
                    assert write.after is not None, write.key
                    if holder == stored[value]:
                        await self._check_holder(written.unique, holder, value)
                    return RejectedWrite(position, written.unique.build_duplicate_error(value, write.after))
                holders[value] = write.key
        return None

    async def _check_holder(self, unique: UniqueIndexSet, key: bytes, value: bytes) -> None:
        """Raise a write conflict if the document `key` got the unique `value` after the transaction's snapshot.

        The document is read with full rights, because it counts even if the caller may not see it.
        """
        if (snapshot := self._transaction.snapshot) is not None:
            own, id = self._database.build_internal_request(self._request), decode_id_key(key)
            with translate_snapshot_errors():
                then = await snapshot.peek(own, self._collection, id)
            if value not in unique.compute_delta(None, then).taken:
                raise self._taken_key_error()

    def _taken_key_error(self) -> WriteConflict:
        what = f"the same id or unique value in {self._collection}"
        return WriteConflict(f"another client has written {what} since the snapshot")
