"""One run: start the cluster, inject faults, heal, and collect the data into a directory."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from jepsen_lite.clients import Client, SharedClientState, sleep_until_next_arrival
from jepsen_lite.clock import Clock
from jepsen_lite.cluster import Cluster, NotReady
from jepsen_lite.collect import (
    inspect_data_directory,
    look_up_idempotency_keys,
    wait_for_convergence,
    wait_for_placement,
)
from jepsen_lite.exchange import DATABASE_PATH, Reply, Request, send
from jepsen_lite.faults.chores import run_command
from jepsen_lite.faults.disk_library import Disk, LibraryBuildError, build_library
from jepsen_lite.faults.disks import POWER_LOSS_SYNC_DELAY_MS, PowerLoss
from jepsen_lite.faults.fault import FaultContext
from jepsen_lite.faults.regions import REPLICA_COUNTS
from jepsen_lite.faults.registry import FAULTS
from jepsen_lite.links import LinkProxies
from jepsen_lite.logs import read_logs
from jepsen_lite.month import Month
from jepsen_lite.nemesis import SOAK_FAULT_TIMING, Nemesis, choose_fault_timing
from jepsen_lite.observer import LeaderObserver
from jepsen_lite.options import Options, write_options
from jepsen_lite.probes import Prober, build_probes
from jepsen_lite.quorum import QuorumWatch
from jepsen_lite.resources import MONTH_SETTINGS, SOAK_SETTINGS, SOAK_SPLIT_INTERVAL_S, ResourceSampler
from jepsen_lite.workloads.registry import WORKLOAD_SETTINGS, WORKLOADS
from jepsen_lite.workloads.workload import ClusterNotRecovered, Workload, send_with_retries
from raftdoc.simulation.history import HistoryRecorder, write_history

SETTINGS = {"log-segment-bytes": "1MiB", "disk-reserve-bytes": "8MiB", "drain-timeout-ms": "3s"}
PROBE_TIMEOUT_S = 3.0


async def run(options: Options, directory: Path) -> None:
    """Perform a run. Errors are written to `run.json`, for `judge` to evaluate."""
    directory.mkdir(parents=True)
    write_options(directory, options)
    await _Run(options, directory).execute()


class _Run:
    def __init__(self, options: Options, directory: Path) -> None:
        self._options = options
        self._directory = directory
        self._random = Random(options.seed)
        self._clock = Clock()
        self._recorder = HistoryRecorder()
        self._links = LinkProxies(Random(self._random.random()))
        self._faults = [FAULTS[name]() for name in options.nemesis]
        self._skipped = {one.name: why for one in self._faults if (why := one.unavailable_reason())}
        self._faults = [one for one in self._faults if one.name not in self._skipped]
        replicas = {"replicas": str(options.replicas)}
        settings = {
            **SETTINGS,
            **replicas,
            **(MONTH_SETTINGS if options.days else SOAK_SETTINGS if options.is_soak else {}),
            **{name: value for one in options.workloads for name, value in WORKLOAD_SETTINGS.get(one, {}).items()},
            **{name: value for one in self._faults for name, value in one.settings.items()},
        }
        self._cluster = Cluster(directory, options.nodes, self._links, settings, options.cores, options.regions)
        self._shared = SharedClientState(
            self._recorder,
            self._clock,
            options.clients,
            self._cluster.credentials,
            mongo_url=self._cluster.mongo_url,
            password=self._cluster.password,
            has_upgrade="upgrade" in options.nemesis,
            has_splits="splits" in options.nemesis,
            urls=[node.url for node in self._cluster.nodes.values()],
            backup_folder=directory / "application-backups",
            run_command=partial(run_command, self._cluster),
        )
        self._sampler = ResourceSampler(self._cluster, self._clock, lambda: len(self._shared.exchanges))
        self._month = Month(self._cluster, self._clock, options.days, options.seconds) if options.days else None
        self._prepare_faults()
        self._observer = LeaderObserver(self._cluster, self._clock)
        self._quorum = QuorumWatch(self._cluster, self._links, self._observer, self._clock)
        self._probes = build_probes(options.parts) if options.nemesis else []
        replica_counts = (options.replicas, *(REPLICA_COUNTS if "placements" in options.nemesis else ()))
        side_of = partial(self._quorum.serving_side, replica_count=min(replica_counts))
        self._prober = Prober(self._probes, self._probe, side_of, self._cluster.starved_s, self._clock)
        self._workloads: list[Workload] = [WORKLOADS[name]() for name in options.workloads]
        self._clients: list[Client] = []
        self._troubles: list[str] = []
        self._findings: list[str] = []
        self._found: dict[str, Any] = {"skipped": self._skipped}

    def _prepare_faults(self) -> None:
        """Set up the preloaded libraries and clock files that the faults need."""
        for fault in self._faults:
            fault.configure_cluster(self._cluster)
        if not any(fault.has_disk_library for fault in self._faults):
            return
        place = self._directory / "disks"
        place.mkdir()
        try:
            library = build_library(place)
        except LibraryBuildError as error:
            self._skipped |= {fault.name: str(error) for fault in self._faults if fault.has_disk_library}
            self._faults = [fault for fault in self._faults if not fault.has_disk_library]
            return
        for node in self._cluster.founders:
            disk = Disk(library, place, node, self._cluster.data_directory(node))
            self._cluster.disks[node] = disk
            self._cluster.nodes[node].preload(disk.library)
            self._cluster.nodes[node].environment |= disk.environment
            if any(isinstance(fault, PowerLoss) for fault in self._faults):
                disk.set_switch("records", 1)
                disk.set_baseline("sync_delay_ms", POWER_LOSS_SYNC_DELAY_MS)

    async def execute(self) -> None:
        watching = [asyncio.create_task(self._clock.track_starvation())]
        try:
            await self._cluster.open()
            if self._options.is_locked:
                await self._cluster.enable_authentication()
            await self._set_up_clients_and_database()
            watching += [asyncio.create_task(self._observer.run()), asyncio.create_task(self._quorum.run())]
            await self._run_workload_with_faults()
            await self._collect_final_state()
        except (ClusterNotRecovered, NotReady) as error:
            self._troubles.append(str(error))
        finally:
            for task in watching:
                task.cancel()
            await asyncio.wait(watching)
            self._record_task_errors(watching)
            await self._shut_down_and_save()

    async def _set_up_clients_and_database(self) -> None:
        """Create the clients, the database, and what the workload needs."""
        has_links = any(fault.has_client_links for fault in self._faults)
        for number in range(self._options.clients):
            ports = {
                node: await self._open_client_port(f"c{number}", node, has_links) for node in self._cluster.founders
            }
            self._clients.append(Client(number, ports, self._shared, Random(self._random.random())))
        options: dict[str, Any] = {"parts": self._options.parts} if self._options.parts > 1 else {}
        if regions := self._options.regions:
            options["placement"] = {"replicas": self._options.replicas, "leader_region": regions[0]}
        answer = await send_with_retries(self._clients[0], Request("PUT", DATABASE_PATH, options))
        if answer.outcome != "ok":
            raise ClusterNotRecovered(f"no database: {answer}")
        for workload, (first, *_) in self._workloads_with_clients():
            await workload.prepare(first)
        if self._month is not None:
            await self._month.prepare(self._clients[0])
        for probe in self._probes:
            await send_with_retries(self._clients[0], probe)

    async def _probe(self, request: Request, node: str) -> Reply:
        """Send a request directly to a node, bypassing the clients' proxies."""
        return await send(self._cluster.nodes[node].http_port, node, request, PROBE_TIMEOUT_S, self._shared.credentials)

    def _workloads_with_clients(self) -> Iterator[tuple[Workload, list[Client]]]:
        """Yield each workload with its clients."""
        for at, workload in enumerate(self._workloads):
            yield workload, [one for one in self._clients if self._options.workload_index_of(one.number) == at]

    async def _open_client_port(self, client: str, node: str, has_links: bool) -> int:
        port = self._cluster.nodes[node].http_port
        if has_links:
            port = await self._links.open(client, node, port)
        return port

    async def _run_workload_with_faults(self) -> None:
        """Run the clients and the nemesis for the duration of the run, then heal."""
        names = [f"c{one.number}" for one in self._clients]
        cluster, random = self._cluster, Random(self._random.random())
        world = FaultContext(
            cluster, self._links, self._observer, random, names, cluster.disks, findings=self._findings
        )
        if self._options.is_soak:
            # A restart would hide a leak of memory or descriptors.
            world.spared = frozenset(cluster.founders[:1])
            world.split_interval_s = SOAK_SPLIT_INTERVAL_S
        nemesis = Nemesis(world, self._recorder, self._clock, Random(self._random.random()), self._prober.is_waiting)
        rhythm = SOAK_FAULT_TIMING if self._options.is_soak else choose_fault_timing(self._options.seconds)
        breaking = asyncio.create_task(nemesis.run(self._faults, rhythm, has_packages=self._options.has_packages))
        stop = asyncio.Event()
        working = [
            asyncio.create_task(self._run_client(workload, client, stop))
            for workload, clients in self._workloads_with_clients()
            for client in clients
        ]
        probing = [asyncio.create_task(self._prober.run(node, nemesis.active_faults)) for node in cluster.founders]
        timed = [breaking, asyncio.create_task(self._sampler.run())]
        aging = None if self._month is None else asyncio.create_task(self._month.run(nemesis.active_faults))
        await self._wait_until_finished({*timed, *working, *probing})
        if aging is not None:
            # Faults and backups postpone the jumps of the clock, so the last days may need more time.
            await asyncio.wait([aging], timeout=self._options.seconds)
            timed.append(aging)
        for task in timed:
            task.cancel()
        await asyncio.wait(timed)
        await nemesis.hold_until_nodes_serve(rhythm)
        for task in probing:
            task.cancel()
        await asyncio.wait(probing)
        await nemesis.heal()
        await nemesis.wait_for_restarts()
        stop.set()
        await asyncio.wait(working)
        self._record_task_errors({*timed, *working, *probing})
        await self._heal(world)

    async def _wait_until_finished(self, tasks: set[asyncio.Task[None]]) -> None:
        """Wait for the duration of the run, or until a task fails. Starved time does not count."""
        end_s = self._clock.unstarved_elapsed_s() + self._options.seconds
        while (left_s := end_s - self._clock.unstarved_elapsed_s()) > 0:
            done, _ = await asyncio.wait(tasks, timeout=left_s, return_when="FIRST_EXCEPTION")
            if done:
                return

    def _record_task_errors(self, tasks: Iterable[asyncio.Task[None]]) -> None:
        """Record the errors of finished tasks, because a run with a broken harness proves nothing."""
        for task in tasks:
            if task.cancelled():
                continue
            error = task.exception()
            if error is not None:
                self._troubles.append(f"the harness raised {error!r}")

    async def _run_client(self, workload: Workload, client: Client, stop: asyncio.Event) -> None:
        rate = self._options.rate / self._options.clients
        while not stop.is_set():
            await (workload.step(client) if self._month is None else self._month.step(workload, client))
            await sleep_until_next_arrival(client.random, rate)

    async def _heal(self, world: FaultContext) -> None:
        """Restart or resume every founding node, and record how often each fault was noticed."""
        for node in self._cluster.founders:
            self._cluster.resume(node)
            self._cluster.start(node)
        try:
            await self._cluster.wait_ready(self._cluster.founders)
        except NotReady as error:
            self._troubles.append(f"after healing: {error}")
        self._found["seen"] = {fault.name: await fault.count_observed_effects(world) for fault in self._faults}
        self._found["links"] = dict(self._links.counts)

    async def _collect_final_state(self) -> None:
        """Collect everything that the checkers need from a healed cluster."""
        if self._troubles:
            return
        if self._options.regions and (errors := await wait_for_placement(self._clients[0], self._cluster, self._clock)):
            self._findings.append(f"the placement is not reached after healing: {errors}")
        await self._commit_final_writes()
        finals = [await workload.finish(first) for workload, (first, *_) in self._workloads_with_clients()]
        self._found["final"] = finals if len(finals) > 1 else finals[0]
        requests: dict[str, Any] = {}
        for at, (workload, clients) in enumerate(self._workloads_with_clients()):
            if workload.is_resolved:
                own = [event for event in self._recorder.events if self._options.workload_index_of(event.process) == at]
                requests |= await look_up_idempotency_keys(clients, own)
        self._write_json("requests.json", requests)
        missing = await wait_for_convergence(self._cluster, self._clock)
        if missing:
            self._troubles.append(f"replicas do not converge: {missing}")
        self._found["sockets"] = {node: self._cluster.count_sockets(node) for node in self._cluster.running_nodes()}
        self._found["metrics"] = {
            node: (await self._cluster.send_request(node, "/metrics"))[1] for node in self._cluster.running_nodes()
        }
        if self._month is not None:
            await self._month.check_effects()

    async def _commit_final_writes(self) -> None:
        """Commit a final write in every group, by creating a collection in all shards.

        Any earlier write that was still in flight in a group is then either committed too, or lost for good.

        Otherwise a write with an unknown outcome could be committed after the last read, or after the replicas were
        compared.
        """
        answer = await send_with_retries(self._clients[0], Request("PUT", f"{DATABASE_PATH}/collections/sealed", {}))
        if answer.outcome != "ok":
            raise ClusterNotRecovered(f"no last write: {answer}")

    async def _shut_down_and_save(self) -> None:
        """Stop the nodes, inspect their directories, and write all result files."""
        ended_before = [exit_._asdict() for exit_ in self._cluster.exits]
        for node in self._cluster.nodes:
            self._cluster.resume(node)
        await asyncio.gather(*(self._cluster.stop(node) for node in self._cluster.nodes))
        await self._links.close()
        await self._cluster.close()
        self._found["inspected"] = {
            node: await asyncio.to_thread(inspect_data_directory, self._cluster.data_directory(node))
            for node in self._members_to_check()
        }
        logs = {
            node: await asyncio.to_thread(read_logs, self._cluster.data_directory(node))
            for node in self._members_to_check()
        }
        self._found["exits"] = ended_before + [one._asdict() for one in self._cluster.exits[len(ended_before) :]]
        self._found["troubles"] = self._troubles
        self._found["findings"] = self._findings
        self._found["starved_s"] = self._clock.starved_s
        write_history(self._directory / "history.jsonl", self._recorder.events)
        self._write_json("roles.json", self._observer.changes)
        self._write_json("quorum.json", self._quorum.spans)
        self._write_json("waits.json", [wait._asdict() for wait in self._prober.waits])
        self._write_json("resources.json", [sample._asdict() for sample in self._sampler.samples])
        self._write_json("exchanges.json", self._shared.exchanges)
        self._write_json("run.json", self._found)
        (self._directory / "logs.json").write_text(json.dumps(logs) + "\n")

    def _members_to_check(self) -> Sequence[str]:
        return [
            one
            for one in self._cluster.member_ids(self._cluster.founders)
            if self._cluster.data_directory(one).exists()
        ]

    def _write_json(self, name: str, value: Any) -> None:
        (self._directory / name).write_text(json.dumps(value, indent=1) + "\n")


def delete_run_data(directory: Path) -> None:
    """Delete a successful run's data directories, and the undo logs kept for power loss faults."""
    for name in ("data", "application-backups", "month"):
        shutil.rmtree(directory / name, ignore_errors=True)
    for path in directory.glob("disks/*.undo"):
        path.unlink()
