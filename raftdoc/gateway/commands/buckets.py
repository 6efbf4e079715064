"""Commands on `system.buckets.NAME`, which `mongodump` and `mongorestore` use for the time series NAME.

raftdoc stores measurements as ordinary documents. So `find` packs them into buckets as it reads them, and `insert`
unpacks them. Privileges are checked against the time series itself.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.errors import InvalidDocument
from raftdoc.gateway.codec.buckets import BucketLayout, pack_buckets, unpack_bucket
from raftdoc.gateway.codec.encoding import DocumentArray, build_document_array, iter_array_documents
from raftdoc.gateway.commands.batches import FindBatchSource
from raftdoc.gateway.commands.reads import ReadCommands
from raftdoc.gateway.options.time_series import BUCKETS_PREFIX, bucket_layout
from raftdoc.gateway.protocol.failures import NOT_SUPPORTED, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.cursors import CursorBatch, CursorRegistry
from raftdoc.gateway.request.command import WRITES_MAX, CommandSpec, MongoCommand
from raftdoc.gateway.request.databases import find_collection
from raftdoc.gateway.writes.inserts import InsertRunner
from raftdoc.limits import MIB
from raftdoc.node.parser import InputParser
from raftdoc.routing.fast_path import maybe_await

PAGE_BYTES: Final = MIB
"""The bytes of measurements read per batch.

A bucket that holds a single small measurement is about eight times as large as the measurement.
"""
_QUERY_OPTIONS: Final = frozenset(
    {"filter", "query", "sort", "projection", "skip", "limit", "singleBatch", "min", "max", "tailable"}
)


def targets_bucket_collection(command: MongoCommand) -> bool:
    named = command.body[command.name]
    return type(named) is str and named.startswith(BUCKETS_PREFIX)


class BucketCommands:
    def __init__(
        self,
        database: Database,
        reads: ReadCommands,
        inserts: InsertRunner,
        cursors: CursorRegistry,
        parser: InputParser,
    ) -> None:
        self._database = database
        self._reads = reads
        self._inserts = inserts
        self._cursors = cursors
        self._parser = parser

    def command_specs(self, usual: Mapping[str, CommandSpec]) -> Mapping[str, CommandSpec]:
        """Return the command specs that replace the `usual` ones for bucket collections."""
        reads = {
            name: replace(usual[name], handle=partial(self._read_buckets, usual[name]), needs=(), does=(Verb.READ,))
            for name in ("find", "count", "aggregate", "distinct")
        }
        return {**reads, "insert": replace(usual["insert"], handle=self._insert_buckets, needs=(), does=(Verb.WRITE,))}

    async def _get_bucket_layout(self, command: MongoCommand, series: str) -> BucketLayout | None:
        """Return the layout of a time series, or None if there is no time series with this name."""
        info = await find_collection(self._database, command.build_step_request(), command.database, series)
        return bucket_layout(info.options) if info is not None and "time_series" in info.options else None

    async def _read_buckets(self, usual: CommandSpec, command: MongoCommand) -> Body:
        name = command.collection_name()
        series = name.removeprefix(BUCKETS_PREFIX)
        command.require_right(Verb.READ, series)
        if (layout := await self._get_bucket_layout(command, series)) is None:
            # An ordinary collection may have such a name.
            command.require_right(Verb.READ, name)
            return await maybe_await(usual.handle(command))
        options = {option for option in command.body.keys() & _QUERY_OPTIONS if command.body[option]}
        if command.name not in ("find", "count") or options or command.is_in_transaction:
            detail = f"{name} can only be read as a whole, as mongodump does without --query: query {series} instead"
            raise CommandRefused(detail, NOT_SUPPORTED)
        if command.name == "count":
            # Tools use this only to estimate progress. The number of measurements is an upper bound on the number of
            # buckets.
            return await self._reads.count(command.with_body({"count": series}))
        found = await self._reads.scan(command, series, PAGE_BYTES)
        packer = _BucketPacker(found, layout, self._parser)
        return await self._cursors.open(command, command.namespace(name), packer.fetch, WRITES_MAX, close=found.close)

    async def _insert_buckets(self, command: MongoCommand) -> Body:
        """Insert the measurements of buckets.

        Safety: any failure fails the whole command. If it were reported as a write error, `mongorestore` might skip it
        and exit with status 0.
        """
        series, buckets = command.collection_name().removeprefix(BUCKETS_PREFIX), command.get_writes("documents")
        command.require_right(Verb.WRITE, series)
        if (layout := await self._get_bucket_layout(command, series)) is None:
            raise _cannot_restore_error(series, "it does not exist, or is not a time series")
        try:
            measurements = await self._parser.run(
                partial(_unpack_all, layout, buckets), command.size, command.request.deadline_ns
            )
        except InvalidDocument as error:
            raise _cannot_restore_error(series, error.detail) from None
        for first in range(0, len(measurements), WRITES_MAX):
            some = measurements[first : first + WRITES_MAX]
            for failure in filter(None, await self._inserts.run(command, series, some, is_ordered=True, first=first)):
                raise _cannot_restore_error(series, failure.detail)
            command.restart_timeout(self._database.now_ns())
        return {"n": len(buckets), "ok": 1.0}


class _BucketPacker:
    """Packs each batch of a time series scan into buckets."""

    def __init__(self, found: FindBatchSource, layout: BucketLayout, parser: InputParser) -> None:
        self._found = found
        self._layout = layout
        self._parser = parser
        self._unpacked: CursorBatch | None = None
        """The batch that was read by a failed `fetch`, kept so that the next `fetch` does not skip it."""

    async def fetch(self, command: MongoCommand, size: int | None) -> CursorBatch:
        batch = self._unpacked = self._unpacked or await self._found.fetch(command, size)
        if isinstance(batch.documents, DocumentArray):
            convert = partial(_pack_array, self._layout, batch.documents)
            batch = batch._replace(
                documents=await self._parser.run_without_rejecting(convert, len(batch.documents.data))
            )
        self._unpacked = None
        return batch


def _pack_array(layout: BucketLayout, measurements: DocumentArray) -> DocumentArray:
    return build_document_array(pack_buckets(layout, b"".join(iter_array_documents(measurements))))


def _unpack_all(layout: BucketLayout, buckets: list[Any]) -> list[dict[str, Any]]:
    return [measurement for bucket in buckets for measurement in unpack_bucket(layout, bucket)]


def _cannot_restore_error(series: str, reason: str) -> CommandRefused:
    detail = f"buckets cannot be restored into {series}: {reason}. Move the time series with `raftdoc copy` instead"
    return CommandRefused(detail, NOT_SUPPORTED)
