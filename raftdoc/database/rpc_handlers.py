"""The table that maps each kind of RPC to its handlers.

To add an RPC, declare its `RpcKind` (see `rpcs`), add an entry here, and call `dispatcher.dispatch(KIND, ...)`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from raftdoc.cluster.diagnostics.nodes import DIAGNOSE
from raftdoc.database import rpcs
from raftdoc.database.changes.rpcs import DRAIN, FOLLOW
from raftdoc.database.components import DatabaseComponents
from raftdoc.database.quotas.rpcs import GROUP_SIZE, REPORT_TRAFFIC
from raftdoc.database.resharding.rpcs import EXPORT, INVENTORY, MOVING_COUNT, RECORDS_PAGE, STORED_BYTES, SURVEY
from raftdoc.database.updates.rpcs import (
    ADMIT_HOLDER_COMMAND,
    CHANGE_BY_FILTER,
    RELEASE_DOCUMENTS,
    RESERVE_DOCUMENTS,
    SEARCH_SHARD,
)
from raftdoc.routing.dispatcher import RpcHandlers
from raftdoc.routing.rpc.encoding import RpcKind
from raftdoc.statemachine import commands


def build_rpc_handlers(the: DatabaseComponents) -> dict[RpcKind[Any], RpcHandlers]:
    """Return the handlers of every RPC: the one for a single group, then the one for a sharded database, if any."""

    def collection_write_handlers(kind: RpcKind[Any], make_command: Callable[..., bytes]) -> RpcHandlers:
        here = partial(the.collection_writes.write_here, make_command)
        return RpcHandlers(here, partial(the.sharded.write_collection, kind))

    return {
        # On a database, sharded or not
        rpcs.GET: RpcHandlers(the.reads.get_here, the.sharded.get, for_peer=the.reads.get),
        rpcs.QUERY: RpcHandlers(the.results.query_here, the.sharded_queries.run),
        CHANGE_BY_FILTER: RpcHandlers(the.updates.change, the.found_changes.change),
        FOLLOW: RpcHandlers(the.feeds.follow, the.sharded_feeds.follow, lack_of=the.feeds.staleness_reason),
        rpcs.CHANGE_LOG_INFO: RpcHandlers(the.change_settings.get_info_here, the.sharded.get_change_log_info),
        rpcs.COLLECTION: RpcHandlers(the.reads.get_collection, the.sharded.get_collection),
        rpcs.COLLECTIONS: RpcHandlers(the.sharded.list_collections_here, the.sharded.list_collections),
        rpcs.CREATE_COLLECTION: collection_write_handlers(rpcs.CREATE_COLLECTION, commands.create_collection),
        rpcs.SET_COLLECTION: collection_write_handlers(rpcs.SET_COLLECTION, commands.set_collection),
        rpcs.INDEXES: RpcHandlers(the.indexes.list, the.sharded.list_indexes),
        rpcs.CREATE_INDEX: RpcHandlers(the.indexes.create, the.sharded.create_index),
        rpcs.REQUEST_STATUS: RpcHandlers(the.statuses.get, the.found_changes.get_status),
        rpcs.OPERATION_PROGRESS: RpcHandlers(the.database_operations.get_here, the.sharded.get_operation),
        rpcs.CURRENT_INVENTORIES: RpcHandlers(the.inventories.read_here, the.inventories.read_over_shards),
        rpcs.CHECKSUMS: RpcHandlers(the.restores.local_checksums, the.restores.checksums_over_shards),
        # On the primary shard
        rpcs.UNPROPAGATED_COLLECTIONS: RpcHandlers(the.primary.get_unpropagated_here),
        rpcs.ARCHIVED_REQUEST_STATUS: RpcHandlers(the.statuses.get_archived),
        rpcs.ARE_COLLECTIONS_IN_SYNC: RpcHandlers(the.sharded_feeds.are_collections_in_sync_here),
        rpcs.TRANSACTION_DECISIONS: RpcHandlers(the.transaction_janitor.get_decisions_here),
        rpcs.TAKE_SNAPSHOT: RpcHandlers(the.snapshots.take_here),
        # On one shard, or on the only group of a database
        rpcs.QUERY_SHARES: RpcHandlers(the.sharded_queries.run_shares_here),
        rpcs.ARE_READS_OUTDATED: RpcHandlers(the.precommit_checks.is_any_outdated_here),
        rpcs.UNIQUE_KEY_HOLDERS: RpcHandlers(the.precommit_checks.find_key_holders_here),
        rpcs.DOCUMENT_SIZES: RpcHandlers(the.document_sizes.measure_here),
        rpcs.GROUP_STATE: RpcHandlers(the.history.get_state_here),
        rpcs.INDEX_AT_TIME: RpcHandlers(the.history.find_index_at_time_here),
        rpcs.FEED_START_AT_TIME: RpcHandlers(the.history.find_feed_start_here),
        rpcs.HOLD_WRITES: RpcHandlers(the.snapshots.holds.hold),
        rpcs.PIN_STATE: RpcHandlers(the.snapshots.holds.pin),
        rpcs.RELEASE_PINS: RpcHandlers(the.snapshots.holds.release_pins),
        GROUP_SIZE: RpcHandlers(the.size_quotas.get_group_size),
        SEARCH_SHARD: RpcHandlers(the.sharded_search.search_here),
        RESERVE_DOCUMENTS: RpcHandlers(the.document_holds.acquire),
        ADMIT_HOLDER_COMMAND: RpcHandlers(the.document_holds.admit_next_command),
        RELEASE_DOCUMENTS: RpcHandlers(the.document_holds.release),
        # On a group that takes part in a split, or that a split has retired
        SURVEY: RpcHandlers(the.group_reports.survey),
        MOVING_COUNT: RpcHandlers(the.group_reports.count_moving_documents),
        INVENTORY: RpcHandlers(the.group_reports.get_inventory),
        EXPORT: RpcHandlers(the.group_reports.export_step),
        STORED_BYTES: RpcHandlers(the.group_reports.get_stored_bytes),
        RECORDS_PAGE: RpcHandlers(the.group_reports.read_records_page),
        rpcs.RETIRED_REQUEST_STATUS: RpcHandlers(the.statuses.get),
        rpcs.RETIRED_FEED_START_AT_TIME: RpcHandlers(the.history.find_retired_feed_start_here),
        DRAIN: RpcHandlers(partial(the.feeds.follow, drains=True)),
        # On a node
        rpcs.RESULT_PAGE: RpcHandlers(the.results.read_page_here),
        rpcs.CLOSE_RESULT: RpcHandlers(the.results.close_here),
        rpcs.TAKE_WRITE_INTENTS: RpcHandlers(the.intents.acquire_here),
        rpcs.ARE_OWNERS_WRITING: RpcHandlers(the.intents.is_any_writing_here),
        REPORT_TRAFFIC: RpcHandlers(the.traffic.receive_report),
        DIAGNOSE: RpcHandlers(the.diagnostics.nodes.diagnose_locally),
    }
