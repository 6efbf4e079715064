"""Runs scenarios. Each one gets new hosts, and runs as a program on the client's host."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from traceback import print_exc
from typing import Final

import raftdoc
from jepsen_lite.network.hosts import HostsUnavailable, SimulatedHosts, create_hosts, require_tools
from jepsen_lite.network.nodes import CLIENT, HOSTS
from jepsen_lite.network.scenarios import SCENARIOS, TOOLS

TIMEOUT_S: Final = 240
IMPORT_PATH: Final = f"{Path(__file__).parents[2]}:{Path(raftdoc.__file__).parents[1]}"


def run_scenario(name: str) -> tuple[bool, str]:
    """Return whether a scenario holds, and what it saw.

    Raises:
        HostsUnavailable: this machine cannot run the scenario.
    """
    require_tools(TOOLS.get(name, ()))
    with TemporaryDirectory(prefix="jepsen-network-") as directory, create_hosts(Path(directory), *HOSTS) as hosts:
        hosts.variables["PYTHONPATH"] = IMPORT_PATH
        command = hosts.build_command(CLIENT, sys.executable, "-m", __name__, directory, name)
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return False, f"did not end within {TIMEOUT_S} s"
    return done.returncode == 0, (done.stdout + (done.stderr if done.returncode else "")).strip()


def run_scenarios(names: Sequence[str]) -> bool:
    """Run scenarios one after the other, print what they saw, and return whether all hold."""
    held_count = 0
    for name in names:
        try:
            holds, seen = run_scenario(name)
        except HostsUnavailable as error:
            holds, seen = False, str(error)
        print("holds" if holds else "FAILS", name, seen, flush=True)
        held_count += holds
    print(f"{held_count} of {len(names)} hold")
    return held_count == len(names)


def _run_on_client_host(directory: str, name: str) -> None:
    hosts, holds = SimulatedHosts(Path(directory), HOSTS), False
    hosts.variables["PYTHONPATH"] = IMPORT_PATH
    try:
        holds, seen = SCENARIOS[name](hosts)
        print(seen, flush=True)
    except Exception:  # noqa: BLE001  # any error fails the scenario
        print_exc()
    # Don't wait for threads that are blocked on a cut link. The nodes end with the hosts.
    os._exit(not holds)


if __name__ == "__main__":
    _run_on_client_host(*sys.argv[1:])
