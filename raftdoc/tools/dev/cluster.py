"""Starts, monitors and stops the node processes of `raftdoc dev`, and merges their logs."""

from __future__ import annotations

import asyncio
import http
import shlex
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import combinations
from typing import Final, NamedTuple

from raftdoc.client import control
from raftdoc.platform.current import system
from raftdoc.server.config import URL_VARIABLE
from raftdoc.server.settings import SETTINGS_BY_NAME
from raftdoc.tls.contexts import client_context
from raftdoc.tools.console import EXIT_FAILURE, print_error, program_command, show
from raftdoc.tools.dev.directory import DevDirectory, NodeDirectory

READY_TIMEOUT_S = 2.0
READY_POLL_S = 0.05
STOP_TIMEOUT_S = 20.0
LOG_CHUNK_BYTES = 1 << 16
LOG_LINE_BYTES_MAX = 1 << 20
LOG_LINE_START = b"time="
FIRST_REPORT_S: Final = 10.0
STUCK_S: Final = 60.0
"""Elections finish much sooner than this, even on a busy machine."""


class DevCluster:
    """Runs all nodes of a directory until a signal arrives, or until all of them have exited."""

    def __init__(self, directory: DevDirectory, default_url: str) -> None:
        """`default_url` is the URL that other commands use if they are given none."""
        self._default_url = default_url
        self._directory = directory
        self._tls = None if directory.ca is None else client_context(directory.ca)
        self._processes: dict[NodeDirectory, asyncio.subprocess.Process] = {}
        self._ended = asyncio.Event()
        """Set when a signal arrives, when a node exits before all are ready, or when all nodes have exited."""
        self._last_words: dict[str, str] = {}
        """Each node's last output line that is not a log line. If a node cannot start, this line says why."""
        self._failures: list[str] = []
        """The reasons why the cluster did not become ready. They are printed last, after the nodes' shutdown logs."""
        self._is_ready = False
        self._is_stopping = False
        self._signal_count = 0

    async def run(self) -> int:
        """Run the cluster. Return the exit code, which is 0 if a signal stopped a cluster that had become ready."""
        # The nodes are detached from the terminal, so this process must stop them when that is closed.
        system.on_stop_signal(self._on_stop_signal, include_hangup=True)
        try:
            async with asyncio.TaskGroup() as tasks:
                for node in self._directory.nodes:
                    self._processes[node] = process = await self._spawn(node)
                    tasks.create_task(self._follow(node, process))
                self._is_ready = await self._until_ready()
                if self._is_ready:
                    self._print_welcome(
                        is_locked=await asyncio.to_thread(_is_locked, self._directory.nodes[0], self._tls)
                    )
                    await self._ended.wait()
                await self._stop_all()
        finally:
            self._kill_all()
        print_error(*self._failures)
        return 0 if self._is_ready and self._signal_count else EXIT_FAILURE

    async def _spawn(self, node: NodeDirectory) -> asyncio.subprocess.Process:
        # Detach the node, so that Ctrl-C reaches only this process, which then stops the nodes in an orderly way.
        return await asyncio.create_subprocess_exec(
            *self._directory.command(node),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            **system.detached_process_options,
        )

    async def _follow(self, node: NodeDirectory, process: asyncio.subprocess.Process) -> None:
        """Forward a node's log lines until it exits. If the exit was unexpected, report it."""
        assert process.stdout is not None, node
        rest = b""
        while chunk := await process.stdout.read(LOG_CHUNK_BYTES):
            *lines, rest = (rest + chunk).split(b"\n")
            if len(rest) > LOG_LINE_BYTES_MAX:
                lines, rest = [*lines, rest], b""
            self._show(node.name, lines)
        self._show(node.name, [rest] if rest else [])
        code = await process.wait()
        if not self._is_stopping:
            self._report_end(node, process.pid, code)
            if not self._is_ready or not self._running_processes():
                self._ended.set()

    def _show(self, name: str, lines: list[bytes]) -> None:
        prefix = f"{name} | ".encode()
        sys.stderr.buffer.write(b"".join(prefix + line + b"\n" for line in lines))
        sys.stderr.buffer.flush()
        if words := [line for line in lines if line.strip() and not line.startswith(LOG_LINE_START)]:
            self._last_words[name] = words[-1].decode(errors="replace").removeprefix("raftdoc: ")

    def _report_end(self, node: NodeDirectory, pid: int, code: int) -> None:
        how = f"was ended by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
        if self._is_ready:
            by_hand = self._directory.shell_command(node)
            print_error(f"node {node.name} (pid {pid}) {how}; it is not started again. By hand:", by_hand)
        else:
            words = self._last_words.get(node.name)
            self._failures.append(
                f"node {node.name} {how} before all nodes were ready" + (f": {words}" if words else "")
            )

    def _running_processes(self) -> list[asyncio.subprocess.Process]:
        return [process for process in self._processes.values() if process.returncode is None]

    async def _until_ready(self) -> bool:
        """Wait until every node is ready and return True. Return False if a node exits first, or if progress stalls."""
        waiting = StartupWait(time.monotonic())
        while not self._ended.is_set():
            found = await asyncio.gather(*(_check_ready(node, self._tls) for node in self._directory.nodes))
            missing = [each for each in found if each is not None]
            if not missing:
                return True
            now_s = time.monotonic()
            if waiting.is_stuck(now_s, missing):
                lacks = ", ".join(map(str, missing))
                self._failures.append(
                    f"the nodes run, but nothing moves any more; their log lines may say why: {lacks}"
                )
                return False
            if news := waiting.progress_message(now_s):
                print_error(news)
            with suppress(TimeoutError):
                async with asyncio.timeout(READY_POLL_S):
                    await self._ended.wait()
        return False

    def _print_welcome(self, *, is_locked: bool) -> None:
        first, last = self._directory.nodes[0].url, self._directory.nodes[-1].url
        count = len(self._directory.nodes)
        ca = "" if self._directory.ca is None else shlex.quote(str(self._directory.ca))
        curl = "curl" + (f" --cacert {ca}" if ca else "") + (" -u USER" if is_locked else "")
        reached = f"--url {first}" + (f" --tls-ca {ca}" if ca else "")
        exports = [] if first == self._default_url else [f"  export {URL_VARIABLE}={first}"]
        exports += [f"  export {SETTINGS_BY_NAME['tls_ca'].environment_variable}={ca}"] if ca else []
        lines = (
            f"\n{count} node{'s are' if count > 1 else ' is'} ready, data in {self._directory.data}\n",
            *self._format_nodes(),
            *([f"\nThe cluster is locked. Log in:\n  {program_command()} login USER {reached}"] if is_locked else []),
            f"\nIn a browser:\n  {first}/ui/",
            *(["\nFor commands in another terminal:", *exports] if exports else []),
            *(
                []
                if self._directory.mongo_uri is None
                else [f"\nFor clients of MongoDB:\n  {self._directory.mongo_uri}"]
            ),
            "\nTry:",
            f"  {curl} -X PUT {first}/v1/dbs/shop",
            f"  {curl} -X PUT {first}/v1/dbs/shop/collections/orders/docs/42 --json '{{\"total\": 9.5}}'",
            f"  {curl} {last}/v1/dbs/shop/collections/orders/docs/42",
            "\nAdd a node, in another terminal" + (", and let one go:" if count > 1 else ":"),
            f"  {self._directory.join_command()}",
            *(
                [f"  {program_command()} cluster remove {self._directory.nodes[-1].name} {reached}"]
                if count > 1
                else []
            ),
            "\nCtrl-C stops all.",
        )
        show("\n".join(lines), flush=True)

    def _format_nodes(self) -> list[str]:
        nodes, layout = self._directory.nodes, self._directory.layout
        lines = [f"  {node.name}  {node.url}  pid {self._processes[node].pid}" for node in nodes]
        if layout is None:
            return lines
        lines = [f"{line}  region {layout.region_of(node.number)}" for line, node in zip(lines, nodes, strict=True)]
        pairs = combinations(self._directory.regions, 2)
        trips = [f"  {one} - {other}  {layout.round_trip_ms(one, other):g} ms" for one, other in pairs]
        return [*lines, "\nRound trips between the nodes of two regions:", *trips] if trips else lines

    def _on_stop_signal(self) -> None:
        self._signal_count += 1
        self._is_stopping = True
        self._ended.set()
        if self._signal_count > 1:
            self._kill_all()

    async def _stop_all(self) -> None:
        """Request every node to stop, wait, and kill those that have not stopped."""
        self._is_stopping = True
        living = self._running_processes()
        for process in living:
            system.request_stop(process.pid)
        if living:
            print_error(f"stopping {len(living)} nodes; again to stop at once")
            waits = [asyncio.ensure_future(process.wait()) for process in living]
            _, hanging = await asyncio.wait(waits, timeout=STOP_TIMEOUT_S)
            if hanging:
                print_error(f"{len(hanging)} nodes did not stop within {STOP_TIMEOUT_S:.0f} s and are killed")
        self._kill_all()

    def _kill_all(self) -> None:
        for process in self._running_processes():
            process.kill()


def _is_locked(node: NodeDirectory, tls: ssl.SSLContext | None) -> bool:
    """Return whether the cluster has users."""
    try:
        return control.call("GET", f"{node.url}/v1/me", tls=tls).status == http.HTTPStatus.UNAUTHORIZED
    except control.NodeUnreachable:
        return False  # the node has exited since it became ready, which is reported elsewhere


async def _check_ready(node: NodeDirectory, tls: ssl.SSLContext | None) -> NotReady | None:
    """Return why the node is not ready, or None if it is."""
    try:
        response = await asyncio.to_thread(
            control.call, "GET", f"{node.url}/readyz", timeout_s=READY_TIMEOUT_S, tls=tls
        )
    except control.NodeUnreachable:
        return NotReady(node.name, "")
    if response.status == http.HTTPStatus.OK:
        return None
    return NotReady(node.name, str(response.json().get("detail", response.status)))


class NotReady(NamedTuple):
    """Why a node is not ready."""

    node: str
    reason: str
    """The reason that the node reports, or an empty string if it does not respond yet."""

    def __str__(self) -> str:
        return f"{self.node} ({self.reason or 'starting'})"


class StartupWait:
    """Tracks the wait until all nodes are ready.

    There is no time limit while the state keeps changing or a node is still starting, because after a crash a node
    first replays the end of its log.
    """

    def __init__(self, now_s: float) -> None:
        self._started_s = now_s
        self._next_s = now_s + FIRST_REPORT_S
        self._changed_s = now_s
        self._missing: Sequence[NotReady] = ()

    def is_stuck(self, now_s: float, missing: Sequence[NotReady]) -> bool:
        """Return whether all nodes respond, but have reported the same reasons for not being ready for a long time."""
        if missing != self._missing or not all(each.reason for each in missing):
            self._changed_s = now_s
        self._missing = missing
        return now_s - self._changed_s >= STUCK_S

    def progress_message(self, now_s: float) -> str:
        """Return a progress line at doubling intervals, and an empty string in between."""
        if now_s < self._next_s:
            return ""
        elapsed_s = now_s - self._started_s
        self._next_s = now_s + elapsed_s
        return f"not ready after {elapsed_s:.0f} s: {', '.join(map(str, self._missing))}"
