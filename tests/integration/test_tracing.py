"""Real nodes continue an application's traces across the cluster, and export them by OTLP."""

from __future__ import annotations

import asyncio
import json
import re
import secrets
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.trace import Tracer
from pymongo import MongoClient
from pymongo.errors import DuplicateKeyError

import raftdoc
from raftdoc import AsyncClient, Client
from tests.cli.dev_process import DevProcess, reserve_ports, wait_for_leader
from tests.support.application_tracing import global_tracer
from tests.support.collector import Collector, ReceivedSpan, run_collector
from tests.support.forked import ForkedCluster

pytestmark = pytest.mark.processes
ORDERS = "/v1/dbs/shop/collections/orders"
CALLER = "00f067aa0ba902b7"
SECRET = "hunter2"


class Cluster(NamedTuple):
    dev: DevProcess
    collector: Collector
    leader: str
    follower: str
    outsider: str
    """The node without a replica of the database `shop`."""

    def send(self, node: str, method: str, path: str, body: object = None, traceparent: str = "") -> tuple[int, Any]:
        connection = HTTPConnection("127.0.0.1", self.dev.port + int(node[1:]) - 1, timeout=60)
        headers = {"traceparent": traceparent} if traceparent else {}
        if body is not None:
            headers["Content-Type"] = "application/x-ndjson" if path.endswith("/batch") else "application/json"
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        result = response.status, json.loads(response.read())
        connection.close()
        return result

    def trace(self, node: str, method: str, path: str, body: object, *names: str) -> list[ReceivedSpan]:
        """Send a request in a new trace, and return the trace once it has spans with these names."""
        trace_id = secrets.token_hex(16)
        self.send(node, method, path, body, f"00-{trace_id}-{CALLER}-01")
        return self.collector.wait_for_trace(trace_id, *names)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_collector() as collector:
        variables = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": collector.url,
            "OTEL_BSP_SCHEDULE_DELAY": "20",
            "OTEL_RESOURCE_ATTRIBUTES": "deployment.environment.name=test",
            "RAFTDOC_REPLICAS": "2",
            "RAFTDOC_ELECTION_TIMEOUT_MS": "3000",
        }
        with DevProcess("--ephemeral", "--mongo", str(reserve_ports(3)), **variables) as dev:
            with Client(dev.wait_until_ready().urls, timeout_s=60) as client:
                client.create_database("shop")["orders"].put("1", {})
                client.create_database("wide", {"parts": 3})["rows"].put("0", {})
                (replicas,) = [set(info.replicas) for info in client.databases() if info.name == "shop"]
            leader = wait_for_leader(dev.urls[0], "shop")
            yield Cluster(dev, collector, leader, *(replicas - {leader}), *({"n1", "n2", "n3"} - replicas))


@pytest.fixture
def tracer(cluster: Cluster) -> Iterator[Tracer]:
    with global_tracer(OTLPSpanExporter(f"{cluster.collector.url}/v1/traces")) as tracer:
        yield tracer


def outline(spans: list[ReceivedSpan], parent_id: str = CALLER) -> list[Any]:
    """Return the descendants of a span, as lists of (node, name, *children) in the order of their start."""
    children = sorted((span for span in spans if span.parent_id == parent_id), key=lambda span: span.start_ns)
    return [(span.node, span.name, *outline(spans, span.span_id)) for span in children]


def trace_id_of(span: Any) -> str:
    return f"{span.get_span_context().trace_id:032x}"


def test_a_forwarded_write_has_its_phases_on_both_nodes(cluster: Cluster) -> None:
    entry, leader = cluster.follower, cluster.leader
    spans = cluster.trace(entry, "PUT", f"{ORDERS}/docs/3", {}, "put_document orders", "apply")
    phases = [(leader, "queue"), (leader, "commit"), (leader, "apply")]
    assert outline(spans) == [(entry, "put_document orders", (entry, "queue"), (entry, "forward", *phases))]
    (request,) = [span for span in spans if span.parent_id == CALLER]
    assert request.attributes == {
        "db.system.name": "raftdoc",
        "db.operation.name": "put_document",
        "db.namespace": "shop",
        "db.collection.name": "orders",
        "http.request.method": "PUT",
        "http.response.status_code": 201,
    }
    assert (request.resource["service.name"], request.resource["deployment.environment.name"]) == ("raftdoc", "test")
    assert all(request.start_ns <= span.start_ns <= span.end_ns <= request.end_ns for span in spans)


def test_a_read_shows_its_barrier_or_the_node_that_served_it(cluster: Cluster) -> None:
    follower, outsider, name = cluster.follower, cluster.outsider, "get_document orders"
    spans = cluster.trace(follower, "GET", f"{ORDERS}/docs/1", None, name)
    assert outline(spans) == [(follower, name, (follower, "read_barrier"))]
    ((*request, (*hop, served)),) = outline(cluster.trace(outsider, "GET", f"{ORDERS}/docs/1", None, name, "rpc get"))
    assert (request, hop) == ([outsider, name], [outsider, "forward"])
    assert served[:2] in [(cluster.leader, "rpc get"), (follower, "rpc get")]


def test_sharded_writes_and_queries_have_a_span_for_each_shard(cluster: Cluster, tracer: Tracer) -> None:
    with Client(cluster.dev.urls) as client:
        rows = client["wide"]["rows"]
        for name, step, act in [
            ("create_documents rows", "shard", lambda: rows.insert_many([{"_id": number} for number in range(30)])),
            ("query_documents rows", "query_shard", lambda: rows.find({"a": 1}).to_list()),
            ("commit_transaction wide", "shard", lambda: client["wide"].transaction(replace_rows)),
        ]:
            with tracer.start_as_current_span("application") as root:
                act()
            spans = cluster.collector.wait_for_trace(trace_id_of(root), name, step, step, step)
            assert len({span.attributes["raftdoc.group"] for span in spans if span.name == step}) >= 3, name


def replace_rows(transaction: Any) -> None:
    for number in range(30):
        transaction["rows"].put(number, {"a": 2})


async def test_batched_calls_keep_their_own_traces(cluster: Cluster, tracer: Tracer) -> None:
    async def put(number: int) -> str:
        with tracer.start_as_current_span("application") as root:
            await client["shop"]["orders"].put(f"batched-{number}", {})
        return trace_id_of(root)

    async with AsyncClient(cluster.dev.urls) as client:
        await client["shop"]["orders"].get("1")
        trace_ids = await asyncio.gather(*map(put, range(8)))
    names = []
    for trace_id in trace_ids:
        spans = cluster.collector.wait_for_trace(trace_id, "application", "apply")
        ((_, _, (_, call, (_, request, *phases))),) = outline(spans, "")
        assert (call, [phase[1] for phase in phases]) == ("put_document orders", ["queue", "commit", "apply"])
        names.append(request)
    assert names == ["put_document orders"] * 2 + ["batch_write orders"] * 6


def test_a_batch_line_can_be_retried_in_another_trace(cluster: Cluster) -> None:
    line = {"collection": "orders", "insert": {"_id": "once"}, "idempotency_key": "once"}
    parents = [{"traceparent": f"00-{secrets.token_hex(16)}-{CALLER}-01"}, {"traceparent": "malformed"}, {}]
    results = [cluster.send("n1", "POST", "/v1/dbs/shop/batch", line | parent)[1] for parent in parents]
    assert [(result["status"], "replayed" in result) for result in results] == [(201, False), (201, True), (201, True)]


@pytest.mark.parametrize("form", ["value", "document", "sqlcommenter"])
def test_a_driver_continues_a_trace_in_its_comment(cluster: Cluster, form: str) -> None:
    trace_id = secrets.token_hex(16)
    value = f"00-{trace_id}-{CALLER}-01"
    comment = {"value": value, "document": {"traceparent": value}, "sqlcommenter": f"a='b',traceparent='{value}'"}[form]
    with connect_driver(cluster) as driver, pytest.raises(DuplicateKeyError):
        driver.shop.orders.insert_one({"_id": "1"}, comment=comment)
    spans = cluster.collector.wait_for_trace(trace_id, "insert orders", "apply")
    (command,) = [span for span in spans if span.parent_id == CALLER]
    assert (command.name, command.is_error, command.attributes["error.type"]) == ("insert orders", True, "11000")


@pytest.mark.extended
def test_the_wait_for_a_rate_quota_is_a_span(cluster: Cluster) -> None:
    trace_id = secrets.token_hex(16)
    cluster.send("n1", "PUT", "/v1/dbs/limited", {})
    assert cluster.send("n1", "PATCH", "/v1/dbs/limited", {"quota": {"requests_per_s": 1}})[0] == 200
    with connect_driver(cluster) as driver:
        for _ in range(5):
            driver.limited.orders.find_one({}, comment=f"00-{trace_id}-{CALLER}-01")
    spans = cluster.collector.wait_for_trace(trace_id, *["find orders"] * 5)
    assert "rate_quota" in {span.name for span in spans}


def connect_driver(cluster: Cluster) -> MongoClient[Any]:
    return MongoClient(re.findall(r"mongodb://\S+", cluster.dev.stdout)[0])


def test_spans_contain_no_user_data(cluster: Cluster, tracer: Tracer) -> None:
    with tracer.start_as_current_span("application") as root, Client(cluster.dev.urls) as client:
        for documents in client["shop"]["orders"], client["wide"]["rows"]:
            for act in [
                lambda each: each.put(SECRET, {SECRET: SECRET}),
                lambda each: each.insert_one({"_id": SECRET}),
                lambda each: each.get(f"missing/{SECRET}"),
                lambda each: each.find({SECRET: SECRET}).to_list(),
                lambda each: each.find({"a": {f"${SECRET}": 1}}).to_list(),
            ]:
                with suppress(raftdoc.RaftdocError):
                    act(documents)
        value = f"00-{trace_id_of(root)}-{root.get_span_context().span_id:016x}-01"
        with connect_driver(cluster) as driver, suppress(DuplicateKeyError):
            driver.shop.orders.insert_one({"_id": SECRET}, comment={"traceparent": value, SECRET: SECRET})
    spans = cluster.collector.wait_for_trace(
        trace_id_of(root), "application", "insert orders", *["query_documents rows"] * 2
    )
    assert len([span for span in spans if span.is_error]) >= 5
    assert not any(SECRET.encode() in body for body in cluster.collector.bodies)


def test_a_malformed_traceparent_is_ignored_and_an_unsampled_one_is_obeyed(cluster: Cluster) -> None:
    node, trace_id, path = cluster.leader, secrets.token_hex(16), "/v1/dbs/shop/collections/ignored/docs/1"
    for traceparent in f"00-{trace_id}-{CALLER}-00", f"00-{trace_id}-{'0' * 16}-01":
        assert cluster.send(node, "GET", path, None, traceparent)[0] == 404
    # A node exports in order, so the earlier requests have been exported too.
    cluster.trace(node, "GET", f"{ORDERS}/docs/1", None, "get_document orders")
    (span,) = [span for span in cluster.collector.spans() if span.name == "get_document ignored"]
    assert (span.parent_id, span.trace_id == trace_id, span.is_error) == ("", False, False)


@pytest.mark.extended
@pytest.mark.parametrize("is_listening", [True, False], ids=["silent", "closed"])
def test_a_dead_collector_blocks_nothing_and_does_not_flood_the_log(
    is_listening: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))
        if is_listening:
            dead.listen()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{dead.getsockname()[1]}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", f"authorization {SECRET}")
        monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "16")
        monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "4")
        with ForkedCluster(1) as cluster:
            with Client(cluster.urls) as client:
                orders = client.create_database("shop")["orders"]
                for number in range(100):
                    orders.put(number, {})
            cluster.stop("n1")
            log = cluster.log("n1")
    assert "node stopped" in log
    assert log.count("Queue full") == 1
    assert log.count("logger=tracing") <= 5
    assert SECRET not in log


@pytest.mark.extended
def test_the_node_of_an_opened_folder_exports_its_spans_when_it_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with run_collector() as collector, global_tracer(OTLPSpanExporter(f"{collector.url}/v1/traces")) as tracer:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", f"{collector.url}/v1/traces")
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000")
        monkeypatch.setenv("OTEL_SERVICE_NAME", "notes")
        with raftdoc.open(tmp_path / "folder") as client, tracer.start_as_current_span("application") as root:
            client.create_database("shop")["orders"].put("1", {})
        spans = collector.wait_for_trace(trace_id_of(root), "application", "apply")
    assert {span.resource["service.name"] for span in spans if span.name == "apply"} == {"notes"}


@pytest.mark.extended
def test_without_tracing_nothing_of_opentelemetry_is_imported() -> None:
    program = """
import sys
from raftdoc.client.tracing import start_span
from raftdoc.server.tracing import start_tracing
import raftdoc.client.opening, raftdoc.gateway.server, raftdoc.server.server
assert start_span("GET", "/v1/dbs") is None and start_tracing({}, "n1", "0") is None
print([name for name in sys.modules if name.startswith("opentelemetry")])
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout == b"[]\n"
