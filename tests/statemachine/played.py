"""Applies log entries and prints the result of each. Runs under both the current and earlier releases.

Each input line has the log time and the payload of an entry. An empty line starts a new database, or a new catalog.
"""

from __future__ import annotations

import hashlib
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgpack

from raftdoc.ids import GroupId, Incarnation, Index, Term
from raftdoc.raft.messages import Entry, EntryKind
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.memory import MemoryEngine


def replay_with_release(
    package: Path, histories: Iterable[Sequence[tuple[int, bytes]]], *, answers: bool, is_catalog: bool = False
) -> list[str]:
    """Apply the histories with the release in `package`, and return one line of state digests per entry.

    With `answers`, each line also has the outcomes, and a hash of every byte in the engine.
    """
    given = "\n".join("".join(f"{time_ms} {payload.hex()}\n" for time_ms, payload in each) for each in histories)
    command = [sys.executable, __file__, *(["--answers"] if answers else []), *(["--catalog"] if is_catalog else [])]
    run = subprocess.run(
        command, input=given, env={"PYTHONPATH": str(package)}, capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stderr
    return run.stdout.splitlines()


def _load_catalog(engine: MemoryEngine) -> Any:
    # The oldest releases have the catalog in another module.
    from raftdoc.statemachine.catalog.machine import CatalogMachine

    return CatalogMachine(engine, GroupKeys(GroupId(0), Incarnation(1)))


def _apply_and_print(lines: Iterable[str], *, answers: bool, is_catalog: bool) -> None:
    engine = MemoryEngine()
    machine = _load_catalog(engine) if is_catalog else DatabaseMachine(engine, GroupKeys(GroupId(7), Incarnation(1)))
    for number, line in enumerate(lines, start=1):
        time_ms, payload = line.split()
        entry = Entry(Index(number), Term(1), EntryKind.COMMANDS, int(time_ms), bytes.fromhex(payload))
        (outcomes,) = machine.apply([entry])
        told: list[object] = [machine.digest()]
        if answers:
            stored = msgpack.packb(list(engine.scan(b"", b"\xff" * 16)))
            # Round-trip the outcomes through msgpack, as when they are sent to a peer.
            told += msgpack.unpackb(msgpack.packb(outcomes), strict_map_key=False), hashlib.sha256(stored).hexdigest()
        sys.stdout.write(f"{told!a}\n")


if __name__ == "__main__":
    for history in sys.stdin.read().split("\n\n"):
        _apply_and_print(history.splitlines(), answers="--answers" in sys.argv, is_catalog="--catalog" in sys.argv)
