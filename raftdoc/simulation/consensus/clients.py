"""Simulated clients. Each runs one operation at a time, and records it in the history.

A client retries a failed attempt, possibly on another node, under the same idempotency key.

A write is recorded as failed if no node ever accepted it. If a node may have accepted it, the write is recorded as
unknown when the client gives up, and the client continues under a new process number.
"""

from __future__ import annotations

from hashlib import blake2b
from random import Random
from typing import Any, Final

from raftdoc.errors import NotLeader
from raftdoc.ids import UUID_PAYLOAD_BITS, Index, NodeId, make_time_based_uuid
from raftdoc.limits import NS_PER_MS
from raftdoc.raft.invariants import require
from raftdoc.simulation.consensus.clock import WALL_START_MS
from raftdoc.simulation.consensus.disk import GROUP
from raftdoc.simulation.consensus.host import COLLECTION, HostWorld, SimulatedHost
from raftdoc.simulation.consensus.plan import MS
from raftdoc.simulation.consensus.serving import NodeReply, serve_read, serve_write
from raftdoc.simulation.history import PROCESS_NUMBER_STRIDE, HistoryEvent, HistoryRecorder, RaftPosition
from raftdoc.statemachine import commands
from raftdoc.statemachine.outcome import Idempotency, Outcome

LONG_RETENTION_MS: Final = 3_600_000
LONG_RETENTION_COUNT: Final = 1_000_000
"""LONG_RETENTION_MS and LONG_RETENTION_COUNT are high enough that no idempotency record is evicted in a run, either by
age or by count.
"""
CUSTOM_KEY_PROBABILITY: Final = 0.3
READ_OPERATION_NAMES: Final = {"linearizable": "get", "follower": "get", "stale": "stale-get", "min_index": "min-get"}
OBSERVING_ERROR_CODES: Final = {
    "precondition_failed": "precondition_failed",
    "duplicate_key": "duplicate_key",
    "document_not_found": "document_not_found",
    "collection_not_found": "document_not_found",
}
"""The error codes that reveal something about the state, mapped to their names in the history."""


class Client:
    """One client. `number` is lower than PROCESS_NUMBER_STRIDE."""

    def __init__(self, world: HostWorld, number: int, random: Random, recorder: HistoryRecorder) -> None:
        self._world = world
        self._number = number
        self._plan = world.plan
        self._random = random
        self._recorder = recorder
        self._process = number
        self._made = 0
        self._leader: NodeId | None = None
        self._floor = Index(0)
        """The highest log index in any response so far. A min_index read requires it."""
        self._seen: dict[str, tuple[Any, int]] = {}
        """By key, the last value and revision that were read. A conditional write expects them."""
        self._invoked: HistoryEvent | None = None
        self._command = b""
        self._level = ""
        self._attempt = 0
        self._attempts_left = 0
        self._may_have_happened = False
        self.is_stopped = False

    @property
    def is_idle(self) -> bool:
        return self._invoked is None

    # Operations -------------------------------------------------------------------------------------

    def start_next_operation(self) -> None:
        """Start the next operation, unless the client is stopped or has an operation in progress."""
        if self.is_stopped or self._invoked is not None:
            return
        plan, random = self._plan, self._random
        key = f"k{random.randrange(plan.key_count)}"
        is_pause = plan.burst_ns and not self._world.is_calm and self._world.now_ns // plan.burst_ns % 6
        if is_pause or random.random() < plan.read_share:
            self.read(key, random.choice(plan.levels))
        else:
            self._write(key)

    def read(self, key: str, level: str) -> None:
        """Begin a read."""
        self._level = level
        self._start_operation(
            self._recorder.invoke(self._world.now_ns, self._process, READ_OPERATION_NAMES[level], key, None), b""
        )

    def _write(self, key: str) -> None:
        random = self._random
        self._made += 1
        value = self._made * PROCESS_NUMBER_STRIDE + self._number
        kind = random.random()
        old, revision = self._seen.get(key, (None, 0))
        request = self._new_idempotency_key(f"{key} {value}")
        body = b'{"_id":"%s","v":%d}' % (key.encode(), value)
        asked: Any
        if kind < 0.35 and revision:
            command = commands.put(COLLECTION, key, body, if_match=revision, idempotency=request)
            f, asked = "cas", [old, value]
        elif kind < 0.5:
            command, f, asked = commands.create(COLLECTION, key, body, idempotency=request), "create", value
        elif kind < 0.62:
            command, f, asked = commands.delete(COLLECTION, key, idempotency=request), "delete", None
        else:
            command, f, asked = commands.put(COLLECTION, key, body, idempotency=request), "put", value
        self._start_operation(
            self._recorder.invoke(self._world.now_ns, self._process, f, key, asked, id=request.key), command
        )

    def _new_idempotency_key(self, what: str) -> Idempotency:
        """Return an idempotency key and fingerprint. The key is a UUIDv7 for the current time, or a custom name.

        If keys expire within the run, the key is always a UUIDv7, because a write under an expired custom key may
        legitimately be applied twice.
        """
        if self._plan.retention_ms >= LONG_RETENTION_MS and self._random.random() < CUSTOM_KEY_PROBABILITY:
            key = f"own-{self._random.getrandbits(64):x}"
            return Idempotency(key, blake2b(what.encode(), digest_size=16).digest(), self._plan.retention_ms)
        time_ms = WALL_START_MS + self._world.now_ns // NS_PER_MS
        key = make_time_based_uuid(time_ms, self._random.getrandbits(UUID_PAYLOAD_BITS))
        return Idempotency(key, blake2b(what.encode(), digest_size=16).digest(), self._plan.retention_ms)

    # Attempts ---------------------------------------------------------------------------------------

    def _start_operation(self, invoked: HistoryEvent, command: bytes) -> None:
        self._invoked = invoked
        self._command = command
        self._may_have_happened = False
        self._attempts_left = self._plan.attempts_max
        self._start_attempt()

    def _start_attempt(self) -> None:
        self._attempt += 1
        self._attempts_left -= 1
        host = self._choose_host()
        self._world.trace_event("request", f"c{self._number}", host.node, str(self._invoked and self._invoked.f))
        self._world.schedule(self._random_delay_ns(), self._deliver_request, host, self._attempt)
        self._world.schedule(self._plan.timeout_ns, self._on_no_response, self._attempt, "timeout")

    def _choose_host(self) -> SimulatedHost:
        hosts = self._world.hosts
        goes_anywhere = self._level in {"follower", "stale", "min_index"} and not self._command
        if self._leader is not None and not goes_anywhere and self._random.random() < 0.9:
            return hosts[self._leader]
        return self._random.choice(list(hosts.values()))

    def _deliver_request(self, host: SimulatedHost, attempt: int) -> None:
        """Deliver the request to a node, or report a refused connection if the node is down."""
        world, invoked = self._world, self._invoked
        if invoked is None or attempt != self._attempt:
            return
        if not host.is_up:
            world.schedule(self._random_delay_ns(), self._on_no_response, attempt, "connection_refused")
        elif world.now_ns < host.paused_until_ns:
            world.schedule(host.paused_until_ns - world.now_ns, self._deliver_request, host, attempt)
        elif self._command:
            self._may_have_happened, before = True, self._may_have_happened
            serve_write(
                host, self._command, self._plan.timeout_ns, lambda got: self._send_response(host, attempt, got, before)
            )
        else:
            assert invoked.key is not None
            arguments = self._level, invoked.key, self._floor, self._plan.timeout_ns
            serve_read(host, *arguments, lambda got: self._send_response(host, attempt, got, False))

    def _send_response(self, host: SimulatedHost, attempt: int, answer: NodeReply, happened_before: bool) -> None:
        """Send the response back to the client, unless the simulation drops it."""
        world = self._world
        if world.loses_answers and not world.is_calm and self._random.random() < 0.5:
            world.count("answers_lost")
            return
        position = None
        if self._invoked is not None and answer.error is None:
            if self._command:
                position = world.decided.get(str(self._invoked.id))
            else:
                position = RaftPosition(GROUP, answer.index, host.core.term, host.node)
        world.schedule(self._random_delay_ns(), self._on_response, host, attempt, answer, position, happened_before)

    def _on_response(
        self, host: SimulatedHost, attempt: int, answer: NodeReply, position: RaftPosition | None, happened_before: bool
    ) -> None:
        if self._invoked is None or attempt != self._attempt:
            return
        error = answer.error
        if error is None:
            self._leader = host.node if self._command or answer.way == "lease" else self._leader
            self._finish_successfully(answer, position, happened_before)
            return
        if error.outcome != "unknown":
            self._may_have_happened = happened_before
        self._leader = error.leader if isinstance(error, NotLeader) else None
        self._world.count(f"error_{error.code}")
        self._retry_or_abort(error.code)

    def _on_no_response(self, attempt: int, error: str) -> None:
        if self._invoked is not None and attempt == self._attempt:
            self._leader = None
            self._retry_or_abort(error)

    def _retry_or_abort(self, error: str) -> None:
        """Schedule a retry after a backoff, or give up if no attempts are left."""
        if self._attempts_left > 0:
            self._attempt += 1
            self._world.count("retries")
            self._world.schedule(self._random.randrange(2, 80) * MS, self._retry, self._attempt)
            return
        self._record_completion("info" if self._command and self._may_have_happened else "fail", None, error=error)

    def _retry(self, attempt: int) -> None:
        if self._invoked is not None and attempt == self._attempt:
            self._start_attempt()

    # Answers ----------------------------------------------------------------------------------------

    def _finish_successfully(self, answer: NodeReply, position: RaftPosition | None, happened_before: bool) -> None:
        assert self._invoked is not None
        if not self._command:
            self._world.count(f"reads_by_{answer.way}")
            self._seen[str(self._invoked.key)] = answer.value, answer.revision
            self._floor = max(self._floor, answer.index)
            self._record_completion("ok", answer.value, raft=position)
            return
        outcome: Outcome = answer.value
        if outcome.replayed:
            self._world.count("dedup_hits")
        if outcome.is_ok:
            assert position is not None, (self._invoked, outcome)
            self._floor = max(self._floor, position.index)
            self._record_completion("ok", None, revision=outcome.revision or None, raft=position)
        elif outcome.code in OBSERVING_ERROR_CODES:
            assert position is not None, (self._invoked, outcome)
            self._floor = max(self._floor, position.index)
            self._record_completion("fail", None, error=OBSERVING_ERROR_CODES[outcome.code], raft=position)
        else:
            # The key is too old for the node to know whether it was used. If no earlier attempt can have been applied,
            # it was not used.
            is_early = self._plan.retention_ms >= LONG_RETENTION_MS and self._plan.requests_max >= LONG_RETENTION_COUNT
            require(not is_early, "I13: an idempotency key was forgotten before its time", outcome, self._invoked)
            self._world.count(f"outcome_{outcome.code}")
            self._record_completion("info" if happened_before else "fail", None, error=outcome.code)

    def _record_completion(self, type_: Any, value: Any, **fields: Any) -> None:
        assert self._invoked is not None
        self._world.trace_event("answer", self._invoked.f, f"c{self._number}", f"{type_} {value}")
        self._recorder.complete(self._invoked, self._world.now_ns, type_, value, **fields)
        self._world.count(f"{type_}_{self._invoked.f}")
        if type_ == "info":
            self._process += PROCESS_NUMBER_STRIDE
            self._seen.pop(str(self._invoked.key), None)
        self._invoked = None
        self._attempt += 1
        self._world.schedule(int(self._plan.think_ns * (0.5 + self._random.random())), self.start_next_operation)

    def _random_delay_ns(self) -> int:
        return self._random.randrange(1, 2 * MS)
