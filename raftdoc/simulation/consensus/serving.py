"""How a simulated node serves a client, with the same barriers in the same order as `raftdoc.database`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias, cast

import orjson

from raftdoc.document import id_key
from raftdoc.errors import NotFound, RaftdocError
from raftdoc.ids import Index
from raftdoc.node.admission import check_admission
from raftdoc.node.proposals import Proposal
from raftdoc.node.reads import ReadWaiter
from raftdoc.simulation.consensus.host import COLLECTION, SimulatedHost


class NodeReply(NamedTuple):
    """A node's response to a read or a write."""

    error: RaftdocError | None
    value: Any = None
    """For a read: the value, or None if the document does not exist. For a write: the Outcome."""
    revision: int = 0
    index: Index = Index(0)  # type: ignore[assignment]  # the field's word wins over tuple.index
    """For a read: the applied index of the state that it saw."""
    way: str = ""
    """For a read, how it was confirmed: `lease`, `index`, `min_index` or `stale`."""


ReplyCallback: TypeAlias = Callable[[NodeReply], None]


class CallbackFuture:
    """A stand-in for a future that invokes callbacks instead of waking a task. It is resolved at most once."""

    __slots__ = ("_on_error", "_on_result", "_was_answered")

    def __init__(self, on_result: Callable[[Any], None], on_error: Callable[[RaftdocError], None]) -> None:
        self._on_result = on_result
        self._on_error = on_error
        self._was_answered = False

    def done(self) -> bool:
        return self._was_answered

    def cancelled(self) -> bool:
        return False

    def set_result(self, result: Any) -> None:
        self._was_answered = True
        self._on_result(result)

    def set_exception(self, error: BaseException) -> None:
        assert isinstance(error, RaftdocError), error
        self._was_answered = True
        self._on_error(error)


def serve_write(host: SimulatedHost, command: bytes, timeout_ns: int, answered: ReplyCallback) -> None:
    """Propose a command, and call `answered` with its Outcome or with an error."""
    try:
        check_admission(host.replica, is_draining=False)
    except RaftdocError as error:
        answered(NodeReply(error))
        return
    waiting = CallbackFuture(
        lambda outcome: answered(NodeReply(None, outcome)), lambda error: answered(NodeReply(error))
    )
    host.replica.proposals.add(Proposal(command, waiting, host.clock() + timeout_ns))
    host.process_core_output()


def serve_read(
    host: SimulatedHost, level: str, key: str, min_index: Index, timeout_ns: int, answered: ReplyCallback
) -> None:
    """Read a document: linearizable or follower (with a barrier), min_index (with a wait), or stale (with neither)."""
    if level == "stale":
        answered(_read_document(host, key, "stale"))
        return
    replica, now_ns = host.replica, host.clock()
    way = "index"
    waiting = CallbackFuture(
        lambda _: answered(_read_document(host, key, way)), lambda error: answered(NodeReply(error))
    )
    waiter = ReadWaiter(cast("Any", waiting), now_ns + timeout_ns)
    if level == "min_index":
        way = "min_index"
        _wait_applied(host, min_index, waiter)
        return
    # Safety: read the commit index before the lease is checked, as `Node.read_barrier` does.
    commit_index = replica.core.commit_index
    if replica.core.is_lease_valid(now_ns):
        way = "lease"
        _wait_applied(host, commit_index, waiter)
    else:
        replica.reads.enqueue(waiter)
        host.process_core_output()


def _wait_applied(host: SimulatedHost, index: Index, waiter: ReadWaiter) -> None:
    if host.machine.applied_index >= index:
        waiter.future.set_result(None)
    else:
        host.replica.reads.wait_applied(index, waiter)


def _read_document(host: SimulatedHost, key: str, way: str) -> NodeReply:
    machine = host.machine
    try:
        stored = machine.get(COLLECTION, id_key(key))
    except NotFound:
        stored = None
    if stored is None:
        return NodeReply(None, None, 0, machine.applied_index, way)
    return NodeReply(None, orjson.loads(stored.body)["v"], stored.revision, machine.applied_index, way)
