"""Limits the request rates of databases, users and issuers, and the connections of users and issuers.

A request is counted once, by the process that its client is connected to. Every process has its own copy of each token
bucket, and decides without asking the others. A few times per second it reports the tokens that it has spent, and its
peers deduct them from their copies. So a rate holds for the whole cluster, however the clients are spread. Tokens that
several processes have spent concurrently become a debt, which delays later requests. Connection counts travel in the
same reports, except for those of an issuer's individual users, who are too many. Their limit applies to each process.

Reports are not retried. Processes that cannot reach each other therefore each allow the whole quota.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple, TypeAlias

from raftdoc.access.caller import Caller
from raftdoc.access.issuers import issuer_of
from raftdoc.access.quotas import NO_QUOTA, Quota
from raftdoc.cluster.services import NodeServices
from raftdoc.database.quotas.rpcs import REPORT_TRAFFIC
from raftdoc.errors import TRANSIENT_ERRORS, RateLimited, TooManyConnections
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.limits import NS_PER_MS, NS_PER_S
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request

CONTENTION_NS: Final = 2 * NS_PER_S
"""How long a bucket counts as contended after it has rejected a request. A client retries after one second."""
REFILL_INTERVAL_NS: Final = 20 * NS_PER_MS
"""`try_spend` refills at most this often. A burst can exceed the bucket by the tokens of this time, which is 2%."""


class TokenBucket:
    """Refills at `rate` tokens per second, and holds one second's worth.

    The balance is negative after other nodes have reported that they spent the same tokens. It is counted in
    billionths of a token, so that the arithmetic is exact.
    """

    __slots__ = ("_balance", "_rate", "_rejected_ns", "_updated_ns", "unreported")

    def __init__(self, rate: int, now_ns: int) -> None:
        self._rate = rate
        self._balance = rate * NS_PER_S
        self._updated_ns = now_ns
        self._rejected_ns: int | None = None
        self.unreported = 0
        """The tokens that this process has spent since its last report."""

    @property
    def rate(self) -> int:
        return self._rate

    @property
    def tokens(self) -> int:
        """The number of whole tokens as of the last `refill`."""
        return self._balance // NS_PER_S

    @property
    def wait_ns(self) -> int:
        """The time from the last `refill` until there is a token."""
        return max(0, -((self._balance - NS_PER_S) // self._rate))

    def refill(self, rate: int, now_ns: int) -> None:
        """Add the tokens since the last call. If the rate has changed, a debt keeps its duration, not its size."""
        balance = self._balance + max(0, now_ns - self._updated_ns) * self._rate
        if rate != self._rate:
            balance = balance * rate // self._rate
        self._balance, self._rate, self._updated_ns = min(balance, rate * NS_PER_S), rate, now_ns

    def spend(self, count: int) -> None:
        self._balance -= count * NS_PER_S

    def spend_here(self, count: int) -> None:
        """Spend tokens for the requests of this process, which it must report."""
        self.spend(count)
        self.unreported += count

    def try_spend(self, now_ns: int) -> bool:
        """Fast path: `spend_here` one token, if there is one. It skips a refill if the last one was recent."""
        if now_ns - self._updated_ns > REFILL_INTERVAL_NS:
            self.refill(self._rate, now_ns)
        if self._balance < NS_PER_S:
            return False
        self._balance -= NS_PER_S
        self.unreported += 1
        return True

    def take_unreported(self) -> int:
        count, self.unreported = self.unreported, 0
        return count

    def cap_debt(self, seconds: int) -> None:
        """Forgive the debt beyond this many seconds of the rate."""
        self._balance = max(self._balance, -seconds * self._rate * NS_PER_S)

    def record_rejection(self) -> None:
        self._rejected_ns = self._updated_ns

    @property
    def is_contended(self) -> bool:
        """Whether the bucket has recently rejected a request."""
        return self._rejected_ns is not None and self._updated_ns - self._rejected_ns < CONTENTION_NS


REPORT_INTERVAL_S: Final = 0.25
REPORT_TIMEOUT_NS: Final = NS_PER_S
CONNECTIONS_REPEAT_S: Final = 2
"""How often unchanged connection counts are reported again."""
CONNECTIONS_TTL_NS: Final = 3 * CONNECTIONS_REPEAT_S * NS_PER_S
"""How long the connections of a silent peer still count."""
WAIT_STEP_S: Final = 0.25
"""A waiting request checks at least this often whether the quota has been raised."""
THROTTLING_WINDOW_NS: Final = 300 * NS_PER_S
"""How long the health report mentions a tenant after its last throttled request."""
BUCKETS_BEFORE_EVICTION: Final = 1000
"""Above this many buckets, the full ones are evicted whenever the number has doubled."""
METERS_MAX: Final = 10_000
"""As many as there are verified tokens in the cache of `auth.token_verifier`."""

TenantKind: TypeAlias = Literal["database", "user", "issuer"]


class Tenant(NamedTuple):
    kind: TenantKind
    name: str


class _Meter(NamedTuple):
    """The cached rate counters of an issuer's user. They are valid until access changes or buckets are evicted."""

    access_number: int
    holders: tuple[Tenant, ...]
    user_bucket: TokenBucket | None
    issuer_bucket: TokenBucket | None


@dataclass(slots=True)
class _WaitQueue:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    length: int = 0


class TrafficLimiter:
    def __init__(self, services: NodeServices) -> None:
        self._me = services.node.node
        self._now_ns = services.node.clock.now_ns
        self._directory = services.directory
        self._dispatcher = services.dispatcher
        self._attempt = services.background_tasks.suppress_failure
        self.database_rates = services.directory.request_rates
        """A request needs this object only if its database is listed here, or its caller has a quota."""
        self._buckets: dict[Tenant, TokenBucket] = {}
        self._evicted_ns = 0
        self._buckets_max = BUCKETS_BEFORE_EVICTION
        self._meters: dict[tuple[str, str], _Meter] = {}
        """By `Identity.user` and `Identity.token`, which tells visitors apart."""
        self._queues: dict[tuple[Tenant, ...], _WaitQueue] = {}
        self._holders: dict[object, tuple[Tenant, ...]] = {}
        """For each connection to this process that counts: its user, and its issuer if it has one."""
        self._connections = Counter[Tenant]()
        self._peer_connections: dict[NodeId, tuple[int, dict[str, int]]] = {}
        """For each peer, when it last reported its connections, and their number by `Caller.account`."""
        self._has_news = asyncio.Event()
        self._throttled: dict[Tenant, tuple[int, int]] = {}
        """For each tenant, the number of its throttled requests, and the time of the last one."""
        family = services.registry.counter_family(
            "raftdoc_quota_throttled_total", "Requests and logins that a quota has rejected or delayed.", ("limit",)
        )
        limits = "database_rate", "user_rate", "issuer_rate", "connections"
        self._counters = {limit: family.bind(limit=limit) for limit in limits}

    # Rates ------------------------------------------------------------------------------------------

    def admit(self, database: str, caller: Caller | None, count: int = 1) -> tuple[int, RateLimited | None]:
        """Admit up to `count` requests. Return how many were admitted, and the error for the others, if any."""
        buckets = self._find_buckets(database, caller)
        admitted = max(0, min([count, *[bucket.tokens for bucket in buckets.values()]]))
        self._spend(buckets, admitted)
        if admitted == count:
            return count, None
        tenant, bucket = _slowest(buckets)
        bucket.record_rejection()
        self._record_throttling(tenant, f"{tenant.kind}_rate", count - admitted)
        detail = f"the {tenant.kind} {tenant.name} has a quota of {bucket.rate} requests per second"
        return admitted, RateLimited(detail, retry_after_ms=-(-bucket.wait_ns // NS_PER_MS))

    def try_admit_again(self, connection: object, caller: Caller, now_ns: int) -> bool:
        """Fast path for the users of issuers, who always have quotas: count another request and its connection.

        The request's database must have no rate. If this returns False, call `add_connection` and `admit`.
        """
        identity = caller.identity
        meter = self._meters.get((identity.user, identity.token))
        if meter is None:
            return False
        number, holders, user, issuer = meter
        if number != caller.number:
            return False
        if self._holders.get(connection) is not holders and not self._try_hand_over(connection, holders, caller):
            return False
        if user is not None and not user.try_spend(now_ns):
            return False
        if issuer is not None and not issuer.try_spend(now_ns):
            if user is not None:
                user.spend_here(-1)
            return False
        self._has_news.set()
        return True

    def try_admit_in_order(self, database: str, caller: Caller | None) -> bool:
        """Admit a request, unless it has to wait. If so, the caller must call `wait_for_admission`."""
        buckets = self._find_buckets(database, caller)
        if tuple(buckets) in self._queues or any(bucket.tokens < 1 for bucket in buckets.values()):
            tenant, _ = _slowest(buckets)
            self._record_throttling(tenant, f"{tenant.kind}_rate", 1)
            return False
        self._spend(buckets, 1)
        return True

    async def wait_for_admission(self, database: str, caller: Caller | None) -> None:
        """Wait until a request is admitted, after the earlier ones of the same database and user."""
        key = tuple(self._find_buckets(database, caller))
        queue = self._queues.setdefault(key, _WaitQueue())
        queue.length += 1
        try:
            async with queue.lock:
                await self._take_next_token(database, caller)
        finally:
            queue.length -= 1
            if not queue.length:
                del self._queues[key]

    async def _take_next_token(self, database: str, caller: Caller | None) -> None:
        while buckets := self._find_buckets(database, caller):
            if any(bucket.is_contended for bucket in buckets.values()):
                # Other clients retry instead of waiting here, and the faster side would take every token. So this
                # queue takes half of the rate, on credit if necessary, and leaves the rest to the retrying clients.
                await asyncio.sleep(2 / min(bucket.rate for bucket in buckets.values()))
                buckets = self._find_buckets(database, caller)
                if all(bucket.tokens > -bucket.rate for bucket in buckets.values()):
                    break
            elif wait_ns := _slowest(buckets)[1].wait_ns:
                await asyncio.sleep(min(wait_ns / NS_PER_S, WAIT_STEP_S))
            else:
                break
        self._spend(buckets, 1)

    def _find_buckets(self, database: str, caller: Caller | None) -> dict[Tenant, TokenBucket]:
        """Return the refilled buckets that a request draws from."""
        if caller is not None and caller.identity.credential == "secret":
            return {}  # the cluster's own work, such as scheduled backups
        tenants = [] if caller is None or caller.quota is None else [*_list_holders(caller)]
        # Safety: a user without rights in a database must not use up its rate.
        if database in self.database_rates and (caller is None or caller.rights.can_see(database)):
            tenants.append(Tenant("database", database))
        return {tenant: bucket for tenant in tenants if (bucket := self._refill(tenant)) is not None}

    def _refill(self, tenant: Tenant) -> TokenBucket | None:
        """Return the bucket of a tenant, or None if it has no rate."""
        kind, name = tenant
        rate = self.database_rates.get(name) if kind == "database" else self._quota_of(tenant).requests_per_s
        if rate is None:
            self._buckets.pop(tenant, None)
            return None
        now_ns, bucket = self._now_ns(), self._buckets.get(tenant)
        if bucket is None:
            bucket = self._buckets[tenant] = TokenBucket(rate, now_ns)
        bucket.refill(rate, now_ns)
        return bucket

    def _quota_of(self, tenant: Tenant) -> Quota:
        """Return the quota of a user or an issuer."""
        access, (kind, name) = self._directory.catalog.access, tenant
        if kind == "user" and (user := access.users.get(name)) is not None:
            return Quota(*user.quota)
        record = access.issuers.get(name if kind == "issuer" else issuer_of(name))
        if record is None:
            return NO_QUOTA
        return record.settings.quota if kind == "issuer" else record.settings.user_quota

    def _spend(self, buckets: dict[Tenant, TokenBucket], count: int) -> None:
        for bucket in buckets.values() if count else ():
            bucket.spend_here(count)
            self._has_news.set()

    # Connections ------------------------------------------------------------------------------------

    def add_connection(self, connection: object, caller: Caller) -> None:
        """Count a connection for a user and its issuer until `remove_connection`, unless it counts already.

        Raises:
            TooManyConnections: one of them has as many as its quota allows.
        """
        holders = _list_holders(caller)
        if self._holders.get(connection) != holders:
            self.remove_connection(connection)
            for tenant in holders:
                self._check_connection_count(tenant)
            self._connections.update(holders)
            self._note_connection_change(holders)
        self._holders[connection] = holders
        if caller.issuer:
            if len(self._meters) >= METERS_MAX:
                self._meters.clear()
            self._meters[caller.name, caller.identity.token] = _Meter(
                caller.number, holders, *map(self._refill, holders)
            )

    def _try_hand_over(self, connection: object, holders: tuple[Tenant, ...], caller: Caller) -> bool:
        """Count a connection for another user of the same issuer. Behind a proxy, this happens with each request."""
        earlier, user, limit = self._holders.get(connection), holders[0], caller.quota and caller.quota.connections
        count = self._connections.get(user, 0)
        if earlier is None or earlier[-1] != holders[-1] or (limit and count >= limit):
            return False
        self._holders[connection] = holders
        self._connections[user] = count + 1
        self._uncount(earlier[0])
        return True

    def _check_connection_count(self, tenant: Tenant) -> None:
        if (limit := self._quota_of(tenant).connections) is None:
            return
        since_ns, name = self._now_ns() - CONNECTIONS_TTL_NS, _name_in_reports(tenant)
        reports = [counts for time_ns, counts in self._peer_connections.values() if time_ns > since_ns]
        if self._connections[tenant] + sum([counts.get(name, 0) for counts in reports]) >= limit:
            self._record_throttling(tenant, "connections", 1)
            raise TooManyConnections(
                f"the {tenant.kind} {tenant.name} has a quota of {limit} connections, and all are in use"
            )

    def remove_connection(self, connection: object) -> None:
        if (holders := self._holders.pop(connection, None)) is None:
            return
        for tenant in holders:
            self._uncount(tenant)
        self._note_connection_change(holders)

    def _uncount(self, tenant: Tenant) -> None:
        if left := self._connections.pop(tenant) - 1:
            self._connections[tenant] = left

    def _note_connection_change(self, holders: Sequence[Tenant]) -> None:
        if any(map(self._is_reported, holders)):
            self._has_news.set()

    def _is_reported(self, tenant: Tenant) -> bool:
        """Return whether the peers need the connection count of a tenant."""
        return not issuer_of(tenant.name) and self._quota_of(tenant).connections is not None

    def on_catalog_changed(self) -> None:
        """Report the open connections of a user who has just been given a quota."""
        if self._connections:
            self._has_news.set()

    # Reports ----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Report this process's use of quotas to its peers, until cancelled. Without quotas, nothing is sent."""
        connections: dict[str, int] = {}
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(CONNECTIONS_REPEAT_S if connections else None):
                    await self._has_news.wait()
            self._has_news.clear()
            spent = [(*tenant, each.take_unreported()) for tenant, each in self._buckets.items() if each.unreported]
            had_connections = bool(connections)
            connections = {
                _name_in_reports(each): n for each, n in self._connections.items() if self._is_reported(each)
            }
            if spent or connections or had_connections:
                report = spent, [*connections.items()]
                await fan_out(self._send_report(peer, *report) for peer in self._directory.nodes() if peer != self._me)
            self._evict_idle()
            await asyncio.sleep(REPORT_INTERVAL_S)

    async def _send_report(self, peer: NodeId, *report: object) -> None:
        with self._attempt("reporting the use of quotas", CATALOG_GROUP), suppress(*TRANSIENT_ERRORS):
            request = self._dispatcher.internal_request(self._now_ns() + REPORT_TIMEOUT_NS)
            await self._dispatcher.dispatch_to_node(peer, REPORT_TRAFFIC, request, self._me, *report)

    async def receive_report(
        self,
        _request: Request,
        peer: NodeId,
        spent: Sequence[tuple[TenantKind, str, int]],
        connections: Sequence[tuple[str, int]],
    ) -> None:
        self._peer_connections[peer] = self._now_ns(), dict(connections)
        for kind, name, count in spent:
            if (bucket := self._refill(Tenant(kind, name))) is not None:
                bucket.spend(count)
                # Each process can spend a full bucket and its credit. More was spent at an earlier, higher rate.
                bucket.cap_debt(2 * len(self._directory.catalog.nodes))
        self._evict_idle()

    def _evict_idle(self) -> None:
        """Evict full buckets and old throttling counts now and then, because their tenants may no longer exist."""
        now_ns = self._now_ns()
        if now_ns - self._evicted_ns < THROTTLING_WINDOW_NS and len(self._buckets) <= self._buckets_max:
            return
        self._evicted_ns = now_ns
        for tenant in list(self._buckets):
            if (bucket := self._refill(tenant)) is not None and bucket.tokens == bucket.rate and not bucket.unreported:
                del self._buckets[tenant]
        self._buckets_max = max(BUCKETS_BEFORE_EVICTION, 2 * len(self._buckets))
        self._meters.clear()
        self._throttled = {tenant: self._throttled[tenant] for tenant, _ in self.list_throttled()}

    # Diagnostics ------------------------------------------------------------------------------------

    def list_throttled(self) -> list[tuple[Tenant, int]]:
        """Return the tenants that this process has recently throttled, and how many of their requests."""
        since_ns = self._now_ns() - THROTTLING_WINDOW_NS
        return [(tenant, count) for tenant, (count, last_ns) in self._throttled.items() if last_ns > since_ns]

    def _record_throttling(self, tenant: Tenant, limit: str, count: int) -> None:
        self._counters[limit].value += count
        if tenant.kind == "user" and (issuer := issuer_of(tenant.name)):
            # There can be any number of such users, so they are listed together.
            tenant = Tenant("issuer", issuer)
        now_ns = self._now_ns()
        earlier, last_ns = self._throttled.get(tenant, (0, now_ns))
        self._throttled[tenant] = count + (earlier if now_ns - last_ns < THROTTLING_WINDOW_NS else 0), now_ns


def _list_holders(caller: Caller) -> tuple[Tenant, ...]:
    """Return the user and the issuer whose quotas apply to a caller."""
    if not caller.issuer:
        return (Tenant("user", caller.name),)
    return Tenant("user", caller.quota_holder), Tenant("issuer", caller.issuer)


def _name_in_reports(tenant: Tenant) -> str:
    return f"{tenant.name}:" if tenant.kind == "issuer" else tenant.name


def _slowest(buckets: dict[Tenant, TokenBucket]) -> tuple[Tenant, TokenBucket]:
    """Return the bucket that is the last to have a token."""
    return max(buckets.items(), key=lambda pair: pair[1].wait_ns)
