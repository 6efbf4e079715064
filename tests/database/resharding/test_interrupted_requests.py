"""Tests for combining the results of old groups and new shards when a split switches over in mid-request."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from raftdoc.database.bulks.interrupted import SplitAwareBulks
from raftdoc.database.bulks.kinds import Bulk, OperationBulk
from raftdoc.database.statements.items import BulkResult
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.progress import ProcessedRange, ResumeState, encode_progress, operation_id
from raftdoc.database.statements.results import FilterUpdateResult, RejectedUpdate
from raftdoc.database.updates.interrupted import SplitAwareUpdates
from raftdoc.database.updates.updates import UpdateService
from raftdoc.database.writes.predecessors import PreSplitAttempt, remainder_key
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_hash_ranges, shard_of
from raftdoc.errors import Conflict, NoLeader, NotFound, RaftdocError, Resharded
from raftdoc.ids import GroupId
from raftdoc.routing.fingerprints import USER_HASH_OFFSET
from raftdoc.routing.outcomes import COLLECTION_NOT_FOUND
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine.documents.update_steps import BulkMode, StepFlag, StepResult, encode_results
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.shards.service import Distribution
from tests.database.fake_services import fake_services
from tests.database.resharding.shop import increment_item

KEY = Idempotency("key", bytes(range(16)))
MANY = UpdateSpec(filter={}, update={"$inc": {"n": 1}}, multi=True)
JOINED = GroupId(99)
"""Stands for the path of cross-shard transactions."""
A, B, C, D, E = map(id_key, "abcde")
MATCHED, MODIFIED = StepResult("ok"), StepResult("ok", StepFlag.MODIFIED)
MISSED, REFUSED = StepResult("precondition_failed"), StepResult("conflict", reason={"detail": "second"})


class ScriptedShards:
    """Fakes all dependencies of `SplitAwareUpdates` and `SplitAwareBulks`.

    Each write gets the next of the given responses.
    """

    def __init__(
        self, *responses: Any, earlier: PreSplitAttempt | None = None, parts: tuple[int, ...] = (2, 3)
    ) -> None:
        self.responses, self.earlier, self.parts = [*responses], earlier, parts
        self.sent: list[tuple[Request, Any]] = []
        self.near: str | None = None
        self.is_whole = self.has_free_ids = False
        self.violations: list[tuple[int, str] | None] = []
        """What the next writes leave in their requests."""
        self.learned_count = 0
        self.at_switch: Callable[[], object] = lambda: None
        self._reads = SimpleNamespace(wall_ms=count(1000).__next__)
        self.changes = SplitAwareUpdates(fake_services(self), *[self] * 7)
        self.bulks = SplitAwareBulks(fake_services(self), *[self] * 4, SimpleNamespace(write=self._write_joined))

    async def fetch_record(self, database: str, *, deadline_ns: int) -> Any:
        return SimpleNamespace(group=1, parts=self.parts)

    def distribution(self, database: str, collection: str) -> Distribution:
        return Distribution(self.near, self.is_whole and self.learned_count > 0)

    async def refresh_collection(self, request: Request, database: str, collection: str, *, creates: bool) -> Any:
        assert not creates
        self.learned_count += 1
        return None if self.near is None else SimpleNamespace(options={"near": self.near})

    async def run(self, operation: Any, *arguments: Any) -> Any:
        return await operation(*arguments)

    run_bound = run
    with_fixed_time: Any = UpdateService.with_fixed_time

    async def wait_for_split_record(self, *_: object) -> None:
        self.at_switch()

    async def prepare_write(self, request: Request, database: str) -> Any:
        return request, self.earlier if request.idempotency == KEY else None

    async def dispatch(self, kind: object, request: Request, database: str, collection: str, spec: UpdateSpec) -> Any:
        return await self.write(request, spec)

    dispatch_once = dispatch

    async def _write_joined(self, request: Request, work: Any) -> Any:
        return await self.write(request.for_shard(JOINED), work)

    async def write(self, request: Request, work: Any) -> Any:
        self.sent.append((request, work))
        request.report.merge_log_index(GroupId(request.shard or 9), 5)
        if self.violations:
            request.report.violations = self.violations.pop(0)
        response = self.responses.pop(0)
        if isinstance(response, Exception):
            raise response
        return response


def earlier_attempt(outcomes: dict[int, Outcome], groups: tuple[int, ...] = (2, 3)) -> PreSplitAttempt:
    statuses: Any = {group: SimpleNamespace(outcome=outcome) for group, outcome in outcomes.items()}
    return PreSplitAttempt(1, groups, statuses, is_on_primary=groups == (1,))


def chunk_outcome(resume: ResumeState, *results: StepResult) -> Outcome:
    return Outcome("ok", 40, data={"resume": resume.encode(), "results": encode_results(results)}, time_ms=700)


def raise_no_leader() -> None:
    raise NoLeader("the split does not end")


# Changes by filter ----------------------------------------------------------------------------------


async def run_change(
    script: ScriptedShards, spec: UpdateSpec = MANY, key: Idempotency | None = KEY
) -> FilterUpdateResult:
    return await script.changes.change(Request(0, RequestReport(), idempotency=key), "shop", "orders", spec)


@pytest.mark.parametrize("first", [None, (id_key("0"), "conflict", {"detail": "first"})])
async def test_a_retry_sums_the_recorded_chunks_and_the_remainder(first: Any) -> None:
    resume = ResumeState(E, False, (A, B, C, D, E), modified=10, matched=20, refused=3, refusal=first)
    later = RejectedUpdate("z", Conflict("third"))
    rest = FilterUpdateResult(200, 100, revision=50, refused=30, errors=[later], replayed=False, time_ms=900)
    script = ScriptedShards(
        rest, earlier=earlier_attempt({3: chunk_outcome(resume, MISSED, MATCHED, REFUSED, MODIFIED, REFUSED)})
    )
    script.near, request = "owner", Request(0, RequestReport(), idempotency=KEY)
    done = await script.changes.change(request, "shop", "orders", MANY)
    expected = FilterUpdateResult(
        224, 111, revision=50, refused=35, replayed=False, time_ms=700, operation=operation_id(1, "key")
    )
    assert done._replace(errors=[]) == expected
    (refused, *others) = done.errors
    assert (refused[0], refused.error.detail, others) == (*(("0", "first") if first else ("c", "second")), [later])
    ((step, spec),), (low, high) = script.sent, shard_hash_ranges(2)
    covered = (
        ProcessedRange(low.lo, low.hi - 1, "owner", None, False, ()),
        ProcessedRange(high.lo, high.hi - 1, "owner", E, False, (A,)),
    )
    assert (step.idempotency.key, spec, request.report.indexes) == (
        remainder_key("key", 1),
        MANY._replace(covered=covered),
        ((9, 5),),
    )


@pytest.mark.parametrize(
    ("resume", "result", "is_upsert", "rest_upserts", "upserted_id"),
    [
        (ResumeState(A, True, (A,)), MODIFIED, True, None, None),
        (ResumeState(A, False, (A,)), MODIFIED, True, False, "new"),
        (ResumeState(A, True, (A,)), MISSED, False, False, "new"),
        (ResumeState(A, True, (A,)), MISSED, True, True, "new"),
        (ResumeState(A, True), MISSED, True, True, "new"),
        (ResumeState(A, True), MISSED, False, None, None),
        (ResumeState(A, True, upserted=b'"old"'), StepResult("ok", StepFlag.CREATED), True, None, "old"),
        (ResumeState(A, False, upserted=b'"old"'), StepResult("ok", StepFlag.CREATED), True, False, "old"),
        (ResumeState(A, True), StepResult("ok", StepFlag.CREATED), False, None, None),
    ],
)
async def test_new_shards_get_only_the_remainder_and_upsert_only_if_nothing_matched(
    resume: ResumeState, result: StepResult, is_upsert: bool, rest_upserts: bool | None, upserted_id: str | None
) -> None:
    script = ScriptedShards(
        FilterUpdateResult(upserted_id="new"), earlier=earlier_attempt({1: chunk_outcome(resume, result)}, (1,))
    )
    done = await run_change(script, MANY._replace(upsert=is_upsert, atomic=True))
    assert [spec.upsert for _, spec in script.sent] == ([] if rest_upserts is None else [rest_upserts])
    assert done == FilterUpdateResult(*[int(result == MODIFIED)] * 2, upserted_id, revision=40, time_ms=700)


@pytest.mark.parametrize("key", [KEY, None])
@pytest.mark.parametrize("update", [{"$currentDate": {"at": True}}, [{"$set": {"at": "$$NOW"}}], {"$inc": {"n": 1}}])
async def test_an_update_has_the_same_time_before_and_after_a_split(update: Any, key: Idempotency | None) -> None:
    script = ScriptedShards(Resharded(encode_progress([ResumeState(A, False)])), FilterUpdateResult())
    await run_change(script, MANY._replace(update=update), key)
    assert [request.now_ms for request, _ in script.sent] == [1000, 1000]


async def test_a_change_of_one_id_continues_only_the_group_that_has_the_document() -> None:
    script = ScriptedShards(earlier=earlier_attempt({3: chunk_outcome(ResumeState(A, True, (A,)), MODIFIED)}))
    assert (await run_change(script, MANY._replace(filter={"_id": "a"}))).modified == 1


@pytest.mark.parametrize(
    "outcome", [Outcome("conflict", data={"detail": "second"}), chunk_outcome(ResumeState(A, True, (A,)), REFUSED)]
)
async def test_a_recorded_rejection_is_replayed(outcome: Outcome) -> None:
    with pytest.raises(Conflict, match="second") as raised:
        await run_change(ScriptedShards(earlier=earlier_attempt({1: outcome}, (1,))))
    assert raised.value.replayed


@pytest.mark.parametrize(
    ("group", "changes", "code", "is_whole", "is_repeated"),
    [
        (1, {}, COLLECTION_NOT_FOUND, False, True),
        (2, {}, COLLECTION_NOT_FOUND, True, False),
        (1, {}, "database_not_found", False, False),
        (1, {}, "database_not_found", True, True),
        (1, {"upsert": False}, COLLECTION_NOT_FOUND, False, False),
        (1, {"atomic": True}, COLLECTION_NOT_FOUND, False, False),
        (1, {"filter": {"_id": "a"}}, COLLECTION_NOT_FOUND, False, False),
    ],
)
async def test_the_primary_shard_reruns_whole_collection_changes_and_failed_upserts(
    group: int, changes: dict[str, Any], code: str, is_whole: bool, is_repeated: bool
) -> None:
    script = ScriptedShards(Conflict("repeated"), earlier=earlier_attempt({group: Outcome(code)}, (group,)))
    script.is_whole = is_whole
    with pytest.raises(Conflict if is_repeated else NotFound):
        await run_change(script, MANY._replace(**{"upsert": True} | changes))


@pytest.mark.parametrize("key", [None, KEY])
async def test_a_change_interrupted_by_a_split_is_not_reported_as_replayed(key: Idempotency | None) -> None:
    progress = encode_progress([ResumeState(A, modified=2, matched=3), ResumeState(is_last=True)])
    script = ScriptedShards(Resharded(progress), FilterUpdateResult(10, 10, time_ms=900))
    done = await run_change(script, MANY._replace(is_delete=True, update=None), key)
    assert (done.matched, done.modified, done.replayed) == ((10, 10, False) if key else (13, 12, False))
    assert done.time_ms == 900
    assert [(request.is_deletion, bool(spec.covered)) for request, spec in script.sent] == [
        (True, False),
        (True, not key),
    ]
    with pytest.raises(Resharded):
        await run_change(ScriptedShards(Resharded()), key=key)


@pytest.mark.parametrize("fails_at_switch", [False, True])
async def test_an_error_after_a_split_reports_how_many_documents_were_already_changed(fails_at_switch: bool) -> None:
    error = NoLeader("no leader")
    error.changed_before = 10
    script = ScriptedShards(Resharded(encode_progress([ResumeState(A, modified=2), ResumeState(A, modified=3)])), error)
    if fails_at_switch:
        script.at_switch = raise_no_leader
    with pytest.raises(NoLeader) as raised:
        await run_change(script, key=None)
    assert (raised.value.changed_before, raised.value.outcome) == (5 if fails_at_switch else 15, "unknown")


# Bulks ----------------------------------------------------------------------------------------------

LOW, HIGH = ([id for id in "abcdefghijkl" if shard_of(hash_of(id_key(id)), 2) == number] for number in range(2))
DECISION = {"transaction": bytes(16)}
IDS = [LOW[0], HIGH[0], LOW[1], HIGH[1]]


def bulk_result(codes: str, *, replayed: bool = True, time_ms: int = 0) -> BulkResult[StepResult]:
    return BulkResult([*map(StepResult, codes.split())], replayed, time_ms)


async def write_bulk(
    script: ScriptedShards, mode: BulkMode = BulkMode.UNORDERED, key: Idempotency | None = KEY
) -> BulkResult[StepResult]:
    script.request = Request(0, RequestReport(), idempotency=key)
    return await script.bulks.write(script.request, OperationBulk("shop", "orders", [*map(increment_item, IDS)], mode))


def line_numbers(bulk: Bulk[Any, Any]) -> list[int]:
    return [IDS.index(item[0]) for item in bulk.items]


def result_codes(done: BulkResult[StepResult]) -> str:
    return " ".join(result.code for result in done.results)


@pytest.mark.parametrize(
    ("mode", "parts", "first", "rest", "lines", "expected"),
    [
        (BulkMode.UNORDERED, (2, 3), "resharded ok moved resharded", "a b", [0, 3], "a ok moved b"),
        (BulkMode.UNORDERED, (), "resharded ok moved ok", "a b", [0, 2], "a ok b ok"),
        (BulkMode.ORDERED, (2, 3), "ok resharded", "a b c", [1, 2, 3], "ok a b c"),
        (BulkMode.ORDERED, (2, 3), "ok resharded resharded resharded", "a", [1, 2, 3], "ok a"),
        (BulkMode.ORDERED, (2, 3), "ok ok ok resharded", "a", [3], "ok ok ok a"),
    ],
)
async def test_the_new_shards_get_the_bulk_lines_left_over_at_the_switch(
    mode: BulkMode, parts: tuple[int, ...], first: str, rest: str, lines: list[int], expected: str
) -> None:
    script = ScriptedShards(
        bulk_result(first, replayed=False, time_ms=700), bulk_result(rest, time_ms=900), parts=parts
    )
    assert await write_bulk(script, mode, None) == bulk_result(expected, replayed=False, time_ms=700)
    assert line_numbers(script.sent[1][1]) == lines
    script = ScriptedShards(bulk_result(first), parts=parts)
    script.at_switch = raise_no_leader
    assert "no_leader" in result_codes(await write_bulk(script, mode, None))


async def test_a_retry_tries_old_shards_first_and_keys_the_remainder_by_its_lines() -> None:
    keys = []
    for high, expected in (("ok resharded", "ok ok a b"), ("resharded ok", "ok a b ok")):
        responses = (
            bulk_result("ok resharded", time_ms=800),
            bulk_result(high, time_ms=700),
            bulk_result("a b", replayed=not keys),
        )
        script = ScriptedShards(*responses, earlier=earlier_attempt({2: Outcome("ok")}))
        assert await write_bulk(script) == bulk_result(expected, replayed=not keys, time_ms=700)
        assert [(step.shard, line_numbers(bulk)) for step, bulk in script.sent[:2]] == [(2, [0, 2]), (3, [1, 3])]
        assert {group for group, _ in script.request.report.indexes} == {2, 3, 9}
        keys.append(script.sent[2][0].idempotency)
    assert {(key.key, key.fingerprint[USER_HASH_OFFSET:]) for key in keys} == {
        (remainder_key("key", 1), KEY.fingerprint[USER_HASH_OFFSET:])
    }
    assert keys[0] != keys[1]


@pytest.mark.parametrize(("group", "error"), [(2, NoLeader), (3, NoLeader), (3, Conflict)])
async def test_an_old_shards_error_is_outcome_unknown_if_it_may_have_applied_lines(
    group: int, error: type[RaftdocError]
) -> None:
    raised = error("failed")
    script = ScriptedShards(
        bulk_result("ok resharded"), raised, bulk_result("a"), earlier=earlier_attempt({group: Outcome("ok")})
    )
    script.responses[0] = script.responses[0]._replace(time_ms=700)
    done = await write_bulk(script)
    code = "outcome_unknown" if (group, error) == (3, NoLeader) else raised.code
    # While a shard may still add lines to the remainder, the remainder's idempotency key must stay unused.
    rest = "a" if error is Conflict else "resharded"
    assert (result_codes(done), done.time_ms) == (f"ok {code} {rest} {code}", 700)


@pytest.mark.parametrize(("first", "second"), [(True, True), (True, False), (False, True)])
async def test_a_keyed_bulk_interrupted_by_a_split_is_resent_whole(first: bool, second: bool) -> None:
    script = ScriptedShards(bulk_result("ok resharded ok ok", replayed=first), bulk_result("a b c d", replayed=second))
    assert await write_bulk(script) == bulk_result("a b c d", replayed=first and second)
    assert [(step.idempotency, line_numbers(bulk)) for step, bulk in script.sent] == [(KEY, [0, 1, 2, 3])] * 2


@pytest.mark.parametrize("second", [None, (2, "second")])
async def test_a_repeated_bulk_keeps_the_violations_of_its_first_attempt_unless_it_has_its_own(second: Any) -> None:
    script = ScriptedShards(bulk_result("ok resharded ok ok"), bulk_result("ok ok ok ok"))
    script.violations = [(1, "first"), second]
    await write_bulk(script)
    assert script.request.report.violations == (second or (1, "first"))


@pytest.mark.parametrize("mode", [BulkMode.UNORDERED, BulkMode.ORDERED, BulkMode.ATOMIC])
@pytest.mark.parametrize("is_decided", [False, True])
@pytest.mark.parametrize("group", [1, 2])
async def test_a_retry_is_routed_the_same_way_as_the_recorded_first_attempt(
    group: int, is_decided: bool, mode: BulkMode
) -> None:
    earlier = earlier_attempt({group: Outcome("ok", data=DECISION if is_decided else None)}, (group,))
    script = ScriptedShards(bulk_result("ok ok ok moved", replayed=False), bulk_result("rest"), earlier=earlier)
    done = await write_bulk(script, mode)
    was_transaction = group == 1 and is_decided
    assert script.sent[0][0].shard == (JOINED if was_transaction and mode != BulkMode.ATOMIC else group)
    # Only a group that had all documents rejects lines as moved because of the split.
    assert result_codes(done) == ("ok ok ok rest" if group == 1 and not was_transaction else "ok ok ok moved")
    assert done.replayed == (group == 2 and mode == BulkMode.UNORDERED)


async def test_a_retry_partitions_lines_of_a_near_collection_by_the_old_layout() -> None:
    ids = [f"ada/{number}" for number in range(8)]
    script = ScriptedShards(bulk_result("ok " * 8), earlier=earlier_attempt({2: Outcome("ok")}))
    script.near, items = "/", [*map(increment_item, ids)]
    await script.bulks.write(
        Request(0, RequestReport(), idempotency=KEY), OperationBulk("shop", "orders", items, BulkMode.UNORDERED)
    )
    assert [len(bulk.items) for _, bulk in script.sent] == [8]


async def test_an_ordered_retry_goes_to_one_old_shard_as_a_whole() -> None:
    script = ScriptedShards(bulk_result("ok ok ok ok"), earlier=earlier_attempt({3: Outcome("ok")}))
    await write_bulk(script, BulkMode.ORDERED)
    assert [(step.shard, line_numbers(bulk)) for step, bulk in script.sent] == [(3, [0, 1, 2, 3])]
