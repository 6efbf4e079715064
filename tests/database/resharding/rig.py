"""The background work of splits on real state machines, without Raft or a network. A test can intercept every call."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import closing, nullcontext
from types import SimpleNamespace
from typing import Any, NamedTuple

from raftdoc.database.resharding.coordinator import SplitCoordinator
from raftdoc.database.resharding.retired_shards import RetiredShardCleaner
from raftdoc.database.resharding.rpcs import EXPORT, RECORDS_PAGE, SURVEY
from raftdoc.ids import CATALOG_GROUP
from raftdoc.levels import CLUSTER_VERSION_MAX
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.catalog.records import DatabaseRecord
from raftdoc.statemachine.commands.ops import Op, decode
from raftdoc.statemachine.outcome import Outcome
from raftdoc.telemetry.metrics import Registry
from tests.database.fake_services import fake_services
from tests.database.virtual_time import let_pass
from tests.statemachine.catalog.test_splits import SplitCatalog, begin_split_command
from tests.statemachine.histories import MachineRunner
from tests.statemachine.resharding.groups import put


class RecordedCall(NamedTuple):
    name: str
    """The op of a command, such as `FREEZE`, or the kind of an RPC, such as `open_export`."""
    group: int
    time_ms: int
    timeout_ms: int


class SplitHarness:
    """Acts as the node, the directory, the router and the dispatcher. Group 1 is the primary shard of `shop`."""

    def __init__(self) -> None:
        self.cluster_version, self.is_current, self.is_leader = CLUSTER_VERSION_MAX, True, True
        self.shop = SplitCatalog()
        self.catalog = self.shop.machine
        self.groups: dict[int, MachineRunner] = defaultdict(lambda: MachineRunner(level=self.cluster_version))
        self.groups[1].run_one(put("a"))
        self.clock, self.replicas, self.resharded = self, {CATALOG_GROUP: self}, {"shop"}
        self.log_time_ms = 1000
        self.latency_s = 0.001
        self.calls: list[RecordedCall] = []
        self.before: dict[str, Callable[[int], object]] = {}
        """Hooks by call name. A hook gets the group, runs before the call, and may raise an error."""
        self.after: dict[str, Callable[[int, Any], Any]] = {}
        """Hooks by RPC name. A hook gets the group and the result, and returns the result to deliver."""
        self.notes: list[str] = []
        """The split's status note in the catalog after each STEP_SPLIT."""
        self.tasks: list[asyncio.Task[None]] = []
        tasks: Any = SimpleNamespace(suppress_failure=lambda *_: nullcontext())
        self.services = fake_services(self, start_task=self._start_task, background_tasks=tasks, registry=Registry())
        self.coordinator = SplitCoordinator(self.services, self)
        self.retired = RetiredShardCleaner(self.services)

    def start_split(self) -> None:
        assert self.shop.run_one(begin_split_command(layout=self.shop.record.layout)).created
        self.coordinator.poll()

    async def wait_for_tasks(self) -> None:
        """Wait for all work that has started, and raise its errors."""
        tasks, self.tasks = self.tasks, []
        await asyncio.wait_for(asyncio.gather(*tasks), 200)

    async def split(self) -> None:
        self.start_split()
        await self.wait_for_tasks()

    def call_times_ms(self, name: str, group: int = 1) -> list[int]:
        return [call.time_ms for call in self.calls if call[:2] == (name, group)]

    def call_names(self, *groups: int) -> list[str]:
        return [call.name for call in self.calls if call.group in groups]

    def now_ns(self) -> int:
        return int((1000 + asyncio.get_running_loop().time()) * NS_PER_S)

    def time_lower_bound_ms(self) -> int:
        return self.log_time_ms

    def database_record(self, name: str) -> DatabaseRecord | None:
        return self.catalog.databases.get(name)

    def owning_database(self, group: int) -> DatabaseRecord | None:
        return self.catalog.owner_of(group)

    def internal_request(self, deadline_ns: int) -> Request:
        return Request(deadline_ns, RequestReport())

    async def split_if_needed(self, record: DatabaseRecord, deadline_ns: int) -> None:
        await self._simulate_call("grow", record.group, deadline_ns)

    def write_window_factor(self, group: int) -> int:
        return 1

    async def write(self, group: int, command: bytes, deadline_ns: int, *, has_key: bool) -> Outcome:
        assert has_key, "the router repeats a command with an unknown outcome only if that is declared safe"
        name = Op(decode(command).op).name
        await self._simulate_call(name, group, deadline_ns)
        if group != CATALOG_GROUP:
            outcome = self.groups[group].run_one(command, self.log_time_ms + group)
            return outcome._replace(entry_index=self.groups[group].machine.applied_index)
        outcome = self.shop.run_one(command)
        if name == "STEP_SPLIT":
            self.notes.append(self.shop.record.resharding.note)
        return outcome

    async def dispatch_to_group(self, group: int, kind: Any, request: Request, database: str, *arguments: Any) -> Any:
        await self._simulate_call(kind.name, group, request.deadline_ns)
        read = {SURVEY.name: self._survey, EXPORT.name: self._export, RECORDS_PAGE.name: self._page}.get(kind.name)
        result = read and read(self.groups[group].machine.splits, *arguments)
        return self.after[kind.name](group, result) if kind.name in self.after else result

    dispatch_to_leader = dispatch_to_group

    def _survey(self, reads: Any, has_shapes: bool, since: int) -> Any:
        return reads.survey_source(since).compute_survey(has_shapes)

    def _export(
        self, reads: Any, layout: int, since: Any, shard_count: int, is_scoped: bool, scan_factor: int, *placing: int
    ) -> Any:
        assert is_scoped
        if (export := reads.open_export(since.position)) is None:
            return None
        with closing(export):
            return export.read_step(since, shard_count, scan_factor, placing)

    def _page(self, reads: Any, cursor: bytes) -> Any:
        return reads.read_idempotency_page(cursor)

    async def _simulate_call(self, name: str, group: int, deadline_ns: int) -> None:
        now_ns = self.now_ns()
        self.calls.append(RecordedCall(name, group, now_ns // NS_PER_MS, round((deadline_ns - now_ns) / NS_PER_MS)))
        await let_pass(self.latency_s)
        if name in self.before:
            self.before[name](group)

    def _start_task(self, work: Any) -> None:
        self.tasks.append(asyncio.ensure_future(work))
