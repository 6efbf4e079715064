"""Makes the test process an application that traces."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter
from opentelemetry.sdk.trace.sampling import DEFAULT_ON, Sampler


@contextmanager
def global_tracer(exporter: SpanExporter, sampler: Sampler = DEFAULT_ON) -> Iterator[trace.Tracer]:
    """Install a global tracer provider for the block. The public setter works only once in a process."""
    provider = TracerProvider(sampler, shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trace, "_TRACER_PROVIDER", provider)
        yield provider.get_tracer("application")
    provider.shutdown()
