"""The options of a run, and the file in which they are saved."""

from __future__ import annotations

import json
import platform
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import raftdoc

PACKAGE_NEMESIS = "package"
"""The nemesis that chooses random subsets of all possible faults."""


class Options(NamedTuple):
    workload: str
    """The name of a workload, or several names separated by commas."""
    nemesis: tuple[str, ...]
    """The names of the faults. Empty for a run without faults."""
    seed: int
    seconds: float
    nodes: int = 3
    clients: int = 10
    """Enough clients that some keep working while others wait for their deadlines during a fault."""
    rate: float = 50.0
    """The number of operations per second, for all clients together."""
    has_packages: bool = False
    replicas: int = 3
    """The number of replicas of the tested database. The other nodes forward requests."""
    is_locked: bool = False
    """Whether the cluster has users, so that every request needs a token."""
    parts: int = 1
    """The number of shards of the tested database."""
    is_kept: bool = False
    """Whether the nodes' data directories are kept even if the run passes."""
    cores: int = 1
    """The number of processes of each node."""
    is_soak: bool = False
    """Whether the use of resources has to level off."""
    regions: tuple[str, ...] = ()
    """The regions, to which the nodes are assigned in turn. Empty for a cluster without labels."""
    days: int = 0
    """How many days pass on the nodes' clock during a soak, or 0 for real time."""

    @property
    def workloads(self) -> tuple[str, ...]:
        return tuple(self.workload.split(","))

    def workload_index_of(self, process: int) -> int:
        """Return the index of the workload that a process belongs to. Clients of one workload have adjacent numbers."""
        return process % self.clients * len(self.workloads) // self.clients


def write_options(directory: Path, options: Options) -> None:
    """Write test.json, with everything that is needed to repeat this run."""
    test: dict[str, Any] = {
        "options": options._asdict(),
        "raftdoc": raftdoc.__version__,
        "python": platform.python_version(),
        "machine": platform.platform(),
        "commit": _current_commit(),
    }
    (directory / "test.json").write_text(json.dumps(test, indent=2) + "\n")


def read_options(directory: Path) -> Options:
    """Return the options of a run."""
    values = json.loads((directory / "test.json").read_text())["options"]
    return Options(**{**values, "nemesis": tuple(values["nemesis"]), "regions": tuple(values.get("regions", ()))})


def _current_commit() -> str:
    """Return the tested commit, or an empty string if git cannot determine it."""
    command = ["git", "-C", str(Path(__file__).parent), "rev-parse", "--short", "HEAD"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except OSError:
        return ""
