"""At cluster versions 5 and 6, apply stores the same bytes and returns the same outcomes as release 0.6.0."""

from __future__ import annotations

from collections import Counter
from functools import partial
from random import Random

import pytest

from raftdoc.access.issuers import DEFAULT_QUOTA, DEFAULT_USER_QUOTA, Issuer
from raftdoc.access.rights import WriteRule
from raftdoc.document import encode_json, id_key
from raftdoc.document.shard_hash import place_of, shard_hash_ranges
from raftdoc.document.shard_keys import encode_shard_value
from raftdoc.ids import GroupId
from raftdoc.locales.collators import collation_tables_version
from raftdoc.placement import NO_POLICY, PlacementPolicy
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import Op, resharding
from raftdoc.statemachine.commands.bindings import Route, bind, wrap_with_routes
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.guards import encode_rules_guard
from raftdoc.statemachine.documents.update_steps import StepKind, WriteStep
from raftdoc.statemachine.outcome import Idempotency
from tests.statemachine.test_fifth_release import (
    COLLATIONS,
    CountingRunner,
    FifthCatalogCommandGenerator,
    FifthReleaseCommandGenerator,
)
from tests.statemachine.test_first_release import build_change_entries
from tests.statemachine.test_fourth_release import NODES, SEEDS, History, RecordingRunner, find_rare_ops, record_split
from tests.statemachine.test_second_release import ENTRY_COUNT, compare_with_release

RELEASE = "0.6.0"
LEVEL = 6
WRITABLE = {"b": {"$ne": 3}}
RULES = [
    WriteRule("write", WRITABLE, WRITABLE),
    WriteRule("create", WRITABLE, WRITABLE),
    WriteRule("update", WRITABLE, {}, fields=("a",), now=("t",)),
    WriteRule("delete", {"b": {"$lt": 6}}, {}),
]


class SixthReleaseCommandGenerator(FifthReleaseCommandGenerator):
    """Also draws the guards, steps and keys that cluster version 6 introduced, and the commands that it changed."""

    def _commands(self) -> list[bytes]:
        if self.runner.level < LEVEL or self.random.random() < 0.7:
            return super()._commands()
        return [self._capped_transaction() if self.random.random() < 0.2 else self._guarded_write()]

    def _guarded_write(self) -> bytes:
        choice = self.random.choice
        rules = encode_rules_guard([self.random.sample(RULES, 2)], choice((None, {}, {"b": {"$lt": 6}})), "")
        return commands.wrap_with_guards(
            self._write(),
            lambda _: encode_json(choice((WRITABLE, {"a": {"$gte": 0}}))),
            rules=lambda _: choice((None, rules, rules)),
            document_bytes_max=choice((None, None, 60)),
            times_ms=choice(((), (self.time_ms,))),
        )

    def _capped_transaction(self) -> bytes:
        if self._find_collection("log") is None:
            return commands.create_collection("log", {"cap_bytes": 4096, "cap_documents": 3})
        ids = self.random.sample(range(12), 4)
        return commands.transaction([], [("log", update_steps.insert_step(id, self._document(id))) for id in ids])

    def _collated_writes(self) -> list[bytes]:
        if self.runner.level < LEVEL or self._find_collection("names") is not None:
            return super()._collated_writes()
        options = {"collation": self.random.choice(COLLATIONS)}
        return [commands.create_collection("names", options, tables=collation_tables_version())]

    def _step(self) -> WriteStep:
        step = super()._step()
        return (*step, b'["a"]') if self.runner.level >= LEVEL and step[0] == StepKind.UPDATED else step

    def _key(self) -> Idempotency | None:
        key = super()._key()
        if self.runner.level < LEVEL or key is None or self.random.random() < 0.7:
            return key
        return key._replace(begun_ms=self.time_ms - self.random.choice((0, 500)))


class SixthCatalogCommandGenerator(FifthCatalogCommandGenerator):
    """Also draws bans, the newer settings of issuers, queued splits, and plans that name their placement policy."""

    def _access(self) -> bytes:
        if self.random.random() < 0.7:
            return super()._access()
        choice, name, key = self.random.choice, self.random.choice(("web", "app")), self._key()
        issuer = Issuer(f"https://{name}.test", ("shop",), ("read",), DEFAULT_QUOTA, DEFAULT_USER_QUOTA)
        issuer = issuer._replace(document_bytes_max=999, other_urls=choice(((), ("https://a.test",))))
        ban = commands.set_ban(name, choice("st"), is_banned=choice((False, True)), idempotency=key)
        return choice((commands.set_issuer(name, issuer, idempotency=key), ban))

    def _split(self) -> bytes:
        choice, record = self.random.choice, next(iter(self.catalog.machine.databases.values()), None)
        if record is None or self.random.random() < 0.7:
            return super()._split()
        policy = choice((NO_POLICY, self.catalog.machine.policy_of(record), PlacementPolicy(leader_region="us")))
        placements = [(NODES[:2], NODES[0])] * (2 + record.layout)
        return choice(
            (
                resharding.queue_split(record.group, record.resharding.ticket, choice((0, 3))),
                commands.place_group(record.group, record.generation, NODES[:3], policy=policy),
                commands.begin_split(record.group, record.layout, placements, 99, policy=policy),
            )
        )


def history(seed: int, counts: Counter[tuple[int, str]]) -> History:
    """Return the log of a cluster at version 6. Every third history starts at version 5."""
    generator = SixthReleaseCommandGenerator(seed)
    generator.runner = CountingRunner(counts)
    levels = [5 if seed % 3 == 0 and number < ENTRY_COUNT / 2 else LEVEL for number in range(ENTRY_COUNT)]
    return [generator.entry(level) for level in levels]


def record_keyed_shards(seed: int, codes: Counter[str]) -> list[History]:
    """Return the logs of a primary shard and two others, which both get each write to a collection with a shard key."""
    choice = Random(seed).choice
    primary, *shards = groups = [RecordingRunner(LEVEL) for _ in range(3)]
    primary.run(commands.assign_shard_role(None), commands.create_collection("orders", {"shard_key": "team"}))
    for shard, span in zip(shards, shard_hash_ranges(2), strict=True):
        shard.run(commands.assign_shard_role(span))
    # The collection reaches the shards closed, and opens in a second round.
    while unsettled := primary.machine.alignment.unsettled_collections():
        as_of = primary.machine.applied_index
        for shard in shards:
            shard.run(commands.align_collections(as_of, unsettled))
        primary.run(commands.settle_collections(as_of, [name for name, _ in unsettled]))
    for number in range(40):
        id, team = choice(range(12)), choice("abcd")
        document = encode_json({"_id": id, "team": team, "n": number})
        write = choice((commands.put("orders", id, document),) * 2 + (commands.delete("orders", id),))
        places = {id_key(id): choice((None, place_of(encode_shard_value(team))))}
        key = Idempotency(f"k{choice(range(30))}", bytes(16), 3_000)
        assert primary.run_one(commands.register_idempotency_key(1, key, near=choice(("", "/")))).is_ok
        # Only the id's home accepts the BIND.
        outcomes = [shard.run_one(bind("orders", "team", places)) for shard in shards]
        ((collection_id, (place,)),) = [outcome.data for outcome in outcomes if outcome.is_ok]
        known = Route("orders", "team", {id_key(id): place}, collection_id)
        routed = wrap_with_routes(write, [choice((known, known, Route("orders", "team", {})))])
        codes.update(shard.run_one(routed).code for shard in shards)
    primary.run(resharding.place_keys(GroupId(9), is_late=False))
    return [group.history for group in groups]


@pytest.mark.extended
@SEEDS
def test_random_histories_give_the_state_and_outcomes_of_the_sixth_release(seeds: range) -> None:
    counts = Counter[tuple[int, str]]()
    # First compare, because a changed outcome could also be the reason for a low count.
    compare_with_release(RELEASE, [history(seed, counts) for seed in seeds])
    assert [code for code in ("ok", "access_denied", "too_large") if counts[Op.GUARDED, code] < 5] == []
    assert [op for op in (Op.TRANSACTION, Op.CREATE_COLLECTION) if counts[op, "ok"] < 5] == []


@pytest.mark.extended
@SEEDS
def test_random_catalog_histories_give_the_state_and_outcomes_of_the_sixth_release(seeds: range) -> None:
    histories = [SixthCatalogCommandGenerator(seed, LEVEL).history() for seed in seeds]
    assert find_rare_ops(histories, (Op.SET_ISSUER, Op.SET_BAN, Op.QUEUE_SPLIT, Op.PLACE_GROUP, Op.BEGIN_SPLIT)) == []
    compare_with_release(RELEASE, histories, is_catalog=True)


@pytest.mark.extended
def test_split_gives_the_state_and_outcomes_of_the_sixth_release() -> None:
    compare_with_release(RELEASE, record_split(partial(RecordingRunner, LEVEL)))


@pytest.mark.extended
def test_shard_keys_give_the_bindings_and_outcomes_of_the_sixth_release() -> None:
    codes = Counter[str]()
    compare_with_release(RELEASE, [each for seed in range(3) for each in record_keyed_shards(seed, codes)])
    assert codes.keys() >= {"ok", "moved", "unbound"}


@pytest.mark.extended
def test_every_kind_of_change_gives_the_state_and_outcome_of_the_sixth_release() -> None:
    # Short histories, because every idempotency key stays in the state, which is hashed after each entry.
    setup, changes = build_change_entries(LEVEL)
    entries = [(1_000, payload) for _, payload in changes]
    starts = range(0, len(entries), 50)
    compare_with_release(RELEASE, [[(1_000, setup), *entries[start : start + 50]] for start in starts])
