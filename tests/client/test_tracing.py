"""The client makes a span for each call under the application's tracer provider, and sends `traceparent`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import DEFAULT_OFF
from opentelemetry.trace import SpanKind, StatusCode

from raftdoc.client import errors
from raftdoc.client.client import AsyncClient
from raftdoc.client.otel import describe_request
from tests.client.scripted import Received, ScriptedServer, echo, problem_response, run_servers
from tests.client.virtual import VirtualCluster
from tests.support.application_tracing import global_tracer


@pytest.fixture
def exported() -> Iterator[InMemorySpanExporter]:
    exporter = InMemorySpanExporter()
    with global_tracer(exporter):
        yield exporter


async def test_a_retried_call_is_one_span_with_an_event_for_each_retry(exported: InMemorySpanExporter) -> None:
    async def fail_once(request: Received, writer: asyncio.StreamWriter) -> None:
        if len(server.received) == 1:
            writer.write(problem_response(503, "no_leader", retryable=True))
        else:
            await echo(request, writer)

    server = ScriptedServer(fail_once)
    async with run_servers(server) as urls, AsyncClient(urls) as client:
        await client["shop"]["orders"].put("42", {})
    (span,) = exported.get_finished_spans()
    assert (span.name, span.kind, span.status.status_code) == ("put_document orders", SpanKind.CLIENT, StatusCode.UNSET)
    assert dict(span.attributes) == {
        "db.system.name": "raftdoc",
        "db.operation.name": "put_document",
        "db.namespace": "shop",
        "db.collection.name": "orders",
        "server.address": "127.0.0.1",
        "server.port": server.port,
        "raftdoc.attempts": 2,
    }
    assert [(event.name, event.attributes["error.type"]) for event in span.events] == [("retry", "no_leader")]
    traceparent = f"00-{span.context.trace_id:032x}-{span.context.span_id:016x}-01"
    assert [request.fields["traceparent"] for request in server.received] == [traceparent] * 2


async def test_an_error_fails_the_span_but_a_missing_document_does_not(exported: InMemorySpanExporter) -> None:
    async def reject(request: Received, writer: asyncio.StreamWriter) -> None:
        writer.write(problem_response(404, request.id))

    async with run_servers(ScriptedServer(reject)) as urls, AsyncClient(urls) as client:
        assert await client["shop"]["orders"].get("document_not_found") is None
        with pytest.raises(errors.NotFound):
            await client["shop"]["orders"].get("database_not_found")
    missing, failed = exported.get_finished_spans()
    assert (missing.status.status_code, failed.status.status_code) == (StatusCode.UNSET, StatusCode.ERROR)
    assert (failed.attributes["error.type"], failed.attributes["db.response.status_code"]) == (
        "database_not_found",
        "404",
    )
    assert (failed.status.description, failed.events) == (None, ())


async def test_the_node_learns_that_a_call_is_not_sampled() -> None:
    server, exporter = ScriptedServer(echo), InMemorySpanExporter()
    async with run_servers(server) as urls, AsyncClient(urls) as client:
        await client["shop"]["orders"].get("untraced")
        with global_tracer(exporter, DEFAULT_OFF) as tracer:
            await client["shop"]["orders"].get("root")
            with tracer.start_as_current_span("application"):
                await client["shop"]["orders"].get("child")
    assert [request.fields.get("traceparent", "")[-3:] for request in server.received] == ["", "-00", "-00"]
    assert exporter.get_finished_spans() == ()


def test_batch_lines_have_a_traceparent(exported: InMemorySpanExporter) -> None:
    cluster, bodies = VirtualCluster(), []

    def record(body: bytes) -> bytes:
        bodies.append(body)
        return VirtualCluster.execute_batch(cluster, body)

    async def use(client: AsyncClient) -> None:
        await client["d"]["c"].get("a")
        await asyncio.gather(*[client["d"]["c"].put(str(number), {}) for number in range(10)])

    cluster.execute_batch = record
    cluster.run(use)
    assert (bool(bodies), b"".join(bodies).count(b'"traceparent"')) == (True, 8)
    assert len(exported.get_finished_spans()) == 11


def test_operations_are_named_without_ids() -> None:
    names = {
        "GET /v1/dbs": ("get_dbs", "", ""),
        "PUT /v1/dbs/a%20b": ("put_database", "a b", ""),
        "DELETE /v1/dbs/docs/collections/dbs": ("delete_collection", "docs", "dbs"),
        "GET /v1/dbs/d/collections/c/docs/%22..%22?id=json": ("get_document", "d", "c"),
        "GET /v1/dbs/d/collections/c/docs?filter=secret": ("get_docs", "d", "c"),
        "POST /v1/dbs/d/collections/c/docs": ("create_document", "d", "c"),
        "POST /v1/dbs/d/collections/c/find-and-modify": ("find_and_modify", "d", "c"),
        "PUT /v1/dbs/d/files/secret/secret.pdf": ("put_file", "d", ""),
        "GET /v1/dbs/d/requests/secret": ("get_request", "d", ""),
        "PUT /v1/users/secret": ("put_user", "", ""),
        "DELETE /v1/cluster/members/n1": ("delete_member", "", ""),
        "GET /v1/cluster": ("get_cluster", "", ""),
    }
    assert {request: describe_request(*request.split()) for request in names} == names
