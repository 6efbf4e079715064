"""At cluster versions 3 and 4, apply stores the same bytes and returns the same outcomes as release 0.4.0."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from random import Random
from typing import Any, get_args

import msgpack
import pytest

from raftdoc.access.passwords import PasswordKeys
from raftdoc.ids import ClusterId, GroupId, NodeId, StoreId
from raftdoc.placement.policy import PlacementPolicy
from raftdoc.placement.view import NodeState
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import AccessKind, ChangesAction, Op, ParticipantShare
from raftdoc.statemachine.commands.catalog import QuotaSubject
from raftdoc.statemachine.commands.documents import PreviousChunk
from raftdoc.statemachine.documents.update_steps import BulkMode
from raftdoc.statemachine.outcome import Idempotency, Outcome
from tests.statemachine.catalog.test_machine import CatalogRunner
from tests.statemachine.idempotency.test_archive import make_retired_shard
from tests.statemachine.old_entries import encode_batch_at
from tests.statemachine.resharding.groups import SplitGroups, create_index, put
from tests.statemachine.test_first_release import build_change_entries
from tests.statemachine.test_second_release import ENTRY_COUNT, compare_with_release
from tests.statemachine.test_third_release import ThirdReleaseCommandGenerator

from .histories import MachineRunner
from .index_histories import NAMES

History = list[tuple[int, bytes]]

RELEASE = "0.4.0"
LEVEL = 4
INDEXES: list[dict[str, Any]] = [
    {"fields": {"a": "text"}, "segmented": True},
    {"fields": {"b": 1}, "driver_options": {"background": True}},
]
ORDERED_OPTIONS: list[dict[str, Any]] = [{"insertion_order": True}, {"insertion_order": True, "validator": {"b": 1}}]
NODES = [NodeId(f"n{number}") for number in range(1, 5)]
SEEDS = pytest.mark.parametrize(
    "seeds", [range(6), pytest.param(range(6, 200), marks=pytest.mark.long)], ids=["some", "many"]
)


class FourthReleaseCommandGenerator(ThirdReleaseCommandGenerator):
    """Also draws the commands, indexes and collections that cluster version 4 introduced."""

    def _commands(self) -> list[bytes]:
        if self.runner.level < LEVEL or self.random.random() < 0.75:
            return super()._commands()
        choice, name = self.random.choice, self._name()
        match self.random.randrange(9):
            case 0 | 1:
                return [commands.drop_collection(name), commands.create_collection(name, choice(ORDERED_OPTIONS))]
            case 2:
                return [commands.set_size_limit(choice((None, None, 3_000, 1 << 20)), choice((0, 900)), self.time_ms)]
            case 3:
                return [commands.set_changes(choice((ChangesAction.FOLLOW_NEW, ChangesAction.STOP)), old=True)]
            case 4:
                return [
                    commands.register_idempotency_key(
                        1, Idempotency(f"k{self.time_ms}", bytes(16), 3_000), is_deletion=True
                    )
                ]
            case 5 | 6:
                return self._chained_chunks(name)
            case _:
                return [self._driver_transaction()]

    def _chained_chunks(self, name: str) -> list[bytes]:
        """Return two chunks of a bulk. Sometimes the first one is lost."""
        has_all_modes = self.runner.level > LEVEL
        mode = self.random.choice([each for each in BulkMode if has_all_modes or each != BulkMode.UNTIL_REJECTED])
        keys = [Idempotency(f"bulk{self.time_ms}/{number}", bytes(16), 3_000) for number in range(2)]
        first, second = (
            commands.write_many(name, [self._step(), self._step()], self._changes(), mode=mode, idempotency=key)
            for key in keys
        )
        following = commands.wrap_following(second, PreviousChunk(keys[0].key, 2, mode))
        return [first, following] if self.random.random() < 0.8 else [following]

    def _driver_transaction(self) -> bytes:
        writes, session = [(self._name(), self._step()) for _ in range(2)], self.random.randbytes(24)
        if self.random.random() < 0.7:
            return commands.transaction([], writes, self._changes(), session=session, idempotency=self._key())
        self._transactions.append(commands.build_transaction_id(self.time_ms + 2_000, self.random.randbytes(7)))
        share = ParticipantShare([], writes, self._changes(), ((), range(2)), session=session)
        return commands.prepare(self._transactions[-1], share)

    def _index(self) -> IndexDefinition:
        if self.runner.level < LEVEL or self.random.random() < 0.6:
            return super()._index()
        return parse_index_definition({"name": self.random.choice(NAMES), **self.random.choice(INDEXES)})


class CatalogCommandGenerator:
    """Generates random catalog commands over few names. It applies them, to know the current groups and tickets."""

    def __init__(self, seed: int, level: int = LEVEL) -> None:
        self.random = Random(seed)
        self.level = level
        self.catalog = CatalogRunner()

    def history(self) -> History:
        setup = [commands.initialise(ClusterId("c"), bytes(32)), *map(self._register, NODES[:3])]
        history = []
        for number in range(2 * ENTRY_COUNT):
            draw = self.random.choice((self._access, self._database, self._split, self._membership))
            batch, time_ms = [draw()] if number else setup, 1_000 + 100 * number
            self.catalog.run(*batch, time_ms=time_ms, level=self.level)
            history.append((time_ms, encode_batch_at(batch, self.level)))
        return history

    def _access(self) -> bytes:
        choice, key = self.random.choice, self._key()
        user, role, token = choice(("ada", "bob")), choice(("clerk", "chief")), choice("tu")
        roles = tuple(self.random.sample(("root", "root", "read", "clerk", "chief"), self.random.randrange(3)))
        grants = choice((b"[]", b'[{"database":"shop","verbs":["read"]}]'))
        password = PasswordKeys(self.random.randbytes(4), 1, b"stored", b"server")
        quota = choice((None, {"connections": 3}, {"connections": None}))
        return choice(
            (
                commands.set_user(user, keys=password, roles=("root",), grants=None, must_exist=False),
                commands.set_user(
                    user, keys=None, roles=roles, grants=grants, must_exist=True, quota=quota, idempotency=key
                ),
                commands.change_roles(user, granted=roles[:1], revoked=roles[1:], idempotency=key),
                commands.set_role(role, grants, expected=choice((None, grants)), idempotency=key),
                commands.set_role(role, grants, roles=roles, expected_roles=choice((None, ()))),
                commands.add_token(
                    token, user, self.random.randbytes(32), roles=roles or None, expires_ms=9_000, idempotency=key
                ),
                commands.drop_access(
                    *choice(((AccessKind.USER, user), (AccessKind.ROLE, role), (AccessKind.TOKEN, token))),
                    idempotency=key,
                ),
            )
        )

    def _database(self) -> bytes:
        choice, key, (name, other) = self.random.choice, self._key(), self.random.sample("abc", 2)
        record = self.catalog.machine.databases.get(name)
        group = GroupId(0) if record is None else record.group
        create = commands.create_database(
            name,
            None,
            replicas=NODES[:3],
            preferred_leader=NODES[0],
            parts=choice(((), [(NODES[:3], NODES[1])] * 2)),
            policy=PlacementPolicy(leader_region=choice(("", "eu"))),
            inherits_quota=choice((False, True)),
            idempotency=key,
        )
        quota = {"bytes": choice((None, 5, 9))}
        return choice(
            (
                create,
                create,
                commands.open_database(name, group),
                commands.rename_database(name, other, idempotency=key),
                choice((commands.drop_database(name, idempotency=key), commands.forget_database(name, group))),
                commands.change_quota(name, quota, choice(list(QuotaSubject)), may_raise=choice((False, True))),
                commands.change_policy(group, {"replicas": choice((None, 3))}, idempotency=key),
                commands.set_backup(name, choice((None, "/backups")), {"every_ms": 60_000}, idempotency=key),
                commands.follow_cluster(5_000),
            )
        )

    def _split(self) -> bytes:
        """Return the next step of a split of the first database, or a move of its primary shard."""
        choice, record = self.random.choice, next(iter(self.catalog.machine.databases.values()), None)
        if record is None:
            return self._database()
        group, ticket, split = record.group, record.resharding.ticket, record.resharding.split
        steps = [
            commands.place_group(group, record.generation, NODES[:2], read_replicas=choice((None, NODES[2:3]))),
            commands.settle_group(group, record.generation),
        ]
        if split is None:
            steps += [commands.begin_split(group, record.layout, [(NODES[:2], NODES[0])] * (2 + record.layout), 99)]
        elif split.state in ("copying", "frozen"):
            state = "frozen" if split.state == "copying" else "switching"
            return commands.advance_split(group, ticket, choice((state, state, state, "cancelled")))
        else:
            ends = [9] * max(1, len(record.parts)) if split.state == "switching" else []
            return commands.end_split(group, ticket, ends, [1] * len(split.parts), ended_ms=2_000, keep_ms=9_000)
        if record.layout:
            layout = record.layout - 1
            steps += [commands.archive_layout(group, layout, 9_000), commands.forget_layout(group, layout)]
        return choice(steps)

    def _membership(self) -> bytes:
        choice, node, key = self.random.choice, self.random.choice(NODES), self._key()
        return choice(
            (
                self._register(node),
                commands.add_node(
                    ClusterId("c"),
                    node,
                    StoreId(node),
                    http="h",
                    peer="p",
                    host="h",
                    labels=("us", ""),
                    idempotency=key,
                ),
                commands.set_node_state(choice(NODES[2:]), choice(get_args(NodeState)), idempotency=key),
                commands.begin_rebalancing(3, idempotency=key),
                commands.end_rebalancing(choice((1, 2))),
                commands.keep_leader(GroupId(1), node),
            )
        )

    def _register(self, node: NodeId) -> bytes:
        labels = self.random.choice((None, ("eu", "a")))
        return commands.register_node(node, StoreId(node), http="h", peer="p", host="h", labels=labels)

    def _key(self) -> Idempotency | None:
        return self.random.choice((None, Idempotency(f"k{self.random.randrange(40)}", bytes(16), 3_000)))


class RecordingRunner(MachineRunner):
    """Applies commands at one cluster version, and records the log."""

    def __init__(self, level: int = LEVEL) -> None:
        super().__init__(level=level)
        self.history: History = []

    def run(self, *payloads: bytes, time_ms: int = 1_000) -> list[Outcome]:
        self.history.append((time_ms, encode_batch_at(payloads, self.level)))
        return super().run(*payloads, time_ms=time_ms)


def history(seed: int) -> History:
    """Return the log of a cluster at version 4. Every third history starts at version 3."""
    asker = FourthReleaseCommandGenerator(seed)
    return [asker.entry(3 if seed % 3 == 0 and number < ENTRY_COUNT / 2 else LEVEL) for number in range(ENTRY_COUNT)]


def record_split(make_runner: Callable[[], RecordingRunner]) -> list[History]:
    """Return the logs of a database and of the two shards that it is split into."""
    keyed = commands.put("orders", "k", b'{"_id":"k"}', idempotency=Idempotency("k", bytes(16), 9_000))
    puts = [put(id, name, n=number) for name in ("orders", "jobs") for number, id in enumerate("dcba")]
    groups = SplitGroups(create_index(), *puts, keyed, shard_count=2, make_runner=make_runner).drain()
    groups.write(put("a", n=9), commands.delete("jobs", "c"), put("c", "jobs"), put("a", "later"))
    groups.drain().write(commands.freeze(1))
    retirement, epoch, leases = groups.old.run_one(commands.retire(1, 1)).data
    for shard in groups.new:
        assert shard.run_one(commands.open_shard([retirement], epoch, leases)).is_ok
    page = make_retired_shard("a", "b").machine.splits.read_idempotency_page(b"")
    groups.write(commands.sweep(100), commands.archive_records(0, GroupId(2), b"", page))
    groups.old.run(*(commands.look_up_archived_outcome(0, GroupId(2), key, bytes(16)) for key in "ac"))
    groups.write(commands.drop_archive(0), commands.sweep(100))
    return [group.history for group in (groups.old, *groups.new)]


def find_rare_ops(histories: list[History], ops: Iterable[int]) -> list[int]:
    counts = Counter(command[0] for each in histories for _, payload in each for command in msgpack.unpackb(payload))
    return [op for op in ops if counts[op] < 5]


@pytest.mark.extended
@SEEDS
def test_random_histories_give_the_state_and_outcomes_of_the_fourth_release(seeds: range) -> None:
    histories = [history(seed) for seed in seeds]
    new_ops = Op.FOLLOWING, Op.SET_SIZE_LIMIT, Op.REGISTER_KEY
    assert find_rare_ops(histories, (*range(Op.PUT, Op.DECIDE + 1), Op.BUILD_INDEX, *new_ops)) == []
    compare_with_release(RELEASE, histories)


@pytest.mark.extended
@SEEDS
def test_random_catalog_histories_give_the_state_and_outcomes_of_the_fourth_release(seeds: range) -> None:
    histories = [CatalogCommandGenerator(seed).history() for seed in seeds]
    assert find_rare_ops(histories, (Op.CHANGE_POLICY, Op.CHANGE_QUOTA, Op.FOLLOW_CLUSTER, Op.ARCHIVE_LAYOUT)) == []
    compare_with_release(RELEASE, histories, is_catalog=True)


@pytest.mark.extended
def test_split_gives_the_state_and_outcomes_of_the_fourth_release() -> None:
    compare_with_release(RELEASE, record_split(RecordingRunner))


@pytest.mark.extended
def test_every_kind_of_change_gives_the_state_and_outcome_of_the_fourth_release() -> None:
    # Short histories, because every idempotency key stays in the state, which is hashed after each entry.
    setup, changes = build_change_entries(LEVEL)
    entries = [(1_000, payload) for _, payload in changes]
    starts = range(0, len(entries), 50)
    compare_with_release(RELEASE, [[(1_000, setup), *entries[start : start + 50]] for start in starts])
