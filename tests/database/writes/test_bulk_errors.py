"""Bulks with a failed chunk: the error must hold for all chunks, and unapplied lines are left for the retry."""

from __future__ import annotations

import asyncio
from typing import Any

import msgpack
import pytest

from raftdoc.database.bulks.cross_shard import CrossShardBulks
from raftdoc.database.bulks.kinds import InsertBulk, OperationBulk
from raftdoc.database.bulks.one_group import GroupBulks
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.writes.bulk import BYTES_IN_FLIGHT, CHUNK_BYTES, CHUNK_DOCUMENTS
from raftdoc.errors import (
    Moved,
    NoLeader,
    NotFound,
    OutcomeUnknown,
    OverBudget,
    RaftdocError,
    Resharded,
    UpgradeUnfinished,
)
from raftdoc.limits import MIB, NS_PER_S, UNCOMMITTED_BYTES_MAX_GROUP
from raftdoc.routing.outcomes import error_from_code
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, StepResult, encode_results
from raftdoc.statemachine.outcome import Idempotency, Outcome

COUNT = 3 * CHUNK_DOCUMENTS
SMALLER = 16
"""Tests that give sizes in MiB divide them by this factor, to run faster."""


class FailingSender:
    """A fake command sender. The second command has an unknown outcome, and all others are definitely not applied."""

    window_factor = staticmethod(lambda *_: 1)

    def __init__(self) -> None:
        self._sent = 0

    async def write(self, *_: Any, **__: Any) -> Any:
        self._sent += 1
        raise OutcomeUnknown("lost sight of") if self._sent == 2 else NoLeader("there is none")


async def send_inserts() -> None:
    items = [(f"d{n}", b"{}") for n in range(COUNT)]
    await GroupBulks(FailingSender(), lambda *_: None).write(
        Request(NS_PER_S, RequestReport()), InsertBulk("db", "c", items, BulkMode.UNORDERED)
    )  # type: ignore[arg-type]


async def send_operations() -> None:
    items = [BulkItem(n, update_steps.insert_step(n, b"{}"), None, 2) for n in range(COUNT)]
    bulk = GroupBulks(FailingSender(), lambda *_: None)  # type: ignore[arg-type]
    await bulk.write(Request(NS_PER_S, RequestReport()), OperationBulk("db", "c", items, BulkMode.UNORDERED, MIB))


@pytest.mark.parametrize("send", [send_inserts, send_operations])
async def test_a_bulk_outcome_is_unknown_if_one_chunk_may_have_been_applied(send: Any) -> None:
    with pytest.raises(RaftdocError) as raised:
        await send()
    assert raised.value.outcome == "unknown"


@pytest.mark.parametrize("error", [Moved(is_missing=True), UpgradeUnfinished(2, 1)])
def test_a_chunk_error_can_be_reported_for_each_of_its_lines(error: RaftdocError) -> None:
    """Examples: a sharded collection is dropped during a bulk, or a chunk has an object id at cluster version 1."""
    (result,), (outcome,) = [
        kind("db", "c", [], BulkMode.UNORDERED).build_failed_results(error, 1) for kind in (OperationBulk, InsertBulk)
    ]
    for told in (error_from_code(result.code, {}, result.reason), error_from_code(outcome.code, {}, outcome.data)):
        assert (told.code, told.outcome) == (error.code, "not_applied")


class BusySender:
    """A fake command sender. The first command is partly applied, and the second is rejected by a busy node."""

    window_factor = staticmethod(lambda *_: 1)

    def __init__(self) -> None:
        self.keys: list[str] = []

    async def write(self, _: Request, __: str, command: bytes, **___: Any) -> Outcome:
        fields = msgpack.unpackb(command)
        self.keys.append(fields[2][0])
        if len(self.keys) == 2:
            raise OverBudget("too many writes wait")
        results = [StepResult("ok")] * len(fields[5])
        if len(self.keys) == 1:
            results[1:] = [StepResult("over_budget")] * (len(results) - 1)
        return Outcome("ok", data={"results": encode_results(results), "resume": None})


async def test_the_rest_of_a_bulk_rejected_by_a_busy_node_is_left_for_the_retry() -> None:
    """Regression test: the remainder was resent immediately under the next key.

    A retry of the whole bulk then used the previous key, and applied the remainder twice.
    """
    writes = BusySender()
    items = [BulkItem(n, update_steps.insert_step(n, b"{}"), None, 2) for n in range(3)]
    request = Request(NS_PER_S, RequestReport(), idempotency=Idempotency("k", b"\0" * 16))
    bulk = GroupBulks(writes, lambda *_: None)  # type: ignore[arg-type]
    done = await bulk.write(request, OperationBulk("db", "c", items, BulkMode.UNORDERED, MIB))
    assert [result.code for result in done.results] == ["ok", "over_budget", "over_budget"]
    assert writes.keys == ["k", "k\x1f0\x1f1"]


class OneFailureSender:
    """A fake command sender that fails its second command, and applies all others."""

    window_factor = staticmethod(lambda *_: 1)

    def __init__(self, error: RaftdocError) -> None:
        self._error = error
        self.count = 0

    async def write(self, *_: Any, **__: Any) -> Outcome:
        self.count += 1
        if self.count == 2:
            raise self._error
        return Outcome("ok", data={"results": encode_results([StepResult("ok")] * 2), "resume": None})


@pytest.mark.parametrize(
    ("error", "later"),
    [
        (OverBudget("too many writes wait"), "unavailable"),
        (OutcomeUnknown("the link broke"), "unavailable"),
        (NotFound("collection", "c"), "ok"),
        (Resharded(), "ok"),
    ],
)
async def test_unordered_line_does_not_overtake_an_undecided_line_for_its_document(
    error: RaftdocError, later: str
) -> None:
    chunks = ["ab", "cd", "de", "ef", "ag"]
    items = [BulkItem(id, update_steps.insert_step(id, b"{}"), None, CHUNK_BYTES // 2) for id in "".join(chunks)]
    writes = OneFailureSender(error)
    bulks = GroupBulks(writes, lambda *_: None)  # type: ignore[arg-type]
    done = await bulks.write(
        Request(NS_PER_S, RequestReport()), OperationBulk("db", "c", items, BulkMode.UNORDERED, MIB)
    )
    codes = [result.code for result in done.results[::2]]
    assert (codes, writes.count) == (["ok", error.code, later, later, "ok"], 1 + codes.count("ok"))


class Version1Sender:
    """A fake node at cluster version 1. A bulk's first command has applied one line, and its next applies the other."""

    window_factor = staticmethod(lambda *_: 1)

    def __init__(self, rest: StepResult) -> None:
        self._answers = [[StepResult("ok"), rest], [StepResult("ok")]]

    async def write(self, *_: Any, **__: Any) -> Outcome:
        return Outcome("ok", replayed=True, data={"results": encode_results(self._answers.pop(0)), "resume": None})


@pytest.mark.parametrize(
    ("rest", "code"), [(update_steps.REPLAY_OVER_BUDGET, "over_budget"), (update_steps.DEFERRED, "ok")]
)
async def test_a_node_that_missed_the_upgrade_rejects_no_line_permanently(rest: StepResult, code: str) -> None:
    """Regression test: another node had applied the line, but the error told the client to resend it with a new key."""
    items = [BulkItem(n, update_steps.insert_step(n, b"{}"), None, 2) for n in range(2)]
    request = Request(NS_PER_S, RequestReport(), idempotency=Idempotency("k", b"\0" * 16))
    bulk = GroupBulks(Version1Sender(rest), lambda *_: None)  # type: ignore[arg-type]
    done = await bulk.write(request, OperationBulk("db", "c", items, BulkMode.ORDERED, MIB))
    assert [result.code for result in done.results] == ["ok", code]


class HangingSender:
    """A fake command sender that never commits, so the bulk sends as much as it can have in flight."""

    window_factor = staticmethod(lambda *_: 1)

    def __init__(self) -> None:
        self.sizes: list[int] = []

    async def write(self, *arguments: Any, **_: Any) -> None:
        self.sizes += [len(each) for each in arguments if isinstance(each, bytes)]
        await asyncio.Event().wait()


@pytest.mark.parametrize(("sizes", "sent_count"), [([16] * 4, 1), ([3] * 12, 8), ([1] * 17, 16), ([16, 1, 1], 3)])
@pytest.mark.parametrize("creates", [True, False])
async def test_a_bulk_keeps_no_more_bytes_in_flight_than_a_group_accepts(
    monkeypatch: pytest.MonkeyPatch, creates: bool, sizes: list[int], sent_count: int
) -> None:
    """Otherwise even an idle leader would reject the last documents as `over_budget`, again on every retry."""
    monkeypatch.setattr("raftdoc.database.writes.bulk.BYTES_IN_FLIGHT", BYTES_IN_FLIGHT // SMALLER)
    slow: Any = HangingSender()
    documents, request = (
        [(n, bytes(size * MIB // SMALLER)) for n, size in enumerate(sizes)],
        Request(NS_PER_S, RequestReport()),
    )
    items = [BulkItem(n, update_steps.insert_step(n, document), None, len(document)) for n, document in documents]
    bulk = asyncio.ensure_future(
        GroupBulks(slow, lambda *_: None).write(request, InsertBulk("db", "c", documents, BulkMode.UNORDERED))
        if creates
        else GroupBulks(slow, lambda *_: None).write(
            request, OperationBulk("db", "c", items, BulkMode.UNORDERED, 16 * MIB)
        )
    )
    for _ in range(5):
        await asyncio.sleep(0)
    bulk.cancel()
    await asyncio.wait([bulk])
    assert sum(slow.sizes) * SMALLER < UNCOMMITTED_BYTES_MAX_GROUP
    assert len(slow.sizes) == sent_count


class OutdatedShards:
    """Fake transactions and router. The first commits fail because the shards have an outdated collection."""

    def __init__(self) -> None:
        self.log: list[str] = []

    async def commit(self, *_: Any, **__: Any) -> Outcome:
        self.log.append("commit")
        if len(self.log) < 6:
            return Outcome("precondition_failed")
        return Outcome("ok", data={"results": encode_results([StepResult("ok")])})

    async def back_off(self, attempt: int, deadline_ns: int, last: RaftdocError) -> None:
        self.log.append(f"pause {attempt}")


async def test_an_ordered_bulk_backs_off_while_the_shards_have_an_outdated_collection() -> None:
    world: Any = OutdatedShards()
    items = [BulkItem("a", update_steps.insert_step("a", b"{}"), None, 2)]
    done = await CrossShardBulks(world, world, lambda *_: None, world).write(
        Request(NS_PER_S, RequestReport()), OperationBulk("db", "c", items, BulkMode.ORDERED, MIB)
    )
    assert done.is_ok
    assert world.log == ["commit", "commit", "pause 1", "commit", "pause 2", "commit"]
