"""The metrics, log lines and traces through which a running node reports to its operator.

    metrics      counters, gauges and histograms, and their text format for Prometheus
    log          formats the standard library's log records as key=value or as JSON
    exceptions   the messages and tracebacks of exceptions, without user data
    log_output   writes log lines without ever blocking on their reader
    tracing      the spans of requests, and which requests are sampled
    otel         exports spans with the OpenTelemetry SDK
    history      the last hour of a node's metrics
    reasons      describes a failure for an operator
    interpreter  whether this Python was built with optimisations

The caller must follow these rules:

1. Use one Registry per node. Each module declares its metrics in one place, when it is constructed.
2. Count with plain attribute increments (`cycles.value += 1`). There is no lock, so count only on the event loop.
3. Log with the standard library, using one template of words followed by `key=%s` pairs. The formatter finds the pairs.
4. Pass events that repeat for as long as a failure lasts through a RepeatSuppressor.

This package has no module-level state of its own. The state of `logging` belongs to the process.
"""
