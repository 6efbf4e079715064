"""Takes a backup: reads the change feed of a database, and writes its records to files."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from email.utils import parsedate_to_datetime
from typing import Any, Final, NamedTuple

import orjson

import raftdoc
from raftdoc.client.call import NDJSON, Response, encode_path_segment
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import InvalidRequest, RaftdocError, TimedOut, error_of_problem, missing_is_answer
from raftdoc.client.index_build import definition_of
from raftdoc.client.options import CallOptions, indexes_of_documents
from raftdoc.database.backups.options import SECOND_MS
from raftdoc.database.changes.scope import DEFINITION_CHANGES
from raftdoc.document.shard_hash import shard_hash_ranges
from raftdoc.http.lines import LineSplitter
from raftdoc.ids import REVISION_ORDINAL_BITS
from raftdoc.query.collections.options import select_creation_time_options
from raftdoc.tools.backup.archive import BackupArchive, BackupListing
from raftdoc.tools.backup.chains import choose_manual_end_ms, compute_base_rank_ms, digests_of, earliest_next_end_ms
from raftdoc.tools.backup.definitions import parse_definition_change
from raftdoc.tools.backup.layouts import (
    PRIMARY_SHARD,
    UNSHARDED_SHARD,
    extend_positions,
    is_split_since,
    parse_origin_database,
    parse_origin_layout,
    spans_layouts,
)
from raftdoc.tools.backup.manifest import (
    CollectionInterner,
    ConsistentSnapshot,
    DefinitionChange,
    Manifest,
    StoredCollection,
    have_same_definitions,
    without_internal_index,
)
from raftdoc.tools.backup.records import Record, parse_record, without_token
from raftdoc.tools.backup.renames import Rename
from raftdoc.tools.backup.target import Target
from raftdoc.tools.backup.writer import BackupWriter, time_in
from raftdoc.tools.batches import BATCH_TIMEOUT_S
from raftdoc.tools.console import print_error

END_TIMEOUT_S: Final = 300.0
"""The timeout for getting a consistent snapshot.

It needs a quick response from the leader of every shard, which may take many tries if they are busy.
"""
TTL_END_ATTEMPTS_MAX: Final = 3
"""The maximum number of times a later end state is read, if TTL indexes keep being created meanwhile."""
INFO_ATTEMPTS_MAX: Final = 10
"""The maximum number of requests for a database's info, if its change log settings keep timing out."""
CHECK_TIMEOUT_S: Final = 600.0
"""The timeout for computing checksums, which reads every document: about a million in a few seconds."""
FOLLOWER_LAG_MAX: Final = 1000
"""How many log entries a follower may lag and still be read. It sends them as soon as it has them."""
RESTORING: Final = ("Raftdoc-Restore", "yes")
"""The header that lets a request use a database that is being restored."""
REPLACED: Final = "database_replaced"
COMPACTED: Final = "compacted"
CHANGES_LOST_CODES: Final = frozenset({COMPACTED, REPLACED, "invalid_cursor"})
"""The error codes that mean the changes after a feed's token are gone, so all documents must be read again."""
MARKER_OPERATIONS: Final = frozenset({"ready", "end", "token"})
"""The feed lines that are markers, not changes. They need no processing."""
PAUSE_S: Final = 0.5
LOST_S_MAX: Final = 60.0
"""How long the feed is retried after a node or the leader has been lost."""
QUIET_MS: Final = 3600 * 1000
"""While nothing changes, an empty backup is written at this interval to record that fact."""


class EndState(NamedTuple):
    """The state of the database at the end of a backup."""

    state: str
    """The `Raftdoc-Index` that identifies the state."""
    positions: dict[str, int]
    """The last position in each shard, keyed by `Record.shard`."""
    time_ms: int
    collections: tuple[StoredCollection, ...]
    changes: dict[str, Any] | None = None
    """See `Manifest.changes`."""
    origin: str = ""
    """See `Manifest.origin`."""

    @property
    def layout_positions(self) -> dict[str, int]:
        """Like `Manifest.layout_positions`. A state has only the shards of its own layout."""
        return self.positions

    @property
    def position(self) -> int:
        """The position of the primary shard, or of the only group, which identifies this end."""
        return self.positions[PRIMARY_SHARD if PRIMARY_SHARD in self.positions else UNSHARDED_SHARD]


async def read_checksums(client: AsyncClient, database: str, *, is_live: bool = False) -> Response:
    """Return the response with the checksums of a database, which may be one that is being restored.

    `is_live` means that the database is being written to, so the checksums of all shards are taken from a consistent
    snapshot.
    """
    options = CallOptions(timeout_s=CHECK_TIMEOUT_S, consistency="snapshot" if is_live else "linearizable")
    return await client.call(
        "GET", f"/v1/dbs/{encode_path_segment(database)}/checksums", options, database=database, conditions=[RESTORING]
    )


def _stored_collection(info: dict[str, Any], indexes: list[dict[str, Any]]) -> StoredCollection:
    """Build the manifest entry of a collection from the cluster's descriptions of it and of its indexes."""
    # Safety: omit a failed index. Its build may succeed in a restore or a copy, and it would then delete or reject
    # documents that the source keeps.
    indexes = [index for index in without_internal_index(indexes) if index.get("state") != "failed"]
    return StoredCollection(
        info["name"],
        info["id"],
        info["options"],
        list(map(definition_of, indexes)),
        info["document_count"],
        info["document_bytes"],
        info["digest"],
        {index["name"]: index["created_ms"] for index in indexes if "expire_after_s" in index} or None,
        info["created_ms"],
    )


def follower_of(cluster: dict[str, Any], database: str) -> str | None:
    """Return the most up-to-date follower of a database, or None if all followers lag too far.

    `cluster` is one node's view of the cluster.
    """
    # The last reported index of a hung node may still be the highest.
    down = {member["id"] for member in cluster.get("members", ()) if member.get("alive") is False}
    for group in cluster["groups"]:
        if group["database"] == database and group.get("part") is None:
            indexes = {replica["node"]: replica["applied_index"] or 0 for replica in group["replicas"]}
            followers = [replica["node"] for replica in group["replicas"] if replica["role"] == "follower"]
            best = max((node for node in followers if node not in down), key=indexes.__getitem__, default=None)
            if best is not None and indexes[best] >= max(indexes.values()) - FOLLOWER_LAG_MAX:
                return str(best)
    return None


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _date_of(response: Response) -> int:
    return int(parsedate_to_datetime(response.fields["Date"]).timestamp() * 1000)


def _time_of(response: Response, asked_ms: int) -> int:
    """Estimate the time of the state in a response that has just arrived.

    `asked_ms` is when the request was sent, by this machine's clock.

    The response's `Date` header has only second precision, and a busy node sets it late. It must not be used as the
    time of the state, or a full backup would lack documents that were deleted after its nominal time. So use this
    machine's clock if it agrees with `Date`, and otherwise the end of that second.

    Safety: the state can be much older than the response, which may have been delayed between nodes. It is only
    guaranteed to include what was written before the request. Later records advance the end of a backup by their own
    timestamps.
    """
    date_ms = _date_of(response)
    fits = date_ms <= _now_ms() and asked_ms < date_ms + 2 * SECOND_MS
    return asked_ms if fits else date_ms + SECOND_MS


def _ttl_indexes(end: Manifest | EndState | None) -> set[tuple[int, str, int]]:
    """Return the collection id, name and creation time of each TTL index."""
    collections = () if end is None else end.collections
    return {(each.id, name, ms) for each in collections for name, ms in (each.expiring_since_ms or {}).items()}


def _has_gone_back(end: EndState, backup: Manifest) -> bool:
    """Return whether a state read after `backup` cannot descend from the end of that backup."""
    positions = backup.layout_positions
    if end.positions == positions:
        return digests_of(end.collections) != digests_of(backup.collections)
    return any(position < positions.get(part, 0) for part, position in end.positions.items())


def _shards_of(groups: Sequence[object]) -> dict[str, str]:
    """Return the `Record.shard` of each group of a layout. The primary shard comes first."""
    shards = (
        [PRIMARY_SHARD, *[str(span.lo) for span in shard_hash_ranges(len(groups) - 1)]]
        if len(groups) > 1
        else [UNSHARDED_SHARD]
    )
    return dict(zip(map(str, groups), shards, strict=True))


def _positions_in(state: str, shards: dict[str, str]) -> dict[str, int]:
    indexes = indexes_of_documents(state).items()
    return {shards[group]: ((int(index) + 1) << REVISION_ORDINAL_BITS) - 1 for group, index in indexes}


class BackupReader:
    """Reads the documents and the changes of a database from its feed."""

    def __init__(
        self,
        client: AsyncClient,
        database: str,
        on_record: Callable[[int], None] = lambda _: None,
        *,
        token: str = "",
        manual_beside: Sequence[Manifest] | None = None,
        crosses_splits: bool = False,
    ) -> None:
        """Create a reader. If `token` is given, the feed resumes after it.

        `on_record` is called with the number of records read so far.

        `crosses_splits` means that the caller does not compare shard positions, so the database may be split while it
        is read.
        """
        self._crosses_splits = crosses_splits
        self._client = client
        self._options = CallOptions(timeout_s=BATCH_TIMEOUT_S, exact=True)
        self._options_of_end = CallOptions(timeout_s=END_TIMEOUT_S, consistency="snapshot", exact=True)
        self._database = database
        self._on_record = on_record
        self._manual_beside = manual_beside
        """For a manual backup, the existing backups, whose end times it must not reuse. Otherwise None."""
        self._path = f"/v1/dbs/{encode_path_segment(database)}"
        self._node: str | None = None
        self._is_chosen = False
        self.token = token
        """The feed resumes after this token."""
        self._with_definitions = False
        """Whether the feed also reports the changes of options and indexes."""
        self._has_documents = False
        """Whether `records_until` has finished reading the feed's initial snapshot."""
        self._end: EndState | None = None
        """The end that `records_until` reads up to, once it is known."""
        self._shards: dict[str, str] = {}
        self._created_ms = 0
        """The database's creation time. Set by `_learn_shards`."""
        self._origin = ""
        """See `Manifest.origin`. Set by `_learn_shards`."""
        self._changes: dict[str, Any] | None = None
        """The database's change log settings. Set by `_learn_shards`."""
        self.placement: dict[str, Any] | None = None
        """See `Manifest.placement`. Set by `_learn_shards`."""
        self.quota: dict[str, Any] | None = None
        """The database's quota. Set by `_learn_shards`."""

    async def take(self, target: Target, follows: Manifest | None) -> Manifest:
        """Write an incremental backup after `follows`, or a full backup if that is None. Return its manifest.

        Raises:
            RaftdocError: a request failed. The code `compacted` means that the changes after `follows` are gone.
            OSError: a file cannot be written.
        """
        try:
            backup = await self._take(target, follows, None if follows is None else await self.end())
        except RaftdocError as error:
            if (
                error.code != REPLACED
                or follows is None
                or (backup := await self._continue_across_splits(target, follows)) is None
            ):
                raise
        assert backup is not None
        return backup

    async def take_if_changed(self, target: Target, follows: Manifest) -> tuple[Manifest | None, int]:
        """Write an incremental backup after `follows`, if anything has changed.

        Return its manifest or None, and the last point in time that is known to be backed up.

        Raises:
            RaftdocError, OSError: see `take`.
        """
        try:
            return await self._take_news(target, follows)
        except RaftdocError as error:
            if error.code != REPLACED or (backup := await self._continue_across_splits(target, follows)) is None:
                raise
        return backup, min(backup.until_ms, _now_ms())

    async def _continue_across_splits(self, target: Target, follows: Manifest) -> Manifest | None:
        """Continue a chain whose database was split: write a backup up to each switch, and one up to the present.

        Return the last backup, or None if a full backup is needed. Even then, the chain has been extended as far as
        possible.
        """
        await self._learn_shards(is_doubted=True)
        if not is_split_since(follows.origin, self._origin):
            return None
        # Read the current state first, so that another split aborts this attempt before anything is written.
        try:
            present = await self.end()
        except RaftdocError as error:
            if error.code != REPLACED:
                raise
            return await self._continue_across_splits(target, follows)
        switches = await self._get_layout_end_states()
        for layout in range(follows.layout, parse_origin_layout(self._origin)):
            end = switches.get(layout)
            if end is None or (layout == follows.layout and _has_gone_back(end, follows)):
                return None
            if layout != follows.layout or end.positions != follows.layout_positions:
                # Use a separate reader. Only the last backup is the one that the user requested, so this one is not
                # manual.
                reader = BackupReader(self._client, self._database, self._on_record)
                follows = await reader._write(target, follows, end) or follows
        return (
            await self._write(target, follows, present) if follows.layout < parse_origin_layout(self._origin) else None
        )

    async def _get_layout_end_states(self) -> dict[int, EndState]:
        """Return the last state of each earlier layout whose shards still exist."""
        ends = {}
        for layout in (await self._get(f"{self._path}/layouts", self._options)).member("layouts", list):
            number, state = layout["layout"], layout["index"]
            positions = _positions_in(state, _shards_of([*indexes_of_documents(state)]))
            collections = tuple([_stored_collection(info, info["indexes"]) for info in layout["collections"]])
            origin = parse_origin_database(self._origin) + (f":{number}" if number else "")
            ends[number] = EndState(state, positions, layout["ended_ms"], collections, self._changes, origin)
        return ends

    async def _take_news(self, target: Target, follows: Manifest) -> tuple[Manifest | None, int]:
        # Use a short timeout, because a schedule reports no error while it waits. Nothing has been read yet, so a retry
        # loses nothing.
        self._options_of_end = CallOptions(timeout_s=BATCH_TIMEOUT_S, consistency="snapshot", exact=True)
        end = await self.end(follows)
        # A database that was dropped and recreated, or that lost the end of its log, may have reached the same
        # positions by chance. If in doubt, read the feed, which detects that.
        is_same = end.positions == follows.layout_positions and end.collections == follows.collections
        is_same = is_same and (self.placement, self.quota) == (follows.placement, follows.quota)
        is_same = is_same and self._created_ms <= follows.until_ms and not is_split_since(follows.origin, end.origin)
        if is_same and end.time_ms - follows.until_ms < QUIET_MS:
            return None, end.time_ms
        backup = await self._take(target, follows, end, is_lazy=end.time_ms - follows.until_ms < QUIET_MS)
        if backup is None:
            return None, end.time_ms
        # Report the end of this backup, because for a sharded database a restore to any earlier time gets the previous
        # backup. But cap it at the present, because a time in the future would hide that later backups are overdue.
        return backup, max(end.time_ms, min(backup.until_ms, _now_ms()))

    async def _take(
        self, target: Target, follows: Manifest | None, end: EndState | None, *, is_lazy: bool = False
    ) -> Manifest | None:
        """Check that `follows` can be continued, and write a backup.

        With `is_lazy`, nothing is written if nothing has changed.
        """
        if follows is not None and is_split_since(follows.origin, self._origin):
            raise InvalidRequest(f"{self._database} was split after its last backup", code=REPLACED)
        # Safety: all disks may have been restored from images. The feed cannot detect that from every token.
        if follows is not None and end is not None and _has_gone_back(end, follows):
            detail = f"{self._database} was replaced, or has lost changes that its last backup has"
            raise InvalidRequest(detail, code=REPLACED)
        return await self._write(target, follows, end, is_lazy=is_lazy)

    async def _write(
        self, target: Target, follows: Manifest | None, end: EndState | None, *, is_lazy: bool = False
    ) -> Manifest | None:
        base = None if follows is None else follows.base_name
        # Safety: the name must sort after the previous backup's, even if the clock has gone backwards. If this backup
        # gets damaged, only its name shows that it is later.
        begun_ms = _now_ms() if follows is None else max(_now_ms(), time_in(follows.name) + 1)
        writer = BackupWriter(target, self._database, begun_ms, base=base)
        # List the existing backups before reading the documents, because backups that others write in the meantime may
        # be newer.
        earlier = (
            await asyncio.to_thread(BackupArchive(target, self._database).read_listing) if follows is None else None
        )
        with writer.abort_on_error():
            terms = await self._read(writer, follows, end, earlier)
        settings = terms["collections"], terms["changes"]
        is_news = (
            writer.record_count > 0
            or terms["definition_changes"] is not None
            or follows is None
            or settings != (follows.collections, follows.changes)
            or (self.placement, self.quota) != (follows.placement, follows.quota)
            or not have_same_definitions(terms["collections"], follows.collections)
        )
        if is_lazy and not is_news:
            return None
        # Cancelling this wait must delete nothing: the thread continues, and the manifest that it writes needs all the
        # files.
        return await asyncio.to_thread(writer.finish, is_manual=self._manual_beside is not None, **terms)

    async def _read(
        self, writer: BackupWriter, follows: Manifest | None, end: EndState | None, earlier: BackupListing | None
    ) -> dict[str, Any]:
        """Pass the records up to `end` to the writer, or all documents if `end` is None.

        Return the fields for the manifest.

        For a full backup, `earlier` lists the backups that existed before it started.
        """
        self.token = "" if follows is None else follows.token
        # Learn the layout before reading the documents, so that a split in the meantime is detected at the end.
        await self._learn_shards()
        last_ms = 0 if follows is None else follows.until_ms
        # Records can have earlier times than this: the previous backup's end is by the clock of the node that served
        # it, and the leader's clock may have been behind.
        first_ms = last_ms
        revision = 0 if follows is None else follows.revision
        renames: list[Rename] = []
        changes: list[DefinitionChange] = []
        # A base and a backup of shards can be restored only to their end, whose definitions are in the manifest.
        self._with_definitions = end is not None and PRIMARY_SHARD not in end.positions
        async for record in self.records_until(end):
            if isinstance(record, EndState):
                end = record
                continue
            if self._with_definitions and (change := parse_definition_change(record)):
                changes.append(change)
            if record.operation not in DEFINITION_CHANGES:
                writer.add(record.line)
            if record.operation == "rename":
                renames.append(Rename(record.position, record.time_ms, record.collection, record.to))
            if writer.is_due:
                await asyncio.to_thread(writer.write)
            revision, last_ms = max(revision, record.revision), max(last_ms, record.time_ms)
            first_ms = min(first_ms, record.time_ms or first_ms)
            self._on_record(writer.record_count)
        assert end is not None, "a feed ended"
        until_ms = max(last_ms, end.time_ms, 0 if follows is None else earliest_next_end_ms(follows))
        if self._manual_beside is not None:
            until_ms = choose_manual_end_ms(until_ms, self._manual_beside)
        positions, is_after_split = end.positions, follows is not None and is_split_since(follows.origin, end.origin)
        if follows is not None and (is_after_split or spans_layouts(follows.positions)):
            positions = extend_positions(follows.positions, parse_origin_layout(end.origin), positions)
        cuts = (ConsistentSnapshot(until_ms, positions),) if PRIMARY_SHARD in end.positions else ()
        cluster = await self.cluster_id()
        if follows is None:
            assert earlier is not None
            origin, least_ms = self._origin, until_ms if earlier.unreadable_names else None
            rank_ms = compute_base_rank_ms(earlier.backups, cluster, origin, end.positions, end.collections, least_ms)
        else:
            origin, rank_ms = end.origin if is_after_split else follows.origin, follows.rank_ms
        return {
            "cluster": cluster,
            "release": raftdoc.__version__,
            "after": 0 if follows is None else follows.position,
            # No record shows earlier deletes, so the documents of a full backup form a valid state only at its end.
            "from_ms": until_ms if follows is None else first_ms,
            "until_ms": until_ms,
            "position": end.position,
            "revision": revision,
            "token": self.token,
            "collections": end.collections,
            "cuts": cuts,
            "behind": follows.positions if follows is not None and cuts else None,
            "renames": tuple(renames),
            "definition_changes": tuple(changes) or None,
            "changes": end.changes,
            "placement": self.placement,
            "quota": self.quota,
            "origin": origin,
            "rank_ms": rank_ms,
        }

    async def records_until(
        self, end: EndState | None, find_end: Callable[[], Awaitable[EndState]] | None = None
    ) -> AsyncIterator[Record | EndState]:
        """Yield the records of the feed up to an end.

        If `end` is None, the feed first sends all documents. The end is then determined, and yielded before the
        remaining changes.
        """
        if end is None:
            async with aclosing(self.records()) as records:
                async for record in records:
                    if record.operation == "ready":
                        break
                    if record.operation != "token":
                        yield record
        self._has_documents = True
        if end is None:
            end = await (find_end or self.end)()
            yield end
        self._end = end
        async with aclosing(self.records(until=end.state)) as records:
            async for record in records:
                if record.operation == "end":
                    return
                if record.operation != "token":
                    yield record

    async def records(self, *, until: str = "", patience_s: float = BATCH_TIMEOUT_S) -> AsyncGenerator[Record, None]:
        """Yield the records of the feed up to the state whose `Raftdoc-Index` is `until`, or indefinitely.

        A `token` record means that there is nothing more yet. If the feed is silent for `patience_s`, it is
        requested again, which promptly yields such a record. A record counts as read only when the caller requests the
        next one, so `self.token` belongs to the previous record.
        """
        loop, node = asyncio.get_running_loop(), await self._choose_node()
        # When a stream first failed since the last progress.
        lost_s: float | None = None

        def is_lost() -> bool:
            nonlocal lost_s
            lost_s = loop.time() if lost_s is None else lost_s
            return loop.time() - lost_s >= LOST_S_MAX

        while True:
            # The first response is sent immediately, but allow the full timeout, because a busy machine may be slow.
            silent_s, reached = BATCH_TIMEOUT_S, None
            async with aclosing(self._read_stream(until, node)) as pieces:
                while True:
                    try:
                        # Wait per chunk, not per line, because setting a timeout takes longer than reading a document.
                        # Avoid `wait_for`: in Python 3.11 it loses a cancellation that coincides with a chunk.
                        async with asyncio.timeout(silent_s):
                            lines = await anext(pieces)
                    except StopAsyncIteration:
                        break
                    except TimeoutError:
                        if is_lost():
                            raise TimedOut(f"the feed of {self._database} does not answer") from None
                        break
                    except RaftdocError as error:
                        # Retry: another node has the next records, or a leader will be elected soon.
                        if not error.retryable or is_lost():
                            raise
                        await asyncio.sleep(PAUSE_S)
                        break
                    if lines is None:
                        continue
                    silent_s = patience_s
                    for line in lines:
                        text, token = without_token(line)
                        record = parse_record(text)
                        # An unbounded feed may have nothing new to send, so an unchanged token counts as progress
                        # there.
                        if not until or record.operation != "token" or token != self.token:
                            lost_s = None
                        if record.operation in MARKER_OPERATIONS:
                            self.token = token
                        yield record
                        self.token = token
                    if until and node is not None and lines and self.token == reached:
                        # No progress: switch to the leader, which has the end. A partitioned follower would take 20
                        # seconds to give up.
                        node, self._is_chosen = None, False
                        break
                    reached = self.token

    async def _read_stream(self, until: str, node: str | None) -> AsyncGenerator[list[bytes] | None, None]:
        """Yield the lines of one feed request in chunks, as they arrive.

        The response has the records that are immediately available, or a marker that there are none.

        Yield None when only part of a long line has arrived, to show that the stream is not silent.
        """
        begin = f"since={self.token}" if self.token else "snapshot=true"
        if until:
            begin += f"&until={until}"
        if self._with_definitions:
            begin += "&definitions=true"
        stream = self._client.stream(
            "GET",
            f"{self._path}/changes?{begin}",
            self._options,
            node=node,
            database=self._database,
            accept=NDJSON,
            silence_s=BATCH_TIMEOUT_S,
        )
        splitter = LineSplitter()
        async with aclosing(stream):
            async for piece in stream:
                lines = splitter.feed(piece)
                if not lines:
                    yield None
                    continue
                if not lines[-1].startswith(b'{"$error"'):
                    yield lines
                    continue
                # An error is the last line of a stream.
                yield lines[:-1]
                problem = orjson.loads(lines[-1])["$error"]
                raise error_of_problem(int(problem["status"]), problem)

    async def _get(self, path: str, options: CallOptions) -> Response:
        """Send a read to the database's leader first, because a lagging node would block until the deadline."""
        return await self._client.call("GET", path, options, database=self._database)

    async def _choose_node(self) -> str | None:
        """Return the node to read the feed from: a follower, to keep the load off the leader.

        If that node is lost, another node takes over.
        """
        if not self._is_chosen:
            cluster = await self._client.call("GET", "/v1/cluster", self._options)
            self._node, self._is_chosen = follower_of(cluster.json_object(), self._database), True
        return self._node

    async def end(self, known: Manifest | EndState | None = None) -> EndState:
        """Return the database's current state. Indexes are reused from `known` if the state has not changed."""
        end = await self._read_end_state(known)
        for _ in range(TTL_END_ATTEMPTS_MAX):
            if all(created_ms <= end.time_ms for _, _, created_ms in _ttl_indexes(end) - _ttl_indexes(known)):
                break
            # Safety: indexes are read after the state. In a restore, a TTL index that was created later would delete
            # documents of that state. So read a newer state.
            known, end = end, await self._read_end_state(end)
        return end

    async def _state(self, resource: str) -> tuple[Response, int]:
        """Return the response that lists the collections, and the time of its state.

        A slow request is repeated once, because its response may have schemas and indexes that are later than the
        request time, and no record shows such changes.
        """
        for _ in range(2):
            asked_ms = _now_ms()
            response = await self._get(f"{self._path}/{resource}", self._options_of_end)
            answered_ms = _now_ms()
            if answered_ms - asked_ms <= SECOND_MS:
                return response, _time_of(response, asked_ms)
        # Only a quick response shows whether this machine's clock agrees with the cluster's. `/livez` waits for no
        # other node.
        quick = await self._get("/livez", self._options)
        return response, _time_of(quick, answered_ms) - (answered_ms - asked_ms)

    async def _read_end_state(self, known: Manifest | EndState | None, resource: str = "collections") -> EndState:
        response, time_ms = await self._state(resource)
        positions = await self.positions_of(response)
        found = orjson.loads(response.body)["collections"]
        state, digests = response.fields["Raftdoc-Index"], [(info["id"], info["digest"]) for info in found]
        if known is not None and (known.layout_positions, [(each.id, each.digest) for each in known.collections]) == (
            positions,
            digests,
        ):
            return EndState(state, positions, time_ms, known.collections, self._changes, self._origin)
        if resource != "inventory":
            # Only the inventory has the indexes of the same state. It is long, so it is not read while nothing changes.
            return await self._read_end_state(known, "inventory")
        stored = [_stored_collection(info, info["indexes"]) for info in found]
        # No record reports the creation of a collection, so advance the time to cover the newest one.
        created = [each.created_ms for each in stored]
        time_ms = max(time_ms, min(max(created, default=0), _date_of(response)))
        shared = CollectionInterner(() if known is None else known.collections)
        collections = shared.intern(stored)
        return EndState(state, positions, time_ms, collections, self._changes, self._origin)

    async def positions_of(self, response: Response) -> dict[str, int]:
        """Return the last position of each shard in the state that a response was read from.

        Raises:
            InvalidRequest: with the code `database_replaced`, if the response is from another database than earlier
                ones.
        """
        await self._learn_shards()
        state, origin = response.fields["Raftdoc-Index"], self._origin
        groups = indexes_of_documents(state).keys()
        if self._crosses_splits and not groups <= self._shards.keys():
            await self._learn_shards(is_doubted=True)
        if not groups <= self._shards.keys() or not (origin == self._origin or is_split_since(origin, self._origin)):
            detail = f"another database has taken the name {self._database}, or it was split: begin again"
            raise InvalidRequest(detail, code=REPLACED)
        return _positions_in(state, self._shards)

    async def _learn_shards(self, *, is_doubted: bool = False) -> None:
        if self._shards and not is_doubted:
            return
        info = await self._fetch_complete_info()
        parts = [part["group"] for part in info.get("parts", ())]
        self._created_ms, self.placement = info["created_ms"], info.get("placement")
        self._origin = f"{info['group']}:{self._created_ms}" + (f":{info['layout']}" if "layout" in info else "")
        self.quota, changes = info.get("quota"), info.get("changes")
        # Without `always`, the change log was enabled on demand by readers, who will enable it again.
        kept = changes if changes and changes["always"] else {}
        self._changes = {name: kept[name] for name in ("keep", "old", "history") if name in kept} or None
        self._shards = _shards_of([info["group"], *parts])

    async def _fetch_complete_info(self) -> dict[str, Any]:
        """Return the database's info, retrying until it includes the change log settings.

        A node omits `changes` if fetching them takes more than a second, and a restore would then lose them.
        """
        node = None
        for attempt in range(INFO_ATTEMPTS_MAX):
            response = await self._client.call("GET", self._path, self._options, database=self._database, node=node)
            info = response.json_object()
            if "changes" in info:
                return info
            # This node may be unable to reach the database's leader, so try the replicas in turn.
            if replicas := info.get("replicas"):
                node = replicas[attempt % len(replicas)]
        # Continue without the settings, because backing up the documents matters more.
        print_error(f"{self._database} is too slow to report the settings of its change log: they are left out")
        return info

    async def cluster_id(self) -> str:
        return (await self._client.call("GET", "/v1/cluster", self._options)).member("cluster_id", str)

    async def fetch_collection(self, name: str) -> StoredCollection | None:
        """Return a collection as it is now, or None if it does not exist."""
        with missing_is_answer("collection_not_found"):
            response = await self._get(f"{self._path}/collections/{encode_path_segment(name)}", self._options)
            return _stored_collection(response.json_object(), await self._indexes(name))
        return None

    async def options_of(self, collection: str) -> dict[str, Any]:
        """Return the options of the collection that has this name at the feed's position, or {} if it is gone."""
        with missing_is_answer("collection_not_found"):
            response = await self._get(f"{self._path}/collections/{encode_path_segment(collection)}", self._options)
            return response.member("options", dict)
        return await self._options_of_renamed(collection)

    async def _options_of_renamed(self, collection: str) -> dict[str, Any]:
        """Return the options of a collection that has lost its name since the feed's position, or {} if dropped."""
        # Try the end that the reader is heading for first: the collection may exist then, and be dropped by now.
        if (end := self._end) is not None:
            options = {each.name: each.options for each in end.collections}
            if (found := await self._trace_options(collection, options, end.state, end.positions)) is not None:
                return found
        response = await self._get(f"{self._path}/collections", self._options_of_end)
        options = {each["name"]: each["options"] for each in response.member("collections", list)}
        state, positions = response.fields["Raftdoc-Index"], await self.positions_of(response)
        return await self._trace_options(collection, options, state, positions) or {}

    async def _trace_options(
        self, collection: str, options: dict[str, dict[str, Any]], state: str, positions: dict[str, int]
    ) -> dict[str, Any] | None:
        """Read ahead in the feed to find a collection's name in a later state, whose collections have `options`.

        Return its options, {} if it is dropped before that state, or None if the state does not list it.
        """
        decider = PRIMARY_SHARD if PRIMARY_SHARD in positions else UNSHARDED_SHARD
        # Most options can be set later. Skip the search if no collection has one that must be set at creation.
        if not any(map(select_creation_time_options, options.values())):
            return None
        async with aclosing(self._records_ahead(state)) as records:
            async for record in records:
                if record.operation == "end" or (record.shard == decider and record.position >= positions[decider]):
                    break
                if record.collection == collection and record.operation == "drop":
                    return {}
                if record.collection == collection and record.operation == "rename":
                    collection = record.to
        return options.get(collection)

    async def _records_ahead(self, until: str) -> AsyncGenerator[Record, None]:
        """Yield the records after this reader's token, ending with an `end` at or after the state `until`."""
        ahead = BackupReader(self._client, self._database, token=self.token)
        if not self._has_documents:
            # The feed rejects `until` while it is still sending its initial snapshot.
            async with aclosing(ahead.records(patience_s=PAUSE_S)) as records:
                async for record in records:
                    yield record
                    if record.operation == "ready":
                        break
        # Without `until`, a feed whose shards are busy never reports the position of the primary shard.
        async with aclosing(ahead.records(until=until)) as records:
            async for record in records:
                yield record

    async def _indexes(self, collection: str) -> list[dict[str, object]]:
        """Return the cluster's description of the indexes of a collection."""
        path = f"{self._path}/collections/{encode_path_segment(collection)}/indexes"
        response = await self._get(path, self._options)
        indexes: list[dict[str, object]] = orjson.loads(response.body)["indexes"]
        return indexes
