"""Discovers the topology of the cluster: its nodes, and the leader of each database."""

from __future__ import annotations

import asyncio
import contextlib
import http
from collections import defaultdict
from collections.abc import Sequence
from copy import copy

from raftdoc.client.call import Call, Response, make_call
from raftdoc.client.cluster_view import FEW_GROUPS, ClusterView, view_of
from raftdoc.client.connection import Head
from raftdoc.client.errors import InvalidUse, LoginRequired, Lost, RaftdocError, TimedOut, Unreachable, WrongCluster
from raftdoc.client.health_probe import HealthProbe, probe
from raftdoc.client.nodes import BREAK_AFTER, NodeState
from raftdoc.client.options import CallOptions, ClientOptions
from raftdoc.client.pool import Pool
from raftdoc.client.responses import ABOUT_THE_CALLER, problem_of
from raftdoc.client.shard_leaders import ShardLeaders
from raftdoc.client.timeouts import timeout_at
from raftdoc.client.trust import warn_of_clear_text

PROBE_TIMEOUT_S = 2.0
STRAGGLER_S = 0.25
"""How long the first call waits for the other nodes when one has described the cluster."""
SUSPECT_INTERVAL_S = 1.0
"""After a failure the topology is learned again, at most this often."""


class Topology:
    """The nodes that the caller named, and those that they report."""

    def __init__(self, nodes: Sequence[NodeState], options: ClientOptions, loop: asyncio.AbstractEventLoop) -> None:
        """No I/O. `nodes` are those that the caller has named."""
        self._options = options
        self._loop = loop
        self._probe = HealthProbe(loop)
        self._pools: dict[tuple[str, int, str], Pool] = {}
        self._nodes: list[NodeState] = []
        self._has_warned = False
        """Whether the log says that others can read the credentials on the way."""
        self._is_guarded = bool(options.credentials) and all(node.is_tls for node in nodes)
        """Whether the caller sends credentials only over TLS. The URLs that nodes advertise must not change that."""
        self._given = frozenset(nodes)
        for node in nodes:
            self._add(node)
        self._leaders: dict[str, str] = {}
        self._shards = ShardLeaders()
        self.cluster_id: str | None = None
        self._stores = defaultdict[str, set[str]](set)
        """The data directories of all members that a cluster has named, by its id: `cluster_id` is settled only later.
        """
        self.level = 0
        """The cluster version; see `ClusterView`."""
        self._learned_s = float("-inf")
        self._due_s = float("-inf")
        self._learning: asyncio.Task[None] | None = None
        self._questions: dict[NodeState, asyncio.Task[RaftdocError | None]] = {}
        """The requests for the topology: at most one to each node, shared by all callers."""
        self._told = asyncio.Event()
        self._fault: str | None = None
        self._refusal: LoginRequired | None = None
        """The refusal of the nodes that were asked first. Other requests with the same credentials would get it too."""

    def nodes(self) -> Sequence[NodeState]:
        return self._nodes

    def pool(self, node: NodeState) -> Pool:
        return self._pools[node.address]

    def leader(self, database: str | None, path: str = "") -> str | None:
        if database in self._shards.sharded and (leader := self._shards.leader(path)):
            return leader
        return None if database is None else self._leaders.get(database)

    def note(self, node: NodeState, database: str | None, head: Head, path: str = "") -> None:
        """Record what a response says: which node sent it, and which node leads."""
        if node.id is None:
            node.id = head.field("Raftdoc-Node")
        leader = head.field("Raftdoc-Leader")
        if leader is not None and database is not None:
            self._leaders[database] = leader
            if database in self._shards.sharded:
                self._shards.note(path, leader)

    def suspect(self) -> None:
        """Learn the topology again with the next call, unless that has just been done."""
        self._due_s = min(self._due_s, self._learned_s + SUSPECT_INTERVAL_S)

    # Learning -------------------------------------------------------------------------------------

    def is_due(self) -> bool:
        """Whether `ready` has something to do."""
        return self.cluster_id is None or self._loop.time() >= self._due_s or self._fault is not None

    async def ready(self, deadline_s: float) -> None:
        """Learn the topology. Calls wait for this until it is known once; later calls only start a refresh.

        Raises:
            WrongCluster: the addresses belong to more than one.
            LoginRequired: the cluster does not accept the credentials.
        """
        self._start()
        if self.cluster_id is None or self._fault is not None:
            with contextlib.suppress(TimeoutError):
                async with timeout_at(deadline_s):
                    await self._told.wait()
        if self.cluster_id is None and self._refusal is not None:
            raise copy(self._refusal)
        self._raise_fault()

    def refresh(self) -> None:
        """Begin to learn the topology if its interval has passed. Do not wait for it."""
        if self._loop.time() >= self._due_s:
            self._start()

    async def check(self, node: NodeState, deadline_s: float) -> None:
        """Make sure that a node is one of this cluster, before the first request that it gets.

        Raises:
            Unreachable: it does not respond; or it was discovered, and has left.
            LoginRequired, Unavailable: it refuses this caller.
            WrongCluster: it belongs to another cluster.
        """
        # Half of the time is left for another node, should this one hang.
        error = await self._inquire(node, max(0.001, (deadline_s - self._loop.time()) / 2))
        if isinstance(error, Unreachable | InvalidUse) or (error is not None and self._holds_for_all(error)):
            raise copy(error)
        if error is not None:
            detail = f"{node.url} does not say to which cluster it belongs: {error.detail}"
            raise Unreachable(detail, status=error.status) from error
        self._settle()
        self._raise_fault()
        if node.cluster_id != self.cluster_id:
            raise Unreachable(f"at {node.url} is a node of another cluster: {node.cluster_id}")

    def _holds_for_all(self, error: RaftdocError) -> bool:
        """Return whether the other nodes would refuse this caller too."""
        if error.status in (http.HTTPStatus.UNAUTHORIZED, http.HTTPStatus.FORBIDDEN):
            # One node may have another secret. And until a cluster has users, each node answers only its own machine.
            # A node that has fallen silent proves nothing: the credentials may have ended since it took them.
            return not any(node.is_checked and node.failures < BREAK_AFTER for node in self._nodes)
        return error.status in ABOUT_THE_CALLER

    async def is_well(self, node: NodeState, database: str | None, timeout_s: float) -> bool:
        """Return whether a node says within this time that it can answer for a database."""
        return await self._probe.is_ready(self.pool(node), database, timeout_s)

    def has_declined(self, node: NodeState) -> bool:
        """Return whether a node has just said that it is not ready."""
        return self._probe.has_declined(self.pool(node))

    def _raise_fault(self) -> None:
        if self._fault is not None:
            raise WrongCluster(self._fault)

    def _start(self) -> None:
        if self._learning is None or self._learning.done():
            self._due_s = self._loop.time() + self._options.topology_interval_s
            self._told.clear()
            self._refusal = None
            self._learning = self._loop.create_task(self._learn())

    async def _learn(self) -> None:
        await asyncio.gather(*[self._learn_from(node) for node in list(self._nodes)])
        self._learned_s = self._loop.time()
        self._settle()

    async def _learn_from(self, node: NodeState) -> None:
        error = await self._inquire(node, PROBE_TIMEOUT_S)
        if isinstance(error, LoginRequired):
            self._refusal = error
        elif isinstance(error, Unreachable | Lost) and not isinstance(error, TimedOut):
            # A call that needs this node will meet the error itself, and report it.
            self._forget(node)
        if error is not None:
            return
        if self.cluster_id is None:
            # A node that hangs costs the first call no more than this; it is checked before it is asked.
            self._loop.call_later(STRAGGLER_S, self._settle)

    async def _inquire(self, node: NodeState, timeout_s: float) -> RaftdocError | None:
        """Have a node say which cluster this is; return why it does not."""
        question = self._questions.get(node)
        # An eager task may have ended before it was noted here.
        if question is None or question.done():
            question = self._questions[node] = self._loop.create_task(self._question(node))
        done, _ = await asyncio.wait([question], timeout=timeout_s)
        if not done:
            return TimedOut(f"no answer within {timeout_s:.1f} s")
        return InvalidUse("the client is closed") if question.cancelled() else question.result()

    async def _question(self, node: NodeState) -> RaftdocError | None:
        try:
            view = await self._ask(node)
            if node in self._given and view.is_apart_from(self._stores[view.cluster_id]):
                await self._follow_if_replaced(node, view)
            self._hear(node, view)
        except RaftdocError as error:
            if node not in self._given and not node.has_answered:
                # Behind a tunnel or a firewall it never will, and each rest would end with a call that waits for it.
                node.is_absent = True
            return error
        finally:
            self._questions.pop(node, None)
        return None

    async def _follow_if_replaced(self, node: NodeState, view: ClusterView) -> None:
        """Continue with a cluster that was recreated at a given address, unless a node of the old one still answers."""
        node.is_checked = False
        answers = await asyncio.gather(*[self._is_ours(each) for each in self._nodes if each is not node])
        if not any(answers) and view.is_apart_from(self._stores[view.cluster_id]):
            self._stores[view.cluster_id] = set(view.stores)
            for each in self._nodes:
                self._forget(each)

    async def _is_ours(self, node: NodeState) -> bool:
        try:
            view = await self._ask(node)
        except RaftdocError:
            return False
        return not view.stores.isdisjoint(self._stores[view.cluster_id])

    async def _ask(self, node: NodeState) -> ClusterView:
        call = make_call("GET", "/v1/cluster", CallOptions(timeout_s=PROBE_TIMEOUT_S), conditions=FEW_GROUPS)
        response = await probe(self.pool(node), call)
        if self._has_got_tls(node, response):
            response = await self._try_tls(node, call) or response
        if response.status != http.HTTPStatus.OK:
            raise problem_of(response, node)
        view = view_of(response.object())
        if view is None:
            raise response.invalid("it answered GET /v1/cluster without the id of a cluster")
        return view

    def _has_got_tls(self, node: NodeState, response: Response) -> bool:
        """Return whether a node has begun to require HTTPS. A URL that was wrong from the start stays an error."""
        if node.is_tls or self.cluster_id is None or response.status != http.HTTPStatus.BAD_REQUEST:
            return False
        return problem_of(response, node).code == "tls_required"

    async def _try_tls(self, node: NodeState, call: Call) -> Response | None:
        """Ask a node by HTTPS, and stay with that if it responds. There may be no node left that reports its URL by
        HTTP.
        """
        # A pool has no way back, and a proxy without TLS may only have passed the refusal on.
        trial = Pool(NodeState(node.host, node.port, is_tls=True, prefix=node.prefix), self._options, self._loop)
        try:
            response = await probe(trial, call)
        except RaftdocError:
            return None
        finally:
            trial.close()
        self.pool(node).use_tls()
        return response

    def _hear(self, node: NodeState, view: ClusterView) -> None:
        """Accept a node's view, unless nodes contradict each other about which cluster this is."""
        if not node.is_checked:
            # It may have been upgraded while it was away.
            node.takes_packed = True
        node.cluster_id, node.is_absent = view.cluster_id, False
        if view.is_apart_from(self._stores[view.cluster_id]):
            node.cluster_id += " (with other nodes)"
        self._compare()
        # Calls that are in flight must not go to one of another cluster.
        node.is_checked = self._fault is None if self.cluster_id is None else node.cluster_id == self.cluster_id
        if self._fault is not None or not node.is_checked:
            return
        self._stores[view.cluster_id] |= view.stores
        self._leaders.update(view.leaders)
        self._shards.sharded = view.sharded
        self.level = max(self.level, view.level)
        if self._options.discover:
            for member in view.members:
                # Safety: on this machine, that address may belong to another cluster with the same id.
                if node.is_local or node.is_near or not member.is_local:
                    self._add_member(member)
            named = {member.address for member in view.members}
            # A node that has moved, or was removed, may have left its address to others.
            self._nodes = [
                each for each in self._nodes if each in self._given or each.is_checked or each.address in named
            ]

    def _forget(self, node: NodeState) -> None:
        """Note that an address no longer responds: the next node there may belong to another cluster."""
        node.is_checked = False
        if self.cluster_id is not None:
            node.cluster_id = None
            self._compare()

    def _compare(self) -> None:
        """Note whether the nodes that the caller has named contradict each other about which cluster this is."""
        ids = {node.cluster_id for node in self._given} | {self.cluster_id}
        known = sorted(id for id in ids if id is not None)
        self._fault = f"the addresses belong to different clusters: {', '.join(known)}" if len(known) > 1 else None

    def _settle(self) -> None:
        """Release the calls that wait for the topology."""
        if self._fault is None and self.cluster_id is None:
            self.cluster_id = next((node.cluster_id for node in self._nodes if node.cluster_id is not None), None)
        self._told.set()

    def _add_member(self, member: NodeState) -> None:
        if self._is_guarded and not member.is_tls:
            return  # it is reached through the others
        known = self._pools.get(member.address)
        if known is not None:
            known.node.id = member.id
            if member.is_tls and not known.node.is_tls:
                known.use_tls()
            if known.node not in self._nodes:
                self._nodes.append(known.node)
        elif not any(node.id == member.id and node.is_checked for node in self._nodes):
            # Else it is reached at another address.
            self._add(member)

    def _add(self, node: NodeState) -> None:
        if node.address not in self._pools:
            self._has_warned = self._has_warned or warn_of_clear_text(self._options.credentials, [node])
            self._pools[node.address] = Pool(node, self._options, self._loop)
            self._nodes.append(node)

    async def close(self) -> None:
        tasks = [*self._questions.values(), *([] if self._learning is None else [self._learning])]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        await self._probe.close()
        for pool in self._pools.values():
            pool.close()
