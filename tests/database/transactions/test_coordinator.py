"""Tests for what a two-phase commit coordinator sends for each possible response of a group. Time is virtual."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from itertools import pairwise, product
from random import Random
from typing import Any, NamedTuple

import msgpack
import pytest

from raftdoc.database.statements.commits import ON_LOOP_STEPS_MAX
from raftdoc.database.transactions.coordinator import (
    BACKOFF_S_MAX,
    BACKOFF_S_MIN,
    FORGET_AFTER_S,
    HUGE_STEP_COUNT,
    STEPS_PREPARED_PER_S,
    UNRECORDED_DECISION_CODES,
    DistributedTransaction,
    TwoPhaseCoordinator,
    TwoPhaseDecision,
)
from raftdoc.document import id_key
from raftdoc.errors import AccessDenied, DeadlineExceeded, NoLeader
from raftdoc.ids import GroupId
from raftdoc.limits import MIB, NS_PER_S, TRANSACTION_MS
from raftdoc.statemachine.commands import Op, ParticipantShare
from raftdoc.statemachine.commands.transactions import Verdict
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions import checks
from raftdoc.statemachine.transactions.locks import SLOW_EXTRA_WAIT_MS, deadline_ms, extra_wait_ms
from raftdoc.statemachine.transactions.transaction_limits import SMALL_LIMITS

A, B, PRIMARY = GroupId(1), GroupId(2), GroupId(3)
WALL_MS = 1_000_000
WARNED = 1, "a rule"
DELETE = "c", update_steps.delete_step(id_key(1))
Answer = Outcome | Exception | None
"""A scripted response. None stands for the default response of a group that agrees."""


class SentCommand(NamedTuple):
    group: GroupId
    what: str
    id: bytes
    time_s: float


class MaxBackoffRandom(Random):
    def uniform(self, a: float, b: float) -> float:
        return b


class ScriptedParticipants:
    """Fake groups that return the scripted responses, and then agree to everything."""

    def __init__(self, script: dict[tuple[GroupId, str], list[Answer]] | None = None) -> None:
        self.script = script or {}
        self.sent: list[SentCommand] = []
        self.verdicts: list[Verdict] = []
        self.background: list[Coroutine[Any, Any, None]] = []
        self.coordinator = TwoPhaseCoordinator(
            self.ask, self.background.append, self.now_ns, lambda: WALL_MS, MaxBackoffRandom(1)
        )

    def now_ns(self) -> int:
        return int(asyncio.get_running_loop().time() * NS_PER_S)

    async def ask(self, group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        assert deadline_ns > self.now_ns()
        match msgpack.unpackb(command):
            case [Op.PREPARE, _, _, _, _, _, _, _, _, id, _]:
                what, data = "prepare", {"collections": {"c": 1}, "results": [group]}
            case [Op.DECIDE, *_, id, _, _, results, refusal]:
                what, data = "refuse" if refusal else "decide", {"transaction": id, "results": results}
            case [Op.FINISH, _, _, id, is_committed]:
                what, data = "commit" if is_committed else "abort", None
                self.verdicts.append(is_committed)
            case [Op.RECALL, *_]:
                what, data, id = "recall", {"results": []}, b""
            case [_, _, _, id]:
                what, data = "resolve", True
        self.sent.append(SentCommand(group, what, id, asyncio.get_running_loop().time()))
        answer = next(iter(script := self.script.get((group, what), [])), None)
        del script[:1]
        if isinstance(answer, Exception):
            raise answer
        if what == "refuse":
            return answer or Outcome(refusal[0], data=refusal[1])
        return answer or Outcome("ok", data=data, violations=WARNED)

    async def commit(self, timeout_s: float = 60, **members: Any) -> TwoPhaseDecision:
        parts = {
            group: ParticipantShare(writes=[DELETE], numbers=([], [position])) for position, group in enumerate((B, A))
        }
        work = DistributedTransaction(
            PRIMARY, ParticipantShare(), parts, [None, None], MIB, Idempotency("k", bytes(16)), self.ask
        )
        try:
            return await self.coordinator.commit(work._replace(**members), self.now_ns() + int(timeout_s * NS_PER_S))
        finally:
            while self.background:
                await self.background.pop(0)

    def attempts(self) -> list[str]:
        """Return the messages of each attempt, as in `prepare 1, decide 3`."""
        by_id: dict[bytes, list[str]] = {}
        for message in self.sent:
            by_id.setdefault(message.id, []).append(f"{message.what} {message.group}")
        return [", ".join(messages) for messages in by_id.values()]


PREPARED = "prepare 1, prepare 2"
COMMITTED, ABORTED = "commit 2, commit 1, commit 3", "abort 2, abort 1"
SUCCESS = f"{PREPARED}, decide 3, {COMMITTED}"
VOTES = ("moved", "passed", "busy", "transaction_conflict", "locked", "aborted", "duplicate_key", "ok")
"""The possible votes, in order of precedence."""


def vote(code: str) -> Answer:
    data = {"transaction_conflict": {"failed": [0]}, "duplicate_key": {"position": 0}}.get(code)
    return None if code == "ok" else Outcome(code, data=data)


async def test_a_commit_returns_the_results_of_all_groups_in_request_order() -> None:
    groups = ScriptedParticipants()
    outcome, answers = await groups.commit()
    assert (outcome.data["results"], groups.attempts()) == ([B, A], [SUCCESS])
    assert [(group, answer.violations) for group, answer in answers.items()] == [
        (PRIMARY, WARNED),
        (A, WARNED),
        (B, WARNED),
    ]


async def test_every_group_receives_the_commit_time_that_the_primary_shard_chose() -> None:
    groups = ScriptedParticipants()

    async def ask_and_add_time(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        outcome = await groups.ask(group, command, deadline_ns)
        return outcome._replace(data={**outcome.data, "time": 77}) if group == PRIMARY else outcome

    await groups.commit(ask=ask_and_add_time)
    assert groups.verdicts == [77] * 3


async def test_the_highest_priority_vote_decides_between_commit_reject_and_retry() -> None:
    for codes, undecided in product(product(VOTES, repeat=2), ((), ("duplicate_key",))):
        groups, code = (
            ScriptedParticipants({(A, "prepare"): [vote(codes[0])], (B, "prepare"): [vote(codes[1])]}),
            min(codes, key=VOTES.index),
        )
        outcome, answers = await groups.commit(undecided=undecided)
        if code in ("busy", "locked", "aborted"):
            assert (outcome.code, groups.attempts()) == ("ok", [f"{PREPARED}, {ABORTED}", SUCCESS])
        elif code in ("moved", "passed", *undecided):
            assert (outcome.code, answers, groups.attempts()) == (code, {}, [f"{PREPARED}, {ABORTED}"])
        elif code != "ok":
            assert (outcome.code, groups.attempts()) == (code, [f"{PREPARED}, refuse 3, {ABORTED}"])
            assert [answer.violations for answer in answers.values()] == [None] * 3


@pytest.mark.parametrize(
    ("code", "second"),
    [
        ("locked", f"prepare 1, {SUCCESS}"),
        ("transaction_conflict", f"{PREPARED}, refuse 3, {ABORTED}"),
        ("duplicate_key", f"{PREPARED}, refuse 3, {ABORTED}"),
        *[(code, f"prepare 1, {ABORTED}") for code in ("moved", "passed", "busy", "aborted")],
    ],
)
async def test_a_later_attempt_takes_the_groups_in_order_and_waits_for_locks(code: str, second: str) -> None:
    groups = ScriptedParticipants({(A, "prepare"): [vote("locked"), vote(code)]})
    await groups.commit()
    assert groups.attempts()[1] == second


@pytest.mark.parametrize(("first", "count"), [("transaction_conflict", 1), ("duplicate_key", 2)])
async def test_no_lock_is_waited_for_once_a_check_has_failed(first: str, count: int) -> None:
    groups = ScriptedParticipants(
        {(A, "prepare"): [vote("locked"), vote(first)], (B, "prepare"): [None, vote("locked")]}
    )
    assert (await groups.commit()).outcome.code == first
    assert groups.attempts()[1].count("prepare 2") == count


async def test_a_blocked_prepare_waits_for_the_lock_holder_and_backs_off_only_if_that_is_unknown() -> None:
    locked = [Outcome("locked", data=data) for data in ({"transaction": b"a"}, None, {"transaction": b"b"})]
    groups, awaited = ScriptedParticipants({(A, "prepare"): [vote("busy"), *locked]}), []

    async def wait_for_unlock(group: GroupId, holder: bytes) -> None:
        awaited.append((group, holder))

    assert (await groups.commit(wait_for_unlock=wait_for_unlock)).outcome.is_ok
    times_s = [message.time_s for message in groups.sent if message[:2] == (A, "prepare")]
    assert awaited == [(A, b"a"), (A, b"b")]
    assert [later - earlier >= BACKOFF_S_MIN for earlier, later in pairwise(times_s[1:])] == [False, True, False]


@pytest.mark.parametrize(
    ("asked", "code", "undecided", "expected"),
    [
        ((A, "prepare"), "locked", (), "locked"),
        ((A, "prepare"), "busy", ("busy",), "busy"),
        ((A, "prepare"), "busy", (), "ok"),
        ((A, "prepare"), "aborted", ("busy",), "ok"),
        # Another copy of the decision may still commit, so the caller must not search again.
        ((PRIMARY, "decide"), "locked", (), "ok"),
    ],
)
async def test_the_write_of_a_search_returns_instead_of_retrying_only_if_it_is_blocked(
    asked: tuple[GroupId, str], code: str, undecided: tuple[str, ...], expected: str
) -> None:
    search = ParticipantShare([("c", checks.search_check(None, {A: ()}))], [DELETE], numbers=([0], [0]))
    participants = {A: search, B: ParticipantShare(writes=[DELETE], numbers=([], [1]))}
    groups = ScriptedParticipants({asked: [vote(code)]})
    assert (await groups.commit(participants=participants, undecided=undecided)).outcome.code == expected


class ScriptedTurns:
    """A fake queue for the documents of a transaction, which grants every turn."""

    count = 0

    async def take(self) -> bool:
        self.count += 1
        return True


@pytest.mark.parametrize(
    ("code", "is_contended", "turn_count", "backs_off"),
    [("ok", False, 0, False), ("ok", True, 1, False), ("locked", False, 1, False), ("aborted", False, 0, True)],
)
async def test_a_transaction_queues_only_under_contention_and_starts_without_a_backoff_at_its_turn(
    code: str, is_contended: bool, turn_count: int, backs_off: bool
) -> None:
    groups, turns = ScriptedParticipants({(A, "prepare"): [vote(code)]}), ScriptedTurns()
    begun_s = asyncio.get_running_loop().time()
    await groups.commit(take_turn=turns.take, is_contended=is_contended)
    (decided_s,) = [message.time_s for message in groups.sent if message.what == "decide"]
    assert (turns.count, decided_s - begun_s >= BACKOFF_S_MIN) == (turn_count, backs_off)


async def test_the_earliest_rejected_write_of_all_groups_is_reported() -> None:
    first, second = (Outcome("duplicate_key", data={"position": position}) for position in range(2))
    outcome, _ = await ScriptedParticipants({(A, "prepare"): [second], (B, "prepare"): [first]}).commit()
    assert outcome == first


class FakeClaimer:
    """Grants every permit, and records the calls."""

    handed_over = ()

    def __init__(self) -> None:
        self.calls: list[str] = []

    async def acquire_permits(self, *_: object) -> None:
        self.calls.append("acquire")

    def clear_duplicates(self) -> None:
        self.calls.append("clear")


UNCLAIMED_VOTE = Outcome("unclaimed", data={"needs": ()})


async def test_a_prepare_that_is_repeated_with_permits_does_not_wait_for_a_lock() -> None:
    """The attempt already has locks in a later group, so waiting could deadlock."""
    groups, claimer = ScriptedParticipants({(A, "prepare"): [UNCLAIMED_VOTE, vote("locked")]}), FakeClaimer()
    await groups.commit(claimer=claimer)
    assert groups.attempts() == [f"{PREPARED}, prepare 1, {ABORTED}", SUCCESS]
    # The duplicates that one attempt has found are not valid for the next.
    assert claimer.calls == ["acquire", "clear", "clear"]


async def test_no_permit_is_requested_once_a_check_has_failed() -> None:
    script = {(A, "prepare"): [UNCLAIMED_VOTE], (B, "prepare"): [vote("transaction_conflict")]}
    claimer = FakeClaimer()
    outcome, answers = await ScriptedParticipants(script).commit(claimer=claimer)
    assert (outcome.code, list(answers), claimer.calls) == ("transaction_conflict", [PRIMARY, B], ["clear"])


async def test_groups_that_disagree_on_a_collection_id_do_not_commit() -> None:
    groups = ScriptedParticipants({(B, "prepare"): [Outcome("ok", data={"collections": {"c": 2}, "results": [B]})]})
    await groups.commit()
    assert groups.attempts() == [f"{PREPARED}, {ABORTED}", SUCCESS]


@pytest.mark.parametrize(
    ("decision", "resolution", "then"),
    [
        (Outcome("duplicate_key"), None, f", {ABORTED}"),
        (Outcome("ok", data={"transaction": b"an earlier attempt"}), None, f", {ABORTED}"),
        (Outcome("ok", data=7), None, f", {ABORTED}"),
        *[(Outcome(code), None, f", resolve 3, {COMMITTED}") for code in sorted(UNRECORDED_DECISION_CODES)],
        (Outcome("moved"), Outcome("ok", data=False), f", resolve 3, {ABORTED}"),
        (Outcome("moved"), Outcome("database_not_found"), ", resolve 3"),
        (Outcome("moved"), NoLeader("no answer"), ", resolve 3"),
        (AccessDenied("the right is gone"), Outcome("ok", data=False), f", resolve 3, {ABORTED}"),
        (DeadlineExceeded("no answer", outcome="unknown"), None, ""),
    ],
)
async def test_after_the_votes_only_the_primary_shard_decides_the_outcome(
    decision: Answer, resolution: Answer, then: str
) -> None:
    groups = ScriptedParticipants({(PRIMARY, "decide"): [decision], (PRIMARY, "resolve"): [resolution]})
    (result,) = await asyncio.gather(groups.commit(), return_exceptions=True)
    assert groups.attempts()[0] == f"{PREPARED}, decide 3{then}"
    is_repeated = isinstance(decision, Outcome) and decision.code in ("locked", "aborted")
    assert groups.attempts()[1:] == [SUCCESS] * is_repeated
    assert is_repeated or getattr(result, "outcome", None) == decision or result is decision
    # Without other participants nothing is locked, so nothing has to be resolved or aborted.
    groups = ScriptedParticipants({(PRIMARY, "decide"): [decision]})
    await asyncio.gather(groups.commit(participants={}), return_exceptions=True)
    assert groups.attempts() == ["decide 3"] * (1 + is_repeated)


@pytest.mark.parametrize("answer", [Outcome("key_reused"), AccessDenied("the right is gone")])
async def test_a_rejected_transaction_is_aborted_whatever_the_primary_shard_returns(answer: Answer) -> None:
    groups = ScriptedParticipants({(A, "prepare"): [vote("duplicate_key")], (PRIMARY, "refuse"): [answer]})
    await asyncio.gather(groups.commit(), return_exceptions=True)
    assert groups.attempts() == [f"{PREPARED}, refuse 3, {ABORTED}"]


@pytest.mark.parametrize(("asked", "outcome"), [((A, "prepare"), "not_applied"), ((PRIMARY, "decide"), "unknown")])
async def test_a_timeout_says_whether_an_earlier_attempt_may_still_commit(
    asked: tuple[GroupId, str], outcome: str
) -> None:
    groups = ScriptedParticipants({asked: [vote("locked")], (B, "prepare"): [None, *[vote("busy")] * 100]})
    with pytest.raises(DeadlineExceeded) as raised:
        await groups.commit(0.2)
    assert raised.value.outcome == outcome


@pytest.mark.parametrize("recorded", ["ok", "moved"])
async def test_a_split_is_reported_only_if_an_undecided_attempt_has_not_committed(recorded: str) -> None:
    """The caller of a transaction that has moved starts over, with a new key if its request has none."""
    script = {(PRIMARY, "decide"): [vote("locked")], (A, "prepare"): [None, vote("moved")]}
    groups = ScriptedParticipants({**script, (PRIMARY, "recall"): [vote(recorded)]})
    assert (await groups.commit()).outcome.code == recorded


@pytest.mark.parametrize("answer", [Outcome("database_not_found"), NoLeader("no answer")])
async def test_the_decision_is_kept_until_every_group_has_confirmed_the_commit(answer: Answer) -> None:
    groups = ScriptedParticipants({(A, "commit"): [answer]})
    assert (await groups.commit()).outcome.is_ok
    assert groups.attempts() == [SUCCESS.removesuffix(", commit 3")]


@pytest.mark.parametrize("asked", [(PRIMARY, "resolve"), (A, "commit"), (PRIMARY, "commit")])
async def test_background_work_suppresses_only_temporary_errors(asked: tuple[GroupId, str]) -> None:
    await ScriptedParticipants({(PRIMARY, "decide"): [vote("moved")], asked: [NoLeader("no answer")]}).commit()
    with pytest.raises(ZeroDivisionError):
        await ScriptedParticipants({(PRIMARY, "decide"): [vote("moved")], asked: [ZeroDivisionError()]}).commit()


async def test_finished_transactions_are_reported_to_the_primary_shard_in_batches() -> None:
    groups = ScriptedParticipants()
    for _ in range(2):
        begun_s = asyncio.get_running_loop().time()
        groups.sent.clear()
        await asyncio.gather(*[groups.commit() for _ in range(3)])
        assert groups.attempts() == [SUCCESS] * 3
        assert [message.group for message in groups.sent[-3:]] == [PRIMARY] * 3
        assert groups.sent[-3].time_s >= begun_s + FORGET_AFTER_S


@pytest.mark.parametrize("code", ["busy", "locked"])
async def test_the_backoff_doubles_up_to_its_maximum(code: str) -> None:
    groups = ScriptedParticipants({(A, "prepare"): [vote("busy"), *[vote(code)] * 7]})
    await groups.commit()
    times_s = [message.time_s for message in groups.sent if message[:2] == (A, "prepare")]
    # Waiting for a lock has a separate backoff counter.
    counts = range(1, 9) if code == "busy" else (1, *range(1, 8))
    expected = [min(BACKOFF_S_MIN * 2**count, BACKOFF_S_MAX) for count in counts]
    assert [later - earlier for earlier, later in pairwise(times_s)] == pytest.approx(expected, abs=0.0035)


def timeout_doublings(groups: ScriptedParticipants) -> list[int]:
    """Return, for each attempt, how many times its patience was doubled."""
    return [
        (extra_wait_ms(id) // SLOW_EXTRA_WAIT_MS).bit_length() for id in dict.fromkeys(each.id for each in groups.sent)
    ]


async def test_an_attempt_gets_more_time_only_after_an_earlier_one_timed_out() -> None:
    later = Outcome("busy", time_ms=WALL_MS + 7)
    groups = ScriptedParticipants({(A, "prepare"): [later, *[vote("aborted")] * 5]})
    await groups.commit()
    assert timeout_doublings(groups) == [0, 0, 1, 2, 3, 4, 4]
    assert {deadline_ms(message.id) - WALL_MS for message in groups.sent} == {TRANSACTION_MS, TRANSACTION_MS + 7}


LARGE_COUNT = SMALL_LIMITS.write_count + SMALL_LIMITS.check_count


@pytest.mark.parametrize(
    ("step_count", "expected"),
    [
        (STEPS_PREPARED_PER_S - 1, 0),
        (STEPS_PREPARED_PER_S, 1),
        (LARGE_COUNT, 3),
        (LARGE_COUNT + 1, 4),
        (HUGE_STEP_COUNT - 1, 4),
        (HUGE_STEP_COUNT, 5),
    ],
)
async def test_the_timeout_of_the_first_attempt_grows_with_transaction_size(step_count: int, expected: int) -> None:
    groups = ScriptedParticipants({(A, "prepare"): [vote("moved")]})
    await groups.commit(own=ParticipantShare(checks=[None] * (step_count - 3), writes=[DELETE]))
    assert timeout_doublings(groups) == [expected]
    assert deadline_ms(groups.sent[0].id) - WALL_MS == TRANSACTION_MS * (2 if expected == 5 else 1)


@pytest.mark.parametrize(("step_count", "aside_count"), [(ON_LOOP_STEPS_MAX, 0), (ON_LOOP_STEPS_MAX + 1, 3)])
async def test_only_long_commands_are_encoded_in_a_thread(step_count: int, aside_count: int) -> None:
    encoded = []

    async def record_encode(encode: Callable[[], bytes]) -> bytes:
        encoded.append(encode())
        return encoded[-1]

    for given in (None, record_encode):
        assert (
            await ScriptedParticipants().commit(own=ParticipantShare(writes=[DELETE] * (step_count - 2)), aside=given)
        ).outcome.is_ok
    assert len(encoded) == aside_count
