"""Measure the CPU time that tracing 1 % of requests adds to a node.

    python -m tests.benchmarks.measure_tracing

Two nodes take turns, as in `compare_requests`. The first has tracing off, and the second exports to a collector in this
process. In the row `traceparent`, the application samples, so every request has its own header. In the others the node
samples. The figures include the node's export thread.
"""

from __future__ import annotations

import argparse
import random
from functools import cache, partial
from http.client import HTTPConnection
from typing import Final

from raftdoc.http.traceparent import TraceParent
from tests.support.collector import run_collector

from .compare_requests import CALLS, Side, add_row_arguments, compare_nodes
from .machine import ComparisonFailed, Machine, argument_parser, run
from .systems import SingleNodeRaftdoc

EXPORT_DELAY_MS: Final = 1000
"""Shorter than the SDK's 5 seconds, so that a row pays for the export of its own spans."""


@cache
def connect(url: str) -> HTTPConnection:
    return HTTPConnection(url.removeprefix("http://"))


def read_with_traceparent(ratio: float, side: Side) -> None:
    parent = TraceParent(random.getrandbits(128), random.getrandbits(64), random.random() < ratio).format()
    connection = connect(side.node.url)
    connection.request("GET", "/v1/dbs/shop/collections/orders/docs/1?id_type=json", headers={"traceparent": parent})
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise ComparisonFailed(f"a read has failed: {body!r}")


def compare(machine: Machine, arguments: argparse.Namespace) -> None:
    collector = machine.enter_context(run_collector())
    variables = {
        "OTEL_EXPORTER_OTLP_ENDPOINT": collector.url,
        "OTEL_TRACES_SAMPLER": "parentbased_traceidratio",
        "OTEL_TRACES_SAMPLER_ARG": str(arguments.ratio),
        "OTEL_BSP_SCHEDULE_DELAY": str(EXPORT_DELAY_MS),
    }
    nodes = [SingleNodeRaftdoc(machine, variables=each) for each in ({"OTEL_SDK_DISABLED": "true"}, variables)]
    calls = CALLS | {"HTTP get, traceparent": (20, partial(read_with_traceparent, arguments.ratio))}
    compare_nodes(machine, nodes, calls, arguments)
    print(f"{len(collector.spans())} spans were exported")


if __name__ == "__main__":
    parser = argument_parser(__doc__)
    parser.add_argument("--ratio", type=float, default=0.01, help="the share of requests that are traced (0.01)")
    add_row_arguments(parser)
    run(compare, parser)
