"""Runs `raftdoc` commands in processes that are forked from a server that has already imported raftdoc.

Imports are nine tenths of a node's start, and the tests start hundreds of nodes. A forked node is still a process of
its own, with real files, sockets and signals. But all of them share one seed of `hash()`, have more modules loaded than
they need, cannot use `multiprocessing`, and exit without finalizing the interpreter. So a test of start-up, imports or
memory use needs `subprocess`.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import wait
from pathlib import Path

from raftdoc.cli.main import main
from raftdoc.testing import LocalCluster

PRELOADED = (
    __name__,
    *(f"raftdoc.cli.{command}" for command in ("backup", "inspect", "serve")),
    "raftdoc.client.blocking",
    "raftdoc.gateway.server",
    "raftdoc.server.server",
    "raftdoc.storage.rocksdb",
    "uvloop",
)
"""None of these may start a thread when it is imported, as NumPy and Arrow do: threads do not survive a fork."""
PATIENT = {"election-timeout-ms": "3000"}
"""A node rejects writes when its disk stalls for half the election timeout, which can happen on a busy machine."""
QUICK_FAILOVER = {"election-timeout-ms": "1000"}
"""The settings for a test that kills a leader, and so must cope with elections anyway."""

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(list(PRELOADED))
_exit_code_lock = threading.Lock()
"""An exit code can be read from the fork server only once, and starting a process polls all the others."""


class ForkedCommand:
    """A running `raftdoc` command that appends its output to files. The methods are those of `subprocess.Popen`."""

    def __init__(self, arguments: Sequence[str], stdout: Path, stderr: Path | None = None) -> None:
        self.args = list(arguments)
        self.returncode: int | None = None
        outputs = stdout, stderr or stdout
        for path in outputs:
            path.touch()
        self._process = _context.Process(target=_run_in_child, args=(self.args, dict(os.environ), outputs), daemon=True)
        with _exit_code_lock:
            self._process.start()
        self.pid = self._process.pid

    def poll(self) -> int | None:
        with _exit_code_lock:
            self.returncode = self._process.exitcode
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        wait([self._process.sentinel], timeout)
        if self.poll() is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def send_signal(self, number: signal.Signals) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _run_in_child(arguments: list[str], environment: dict[str, str], outputs: tuple[Path, Path]) -> None:
    os.environ.clear()
    os.environ.update(environment)
    for descriptor, path in enumerate(outputs, start=1):
        with path.open("ab") as file:
            os.dup2(file.fileno(), descriptor)
    sys.argv = ["-m", *arguments]
    sys.exit(main())


def run_forked(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a `raftdoc` command without input, and return its exit code and output."""
    with tempfile.TemporaryDirectory() as folder:
        stdout, stderr = Path(folder, "stdout"), Path(folder, "stderr")
        command = ForkedCommand(arguments, stdout, stderr)
        try:
            return subprocess.CompletedProcess(command.args, command.wait(), stdout.read_text(), stderr.read_text())
        finally:
            command.kill()


class ForkedCluster(LocalCluster):
    """A `LocalCluster` of forked nodes, by default with a long election timeout."""

    def __init__(self, nodes: int = 3, *, settings: dict[str, str] | None = None) -> None:
        super().__init__(nodes, settings=PATIENT | (settings or {}))

    def _launch(self, node: str) -> None:
        command = self._build_command(node)
        self._processes[node] = ForkedCommand(command[command.index("serve") :], self._log_path(node))
