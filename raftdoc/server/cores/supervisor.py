"""The supervisor of a node with several cores. It serves no request, and holds no data.

    SIGTERM, SIGINT   every process drains and stops; at a second signal they are killed
    SIGHUP            every process reloads its certificates
    SIGUSR2           the processes are replaced one by one, by the release that is installed now

It restarts a process that exits or hangs. It stops the whole node if an error needs an operator.
"""

from __future__ import annotations

import asyncio
import json
import logging
import signal
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from raftdoc.ids import NodeId
from raftdoc.platform.child_processes import own_command
from raftdoc.platform.current import system
from raftdoc.platform.distributions import reject_mixed_versions
from raftdoc.server import systemd
from raftdoc.server.config import SettingsLayer
from raftdoc.server.cores import link, processes
from raftdoc.server.cores.link import ProcessReport, ProcessStartMessage, SupervisorUpdate
from raftdoc.server.cores.machine import auto_process_count
from raftdoc.server.cores.processes import ProcessSlot
from raftdoc.server.cores.restarts import RestartPolicy
from raftdoc.server.cores.shares import check_ports, format_mongo_uri
from raftdoc.server.crash import EXIT_BUG, EXIT_INTERRUPTED, reject_optimised_python, translate_bind_errors
from raftdoc.server.memory import default_memory_limit
from raftdoc.server.setting_values import Address
from raftdoc.server.settings import Settings
from raftdoc.storage.data_directory import has_had_log
from raftdoc.transport.acceptor import list_listen_addresses

log = logging.getLogger("raftdoc.server")

MISSED_REPORTS_UNREADY: Final = 5
MISSED_REPORTS_MAX: Final = 60
"""A process is killed after this many intervals without a report, since it would still get new connections.

Intervals are counted instead of timed, because the supervisor may have been paused together with the process.
"""


def supervise(settings: Settings, layers: Sequence[SettingsLayer]) -> int:
    """Run the processes of a node until a signal stops them; return the exit code.

    Raises:
        Fatal: the node cannot start. No process was started.
    """
    reject_optimised_python()
    reject_mixed_versions()
    memory_bytes = settings.memory_bytes_max or default_memory_limit()
    wanted_count = (
        auto_process_count(system.usable_cores(), memory_bytes) if settings.cores == "auto" else settings.cores
    )
    found = processes.discover_processes(settings.data)
    chosen = processes.choose_processes(settings.node, found, wanted_count, is_auto=settings.cores == "auto")
    check_ports(settings, chosen)
    _check_shared_port("http", settings.http)
    if (shared := settings.mongo_shared_address) is not None:
        _check_shared_port("mongo_shared_port", shared)
    return asyncio.run(Supervisor(settings, layers, chosen).run())


def _check_shared_port(setting: str, shared: Address) -> None:
    """Fail if the shared port is in use. The processes would share it with another node, and take half its clients."""
    # If DNS is down, the processes use the name's last known address, or report the error.
    with translate_bind_errors(setting, shared), suppress(socket.gaierror):
        family, address = list_listen_addresses(*shared)[0]
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)


@dataclass(slots=True)
class _ChildProcess:
    """The state of one process, across all its restarts."""

    process: ProcessSlot
    running: asyncio.subprocess.Process | None = None
    writer: asyncio.StreamWriter | None = None
    report: ProcessReport | None = None
    """The latest report, or None until the process has opened its data, which takes as long as its log recovery."""
    silent_looks: int = 0
    is_leaving: bool = False
    """True while the process is being replaced. Its last reports may still say that it is ready."""
    restarts: RestartPolicy = field(default_factory=RestartPolicy)

    @property
    def current_report(self) -> ProcessReport:
        """The latest report, or an empty one if that report may be stale."""
        is_stale = self.is_leaving or self.silent_looks >= MISSED_REPORTS_UNREADY
        return ProcessReport() if self.report is None or is_stale else self.report

    def send_signal(self, number: signal.Signals) -> None:
        if self.running is not None:
            with suppress(ProcessLookupError):
                self.running.send_signal(number)


class Supervisor:
    def __init__(self, settings: Settings, layers: Sequence[SettingsLayer], chosen: Sequence[ProcessSlot]) -> None:
        self._settings = settings
        self._layers = layers
        self._children = {process.node_id(settings.node): _ChildProcess(process) for process in chosen}
        self._process_count = len(chosen)
        self._news = SupervisorUpdate({}, [*self._children], is_stopping=False)
        self._outdated: list[NodeId] = []
        """The processes that are still to be replaced."""
        self._may_create = asyncio.Event()
        """Set once the first process has accepted the data directory, or the node is stopping."""
        self._stopping = asyncio.Event()
        self._was_ready = False
        self._signal_count = 0
        self._code = 0

    async def run(self) -> int:
        """Wait until all processes have exited. Return the exit code of the first permanent failure, or 0."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._on_stop_signal)
        loop.add_signal_handler(signal.SIGINT, self._on_stop_signal)
        loop.add_signal_handler(signal.SIGHUP, self._reload)
        loop.add_signal_handler(signal.SIGUSR2, self._start_rolling_restart)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_missed_reports())
            for id, child in self._children.items():
                tasks.create_task(self._keep_running(id, child))
        log.info("all processes have ended code=%d", self._code)
        return self._code

    # One process ------------------------------------------------------------------------------------

    async def _keep_running(self, id: NodeId, child: _ChildProcess) -> None:
        """Keep a process running until the node stops, or the cluster removes the process."""
        folder = child.process.data_folder(self._settings.data)
        if not child.process.is_first and not has_had_log(folder):
            # Wait for the first process to validate the settings. With wrong settings, this process would create its
            # folder for another node or cluster.
            await self._may_create.wait()
        while not self._stopping.is_set():
            began_s = time.monotonic()
            code = await self._run_once(id, child)
            if not child.process.is_first and processes.is_removed(folder):
                log.info("the cluster has removed a process process=%s", id)
                del self._children[id]
                self._process_reports()
                return
            pause_s = (
                None if self._stopping.is_set() else child.restarts.next_backoff_s(code, time.monotonic() - began_s)
            )
            if pause_s is None:
                self._stop_after_failure(id, code)
                return
            log.log(logging.WARNING if code else logging.INFO, "a process starts again process=%s code=%d", id, code)
            self._process_reports()
            await self._sleep_unless_stopping(pause_s)

    async def _run_once(self, id: NodeId, child: _ChildProcess) -> int:
        """Start a process, and relay its reports until it exits. Return its exit code, or its negated signal number."""
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                # Start a new session, so that Ctrl-C in a terminal reaches only the supervisor.
                running = await asyncio.create_subprocess_exec(
                    *own_command(), "serve", "--process", id, stdin=theirs.fileno(), start_new_session=True
                )
            except OSError as error:
                log.error("a process cannot be started process=%s reason=%s", id, error)
                ours.close()
                return EXIT_BUG
        log.info("process started process=%s pid=%d", id, running.pid)
        reader, writer = await asyncio.open_connection(sock=ours, limit=link.LINE_BYTES_MAX)
        writer.write(
            link.encode(ProcessStartMessage([*self._layers], *child.process, self._process_count))
            + link.encode(self._news)
        )
        child.running, child.writer = running, writer
        with suppress(ConnectionError):
            while (line := await reader.readline()).endswith(b"\n"):
                child.report, child.silent_looks = link.parse_report(json.loads(line)), 0
                if child.process.is_first:
                    self._may_create.set()
                self._process_reports()
        child.writer = child.report = None
        writer.close()
        code = await running.wait()
        child.running, child.silent_looks, child.is_leaving = None, 0, False
        return code

    def _stop_after_failure(self, id: NodeId, code: int) -> None:
        """Stop the node, because a process has exited and will not be restarted."""
        # Death by SIGTERM during shutdown is not a failure: a service manager may signal all processes, even one that
        # has no signal handler yet.
        if code not in (0, -signal.SIGTERM) or not self._stopping.is_set():
            log.error("a process has failed, and the node stops process=%s code=%d", id, code)
            self._code = self._code or (code if code > 0 else EXIT_BUG)
        self._stop()

    async def _watch_missed_reports(self) -> None:
        while not self._stopping.is_set():
            await self._sleep_unless_stopping(link.REPORT_INTERVAL_S)
            for id, child in self._children.items():
                child.silent_looks += child.report is not None
                if child.silent_looks == MISSED_REPORTS_MAX:
                    log.error("a process hangs, and is killed process=%s", id)
                    child.send_signal(signal.SIGKILL)
            self._process_reports()

    async def _sleep_unless_stopping(self, pause_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._stopping.wait()

    # All processes ----------------------------------------------------------------------------------

    def _process_reports(self) -> None:
        """Act on the latest reports, and send the new state to every process if it has changed."""
        self._restart_next_outdated()
        reports = self._reports()
        members = {id: report._asdict() for id, report in reports.items()}
        news = SupervisorUpdate(members, link.unready_processes(reports), self._stopping.is_set())
        if news == self._news:
            return
        self._news = news
        for child in self._children.values():
            if child.writer is not None and not child.writer.is_closing():
                child.writer.write(link.encode(news))
        if not (self._was_ready or news.unready or news.is_stopping):
            self._was_ready = True
            log.info("node is ready http=%s processes=%d", self._settings.http, len(self._children))
            if uri := format_mongo_uri(self._settings, [each.process for each in self._children.values()]):
                log.info("drivers use all processes with uri=%s", uri)
            systemd.notify(systemd.READY)

    def _reports(self) -> dict[str, ProcessReport]:
        return {id: child.current_report for id, child in self._children.items()}

    def _start_rolling_restart(self) -> None:
        log.info("the processes are replaced one by one")
        self._outdated = [*self._children]
        self._process_reports()

    def _restart_next_outdated(self) -> None:
        """Stop the next outdated process once all are ready. It is then restarted like any process that has exited."""
        if not self._outdated or self._stopping.is_set() or link.unready_processes(self._reports()):
            return
        child = self._children.get(self._outdated.pop())
        if child is not None:
            child.send_signal(signal.SIGTERM)
            child.is_leaving = True

    def _reload(self) -> None:
        for child in self._children.values():
            # A process that has not reported yet has no handler, and would be killed by this signal.
            if child.report is not None:
                child.send_signal(signal.SIGHUP)

    def _on_stop_signal(self) -> None:
        self._signal_count += 1
        if self._signal_count > 1:
            log.warning("a second signal: the node ends at once")
            self._code = EXIT_INTERRUPTED
            for child in self._children.values():
                child.send_signal(signal.SIGKILL)
        self._stop()

    def _stop(self) -> None:
        # Send no signal. A process that already got one from a service manager would treat it as the second signal, and
        # skip draining.
        if not self._stopping.is_set():
            systemd.notify(systemd.STOPPING)
        self._stopping.set()
        self._may_create.set()
        self._process_reports()
