"""At cluster versions 4 and 5, apply stores the same bytes and returns the same outcomes as release 0.5.0."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import partial
from typing import Any

import msgpack
import pytest

from raftdoc.access.issuers import DEFAULT_QUOTA, DEFAULT_USER_QUOTA, Issuer, PublicKey
from raftdoc.document import DocumentId, id_key
from raftdoc.document.shard_hash import shard_hash_ranges
from raftdoc.ids import NodeId, StoreId
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.claims.ledger import UNCLAIMED
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands import AccessKind, Op, ParticipantShare
from raftdoc.statemachine.commands.claims import ClaimTableRef, ClaimUpdate, unpack_holdings
from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.searches import SearchCheck, SearchedRanges, SearchReadSet
from raftdoc.statemachine.documents.update_steps import BulkMode, DocumentSelection
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions import checks
from tests.statemachine.test_first_release import build_change_entries
from tests.statemachine.test_fourth_release import (
    SEEDS,
    CatalogCommandGenerator,
    FourthReleaseCommandGenerator,
    History,
    RecordingRunner,
    find_rare_ops,
    record_split,
)
from tests.statemachine.test_second_release import ENTRY_COUNT, compare_with_release

from .histories import KEYS, MachineRunner
from .index_histories import NAMES

RELEASE = "0.5.0"
LEVEL = 5
IDS_IN_BOTH_CASES: list[DocumentId] = ["a", "A", "b", "B", "ab", "Ab", "áb"]
COLLATIONS = [{"locale": "en", "strength": 2}, {"locale": "de", "strength": 1}]
STAGING = "d.out-tmp-1-" + "0" * 16


class FifthReleaseCommandGenerator(FourthReleaseCommandGenerator):
    """Also draws the commands that cluster version 5 introduced, and ids that a default collation takes for equal."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._session_number = 0
        self._read_sets: list[tuple[str, SearchReadSet]] = []

    def _commands(self) -> list[bytes]:
        if self.runner.level < LEVEL or self.random.random() < 0.65:
            return super()._commands()
        choice = self.random.choice
        match self.random.randrange(12):
            case 0 | 1 | 2:
                return self._group_commit()
            case 3 | 4:
                return [self._validated_search()]
            case 5 | 6:
                return self._output_steps()
            case 7:
                return [commands.wrap_existing_only(self._write(), choice("cdx"))]
            case _:
                return self._collated_writes()

    def _group_commit(self) -> list[bytes]:
        """Return the share of a participant or of the primary shard. No node proposes these now, but logs have them."""
        choice, count = self.random.choice, self.random.randint(2, 4)
        id = commands.build_transaction_id(self.time_ms + 2_000, self.random.randbytes(7))
        ids = self.random.sample(range(500, 999), count)
        steps = [choice((self._step(), *[update_steps.insert_step(each, self._document(each))] * 3)) for each in ids]
        numbers = (), tuple(range(count)), tuple(range(count))
        # The fields of a transaction: collections, checks, changes, writes, `bytes_max` and `answer`.
        share = (choice("cd"),), (), self._changes(), [(0, step) for step in steps], 1 << 20, None
        if self.random.random() < 0.3:
            return [encode(Op.PREPARE, None, *share, id, numbers, needs=LEVEL), commands.finish(id, is_committed=True)]
        keys = [Idempotency(f"member{choice((self.time_ms, self.time_ms, 0))}/{n}", bytes(16), 3_000) for n in ids]
        # Release 0.5.0 wrote these five fields of a key.
        members = [(choice((key, key, key, keys[0]))[:5], at, 1, choice((None, b"{}"))) for at, key in enumerate(keys)]
        key = Idempotency(f"group{self.time_ms}", bytes(16), 3_000)
        return [encode(Op.DECIDE_GROUP, key, *share, id, numbers, choice(((), (9,))), [None] * count, members)]

    def _validated_search(self) -> bytes:
        """Return a write that depends on a search, which may have run some entries ago."""
        choice, name = self.random.choice, self._name()
        if (collection := self._find_collection(name)) is None:
            read_set = SearchReadSet()
        else:
            searched = choice((None, [SearchedRanges(None, (), [(b"", None)])]))
            digest = collection.digest.to_bytes(len(SearchReadSet().digest))
            read_set = SearchReadSet(collection.id, digest, collection.document_count, self.time_ms, searched)
        self._read_sets.append((name, read_set))
        name, read_set = choice(self._read_sets[-3:])
        search, key = SearchCheck(choice((None, b'{"b":3}')), read_set), self._key()
        check = checks.search_check(search.condition, {KEYS.group: read_set})
        step, changes = self._step(), self._changes()
        return choice(
            (
                commands.modify(name, step, changes, aim=DocumentSelection.FOUND, search=search, idempotency=key),
                commands.write_many(name, [step], changes, mode=BulkMode.ATOMIC, search=search, idempotency=key),
                commands.transaction([(name, check)], [(name, step)], changes, idempotency=key),
            )
        )

    def _output_steps(self) -> list[bytes]:
        """Return the next steps of an `$out` into the collection `d`."""
        choice, staging, target = self.random.choice, self._find_collection(STAGING), self._find_collection("d")
        if staging is None:
            fill = commands.put(STAGING, 1, self._document(1))
            return [commands.watch_collection("d"), commands.create_staging(STAGING, "d"), fill]
        watch = choice((None, 0 if target is None else target.watch))
        switch = commands.switch_collection(STAGING, "d", staging.id, 0, watch, b"{}", idempotency=self._key())
        return [switch, commands.drop_collection(STAGING)]

    def _collated_writes(self) -> list[bytes]:
        choice, (id, other) = self.random.choice, self.random.sample(IDS_IN_BOTH_CASES, 2)
        if self._find_collection("names") is None:
            return [commands.create_collection("names", {"collation": choice(COLLATIONS)})]
        document, key = self._document(id), self._key()
        upsert = update_steps.update_step(id_key(id), base=document)
        inserts = [("names", update_steps.insert_step(each, self._document(each))) for each in (id, other)]
        writes = (
            commands.put("names", id, document, idempotency=key),
            commands.create("names", id, document, idempotency=key),
            commands.create_many("names", [(id, document), (other, self._document(other))], atomic=False),
            commands.modify("names", upsert, self._changes(), idempotency=key),
            commands.transaction([], inserts, idempotency=key),
            *[commands.delete("names", id)] * 2,
        )
        return self.random.sample(writes, 2)

    def _find_collection(self, name: str) -> Collection | None:
        return self.runner.machine._state.collections.get(name)

    def _check(self) -> checks.Check:
        if self.runner.level < LEVEL or self.random.random() < 0.7:
            return super()._check()
        read = [(KEYS.group, max(0, self.runner.machine.applied_index - self.random.randrange(3)))]
        return checks.unchanged_check(None, read, self.random.choice(({"a": 1}, {"b": 0})))

    def _index(self) -> IndexDefinition:
        if self.runner.level < LEVEL or self.random.random() < 0.85:
            return super()._index()
        index = {"name": self.random.choice(NAMES), "fields": {"a": "search"}, "segmented": True, "normalized": True}
        return parse_index_definition(index)

    def _key(self) -> Idempotency | None:
        """Also draw the keys of drivers' sessions, and keys with an owner."""
        choice, key = self.random.choice, super()._key()
        if self.runner.level < LEVEL or key is None:
            return key
        if self.random.random() < 0.4:
            self._session_number += 1
            key = key._replace(key=f"m:{choice((1, 2)):032x}:{max(0, self._session_number - choice((0, 0, 1, 9)))}")
        return key._replace(owner=choice(("", "ada", "bob")))


class FifthCatalogCommandGenerator(CatalogCommandGenerator):
    """Also draws issuers, and the addresses for drivers."""

    def _access(self) -> bytes:
        if self.random.random() < 0.6:
            return super()._access()
        choice, name, key = self.random.choice, self.random.choice(("web", "app")), self._key()
        public = PublicKey(choice("xy"), None, ("ES256",), b"{}")
        roles, fixed_keys = (choice(("read", "clerk")),), choice(((), (), (public,)))
        issuer = Issuer(f"https://{choice('ab')}.test", ("shop",), roles, DEFAULT_QUOTA, DEFAULT_USER_QUOTA, fixed_keys)
        return choice(
            (
                *[commands.set_issuer(name, issuer, must_be_new=choice((False, True)), idempotency=key)] * 2,
                commands.set_issuer_keys(name, [public], expected=self._issuer_version(name), idempotency=key),
                commands.drop_access(AccessKind.ISSUER, name, idempotency=key),
            )
        )

    def _issuer_version(self, name: str) -> int:
        record = self.catalog.machine.access.issuers.get(name)
        return 0 if record is None else record.version

    def _register(self, node: NodeId) -> bytes:
        mongo = self.random.choice((None, "", "h:27017"))
        return commands.register_node(node, StoreId(node), http="h", peer="p", host="h", mongo=mongo)


class CountingRunner(MachineRunner):
    """Counts the outcomes of each op, to show that the histories do more than provoke rejections."""

    def __init__(self, counts: Counter[tuple[int, str]]) -> None:
        super().__init__()
        self._counts = counts

    def run(self, *payloads: bytes, time_ms: int = 1_000) -> list[Outcome]:
        outcomes = super().run(*payloads, time_ms=time_ms)
        for payload, outcome in zip(payloads, outcomes, strict=True):
            self._counts[msgpack.unpackb(payload)[0], outcome.code] += 1
        return outcomes


def history(seed: int, counts: Counter[tuple[int, str]]) -> History:
    """Return the log of a cluster at version 5. Every third history starts at version 4."""
    generator = FifthReleaseCommandGenerator(seed)
    generator.runner = CountingRunner(counts)
    levels = [4 if seed % 3 == 0 and number < ENTRY_COUNT / 2 else LEVEL for number in range(ENTRY_COUNT)]
    return [generator.entry(level) for level in levels]


def record_shards(options: dict[str, Any], documents: Iterable[tuple[DocumentId, bytes]]) -> list[History]:
    """Return the logs of a primary shard and two others, which all get each insert, and the permits that it needs."""
    primary, *shards = groups = [RecordingRunner(LEVEL) for _ in range(3)]
    index = parse_index_definition({"fields": {"email": 1}, "unique": True})
    primary.run(commands.assign_shard_role(None), commands.create_collection("users", options))
    primary.run(commands.create_index("users", index))
    align = commands.align_collections(primary.machine.applied_index, primary.machine.alignment.unsettled_collections())
    for shard, span in zip(shards, shard_hash_ranges(2), strict=True):
        shard.run(commands.assign_shard_role(span), align)
    for number, (id, document) in enumerate(documents):
        ticket = commands.build_transaction_id(9_000, number.to_bytes(7))
        insert = commands.create("users", id, document)
        if number % 2:
            writes = [("users", update_steps.insert_step(id, document))]
            insert = commands.prepare(ticket, ParticipantShare(writes=writes, numbers=((), (0,))))
        for shard in shards:
            outcome, granted = shard.run_one(insert), []
            for table, _, _, holdings in outcome.data["needs"] if outcome.code == UNCLAIMED else ():
                granted = [*unpack_holdings(holdings)]
                for each in shards:
                    each.run(commands.take_claims(ClaimTableRef(*table), ticket, [ClaimUpdate(*granted[0])]))
            shard.run(
                commands.wrap_with_permits(insert, ticket, granted, {}), commands.finish(ticket, is_committed=True)
            )
    assert all(shard.machine.collection("users").document_count for shard in shards)
    return [group.history for group in groups]


@pytest.mark.extended
@SEEDS
def test_random_histories_give_the_state_and_outcomes_of_the_fifth_release(seeds: range) -> None:
    counts = Counter[tuple[int, str]]()
    histories = [history(seed, counts) for seed in seeds]
    new_ops = Op.DECIDE_GROUP, Op.WATCH_COLLECTION, Op.CREATE_STAGING, Op.SWITCH_COLLECTION, Op.FENCED
    # First compare, because a changed outcome could also be the reason for a low count.
    compare_with_release(RELEASE, histories)
    assert find_rare_ops(histories, range(Op.PUT, Op.DECIDE + 1)) == []
    assert [op for op in new_ops if counts[op, "ok"] < 5] == []
    assert counts[Op.DECIDE_GROUP, "ungrouped"]


@pytest.mark.extended
@SEEDS
def test_random_catalog_histories_give_the_state_and_outcomes_of_the_fifth_release(seeds: range) -> None:
    histories = [FifthCatalogCommandGenerator(seed, LEVEL).history() for seed in seeds]
    assert find_rare_ops(histories, (Op.SET_ISSUER, Op.SET_ISSUER_KEYS, Op.SET_BACKUP, Op.FORGET_DATABASE)) == []
    compare_with_release(RELEASE, histories, is_catalog=True)


@pytest.mark.extended
def test_split_gives_the_state_and_outcomes_of_the_fifth_release() -> None:
    compare_with_release(RELEASE, record_split(partial(RecordingRunner, LEVEL)))


@pytest.mark.extended
def test_ids_that_differ_in_case_have_the_shards_and_claims_of_the_fifth_release() -> None:
    documents = [(id, b'{"_id":"%b","email":%d}' % (id.encode(), n)) for n, id in enumerate(IDS_IN_BOTH_CASES)]
    histories = [each for collation in COLLATIONS for each in record_shards({"collation": collation}, documents)]
    compare_with_release(RELEASE, histories)


@pytest.mark.extended
def test_every_kind_of_change_gives_the_state_and_outcome_of_the_fifth_release() -> None:
    # Short histories, because every idempotency key stays in the state, which is hashed after each entry.
    setup, changes = build_change_entries(LEVEL)
    entries = [(1_000, payload) for _, payload in changes]
    starts = range(0, len(entries), 50)
    compare_with_release(RELEASE, [[(1_000, setup), *entries[start : start + 50]] for start in starts])
