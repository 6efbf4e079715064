"""Reads the collection that an `$out` replaces, with the node's own rights. Nothing of it is returned to the caller."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

import orjson

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import may_read_own_writes, replaceable_filter_of
from raftdoc.database.outputs.progress import OutputProgress
from raftdoc.database.outputs.spec import OutputStage
from raftdoc.database.store import DocumentStore
from raftdoc.document import DocumentId
from raftdoc.document.value import id_from_stored_value
from raftdoc.errors import AccessDenied, InvalidQuery, IsView, suppress_missing
from raftdoc.limits import LIST_LIMIT_MAX
from raftdoc.query.collections.options import build_shard_key_error
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.statemachine.outcome import CollectionInfo

OUT_TO_CAPPED_ERROR_CODE: Final = 17152


class OutTarget:
    def __init__(self, store: DocumentStore, progress: OutputProgress, output: OutputStage) -> None:
        self._store = store
        self._progress = progress
        self._output = output
        request = progress.build_step_request()
        self.writable = replaceable_filter_of(request, output.database, output.collection)
        """The filter for the documents that the `$out` replaces, or None if it replaces all."""
        self.may_have_hidden = not may_read_own_writes(request, output.database, output.collection)
        """Whether the caller's grants could hide some of those documents."""

    async def get_info(self) -> CollectionInfo | None:
        """Return the target collection's info, or None if it is missing. Raise for a view or a capped collection."""
        with suppress_missing("collection"):
            request = self._progress.build_internal_request()
            info = await self._store.collection_info(request, self._output.database, self._output.collection)
            if "view_on" in info.options:
                raise IsView.for_name(info.name)
            if "cap_bytes" in info.options:
                detail = f"{info.name} is capped, so $out cannot replace its documents"
                raise InvalidQuery(detail, pointer=self._output.pointer, mongo_code=OUT_TO_CAPPED_ERROR_CODE)
            if "shard_key" in info.options and not self._store.components.placements.has_free_ids:
                detail = f"{info.name} has a shard key, so $out needs cluster version 7: use $merge"
                raise build_shard_key_error(detail, self._output.pointer)
            return info
        return None

    async def check_nothing_hidden(self) -> None:
        """Raise AccessDenied if the `$out` would replace a document that the caller may not read."""
        caller, name = self._progress.build_step_request().caller, self._output.collection
        if caller is None or not self.may_have_hidden:
            return
        readable = caller.rights.get_permit(Verb.READ, self._output.database, name)
        hidden = {"$and": [self.writable or {}], **({} if readable is None else {"$nor": [readable]})}
        if await self._progress.lease.renew_during(self.list_ids(hidden, 0)):
            raise AccessDenied(
                f"this $out would delete documents of {name} that you may write but not read. Use $merge or an "
                "update, or send it as a user who may read them"
            )

    async def list_ids(self, filter: object, count_max: float) -> list[DocumentId]:
        """Return the ids of the matching documents. Stop as soon as there are more than `count_max`."""
        ids: list[DocumentId] = []
        async with aclosing(self.iter_pages({"filter": filter, "projection": {"_id": 1}})) as pages:
            async for page in pages:
                ids += [id_from_stored_value(orjson.loads(text)["_id"]) for text in page]
                if len(ids) > count_max:
                    break
        return ids

    async def iter_pages(self, options: dict[str, object]) -> AsyncGenerator[list[bytes], None]:
        """Yield the results of a query with these options, page by page. A missing target has none."""
        store, output = self._store, self._output
        read = requests.parse_find(store.collations.with_binary_collation({"limit": LIST_LIMIT_MAX, **options}))
        with suppress_missing("collection"):
            while True:
                await self._progress.renew_lease_if_due()
                work = PreparedRead.from_request(read, answers.make_find_work)
                request = self._progress.build_internal_request()
                page = await store.run_query(request, output.database, output.collection, work, max_time_ms=None)
                if page.documents:
                    yield page.documents
                if page.after is None:
                    return
                read = read._replace(query=requests.resume_query_after(read.query, page.after))
