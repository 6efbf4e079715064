"""A node exports traces only if it is configured to, and a mistake in the variables does not stop it."""

from __future__ import annotations

import sys

import pytest

from raftdoc.server.tracing import is_export_wanted, parse_sampler, start_tracing
from raftdoc.telemetry.tracing import Sampler
from tests.support.collector import run_collector

ENDPOINT = {"OTEL_EXPORTER_OTLP_ENDPOINT": "set"}


def test_export_needs_an_endpoint_or_the_exporter_name() -> None:
    wanted = [ENDPOINT, {"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "set"}, {"OTEL_TRACES_EXPORTER": "console, otlp"}]
    unwanted = [{}, {"OTEL_SERVICE_NAME": "a"}, ENDPOINT | {"OTEL_SDK_DISABLED": "True"}]
    unwanted.append(ENDPOINT | {"OTEL_TRACES_EXPORTER": "none"})
    assert list(filter(is_export_wanted, wanted + unwanted)) == wanted


@pytest.mark.parametrize(
    ("protocol", "reason"), [("http/protobuf", "the extra `otel`"), ("grpc", "proto-grpc"), ("http/json", "must be")]
)
def test_a_node_says_why_it_cannot_export(
    protocol: str, reason: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(sys.modules, "raftdoc.telemetry.otel", None)
    with run_collector() as collector:
        variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_EXPORTER_OTLP_PROTOCOL": protocol}
        assert start_tracing(variables, "n1", "0") is None
    assert reason in caplog.text


@pytest.mark.parametrize(
    ("name", "argument"), [("xray", "1"), *(("parentbased_traceidratio", each) for each in ("a", "nan", "2"))]
)
def test_an_invalid_sampler_is_logged_and_replaced(name: str, argument: str, caplog: pytest.LogCaptureFixture) -> None:
    assert parse_sampler({"OTEL_TRACES_SAMPLER": name, "OTEL_TRACES_SAMPLER_ARG": argument}) == Sampler()
    assert "OTEL_TRACES_SAMPLER" in caplog.text
