"""An OTLP receiver on loopback, for tests and benchmarks of tracing."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

WAIT_S_MAX = 60


class ReceivedSpan(NamedTuple):
    name: str
    trace_id: str
    span_id: str
    parent_id: str
    attributes: dict[str, Any]
    resource: dict[str, Any]
    is_error: bool
    start_ns: int
    end_ns: int

    @property
    def node(self) -> str:
        return self.resource["service.instance.id"]


class Collector(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.bodies: list[bytes] = []
        self.has_arrived = threading.Condition()

    def spans(self) -> list[ReceivedSpan]:
        return [span for body in list(self.bodies) for span in _decode(body)]

    def wait_for_trace(self, trace_id: str, *names: str) -> list[ReceivedSpan]:
        """Return the spans of a trace once it has a span for each name, and all parents within the trace but one."""
        with self.has_arrived:
            while True:
                spans = [span for span in self.spans() if span.trace_id == trace_id]
                found = [span.name for span in spans]
                missing_parents = {span.parent_id for span in spans} - {span.span_id for span in spans}
                if len(missing_parents) == 1 and all(found.count(name) >= names.count(name) for name in names):
                    return spans
                assert self.has_arrived.wait(WAIT_S_MAX), found


class _Handler(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        length = int(self.headers["Content-Length"])
        if len(body := self.rfile.read(length)) < length:
            return  # The node was killed.
        with self.server.has_arrived:
            self.server.bodies.append(body)
            self.server.has_arrived.notify_all()
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing."""


@contextmanager
def run_collector() -> Iterator[Collector]:
    with Collector() as collector:
        thread = threading.Thread(target=collector.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield collector
        finally:
            collector.shutdown()
            thread.join()


def _decode(body: bytes) -> Iterator[ReceivedSpan]:
    for batch in ExportTraceServiceRequest.FromString(body).resource_spans:
        resource = _to_dict(batch.resource.attributes)
        for span in (span for scope in batch.scope_spans for span in scope.spans):
            ids = span.trace_id.hex(), span.span_id.hex(), span.parent_span_id.hex()
            is_error = span.status.code == span.status.STATUS_CODE_ERROR
            times = span.start_time_unix_nano, span.end_time_unix_nano
            yield ReceivedSpan(span.name, *ids, _to_dict(span.attributes), resource, is_error, *times)


def _to_dict(attributes: Any) -> dict[str, Any]:
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in attributes}
