"""Exports the documents that match a filter, and the files with a prefix, from one snapshot of a database.

FOLDER/orders.ndjson          one file for each collection that has a match
FOLDER/fs.files/acme/a.pdf    the newest version of each file
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import quote

import orjson

from raftdoc.access.staging import is_temporary_staging
from raftdoc.client.call import build_path
from raftdoc.client.client import AsyncClient
from raftdoc.client.options import CallOptions
from raftdoc.database.files.layout import CHUNKS, FILES, StoredFile, parse_file_document, read_chunk
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.platform.current import system
from raftdoc.tools.batches import BATCH_TIMEOUT_S
from raftdoc.tools.console import CommandFailed, print_error

OPTIONS: Final = CallOptions(timeout_s=BATCH_TIMEOUT_S, exact=True)
PAGE_DOCUMENTS: Final = 1000


class SelectionExport:
    def __init__(self, client: AsyncClient, database: str, folder: Path) -> None:
        self._client = client
        self._database = database
        self._folder = folder
        self._at = ""

    async def run(self, filter: dict[str, Any] | None, chosen: Sequence[str], file_prefix: str | None) -> Counter[str]:
        """Write the selection from the `chosen` collections, or from all. Return the counts by collection.

        Raises:
            CommandFailed: a chosen collection does not exist.
            RaftdocError: a request failed. The code `compacted` means that the snapshot was lost.
            InvalidDocument: a file is incomplete.
        """
        database, counts = self._client.database(self._database), Counter[str]()
        # List twice: a collection that is created or dropped around the snapshot must not be left out silently.
        infos = await database.collections()
        self._at = await database.with_options(timeout_s=BATCH_TIMEOUT_S).snapshot()
        names = {info.name for info in [*infos, *await database.collections()] if "view_on" not in info.options}
        if wrong := sorted({*chosen} - names):
            raise CommandFailed(f"{self._database} has no collection {', '.join(wrong)}, or only a view of that name")
        ordinary = sorted(name for name in names.difference(FILE_COLLECTIONS) if not is_temporary_staging(name))
        for name in () if filter is None else dict.fromkeys(chosen or ordinary):
            path = self._folder / f"{quote(name, safe='')}.ndjson"
            with path.open("xb") as output:
                async for document in self._find(name, filter):
                    output.write(orjson.dumps(document, option=orjson.OPT_APPEND_NEWLINE))
                    counts[name] += 1
            if not counts[name]:
                path.unlink()
        if file_prefix is not None and FILES in names:
            last_name, within = None, {"$gte": file_prefix, "$lt": file_prefix + "\U0010ffff"}
            async for document in self._find(FILES, {"filename": within}, {"filename": 1, "uploadDate": -1, "_id": -1}):
                if (file := parse_file_document(document)).name != last_name:
                    last_name = file.name
                    await self._write_file(file)
                    counts[FILES] += 1
        return counts

    async def _write_file(self, file: StoredFile) -> None:
        chunks = self._find(CHUNKS, {"files_id": {"$eq": file.id}}, {"n": 1})
        with self._create_file(file) as output:
            for n in range(file.chunk_count):
                output.write(read_chunk(file, n, orjson.dumps(await anext(chunks, {}))))

    def _create_file(self, file: StoredFile) -> IO[bytes]:
        """Create a file under its name, or under another if that is no path within the folder, or is taken."""
        parts = file.name.split("/")
        if not {"", ".", ".."} & {*parts} and not any(map(system.explain_invalid_name, parts)):
            with suppress(OSError, ValueError):
                (path := self._folder.joinpath(FILES, *parts)).parent.mkdir(parents=True, exist_ok=True)
                return path.open("xb")
        print_error(f"the name {file.name!r} cannot be used here: that file is written to {file.etag}")
        return (self._folder / file.etag).open("xb")

    async def _find(self, collection: str, filter: Any, sort: Any = None) -> AsyncIterator[dict[str, Any]]:
        query = {"filter": filter, "at": self._at, "limit": PAGE_DOCUMENTS} | ({"sort": sort} if sort else {})
        path = build_path("dbs", self._database, "collections", collection, "query")
        while True:
            response = await self._client.call("POST", path, OPTIONS, database=self._database, body=orjson.dumps(query))
            page = response.json_object()
            for document in page["documents"]:
                yield document
            if page["cursor"] is None:
                return
            query["cursor"] = page["cursor"]
