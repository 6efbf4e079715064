"""Encodes an RPC and its response as msgpack.

A `RpcKind` says how the arguments and the result of one RPC are encoded.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

import msgpack

from raftdoc.access.caller import Identity
from raftdoc.access.lookups import Bindings, Lookup
from raftdoc.errors import RaftdocError
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.node.admission import NO_SLOT, Slot
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.context import QueryBudget
from raftdoc.query.joined_reads import JoinedReads
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.requests import (
    ConsistentSnapshot,
    LatestWriteTime,
    PastTime,
    RecentSnapshot,
    Request,
    RequestReport,
    SnapshotPin,
)
from raftdoc.routing.rpc.errors import decode_error, encode_error
from raftdoc.statemachine.commands.bindings import Route
from raftdoc.statemachine.outcome import Idempotency

Result = TypeVar("Result")
MsgpackValue = Any
"""A value made of msgpack's own types."""
REPORT_PLAN_EXAMINED_MIN: Final = 1000
"""If a read has examined at least this many documents and keys, its response includes the plan."""


_DECODE_ERRORS: Final = (ValueError, TypeError, LookupError, AttributeError, RecursionError)
"""The exceptions that a decoder raises for a value of an unexpected shape."""


def passthrough(value: MsgpackValue) -> MsgpackValue:
    return value


@dataclass(frozen=True, slots=True)
class RpcKind(Generic[Result]):
    """One kind of RPC: how its arguments and its result are encoded."""

    name: str
    encode: Callable[[Result], MsgpackValue]
    decode: Callable[[MsgpackValue], Result]
    is_write: bool = False
    encode_arguments: Callable[[Sequence[Any]], MsgpackValue] = passthrough
    decode_arguments: Callable[[Sequence[Any]], Sequence[Any]] = passthrough
    has_lists: bool = False
    """True if the result holds JSON, so arrays must be decoded as lists. Otherwise they are decoded as tuples."""
    is_of_node: bool = False
    """True if the RPC is about the called node itself, and not about a database."""
    is_patient: bool = False
    """True for a long poll, which may wait for an event."""
    is_queued: bool = False
    """True if the RPC can be the beginning of a client's request: see `RpcCall.is_queued`."""
    has_routes: bool = False
    """True if the handler needs `Request.routes`."""


def tuples_to_lists(value: MsgpackValue) -> MsgpackValue:
    """Convert the tuples in a decoded value to lists, recursively, so that it is JSON again."""
    if isinstance(value, tuple):
        return [tuples_to_lists(item) for item in value]
    if isinstance(value, dict):
        return {name: tuples_to_lists(item) for name, item in value.items()}
    return value


class RpcCall(FrozenRecord, frozen=True):
    """A decoded RPC."""

    kind: RpcKind[Any]
    database: str
    arguments: Sequence[Any]
    """The arguments, still in msgpack's types. `kind.decode_arguments` converts and validates them."""
    request: Request
    """The request. Its deadline is not encoded here, because the message carries the remaining time."""
    byte_count: int
    """The encoded size."""
    sender: tuple[Identity, int, Bindings] | None = None
    """The caller's identity, the latest access change that its node knows, and the results of its lookups.

    For None, see `Request.caller`.
    """
    is_divided: bool = False
    """True if the database started as one group, and the sender knows its shards."""
    parent: bytes = b""
    """The sender's packed span, or empty if the RPC is not traced."""
    is_queued: bool = False
    """True if the RPC begins a client's request, and so needs a slot under overload: see `node.admission`."""

    @property
    def user(self) -> str:
        return "" if self.sender is None else self.sender[0].user


def encode_call(
    kind: RpcKind[Any],
    database: str,
    arguments: Sequence[Any],
    request: Request,
    *,
    is_divided: bool = False,
    parent: bytes = b"",
    is_queued: bool = False,
) -> bytes:
    """Encode an operation together with its request's requirements: consistency, tokens and idempotency key."""
    caller = request.caller
    sender = None if caller is None else (caller.identity, caller.number, *caller.rights.bindings.items())
    pin = None if request.snapshot is None else request.snapshot.pin
    terms = request.consistency, request.max_staleness_ms, request.min_index, request.idempotency, sender, pin
    at = request.at if isinstance(request.at, tuple) else _encode_snapshot(request.at)
    asks = request.joined_reads is not None, not request.validates, request.written is not None, at
    later = *asks, is_divided, parent, request.required_collection, is_queued
    optional: tuple[Any, ...] = (request.routes,) if request.routes and kind.has_routes else ()
    if kind.is_write and (request.label or request.on_behalf_of or request.is_held):
        # A node of release 0.6.0 ignores the routes and all later fields, so these new fields must come last.
        optional = optional[0] if optional else (), request.label, request.on_behalf_of, request.is_held
    arguments = kind.encode_arguments(arguments)
    return _pack((kind.name, database, arguments, (*terms, request.attempt, request.now_ms, *later, *optional)))


def _encode_snapshot(at: RecentSnapshot | PastTime) -> MsgpackValue:
    if isinstance(at, PastTime):
        return {"past": at.time}
    if not at.time:
        # In an unsharded database, a log index identifies the snapshot. If the snapshot has no log index yet, send a
        # placeholder index, because an empty list would mean "read the current state".
        return [*at] or [(CATALOG_GROUP, 0)]
    return {"recent": (at.layout, at.time, at.is_time_final, [*at], sorted(at.commits), at.is_lasting)}


def _decode_snapshot(value: MsgpackValue) -> tuple[tuple[GroupId, Index], ...] | RecentSnapshot | PastTime:
    if not isinstance(value, dict):
        return tuple([(GroupId(group), Index(index)) for group, index in value])
    if "past" in value:
        return PastTime(value["past"])
    (primary, layout), time, is_time_final, indexes, commits, is_lasting = value["recent"]
    return RecentSnapshot(
        layout=(primary, layout),
        time=time,
        is_time_final=is_time_final,
        indexes=dict(indexes),
        commits=set(commits),
        is_lasting=is_lasting,
    )


def decode_call(data: bytes, kinds: Mapping[str, RpcKind[Any]], deadline_ns: int) -> RpcCall:
    """Decode the output of `encode_call`. The request is marked so that it is not forwarded again.

    Raises:
        RaftdocError: the RPC is malformed, or of a kind that this release does not know.
    """
    try:
        return _decode_call(data, kinds, deadline_ns)
    except _DECODE_ERRORS as error:
        raise RaftdocError(f"a node cannot read the RPC of another node: {type(error).__name__}") from error


def _decode_call(data: bytes, kinds: Mapping[str, RpcKind[Any]], deadline_ns: int) -> RpcCall:
    name, database, arguments, terms = msgpack.unpackb(data, strict_map_key=False)
    consistency, max_staleness_ms, min_index, idempotency, sender, pin, attempt, now_ms, *later = terms
    notes_joins, is_unvalidated, notes_time, at, is_divided, parent, required_collection, is_queued, *optional = later
    label, on_behalf_of, is_held = optional[1:] or ("", "", False)
    kind = kinds[name]
    request = Request(
        deadline_ns,
        RequestReport(),
        consistency=consistency,
        max_staleness_ms=max_staleness_ms,
        min_index=tuple([(group, index) for group, index in min_index]) if min_index else (),
        idempotency=None if idempotency is None else Idempotency(*idempotency),
        is_forwarded=True,
        attempt=attempt,
        required_collection=required_collection,
        routes=tuple(map(Route._make, optional[0])) if optional else (),
        label=label,
        on_behalf_of=on_behalf_of,
        is_held=is_held,
        now_ms=now_ms,
        joined_reads=JoinedReads() if notes_joins else None,
        validates=not is_unvalidated,
        written=LatestWriteTime() if notes_time else None,
        at=_decode_snapshot(at) if at else (),
        snapshot=None if pin is None else ConsistentSnapshot(SnapshotPin(*pin)),
        cancellation=Cancellation() if kind.is_write else None,
        slot=Slot() if is_queued else NO_SLOT,
    )
    if sender is not None:
        sender = Identity(*sender[0]), sender[1], {Lookup(*lookup): result for lookup, result in sender[2:]}
    parent = memoryview(parent).tobytes()
    return RpcCall(kind, database, arguments, request, len(data), sender, is_divided, parent, is_queued)


def encode_response(kind: RpcKind[Any], request: Request, result: object) -> bytes:
    """Encode the result or error of an RPC, together with the request's metadata about the state that served it."""
    if isinstance(result, RaftdocError):
        return encode_failure(request, result)
    return _pack((True, _encode_metadata(request), kind.encode(result)))


def encode_failure(request: Request, error: RaftdocError) -> bytes:
    """Encode an error as the response to an RPC of any kind."""
    return _pack((False, _encode_metadata(request), encode_error(error)))


def _encode_metadata(request: Request) -> MsgpackValue:
    report = request.report
    state = report.group, report.indexes, report.leader, report.staleness_ms, report.violations, _encode_costs(report)
    joined, written = request.joined_reads, request.written
    if joined is None and written is None:
        return state
    return *state, None if joined is None else joined.filters(), 0 if written is None else written.time


def decode_response(kind: RpcKind[Result], data: bytes, request: Request) -> Result:
    """Decode the result of an RPC, and copy the response's metadata into the request's report.

    Raises:
        RaftdocError: the RPC failed with this error, or the response cannot be decoded.
    """
    try:
        return _decode_response(kind, data, request)
    except _DECODE_ERRORS as error:
        detail = f"a node cannot read the answer of another node: {type(error).__name__}"
        raise RaftdocError(detail, outcome="unknown" if kind.is_write else "not_applied") from error


def _decode_response(kind: RpcKind[Result], data: bytes, request: Request) -> Result:
    is_result, state, value = msgpack.unpackb(data, use_list=kind.has_lists, strict_map_key=False)
    group, indexes, request.report.leader, request.report.staleness_ms, violations, costs, *later = state
    joined, time = later or (None, 0)
    if request.joined_reads is not None and joined is not None:
        request.joined_reads.merge_remote_reads(tuples_to_lists(joined))
    if request.written is not None:
        request.written.time = max(request.written.time, time)
    request.report.work = None if costs is None else QueryBudget(costs=RemoteCosts(*costs))
    request.report.violations = None if violations is None else tuple(violations)
    request.report.group = group
    request.report.indexes = tuple([(group, index) for group, index in indexes])
    if not is_result:
        raise decode_error(*value)
    return kind.decode(value)


class RemoteCosts(NamedTuple):
    """The costs of a request's read on another node."""

    documents_examined: int
    keys_examined: int
    described: MsgpackValue
    """The description of the plan, or None if the read was cheap."""

    @property
    def plan(self) -> RemoteCosts | None:
        return None if self.described is None else self

    @property
    def index_name(self) -> str | None:
        """Always None, because the node that used the index counts that use itself."""
        return None

    def describe(self) -> dict[str, Any]:
        return dict(self.described)


def _encode_costs(report: RequestReport) -> MsgpackValue:
    work = report.work
    if work is None or (costs := work.costs) is None:
        return None
    document_count = costs.documents_examined + work.joined_count
    plan = costs.plan if document_count + costs.keys_examined >= REPORT_PLAN_EXAMINED_MIN else None
    return document_count, costs.keys_examined, None if plan is None else plan.describe()


def _pack(value: MsgpackValue) -> bytes:
    packed: bytes = msgpack.packb(value)
    return packed
