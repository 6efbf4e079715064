"""Runs the operations of a bulk write inside a transaction, and returns the results that the bulk write would return.

Documents are plain JSON here. The results have no revisions, because those are known only after the commit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import orjson

from raftdoc.client.errors import InvalidUse, missing_is_answer
from raftdoc.client.statements import run_statement
from raftdoc.client.transaction import AsyncTransaction
from raftdoc.client.transaction_reads import find_exact_ids
from raftdoc.client.values import Document

NO_REVISION: Final = '"0"'
"""No document has this revision, so a write that is conditional on it fails."""
NO_DOCUMENT: Final = {"code": "document_not_found", "detail": "there is no such document", "outcome": "not_applied"}


class CollectionWrites:
    def __init__(self, transaction: AsyncTransaction, name: str) -> None:
        self._documents = transaction[name]
        self._run = transaction.run
        self._name = name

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
        with missing_is_answer("collection_not_found"):
            if "filter" in fields:
                is_found = await self._write_if_matches(kind, fields)
            else:
                is_found = orjson.dumps(id) in existing or await self._documents.exists(id)
                if kind == "update" and not is_found and not is_upsert:
                    # An update of a missing document is not buffered, so the commit will never validate it. Send the
                    # update as a dry run anyway, so that an invalid update still raises an error.
                    await self._write_if_matches(kind, fields | {"filter": {}})
        if not is_found and not is_upsert:
            return {"status": 404, "_id": id, "error": NO_DOCUMENT}
        if "filter" not in fields:
            self._run.buffer_lines([{"collection": self._name, kind: fields}])
        if kind == "delete":
            existing.discard(orjson.dumps(id))
        return {"status": 200 if is_found else 201, "_id": id}

    async def _write_if_matches(self, kind: str, fields: Document) -> bool:
        """Run a write on one id that has a condition, and return whether the document matched.

        It is sent as a write by filter, which simply matches nothing if the condition is false. A conditional write by
        id would fail the whole transaction.
        """
        named = {"_id": fields["_id"]}
        request = {name: value for name, value in fields.items() if name not in ("_id", "if_match")}
        request |= {"filter": fields["filter"] | named, "exact_filter": named}
        return bool((await run_statement(self._run, self._name, kind, request))["matched"])

    async def _read_texts(self, ids: list[Any]) -> dict[bytes, bytes]:
        with missing_is_answer("collection_not_found"):
            found = await find_exact_ids(self._run, self._name, ids)
            return {orjson.dumps(each["_id"]): orjson.dumps(each) for each in found}
        return {}
