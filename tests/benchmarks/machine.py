"""Manage the local servers of a comparison: binaries, ports, data folders and CPU time. Linux only."""

from __future__ import annotations

import argparse
import os
import select
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

LOOPBACK: Final = "127.0.0.1"
START_S_MAX: Final = 120
POLL_S: Final = 0.1
LOG_END_BYTES: Final = 2000


class ComparisonFailed(Exception):
    """A program is missing, or a system failed a request. The message has the details."""


class Machine(ExitStack):
    """Starts servers on loopback with temporary data. On exit, the context stops them and deletes the data."""

    def __init__(self, first_port: int) -> None:
        super().__init__()
        self._first_port = first_port
        self._taken: set[int] = set()
        self._servers: dict[int, tuple[object, Path]] = {}
        """The program and log file of each server, keyed by a pidfd that becomes readable when the server exits."""
        self._restarts: dict[int, Callable[[], int]] = {}

    def folder(self) -> Path:
        return Path(self.enter_context(tempfile.TemporaryDirectory(prefix="raftdoc-comparison-")))

    def port(self, offsets: Collection[int] = (0,)) -> int:
        """Reserve a free port at each of `offsets` from a base port, and return the base port."""
        first = self._first_port
        while any(first + offset in self._taken or not _is_free(first + offset) for offset in offsets):
            first += 1
        self._taken.update(first + offset for offset in offsets)
        return first

    def start(self, command: Sequence[object], ending: signal.Signals, **options: Any) -> int:
        """Start a server and return its process id. `ending` is the signal that stops it; `options` go to `Popen`."""
        log = self.folder() / "log"
        with log.open("wb") as output:
            # A separate session shields the server from Ctrl-C, so that servers stop in reverse order of starting.
            process = subprocess.Popen(
                list(map(str, command)), stdout=output, stderr=output, start_new_session=True, **options
            )
        self.callback(process.wait)
        self.callback(process.send_signal, ending)
        descriptor = os.pidfd_open(process.pid)
        self.callback(os.close, descriptor)
        self._servers[descriptor] = command[0], log
        self.callback(self._servers.pop, descriptor, None)

        def restart() -> int:
            del self._servers[descriptor]
            process.kill()
            process.wait()
            return self.start(command, ending, **options)

        self._restarts[process.pid] = restart
        return process.pid

    def crash_and_restart(self, process_id: int) -> int:
        """Kill a server with SIGKILL, start its command again, and return the new process id."""
        return self._restarts.pop(process_id)()

    def wait_until(self, what: str, holds: Callable[[], object]) -> None:
        """Poll until `holds` returns true.

        Raises:
            ComparisonFailed: a server exited, or the wait timed out.
        """
        deadline_s = time.monotonic() + START_S_MAX
        while not holds():
            if time.monotonic() > deadline_s:
                raise ComparisonFailed(f"waited for {START_S_MAX} s in vain until {what}")
            self.watch(POLL_S)

    def watch(self, seconds: float) -> None:
        """Sleep for `seconds` while monitoring the servers.

        Raises:
            ComparisonFailed: a server exited.
        """
        ended, _, _ = select.select(self._servers, (), (), seconds)
        if ended:
            name, log = self._servers[ended[0]]
            raise ComparisonFailed(f"{name} has ended:\n{log.read_bytes()[-LOG_END_BYTES:].decode(errors='replace')}")


def find_program(name: str) -> str:
    """Return the path of a program.

    Raises:
        ComparisonFailed: it is not installed.
    """
    found = shutil.which(name)
    if found is None:
        raise ComparisonFailed(f"{name} is not installed, or not in PATH: see docs/internals/benchmarking.md")
    return found


def output_of(command: Sequence[object], **options: Any) -> str:
    """Run a program to completion and return its stdout. `options` go to `Popen`.

    Raises:
        ComparisonFailed: its exit code is not 0.
    """
    words = list(map(str, command))
    done = subprocess.run(words, capture_output=True, text=True, check=False, **options)
    if done.returncode:
        raise ComparisonFailed(f"{' '.join(words)} has ended with code {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def is_listening(port: int) -> bool:
    with socket.socket() as caller:
        return caller.connect_ex((LOOPBACK, port)) == 0


def processor_s(process_ids: Collection[int]) -> float:
    """Return the total CPU time in seconds of these processes and their running children."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:
            continue  # The process has exited.
        if int(stat.parent.name) in process_ids or int(fields[1]) in process_ids:
            ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def exact_cpu_s(process_id: int) -> float:
    """Return the CPU time of all threads of one process, to the nanosecond."""
    # This is the clock that `clock_getcpuclockid` returns.
    return time.clock_gettime(~process_id << 3 | 2)


def summarize(figures: Collection[float]) -> dict[str, float]:
    """Return the median and the range of some figures. Unlike a mean, the median does not follow one outlier."""
    return {"median": statistics.median(figures), "min": min(figures), "max": max(figures)}


def describe_spread(spread: dict[str, float]) -> str:
    """Format a result of `summarize`."""
    return "median {median:.2f} ({min:.2f} to {max:.2f})".format(**spread)


def argument_parser(description: str | None, document_count: int | None = 100_000) -> argparse.ArgumentParser:
    """Return a parser with the flags of all comparisons. If `document_count` is None, it has no `--documents`."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    if document_count is not None:
        parser.add_argument("--documents", type=int, default=document_count, help="(%(default)s)")
    parser.add_argument("--port", type=int, default=19300, help="servers take free ports from this one on (19300)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the figures to this file")
    return parser


def parse_numbers(text: str) -> list[int]:
    """Return the numbers in a flag such as `1,64,256`."""
    return [int(part) for part in text.split(",")]


def run(compare: Callable[[Machine, argparse.Namespace], None], parser: argparse.ArgumentParser) -> None:
    """Run a comparison from the command line, and always stop its servers afterwards."""
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        with Machine(arguments.port) as machine:
            compare(machine, arguments)
    except ComparisonFailed as error:
        sys.exit(str(error))


def _is_free(port: int) -> bool:
    with socket.socket() as listener:
        try:
            listener.bind((LOOPBACK, port))
        except OSError:
            return False
    return True
