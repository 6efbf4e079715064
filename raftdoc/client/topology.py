"""Discovers the topology of the cluster: its nodes, their distances, and the leader of each database."""

from __future__ import annotations

import asyncio
import contextlib
import http
from collections import defaultdict
from collections.abc import Sequence
from copy import copy

from raftdoc.client.call import Call, Response, make_call
from raftdoc.client.cluster_view import FEW_GROUPS_HEADER, ClusterView, parse_cluster_view
from raftdoc.client.connection import ResponseHead
from raftdoc.client.errors import InvalidUse, LoginRequired, Lost, RaftdocError, TimedOut, Unreachable, WrongCluster
from raftdoc.client.health_probe import HealthProbe, probe
from raftdoc.client.nearest import NearestReplica
from raftdoc.client.nodes import BREAKER_FAILURE_THRESHOLD, NodeState
from raftdoc.client.options import CallOptions, ClientOptions
from raftdoc.client.pool import ConnectionPool
from raftdoc.client.responses import CALLER_ERROR_STATUSES, error_from_response
from raftdoc.client.shard_leaders import ShardLeaderCache
from raftdoc.client.timeouts import timeout_at
from raftdoc.client.trust import warn_of_clear_text

PROBE_TIMEOUT_S = 2.0
STRAGGLER_WAIT_S = 0.25
"""How long the first call waits for the remaining nodes once one node has described the cluster."""
EARLY_REFRESH_INTERVAL_S = 1.0
"""The minimum interval between topology refreshes that are triggered by failures."""
ROUND_TRIP_SAMPLES = 3
"""The first sample may include a handshake, and one more may find the node busy."""
ROUND_TRIP_S_MIN = 0.0001
"""The event loop may count only whole milliseconds, and a round trip of 0 means that it is unknown."""


class Topology:
    """Tracks the seed nodes that the caller gave, and the nodes that are discovered through them."""

    def __init__(self, nodes: Sequence[NodeState], options: ClientOptions, loop: asyncio.AbstractEventLoop) -> None:
        """Do no I/O. `nodes` are the seed nodes that the caller gave."""
        self._options = options
        self._loop = loop
        self._probe = HealthProbe(loop)
        self._pools: dict[tuple[str, int, str], ConnectionPool] = {}
        self._nodes: list[NodeState] = []
        self._has_warned = False
        """Whether the warning about sending credentials in clear text has been logged."""
        self._is_guarded = bool(options.credentials) and all(node.is_tls for node in nodes)
        """True if there are credentials and all seed URLs use TLS. Advertised plain-HTTP URLs are then ignored."""
        self._given = frozenset(nodes)
        for node in nodes:
            self._add_node(node)
        self._leaders: dict[str, str] = {}
        self._shards = ShardLeaderCache()
        self._nearest = NearestReplica(options.region)
        self._has_regions = False
        self._measuring: asyncio.Task[None] | None = None
        self._measure_due_s = float("-inf")
        self.cluster_id: str | None = None
        self._stores = defaultdict[str, set[str]](set)
        """The data directory ids of all reported members. Keyed by cluster id, because `cluster_id` is decided only
        later.
        """
        self._learned_s = float("-inf")
        self._due_s = float("-inf")
        self._learning: asyncio.Task[None] | None = None
        self._questions: dict[NodeState, asyncio.Task[RaftdocError | None]] = {}
        """The in-flight topology requests: at most one per node, shared by all callers."""
        self._told = asyncio.Event()
        self._fault: str | None = None
        self._refusal: LoginRequired | None = None
        """A login error from the latest refresh. Other requests with the same credentials would fail the same way."""

    def nodes(self) -> Sequence[NodeState]:
        return self._nodes

    def identify_cluster(self) -> frozenset[str]:
        """Return the ids of the members' data directories, or else the cluster id, which two clusters may share."""
        return frozenset(() if self.cluster_id is None else self._stores[self.cluster_id] or [self.cluster_id])

    def pool(self, node: NodeState) -> ConnectionPool:
        return self._pools[node.address]

    def leader(self, database: str | None, path: str = "", body: bytes = b"") -> str | None:
        if database in self._shards.sharded and (leader := self._shards.leader(path, body)):
            return leader
        return None if database is None else self._leaders.get(database)

    def nearest(self, call: Call, tried: Sequence[NodeState]) -> NodeState | None:
        """Return the untried node that should get a stale read, or None to choose as for any other call."""
        if not self._has_regions or self._options.balance != "leader":
            return None
        now_s = self._loop.time()
        if now_s >= self._measure_due_s and (self._measuring is None or self._measuring.done()):
            self._measure_due_s = now_s + self._options.topology_interval_s
            self._measuring = self._loop.create_task(self._measure_round_trips())
        untried = [node for node in self._nodes if node not in tried]
        return self._nearest.choose(call, untried, self.leader(call.database, call.path, call.body), now_s)

    def record_lag(self, database: str | None) -> None:
        """Record that a node has rejected a read because its replica is too stale."""
        self._nearest.record_lag(database, self._loop.time())

    async def _measure_round_trips(self) -> None:
        await asyncio.gather(*[self._measure_round_trip(node) for node in list(self._nodes)])

    async def _measure_round_trip(self, node: NodeState) -> None:
        """Time a few trivial requests. If the node does not respond, its last measurement stays."""
        if not node.is_checked:
            await self._identify_node_shared(node, PROBE_TIMEOUT_S)
        call = make_call("GET", "/livez", CallOptions(timeout_s=PROBE_TIMEOUT_S))
        samples_s: list[float] = []
        with contextlib.suppress(RaftdocError):
            while node.is_checked and len(samples_s) < ROUND_TRIP_SAMPLES:
                started_s = self._loop.time()
                await probe(self.pool(node), call)
                samples_s.append(max(ROUND_TRIP_S_MIN, self._loop.time() - started_s))
        node.round_trip_s = min(samples_s, default=node.round_trip_s)

    def note(
        self, node: NodeState, database: str | None, head: ResponseHead, path: str = "", body: bytes = b""
    ) -> None:
        """Record which node sent a response, and which leader it names."""
        if node.id is None:
            node.id = head.get_header("Raftdoc-Node")
        leader = head.get_header("Raftdoc-Leader")
        if leader is not None and database is not None:
            self._leaders[database] = leader
            if database in self._shards.sharded:
                self._shards.note(path, leader, body, head.get_header("Raftdoc-Shard-Key"))

    def request_early_refresh(self) -> None:
        """Make the next call refresh the topology, unless it was refreshed very recently."""
        self._due_s = min(self._due_s, self._learned_s + EARLY_REFRESH_INTERVAL_S)

    # Discovery ------------------------------------------------------------------------------------

    def is_refresh_due(self) -> bool:
        """Return whether `ensure_discovered` needs to be called."""
        return self.cluster_id is None or self._loop.time() >= self._due_s or self._fault is not None

    async def ensure_discovered(self, deadline_s: float) -> None:
        """Start a topology refresh. Wait for it only if the cluster has not been identified yet.

        Raises:
            WrongCluster: the addresses belong to more than one cluster.
            LoginRequired: the cluster does not accept the credentials.
        """
        self._start_discovery()
        if self.cluster_id is None or self._fault is not None:
            with contextlib.suppress(TimeoutError):
                async with timeout_at(deadline_s):
                    await self._told.wait()
        if self.cluster_id is None and self._refusal is not None:
            raise copy(self._refusal)
        self._raise_if_wrong_cluster()

    def refresh(self) -> None:
        """Start a background refresh if one is due."""
        if self._loop.time() >= self._due_s:
            self._start_discovery()

    async def verify_membership(self, node: NodeState, deadline_s: float) -> None:
        """Verify that a node belongs to this cluster, before sending it the first request.

        Raises:
            Unreachable: the node does not respond, or it was discovered and has since left the cluster.
            LoginRequired, Unavailable: the node rejects this caller.
            WrongCluster: the node belongs to another cluster.
        """
        # Leave half of the remaining time for another node, in case this one hangs.
        error = await self._identify_node_shared(node, max(0.001, (deadline_s - self._loop.time()) / 2))
        if isinstance(error, Unreachable | InvalidUse) or (
            error is not None and self._is_cluster_wide_rejection(error)
        ):
            raise copy(error)
        if error is not None:
            detail = f"{node.url} does not say to which cluster it belongs: {error.detail}"
            raise Unreachable(detail, status=error.status) from error
        self._finish_discovery()
        self._raise_if_wrong_cluster()
        if node.cluster_id != self.cluster_id:
            raise Unreachable(f"at {node.url} is a node of another cluster: {node.cluster_id}")

    def _is_cluster_wide_rejection(self, error: RaftdocError) -> bool:
        """Return whether the other nodes would reject this caller too."""
        if error.status in (http.HTTPStatus.UNAUTHORIZED, http.HTTPStatus.FORBIDDEN):
            # The rejection may be specific to this node: it may have a different secret, and until a cluster has users,
            # each node serves only its own machine. So check whether another node accepts the credentials. An
            # unresponsive node does not count, because the credentials may have expired since it accepted them.
            return not any(node.is_checked and node.failures < BREAKER_FAILURE_THRESHOLD for node in self._nodes)
        return error.status in CALLER_ERROR_STATUSES

    async def is_healthy(self, node: NodeState, database: str | None, timeout_s: float) -> bool:
        """Return whether a node confirms within the timeout that it can serve a database."""
        return await self._probe.is_ready(self.pool(node), database, timeout_s)

    def has_reported_not_ready(self, node: NodeState) -> bool:
        """Return whether a node recently reported that it is not ready."""
        return self._probe.has_reported_not_ready(self.pool(node))

    def _raise_if_wrong_cluster(self) -> None:
        if self._fault is not None:
            raise WrongCluster(self._fault)

    def _start_discovery(self) -> None:
        if self._learning is None or self._learning.done():
            self._due_s = self._loop.time() + self._options.topology_interval_s
            self._told.clear()
            self._refusal = None
            self._learning = self._loop.create_task(self._discover())

    async def _discover(self) -> None:
        await asyncio.gather(*[self._discover_from(node) for node in list(self._nodes)])
        self._learned_s = self._loop.time()
        self._finish_discovery()

    async def _discover_from(self, node: NodeState) -> None:
        error = await self._identify_node_shared(node, PROBE_TIMEOUT_S)
        if isinstance(error, LoginRequired):
            self._refusal = error
        elif isinstance(error, Unreachable | Lost) and not isinstance(error, TimedOut):
            # A call that needs this node will hit the error itself, and report it.
            self._clear_node_identity(node)
        if error is not None:
            return
        if self.cluster_id is None:
            # Limit how long a hung node can delay the first call. That node is checked separately before it is used.
            self._loop.call_later(STRAGGLER_WAIT_S, self._finish_discovery)

    async def _identify_node_shared(self, node: NodeState, timeout_s: float) -> RaftdocError | None:
        """Query a node's cluster identity, sharing any request in flight. Return the error, or None on success."""
        question = self._questions.get(node)
        # With eager task execution, the task may have finished before it was stored in the dict.
        if question is None or question.done():
            question = self._questions[node] = self._loop.create_task(self._identify_node(node))
        done, _ = await asyncio.wait([question], timeout=timeout_s)
        if not done:
            return TimedOut(f"no answer within {timeout_s:.1f} s")
        return InvalidUse("the client is closed") if question.cancelled() else question.result()

    async def _identify_node(self, node: NodeState) -> RaftdocError | None:
        try:
            view = await self._fetch_view(node)
            if node in self._given and view.is_other_cluster(self._stores[view.cluster_id]):
                await self._follow_if_replaced(node, view)
            self._merge_view(node, view)
        except RaftdocError as error:
            if node not in self._given and not node.has_responded:
                # Behind a tunnel or firewall it will never respond. Without this, a call would stall on it after every
                # cooldown.
                node.is_absent = True
            return error
        finally:
            self._questions.pop(node, None)
        return None

    async def _follow_if_replaced(self, node: NodeState, view: ClusterView) -> None:
        """Switch to a cluster that was recreated at a seed address, unless a node of the old one still responds."""
        node.is_checked = False
        answers = await asyncio.gather(*[self._is_in_same_cluster(each) for each in self._nodes if each is not node])
        if not any(answers) and view.is_other_cluster(self._stores[view.cluster_id]):
            self._stores[view.cluster_id] = set(view.stores)
            for each in self._nodes:
                self._clear_node_identity(each)

    async def _is_in_same_cluster(self, node: NodeState) -> bool:
        try:
            view = await self._fetch_view(node)
        except RaftdocError:
            return False
        return not view.stores.isdisjoint(self._stores[view.cluster_id])

    async def _fetch_view(self, node: NodeState) -> ClusterView:
        call = make_call("GET", "/v1/cluster", CallOptions(timeout_s=PROBE_TIMEOUT_S), conditions=FEW_GROUPS_HEADER)
        response = await probe(self.pool(node), call)
        if self._has_switched_to_tls(node, response):
            response = await self._try_tls(node, call) or response
        if response.status != http.HTTPStatus.OK:
            raise error_from_response(response, node)
        view = parse_cluster_view(response.json_object())
        if view is None:
            raise response.invalid_body_error("it answered GET /v1/cluster without the id of a cluster")
        return view

    def _has_switched_to_tls(self, node: NodeState, response: Response) -> bool:
        """Return whether a node has started to require HTTPS. A URL that was wrong from the start remains an error."""
        if node.is_tls or self.cluster_id is None or response.status != http.HTTPStatus.BAD_REQUEST:
            return False
        return error_from_response(response, node).code == "tls_required"

    async def _try_tls(self, node: NodeState, call: Call) -> Response | None:
        """Retry the call over HTTPS, and switch the node's pool to TLS if that works.

        Discovery cannot be relied on for this: there may be no node left that reports the new URL over plain HTTP.
        """
        # Try a temporary pool first: switching to TLS is irreversible, and a plain-HTTP proxy may merely have forwarded
        # the error.
        trial = ConnectionPool(
            NodeState(node.host, node.port, is_tls=True, prefix=node.prefix), self._options, self._loop
        )
        try:
            response = await probe(trial, call)
        except RaftdocError:
            return None
        finally:
            trial.close()
        self.pool(node).use_tls()
        return response

    def _merge_view(self, node: NodeState, view: ClusterView) -> None:
        """Merge in a node's view of the cluster, unless the nodes disagree about which cluster this is."""
        node.cluster_id, node.is_absent = view.cluster_id, False
        if view.is_other_cluster(self._stores[view.cluster_id]):
            node.cluster_id += " (with other nodes)"
        self._check_seed_agreement()
        # In-flight calls must not be sent to a node of another cluster.
        node.is_checked = self._fault is None if self.cluster_id is None else node.cluster_id == self.cluster_id
        if self._fault is not None or not node.is_checked:
            return
        self._stores[view.cluster_id] |= view.stores
        self._leaders.update(view.leaders)
        self._shards.sharded = view.sharded
        node.region, self._nearest.hosts = view.region, view.hosts
        self._has_regions = any(member.region for member in view.members)
        if self._options.discover:
            for member in view.members:
                # Safety: skip a local address advertised by a remote node. Here it may belong to another cluster with
                # the same id.
                if node.is_local or node.is_near or not member.is_local:
                    self._add_member(member)
            named = {member.address for member in view.members}
            # Drop discovered nodes that have moved or were removed, since others may take over their addresses.
            self._nodes = [
                each for each in self._nodes if each in self._given or each.is_checked or each.address in named
            ]

    def _clear_node_identity(self, node: NodeState) -> None:
        """Record that an address no longer responds. The next node at that address may belong to another cluster."""
        node.is_checked = False
        if self.cluster_id is not None:
            node.cluster_id = None
            self._check_seed_agreement()

    def _check_seed_agreement(self) -> None:
        """Record whether the seed nodes disagree about which cluster this is."""
        ids = {node.cluster_id for node in self._given} | {self.cluster_id}
        known = sorted(id for id in ids if id is not None)
        self._fault = f"the addresses belong to different clusters: {', '.join(known)}" if len(known) > 1 else None

    def _finish_discovery(self) -> None:
        """Fix the cluster id if it is still unknown, and wake the calls that are waiting for the topology."""
        if self._fault is None and self.cluster_id is None:
            self.cluster_id = next((node.cluster_id for node in self._nodes if node.cluster_id is not None), None)
        self._told.set()

    def _add_member(self, member: NodeState) -> None:
        if self._is_guarded and not member.is_tls:
            return  # don't send credentials in clear text; the other nodes forward to it
        known = self._pools.get(member.address)
        if known is not None:
            known.node.id, known.node.region = member.id, member.region
            if member.is_tls and not known.node.is_tls:
                known.use_tls()
            if known.node not in self._nodes:
                self._nodes.append(known.node)
        elif not any(node.id == member.id and node.is_checked for node in self._nodes):
            # Add it only if the node is not already reachable at another address.
            self._add_node(member)

    def _add_node(self, node: NodeState) -> None:
        if node.address not in self._pools:
            self._has_warned = self._has_warned or warn_of_clear_text(self._options.credentials, [node])
            self._pools[node.address] = ConnectionPool(node, self._options, self._loop)
            self._nodes.append(node)

    async def close(self) -> None:
        tasks = [*self._questions.values(), *filter(None, (self._learning, self._measuring))]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        await self._probe.close()
        for pool in self._pools.values():
            pool.close()
