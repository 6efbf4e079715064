"""Runs every checker on a run directory, offline: the cluster is not needed."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from jepsen_lite.cluster_checks import check_cluster
from jepsen_lite.exchange import position_of
from jepsen_lite.nemesis import TARGETS_OPERATION
from jepsen_lite.options import Options, read_options
from jepsen_lite.probes import WAIT_S_MAX, ServiceWait
from jepsen_lite.resources import ResourceSample, Trend, check_resources, measure_trends
from jepsen_lite.workloads.registry import WORKLOADS
from jepsen_lite.workloads.workload import RunEvidence
from raftdoc.limits import NS_PER_S
from raftdoc.simulation.checkers.load import TimeSpan, check_load
from raftdoc.simulation.checkers.resolution import resolve_writes
from raftdoc.simulation.checkers.sanity import check_sanity
from raftdoc.simulation.checkers.verdict import CheckReport, CheckVerdict, build_report, worst_verdict
from raftdoc.simulation.history import NEMESIS_PROCESS, HistoryEvent, RaftPosition, events_to_operations, read_history

REQUESTS_FILE = "requests.json"
QUORUM_FILE = "quorum.json"
WAITS_FILE = "waits.json"
UPDATE_STATUS = 200
"""The HTTP status of an update, even if it changed no document. A deletion has a different status."""
UNKNOWN_SHARE_MAX = 0.3
FAULT_DURATION_NS_MIN = 1_000_000_000
"""A shorter fault does not count."""
TIMESTAMP_DELAY_NS_MAX = 1_000_000_000
"""The maximum delay between a response and its entry in the history, not counting time when the harness was starved."""

RequestTimings: TypeAlias = Sequence[tuple[int, int, int]]
"""For each operation: the index of its invocation, the time of its request, and the time of its response."""
EXPECTED_ERRORS = frozenset(
    (
        "no_leader", "not_leader", "over_budget", "draining", "not_ready", "unavailable", "not_hosted", "disk_full",
        "outcome_unknown", "deadline_exceeded", "staleness_not_met", "timeout", "change_pending",
        "precondition_failed", "duplicate_key", "document_not_found", "cas-mismatch", "empty", "transaction_conflict",
        "broken: ConnectionResetError", "broken: BrokenPipeError", "broken: IncompleteReadError", "out-stalled",
        "connection_lost", "timed_out", "backup-interrupted",
    )
)  # fmt: skip
"""The errors that a client may get during faults. Any other error is a bug in the product or in the harness."""


class Judgement(NamedTuple):
    verdict: CheckVerdict
    reports: list[CheckReport]
    trends: Sequence[Trend] = ()
    """The figures behind the verdict of a soak."""


def check_run(directory: Path) -> Judgement:
    """Check a run, and write results.json."""
    options, found = read_options(directory), _read_json(directory, "run.json")
    events = list(read_history(directory / "history.jsonl"))
    reports: list[CheckReport] = []
    for at, name in enumerate(options.workloads):
        reports += _check_workload(name, load_evidence(directory, events, found, at))
    reports += _run_checker_safely("errors", lambda: [_check_errors(events)])
    reports += _run_checker_safely("cluster", lambda: [check_cluster(found, directory, load_node_logs(directory))])
    exchanges = _read_json(directory, "exchanges.json")
    ok_min = _required_ok_counts(options.workloads)
    reports += _run_checker_safely("sanity", lambda: [_check_sanity(events, options, ok_min, found, exchanges)])
    if options.nemesis:
        reports += _run_checker_safely("load", lambda: [_check_load(directory, events, ok_min)])
    trends: list[Trend] = []
    if options.is_soak:
        samples = [ResourceSample(**one) for one in _read_json(directory, "resources.json")]
        reports += _run_checker_safely("resources", lambda: [check_resources(samples, options.days)])
        trends = measure_trends(samples, options.days)
    reports.append(build_report("run", list(found.get("findings", ())), list(found["troubles"])))
    judgement = Judgement(worst_verdict(one.verdict for one in reports), reports, trends)
    _write_results(directory, judgement, events)
    return judgement


def summarize_run(directory: Path) -> dict[str, Any]:
    """Return a run's statistics: operations by outcome, how often each fault was noticed, and starved time."""
    found = _read_json(directory, "run.json")
    events = read_history(directory / "history.jsonl")
    counts = Counter(event.type for event in events if event.process != NEMESIS_PROCESS and event.type != "invoke")
    return {"operations": dict(counts), "seen": found.get("seen", {}), "starved_s": found.get("starved_s", 0.0)}


def _check_workload(name: str, evidence: RunEvidence) -> Iterator[CheckReport]:
    workload = WORKLOADS[name]()
    yield from _run_checker_safely(name, lambda: type(workload).check(evidence))
    if workload.is_resolved:
        yield from _run_checker_safely("resolution", lambda: [_check_resolution(evidence)])


def _required_ok_counts(names: Sequence[str]) -> dict[str, float]:
    """Return the ok responses that each operation needs per 10 s, when the workloads share one request rate.

    Operations that become rare as a result are not required at all.
    """
    total: Counter[str] = Counter()
    for name in names:
        total.update(WORKLOADS[name]().ok_min)
    return {f: count / len(names) for f, count in total.items() if count >= len(names)}


def _run_checker_safely(name: str, check: Callable[[], Sequence[CheckReport]]) -> list[CheckReport]:
    """Return the reports of a checker. If it raises on its input, the verdict is unknown."""
    try:
        return list(check())
    except (ValueError, KeyError, TypeError, AssertionError, IndexError, AttributeError) as error:
        return [build_report(name, [], [f"the checker raised {error!r}"])]


def load_evidence(
    directory: Path, events: Sequence[HistoryEvent], found: Mapping[str, Any], at: int = 0
) -> RunEvidence:
    """Return the evidence for workload number `at` of a run."""
    options = read_options(directory)
    is_looked_up = (directory / REQUESTS_FILE).exists()
    # A workload's final state cannot be checked unless the idempotency keys were looked up.
    final = found.get("final") if is_looked_up else None
    if len(options.workloads) > 1:
        events = [
            one for one in events if one.process == NEMESIS_PROCESS or options.workload_index_of(one.process) == at
        ]
        final = final and final[at]
    return RunEvidence(
        events,
        events_to_operations(events),
        load_write_positions(directory, events),
        final,
        is_looked_up,
        found.get("starved_s", 0.0),
    )


def load_write_positions(directory: Path, events: Sequence[HistoryEvent]) -> dict[str, list[RaftPosition]]:
    """Return the log position of each write that took effect, by key. Empty if the keys were not looked up."""
    requests = _read_json(directory, REQUESTS_FILE) if (directory / REQUESTS_FILE).exists() else {}
    sent = {event.id for event in events}
    answered = {one.id for one in events_to_operations(events) if one.type == "ok"}
    return {
        id_: _write_positions(record)
        for id_, record in requests.items()
        if id_ in sent and record is not None and (id_ in answered or not _is_noop_write(record))
    }


def _is_noop_write(record: Mapping[str, Any]) -> bool:
    """Return whether a write found nothing to change. It then counts as an effect only if its client got ok."""
    return record["etag"] is None and record["status"] == UPDATE_STATUS and not record.get("done")


def _check_resolution(evidence: RunEvidence) -> CheckReport:
    if not evidence.is_looked_up:
        return build_report("resolution", [], ["the cluster was not asked about its keys: it did not heal"])
    return resolve_writes(evidence.operations, evidence.effects).report


def _write_positions(record: Mapping[str, Any]) -> list[RaftPosition]:
    """Return the log positions at which the write of a looked-up key took effect."""
    if record["outcome"] != "applied":
        return []
    group = int(record["index"].split(":")[0])
    if record["etag"] is None:
        # A deletion leaves no revision, so it is known to have happened, but its position is unknown.
        return [RaftPosition(group, -1, 0, "")]  # type: ignore[arg-type]
    place = position_of(record["etag"], group)
    # Prefer the reported entry, because a new database's revisions are offset from its log indexes. Nodes of 0.1.0
    # report no entry, but have no such offset either.
    return [place._replace(index=record.get("entry") or place.index)]


def _check_errors(events: Sequence[HistoryEvent]) -> CheckReport:
    """Check that clients got only expected errors."""
    counts = Counter(event.error for event in events if event.error is not None and event.process != NEMESIS_PROCESS)
    strange = [
        f"{count} times {error}"
        for error, count in counts.items()
        if error not in EXPECTED_ERRORS and not error.startswith("unreachable")
    ]
    return build_report("errors", strange)


def _check_sanity(
    events: Sequence[HistoryEvent],
    options: Options,
    ok_min: Mapping[str, float],
    found: Mapping[str, Any],
    exchanges: RequestTimings,
) -> CheckReport:
    brief = _find_brief_faults(events)
    faults = [
        event for event in events if event.process != NEMESIS_PROCESS or event.f not in {TARGETS_OPERATION, *brief}
    ]
    least = {f: max(1, int(count * options.seconds / 10)) for f, count in ok_min.items()}
    ran = {event.f for event in faults if event.process == NEMESIS_PROCESS}
    seen = found.get("seen", {})
    if options.has_packages and 2 * sum(bool(seen.get(name)) for name in ran) >= len(ran):
        # In a package, faults interfere with each other. For example, a node that cannot start is not restarted.
        seen = None
    checked = check_sanity(faults, ok_min=least, faults_seen=seen, unknown_share_max=UNKNOWN_SHARE_MAX)
    missing = [f"{name} was asked for and never ran long enough" for name in options.nemesis if name not in ran]
    if options.has_packages:
        # A package is a random choice, so only some of the faults must have run.
        missing = [] if ran else ["no fault ran"]
    missing += _find_timestamp_errors(
        events, exchanges, TIMESTAMP_DELAY_NS_MAX + int(found.get("starved_s", 0.0) * NS_PER_S)
    )
    skipped = [f"{name} cannot be had here: {why}" for name, why in found.get("skipped", {}).items()]
    return build_report("sanity", [], [*checked.details, *missing, *skipped])


def _check_load(directory: Path, events: Sequence[HistoryEvent], ok_min: Mapping[str, float]) -> CheckReport:
    """Check that clients were active during the faults, and that every healthy node served.

    Only half the rate of a whole run is required, because elections take time. If the periods with a quorum were not
    recorded, a quorum is assumed throughout.
    """
    told = [event for event in events if event.process != NEMESIS_PROCESS or event.f != TARGETS_OPERATION]
    noted = _read_json(directory, QUORUM_FILE) if (directory / QUORUM_FILE).exists() else [[0, events[-1].time]]
    rates = {f: count / 10 / 2 for f, count in ok_min.items()}
    checked = check_load(told, rates=rates, quorum=[TimeSpan(*span) for span in noted])
    waits = (
        [ServiceWait(**one) for one in _read_json(directory, WAITS_FILE)] if (directory / WAITS_FILE).exists() else []
    )
    return build_report("load", [str(one) for one in waits if one.unstarved_s > WAIT_S_MAX], list(checked.details))


def _find_brief_faults(events: Sequence[HistoryEvent]) -> set[str]:
    """Return the faults whose total duration was too short to be noticed, because the run ended."""
    began: dict[str, int] = {}
    took: Counter[str] = Counter()
    for event in events:
        if event.process == NEMESIS_PROCESS and event.type == "invoke":
            began[event.f] = event.time
        elif event.process == NEMESIS_PROCESS and event.f in began:
            took[event.f] += event.time - began.pop(event.f)
    return {name for name, ns in took.items() if ns < FAULT_DURATION_NS_MIN}


def _find_timestamp_errors(events: Sequence[HistoryEvent], exchanges: RequestTimings, late_ns_max: int) -> list[str]:
    """Return an error for each operation whose time in the history disagrees with the sender's measurement."""
    completed: dict[int, int] = {}
    stops: dict[int, HistoryEvent] = {}
    for event in events:
        if event.type == "invoke":
            completed[event.process] = event.index
        elif event.process != NEMESIS_PROCESS:
            stops[completed[event.process]] = event
    wrong = []
    for start, sent_ns, received_ns in exchanges:
        if events[start].time > sent_ns:
            wrong.append(f"the invocation {start} was recorded after its request had left")
        if start in stops and not 0 <= stops[start].time - received_ns <= late_ns_max:
            wrong.append(f"the completion of {start} was recorded at another time than it came")
    if not exchanges:
        wrong.append("no sender kept its own times")
    return wrong


def _read_json(directory: Path, name: str) -> Any:
    return json.loads((directory / name).read_text())


def load_node_logs(directory: Path) -> Any:
    """Return the logs of the nodes, by node, in the form of `read_logs`."""
    return _read_json(directory, "logs.json") if (directory / "logs.json").exists() else {}


def _write_results(directory: Path, judgement: Judgement, events: Sequence[HistoryEvent]) -> None:
    counts = Counter(f"{event.f} {event.type}" for event in events if event.process != NEMESIS_PROCESS)
    results = {
        "verdict": judgement.verdict.value,
        "reports": [
            {"checker": one.checker, "verdict": one.verdict.value, "details": one.details} for one in judgement.reports
        ],
        "counts": dict(sorted(counts.items())),
    }
    (directory / "results.json").write_text(json.dumps(results, indent=1) + "\n")
