"""The history of one document: its changes with their authors, newest first.

The change log is indexed by document, so a page never examines the changes of other documents. The versions can be in
any group that has stored the document, including old shards that resharding has replaced. All groups are queried,
because a miss costs only one seek. The results are merged by revision: a document's revision keeps increasing when the
document moves to another group, so no clock is needed.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any, Final, NamedTuple

from raftdoc.auth.permissions import can_read_all
from raftdoc.cluster.services import NodeServices
from raftdoc.database.changes.batches import EXAMINED_BYTES_MAX, EXAMINED_COUNT_MAX, UNBOUNDED
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.reads.documents import DocumentReads, find_hidden_name
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.document import encode_json
from raftdoc.document.differences import compare_fields
from raftdoc.document.pieces import decode_json
from raftdoc.errors import Conflict, IsView, Resharded
from raftdoc.ids import REVISION_ORDINAL_BITS, GroupId
from raftdoc.limits import MIB
from raftdoc.node.replica import Replica
from raftdoc.query.context import QueryBudget
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.routing.rpc.encoding import RpcKind, passthrough
from raftdoc.statemachine.changes.log import LoggedChange, decode_transaction_tag
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.commands.authors import Author
from raftdoc.statemachine.operation_time import operation_time_to_ms

PAGE_BYTES: Final = MIB
"""A page ends as soon as its versions reach this total size, so the last version may exceed the limit."""


class VersionQuery(NamedTuple):
    collection: str
    id_key: bytes
    row_filter: bytes
    """The caller's row filter as JSON, or `null`. Only the versions that match it are returned."""
    limit: int
    collection_id: int = 0
    """The collection's id, or 0 until the primary shard has looked it up. Changes are found by this id instead of by
    name, so that those from before a rename are included.
    """


class Version(NamedTuple):
    revision: int
    position: int
    text: bytes
    """The version as JSON. Empty for a placeholder, which only records how far the search got among changes that the
    caller may not see.
    """
    collection: str
    """The name that the collection had at the time of the change."""


class GroupVersions(NamedTuple):
    versions: Sequence[Version]
    is_complete: bool
    collection_id: int
    first_history: int
    """The position in the group's change log at which history was turned on, or 0 if history is off."""
    layout: int
    """A number that increases each time the database is resharded. Only the primary shard's value is used."""


class VersionPage(NamedTuple):
    versions: list[bytes]
    before: dict[GroupId, int] | None
    """For each group, the log position before which the next page starts. None if this is the last page."""


VERSIONS: Final[RpcKind[GroupVersions]] = RpcKind(
    "versions",
    passthrough,
    lambda value: GroupVersions([*map(Version._make, value[0])], *value[1:]),
    decode_arguments=lambda arguments: (VersionQuery(*arguments[0]), *arguments[1:]),
)


class DocumentHistory:
    def __init__(self, services: NodeServices, reads: DocumentReads, queries: QueryRunner) -> None:
        self._placements = services.placements
        self._dispatcher = services.dispatcher
        self._retries = services.retries
        self._router = services.router
        self._reads = reads
        self._queries = queries

    async def read_page(
        self, request: Request, database: str, query: VersionQuery, before: Mapping[GroupId, int]
    ) -> VersionPage:
        """Return the next versions of a document. `before` is from the previous page, or empty.

        Raises:
            Conflict: the database keeps no history.
            NotFound: the database or the collection does not exist.
            IsView: the collection is a view.
        """
        return await self._retries.run(self._read_page, request, database, query, before)

    async def _read_page(
        self, request: Request, database: str, query: VersionQuery, before: Mapping[GroupId, int]
    ) -> VersionPage:
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)

        async def read(group: GroupId) -> GroupVersions:
            is_retired = group != record.group and group not in record.parts
            # A retired group is an old shard that resharding has replaced. Query it with a separate request, so that
            # its log index is not added to the token that the client sends with later reads.
            sender = request.subrequest() if is_retired else request
            arguments = query, before.get(group, UNBOUNDED), is_retired
            return await self._dispatcher.dispatch_to_group(group, VERSIONS, sender, database, *arguments)

        primary = await read(record.group)
        if primary.layout > record.layout:
            raise Resharded
        if not primary.first_history:
            raise build_no_history_error(database)
        query, shards = query._replace(collection_id=primary.collection_id), [*record.parts]
        for layout in record.resharding.layouts:
            # Each layout is a set of old shards that resharding has replaced. Skip a layout that was replaced before
            # history was last turned on: the document's history would have a gap between the versions in those shards
            # and the newer versions.
            if not layout.is_forgotten and entry_end_position(layout.ends[0]) > primary.first_history:
                shards += layout.parts
        pages = dict(zip([record.group, *shards], [primary, *await fan_out(map(read, shards))], strict=True))

        def may_read(name: str) -> bool:
            # Safety: to see versions from before a rename, the caller needs the right to read the collection's old
            # name. Rights on the new name must not reveal data that was removed before the rename.
            return name == query.collection or can_read_all(request, database, name)

        return _merge_pages(pages, before, query.limit, may_read)

    async def read_here(
        self, request: Request, database: str, query: VersionQuery, before: int, is_retired: bool
    ) -> GroupVersions:
        """Return a page of the document's versions from this node's replica, older than the log position `before`."""
        assert request.shard is not None, database
        replica: Replica = await (
            self._router.read_barrier(request.shard, request.deadline_ns)
            if is_retired
            else self._reads.read_barrier(request, database)
        )
        machine = database_machine(replica)
        if not query.collection_id:
            if machine.is_view(query.collection):
                raise IsView.for_name(query.collection)
            query = query._replace(collection_id=machine.collection(query.collection).id)
        first_history = 0 if (log := machine.change_log) is None else log.first_history
        empty = GroupVersions((), True, query.collection_id, first_history, machine.split_participation.layout)
        if (view := machine.changes.change_view()) is None:
            return empty
        first = find_hidden_name(request, database, replica).position + 1
        changes = view.scan_versions(query.collection_id, query.id_key, first, before, reverse=True)
        span = None if machine.shard_role is None else machine.shard_role.span
        with view, closing(changes):
            steps = _describe_versions(changes, query, empty, None if span is None else span.lo)
            return await self._queries.run_steps(steps, QueryBudget(on_loop=False), request.deadline_ns)


def build_no_history_error(database: str) -> Conflict:
    return Conflict(f"the database {database} keeps no history: set changes.history to true")


def _describe_versions(
    changes: Iterator[LoggedChange], query: VersionQuery, empty: GroupVersions, first_hash: int | None
) -> Iterator[GroupVersions | None]:
    """Build one group's page of versions. Yield None after each change so that the caller can pause, then the page."""
    scope = FeedScope(FeedScopeParameters(filter=decode_json(query.row_filter)))
    versions, page_bytes, examined_bytes = list[Version](), 0, 0
    for count, change in enumerate(changes):
        # When a document moves between shards, both shards log the change. Report only the destination's record.
        operation = None if change.move and not change.is_arrival else scope.operation_of(change)
        if operation is not None and (len(versions) == query.limit or page_bytes >= PAGE_BYTES):
            yield empty._replace(versions=versions, is_complete=False)
            return
        text = b"" if operation is None else _describe_change(change, operation, first_hash)
        page_bytes, examined_bytes = page_bytes + len(text), examined_bytes + change.byte_count
        is_spent = count >= EXAMINED_COUNT_MAX or examined_bytes >= EXAMINED_BYTES_MAX
        if text or is_spent:
            versions.append(Version(change.revision, change.position, text, change.collection))
        yield empty._replace(versions=versions, is_complete=False) if is_spent else None
    yield empty._replace(versions=versions)


def describe_write(
    first_hash: int | None, position: int, time_ms: int, author: Author, atomic_command: int | None, over_groups: bytes
) -> dict[str, Any]:
    """Return the `id`, `time_ms` and `atomic` fields that describe the write which made a change.

    `first_hash` identifies the shard that logged the change: it is the start of that shard's hash range. It is None for
    the primary shard and for an unsharded database.
    """
    transaction, commit_time = decode_transaction_tag(over_groups)
    if author.is_per_document:
        transaction, atomic_command = b"", None
    place = position if atomic_command is None else f"{position >> REVISION_ORDINAL_BITS}.{atomic_command}"
    return {
        # The id includes the time, because an old shard and the shard that replaced it can have the same `first_hash`
        # and the same log positions.
        "id": transaction.hex() or f"{'home' if first_hash is None else first_hash}:{time_ms}:{place}",
        "time_ms": operation_time_to_ms(commit_time) or time_ms,
        "atomic": bool(transaction) or atomic_command is not None,
    }


def _describe_change(change: LoggedChange, operation: str, first_hash: int | None) -> bytes:
    # Safety: omit a version that the reader's row filter hides. The operation `enter` means that the filter hides the
    # old version, and `leave` means that it hides the new version.
    old = None if operation == "enter" else change.old
    new = None if operation == "leave" else change.document
    author = Author(*change.author or ())
    write = describe_write(
        first_hash, change.position, change.time_ms, author, change.atomic_command, change.over_groups
    )
    # Report the write's commit time, not the time at which this shard logged the change, which is later for a
    # cross-shard transaction. A read of a past state sees the change from the commit time on.
    fields = {"op": operation, "time_ms": write["time_ms"], "user": author.user, "label": author.label}
    fields |= {"expired": author.is_expiry, "write": write}
    if old is not None and new is not None:
        fields["difference"] = [*compare_fields(decode_json(old), decode_json(new))]
    text = encode_json({name: value for name, value in fields.items() if value or name == "difference"})[:-1]
    if new is None:
        return b'%b,"previous":%b}' % (text, old or b"null")
    return b'%b,"etag":"\\"%x\\"","document":%b}' % (text, change.revision, new)


def _merge_pages(
    pages: Mapping[GroupId, GroupVersions], before: Mapping[GroupId, int], limit: int, may_read: Callable[[str], bool]
) -> VersionPage:
    runs = [[(version, group) for version in page.versions] for group, page in pages.items()]
    texts, reached, byte_count = list[bytes](), dict(before), 0
    for version, group in heapq.merge(*runs, key=lambda pair: pair[0].revision, reverse=True):
        if len(texts) == limit or byte_count >= PAGE_BYTES:
            return VersionPage(texts, reached)
        if version.text and may_read(version.collection):
            texts.append(version.text)
            byte_count += len(version.text)
        reached[group] = version.position
        if not pages[group].is_complete and version is pages[group].versions[-1]:
            # End the page here: this group's next version is not fetched yet, and may be newer than the remaining
            # versions of the other groups.
            return VersionPage(texts, reached)
    return VersionPage(texts, None)
