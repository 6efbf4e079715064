"""Runs an operation where its data is: `PlacementResolver` finds the group, and the dispatcher finds a node of that
group.

If this node has a replica, it runs the operation itself. Otherwise the operation is sent by RPC to a node that has one,
preferably the leader, or for a stale read the nearest. If a node fails, an operation that certainly had no effect goes
to the next one. `router` does that for commands, and `retries` handles routing errors.

    dispatch(QUERY, request, "shop", ...)                           in its group, or by `RpcHandlers.over_shards`
    dispatch_to_group(group, QUERY, request, "shop", ...)           in one group of a sharded database
    dispatch_to_groups(groups, QUERY, request, "shop", ...)         in several groups, concurrently
    dispatch_to_primary(REQUEST, request, "shop", ...)              in the primary shard
    dispatch_to_leader(group, QUERY, request, "shop", ...)          in one group, on its leader
    dispatch_to_replica(node, group, QUERY, request, "shop", ...)   in one group, on the given node only
    dispatch_to_node(node, DIAGNOSE, request, ...)                  on one node, about that node
    read_after_write(INDEXES, request, "shop", ...)                 like `dispatch`, after the request's own write
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial
from random import Random
from typing import Any, NamedTuple, TypeAlias

from raftdoc.access.caller import Caller
from raftdoc.errors import (
    NoLeader,
    NotFound,
    NotHosted,
    NotLeader,
    OnePartOnly,
    RaftdocError,
    Resharded,
    StalenessNotMet,
)
from raftdoc.ids import CATALOG_GROUP, GroupId, NodeId
from raftdoc.limits import QUERY_PARSED_AT_ONCE_BYTES_MAX
from raftdoc.node.node import Node
from raftdoc.node.replica import Replica
from raftdoc.node.tenants import PEER_CALL_COST_NS, Tenant
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.routing.callers import CallerResolver
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.fast_path import maybe_await
from raftdoc.routing.leaders import LeaderTracker
from raftdoc.routing.placement import Placement, PlacementResolver
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.routing.retries import RoutingRetries
from raftdoc.routing.router import Router
from raftdoc.routing.rpc.attempts import RpcAttempts, should_try_next_node
from raftdoc.routing.rpc.client import RpcClient
from raftdoc.routing.rpc.encoding import Result, RpcCall, RpcKind, decode_response, encode_call
from raftdoc.routing.rpc.server import RpcServer
from raftdoc.telemetry.tracing import GROUP_ATTRIBUTE, NO_SPAN, PEER_ATTRIBUTE

Handler: TypeAlias = Callable[..., Any]
"""`handler(request, database, *arguments)` returns the result of an RPC, or an awaitable of it.

If the RPC's kind has `is_of_node` set, its handler gets no database argument.
"""


class RpcHandlers(NamedTuple):
    """The handlers for one kind of RPC: one row of the table that `RpcDispatcher.register_handlers` takes."""

    here: Handler
    """Runs the operation on this node's replica of one group, on behalf of this node or of a peer."""
    over_shards: Handler | None = None
    """Coordinates the operation in a sharded database, by RPCs to single groups.

    If None, sharded databases reject it.
    """
    for_peer: Handler | None = None
    """A fast path that replaces `here` for a peer's request, and may return the result without a task."""
    lack_of: Callable[[Replica], str] | None = None
    """Returns what the local replica lacks for this RPC, or "". If it lacks something, other nodes are tried first."""


class RpcDispatcher:
    def __init__(
        self,
        node: Node,
        directory: ClusterDirectory,
        router: Router,
        placements: PlacementResolver,
        retries: RoutingRetries,
        leaders: LeaderTracker,
        random: Random,
        callers: CallerResolver,
    ) -> None:
        self._directory = directory
        self._router = router
        self._placements = placements
        self._retries = retries
        self._leaders = leaders
        self._is_up = node.is_peer_responsive
        self._callers = callers
        self._me = node.node
        self._beside = node.executors
        self._tenants, self._admission = node.tenants, node.admission
        self._kinds: dict[str, RpcKind[Any]] = {}
        self._here: dict[str, Handler] = {}
        self._for_peers: dict[str, Handler] = {}
        self._lacks: dict[str, Callable[[Replica], str]] = {}
        self._over_shards: dict[str, Handler] = {}
        self._client = RpcClient(node, random.getrandbits(62))
        self._server = RpcServer(node, self._kinds, self._serve_peer_call)

    def register_handlers(self, table: Mapping[RpcKind[Any], RpcHandlers]) -> None:
        """Register the handlers of all RPCs.

        They need the dispatcher themselves, so the constructor cannot take them.
        """
        assert not self._kinds, "the handlers are set once"
        for kind, handlers in table.items():
            assert kind.name not in self._kinds, kind.name
            self._kinds[kind.name] = kind
            self._here[kind.name] = handlers.here
            self._for_peers[kind.name] = handlers.for_peer or handlers.here
            if handlers.over_shards is not None:
                self._over_shards[kind.name] = handlers.over_shards
            if handlers.lack_of is not None:
                self._lacks[kind.name] = handlers.lack_of

    def internal_request(self, deadline_ns: int) -> Request:
        """Return a request that the node makes on its own behalf, with its own rights."""
        return Request(deadline_ns, RequestReport(), caller=self._callers.node_caller())

    def internal_subrequest(self, request: Request) -> Request:
        """Return a request with the node's own rights that serves another request.

        It is bound to the same database.
        """
        return Request(
            request.deadline_ns,
            RequestReport(),
            caller=self._callers.node_caller(),
            bound_to=request.bound_to,
            span=request.span,
            label=request.label,
            is_held=request.is_held,
            on_behalf_of=request.on_behalf_of or ("" if request.caller is None else request.caller.identity.user),
        )

    def dispatch(
        self, kind: RpcKind[Result], request: Request, database: str, *arguments: Any
    ) -> Coroutine[Any, Any, Result]:
        """Run an operation on a node that has the data, and return its result.

        Raises:
            OnePartOnly: the database is sharded, and the operation does not support that.
            OutcomeUnknown: a write was sent, but its response was lost. It is not retried.
            RaftdocError: whatever the operation raises, on whichever node it ran.
        """
        run = self._retries.run_bound if kind.is_write else self._retries.run
        return run(partial(self.dispatch_once, kind), request, database, *arguments)

    async def dispatch_once(self, kind: RpcKind[Result], request: Request, database: str, *arguments: Any) -> Result:
        """Like `dispatch`, for a caller that runs the loop of `RoutingRetries` itself."""
        done: Result
        is_whole = request.shard is None and not request.is_forwarded
        replica = self._directory.database_replica(database) if is_whole else None
        if is_whole and replica is None:
            record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
            if record.parts:
                handler = self._over_shards.get(kind.name)
                if handler is None:
                    raise OnePartOnly(f"{database} has {len(record.parts)} shards, and this does not work there yet")
                done = await handler(request, database, *arguments)
                return done
        elif (
            replica is not None
            and kind.name not in self._lacks
            and not self._directory.is_lagging_read_replica(replica)
        ):
            # Fast path: nearly every operation ends here, so skip the setup for finding another node.
            try:
                done = await self._here[kind.name](request, database, *arguments)
            except RaftdocError as error:
                if not should_try_next_node(error):
                    raise
            else:
                return done
        return await self._dispatch_with_retries(kind, request, database, arguments)

    async def dispatch_to_group(
        self, group: GroupId, kind: RpcKind[Result], request: Request, database: str, *arguments: Any
    ) -> Result:
        """Run an operation in one group of a sharded database, and return its result. Raises like `dispatch`."""
        subrequest = request.for_shard(group).with_shard_span()
        try:
            with subrequest.span or NO_SPAN:
                return await self._dispatch_with_retries(kind, subrequest, database, arguments)
        finally:
            request.report.merge(subrequest.report)

    async def dispatch_to_primary(
        self, kind: RpcKind[Result], request: Request, database: str, *arguments: Any
    ) -> Result:
        """Run an operation in the primary shard, or in the only group, and return its result.

        Raises like `dispatch`.
        """

        async def attempt(request: Request, database: str) -> Result:
            record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns)
            if record.parts:
                return await self.dispatch_to_group(record.group, kind, request, database, *arguments)
            return await self._dispatch_with_retries(kind, request, database, arguments)

        return await (self._retries.run_bound if kind.is_write else self._retries.run)(attempt, request, database)

    async def dispatch_to_leader(
        self, group: GroupId, kind: RpcKind[Result], request: Request, database: str, *arguments: Any
    ) -> Result:
        """Run a read on the leader of a group, even if this node has a replica, and return its result.

        This spreads the work of reads over many groups across the nodes. Raises like `dispatch`.
        """
        leader = self._leaders.best_guess(group)
        if leader is not None and leader != self._me and self._is_up(leader):
            subrequest = request.for_shard(group).with_shard_span()
            try:
                with subrequest.span or NO_SPAN:
                    return await self._call_peer(subrequest, kind, database, arguments, leader, group)
            except RaftdocError as error:
                if isinstance(error, NotLeader) and error.leader is not None:
                    self._leaders.record_hint(group, error.leader)
                if not should_try_next_node(error):
                    raise
            finally:
                request.report.merge(subrequest.report)
        return await self.dispatch_to_group(group, kind, request, database, *arguments)

    async def dispatch_to_replica(
        self, node: NodeId, group: GroupId, kind: RpcKind[Result], request: Request, database: str, *arguments: Any
    ) -> Result:
        """Run a read in one group on a specific node, which has state that the other replicas lack.

        Raises:
            NoLeader: the node cannot be reached.
            RaftdocError: whatever the operation raises there.
        """
        subrequest = request.for_shard(group).with_shard_span()
        try:
            with subrequest.span or NO_SPAN:
                if node == self._me:
                    result: Result = await self._here[kind.name](subrequest, database, *arguments)
                    return result
                if not self._is_up(node):
                    raise NoLeader(f"{node} cannot be reached now")
                return await self._call_peer(subrequest, kind, database, arguments, node, group)
        finally:
            request.report.merge(subrequest.report)

    async def dispatch_to_groups(
        self, groups: Iterable[GroupId], kind: RpcKind[Result], request: Request, database: str, *arguments: Any
    ) -> list[Result]:
        """Run an operation in several groups concurrently, and return the results in the order of the groups.

        The first error is raised, and cancels the reads in the other groups.
        """
        return await fan_out(self.dispatch_to_group(group, kind, request, database, *arguments) for group in groups)

    async def dispatch_to_node(self, node: NodeId, kind: RpcKind[Result], request: Request, *arguments: Any) -> Result:
        """Run a node-level operation, which needs no group, on the given node and return its result.

        Raises:
            NoLeader: the node cannot be reached.
            DeadlineExceeded: the node does not respond in time.
            RaftdocError: whatever the operation raises.
        """
        if node == self._me:
            result: Result = await self._here[kind.name](request, *arguments)
            return result
        if not self._is_up(node):
            raise NoLeader(f"node {node} cannot be asked now")
        operation = encode_call(kind, "", arguments, request)
        answer = await self._client.call(node, CATALOG_GROUP, operation, request.deadline_ns, is_write=kind.is_write)
        return decode_response(kind, answer, request)

    async def read_after_write(self, kind: RpcKind[Result], request: Request, database: str, *arguments: Any) -> Result:
        """Run a read that sees the write which the request has just made. Raises like `dispatch`.

        If the database was split in between, even a peer's request reads the new shards. The peer cannot restart it,
        because its write is applied.
        """
        request = request._replace(min_index=request.report.indexes)
        try:
            return await self.dispatch(kind, request, database, *arguments)
        except (Resharded, OnePartOnly):
            return await self.dispatch(kind, request.subrequest(), database, *arguments)

    async def _dispatch_with_retries(
        self, kind: RpcKind[Result], request: Request, database: str, arguments: tuple[Any, ...]
    ) -> Result:
        attempts, pause_count = RpcAttempts(), 0
        last: RaftdocError | None = None
        while True:
            peer: NodeId | None = None
            nearer: list[NodeId] = []
            try:
                replica = None if request.is_forwarded else self._find_local_replica(request, database)
                if replica is not None and self._should_bypass(kind, request, replica, has_failed=last is not None):
                    peer = self._fallback_peer(replica, attempts)
                if replica is not None and peer is not None:
                    return await self._call_peer(request, kind, database, arguments, peer, replica.group)
                if request.is_forwarded or replica is not None:
                    result: Result = await self._here[kind.name](request, database, *arguments)
                    return result
                placement = await self._find_placement(request, database, is_doubted=last is not None)
                if self._me in placement.hosts:
                    await self._router.wait_for_replica(placement.group, request.deadline_ns)
                    if self._find_local_replica(request, database) is not None:
                        continue
                if request.consistency == "stale":
                    nearer = self._find_nearer_replicas(request, placement.group)
                peer = attempts.choose_next_node(
                    placement.hosts, self._leaders.best_guess(placement.group), self._is_up, nearer
                )
                if peer is not None:
                    return await self._call_peer(request, kind, database, arguments, peer, placement.group)
                last = last or NoLeader("none of the nodes that have this database can be reached")
            except RaftdocError as error:
                if request.is_forwarded or not (
                    should_try_next_node(error) or (peer in nearer and isinstance(error, StalenessNotMet))
                ):
                    raise
                last = error
            if peer is None:
                if request.asks_once:
                    raise last
                await self._router.back_off(pause_count, request.deadline_ns, last)
                attempts.reset()
                pause_count += 1

    def _find_nearer_replicas(self, request: Request, group: GroupId) -> list[NodeId]:
        """Return the replicas that a stale read tries before the leader."""
        record = self._directory.group_record(group)
        hosts = () if record is None else record.hosts
        return self._leaders.find_nearer_replicas(group, hosts, request.min_index_of(group))

    def _should_bypass(self, kind: RpcKind[Any], request: Request, replica: Replica, *, has_failed: bool) -> bool:
        """Return whether to try the peers before the local replica. `has_failed` is true after the first attempt."""
        if request.consistency != "stale":
            # Otherwise a slow read replica would hold up the reads, splits and transactions of its node.
            if self._directory.is_lagging_read_replica(replica):
                return True
        elif has_failed and replica.machine.applied_index < request.min_index_of(replica.group):
            return True
        lack_of = self._lacks.get(kind.name)
        return lack_of is not None and bool(lack_of(replica))

    def _fallback_peer(self, replica: Replica, attempts: RpcAttempts) -> NodeId | None:
        """Return a peer to use instead of the local replica, or None if no peer is left."""
        others = [host for host in self._placements.group_placement(replica.group).hosts if host != self._me]
        return attempts.choose_next_node(others, self._leaders.best_guess(replica.group), self._is_up)

    def _find_local_replica(self, request: Request, database: str) -> Replica | None:
        """Return the local replica that can serve a request, or None."""
        if request.shard is None:
            return self._directory.database_replica(database)
        replica = self._directory.group_replica(request.shard)
        is_unusable = request.consistency == "stale" and replica and self._directory.is_behind_shard_layout(replica)
        return None if is_unusable else replica

    async def _find_placement(self, request: Request, database: str, *, is_doubted: bool) -> Placement:
        """Return the group that serves a request, and its hosts."""
        record = await self._placements.fetch_record(database, deadline_ns=request.deadline_ns, is_doubted=is_doubted)
        if request.shard is None and not record.parts:
            return self._placements.group_placement(record.group)
        if request.shard is None or request.shard not in record.groups:
            # The request's shard belongs to an earlier database with this name.
            raise NotFound("database", database)
        return self._placements.group_placement(request.shard)

    async def _call_peer(
        self,
        request: Request,
        kind: RpcKind[Result],
        database: str,
        arguments: tuple[Any, ...],
        peer: NodeId,
        group: GroupId,
    ) -> Result:
        request.check_not_cancelled()
        self._directory.check_target(request, database, group)
        span = request.span and request.span.start_child(
            "forward", {GROUP_ATTRIBUTE: group, PEER_ATTRIBUTE: peer}, "client"
        )
        parent = span.pack() if span else b""
        is_divided = database in self._directory.resharded and self._is_routed_to_split_shard(request, database)
        is_queued = kind.is_queued and request.departure is not None and not request.slot.continues_transaction
        operation = encode_call(
            kind, database, arguments, request, is_divided=is_divided, parent=parent, is_queued=is_queued
        )
        with span or NO_SPAN:
            answer = await self._client.call(
                peer,
                group,
                operation,
                request.deadline_ns,
                is_write=kind.is_write,
                is_patient=kind.is_patient,
                user=request.user,
                cancellation=request.cancellation,
                departure=request.departure if is_queued and kind.is_write else None,
            )
        try:
            return decode_response(kind, answer, request)
        finally:
            if request.report.leader is not None:
                self._leaders.record_hint(group, request.report.leader)

    def _is_routed_to_split_shard(self, request: Request, database: str) -> bool:
        """Return whether a request is routed to a shard of a database that started as a single group."""
        if request.shard is None or request.is_undivided:
            return False
        record = self._directory.database_record(database)
        return record is not None and record.was_unsharded

    def _serve_peer_call(self, group: GroupId, call: RpcCall) -> Awaitable[Any] | Any:
        """Run an operation on the local replica, on behalf of another node.

        Raises:
            NotHosted: this node has no replica of the database, or the name belongs to another group. In both cases,
                one of the two nodes has a stale catalog.
        """
        tenant = self._tenants.begin_request(call.database, PEER_CALL_COST_NS)
        if call.kind.is_of_node:
            request = call.request._replace(caller=self._resolve_caller(call))
            return self._for_peers[call.kind.name](request, *call.kind.decode_arguments(call.arguments))
        # A call to a shard may be one share of a request that has begun, and so is not queued.
        is_queued = call.is_queued and self._directory.database_replica(call.database) is not None
        if is_queued and (due := self._admission.admit(call.request, call.kind.name, PEER_CALL_COST_NS)):
            return self._run_peer_call_when_due(due, group, call, tenant)
        return self._run_peer_call(group, call, tenant)

    async def _run_peer_call_when_due(
        self, due: Awaitable[None], group: GroupId, call: RpcCall, tenant: Tenant | None
    ) -> Any:
        await due
        return await maybe_await(self._run_peer_call(group, call, tenant))

    def _run_peer_call(self, group: GroupId, call: RpcCall, tenant: Tenant | None) -> Awaitable[Any] | Any:
        owner = self._directory.owning_database(group)
        is_served = owner is not None and owner.name == call.database and owner.state == "open"
        if owner is None or not is_served or self._directory.group_replica(group) is None:
            raise self._not_hosted_error(group)
        request = call.request._replace(
            shard=group,
            bound_to=owner if call.kind.is_write else None,
            is_undivided=not call.is_divided and (not owner.parts or owner.was_unsharded),
            caller=self._resolve_caller(call),
        )
        if tenant is not None:
            tenant.begin_user_request(request.caller, PEER_CALL_COST_NS)
        if call.byte_count > QUERY_PARSED_AT_ONCE_BYTES_MAX:
            return self._serve_large_peer_call(call, request)
        return self._for_peers[call.kind.name](request, call.database, *call.kind.decode_arguments(call.arguments))

    def _resolve_caller(self, call: RpcCall) -> Caller | None:
        if call.sender is None:
            # A node that still believes the cluster to be open sends no caller.
            return self._callers.refresh(None)
        identity, number, bindings = call.sender
        caller = self._callers.resolve(identity, number)
        return caller.with_rights(caller.rights.with_bindings(bindings)) if bindings else caller

    async def _serve_large_peer_call(self, call: RpcCall, request: Request) -> Any:
        """Run an operation whose arguments are too large to decode on the event loop."""
        arguments = await wait_despite_cancellation(self._beside.run_query(call.kind.decode_arguments, call.arguments))
        return await self._here[call.kind.name](request, call.database, *arguments)

    def _not_hosted_error(self, group: GroupId) -> NotHosted:
        record = self._directory.group_record(group)
        return NotHosted(group, () if record is None else record.replicas)
