"""Registry of workload factories by name. Each run creates a new instance."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from jepsen_lite.workloads.application import workload as application
from jepsen_lite.workloads.catalog import CreateDropWorkload
from jepsen_lite.workloads.change_feed import ChangeFeedWorkload
from jepsen_lite.workloads.driver_lists import DriverSerializableWorkload, DriverSnapshotWorkload
from jepsen_lite.workloads.duplicates import DuplicatesWorkload
from jepsen_lite.workloads.elements import CounterWorkload, SetWorkload, UniqueIdsWorkload
from jepsen_lite.workloads.expiry import ExpiryWorkload
from jepsen_lite.workloads.filtered_writes import FilteredWritesWorkload
from jepsen_lite.workloads.index_scan import IndexScanWorkload
from jepsen_lite.workloads.large_writes import LARGE_LOG_SETTINGS, LargeWritesWorkload
from jepsen_lite.workloads.ordering import CausalReverseWorkload, LongForkWorkload
from jepsen_lite.workloads.outputs import OutWorkload
from jepsen_lite.workloads.queries import QueriesWorkload
from jepsen_lite.workloads.queue import QueueWorkload
from jepsen_lite.workloads.read_only import ReadOnlyWorkload
from jepsen_lite.workloads.register import RegisterWorkload
from jepsen_lite.workloads.searches import SearchesWorkload
from jepsen_lite.workloads.service import AvailabilityWorkload, MembershipWorkload
from jepsen_lite.workloads.sessions import SessionsWorkload
from jepsen_lite.workloads.shard_keys import ShardKeysWorkload
from jepsen_lite.workloads.tickets import TicketsWorkload
from jepsen_lite.workloads.transactions import (
    FORCE_COLUMNAR_SETTINGS,
    BankSumsWorkload,
    BankWorkload,
    ListAppendWorkload,
)
from jepsen_lite.workloads.unique import UniqueWorkload
from jepsen_lite.workloads.workload import Workload

WORKLOADS: Final[dict[str, Callable[[], Workload]]] = {
    "register": RegisterWorkload,
    "set": SetWorkload,
    "counter": CounterWorkload,
    "duplicates": DuplicatesWorkload,
    "unique-ids": UniqueIdsWorkload,
    "queue": QueueWorkload,
    "long-fork": LongForkWorkload,
    "causal-reverse": CausalReverseWorkload,
    "sessions": SessionsWorkload,
    "index-scan": IndexScanWorkload,
    "queries": QueriesWorkload,
    "create-drop": CreateDropWorkload,
    "membership": MembershipWorkload,
    "availability": AvailabilityWorkload,
    "list-append": ListAppendWorkload,
    "read-only": ReadOnlyWorkload,
    "driver-snapshot": DriverSnapshotWorkload,
    "driver-serializable": DriverSerializableWorkload,
    "bank": BankWorkload,
    "bank-sums": BankSumsWorkload,
    "change-feed": ChangeFeedWorkload,
    "tickets": TicketsWorkload,
    "expiry": ExpiryWorkload,
    "large-writes": LargeWritesWorkload,
    "out": OutWorkload,
    "searches": SearchesWorkload,
    "unique": UniqueWorkload,
    "filtered-writes": FilteredWritesWorkload,
    "shard-keys": ShardKeysWorkload,
    "application": application.ApplicationWorkload,
}
WORKLOAD_SETTINGS: Final = {
    "large-writes": LARGE_LOG_SETTINGS,
    "bank-sums": FORCE_COLUMNAR_SETTINGS,
    "application": application.SETTINGS,
}
"""The node settings that each workload needs. A fault's settings override these."""
WORKLOAD_RATES: Final = {"application": application.OPERATIONS_PER_S}
"""The default operations per second of workloads that do not use the usual rate."""
BOUNDED_WORKLOADS: Final = frozenset(("application",))
"""The workloads whose stored data does not grow with the length of a run. Only they can run as a soak."""
