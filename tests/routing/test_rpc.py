"""RPCs between nodes: values survive the round trip, long responses are bounded, and nothing is executed twice."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc import errors
from raftdoc.access.caller import Caller, Identity
from raftdoc.access.rights import Rights
from raftdoc.database.changes.batches import ChangeFeedEvent, EventBatch, FeedBatch
from raftdoc.database.changes.rpcs import FOLLOW
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import FeedPosition
from raftdoc.database.rpcs import COLLECTION, COLLECTIONS, GET
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult, RejectedUpdate
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER
from raftdoc.errors import (
    ERROR_CLASSES_BY_CODE,
    DeadlineExceeded,
    Draining,
    NoLeader,
    OutcomeUnknown,
    OverBudget,
    RaftdocError,
    StateCorrupt,
)
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.limits import (
    ANSWER_PIECE_BYTES,
    ANSWER_PIECES_IN_FLIGHT,
    ANSWERS_IN_FLIGHT_MAX_PEER,
    CALLS_BYTES_MAX,
    MIB,
    NS_PER_S,
)
from raftdoc.node.clock import SystemClock
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.routing.rpc import client as rpc_client
from raftdoc.routing.rpc import server as rpc_server
from raftdoc.routing.rpc.attempts import RpcAttempts, should_try_next_node
from raftdoc.routing.rpc.client import RpcClient
from raftdoc.routing.rpc.encoding import RpcKind, decode_response, encode_call, encode_response
from raftdoc.routing.rpc.errors import decode_error, encode_error
from raftdoc.routing.rpc.pieces import ResponseAssembler, ResponseSendQueue
from raftdoc.routing.rpc.server import RpcServer
from raftdoc.statemachine.outcome import CollectionInfo, Idempotency, StoredDocument
from raftdoc.wire.messages import ResponsePiece

pytestmark = pytest.mark.real_time

KINDS = {kind.name: kind for kind in (CHANGE_BY_FILTER, COLLECTION, COLLECTIONS, FOLLOW, GET)}
GROUP = GroupId(7)

# Results ------------------------------------------------------------------------------------------


def test_arrays_in_the_json_of_a_result_arrive_as_lists() -> None:
    """The gateway converts dates and similar types only in lists, so drivers got `{"$date": ...}` from some nodes."""

    def round_trip(kind: RpcKind[Any], result: object) -> Any:
        return decode_response(
            kind, encode_response(kind, Request(0, RequestReport()), result), Request(0, RequestReport())
        )

    days: Any = [{"$date": "2020-01-01T00:00:00Z"}]
    info = CollectionInfo("orders", 1, 0, 0, 0, {"schema": {"properties": {"day": {"enum": days}}}})
    assert (round_trip(COLLECTION, info), round_trip(COLLECTIONS, [info])) == (info, [info])
    id = {"days": days}
    changed = round_trip(
        CHANGE_BY_FILTER, FilterUpdateResult(upserted_id=id, errors=[RejectedUpdate(id, errors.Conflict("no"))])
    )
    assert (changed.upserted_id, changed.errors[0].id) == (id, id)


# Errors -------------------------------------------------------------------------------------------

ERRORS: list[RaftdocError] = [
    errors.NotFound("document", "a/b"),
    errors.InvalidQuery("unknown operator", pointer="/filter/$x", mongo_code=2),
    errors.UpdateRefused("no number", pointer="/update/$inc/a", mongo_code=14),
    errors.DuplicateKey("it exists", index="by_n", key='{"n":1}'),
    errors.TooLarge("an atomic batch", limit=7),
    errors.NotHosted(GROUP, (NodeId("n1"), NodeId("n2"))),
    errors.NotLeader(GROUP, None),
    errors.StalenessNotMet("too old", retry_after_ms=100),
    errors.DeadlineExceeded("late", outcome="unknown"),
    errors.KeyExpired("too old"),
    errors.DiskFull("no room", outcome="applied"),
    errors.Compacted(Index(3), Index(9)),
]


def round_trip_error(error: RaftdocError) -> RaftdocError:
    return decode_error(*msgpack.unpackb(msgpack.packb(encode_error(error)), use_list=False))


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: error.code)
def test_error_survives_an_rpc_round_trip(error: RaftdocError) -> None:
    error.replayed = True
    again = round_trip_error(error)
    assert (type(again), again.code, again.retryable, str(again)) == (
        type(error),
        error.code,
        error.retryable,
        str(error),
    )
    assert vars(again) == vars(error)


def test_every_non_fatal_error_keeps_its_class_over_rpc() -> None:
    for code, cls in ERROR_CLASSES_BY_CODE.items():
        sent = cls.__new__(cls, "detail")
        vars(sent).update(detail="detail", pointer=None, outcome="not_applied", replayed=False)
        again = round_trip_error(sent)
        if issubclass(cls, errors.Fatal):
            assert type(again) is RaftdocError
        elif cls is not errors.InvalidLine:
            assert (type(again), again.code) == (cls, code)


@pytest.mark.parametrize(("outcome", "cls"), [("not_applied", errors.Unavailable), ("unknown", OutcomeUnknown)])
def test_an_error_of_a_later_release_keeps_its_outcome(outcome: str, cls: type[RaftdocError]) -> None:
    error = decode_error("quota_reached", {"detail": "too much", "outcome": outcome})
    assert (type(error), error.outcome, error.detail) == (cls, outcome, "quota_reached: too much")


# Long responses, sent in pieces -------------------------------------------------------------------


@given(st.lists(st.integers(0, 12 * ANSWER_PIECE_BYTES), min_size=1, max_size=20), st.randoms())
def test_long_responses_arrive_whole_with_a_bounded_number_of_pieces_in_flight(sizes: list[int], random: Any) -> None:
    outgoing = ResponseSendQueue()
    answers = {number: bytes([number]) * size for number, size in enumerate(sizes)}
    incoming = {number: ResponseAssembler() for number in answers}
    arrived: dict[int, bytes] = {}
    under_way: list[ResponsePiece] = []
    for number, data in answers.items():
        under_way += outgoing.add(number, data)
    while under_way:
        of_long = [piece for piece in under_way if piece.total_bytes > ANSWER_PIECE_BYTES]
        assert len(of_long) <= ANSWER_PIECES_IN_FLIGHT * ANSWERS_IN_FLIGHT_MAX_PEER * 2
        piece = under_way.pop(random.randrange(len(under_way)))
        whole = incoming[piece.request_id].add(piece)
        if whole is not None:
            arrived[piece.request_id] = whole
        under_way += outgoing.on_ack(piece.request_id, incoming[piece.request_id].taken_count)
    assert arrived == answers
    assert outgoing.byte_count == 0


def test_dropped_response_frees_its_slot_for_the_next() -> None:
    outgoing = ResponseSendQueue()
    long = b"x" * (10 * ANSWER_PIECE_BYTES)
    for number in range(ANSWERS_IN_FLIGHT_MAX_PEER):
        assert len(outgoing.add(number, long)) == ANSWER_PIECES_IN_FLIGHT
    assert outgoing.add(98, long) == outgoing.add(99, long) == []
    assert outgoing.drop(98) == []
    assert {piece.request_id for piece in outgoing.drop(3)} == {99}
    assert outgoing.drop(3) == outgoing.on_ack(3, 1) == []
    assert outgoing.byte_count == ANSWERS_IN_FLIGHT_MAX_PEER * len(long)


# Choosing a node ----------------------------------------------------------------------------------


def test_leader_is_tried_first_and_each_node_only_once() -> None:
    hosts = [NodeId(name) for name in ("n1", "n2", "n3")]
    attempts = RpcAttempts()
    chosen = [attempts.choose_next_node(hosts, NodeId("n3"), lambda node: node != "n2") for _ in range(3)]
    assert chosen == ["n3", "n1", None]
    attempts.reset()
    assert attempts.choose_next_node(hosts, None, lambda _: True) == "n1"


def test_rpc_fails_over_to_another_node_only_if_definitely_not_applied() -> None:
    assert should_try_next_node(errors.NotHosted(GROUP, ()))
    assert should_try_next_node(errors.Draining("it stops"))
    stopped = errors.Draining("it stops")
    stopped.outcome = "unknown"
    assert not any(
        map(should_try_next_node, [stopped, OutcomeUnknown("lost"), OverBudget("busy"), DeadlineExceeded("late")])
    )


# Client and server together -----------------------------------------------------------------------


class FakeRpcNode:
    """A fake node at one end of a link that can be cut."""

    def __init__(self, name: str) -> None:
        self.node = NodeId(name)
        self.clock = SystemClock()
        self.failures: list[BaseException] = []
        self.other: FakeRpcNode
        self.is_cut = False
        self.is_draining = False
        self.sent: list[Any] = []
        self._handlers: dict[type, Callable[..., None]] = {}
        self.companions: list[Any] = []

    def register_handler(self, kind: type, handler: Callable[..., None]) -> None:
        self._handlers[kind] = handler

    def add_peer_listener(self, companion: Any) -> None:
        self.companions.append(companion)

    def call_on_close(self, callback: Callable[[], None]) -> None:
        """Do nothing: the tests close the companions themselves."""

    def fail(self, error: BaseException) -> None:
        self.failures.append(error)

    def send(self, peer: NodeId, group: GroupId, message: Any) -> None:
        assert (peer, group) == (self.other.node, GROUP)
        self.sent.append(message)
        asyncio.get_running_loop().call_soon(self.other.receive, message)

    def receive(self, message: Any) -> None:
        if not self.is_cut:
            self._handlers[type(message)](self.other.node, GROUP, message)

    def cut(self) -> None:
        for end in (self, self.other):
            end.is_cut = True
            for companion in end.companions:
                companion.on_peer_unreachable(end.other.node)


class RpcPair:
    """An RPC client, and an RPC server that handles calls with `perform`."""

    def __init__(self, perform: Callable[..., Any]) -> None:
        self.here, self.there = FakeRpcNode("here"), FakeRpcNode("there")
        self.here.other, self.there.other = self.there, self.here
        self.caller = RpcClient(self.here, 100)  # type: ignore[arg-type]
        self.answerer = RpcServer(self.there, KINDS, perform)  # type: ignore[arg-type]

    async def call_remote(
        self, kind: Any = COLLECTIONS, *arguments: Any, request: Request | None = None, s: float = 5
    ) -> Any:
        request = request or Request(0, RequestReport())
        request = request._replace(deadline_ns=self.here.clock.now_ns() + int(s * NS_PER_S))
        operation = encode_call(kind, "shop", arguments, request)
        terms = {"is_write": kind.is_write, "is_patient": kind.is_patient, "user": request.user}
        answer = await self.caller.call(NodeId("there"), GROUP, operation, request.deadline_ns, **terms)
        return decode_response(kind, answer, request)


CHANGES = ("c", UpdateSpec(filter={"a": {"$in": [1]}}, update={"$inc": {"n": 1}}))


@pytest.mark.parametrize("operation", [b"\xc1", msgpack.packb(1), msgpack.packb(("later", "shop", [], [None] * 8))])
async def test_undecodable_rpc_fails_without_affecting_other_calls(operation: bytes) -> None:
    """An exception in a message handler would stop the node."""
    pair = RpcPair(lambda _group, _call: [])
    deadline_ns = pair.here.clock.now_ns() + 5 * NS_PER_S
    answer = await pair.caller.call(NodeId("there"), GROUP, operation, deadline_ns, is_write=True)
    with pytest.raises(RaftdocError, match="cannot read the RPC") as raised:
        decode_response(CHANGE_BY_FILTER, answer, Request(0, RequestReport()))
    assert raised.value.outcome == "not_applied"
    assert await pair.call_remote() == []


@pytest.mark.parametrize(("kind", "outcome"), [(GET, "not_applied"), (CHANGE_BY_FILTER, "unknown")])
def test_undecodable_response_gives_a_write_an_unknown_outcome(kind: RpcKind[Any], outcome: str) -> None:
    with pytest.raises(RaftdocError, match="cannot read the answer") as raised:
        decode_response(kind, encode_response(GET, Request(0, RequestReport()), 1), Request(0, RequestReport()))
    assert raised.value.outcome == outcome


async def test_request_options_and_response_metadata_are_carried_over_rpc() -> None:
    asked = Request(
        0,
        RequestReport(),
        consistency="stale",
        max_staleness_ms=50,
        min_index=((GROUP, Index(9)),),
        idempotency=Idempotency("k", b"p" * 16),
    )

    def perform(group: GroupId, call: Any) -> Any:
        got = call.request
        assert (got.consistency, got.max_staleness_ms, got.min_index) == ("stale", 50, asked.min_index)
        assert (got.idempotency, got.is_forwarded, list(call.arguments)) == (
            asked.idempotency,
            True,
            ["c", {"$oid": "x"}],
        )
        assert 0 < got.deadline_ns - SystemClock().now_ns() < 5 * NS_PER_S
        got.report.group, got.report.leader, got.report.staleness_ms, got.report.indexes = (
            group,
            NodeId("n2"),
            12,
            ((group, Index(11)),),
        )
        return StoredDocument(5, 6, b"{}")

    pair = RpcPair(perform)
    assert await pair.call_remote(GET, "c", {"$oid": "x"}, request=asked) == StoredDocument(5, 6, b"{}")
    assert (asked.report.group, asked.report.leader, asked.report.staleness_ms, asked.report.indexes) == (
        GROUP,
        "n2",
        12,
        ((GROUP, Index(11)),),
    )


async def test_long_response_arrives_in_bounded_pieces() -> None:
    body = b"x" * (5 * MIB + 1)
    pair = RpcPair(lambda *_: StoredDocument(1, 2, body))
    assert (await pair.call_remote(GET, "c", "a")).body == body
    assert all(len(message.data) <= ANSWER_PIECE_BYTES for message in pair.there.sent)


async def test_response_size_limit_rejects_reads_but_never_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc_client, "ANSWERS_BYTES_MAX", MIB)
    pair = RpcPair(lambda *_: StoredDocument(1, 2, b"x" * 2 * MIB))
    with pytest.raises(OverBudget):
        await pair.call_remote(GET, "c", "a")
    from raftdoc.database.statements.results import FilterUpdateResult

    pair = RpcPair(lambda *_: FilterUpdateResult(document=b"x" * 2 * MIB))
    assert len((await pair.call_remote(CHANGE_BY_FILTER, *CHANGES)).document) == 2 * MIB


async def test_short_response_is_sent_while_long_ones_exhaust_their_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc_server, "ANSWERS_BYTES_MAX", MIB)
    pair = RpcPair(lambda _, call: StoredDocument(1, 2, b"x" * call.arguments[1]))
    asks = [pair.call_remote(GET, "c", length) for length in (2 * MIB, 1, MIB)]
    long, short, refused = await asyncio.gather(*asks, return_exceptions=True)
    assert short == StoredDocument(1, 2, b"x")
    assert (type(long), type(refused)) == (StoredDocument, OverBudget)
    assert "1 MiB" in str(refused)


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110  # no event signals this condition
            await asyncio.sleep(0)


@pytest.mark.parametrize("side", [rpc_client, rpc_server], ids=["here", "there"])
async def test_waiting_change_feeds_leave_capacity_for_short_calls(side: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(side, "PATIENT_CALLS_MAX", 3)
    begun: list[Any] = []

    async def perform(_: GroupId, call: Any) -> Any:
        if call.kind is FOLLOW:
            begun.append(call)
            await asyncio.Event().wait()
        return []

    pair, feed = RpcPair(perform), (FOLLOW, FeedScope(FeedScopeParameters()), FeedPosition(0), 60_000)
    waiting = [asyncio.ensure_future(pair.call_remote(*feed, s=60)) for _ in range(3)]
    await wait_until(lambda: len(begun) == 3)
    with pytest.raises(OverBudget):
        await pair.call_remote(*feed)
    assert await pair.call_remote(COLLECTIONS) == []
    # A cancelled call frees its slot.
    waiting[0].cancel()
    await asyncio.wait(waiting[:1])
    waiting.append(asyncio.ensure_future(pair.call_remote(*feed, s=60)))
    await wait_until(lambda: len(begun) == 4)
    for each in waiting:
        each.cancel()
    await asyncio.wait(waiting)


@pytest.mark.parametrize("side", [rpc_client, rpc_server], ids=["here", "there"])
async def test_the_feeds_of_one_user_leave_capacity_for_another(side: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(side, "PATIENT_CALLS_MAX", 8)
    begun: list[Any] = []

    async def perform(_: GroupId, call: Any) -> Any:
        begun.append(call)
        await asyncio.Event().wait()

    def follow(user: str) -> asyncio.Future[Any]:
        request = Request(0, RequestReport(), caller=Caller(Identity(user, "password"), Rights(user, ()), 0))
        feed = FOLLOW, FeedScope(FeedScopeParameters()), FeedPosition(0), 60_000
        return asyncio.ensure_future(pair.call_remote(*feed, request=request, s=60))

    pair = RpcPair(perform)
    waiting = [follow("bob") for _ in range(8)]
    with pytest.raises(OverBudget):
        await follow("bob")
    waiting.append(follow("ada"))
    await wait_until(lambda: len(begun) == 9)
    for each in waiting:
        each.cancel()
    await asyncio.wait(waiting)


@pytest.mark.parametrize("then", ["stay", "leave", "cut"])
async def test_change_feeds_that_wake_together_are_throttled_and_dropped_if_abandoned(then: str) -> None:
    told = FeedBatch(
        b"life", EventBatch((ChangeFeedEvent("insert", FeedPosition(1), document=b"x" * 200_000),), FeedPosition(1))
    )

    async def perform(*_: Any) -> FeedBatch:
        return told

    pair = RpcPair(perform)
    waiting = [
        asyncio.ensure_future(pair.call_remote(FOLLOW, FeedScope(FeedScopeParameters()), FeedPosition(0), 0, s=60))
        for _ in range(60)
    ]
    await wait_until(lambda: pair.there.sent)
    assert len(pair.there.sent) < 10
    assert pair.answerer.has_pending_responses
    if then == "cut":
        pair.here.cut()
    elif then == "leave":
        for each in waiting:
            each.cancel()
    answers = await asyncio.gather(*waiting, return_exceptions=True)
    await wait_until(lambda: not pair.answerer.has_pending_responses)
    assert answers == [told] * 60 if then == "stay" else len(pair.there.sent) < 60


@pytest.mark.parametrize(
    ("asked", "error"), [((COLLECTIONS,), NoLeader), ((CHANGE_BY_FILTER, *CHANGES), OutcomeUnknown)]
)
async def test_broken_link_cancels_a_read_and_gives_a_write_an_unknown_outcome(
    asked: Any, error: type[RaftdocError]
) -> None:
    begun: list[Any] = []
    ended: list[str] = []
    gate = asyncio.Event()

    async def perform(_: GroupId, call: Any) -> None:
        begun.append(call)
        try:
            await gate.wait()
            ended.append("done")
        except asyncio.CancelledError:
            ended.append("cancelled")
            raise

    pair = RpcPair(perform)
    asking = asyncio.ensure_future(pair.call_remote(*asked))
    await wait_until(lambda: begun)
    pair.here.cut()
    with pytest.raises(error) as caught:
        await asking
    gate.set()
    await wait_until(lambda: ended)
    assert (len(begun), ended, caught.value.outcome) == (
        (1, ["cancelled"], "not_applied") if error is NoLeader else (1, ["done"], "unknown")
    )


async def test_draining_node_rejects_new_rpcs_and_completes_those_in_flight() -> None:
    gate, begun = asyncio.Event(), []

    async def perform(*_: Any) -> StoredDocument:
        begun.append(1)
        await gate.wait()
        return StoredDocument(1, 2, b"x" * 2 * MIB)

    pair = RpcPair(perform)
    assert not pair.answerer.has_pending_responses
    asking = asyncio.ensure_future(pair.call_remote(GET, "c", "a"))
    await wait_until(lambda: begun)
    pair.there.is_draining = True
    with pytest.raises(Draining) as caught:
        await pair.call_remote(CHANGE_BY_FILTER, *CHANGES)
    assert (caught.value.outcome, len(begun), pair.answerer.has_pending_responses) == ("not_applied", 1, True)
    gate.set()
    await wait_until(lambda: pair.there.sent[-1].total_bytes > MIB)
    assert pair.answerer.has_pending_responses, "only a part of the answer has left"
    assert len((await asking).body) == 2 * MIB
    assert not pair.answerer.has_pending_responses


@pytest.mark.parametrize(("asked", "is_cancelled"), [((COLLECTIONS,), True), ((CHANGE_BY_FILTER, *CHANGES), False)])
async def test_cancelling_a_call_cancels_a_remote_read_but_not_a_remote_write(asked: Any, is_cancelled: bool) -> None:
    gate, tasks = asyncio.Event(), []

    async def perform(*_: Any) -> None:
        tasks.append(asyncio.current_task())
        await gate.wait()

    pair = RpcPair(perform)
    asking = asyncio.ensure_future(pair.call_remote(*asked))
    await wait_until(lambda: tasks)
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    await wait_until(lambda: len(pair.here.sent) == 2)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert (tasks[0].cancelling() > 0) == is_cancelled
    gate.set()
    await asyncio.wait(tasks)


@pytest.mark.parametrize(
    ("asked", "outcome"), [((COLLECTIONS,), "not_applied"), ((CHANGE_BY_FILTER, *CHANGES), "unknown")]
)
async def test_missing_response_raises_deadline_exceeded_with_the_correct_outcome(asked: Any, outcome: str) -> None:
    pair = RpcPair(lambda *_: None)
    pair.here.is_cut = True
    with pytest.raises(DeadlineExceeded) as caught:
        await pair.call_remote(*asked, s=0.02)
    assert caught.value.outcome == outcome


async def test_each_call_expires_at_its_own_deadline_in_any_order_of_sending() -> None:
    pair = RpcPair(lambda *_: None)
    pair.here.is_cut = True
    patient, *short = [asyncio.ensure_future(pair.call_remote(s=s)) for s in (600, 0.03, 0.01, 0.02)]
    assert {*map(type, await asyncio.gather(*short, return_exceptions=True))} == {DeadlineExceeded}
    assert not patient.done()
    patient.cancel()
    await asyncio.wait([patient])


@pytest.mark.parametrize("error", [AssertionError("broken"), StateCorrupt("damaged"), ZeroDivisionError("secret")])
@pytest.mark.parametrize("is_later", [True, False])
async def test_handler_bug_fails_the_request_and_corruption_stops_only_the_serving_node(
    error: Exception, is_later: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def raise_immediately(*_: Any) -> None:
        raise error

    async def raise_asynchronously(*_: Any) -> None:
        raise error

    pair = RpcPair(raise_asynchronously if is_later else raise_immediately)
    with caplog.at_level(logging.ERROR), pytest.raises(RaftdocError) as caught:
        await pair.call_remote(CHANGE_BY_FILTER, *CHANGES)
    assert (type(caught.value), caught.value.code, caught.value.outcome) == (RaftdocError, "internal", "unknown")
    assert "secret" not in caught.value.detail
    assert (pair.here.failures, pair.there.failures) == ([], [error] if isinstance(error, StateCorrupt) else [])


async def test_in_flight_calls_share_a_byte_budget_that_a_single_call_may_exceed() -> None:
    gate = asyncio.Event()

    async def perform(*_: Any) -> list[Any]:
        await gate.wait()
        return []

    pair = RpcPair(perform)
    large = "x" * (CALLS_BYTES_MAX + 1)
    first = asyncio.ensure_future(pair.call_remote(COLLECTIONS, large))
    await wait_until(lambda: pair.here.sent)
    with pytest.raises(OverBudget):
        await pair.call_remote(COLLECTIONS)
    gate.set()
    assert await first == await pair.call_remote(COLLECTIONS) == []
