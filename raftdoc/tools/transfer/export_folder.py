"""Exports a collection to a folder of Parquet files, one per id range, using several processes.

Column types depend on all documents. So worker processes first read the ranges in parallel and spool them to the
folder. Once the types are known, the same processes write the Parquet files, which readers see as one table.
"""

from __future__ import annotations

import math
import os
import signal
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from multiprocessing import get_context, parent_process
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftdoc.arrow.kinds import NULL, ColumnType, merge_types
from raftdoc.client.blocking import Client
from raftdoc.client.errors import Conflict
from raftdoc.client.options import CallOptions, ClientOptions
from raftdoc.tools.progress import Progress
from raftdoc.tools.transfer.export_file import find_fields, track_missing_fields, warn_missing_fields
from raftdoc.tools.transfer.files.columnar import check_installed, spool_documents, write_spooled

RANGE_DOCUMENTS: Final = 100_000
PROCESSES_MAX: Final = 8
"""More processes would read faster than a cluster with other work can serve them."""
TYPES_OF_IDS: Final = (
    *("minKey", "null", "number", "string", "object", "binData"),
    *("objectId", "bool", "date", "timestamp", "javascript", "maxKey"),
)
"""The id types, in sort order. A range condition matches only one type, so each type gets its own ranges."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """What to export, and from where."""

    urls: tuple[str, ...]
    options: ClientOptions
    call_options: CallOptions
    database: str
    collection: str
    filter: dict[str, Any]
    fields: tuple[str, ...] = ()
    """The fields exactly as the user named them."""
    at: str | None = None
    """The snapshot to read, if any."""

    def open(self) -> Client:
        return Client(self.urls, self.options, self.call_options)

    def created_ms(self, client: Client) -> int | None:
        """Return the creation time of the collection with this name, or None if it does not exist."""
        infos = client[self.database].collections()
        return next((info.created_ms for info in infos if info.name == self.collection), None)

    def is_view(self, client: Client) -> bool:
        return any(
            info.name == self.collection and "view_on" in info.options for info in client[self.database].collections()
        )

    def find(self, client: Client, ids: dict[str, Any]) -> Iterable[dict[str, Any]]:
        """Return the documents whose `_id` meets a condition. An empty condition also matches documents without an
        `_id`.
        """
        found: dict[str, Any] = {"_id": ids} if ids else {}
        found = {"$and": [found, self.filter]} if self.filter else found
        return find_fields(client[self.database][self.collection], found, self.fields, self.at)


class _SpooledRange(NamedTuple):
    """The summary of one range that a worker has spooled to disk."""

    document_count: int
    kind: ColumnType
    missing: set[str]
    """The fields in which none of these documents has a value."""


def export_folder(
    selection: Selection, folder: Path, progress: Progress, *, range_documents: int = RANGE_DOCUMENTS
) -> int:
    """Write the documents to Parquet files in `folder`, and return their number.

    Raises:
        BadFile: the extra is not installed, or the documents have too many fields.
        OSError: a file cannot be written, or a process was killed.
        RaftdocError: a client call failed; `Conflict` if another collection has taken over the name.
    """
    check_installed()
    pool = ProcessPoolExecutor(
        min(os.cpu_count() or 1, PROCESSES_MAX), mp_context=get_context("spawn"), initializer=_exit_with_parent
    )
    try:
        with selection.open() as client:
            created_ms = selection.created_ms(client)
            stored = {
                folder / f"{number}.stored": pool.submit(
                    _store, selection, created_ms, ids, folder / f"{number}.stored"
                )
                for number, ids in enumerate(_ranges(selection, client, range_documents))
            }
        return _write_all(pool, stored, folder, progress)
    except BrokenProcessPool:
        raise OSError("one of the processes that write it was killed: is there enough memory?") from None
    finally:
        pool.shutdown(cancel_futures=True)


def _ranges(selection: Selection, client: Client, range_documents: int) -> Iterator[dict[str, Any]]:
    """Yield conditions on `_id` such that each document meets exactly one, regardless of concurrent writes."""
    if selection.is_view(client):
        # A view's documents can have any value as their id, or none, so use a single range.
        yield {}
        return
    # Ignore the filter here: finding that many matching documents could take long, and ranges exist to bound the work.
    docs = client[selection.database][selection.collection]
    for kind in TYPES_OF_IDS:
        rest: dict[str, Any] = {"$type": kind}
        while last := docs.find({"_id": rest}, ["_id"], sort="_id", skip=range_documents - 1).first():
            yield rest | {"$lte": last["_id"]}
            rest = {"$gt": last["_id"]}
        yield rest
        if kind == "number" and "$gt" in rest:
            # NaN falls into no numeric range.
            yield {"$eq": math.nan}


def _write_all(
    pool: ProcessPoolExecutor, stored: dict[Path, Future[_SpooledRange]], folder: Path, progress: Progress
) -> int:
    count, whole = 0, NULL
    full = []
    for path, future in stored.items():
        found, kind, _ = future.result()
        whole = merge_types(whole, kind)
        if found:
            full.append(path)
        else:
            path.unlink()
        count += found
        progress.show(count)
    if not full:
        # Readers need at least one file.
        full = [folder / "none.stored"]
        with full[0].open("wb") as file:
            spool_documents([], file)
    written = [
        pool.submit(_write, path, whole, folder / f"part-{number:05}.parquet") for number, path in enumerate(full)
    ]
    for done in written:
        done.result()
    progress.show_status("")
    warn_missing_fields(set.intersection(*[future.result().missing for future in stored.values()]), count)
    return count


# In the worker processes --------------------------------------------------------------------------


def _exit_with_parent() -> None:
    """Make this worker exit immediately on Ctrl-C, which reaches all processes, or if the parent is killed."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    parent = parent_process()
    assert parent is not None

    def wait() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()


def _store(selection: Selection, created_ms: int | None, ids: dict[str, Any], path: Path) -> _SpooledRange:
    with selection.open() as client, path.open("wb") as file:
        missing = set(selection.fields)
        count, kind = spool_documents(track_missing_fields(missing, selection.find(client, ids)), file)
        # Safety: a cursor detects a replaced collection only between its own pages, and each range has its own cursor.
        if selection.created_ms(client) != created_ms:
            name = f"{selection.collection} of {selection.database}"
            raise Conflict(f"the collection {name} was replaced during the export: run the command again")
        return _SpooledRange(count, kind, missing)


def _write(stored: Path, kind: ColumnType, path: Path) -> None:
    with stored.open("rb") as source, path.open("wb") as file:
        write_spooled(source, kind, file)
    stored.unlink()
