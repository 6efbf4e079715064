"""Converts a sharded collection to a capped one. Capped collections live in the primary shard, so the documents move.

The documents are copied to a temporary collection, which is then renamed. If the copy replaces the source, the source
is checked for changes while it is closed to writes, so no write is lost. No shard knows the global insertion order, so
the id order is used instead.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import orjson

from raftdoc.cluster.services import NodeServices
from raftdoc.database import rpcs
from raftdoc.database.bulks.kinds import OperationBulk
from raftdoc.database.bulks.sharded import ShardedBulks
from raftdoc.database.indexes.collations import IndexCollations
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.writes.primary_shard import CAPPING_COPY_PREFIX, CAPPING_COPY_RANDOM_BYTES, PrimaryShard
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document.document import id_json
from raftdoc.document.value import id_from_stored_value
from raftdoc.errors import TRANSIENT_ERRORS, Conflict, LimitReached, NotFound
from raftdoc.limits import LIST_LIMIT_MAX
from raftdoc.query.collections.options import VALIDATION_OPTIONS
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find, resume_query_after
from raftdoc.routing.outcomes import error_from_code, mark_errors_applied, mark_errors_not_applied
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.capped.handlers import describe_copy_size_error
from raftdoc.statemachine.documents.update_steps import BulkMode
from raftdoc.statemachine.outcome import CollectionInfo, Outcome

NEWEST_FIRST_QUERY: Final = {"sort": {"_id": -1}, "limit": LIST_LIMIT_MAX, "collation": {"locale": "simple"}}


class ShardedCappedConverter:
    def __init__(
        self,
        services: NodeServices,
        primary: PrimaryShard,
        writes: CommandWriter,
        bulks: ShardedBulks,
        collations: IndexCollations,
    ) -> None:
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._primary = primary
        self._writes = writes
        self._bulks = bulks
        self._collations = collations
        self._random_bytes = services.random.randbytes

    async def copy_capped(
        self, request: Request, database: str, name: str, to: str, bytes_max: int
    ) -> tuple[Outcome, CollectionInfo]:
        """Do across shards what COPY_CAPPED does in one group. The caller has checked the rights.

        Raises:
            Conflict: the source would be replaced, but was written to during the copy. Nothing was changed.
            LimitReached: the source is too large to copy.
        """
        own, temporary = (
            self._dispatcher.internal_subrequest(request),
            CAPPING_COPY_PREFIX + self._random_bytes(CAPPING_COPY_RANDOM_BYTES).hex(),
        )
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
        source = await self._dispatcher.dispatch(rpcs.COLLECTION, own, database, name)
        if detail := describe_copy_size_error(name, source.document_count, source.document_bytes):
            raise LimitReached(detail)
        command = commands.rename_collection(temporary, to, drop_target=to == name, idempotency=request.idempotency)

        async def rename() -> Outcome:
            # A document that was inserted and deleted again leaves the digest unchanged. Only the copy's count reveals
            # it.
            if to == name and (
                read_count != source.document_count
                or (await self._dispatcher.dispatch(rpcs.COLLECTION, own, database, name)) != source
            ):
                raise Conflict(f"{name} was changed while it was copied: stop its writers, and try again")
            return await self._writes.write(request.for_shard(record.group), database, command, collection=temporary)

        try:
            with mark_errors_not_applied():
                read_count = await self._create_capped_copy(own, database, source, temporary, bytes_max)
            outcome = await self._primary.drop_or_rename(request, record, [temporary, to], rename)
        finally:
            # After a successful rename, the temporary collection no longer exists. If the drop fails, the janitor drops
            # it later.
            with suppress(NotFound, *TRANSIENT_ERRORS):
                await self._writes.write(own, database, commands.drop_collection(temporary), collection=temporary)
        with mark_errors_applied():
            await self._primary.propagate_to_shards(record, request.deadline_ns)
            return outcome, await self._dispatcher.dispatch(rpcs.COLLECTION, request, database, to)

    async def _create_capped_copy(
        self, own: Request, database: str, source: CollectionInfo, name: str, bytes_max: int
    ) -> int:
        """Create the capped copy. Return the number of documents that were read from the source."""
        options = {"cap_bytes": bytes_max, "whole": True}
        options |= {each: source.options[each] for each in ("collation",) if each in source.options}
        tables = await self._collations.get_id_tables(own, database, name, options)
        await self._writes.write(
            own, database, commands.create_collection(name, options, tables=tables), collection=name
        )
        texts, read_count = await self._read_newest_documents(own, database, source.name, bytes_max)
        items = [build_insert_item(text) async for text in iter_cooperatively(texts)]
        if items:
            done = await self._bulks.write(own, OperationBulk(database, name, items, BulkMode.ORDERED))
            if not done.is_ok:
                raise error_from_code(done.results[-1].code, {"collection": name}, done.results[-1].reason)
        # Add the validation rules last, because the documents may predate them.
        rules: dict[str, Any] = {each: source.options[each] for each in VALIDATION_OPTIONS if each in source.options}
        if rules:
            await self._writes.write(own, database, commands.set_collection(name, rules), collection=name)
        if "cap_bytes" not in (await self._dispatcher.dispatch(rpcs.COLLECTION, own, database, name)).options:
            # Safety: the copy was dropped, and the inserts recreated it as an ordinary collection that may lack the
            # first documents.
            raise Conflict(f"the copy {name} was dropped while it was made: try again")
        return read_count

    async def _read_newest_documents(
        self, own: Request, database: str, name: str, bytes_max: int
    ) -> tuple[list[bytes], int]:
        """Return the highest-id documents that fit in the cap, in ascending order, and the total document count."""
        read, kept, count = parse_find(NEWEST_FIRST_QUERY), list[bytes](), 0
        while True:
            page = await self._dispatcher.dispatch(
                rpcs.QUERY, own, database, name, PreparedRead.from_request(read, make_find_work), None
            )
            for text in page.documents:
                bytes_max -= len(text)
                if bytes_max >= 0 or not kept:
                    kept.append(text)
            count += len(page.documents)
            if page.after is None:
                return kept[::-1], count
            read = read._replace(query=resume_query_after(read.query, page.after))


def build_insert_item(text: bytes) -> BulkItem:
    return BulkItem.for_insert(id_from_stored_value(orjson.loads(id_json(text))), text)
