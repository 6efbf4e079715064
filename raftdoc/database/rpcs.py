"""The kinds of RPC, and how their arguments and results are encoded. `build_rpc_handlers` maps them to their handlers.

    kind                      arguments, after the database -> result
    GET                       collection, id -> the document, or None
    GET_MANY                  collection, id keys, a budget -> the documents that a shard has, until they exceed it
    QUERY                     collection, the read, max_time_ms -> documents or values
    SHARD_QUERY               the route to one shard, and the arguments of QUERY -> its result
    QUERY_SHARES              collection, the read, its distribution, the shards and their terms
                              -> the result of each shard
    RESULT_PAGE               a retained result, an offset, a page size -> its documents from that offset on
    CLOSE_RESULT              a retained result -> nothing
    COLLECTION ...            names and options -> descriptions of collections or indexes
    LAST_CHANGES              collections, ... -> the applied index, and since when each is unchanged: see `lookups`
    CURRENT_INVENTORIES       () -> the collections and indexes of each group, encoded
    CHECKSUMS                 () -> the checksum of each collection
    TRANSACTION_DECISIONS     transactions -> the decisions of the primary shard
    ARE_READS_OUTDATED        what a transaction has read, and when -> whether it has changed since
    ARE_UNCLAIMED             collection, unique values -> whether this shard, their home, has no claim for any
    WAIT_FOR_UNLOCK           a prepared transaction -> nothing, once the group has finished it
    DOCUMENT_SIZES            collection, id keys, a budget -> the sizes of the documents, until they exceed it
    GROUP_STATE               () -> the last entry of a group: see `history`
    SHARD_STATE               () -> the same, if it is a snapshot of that shard by itself
    INDEX_AT_TIME             an operation time -> the group's last entry as of that time
    HISTORY_START             an operation time to wait for -> the start of the group's history, and its layout
    FEED_START_AT_TIME        an operation time, the clock skew -> the entry after which a feed starts, and its epoch
    UNPROPAGATED_COLLECTIONS  () -> the collection changes that shards may still lack
    FIND_CUTS                 groups, a time on the cluster clock, ... -> their cuts: see `snapshots.by_clock`
    FIND_COMMITS              transactions -> those that the primary shard had committed as of a snapshot
    KEEP_STATE                an index -> nothing, once that state is cached
    TAKE_SNAPSHOT             () -> a consistent snapshot
    HOLD_WRITES, PIN_STATE    the name of a snapshot, ... -> see `snapshots`
    ARE_COLLECTIONS_IN_SYNC   () -> whether all shards were aligned, as of a snapshot
    RELEASE_PINS              the name of a snapshot, optionally a ticket -> nothing

A kind that carries the types of one package is declared in that package: in `database.updates.rpcs`,
`database.changes.rpcs` and `cluster.diagnostics.nodes`.

Writing documents by id is not an RPC: `Router` sends the command to the group's leader. A new kind, or a new encoding
of an existing one, needs a new cluster version (`raftdoc.levels`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.cluster.descriptions import OperationInfo
from raftdoc.database.descriptions import IndexStatus, RequestStatus, RetiredShardStatuses
from raftdoc.document.value import id_from_stored_value, id_to_json_value
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.plans.position_token import decode_position
from raftdoc.query.reads.answers import FindResult, ReadStats, ValuesResult
from raftdoc.query.reads.paging import PageBookmark, Paging
from raftdoc.query.reads.prepared import PreparedRead, prepare_read
from raftdoc.query.search_indexes.library import LeftOutCounts
from raftdoc.query.search_indexes.view import SearchIndexProgress
from raftdoc.query.sharded.share import ShardParams, ShardResponse, decode_shard_response
from raftdoc.query.sharded.split import decode_shard_request
from raftdoc.routing.requests import ConsistentSnapshot, PinnedSnapshotHolder, ShardRoute, SnapshotPin
from raftdoc.routing.rpc.encoding import (
    MsgpackValue,
    RpcKind,
    passthrough,
    tuples_to_lists,
)
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.indexes.records import IndexInfo
from raftdoc.statemachine.outcome import ChangesInfo, CollectionInfo, Outcome, StoredDocument
from raftdoc.statemachine.shards.service import Distribution

ShardQueryShare: TypeAlias = tuple[GroupId, int, ShardParams, Sequence[Any] | None]
"""One group's share of a query: the group, its shard number, its terms, and the pending writes that the query must see
there (`database.shards.pending.GroupPendingWrites`).
"""
UnpropagatedCollections: TypeAlias = tuple[Index, Sequence[tuple[str, commands.CollectionDescription | None]], int]
"""The collections whose definition in some shards may still differ from the primary shard's, together with the primary
shard's index as of which this holds.
"""


class Cut(NamedTuple):
    """The state of a group at some time: its log up to `last_index`.

    The group had this state from `since` to `until` on the cluster clock.
    """

    last_index: Index
    since: int
    until: int
    prepared: Sequence[bytes]
    """The cross-shard transactions that are prepared in that state."""
    node: NodeId
    """The node whose cluster clock measured these times."""
    changed_after: int | None
    """A lower bound on the commit time of the group's next change, or None if there is no next change yet."""


# Results ------------------------------------------------------------------------------------------


def _encode_query_result(answer: FindResult | ValuesResult) -> MsgpackValue:
    if isinstance(answer, ValuesResult):
        return answer.members, answer.stats
    after = None if answer.after is None else answer.after.encode()
    return answer.documents, after, answer.stats, *(() if answer.rest is None else (answer.rest,))


def _decode_query_result(value: MsgpackValue) -> FindResult | ValuesResult:
    if len(value) == 2:
        members, stats = value
        return ValuesResult(members, ReadStats(*stats))
    documents, after, stats, *rest = value
    position = None if after is None else decode_position(after)
    return FindResult(documents, position, ReadStats(*stats), PageBookmark(*rest[0]) if rest else None)


def _encode_index(status: IndexStatus) -> MsgpackValue:
    definition = status.info.definition
    own = definition.to_specification(), definition.id, definition.state, definition.multikey_paths
    derived = () if status.derived is None else (_encode_search_progress(status.derived),)
    return own, status.info[1:], status.operation, status.documents_total, *derived


def _decode_index(value: MsgpackValue) -> IndexStatus:
    (specification, id_, state, multikey_paths), info, operation, total, *derived = value
    definition = parse_index_definition(tuples_to_lists(specification))
    definition = definition._replace(id=id_, state=state, multikey_paths=multikey_paths)
    return IndexStatus(
        IndexInfo(definition, *info), operation, total, _decode_search_progress(derived[0]) if derived else None
    )


def _encode_search_progress(progress: SearchIndexProgress) -> MsgpackValue:
    counts = () if progress.left_out is None else (progress.left_out,)
    return progress.lag, progress.byte_count, progress.failure, *counts


def _decode_search_progress(value: MsgpackValue) -> SearchIndexProgress:
    lag, byte_count, failure, *counts = value
    return SearchIndexProgress(lag, byte_count, failure, LeftOutCounts(*counts[0]) if counts else None)


def _decode_collection(value: MsgpackValue) -> CollectionInfo:
    info = CollectionInfo(*value)
    return info._replace(options=tuples_to_lists(info.options))


def _decode_status(value: MsgpackValue) -> RequestStatus:
    key, outcome, *rest = value
    return RequestStatus(key, Outcome(*outcome), *rest)


def _decode_retired_statuses(value: MsgpackValue) -> RetiredShardStatuses:
    statuses, may_be_forgotten = value
    return RetiredShardStatuses({shard: _decode_status(status) for shard, status in statuses.items()}, may_be_forgotten)


# Arguments ----------------------------------------------------------------------------------------


def _encode_query(arguments: Sequence[Any]) -> MsgpackValue:
    collection, work, max_time_ms = arguments
    assert isinstance(work, PreparedRead), work
    return collection, work.value, max_time_ms, *(() if work.paging is None else (work.paging,))


def _decode_query(arguments: Sequence[Any]) -> Sequence[Any]:
    collection, value, max_time_ms, *paging = arguments
    prepared = prepare_read(value)
    return collection, prepared.with_paging(Paging(*paging[0])) if paging else prepared, max_time_ms


def _decode_shard_query(arguments: Sequence[Any]) -> Sequence[Any]:
    distribution, *rest = arguments[0]
    return ShardRoute(Distribution(*distribution), *rest), *_decode_query(arguments[1:])


def _encode_shares(arguments: Sequence[Any]) -> MsgpackValue:
    collection, shared, distribution, shares = arguments
    return collection, shared.value, distribution.encode(), shares


def _decode_shares(arguments: Sequence[Any]) -> Sequence[Any]:
    collection, shared, distribution, shares = arguments
    return collection, decode_shard_request(shared), Distribution(*distribution), shares


# Kinds --------------------------------------------------------------------------------------------

GET: Final[RpcKind[StoredDocument | None]] = RpcKind(
    "get",
    passthrough,
    lambda value: None if value is None else StoredDocument(*value),
    encode_arguments=lambda arguments: (arguments[0], id_to_json_value(arguments[1])),
    decode_arguments=lambda arguments: (arguments[0], id_from_stored_value(tuples_to_lists(arguments[1]))),
    has_routes=True,
)
GET_MANY: Final[RpcKind[list[StoredDocument | None]]] = RpcKind(
    "get_many", passthrough, lambda value: [each and StoredDocument(*each) for each in value]
)
LOOK_UP_BINDINGS: Final[RpcKind[tuple[Route, str | None]]] = RpcKind(
    "bindings", passthrough, lambda value: (Route(*value[0]), value[1])
)
PROBE_IDS: Final[RpcKind[tuple[Sequence[bool], int, int]]] = RpcKind("probe_ids", passthrough, passthrough)
QUERY: Final[RpcKind[Any]] = RpcKind(
    "query",
    _encode_query_result,
    _decode_query_result,
    encode_arguments=_encode_query,
    decode_arguments=_decode_query,
    has_lists=True,
    is_queued=True,
)
SHARD_QUERY: Final[RpcKind[Any]] = RpcKind(
    "shard_query",
    _encode_query_result,
    _decode_query_result,
    encode_arguments=lambda arguments: (arguments[0], *_encode_query(arguments[1:])),
    decode_arguments=_decode_shard_query,
    has_lists=True,
)
QUERY_SHARES: Final[RpcKind[Sequence[ShardResponse | None]]] = RpcKind(
    "shares",
    passthrough,
    lambda value: [None if answer is None else decode_shard_response(answer) for answer in value],
    encode_arguments=_encode_shares,
    decode_arguments=_decode_shares,
    has_lists=True,
)
RESULT_PAGE: Final[RpcKind[Any]] = RpcKind(
    "result_page", _encode_query_result, _decode_query_result, has_lists=True, is_of_node=True
)
CLOSE_RESULT: Final[RpcKind[None]] = RpcKind("close_result", passthrough, passthrough, is_of_node=True)
COLLECTIONS: Final[RpcKind[list[CollectionInfo]]] = RpcKind(
    "collections", passthrough, lambda value: [_decode_collection(info) for info in value]
)
COLLECTION: Final[RpcKind[CollectionInfo]] = RpcKind("collection", passthrough, _decode_collection)
LAST_CHANGES: Final[RpcKind[tuple[Index, Sequence[Index | None]]]] = RpcKind("last_changes", passthrough, passthrough)
CHANGE_LOG_INFO: Final[RpcKind[ChangesInfo]] = RpcKind(
    "changes", lambda info: info if info.history or info.hold else info[:-2], lambda value: ChangesInfo(*value)
)
"""The last two fields, `history` and `hold`, are sent only if one is set, because release 0.6.0 does not know them."""
INDEXES: Final[RpcKind[list[IndexStatus]]] = RpcKind(
    "indexes",
    lambda statuses: [_encode_index(status) for status in statuses],
    lambda value: [_decode_index(status) for status in value],
)
REQUEST_STATUS: Final[RpcKind[RequestStatus]] = RpcKind("request", tuple, _decode_status)
RETIRED_REQUEST_STATUS: Final[RpcKind[RequestStatus]] = RpcKind("earlier_request", tuple, _decode_status)
ARCHIVED_REQUEST_STATUS: Final[RpcKind[RetiredShardStatuses]] = RpcKind(
    "archived_request", passthrough, _decode_retired_statuses
)
OPERATION_PROGRESS: Final[RpcKind[OperationInfo]] = RpcKind(
    "operation", passthrough, lambda value: OperationInfo(*value)
)
UNPROPAGATED_COLLECTIONS: Final[RpcKind[UnpropagatedCollections]] = RpcKind(
    "unsettled", passthrough, lambda value: (Index(value[0]), value[1], value[2])
)
TRANSACTION_DECISIONS: Final[RpcKind[Sequence[int | None]]] = RpcKind("decisions", passthrough, passthrough)
GROUP_STATE: Final[RpcKind[tuple[Index, int, bool]]] = RpcKind("state", passthrough, passthrough)
SHARD_STATE: Final[RpcKind[Index | None]] = RpcKind("shard_state", passthrough, passthrough)
INDEX_AT_TIME: Final[RpcKind[Index]] = RpcKind("state_at", passthrough, passthrough)
HISTORY_START: Final[RpcKind[tuple[int | None, int]]] = RpcKind("history_start", passthrough, passthrough)
FEED_START_AT_TIME: Final[RpcKind[tuple[Index, int]]] = RpcKind("start_at", passthrough, passthrough)
RETIRED_FEED_START_AT_TIME: Final[RpcKind[tuple[Index, int]]] = RpcKind("earlier_start_at", passthrough, passthrough)
"""Like FEED_START_AT_TIME, but for a group of an earlier layout."""
FEED_END_AT_TIME: Final[RpcKind[Index]] = RpcKind("end_at", passthrough, passthrough)
"""Takes a time in milliseconds, and returns a log index that is after all writes committed by then.

Groups that a split has replaced still serve this RPC.
"""
ARE_READS_OUTDATED: Final[RpcKind[bool]] = RpcKind("outdated", passthrough, passthrough)
UNIQUE_KEY_HOLDERS: Final[RpcKind[Sequence[bytes | None]]] = RpcKind("holders", passthrough, passthrough)
ARE_UNCLAIMED: Final[RpcKind[bool]] = RpcKind("unclaimed", passthrough, passthrough)
DOCUMENT_SIZES: Final[RpcKind[Sequence[int]]] = RpcKind("document_sizes", passthrough, passthrough)
WAIT_FOR_UNLOCK: Final[RpcKind[None]] = RpcKind("wait_for_unlock", passthrough, passthrough)
FIND_CUTS: Final[RpcKind[Sequence[Cut | None]]] = RpcKind(
    "cuts", passthrough, lambda value: [each and Cut(*each) for each in value]
)
FIND_COMMITS: Final[RpcKind[Sequence[bytes]]] = RpcKind("commits", passthrough, passthrough)
KEEP_STATE: Final[RpcKind[None]] = RpcKind("keep_state", passthrough, passthrough)
TAKE_SNAPSHOT: Final[RpcKind[ConsistentSnapshot]] = RpcKind(
    "cut",
    passthrough,
    lambda value: ConsistentSnapshot(
        SnapshotPin(*value[0]), tuple([PinnedSnapshotHolder(*place) for place in value[1]])
    ),
)
HOLD_WRITES: Final[RpcKind[None]] = RpcKind("hold", passthrough, passthrough)
PIN_STATE: Final[RpcKind[PinnedSnapshotHolder]] = RpcKind(
    "pin", passthrough, lambda value: PinnedSnapshotHolder(*value)
)
RELEASE_PINS: Final[RpcKind[None]] = RpcKind("let_go", passthrough, passthrough)
ARE_COLLECTIONS_IN_SYNC: Final[RpcKind[bool]] = RpcKind("is_settled", passthrough, passthrough)
CURRENT_INVENTORIES: Final[RpcKind[list[bytes]]] = RpcKind("current_inventories", passthrough, list)
CHECKSUMS: Final[RpcKind[dict[str, str]]] = RpcKind("checksums", passthrough, passthrough)
