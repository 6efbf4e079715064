"""Measures how much a sequence of heavy requests delays light clients that run continuously.

Four light clients send a request every PERIOD_S. They write and read single documents, both in the database that the
heavy requests use and in another one. To avoid coordinated omission, each request is due on schedule whether or not the
previous one was answered, and requests that were due during a stall count with the time they would have waited.
Requests that were in flight while this process itself was stalled (a paused virtual machine, or CPU contention) are
meaningless, and are discarded.
"""

from __future__ import annotations

import asyncio
import http
import json
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from raftdoc.client.call import build_path
from raftdoc.client.control import AdminClient, AdminResponse, NodeUnreachable, leader_url
from raftdoc.client.options import ClientOptions
from raftdoc.tools.bench.connection import LoadConnection, run_on_fast_loop
from raftdoc.tools.bench.heavy_requests import HEAVY, HeavyCollection, HeavyRequest, heavy_collections
from raftdoc.tools.bench.histogram import Histogram
from raftdoc.tools.bench.workload import Requests, Target, Workload
from raftdoc.tools.console import CommandFailed

PERIOD_S: Final = 0.01
WATCHED_S_MIN: Final = 1.0
"""The minimum time to observe the light clients per heavy request, since even a quick one may slow later requests."""
REQUEST_TIMEOUT_S: Final = 120
SMALL_KEYS: Final = 100
OTHERS_MAX: Final = 8
PAUSE_NS: Final = 200_000_000
"""If a timer in this process fires this late, the machine stalled the process, and no node is to blame."""
READY_POLL_S: Final = 0.05
STATEMENT_BYTES: Final = 120
BASELINE_NAME: Final = "nothing"
"""The name of the first result row, which measures the light clients alone."""


class Latencies(NamedTuple):
    """The latencies of one light client during one heavy request."""

    who: str
    p99_ms: float
    silence_ms: float
    """The longest time between two successful responses."""
    errors: int


class HeavyResult(NamedTuple):
    """The result for one heavy request."""

    name: str
    status: int
    """The response status, or 0 if no response arrived in time."""
    refusal: str
    """The error message, if the request failed."""
    took_ms: float
    felt: tuple[Latencies, ...]
    leaders_changed: bool


class NeighboursFailed(CommandFailed):
    """The benchmark could not start. The message says why."""


class PauseDetector:
    """Detects when this process was stalled."""

    def __init__(self) -> None:
        self._last_ns = time.perf_counter_ns()
        self._late_ns = 0
        """The time of the most recent late tick."""

    async def beat(self) -> None:
        """Tick regularly until cancelled."""
        while True:
            await asyncio.sleep(PERIOD_S / 2)
            now_ns = time.perf_counter_ns()
            if now_ns - self._last_ns > PAUSE_NS:
                self._late_ns = now_ns
            self._last_ns = now_ns

    def was_steady(self, since_ns: int, now_ns: int) -> bool:
        """Return whether this process ran without stalls since `since_ns`, with a margin for
        nodes that stalled longer.
        """
        return now_ns - self._last_ns <= PAUSE_NS and since_ns > self._late_ns + PAUSE_NS


class SmallClient:
    """One connection that sends small requests at a steady rate."""

    def __init__(self, who: str, workload: Workload, database: str, target: Target, pulse: PauseDetector) -> None:
        self.who = who
        self._probe = pulse
        self._target = target
        requests = Requests(workload, database, key_count=SMALL_KEYS, document_bytes=200, batch=1, seed=1)
        self._make = requests.source(target)
        self._is_over = False
        self.reset()

    def reset(self) -> None:
        """Discard the measurements so far."""
        self._histogram = Histogram()
        self._errors = 0
        self._silence_ns = 0
        self._last_good_ns = time.perf_counter_ns()

    def latencies(self) -> Latencies:
        """Return the measurements since the last reset."""
        now_ns = time.perf_counter_ns()
        silence_ns = self._silence_ns
        if self._probe.was_steady(self._last_good_ns, now_ns):
            silence_ns = max(silence_ns, now_ns - self._last_good_ns)
        return Latencies(self.who, self._histogram.quantile(0.99) / 1e6, silence_ns / 1e6, self._errors)

    async def run(self) -> None:
        """Send requests until `stop` is called, reconnecting whenever the connection is lost."""
        loop = asyncio.get_running_loop()
        while not self._is_over:
            lost: asyncio.Future[Any] = loop.create_future()
            factory = partial(LoadConnection, self._next, self._on_response, lost.set_result)
            try:
                await loop.create_connection(factory, self._target.host, self._target.port, ssl=self._target.tls)
                await lost
            except OSError:
                self._errors += 1
            await asyncio.sleep(PERIOD_S)

    def stop(self) -> None:
        self._is_over = True

    def _next(self) -> bytes | None:
        return None if self._is_over else self._make()

    def _on_response(self, status: int, latency_ns: int, now_ns: int) -> float:
        if status not in (http.HTTPStatus.OK, http.HTTPStatus.CREATED):
            self._errors += 1
            return PERIOD_S
        # The request may have been sent before the last reset.
        is_steady = self._probe.was_steady(min(self._last_good_ns, now_ns - latency_ns), now_ns)
        silence_ns, self._last_good_ns = now_ns - self._last_good_ns, now_ns
        if not is_steady:
            return PERIOD_S
        self._silence_ns = max(self._silence_ns, silence_ns)
        period_ns, waited_ns = round(PERIOD_S * 1e9), latency_ns
        while waited_ns > 0:
            # Also record the requests that were due in the meantime, which would have waited too.
            self._histogram.record(waited_ns)
            waited_ns -= period_ns
        return max(0.0, PERIOD_S - latency_ns / 1e9)


def run_neighbours(
    urls: Sequence[str],
    database: str,
    *,
    key_count: int,
    only: Sequence[str] = (),
    options: ClientOptions | None = None,
    on_row: Callable[[HeavyResult], None],
) -> list[HeavyResult]:
    """Run the heavy requests, or only those named in `only`, and return the effect of each on the light clients.

    Missing collections are created and filled first. This blocks until the benchmark is done.

    Raises:
        NodeUnreachable: no node responds.
        NeighboursFailed: the databases or their documents cannot be created, or a name is unknown.
    """
    options = options or ClientOptions()
    control = AdminClient(urls, options)
    chosen = select_requests(only)
    needed = {heavy.collection for heavy in chosen}
    _check_unused(control, database, heavy_collections(key_count))
    for name in (database, *_other_database_names(database)):
        _create_database(control, name)
    url, other = _find_leader(control, database)
    for fill in heavy_collections(key_count):
        if fill.collection in needed:
            _create_collection(control, url, database, fill)
    for name in (database, other):
        small = Requests("mixed", name, key_count=SMALL_KEYS, document_bytes=200, batch=1, seed=1)
        for body in small.fill(SMALL_KEYS):
            _expect(control.call("POST", f"{url}{small.path}", body, content_type="application/x-ndjson"))
    target = Target.of(url, options.credentials.header_line, control.tls_for(url))
    return run_on_fast_loop(_drive(control, url, target, (database, other), chosen, on_row))


def select_requests(only: Sequence[str]) -> list[HeavyRequest]:
    """Return the heavy requests with these names, or all of them if `only` is empty.

    Raises:
        NeighboursFailed: one of the names is unknown.
    """
    known = {heavy.name: heavy for heavy in HEAVY}
    unknown = [name for name in only if name not in known]
    if unknown:
        raise NeighboursFailed(f"there is no request {unknown[0]!r}; there are: {', '.join(known)}")
    return [known[name] for name in only or known]


async def _drive(
    control: AdminClient,
    url: str,
    target: Target,
    databases: tuple[str, str],
    chosen: Sequence[HeavyRequest],
    on_row: Callable[[HeavyResult], None],
) -> list[HeavyResult]:
    (database, other), pulse = databases, PauseDetector()
    clients = [
        SmallClient(f"{place} {workload}", workload, name, target, pulse)
        for place, name in (("other", other), ("same", database))
        for workload in ("put", "get")
    ]
    rows = []
    async with asyncio.TaskGroup() as tasks:
        beating = tasks.create_task(pulse.beat())
        for client in clients:
            tasks.create_task(client.run())
        for heavy in (None, *chosen):
            rows.append(await _measure_request(control, url, database, heavy, clients))
            on_row(rows[-1])
        beating.cancel()
        for client in clients:
            client.stop()
    return rows


async def _measure_request(
    control: AdminClient, url: str, database: str, heavy: HeavyRequest | None, clients: Sequence[SmallClient]
) -> HeavyResult:
    body = b"" if heavy is None else await asyncio.to_thread(heavy.body)
    leaders = await asyncio.to_thread(_leaders, control, url)
    for client in clients:
        client.reset()
    started = time.perf_counter()
    status, refusal = 0, ""
    if heavy is not None:
        status, refusal = await asyncio.to_thread(_send, control, url, database, heavy, body)
    took_s = time.perf_counter() - started
    await asyncio.sleep(max(PERIOD_S, WATCHED_S_MIN - took_s))
    felt = tuple([client.latencies() for client in clients])
    is_changed = await asyncio.to_thread(_leaders, control, url) != leaders
    return HeavyResult(BASELINE_NAME if heavy is None else heavy.name, status, refusal, took_s * 1e3, felt, is_changed)


def _send(control: AdminClient, url: str, database: str, heavy: HeavyRequest, body: bytes) -> tuple[int, str]:
    address = f"{url}{build_path('dbs', database, 'collections', heavy.collection)}/{heavy.path}"
    headers = {"content_type": heavy.content_type, "raftdoc_timeout": f"{REQUEST_TIMEOUT_S - 10}s"}
    try:
        response = control.call(heavy.method, address, body, timeout_s=REQUEST_TIMEOUT_S, **headers)
    except NodeUnreachable as error:
        return 0, str(error)[:STATEMENT_BYTES]
    if response.status < http.HTTPStatus.BAD_REQUEST:
        return response.status, ""
    return response.status, str(response.json().get("detail", ""))[:STATEMENT_BYTES]


def _leaders(control: AdminClient, url: str) -> dict[int, tuple[str | None, int]]:
    groups = control.call("GET", f"{url}/v1/cluster", timeout_s=REQUEST_TIMEOUT_S).json()["groups"]
    return {group["id"]: (group["leader"], group["term"]) for group in groups}


def _check_unused(control: AdminClient, database: str, wanted: Sequence[HeavyCollection]) -> None:
    """Raise NeighboursFailed if a needed collection already exists but was not created by an earlier run.

    An earlier run is recognised by the extra databases that it leaves behind.
    """
    if control.call_any_node("GET", build_path("dbs", _other_database_names(database)[0])).status == http.HTTPStatus.OK:
        return
    response = control.call_any_node("GET", build_path("dbs", database, "collections"))
    if response.status == http.HTTPStatus.NOT_FOUND:
        return
    _expect(response)
    if taken := {info["name"] for info in response.json()["collections"]} & {fill.collection for fill in wanted}:
        raise NeighboursFailed(
            f"{database} already has the collection {min(taken)}, and this workload may change or delete its "
            "documents: choose another --database"
        )


def _create_database(control: AdminClient, database: str) -> None:
    """Create a database, unless it already exists, even with different options such as `parts`."""
    response = control.call_any_node("PUT", build_path("dbs", database), {})
    if response.status != http.HTTPStatus.CONFLICT or response.json().get("code") != "conflict":
        _expect(response)


def _other_database_names(database: str) -> list[str]:
    return [f"{database}-other-{number}" for number in range(OTHERS_MAX)]


def _find_leader(control: AdminClient, database: str) -> tuple[str, str]:
    """Return the URL of the node that leads the database, and the name of another database that it leads."""
    stop = time.monotonic() + REQUEST_TIMEOUT_S
    while time.monotonic() < stop:
        cluster = control.fetch_best_view()
        url = leader_url(cluster, database)
        others = [name for name in _other_database_names(database) if url and leader_url(cluster, name) == url]
        if url and others:
            if not control.is_same_cluster(cluster, url):
                raise NeighboursFailed(f"this machine does not reach the leader at {url}")
            return url, others[0]
        time.sleep(READY_POLL_S)
    raise NeighboursFailed(f"no node leads {database!r} and one of {OTHERS_MAX} other databases")


def _create_collection(control: AdminClient, url: str, database: str, fill: HeavyCollection) -> None:
    """Create a collection with its indexes and documents, unless it already exists."""
    address = url + build_path("dbs", database, "collections", fill.collection)
    if control.call("GET", address).status == http.HTTPStatus.OK:
        return
    for index in fill.indexes:
        body = json.dumps(index).encode()
        _expect(control.call("POST", f"{address}/indexes", body, content_type="application/json"))
    for documents in fill.bodies():
        response = control.call(
            "POST", f"{address}/docs", documents, timeout_s=REQUEST_TIMEOUT_S, content_type="application/x-ndjson"
        )
        _expect(response)


def _expect(response: AdminResponse) -> None:
    if response.status >= http.HTTPStatus.BAD_REQUEST:
        raise NeighboursFailed(f"status {response.status}: {response.body[:200].decode(errors='replace')}")
