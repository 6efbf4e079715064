"""The table that maps each kind of RPC to its handlers.

To add an RPC, declare its `RpcKind` (see `rpcs`), add an entry here, and call `dispatcher.dispatch(KIND, ...)`.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from raftdoc.cluster.diagnostics.nodes import DIAGNOSE
from raftdoc.database import rpcs
from raftdoc.database.changes.rpcs import DRAIN, FEED_BASELINE, FOLLOW, FOLLOW_ALIGNED
from raftdoc.database.changes.versions import VERSIONS
from raftdoc.database.components import DatabaseComponents
from raftdoc.database.quotas.rpcs import GROUP_SIZE, REPORT_TRAFFIC
from raftdoc.database.reads.past import OLD_DOCUMENTS
from raftdoc.database.resharding.rpcs import EXPORT, INVENTORY, MOVING_COUNT, RECORDS_PAGE, STORED_BYTES, SURVEY
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER, FIND_CLAIM, SEARCH_SHARD
from raftdoc.database.waits import rpcs as wait_rpcs
from raftdoc.routing.dispatcher import Handler, RpcHandlers
from raftdoc.routing.requests import Request, ShardRoute
from raftdoc.routing.rpc.encoding import RpcKind


def build_rpc_handlers(the: DatabaseComponents) -> dict[RpcKind[Any], RpcHandlers]:
    """Return the handlers of every RPC: the one for a single group, then the one for a sharded database, if any."""

    metadata = the.metadata

    def operation_handler(get_update: Handler) -> Handler:
        """An index build is looked up in the same way with and without shards. An update is not."""
        return lambda request, database, id: (the.indexes.get_operation if id.startswith("index-") else get_update)(
            request, database, id
        )

    def with_route(query: Handler) -> Handler:
        def handle(request: Request, database: str, route: ShardRoute, *arguments: Any) -> Any:
            return query(request._replace(route=route), database, *arguments)

        return handle

    def lookup_handlers(look_up: Handler) -> RpcHandlers:
        return RpcHandlers(look_up, for_peer=partial(the.reads.run_under_lease, look_up))

    return {
        # On a database, sharded or not
        rpcs.GET: RpcHandlers(the.reads.get_here, the.sharded.get, for_peer=the.reads.get),
        rpcs.QUERY: RpcHandlers(the.results.query_here, the.sharded_queries.run, the.results.query_for_peer),
        CHANGE_BY_FILTER: RpcHandlers(the.updates.change, the.single_updates.change),
        FOLLOW: RpcHandlers(the.feeds.follow, the.sharded_feeds.follow, lack_of=the.feeds.staleness_reason),
        rpcs.CHANGE_LOG_INFO: RpcHandlers(metadata.get_change_log_info_here, metadata.get_change_log_info),
        rpcs.COLLECTION: RpcHandlers(metadata.get_collection_here, metadata.get_collection),
        rpcs.COLLECTIONS: RpcHandlers(metadata.list_collections_here, metadata.list_collections),
        rpcs.LAST_CHANGES: RpcHandlers(metadata.get_last_changes_here),
        rpcs.INDEXES: RpcHandlers(the.indexes.list, metadata.list_indexes),
        rpcs.CURRENT_INVENTORIES: RpcHandlers(metadata.read_inventories_here, metadata.read_inventories),
        rpcs.CHECKSUMS: RpcHandlers(metadata.compute_checksums_here, metadata.compute_checksums),
        rpcs.REQUEST_STATUS: RpcHandlers(the.statuses.get, the.single_updates.get_status),
        rpcs.OPERATION_PROGRESS: RpcHandlers(
            operation_handler(the.statuses.get_operation), operation_handler(the.sharded.get_operation)
        ),
        # On the primary shard
        rpcs.UNPROPAGATED_COLLECTIONS: RpcHandlers(the.primary.get_unpropagated_here),
        rpcs.ARCHIVED_REQUEST_STATUS: RpcHandlers(the.statuses.get_archived),
        rpcs.ARE_COLLECTIONS_IN_SYNC: RpcHandlers(the.sharded_feeds.are_collections_in_sync_here),
        rpcs.TRANSACTION_DECISIONS: RpcHandlers(the.transaction_janitor.get_decisions_here),
        rpcs.FIND_COMMITS: RpcHandlers(the.clock_snapshots.find_commits_here),
        rpcs.TAKE_SNAPSHOT: RpcHandlers(the.snapshots.take_here),
        # On one shard, or on the only group of a database
        rpcs.SHARD_QUERY: RpcHandlers(
            with_route(the.results.query_here), for_peer=with_route(the.results.query_for_peer)
        ),
        rpcs.QUERY_SHARES: RpcHandlers(the.sharded_queries.run_shares_here),
        rpcs.GET_MANY: RpcHandlers(the.reads.get_many_here),
        rpcs.PROBE_IDS: lookup_handlers(the.reads.probe_ids_here),
        rpcs.LOOK_UP_BINDINGS: lookup_handlers(the.reads.look_up_bindings_here),
        rpcs.ARE_READS_OUTDATED: RpcHandlers(the.precommit_checks.is_any_outdated_here),
        rpcs.UNIQUE_KEY_HOLDERS: RpcHandlers(the.precommit_checks.find_key_holders_here),
        rpcs.ARE_UNCLAIMED: RpcHandlers(the.precommit_checks.are_unclaimed_here),
        rpcs.DOCUMENT_SIZES: RpcHandlers(the.document_sizes.measure_here),
        rpcs.GROUP_STATE: RpcHandlers(the.history.get_state_here),
        rpcs.SHARD_STATE: RpcHandlers(the.history.get_shard_state_here),
        rpcs.INDEX_AT_TIME: RpcHandlers(the.history.find_index_at_time_here),
        rpcs.FEED_START_AT_TIME: RpcHandlers(the.history.find_feed_start_here),
        rpcs.FIND_CUTS: RpcHandlers(the.clock_snapshots.find_cuts_here),
        rpcs.KEEP_STATE: RpcHandlers(the.clock_snapshots.keep_state_here),
        rpcs.HOLD_WRITES: RpcHandlers(the.snapshots.holds.hold),
        rpcs.PIN_STATE: RpcHandlers(the.snapshots.holds.pin),
        rpcs.RELEASE_PINS: RpcHandlers(the.snapshots.holds.release_pins),
        GROUP_SIZE: RpcHandlers(the.size_quotas.get_group_size),
        rpcs.WAIT_FOR_UNLOCK: RpcHandlers(the.transaction_janitor.wait_for_unlock_here),
        FIND_CLAIM: lookup_handlers(the.sharded_search.find_claim_here),
        SEARCH_SHARD: RpcHandlers(the.sharded_search.search_here),
        wait_rpcs.RESERVE_DOCUMENTS: RpcHandlers(the.previous_release_waits.reserve),
        wait_rpcs.RELEASE_DOCUMENTS: RpcHandlers(the.previous_release_waits.release),
        # On a group that takes part in a split, or that a split has retired
        SURVEY: RpcHandlers(the.group_reports.survey),
        MOVING_COUNT: RpcHandlers(the.group_reports.count_moving_documents),
        INVENTORY: RpcHandlers(the.group_reports.get_inventory),
        EXPORT: RpcHandlers(the.group_reports.export_step),
        STORED_BYTES: RpcHandlers(the.group_reports.get_stored_bytes),
        RECORDS_PAGE: RpcHandlers(the.group_reports.read_records_page),
        rpcs.RETIRED_REQUEST_STATUS: RpcHandlers(the.statuses.get),
        rpcs.RETIRED_FEED_START_AT_TIME: RpcHandlers(the.history.find_retired_feed_start_here),
        rpcs.FEED_END_AT_TIME: RpcHandlers(the.history.find_feed_end_here),
        FOLLOW_ALIGNED: RpcHandlers(the.keyed_feeds.follow_aligned_here, lack_of=the.feeds.staleness_reason),
        FEED_BASELINE: RpcHandlers(the.keyed_feeds.read_baseline_here),
        rpcs.HISTORY_START: RpcHandlers(the.history.find_history_start_here),
        OLD_DOCUMENTS: RpcHandlers(the.queries.past.read_page_here),
        VERSIONS: RpcHandlers(the.versions.read_here),
        DRAIN: RpcHandlers(partial(the.feeds.follow, drains=True)),
        # On a node
        rpcs.RESULT_PAGE: RpcHandlers(the.results.read_page_here),
        rpcs.CLOSE_RESULT: RpcHandlers(the.results.close_here),
        wait_rpcs.TAKE_HOLD: RpcHandlers(the.wait_tables.take_for_peer),
        wait_rpcs.RELEASE_HOLDS: RpcHandlers(the.wait_tables.release_for_peer),
        wait_rpcs.ARE_OWNERS_WRITING: RpcHandlers(the.waits.is_any_writing),
        wait_rpcs.TAKE_TURN: RpcHandlers(the.turns.take_here),
        wait_rpcs.RELEASE_TURN: RpcHandlers(the.turns.release_here),
        wait_rpcs.TAKE_WRITE_INTENTS: RpcHandlers(the.previous_release_waits.take_write_intents),
        REPORT_TRAFFIC: RpcHandlers(the.traffic.receive_report),
        DIAGNOSE: RpcHandlers(the.diagnostics.nodes.diagnose_locally),
    }
