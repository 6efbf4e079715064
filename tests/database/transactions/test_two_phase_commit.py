"""Tests for cross-shard transactions under faults, and for the protocol rules that they depend on."""

from __future__ import annotations

import ast
import inspect
import time
from collections.abc import Coroutine, Sequence
from importlib import import_module
from itertools import product
from operator import attrgetter
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftdoc import statemachine
from raftdoc.database.transactions.coordinator import (
    CHECK_FAILURE_CODES,
    UNRECORDED_DECISION_CODES,
    DistributedTransaction,
    TwoPhaseCoordinator,
)
from raftdoc.database.transactions.intent_resolver import resolve_abandoned
from raftdoc.database.transactions.reading import make_committed_visible
from raftdoc.document import id_key, with_id
from raftdoc.errors import DeadlineExceeded, KeyExpired, KeysFull, QuotaExceeded
from raftdoc.ids import GroupId
from raftdoc.limits import MIB, NS_PER_S, TRANSACTION_MS
from raftdoc.statemachine import commands
from raftdoc.statemachine.claims.ledger import UNCLAIMED
from raftdoc.statemachine.commands import Op, ParticipantShare
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import CHANGES_DIGEST_NAME, recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.shards.bindings import MOVING, UNBOUND
from raftdoc.statemachine.shards.redistribution import UNSEARCHED
from raftdoc.statemachine.shards.service import MOVED
from raftdoc.statemachine.transactions import checks
from raftdoc.statemachine.transactions.locks import BUSY
from raftdoc.statemachine.transactions.moves import DEPARTING
from raftdoc.statemachine.transactions.prepare import ABORTED
from raftdoc.storage.memory import MemoryEngine
from tests.database.sharded_world import HOME, A, B, TransactionSimulation
from tests.database.two_phase_faults import FAULTS, PlantedTransactionBug, find_failing_seed
from tests.support.long import sample_cases

pytestmark = pytest.mark.real_time

SEEDS_OF_A_FAULT = range(40)
PATIENCE_NS = 60 * NS_PER_S
"""A generous deadline, because the machine may be busy. No test waits for it to expire."""


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("seed", sample_cases(range(12), every=4))
def test_cross_shard_transactions_are_atomic_serializable_and_applied_once(seed) -> None:
    assert TransactionSimulation(seed).run() is None


@pytest.mark.extended
@pytest.mark.parametrize("fault", sample_cases(FAULTS, every=6), ids=lambda fault: fault.name)
def test_the_simulation_detects_each_planted_bug(fault: PlantedTransactionBug) -> None:
    assert find_failing_seed(fault, (fault.seed, *SEEDS_OF_A_FAULT)) is not None


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_each_planted_bug_matches_the_source_exactly_once(fault: PlantedTransactionBug) -> None:
    assert inspect.getsource(import_module(fault.piece.module)).count(fault.piece.old) == 1


async def test_a_node_with_a_slow_clock_commits_using_the_time_of_the_groups() -> None:
    """By the groups' clocks, the first attempt has already expired when it starts."""
    world = TransactionSimulation(1)
    world.loop.close()

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        return world.groups[group].apply(command)

    def slow_wall_ms() -> int:
        return world.wall_ms() - 3 * TRANSACTION_MS

    coordinator = TwoPhaseCoordinator(
        send_command, lambda work: work.close(), time.monotonic_ns, slow_wall_ms, Random(1)
    )
    write = "slots", update_steps.insert_step("s", with_id(b"{}", "s"))
    parts = {group: ParticipantShare([], [write], numbers=([], [position])) for position, group in enumerate((A, B))}
    work = DistributedTransaction(
        HOME, ParticipantShare(), parts, [None, None], MIB, Idempotency("t", bytes(16)), send_command
    )
    decided = await coordinator.commit(work, time.monotonic_ns() + PATIENCE_NS)
    assert decided.outcome.is_ok


async def test_a_consistently_slow_transaction_eventually_commits() -> None:
    """On a busy machine, leaders abort any transaction that has been prepared for more than a second."""
    world = TransactionSimulation(1)
    world.loop.close()
    aborted = 0

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        nonlocal aborted
        if commands.op_of(command) == Op.DECIDE:
            for part in (world.groups[A], world.groups[B]):
                await resolve_abandoned(
                    send_command, part.group, HOME, part.machine.transactions, part.time_ms + 5000, 0
                )
        outcome = world.groups[group].apply(command)
        aborted += outcome.code == ABORTED
        return outcome

    coordinator = TwoPhaseCoordinator(
        send_command, lambda work: work.close(), time.monotonic_ns, world.wall_ms, Random(1)
    )
    write = "slots", update_steps.insert_step("s", with_id(b"{}", "s"))
    parts = {group: ParticipantShare([], [write], numbers=([], [position])) for position, group in enumerate((A, B))}
    work = DistributedTransaction(
        HOME, ParticipantShare(), parts, [None, None], MIB, Idempotency("t", bytes(16)), send_command
    )
    decided = await coordinator.commit(work, time.monotonic_ns() + PATIENCE_NS)
    assert (decided.outcome.code, aborted) == ("ok", 3)


async def test_a_conflict_is_not_decided_until_each_group_confirms_it_owns_its_documents() -> None:
    """The second group is held for a consistent snapshot at first, so later attempts prepare the groups one by one."""
    world = TransactionSimulation(1)
    world.loop.close()
    of_second = iter((BUSY, BUSY, MOVED))

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        return Outcome(next(of_second)) if group == B else world.groups[group].apply(command)

    coordinator = TwoPhaseCoordinator(
        send_command, lambda work: work.close(), time.monotonic_ns, world.wall_ms, Random(1)
    )
    check = "slots", checks.revision_check(id_key("s"), 1)
    parts = {group: ParticipantShare([check], numbers=([position], [])) for position, group in enumerate((A, B))}
    work = DistributedTransaction(HOME, ParticipantShare(), parts, [], MIB, Idempotency("t", bytes(16)), send_command)
    decided = await coordinator.commit(work, time.monotonic_ns() + PATIENCE_NS)
    assert (decided.outcome.code, world.groups[HOME].machine.request_outcome("t")) == (MOVED, None)


def divide_among_groups(
    checked: Sequence[Any], writes: Sequence[Any], groups: Sequence[GroupId], key: str, ask: Any
) -> DistributedTransaction:
    """Return a transaction whose checks and then writes are assigned to `groups`, in that order."""
    parts = {}
    for group in set(groups):
        of_checks = [position for position in range(len(checked)) if groups[position] == group]
        of_writes = [position for position in range(len(writes)) if groups[len(checked) + position] == group]
        own_checks, own_writes = [checked[each] for each in of_checks], [writes[each] for each in of_writes]
        parts[group] = ParticipantShare(own_checks, own_writes, numbers=(of_checks, of_writes))
    return DistributedTransaction(
        HOME, parts.pop(HOME, ParticipantShare()), parts, [None] * len(writes), MIB, Idempotency(key, bytes(16)), ask
    )


@pytest.mark.parametrize("revision", [0, 7], ids=["valid", "outdated"])
async def test_only_a_rejected_transaction_gives_up_its_turn_before_the_decision(revision: int) -> None:
    world = TransactionSimulation(1)
    world.loop.close()
    events = list[object]()

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        events.append(group)
        return world.groups[group].apply(command)

    coordinator = TwoPhaseCoordinator(
        send_command, lambda work: work.close(), time.monotonic_ns, world.wall_ms, Random(1)
    )
    check = "lists", checks.revision_check(id_key("absent"), revision)
    write = "slots", update_steps.insert_step("s", with_id(b"{}", "s"))
    work = divide_among_groups([check], [write], [A, B], "t", send_command)
    work = work._replace(release_turn=lambda: events.append("released"))
    decided = await coordinator.commit(work, time.monotonic_ns() + PATIENCE_NS)
    assert decided.outcome.is_ok == (revision == 0)
    assert events == ([A, B, "released", HOME] if revision else [A, B, HOME])


HOLDS = "lists", checks.revision_check(id_key("absent"), 0)
FAILS = "lists", checks.revision_check(id_key("0"), 0)
INVALID = "lists", checks.filter_check(id_key("0"), {"keys": {"$unknown": 1}})
POSSIBLE = "lists", update_steps.insert_step("new", with_id(b"{}", "new"))
TAKEN = "lists", update_steps.insert_step("1", with_id(b"{}", "1"))
MISSING = "lists", update_steps.delete_step(id_key("gone"))


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(
    ("checked", "writes"),
    [
        ([], [TAKEN, MISSING, POSSIBLE]),
        ([], [POSSIBLE, MISSING, TAKEN]),
        ([HOLDS], [POSSIBLE, TAKEN]),
        ([HOLDS, FAILS], [TAKEN]),
        ([FAILS, HOLDS, FAILS], []),
        ([FAILS, INVALID, INVALID], []),
    ],
)
async def test_a_rejection_is_the_same_however_the_documents_are_sharded(checked: Any, writes: Any) -> None:
    world = TransactionSimulation(1)
    world.loop.close()
    expected = world.groups[A].apply(commands.transaction(checked, writes))
    assert not expected.is_ok
    begun: list[Coroutine[Any, Any, None]] = []

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        return world.groups[group].apply(command)

    def data_digests() -> list[Any]:
        digests = [group.machine.digest() for group in world.groups.values()]
        return [(digest["lists"], digest[CHANGES_DIGEST_NAME]) for digest in digests]

    before = data_digests()
    coordinator = TwoPhaseCoordinator(send_command, begun.append, time.monotonic_ns, world.wall_ms, Random(1))
    for groups in product((A, B, HOME), repeat=3):
        work = divide_among_groups(checked, writes, groups, str(groups), send_command)
        for is_repeated in (False, True):
            told, _ = await coordinator.commit(work, time.monotonic_ns() + PATIENCE_NS)
            assert (told.code, told.data, told.replayed) == (expected.code, expected.data, is_repeated), groups
            while begun:
                await begun.pop()
    assert data_digests() == before
    for group in world.groups.values():
        assert not group.machine.transactions
        assert group.machine.digest() == recompute_digest(group.engine, group.keys)


async def test_a_write_is_not_rejected_for_changes_made_after_earlier_locks_were_lost() -> None:
    """A slow transaction is aborted. An identical one then inserts the same message and takes the last stock item."""
    world = TransactionSimulation(1)
    world.loop.close()
    inbox, stock = world.groups[A], world.groups[B]
    take = "lists", update_steps.delete_step(id_key("0"))

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        if group == B and stock.machine.get("lists", id_key("0")) is not None:
            assert inbox.machine.has_locks
            await resolve_abandoned(send_command, A, HOME, inbox.machine.transactions, inbox.time_ms + 5000, 0)
            assert inbox.apply(commands.transaction([], [POSSIBLE])).is_ok
            assert stock.apply(commands.transaction([], [take])).is_ok
        return world.groups[group].apply(command)

    coordinator = TwoPhaseCoordinator(
        send_command, lambda work: work.close(), time.monotonic_ns, world.wall_ms, Random(1)
    )
    work = divide_among_groups([], [POSSIBLE, take], (A, B), "t", send_command)
    told, _ = await coordinator.commit(work, time.monotonic_ns() + PATIENCE_NS)
    assert (told.code, told.data) == ("duplicate_key", {"position": 0})


async def test_a_read_rechecks_if_the_primary_shard_has_already_discarded_the_commit() -> None:
    """The transaction was acknowledged earlier, but is missing from the state that the read started with."""
    world = TransactionSimulation(1)
    world.loop.close()
    part, primary = world.groups[A], world.groups[HOME]
    id = commands.build_transaction_id(max(part.time_ms, primary.time_ms) + TRANSACTION_MS, bytes(7))
    write = "slots", update_steps.insert_step("s", with_id(b"{}", "s"))
    vote = part.apply(commands.prepare(id, ParticipantShare([], [write], numbers=([], [0])), bytes_max=MIB))
    decide = commands.decide(
        id,
        ParticipantShare(),
        groups=(A,),
        results=vote.data["results"],
        idempotency=Idempotency("t", bytes(16)),
        bytes_max=MIB,
    )
    assert primary.apply(decide).is_ok
    ended = []

    async def query_decisions(ids: Sequence[bytes]) -> list[bool | None]:
        for group in part, primary:
            assert group.apply(commands.finish(id, is_committed=True)).is_ok
        primary.skew_ms += 2 * TRANSACTION_MS
        primary.apply(commands.create_collection("later"))
        return [primary.machine.transactions.decision(id) for id in ids]

    async def finish(id: bytes, is_committed: bool) -> None:
        ended.append(id)
        part.apply(commands.finish(id, is_committed=is_committed))

    assert await make_committed_visible(part.machine.transactions.list_prepared(), query_decisions, finish)
    assert ended == [id]
    assert part.machine.get("slots", id_key("s")) is not None


async def test_a_commit_is_not_rolled_back_if_its_key_is_evicted_before_the_response() -> None:
    """The DECIDE command is resent, and the second response says only that the key has expired."""
    world = TransactionSimulation(1)
    world.loop.close()
    begun: list[Coroutine[Any, Any, None]] = []

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        outcome = world.groups[group].apply(command)
        return Outcome(KeyExpired.code) if commands.op_of(command) == Op.DECIDE else outcome

    coordinator = TwoPhaseCoordinator(send_command, begun.append, time.monotonic_ns, world.wall_ms, Random(1))
    write = "slots", update_steps.insert_step("s", with_id(b"{}", "s"))
    parts = {group: ParticipantShare([], [write], numbers=([], [position])) for position, group in enumerate((A, B))}
    work = DistributedTransaction(
        HOME, ParticipantShare(), parts, [None, None], MIB, Idempotency("t", bytes(16)), send_command
    )
    decided = await coordinator.commit(work, time.monotonic_ns() + PATIENCE_NS)
    assert decided.outcome.code == KeyExpired.code
    for left in begun:
        await left
    for group in A, B:
        machine = world.groups[group].machine
        await resolve_abandoned(
            send_command, group, HOME, machine.transactions, world.groups[group].time_ms + TRANSACTION_MS, 0
        )
        assert machine.get("slots", id_key("s")) is not None


async def test_a_commit_is_not_rolled_back_if_a_caller_key_expires_before_the_response() -> None:
    """The DECIDE command is resent, and the primary shard responds `aborted`, because it decides only once."""
    world = TransactionSimulation(1)
    world.loop.close()
    begun: list[Coroutine[Any, Any, None]] = []

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        if commands.op_of(command) == Op.DECIDE:
            assert world.groups[group].apply(command).is_ok
        return world.groups[group].apply(command)

    coordinator = TwoPhaseCoordinator(send_command, begun.append, lambda: 0, world.wall_ms, Random(1))
    write = "slots", update_steps.insert_step("s", with_id(b"{}", "s"))
    own, other = (ParticipantShare([], [write], numbers=([], [position])) for position in range(2))
    key = Idempotency("t", bytes(16), retention_ms=0)
    with pytest.raises(DeadlineExceeded) as raised:
        await coordinator.commit(DistributedTransaction(HOME, own, {A: other}, [None, None], MIB, key, send_command), 0)
    assert raised.value.outcome == "unknown"
    for left in begun:
        await left
    assert all(world.groups[group].machine.get("slots", id_key("s")) for group in (HOME, A))


async def test_a_delayed_duplicate_cannot_commit_after_a_keys_full_rejection() -> None:
    """That rejection is not recorded, so a delayed duplicate could commit what the other groups have aborted."""
    world = TransactionSimulation(1)
    world.loop.close()
    begun: list[Coroutine[Any, Any, None]] = []
    late: list[bytes] = []

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        if commands.op_of(command) == Op.DECIDE:
            late.append(command)
            return Outcome(KeysFull.code)
        return world.groups[group].apply(command)

    coordinator = TwoPhaseCoordinator(send_command, begun.append, time.monotonic_ns, world.wall_ms, Random(1))
    write = "slots", update_steps.insert_step("s", with_id(b"{}", "s"))
    parts = {group: ParticipantShare([], [write], numbers=([], [position])) for position, group in enumerate((A, B))}
    work = DistributedTransaction(
        HOME, ParticipantShare(), parts, [None, None], MIB, Idempotency("t", bytes(16)), send_command
    )
    decided = await coordinator.commit(work, time.monotonic_ns() + PATIENCE_NS)
    assert decided.outcome.code == KeysFull.code
    for left in begun:
        await left
    assert not any(world.groups[group].machine.has_locks for group in (A, B))
    assert [world.groups[HOME].apply(command).code for command in late] == [ABORTED]


async def test_a_delayed_duplicate_cannot_commit_after_a_closed_collection_rejection() -> None:
    """A new `whole` collection is closed only until every shard has it."""
    world = TransactionSimulation(1)
    world.loop.close()
    primary = world.groups[HOME]
    primary.machine = DatabaseMachine(MemoryEngine(), primary.keys)
    primary.apply(commands.assign_shard_role(None))
    created = primary.apply(commands.create_collection("slots", {"whole": True}))
    begun: list[Coroutine[Any, Any, None]] = []
    late: list[bytes] = []

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        if commands.op_of(command) == Op.DECIDE:
            late.append(command)
        return world.groups[group].apply(command)

    coordinator = TwoPhaseCoordinator(send_command, begun.append, lambda: 0, world.wall_ms, Random(1))
    write = "slots", update_steps.insert_step("s", with_id(b"{}", "s"))
    own, other = (ParticipantShare([], [write], numbers=([], [position])) for position in range(2))
    with pytest.raises(DeadlineExceeded, match="locked") as raised:
        await coordinator.commit(
            DistributedTransaction(HOME, own, {A: other}, [None, None], MIB, Idempotency("t", bytes(16)), send_command),
            0,
        )
    # The outcome is unknown, because the primary shard has not yet been asked to abort the transaction.
    assert raised.value.outcome == "unknown"
    for left in begun:
        await left
    assert not world.groups[A].machine.has_locks
    primary.apply(commands.settle_collections(created.entry_index, ["slots"]))
    assert [primary.apply(command).code for command in late] == [ABORTED]


@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_large_share_is_not_proposed_again_while_it_waits_for_a_lock(is_committed: bool) -> None:
    world = TransactionSimulation(1)
    world.loop.close()
    begun: list[Coroutine[Any, Any, None]] = []
    sizes: list[int] = []
    holder = commands.build_transaction_id(world.wall_ms() + TRANSACTION_MS, bytes(7), 0)
    small, large = with_id(b"{}", "s"), with_id(b'{"text":"%b"}' % (b"x" * 500_000), "s")

    def build_share(text: bytes) -> ParticipantShare:
        return ParticipantShare(
            [], [("slots", update_steps.replace_step(id_key("s"), text, upsert=True))], numbers=([], [0])
        )

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        sizes.append(len(command))
        return world.groups[group].apply(command)

    async def wait_for_unlock(group: GroupId, id: bytes) -> None:
        world.groups[group].apply(commands.finish(id, is_committed=is_committed))

    assert world.groups[A].apply(commands.prepare(holder, build_share(small))).is_ok
    coordinator = TwoPhaseCoordinator(send_command, begun.append, lambda: 0, world.wall_ms, Random(1))
    work = DistributedTransaction(
        HOME, ParticipantShare(), {A: build_share(large)}, [None], MIB, Idempotency("t", bytes(16)), send_command
    )._replace(wait_for_unlock=wait_for_unlock)
    assert (await coordinator.commit(work, PATIENCE_NS)).outcome.is_ok
    for left in begun:
        await left
    # It is sent three times: by the first attempt, which does not wait, and by the second one before and after its
    # wait.
    assert sum(size > len(large) for size in sizes) == 3
    assert world.groups[A].machine.get("slots", id_key("s")).body == large
    assert not world.groups[A].machine.has_locks


async def test_a_large_share_is_not_starved_by_short_transactions() -> None:
    """The document alternates between locked and free."""
    world = TransactionSimulation(1)
    world.loop.close()
    begun: list[Coroutine[Any, Any, None]] = []
    rivals = [commands.build_transaction_id(world.wall_ms() + TRANSACTION_MS, bytes([n] * 7), 0) for n in range(10)]

    def build_share(size: int) -> ParticipantShare:
        text = with_id(b'{"text":"%b"}' % (b"x" * size), "s")
        return ParticipantShare(
            [], [("slots", update_steps.replace_step(id_key("s"), text, upsert=True))], numbers=([], [0])
        )

    steps = [
        step for id in rivals for step in (commands.prepare(id, build_share(1)), commands.finish(id, is_committed=True))
    ]
    # The first rival also holds its lock during the first attempt, which does not wait.
    steps.insert(0, steps[0])

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        if steps:
            world.groups[A].apply(steps.pop(0))
        return world.groups[group].apply(command)

    coordinator = TwoPhaseCoordinator(send_command, begun.append, lambda: 0, world.wall_ms, Random(1))
    work = DistributedTransaction(
        HOME, ParticipantShare(), {A: build_share(100_000)}, [None], MIB, Idempotency("t", bytes(16)), send_command
    )
    assert (await coordinator.commit(work, PATIENCE_NS)).outcome.is_ok
    for left in begun:
        await left
    assert steps, "it has waited for all rivals"


PASSED_ON_CODES = {"growth": QuotaExceeded.code, "transactions.decide": QuotaExceeded.code}
"""The modules that raise an outcome which another function has built, with the code of that outcome."""


def find_calls(name: str, tree: ast.AST) -> list[ast.Call]:
    return [node for node in ast.walk(tree) if isinstance(node, ast.Call) and ast.unparse(node.func) == name]


def find_outcome_codes(module: str, tree: ast.AST) -> set[str]:
    """Return the codes of the outcomes that are created in a syntax subtree of a state machine module."""
    source = import_module(f"raftdoc.statemachine.{module}")
    given = [call.args[0] for call in find_calls("Outcome", tree)]
    either = [each for code in given for each in ((code.body, code.orelse) if isinstance(code, ast.IfExp) else (code,))]
    return {code.value if isinstance(code, ast.Constant) else attrgetter(ast.unparse(code))(source) for code in either}


@pytest.mark.extended
def test_the_coordinator_handles_every_rejection_the_state_machine_does_not_record() -> None:
    root = Path(statemachine.__file__).parent
    trees = {
        ".".join(path.relative_to(root).with_suffix("").parts): ast.parse(path.read_text())
        for path in root.rglob("[a-z]*.py")
    }
    undecided: set[str] = set()
    for module, tree in trees.items():
        for definition in tree.body:
            # No transaction runs the handlers of MODIFY, WRITE_MANY and FOLLOWING, or of the catalog.
            if getattr(definition, "name", None) not in (
                "reject_for_now",
                "begin_split",
                "modify",
                "write_many",
                "_check_search",
                "_apply_until_failure",
                "apply_following",
            ):
                for call in find_calls("RetryableConflict", definition):
                    undecided |= find_outcome_codes(module, call) or {PASSED_ON_CODES[module]}
    # The router resolves this rejection itself, so the coordinator never receives it.
    undecided.remove(UNSEARCHED)
    replaying = [
        each
        for each in trees["idempotency.records"].body
        if getattr(each, "name", "") in ("IdempotencyRecords", "_replay")
    ]
    records = ast.Module(replaying, [])
    # The router obtains a missing binding and sends the command again, so the coordinator never sees that code.
    undecided.remove(UNBOUND)
    # The router also waits for a document that is moving, and completes the move of one that departs.
    undecided -= {MOVING, DEPARTING}
    # The coordinator acquires any permits that a vote lacks, and prepares again before it ranks the votes.
    # A vote over the quota rejects a write, and is not a failed check. `decide` does not record it either.
    assert undecided - set(CHECK_FAILURE_CODES) == {UNCLAIMED, QuotaExceeded.code}
    # Only a PREPARE can be rejected as busy or for missing permits, because the primary shard has no claims.
    assert (
        undecided - {BUSY, UNCLAIMED} | find_outcome_codes("idempotency.records", records) - {"ok"}
        == UNRECORDED_DECISION_CODES
    )


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize(("count", "wait_ms", "aborted"), [(500, 1500, 1), (4096, 5000, 0), (4096, 9000, 1)])
async def test_a_large_transaction_has_more_time_from_its_first_attempt(count: int, wait_ms: int, aborted: int) -> None:
    """The request's deadline leaves no time for several attempts, and a client retry would start from scratch."""
    world = TransactionSimulation(1)
    world.loop.close()
    codes = []

    async def send_command(group: GroupId, command: bytes, deadline_ns: int) -> Outcome:
        if commands.op_of(command) == Op.DECIDE:
            for part in (world.groups[A], world.groups[B]):
                await resolve_abandoned(
                    send_command, part.group, HOME, part.machine.transactions, part.time_ms + wait_ms, 0
                )
        outcome = world.groups[group].apply(command)
        codes.append(outcome.code)
        return outcome

    coordinator = TwoPhaseCoordinator(
        send_command, lambda work: work.close(), time.monotonic_ns, world.wall_ms, Random(1)
    )
    writes = [("slots", update_steps.insert_step(id, with_id(b"{}", id))) for id in range(count)]
    work = divide_among_groups([], writes, [A, B] * (count // 2), "t", send_command)
    decided = await coordinator.commit(work, time.monotonic_ns() + PATIENCE_NS)
    assert (decided.outcome.code, codes.count(ABORTED)) == ("ok", aborted)
