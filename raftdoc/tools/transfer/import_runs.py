"""Recognises the run that an import belongs to: an interrupted run continues, and a finished one starts again.

The batches of a run have idempotency keys that are made of the run and their position, so none is done twice while the
cluster remembers keys. Documents without an `_id` get one that is made in the same way, so none is there twice later
either. The cluster knows as well whether a run is finished, and an import may continue from another machine: until then
the database has a collection beside the target, which is its mark.

    orders.importing-<place>-<content>      place: host, path and target; content: the first documents and the target

Its time of creation names the run, and is in its one document: the mark of a database that was restored or copied is
younger than the documents of the run. If the mark is dropped, the import is forgotten.

- The same first documents: the same import, which continues, also beside another process that runs it.
- The same place, other documents: the file, or how it is read, has changed since. Only the user knows whether
  what is there already is to stay, so it is refused.
- A mark older than its target: the target was dropped in the meantime, so the run is void.
"""

from __future__ import annotations

import hashlib
import time
import zlib
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from raftdoc.document.names import cut_name
from raftdoc.ids import timed_uuid

if TYPE_CHECKING:
    from raftdoc.client.client import AsyncClient
    from raftdoc.client.values import CollectionInfo

MARK: Final = ".importing-"
RUN_ID: Final = "run"
"""The id of the document in a mark."""
NAME_BYTES_MAX: Final = 70
"""How much of the target's name goes into the name of a mark."""
DIGEST_BYTES: Final = 8
REMEDIES: Final = (
    "Use --keep to continue and leave the created documents as they are, --drop to delete the collection and start "
    "again, or --restart to import the whole file again beside what is there"
)


class CannotGoOn(RuntimeError):
    """Only the caller can decide what to do; the message lists the choices."""


class Policy(Enum):
    """What the caller wants to happen with an interrupted import."""

    GO_ON = auto()
    """Resume, unless the file has changed."""
    KEEP = auto()
    """Resume although the file has changed: what was created stays as it is."""
    SKIP = auto()
    """The caller says where to continue: only the very same command continues by itself."""
    RESTART = auto()


class Source(NamedTuple):
    """What identifies an import."""

    place: str
    content: str


class Run(NamedTuple):
    mark: str
    """The name of its collection."""
    created_ms: int
    is_old: bool
    """It was begun earlier, or by another process."""

    def key(self, name: object) -> str:
        return f"{self.mark.rpartition('.')[2]}-{self.created_ms}-{name}"

    def id_of(self, number: int) -> str:
        """Return the `_id` for a document that has none: a UUIDv7 that increases with its number in the file."""
        return timed_uuid(self.created_ms, number << 32 | zlib.crc32(self.mark.encode()))


class Target(NamedTuple):
    """The collection of an import, at one moment."""

    created_ms: int | None = None
    """None: it does not exist."""
    document_count: int = 0
    has_schema: bool = False


def source_of(target: str, place: str, first: Iterable[bytes]) -> Source:
    """Return what identifies an import into this target: where its file is, and the first documents in it."""
    return Source(_digest(target, place), _digest(target, *first))


def _digest(*parts: str | bytes) -> str:
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    for part in parts:
        data = part.encode(errors="surrogateescape") if isinstance(part, str) else part
        digest.update(len(data).to_bytes(8, "big") + data)
    return digest.hexdigest()


def mark_of(target: str, source: Source) -> str:
    return f"{cut_name(target, NAME_BYTES_MAX)}{MARK}{source.place}-{source.content}"


def forgotten_marks(
    infos: Iterable[CollectionInfo], target: str, source: Source, policy: Policy
) -> list[CollectionInfo]:
    """Return the marks of this import that count no more: by the policy, or because the target was dropped since."""
    known = {info.name: info for info in infos}
    created_ms = known[target].created_ms if target in known else float("inf")
    return [
        info
        for info in _related(known.values(), target, source)
        if info.created_ms < created_ms
        or policy == Policy.RESTART
        or (policy == Policy.SKIP and not info.name.endswith(f"-{source.content}"))
    ]


def open_run(infos: Iterable[CollectionInfo], target: str, source: Source, policy: Policy) -> Run | None:
    """Return the run that continues, or None for a new one. No mark in `infos` is stale.

    Raises:
        CannotGoOn: the file has changed.
    """
    related = _related(infos, target, source)
    mine = [info for info in related if info.name.endswith(f"-{source.content}") or policy == Policy.KEEP]
    if mine:
        oldest = min(mine, key=lambda info: info.created_ms)
        return Run(oldest.name, oldest.created_ms, is_old=True)
    if related:
        raise CannotGoOn(
            f"an import of this file was interrupted at {_shown(related[0])}, and its first documents were "
            f"different: the file or the options have changed. {REMEDIES}"
        )
    return None


def _related(infos: Iterable[CollectionInfo], target: str, source: Source) -> list[CollectionInfo]:
    start = f"{cut_name(target, NAME_BYTES_MAX)}{MARK}"
    return [
        info
        for info in infos
        if info.name.startswith(start)
        and (info.name.endswith(f"-{source.content}") or info.name.startswith(f"{start}{source.place}-"))
    ]


def _shown(info: CollectionInfo) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(info.created_ms / 1000))


# At the cluster ------------------------------------------------------------------------------------


class Runs:
    """The runs of imports into one collection."""

    def __init__(self, client: AsyncClient, database: str, target: str) -> None:
        self._client = client
        self._database = client.database(database)
        self._target = target

    async def begin(self, source: Source, policy: Policy) -> Run:
        """Return the run that this import belongs to, or start one.

        Raises:
            CannotGoOn: see `open_run`; or the user may not create the mark.
            RaftdocError: of the client.
        """
        from raftdoc.client.errors import AccessDenied

        infos = await self._database.collections()
        gone = forgotten_marks(infos, self._target, source, policy)
        for info in gone:
            await self.end(Run(info.name, info.created_ms, is_old=True))
        left = [info for info in infos if info not in gone]
        run = open_run(left, self._target, source, policy)
        if run is not None:
            # The mark of an earlier release is empty, and so is that of a user who may not write its document.
            named = await self._database.collection(run.mark).get(RUN_ID)
            return run if named is None else run._replace(created_ms=named["created_ms"])
        # First: a mark that is older than its target is stale.
        if all(info.name != self._target for info in infos):
            await self._database.create_collection(self._target)
        name = mark_of(self._target, source)
        try:
            await self._database.create_collection(name)
        except AccessDenied as error:
            raise CannotGoOn(
                "an import creates a collection beside its target, so that it can continue after an interruption. For "
                f"that, its user needs the grant schema@{self._database.name}/{name.rpartition(MARK)[0]}{MARK}*"
            ) from error
        created_ms = next(info.created_ms for info in await self._database.collections() if info.name == name)
        # The filter of a grant may refuse this document. Only a copy of the database needs it.
        with suppress(AccessDenied):
            await self._database.collection(name).put(RUN_ID, {"created_ms": created_ms})
        return Run(name, created_ms, is_old=False)

    async def end(self, run: Run) -> None:
        """Remove the mark of a run. If two processes do it, the mark of a newer run stays."""
        from raftdoc.client.call import path_of
        from raftdoc.client.errors import missing_is_answer
        from raftdoc.client.options import CallOptions

        path = path_of("dbs", self._database.name, "collections", run.mark)
        with missing_is_answer("collection_not_found"):
            await self._client.call(
                "DELETE", path, CallOptions(), is_write=True, database=self._database.name, key=run.key("end")
            )

    async def target(self) -> Target:
        """Return the target as it is now."""
        for info in await self._database.collections():
            if info.name == self._target:
                return Target(info.created_ms, info.document_count, bool(info.options.get("schema")))
        return Target()
