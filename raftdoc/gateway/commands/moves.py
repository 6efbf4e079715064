"""Moves a collection to another database, for renameCollection.

No commit spans two databases, so the move has several steps. None of them loses an acknowledged write:

1. Copy the collection to a temporary name in the target database. Clients still use the source.
2. Rename the source to a temporary name. This is atomic, and later writes to the old name create a new collection, as
   they would after any rename.
3. If the source changed during the first step, copy it again.
4. Rename the copy to its final name, and only then drop the source.

After an error, the copy is dropped and the source gets its name back. If the node stops instead, the documents remain
under a temporary name.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Final, NamedTuple

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import require_whole_database
from raftdoc.database.database import Database
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.errors import Conflict, IsView, NotFound, RaftdocError
from raftdoc.gateway.commands.index_builds import IndexBuildWaiter
from raftdoc.gateway.commands.reads import ReadCommands
from raftdoc.gateway.protocol.failures import ILLEGAL_OPERATION, CommandRefused
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.request.databases import find_collection, write_creating_database
from raftdoc.limits import NS_PER_S
from raftdoc.query.collections.options import VALIDATION_OPTIONS
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.validation.rules import VALIDATION_OFF
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.requests import Request, RequestReport

UNDO_TIMEOUT_NS: Final = 30 * NS_PER_S
"""Undoing a move has its own timeout, because the move may have failed by using up the command's."""


class Namespace(NamedTuple):
    database: str
    collection: str

    def __str__(self) -> str:
        return f"{self.database}.{self.collection}"


class _Contents(NamedTuple):
    """Everything that a move copies. Every write changes it."""

    identity: tuple[int, int]
    digest: str
    document_count: int
    options: dict[str, object]
    indexes: list[IndexDefinition]


class CollectionMover:
    def __init__(self, database: Database, random: Random, reads: ReadCommands) -> None:
        self._database = database
        self._random = random
        self._reads = reads

    async def move(self, command: MongoCommand, source: Namespace, target: Namespace, *, drop_target: bool) -> None:
        """Move a collection with its options and indexes.

        Raises:
            NotFound: the source does not exist.
            Conflict: the target exists, and `drop_target` is false.
            AccessDenied: the caller does not have all rights on both databases, which the temporary names require.
        """
        if (caller := command.request.caller) is not None:
            for database in (source.database, target.database):
                for verb in (Verb.DEFINE, Verb.READ, Verb.WRITE):
                    require_whole_database(caller, verb, database, "copy")
        await self._database.check_not_restoring(command.build_step_request(), target.database)
        contents = await self._read_contents(command, source)
        await self._check_movable(command, source, target, contents, drop_target=drop_target)
        temporary = f"tmp{self._random.getrandbits(48):012x}.renameCollection"
        detached, copy = Namespace(source.database, temporary), Namespace(target.database, temporary)
        rename, drop = self._database.rename_collection, self._database.drop_collection
        may_be_moved = False
        try:
            await self._copy(command, source, copy, contents)
            await rename(command.build_step_request(), *source, temporary)
            latest, copied = await self._read_contents(command, detached), await self._read_contents(command, copy)
            # A document that was inserted, copied and deleted again leaves the digest unchanged, but not the count.
            if latest != contents or copied.document_count != latest.document_count:
                await drop(command.build_step_request(), *copy)
                await self._copy(command, detached, copy, latest)
            may_be_moved = True
            await rename(command.build_step_request(), *copy, target.collection, drop_target=drop_target)
        except RaftdocError as error:
            error.outcome = "unknown" if may_be_moved and error.outcome != "not_applied" else "not_applied"
            await self._undo(command, source, detached, copy, error)
            raise
        try:
            await drop(self._build_cleanup_request(command), *detached)
        except RaftdocError as error:
            error.detail += f". The collection is now {target}, but its old copy {detached} may remain: drop it"
            error.outcome = "applied"
            raise

    async def _read_contents(self, command: MongoCommand, namespace: Namespace) -> _Contents:
        info = await self._database.collection_info(command.build_step_request(), *namespace)
        if "view_on" in info.options:
            raise IsView.for_name(namespace.collection)
        listed = await self._database.list_indexes(command.build_step_request(), *namespace)
        indexes = [each.info.definition for each in listed if each.info.definition.state != "failed"]
        return _Contents((info.id, info.created_ms), info.digest, info.document_count, info.options, indexes)

    async def _check_movable(
        self, command: MongoCommand, source: Namespace, target: Namespace, contents: _Contents, *, drop_target: bool
    ) -> None:
        """Reject a move that would fail only after the collection was copied."""
        if source.collection in FILE_COLLECTIONS or target.collection in FILE_COLLECTIONS:
            raise CommandRefused("the collections of GridFS cannot be renamed or replaced", ILLEGAL_OPERATION)
        if not contents.options.keys().isdisjoint(("cap_bytes", "time_series", "shard_key")):
            what = "a capped collection, a time series or a collection with a shard key"
            detail = f"{what} cannot move to another database: use mongodump and mongorestore"
            raise CommandRefused(detail, ILLEGAL_OPERATION)
        if not drop_target and await find_collection(self._database, command.build_step_request(), *target) is not None:
            raise Conflict(f"there is a collection {target} already")

    async def _copy(self, command: MongoCommand, source: Namespace, copy: Namespace, contents: _Contents) -> None:
        in_target = command.with_database(copy.database)
        # Turn validation off for the copy. Documents that predate the validator must move too, and the caller may have
        # no right to bypass validation.
        has_validator = not contents.options.keys().isdisjoint(VALIDATION_OPTIONS)
        options = contents.options | {"validation": VALIDATION_OFF} if has_validator else contents.options
        await write_creating_database(
            self._database,
            in_target,
            lambda: self._database.create_collection(command.build_step_request(), *copy, options),
        )
        for index in contents.indexes:
            await self._database.create_index(command.build_step_request(), *copy, index.to_specification())
        await IndexBuildWaiter(self._database, in_target, copy.collection, contents.indexes).wait_until_finished()
        pipeline = [{"$out": {"db": copy.database, "coll": copy.collection}}]
        body = {"aggregate": source.collection, "pipeline": pipeline, "cursor": {}}
        await maybe_await(self._reads.aggregate(command.with_database(source.database).with_body(body)))
        if has_validator:
            validation = {"validation": contents.options.get("validation")}
            await self._database.set_collection_options(command.build_step_request(), *copy, validation)

    async def _undo(
        self, command: MongoCommand, source: Namespace, detached: Namespace, copy: Namespace, error: RaftdocError
    ) -> None:
        """Restore the source's name and drop the copy. If that fails, add to `error` where the documents are."""
        try:
            # Either collection is missing if the move failed before it was created.
            with suppress(NotFound):
                await self._database.rename_collection(
                    self._build_cleanup_request(command), *detached, source.collection
                )
            with suppress(NotFound):
                await self._database.drop_collection(self._build_cleanup_request(command), *copy)
        except RaftdocError as failure:
            error.detail += (
                f". Undoing the rename failed too ({failure.detail}). If {detached} exists, it has all documents of "
                f"{source}. {copy} is only a copy"
            )
            error.outcome = "unknown"

    def _build_cleanup_request(self, command: MongoCommand) -> Request:
        return Request(
            self._database.now_ns() + UNDO_TIMEOUT_NS,
            RequestReport(),
            caller=command.request.caller,
            label=command.request.label,
        )
