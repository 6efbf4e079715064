"""Performs a write request of the HTTP API within a transaction, and returns the response that it would have had.

Documents are plain JSON here. The responses have no revisions, because those are known only after the commit.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import compress
from typing import Any, Final

import orjson

from raftdoc.client.errors import InvalidUse, missing_is_answer
from raftdoc.client.operations import UpdateOne, has_positional_path, upsert_id
from raftdoc.client.transaction import AsyncTransaction
from raftdoc.client.values import Document

NO_REVISION: Final = '"0"'
"""No document has this revision, so a write that is conditional on it fails."""
NO_DOCUMENT: Final = {"code": "document_not_found", "detail": "there is no such document", "outcome": "not_applied"}
UPDATE_STAGES: Final = frozenset({"$set", "$addFields", "$unset", "$project", "$replaceRoot", "$replaceWith"})


class CollectionWrites:
    def __init__(self, transaction: AsyncTransaction, name: str) -> None:
        self._documents = transaction[name]
        self._keys = transaction.run.keys

    async def write_by_filter(self, request: Mapping[str, Any], among: Sequence[Any] | None = None) -> Document:
        """Perform an `update`, a `delete` or a `find-and-modify`. `among` limits it to the documents with these ids."""
        filter = request["filter"] if among is None else {"$and": [request["filter"], {"_id": {"$in": among}}]}
        options = {name: request[name] for name in ("sort", "collation") if name in request}
        found: list[Document] = []
        with missing_is_answer(*(["collection_not_found"] if request.get("upsert") else [])):
            found = await self._documents.find(filter, limit=0 if request.get("multi") else 1, **options).to_list()
        if among is not None and "collation" in request:
            found = [*compress(found, _mark_exact_ids(found, among))]
        ids, projection = [each["_id"] for each in found], request.get("projection")
        returns_after = request.get("return") == "after"
        shown = None if request.get("multi") or returns_after else await self._show(found, projection)
        if "update" not in request:
            for id in ids:
                self._documents.delete_one({"_id": id})
            return {"deleted": len(ids), "document": shown}
        after = await self._get_many(await self._update(request, ids))
        return {
            "matched": len(found),
            # Compare the JSON, because Python considers 1, 1.0 and True equal.
            "modified": len(set(map(orjson.dumps, found)) - set(map(orjson.dumps, after))),
            "upserted_id": after[0]["_id"] if after and not found else None,
            "document": await self._show(after, projection) if returns_after else shown,
        }

    async def _update(self, request: Mapping[str, Any], ids: list[Any]) -> list[Any]:
        """Buffer the update of these documents, or an upsert if there are none. Return the ids written."""
        filter, update, is_upsert = request["filter"], request["update"], bool(request.get("upsert") and not ids)
        if isinstance(update, list):
            if is_upsert or not all(stage.keys() <= UPDATE_STAGES for stage in update):
                raise InvalidUse(f"a pipeline update in a migration cannot upsert, and allows {sorted(UPDATE_STAGES)}")
            # A stage may remove the id, so each result is paired with its id by their order.
            select: list[Document] = [{"$match": {"_id": {"$in": ids}}}, {"$sort": {"_id": 1}}]
            options = {name: request[name] for name in ("collation",) if name in request}
            ordered = await self._documents.aggregate([*select, {"$project": {"_id": 1}}], **options)
            pairs = zip(ordered, await self._documents.aggregate([*select, *update], **options), strict=True)
            for old, new in compress(pairs, _mark_exact_ids(ordered, ids)):
                self._documents.replace_one(old, new)
            return ids
        if is_upsert:
            ids = [upsert_id(filter, update, self._keys.next_key())]
        if any(name.startswith("$") for name in update):
            # A commit rejects some conditions, so the filter is repeated only if the update takes something from it.
            conditions = filter if is_upsert or has_positional_path(update) else {}
            array_filters = request.get("array_filters")
            self._documents.bulk_write(
                UpdateOne({**conditions, "_id": id}, update, is_upsert, array_filters) for id in ids
            )
        else:
            for id in ids:
                self._documents.replace_one({"_id": id}, update, upsert=is_upsert)
        return ids

    async def write_lines(self, lines: Sequence[tuple[str, Document]]) -> list[Document]:
        """Perform the lines of a bulk, each a kind and its fields. Return their results."""
        ids = [fields["_id"] for kind, fields in lines if kind != "insert"]
        before = await self._read_texts(ids)
        existing = set(before)
        results = [await self._write_line(kind, fields, existing) for kind, fields in lines]
        after = await self._read_texts(ids)
        for result in results:
            key = orjson.dumps(result["_id"])
            result |= {"etag": NO_REVISION, "modified": before.get(key) != after.get(key)}
        return results

    async def _write_line(self, kind: str, fields: Document, existing: set[bytes]) -> Document:
        """`existing` has the ids that are known to exist, which saves a read for each line."""
        if kind == "insert":
            return {"status": 201, "_id": self._documents.insert_one(fields)}
        if fields.get("if_match") is not None:
            raise InvalidUse("a migration cannot use if_revision: read and write in db.transaction instead")
        id, is_upsert, is_found = fields["_id"], bool(fields.get("upsert")), False
        filter = {**fields.get("filter", {}), "_id": id}
        with missing_is_answer("collection_not_found"):
            if "filter" in fields:
                is_found = await self._documents.count_documents(filter) > 0
            else:
                is_found = orjson.dumps(id) in existing or await self._documents.exists(id)
        if not is_found and not is_upsert:
            return {"status": 404, "_id": id, "error": NO_DOCUMENT}
        if kind == "delete":
            self._documents.delete_one({"_id": id})
            existing.discard(orjson.dumps(id))
        else:
            request = {**fields, "filter": filter, "update": fields["document" if kind == "replace" else "update"]}
            await self._update(request, [id] if is_found else [])
        return {"status": 200 if is_found else 201, "_id": id}

    async def _read_texts(self, ids: list[Any]) -> dict[bytes, bytes]:
        with missing_is_answer("collection_not_found"):
            return {orjson.dumps(each["_id"]): orjson.dumps(each) for each in await self._get_many(ids)}
        return {}

    async def _get_many(self, ids: list[Any]) -> list[Document]:
        return await self._documents.find({"_id": {"$in": ids}}).to_list() if ids else []

    async def _show(self, documents: list[Document], projection: Document | None) -> Document | None:
        if not documents or projection is None:
            return next(iter(documents), None)
        return await self._documents.find_one({"_id": {"$eq": documents[0]["_id"]}}, projection)


def _mark_exact_ids(documents: Sequence[Document], ids: Sequence[Any]) -> list[bool]:
    """Return for each document that `$in` has found whether it has one of the ids. A collation also matches others."""
    texts = {orjson.dumps(id) for id in ids}
    return [orjson.dumps(each["_id"]) in texts for each in documents]
