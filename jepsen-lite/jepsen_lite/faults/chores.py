"""The day of an operator: indexes, backups, rules, databases with parts and moves, while clients write."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from jepsen_lite.cluster import Cluster
from jepsen_lite.exchange import DATABASE
from jepsen_lite.faults.fault import Plain, World

NAME = DATABASE.rpartition("/")[2]
REST_S = 0.5
COMMAND_TIMEOUT_S = 30.0
FIELDS = {"value": 1, "n": -1}
MARK = f"{DATABASE}/collections/marks/docs/last"
MARKS = 5
MOMENT_TRIES = 40
"""How often a moment is looked for, before the chore is given up."""
RULE = {"schema": {"type": "object", "properties": {"_id": {"type": "string"}}}}


class BackupBroken(AssertionError):
    """A backup that was said to be complete cannot be verified, or brings back another moment."""


@dataclass(slots=True)
class Chores(Plain):
    """One chore after the other. Noticed: how many were done."""

    task: asyncio.Task[None] | None = None
    done: Counter[str] = field(default_factory=Counter)
    begun_count: int = 0
    backup_count: int = 0
    mark_count: int = 0
    is_over: bool = False
    unwanted: list[str] = field(default_factory=list)
    """Restored databases that may still exist."""

    def equip(self, cluster: Cluster) -> None:
        cluster.settings["backup-folder"] = str(_folder(cluster))

    async def start(self, world: World) -> Any:
        self.is_over = False
        self.task = asyncio.create_task(self._work(world))
        return "one after the other"

    async def stop(self, world: World) -> Any:
        """Finish the chore that is under way."""
        self.is_over = True
        if self.task is not None:
            await self.task
        return dict(self.done)

    async def seen(self, world: World) -> int:
        return self.done.total()

    async def _work(self, world: World) -> None:
        chores: list[Callable[[World], Awaitable[bool]]] = [
            _index,
            _rule,
            _rebalance,
            _parts,
            self._back_up,
            self._go_back,
        ]
        while not self.is_over:
            # The quick ones first: a short run has no time for others.
            chore = chores[self.begun_count] if self.begun_count < len(chores) else world.random.choice(chores)
            self.begun_count += 1
            self.done[chore.__name__.strip("_")] += await chore(world)
            await asyncio.sleep(REST_S)

    async def _back_up(self, world: World) -> bool:
        """Write a backup, verify it, restore it under another name, and drop that again."""
        place = str(_folder(world.cluster) / "by-hand")
        if await _command(world.cluster, "create", NAME, place):
            return False
        if await _command(world.cluster, "verify", place):
            raise BackupBroken(place)
        async with self._restored(world, place) as copy:
            return copy is not None

    async def _go_back(self, world: World) -> bool:
        """Restore the database as it was at a moment between two marks, from what the cluster itself backs up.

        No clock is asked, because they may be wrong.
        """
        place = _folder(world.cluster) / "by-itself"
        place.mkdir(parents=True, exist_ok=True)
        schedule = {"to": str(place), "every": "1s"}
        if (await _ask(world, "PUT", f"{DATABASE}/backup", schedule))[0] >= 300:
            return False
        marks, moments = [], [_last_moment(place)]
        for _ in range(MARKS):
            self.mark_count += 1
            marks.append(self.mark_count)
            is_marked = (await _ask(world, "PUT", MARK, {"mark": self.mark_count}))[0] in {200, 201}
            moment = await _next_moment(place, moments[-1])
            if not is_marked or moment is None:
                return False
            moments.append(moment)
        # That backup was begun after the first mark was there, and ended before the third one was written.
        at = datetime.fromtimestamp(moments[2] / 1000, UTC).isoformat(timespec="milliseconds")
        async with self._restored(world, str(place), "--at", at) as copy:
            if copy is None:
                return False
            status, text = await _ask(world, "GET", MARK.replace(DATABASE, f"/v1/dbs/{copy}"))
            if status == 404 or (status == 200 and json.loads(text)["mark"] not in marks[:3]):
                raise BackupBroken(f"{copy}, restored as of {at}, has {text} and not one of the marks {marks[:3]}")
            return status == 200

    @asynccontextmanager
    async def _restored(self, world: World, place: str, *options: str) -> AsyncIterator[str | None]:
        """Restore under another name, and drop that again. None: it did not work in time."""
        copy = f"copy{self.backup_count}"
        self.backup_count += 1
        code = await _command(world.cluster, "restore", NAME, place, "--as", copy, *options)
        try:
            yield None if code else copy
        finally:
            self.unwanted += [copy, f"{copy}.restoring"]
            await self._drop_unwanted(world)

    async def _drop_unwanted(self, world: World) -> None:
        """Drop them, or remember them for the next time: else a long run would have more and more groups."""
        for name in tuple(self.unwanted):
            if (await _ask(world, "DELETE", f"/v1/dbs/{name}"))[0] in {200, 204, 404}:
                self.unwanted.remove(name)


def _folder(cluster: Cluster) -> Path:
    return cluster.directory.resolve() / "backups"


def _last_moment(place: Path) -> int:
    """Return up to when there are backups, in milliseconds since 1970; 0 if nothing was backed up."""
    found = [0]
    for path in place.glob("*/*/manifest.json"):
        # The cluster makes one backup of several, and deletes these.
        with suppress(FileNotFoundError):
            found.append(json.loads(path.read_bytes())["until_ms"])
    return max(found)


async def _next_moment(place: Path, after_ms: int) -> int | None:
    for _ in range(MOMENT_TRIES):
        moment_ms = _last_moment(place)
        if moment_ms > after_ms:
            return moment_ms
        await asyncio.sleep(REST_S)
    return None


async def _index(world: World) -> bool:
    """Build an index over what clients write, and drop it."""
    path = f"{await _collection(world)}/indexes"
    status, text = await _ask(world, "POST", path, {"fields": FIELDS})
    if status != 201:
        return False
    await asyncio.sleep(REST_S)
    return (await _ask(world, "DELETE", f"{path}/{json.loads(text)['name']}"))[0] < 300


async def _parts(world: World) -> bool:
    """Create a database with parts, and drop it."""
    await _ask(world, "PUT", "/v1/dbs/spread", {"parts": 3})
    status, _ = await _ask(world, "PUT", "/v1/dbs/spread/collections/c/docs/d", {})
    await _ask(world, "DELETE", "/v1/dbs/spread")
    return status == 201


async def _rule(world: World) -> bool:
    """Give a collection a rule that all its documents keep, and take it back."""
    path = await _collection(world)
    status, _ = await _ask(world, "PATCH", path, RULE)
    await _ask(world, "PATCH", path, {"schema": None})
    return status == 200


async def _rebalance(world: World) -> bool:
    return (await _ask(world, "POST", "/v1/cluster/rebalance", {}))[0] < 300


async def _collection(world: World) -> str:
    """Return the path of any collection."""
    status, text = await _ask(world, "GET", f"{DATABASE}/collections")
    names = [one["name"] for one in json.loads(text)["collections"]] if status == 200 else []
    return f"{DATABASE}/collections/{world.random.choice(names or ['chores'])}"


async def _ask(world: World, method: str, path: str, body: Any = None) -> tuple[int, str]:
    nodes = world.cluster.running() or list(world.cluster.founders)
    return await world.cluster.ask(world.random.choice(nodes), path, method=method, body=body)


async def _command(cluster: Cluster, *arguments: str) -> int:
    """Run `raftdoc backup`; return its exit code."""
    urls = [cluster.nodes[node].url for node in cluster.founders]
    token = cluster.credentials.get("Authorization", "").removeprefix("Bearer ")
    environment = {**os.environ, "RAFTDOC_URL": ",".join(urls), "RAFTDOC_TOKEN": token}
    command = (sys.executable, "-m", "raftdoc", "backup", *arguments)
    log = cluster.directory / "backups.log"
    with log.open("ab") as output:
        process = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output, env=environment)
        try:
            async with asyncio.timeout(COMMAND_TIMEOUT_S):
                return await process.wait()
        except TimeoutError:
            return -1
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
