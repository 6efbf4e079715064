"""Operator actions at bad times: membership changes, leader transfers, log compaction, descriptor limits."""

from __future__ import annotations

import asyncio
import json
import os
import resource
import time
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

from jepsen_lite.cluster import Cluster
from jepsen_lite.exchange import DATABASE_PATH, is_being_split
from jepsen_lite.faults.fault import FaultContext, FaultDefaults

REMOVED_EXIT_CODE = 78
JOIN_TIMEOUT_S = 15.0
POLL_S = 0.2
FILLER_PATH = f"{DATABASE_PATH}/collections/ballast/docs"
FILLER_BYTES = 256 * 1024
FILLER_DOCUMENTS = 100
FILLER_IDS = 4
"""This many are written concurrently. One at a time, they can outlast a run on slow links."""
FILLER_TRIES = 200
DESCRIPTORS_SPARE = 3
FLOOD_CONNECTIONS = 60
FLOOD_RESPONSE_TIMEOUT_S = 1.0
SPLIT_RETRY_INTERVAL_S = 0.5
SPLIT_TRIES = 60
"""The fault stays on until a split has begun, or for this many tries."""
NEXT_SHARD_COUNTS = {2: 4, 4: 3}
"""All counts divide `workloads.feed_reader.HASH_RANGE_COUNT`."""


@dataclass(slots=True)
class MembershipChurn(FaultDefaults):
    """Adds a node, lets it take part, and removes it. It is noticed when the node is listed as removed."""

    newcomer: str | None = None
    is_joining: bool = False
    count: int = 0
    removed: list[str] = field(default_factory=list)

    async def start(self, world: FaultContext) -> Any:
        cluster = world.cluster
        self.count += 1
        self.newcomer = f"x{self.count}"
        via = world.random.choice(cluster.running_nodes() or list(cluster.founders))
        cluster.add(self.newcomer, via)
        cluster.nodes[self.newcomer].may_end_with.add(REMOVED_EXIT_CODE)
        cluster.start(self.newcomer)
        self.is_joining = True
        await self._wait_until_joined(world, self.newcomer)
        return self.newcomer

    async def _wait_until_joined(self, world: FaultContext, node: str) -> None:
        """Wait until the node is a member, or until the timeout if it cannot join."""
        await _wait_for_member_state(world, node, "member")
        self.is_joining = False

    async def stop(self, world: FaultContext) -> Any:
        """Remove the node if it has joined. Otherwise only end its process."""
        node = self.newcomer
        if node is None:
            return "nothing"
        if self.is_joining:
            # The run ended while `start` was still waiting. On a busy machine, joining can take longer than a short
            # run.
            await self._wait_until_joined(world, node)
        is_gone = await _retry_until_status(world, f"/v1/cluster/members/{node}", "DELETE", (202, 404), JOIN_TIMEOUT_S)
        if is_gone:
            await _wait_for_member_state(world, node, "removed")
            self.removed.append(node)
        await world.cluster.kill(node)
        self.newcomer = None
        return {"node": node, "removed": is_gone}

    async def count_observed_effects(self, world: FaultContext) -> int:
        states = await _fetch_member_states(world)
        return sum(states.get(node) == "removed" for node in self.removed)


@dataclass(slots=True)
class LeaderTransferFault(FaultDefaults):
    """Transfers leadership repeatedly. It is noticed when different nodes report being the leader."""

    task: asyncio.Task[None] | None = None

    async def start(self, world: FaultContext) -> Any:
        self.task = asyncio.create_task(self._transfer_repeatedly(world))
        return "every half second"

    async def _transfer_repeatedly(self, world: FaultContext) -> None:
        while True:
            for node in world.cluster.running_nodes()[:1]:
                for group in (0, 1):
                    body = {"group": group, "to": world.random.choice(world.cluster.founders)}
                    await world.cluster.send_request(node, "/v1/cluster/transfer-leader", method="POST", body=body)
            await asyncio.sleep(0.5)

    async def stop(self, world: FaultContext) -> Any:
        if self.task is not None:
            self.task.cancel()
            await asyncio.wait([self.task])
            self.task = None
        return "done"

    async def count_observed_effects(self, world: FaultContext) -> int:
        leaders = [change["node"] for change in world.observer.changes if change["role"] == "leader"]
        return max(len(leaders) - 1, 0)


@dataclass(slots=True)
class ReplicaMoveFault(FaultDefaults):
    """Drains all replicas from a node, and then undoes the drain. It is noticed when a node logs a move."""

    node: str | None = None

    async def start(self, world: FaultContext) -> Any:
        self.node = world.random.choice(world.cluster.founders)
        await self._drain(world, undo=False)
        return self.node

    async def stop(self, world: FaultContext) -> Any:
        node = self.node
        if node is not None:
            await self._drain(world, undo=True)
            self.node = None
        return node

    async def count_observed_effects(self, world: FaultContext) -> int:
        return sum(world.cluster.read_log(node).count("group moved") for node in world.cluster.nodes)

    async def _drain(self, world: FaultContext, *, undo: bool) -> None:
        """Retry on all nodes until the request is accepted or rejected. Another fault may
        have broken too many nodes.
        """
        body = {"node": self.node, "undo": undo}
        for _ in range(int(JOIN_TIMEOUT_S / POLL_S)):
            for node in world.cluster.running_nodes():
                status, _ = await world.cluster.send_request(node, "/v1/cluster/drain", method="POST", body=body)
                if status == HTTPStatus.ACCEPTED or (status == HTTPStatus.CONFLICT and not undo):
                    return
            await asyncio.sleep(POLL_S)


@dataclass(slots=True)
class ShardSplitFault(FaultDefaults):
    """Splits the database repeatedly. It counts as noticed once for each completed split."""

    task: asyncio.Task[None] | None = None
    next_split_s: float = 0.0
    is_over: bool = False

    async def start(self, world: FaultContext) -> Any:
        self.is_over = False
        self.task = asyncio.create_task(self._request_splits(world))
        return "one after the other"

    async def stop(self, world: FaultContext) -> Any:
        """Stop requesting splits, once at least one has begun. The last split continues during the next faults."""
        self.is_over = True
        if self.task is not None:
            await self.task

    async def count_observed_effects(self, world: FaultContext) -> int:
        logs = [world.cluster.read_log(node) for node in world.cluster.nodes]
        if any("differs from the original" in log for log in logs):
            world.findings.append("a split was given up, because its copy was not right")
        return sum(log.count("a database has new shards") for log in logs)

    async def _request_splits(self, world: FaultContext) -> None:
        # Keep trying after the fault's time is up: another fault on the same schedule may leave no quorum for all of
        # that time.
        tries_left = SPLIT_TRIES
        while (not self.is_over or tries_left > 0) and time.monotonic() >= self.next_split_s:
            tries_left -= 1
            node = world.random.choice(world.cluster.running_nodes() or list(world.cluster.founders))
            status, text = await world.cluster.send_request(node, DATABASE_PATH)
            if status == HTTPStatus.OK and not is_being_split(info := json.loads(text)):
                parts = NEXT_SHARD_COUNTS.get(len(info.get("parts", ())), 2)
                status, _ = await world.cluster.send_request(node, DATABASE_PATH, method="PATCH", body={"parts": parts})
                if status in (HTTPStatus.OK, HTTPStatus.ACCEPTED):
                    tries_left = 0
                    self.next_split_s = time.monotonic() + world.split_interval_s
            await asyncio.sleep(SPLIT_RETRY_INTERVAL_S)


@dataclass(slots=True)
class SnapshotStorm(FaultDefaults):
    """Keeps a node down while more is written than the log retains. It is noticed when a snapshot is installed."""

    node: str | None = None

    async def start(self, world: FaultContext) -> Any:
        followers = [node for node in world.select_targets("followers") if node not in world.hurt]
        if not followers:
            return "busy"
        # A node without a replica of the database would need no snapshot.
        self.node = max(followers, key=world.observer.is_database_voter)
        world.hurt.add(self.node)
        await world.cluster.kill(self.node)
        written = 0
        for _ in range(FILLER_TRIES):
            are_written = await asyncio.gather(*(self._write_filler(world, number) for number in range(FILLER_IDS)))
            written += sum(are_written)
            if written >= FILLER_DOCUMENTS:
                break
            if not all(are_written):
                # Another fault may temporarily prevent the other nodes from accepting writes.
                await asyncio.sleep(POLL_S)
        return {"node": self.node, "documents": written}

    async def _write_filler(self, world: FaultContext, number: int) -> bool:
        nodes = [node for node in world.cluster.running_nodes() if not world.cluster.nodes[node].is_paused]
        if not nodes:
            return False
        # Use random bytes, which compress poorly.
        body = {"filling": os.urandom(FILLER_BYTES // 2).hex()}
        path = f"{FILLER_PATH}/b{number}"
        status, _ = await world.cluster.send_request(world.random.choice(nodes), path, method="PUT", body=body)
        return status in {200, 201}

    async def stop(self, world: FaultContext) -> Any:
        node, self.node = self.node, None
        if node is not None:
            world.hurt.discard(node)
            world.cluster.start(node)
        return node

    async def count_observed_effects(self, world: FaultContext) -> int:
        for _ in range(50):
            count = sum(world.cluster.read_log(node).count("snapshot installed") for node in world.cluster.nodes)
            if count:
                return count
            await asyncio.sleep(POLL_S)
        return 0


@dataclass(slots=True)
class DescriptorExhaustion(FaultDefaults):
    """Lowers a node's descriptor limit and floods it with connections. Noticed when connections get no response."""

    limits: dict[int, tuple[int, int]] = field(default_factory=dict)
    silent: int = 0

    async def start(self, world: FaultContext) -> Any:
        targets = [node for node in world.pick_targets(("one", "leader")) if node not in world.hurt]
        for node in targets:
            pid = world.cluster.pid(node)
            # Skip a process that is still starting, because no program can start without descriptors.
            if pid is None or not world.cluster.count_sockets(node):
                continue
            count = len(os.listdir(f"/proc/{pid}/fd"))
            _, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            self.limits[pid] = resource.prlimit(pid, resource.RLIMIT_NOFILE, (count + DESCRIPTORS_SPARE, hard))
            self.silent += await _flood_with_connections(world.cluster, node)
        return targets

    async def stop(self, world: FaultContext) -> Any:
        for pid, limits in self.limits.items():
            if os.path.exists(f"/proc/{pid}"):
                resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        self.limits.clear()
        return self.silent

    async def count_observed_effects(self, world: FaultContext) -> int:
        return self.silent


async def _flood_with_connections(cluster: Cluster, node: str) -> int:
    """Open many connections, each with a request. Return how many were refused or timed out."""

    async def is_unresponsive() -> bool:
        writer = None
        try:
            async with asyncio.timeout(FLOOD_RESPONSE_TIMEOUT_S):
                reader, writer = await asyncio.open_connection("127.0.0.1", cluster.nodes[node].http_port)
                writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
                return not (await reader.readline()).startswith(b"HTTP/1.1 200")
        except (OSError, TimeoutError):
            return True
        finally:
            if writer is not None:
                await asyncio.sleep(FLOOD_RESPONSE_TIMEOUT_S)
                writer.transport.abort()

    return sum(await asyncio.gather(*(is_unresponsive() for _ in range(FLOOD_CONNECTIONS))))


async def _retry_until_status(
    world: FaultContext, path: str, method: str, good: tuple[int, ...], timeout_s: float
) -> bool:
    """Retry on random nodes until the status is in `good`. Return whether it was the first status in `good`."""
    for _ in range(int(timeout_s / POLL_S)):
        nodes = [node for node in world.cluster.running_nodes() if node in world.cluster.founders]
        if nodes:
            status, _ = await world.cluster.send_request(world.random.choice(nodes), path, method=method)
            if status in good:
                return status == good[0]
        await asyncio.sleep(POLL_S)
    return False


async def _wait_for_member_state(world: FaultContext, node: str, state: str) -> None:
    """Wait until a member has a state, or until the timeout."""
    for _ in range(int(JOIN_TIMEOUT_S / POLL_S)):
        if (await _fetch_member_states(world)).get(node) == state:
            return
        await asyncio.sleep(POLL_S)


async def _fetch_member_states(world: FaultContext) -> dict[str, str]:
    """Return the state of each member, from any node that responds."""
    for node in world.cluster.running_nodes():
        status, text = await world.cluster.send_request(node, "/v1/cluster/members")
        if status == 200:
            body = json.loads(text)
            members = body["members"] if isinstance(body, dict) else body
            return {one["id"]: one["state"] for one in members}
    return {}
