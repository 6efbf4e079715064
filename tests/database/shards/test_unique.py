"""Unique indexes across shards: writes behave as in an unsharded database, and no two documents share a key."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.descriptions import IndexStatus
from raftdoc.database.indexes import claims as keeper
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.transactions import coordinator
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import DuplicateKey, NotFound, RaftdocError
from raftdoc.limits import MIB
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.routing.router import TICKET_TTL_MS
from raftdoc.statemachine import commands
from raftdoc.statemachine.claims.table import CLAIMS_BIT
from raftdoc.statemachine.commands import ParticipantShare
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster

SHARD_COUNT = 4
BY_EMAIL = {"name": "email", "fields": {"email": 1}, "unique": True}
A, B, C = [next(f"u{n}" for n in range(99) if shard_of(hash_of(id_key(f"u{n}")), SHARD_COUNT) == at) for at in range(3)]
"""The ids of documents in three different shards."""


class UsersCollection:
    """The collection `users` of a database."""

    def __init__(self, world: InProcessCluster, name: str = "shop", node: str = "n1") -> None:
        self.world, self.name, self.store = world, name, world.database(node)

    def request_args(self, key: str | None = None) -> tuple[Any, str, str]:
        return self.world.request(key=key, timeout_ms=20_000), self.name, "users"

    async def build_index(self, specification: dict[str, Any] = BY_EMAIL) -> IndexStatus:
        await self.store.create_index(*self.request_args(), specification)
        return await self.wait_for_index(specification["name"])

    async def wait_for_index(self, name: str = "email") -> IndexStatus:
        while True:
            status = await self.store.get_index(*self.request_args(), name)
            if status.info.definition.state != "building":
                return status
            await asyncio.sleep(0.05)

    async def put(self, id: str, key: str | None = None, **fields: Any) -> Any:
        return await self.store.put_document(
            *self.request_args(key), id, _encode_document(id, fields), if_match=None, if_none_match=False
        )

    async def delete(self, id: str) -> Any:
        return await self.store.delete_document(*self.request_args(), id, if_match=None)

    async def change(self, **wanted: Any) -> tuple[int, int]:
        changed = await self.store.change_documents(*self.request_args(), UpdateSpec(**wanted))
        return changed.matched, changed.modified

    async def bulk(self, items: list[BulkItem], mode: BulkMode) -> list[str]:
        return [
            each.code
            for each in (await self.store.write_bulk(*self.request_args(), items, mode=mode, bytes_max=MIB)).results
        ]

    async def transact(self, *items: BulkItem) -> None:
        writes = [TransactionWrite("users", item) for item in items]
        await self.store.commit_transaction(*self.request_args()[:2], [], writes, bytes_max=MIB)

    async def insert_emails(self, emails: list[Any]) -> None:
        items = [(f"f{n}", _encode_document(f"f{n}", {"email": email})) for n, email in enumerate(emails)]
        assert all(each.is_ok for each in await self.store.create_documents(*self.request_args(), items, atomic=False))

    async def all_documents(self) -> list[dict[str, Any]]:
        asked = PreparedRead.from_request(parse_find({"sort": {"_id": 1}, "limit": 10_000}), make_find_work)
        return [
            *map(orjson.loads, (await self.store.run_query(*self.request_args(), asked, max_time_ms=None)).documents)
        ]


def _encode_document(id: str, fields: dict[str, Any]) -> bytes:
    return orjson.dumps({"_id": id, **fields})


def insert(id: str, **fields: Any) -> BulkItem:
    return BulkItem(id, update_steps.insert_step(id, _encode_document(id, fields)), None, 0)


def replace(id: str, **fields: Any) -> BulkItem:
    return BulkItem(id, update_steps.replace_step(id_key(id), _encode_document(id, fields), upsert=True), None, 0)


def delete(id: str) -> BulkItem:
    return BulkItem(id, update_steps.delete_step(id_key(id)), None, 0)


def machines(world: InProcessCluster) -> list[DatabaseMachine]:
    replicas = [replica for process in world.processes.values() for replica in process.node.replicas.values()]
    return [replica.machine for replica in replicas if isinstance(replica.machine, DatabaseMachine)]


def claim_count(world: InProcessCluster) -> int:
    """Return the total number of unique-value claims on all replicas."""
    return sum([table.claim_count for each in machines(world) if each.claims for table in each.claims.tables()])


def stores_claims(machine: DatabaseMachine) -> bool:
    """Return whether the engine stores claims for the first collection, including claims of a dropped index."""
    return any(
        machine._state.engine.scan(
            machine._state.keys.index_prefix(1, CLAIMS_BIT), machine._state.keys.index_prefix(2, 0)
        )
    )


def check_digests(world: InProcessCluster) -> None:
    for machine in machines(world):
        assert machine.digest() == recompute_digest(machine._state.engine, machine._state.keys)


@pytest_asyncio.fixture
async def world() -> AsyncIterator[InProcessCluster]:
    async with InProcessCluster(1) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": SHARD_COUNT})
        yield world
        check_digests(world)


@pytest_asyncio.fixture
async def users(world: InProcessCluster) -> UsersCollection:
    assert (await UsersCollection(world).build_index()).info.definition.state == "ready"
    return UsersCollection(world)


async def outcome_of(act: Awaitable[Any]) -> Any:
    try:
        result = await act
    except RaftdocError as error:
        return error.code, getattr(error, "index", None)
    return result if isinstance(result, list | tuple) and not hasattr(result, "code") else "ok"


def random_write(random: Random, value: Callable[[], Any]) -> Callable[[UsersCollection], Awaitable[Any]]:
    id, other, *more = random.sample([f"u{n}" for n in range(12)], 4)
    email, second = value(), value()
    lines = [random.choice([insert, replace])(each, email=value()) for each in (id, other, *more)]
    return random.choice(
        [
            lambda users: users.put(id, email=email),
            lambda users: users.delete(id),
            lambda users: users.change(filter={"_id": id}, update={"$set": {"email": email}}, upsert=True),
            lambda users: users.change(filter={"_id": {"$gte": id}}, update={"$set": {"email": email}}),
            lambda users: users.change(
                filter={"_id": id}, update=[{"$set": {"email": {"$literal": email}}}], upsert=True
            ),
            lambda users: users.bulk([insert(each, email=email) for each in (id, other, *more)], BulkMode.UNORDERED),
            lambda users: users.change(filter={"_id": {"$in": more}}, is_delete=True, multi=True),
            lambda users: users.bulk(lines, BulkMode.ORDERED),
            lambda users: users.bulk(lines, BulkMode.ATOMIC),
            lambda users: users.bulk([insert(each, email=email) for each in (id, other)], BulkMode.ORDERED),
            lambda users: users.transact(replace(other, email=second), replace(id, email=email)),
            lambda users: users.transact(replace(id, email=email), *lines[1:], replace(id, email=second)),
            lambda users: users.bulk(
                [replace(id, email=email), replace(other, email=email), lines[0]], BulkMode.ORDERED
            ),
            lambda users: users.transact(*[replace(id, email=each) for each in (email, second)], *lines[1:2], lines[0]),
        ]
    )


KINDS: dict[str, tuple[dict[str, Any], list[Any]]] = {
    "plain": ({}, [*range(14), 1.0, None]),
    "multikey": ({}, [[n, n + 1] for n in range(20)]),
    "partial": ({"partial": {"email": {"$gt": 3}}}, [*range(10)]),
    "compound": ({"fields": {"email.a": 1, "email.b": -1}}, [{"a": n % 4, "b": n // 4} for n in range(16)]),
    "collated": ({"collation": {"locale": "en", "strength": 2}}, [*"abcdefghijABCDEFGHIJ"]),
    "long": ({}, ["x" * 5000 + str(n) for n in range(14)]),
}


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
async def test_writes_have_the_same_results_as_in_an_unsharded_database(world: InProcessCluster, kind: str) -> None:
    await world.create("plain")
    both, (options, values), random = (
        [UsersCollection(world, "plain"), UsersCollection(world)],
        KINDS[kind],
        Random(kind),
    )
    for users in both:
        await users.build_index(BY_EMAIL | options)
    seen = Counter[str]()
    for number in range(70):
        write = random_write(random, lambda: random.choice(values))
        one, sharded = [await outcome_of(write(users)) for users in both]
        assert one == sharded, number
        seen[one if one == "ok" else one[0]] += 1
    assert await both[0].all_documents() == await both[1].all_documents()
    assert min(seen["ok"], seen["duplicate_key"]) > 5


async def test_a_duplicate_in_another_shard_is_reported_and_replayed_like_any_other(users: UsersCollection) -> None:
    await users.put(A, email="x")
    with pytest.raises(DuplicateKey, match=f'"x"}} of the unique index email belongs to document "{A}"') as first:
        await users.put(B, "key", email="x")
    assert (first.value.key, first.value.outcome) == ('{"email":"x"}', "not_applied")
    await users.delete(A)
    with pytest.raises(DuplicateKey) as again:
        await users.put(B, "key", email="x")
    assert again.value.replayed
    assert (await users.put(B, email="x")).created


@pytest.mark.extended
async def test_a_transaction_can_move_unique_values_between_documents(users: UsersCollection) -> None:
    await users.transact(insert(A, email="a"), insert(B, email="b"))
    await users.transact(replace(A, email="spare"), replace(B, email="a"), replace(A, email="b"))
    await users.transact(replace(A, email="x"), replace(A, email="b"), replace(B, email="x"), replace(B, email="a"))
    with pytest.raises(DuplicateKey):
        await users.transact(insert(C, email="a"), delete(B))
    with pytest.raises(NotFound):
        await users.transact(delete(B), insert(C, email="a"), delete("none"))
    with pytest.raises(DuplicateKey):
        await users.put(C, email="a")
    await users.transact(delete(B), insert(C, email="a"))
    assert {each["_id"]: each["email"] for each in await users.all_documents()} == {A: "b", C: "a"}


@pytest.mark.extended
async def test_a_transaction_can_move_a_unique_value_to_another_shard_and_back(users: UsersCollection) -> None:
    await users.transact(insert(A, email="a"), insert(B, email="b"))
    lend = replace(A, email="spare"), replace(B, email="a")
    await users.transact(*lend, replace(B, email="b"), replace(A, email="a"))
    with pytest.raises(DuplicateKey, match=f'belongs to document "{B}"') as refused:
        await users.transact(*lend, replace(A, email="a"))
    assert refused.value.pointer == "/writes/2/replace"
    with pytest.raises(DuplicateKey, match=f'belongs to document "{A}"'):
        await users.put(C, email="a")
    assert {each["_id"]: each["email"] for each in await users.all_documents()} == {A: "a", B: "b"}


@pytest.mark.extended
@pytest.mark.parametrize("options", [{}, {"partial": {"email": {"$gt": 0}}}], ids=["plain", "partial"])
async def test_a_transaction_fails_at_the_same_write_as_in_an_unsharded_database(
    world: InProcessCluster, options: dict[str, Any]
) -> None:
    await world.create("plain")
    both, random, seen = [UsersCollection(world, "plain"), UsersCollection(world)], Random(1), Counter[str]()
    for users in both:
        await users.build_index(BY_EMAIL | options)

    async def result_of(users: UsersCollection, items: list[BulkItem]) -> tuple[str, str | None, str]:
        try:
            await users.transact(*items)
        except RaftdocError as error:
            return error.code, error.pointer, error.detail
        return "ok", None, ""

    for number in range(120):
        ids = random.choices([A, B, C, "u50"], k=random.randrange(2, 8))
        items = [delete(id) if random.random() < 0.15 else replace(id, email=random.randrange(6)) for id in ids]
        one, sharded = [await result_of(users, items) for users in both]
        assert one == sharded, number
        seen[one[0]] += 1
    assert await both[0].all_documents() == await both[1].all_documents()
    assert min(seen["ok"], seen["duplicate_key"], seen["document_not_found"]) > 3


@pytest.mark.extended
@pytest.mark.parametrize("gives_it_up", [False, True])
async def test_value_that_a_document_gets_before_the_transaction_locks_it_is_no_duplicate(
    users: UsersCollection, monkeypatch: pytest.MonkeyPatch, gives_it_up: bool
) -> None:
    """The transaction overwrites A first, so it succeeds whatever A has had."""
    obtain = coordinator.obtain_missing_permits

    async def let_a_take_the_value(*arguments: Any) -> None:
        monkeypatch.setattr(coordinator, "obtain_missing_permits", obtain)
        await users.put(A, email="x")
        await obtain(*arguments)
        if gives_it_up:
            await users.delete(A)

    monkeypatch.setattr(coordinator, "obtain_missing_permits", let_a_take_the_value)
    await users.transact(replace(A, email="a"), insert(B, email="x"))
    assert {each["_id"]: each["email"] for each in await users.all_documents()} == {A: "a", B: "x"}


@pytest.mark.extended
async def test_claims_left_by_an_earlier_attempt_are_not_duplicates(
    world: InProcessCluster, users: UsersCollection
) -> None:
    await users.put(C, email="x")
    record = users.store.record_of("shop")
    assert record is not None
    send = partial(
        world.router("n1").write, record.parts[2], deadline_ns=users.request_args()[0].deadline_ns, has_key=True
    )
    # While another prepared transaction is about to free the value, every attempt fails with a conflict.
    other = commands.build_transaction_id(1 << 62, bytes(7))
    share = ParticipantShare(writes=[("users", delete(C).step)], numbers=((), (0,)))
    assert (await send(commands.prepare(other, share))).is_ok
    moving = asyncio.ensure_future(users.transact(insert(A, email="x"), replace(A, email="a"), insert(B, email="x")))
    await let_pass(0.3)
    assert (await send(commands.finish(other, is_committed=True))).is_ok
    await moving
    assert {each["_id"]: each["email"] for each in await users.all_documents()} == {A: "a", B: "x"}


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.extended_cases(1)
async def test_writers_on_all_nodes_never_leave_a_duplicate(seed: int) -> None:
    async with InProcessCluster(4) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": SHARD_COUNT})
        await UsersCollection(world).build_index()

        async def write(node: str, random: Random) -> None:
            for _ in range(15):
                result = await outcome_of(
                    random_write(random, lambda: random.randrange(8))(UsersCollection(world, node=node))
                )
                assert result[0] not in ("deadline_exceeded", "state_corrupt")

        await asyncio.gather(*[write(f"n{1 + number % 4}", Random(seed * 8 + number)) for number in range(6)])
        emails = [each["email"] for each in await UsersCollection(world).all_documents()]
        assert len(emails) == len(set(emails))
        assert (await UsersCollection(world).wait_for_index()).info.definition.state == "ready"
        check_digests(world)


@pytest.mark.extended
async def test_an_index_build_claims_existing_values_during_concurrent_writes(world: InProcessCluster) -> None:
    users = UsersCollection(world)
    await users.insert_emails([*range(1500)])
    building = asyncio.ensure_future(users.build_index())
    count = 0
    while not building.done():
        await users.transact(insert(f"z{count}", email=f"z{count}"), insert(f"a{count}", email=f"a{count}"))
        await users.put(f"f{count}", email=count, note="its key stays")
        count += 1
    assert building.result().info.definition.state == "ready"
    emails = [each["email"] for each in await users.all_documents()]
    results = await users.bulk([insert(f"n{n}", email=email) for n, email in enumerate(emails)], BulkMode.UNORDERED)
    assert set(results) == {"duplicate_key"}


async def test_an_index_over_duplicates_fails_and_leaves_nothing_behind(world: InProcessCluster) -> None:
    users = UsersCollection(world)
    await users.insert_emails([*range(20)])
    await users.bulk([insert(A, email="x"), insert(B, email="x")], BulkMode.ATOMIC)
    failed = (await users.build_index()).info
    assert failed.definition.state == "failed"
    assert '{"email":"x"} of the unique index email belongs to document' in failed.failure
    await users.put(C, email=1)
    await world.wait_until("all shards have removed it", lambda: not any(each.claims for each in machines(world)))
    await world.wait_until("its claims are removed", lambda: not any(map(stores_claims, machines(world))))
    await users.change(filter={"_id": {"$in": [B, C]}}, is_delete=True, multi=True)
    assert (await users.build_index()).info.definition.state == "ready"
    assert any(map(stores_claims, machines(world)))
    with pytest.raises(DuplicateKey):
        await users.put(B, email="x")


@pytest.mark.extended
async def test_an_index_can_be_made_unique_after_prepare_unique(world: InProcessCluster) -> None:
    users = UsersCollection(world)
    await users.bulk([insert(A, email="x"), insert(B, email="x")], BulkMode.ATOMIC)
    await users.build_index({"name": "email", "fields": {"email": 1}})
    await users.store.change_index(*users.request_args(), "email", {"prepare_unique": True})
    for gone in (A, B):
        with pytest.raises(DuplicateKey):
            await users.put(C, email="x")
        await users.delete(gone)
    await users.put(A, email="x")
    await users.build_index(BY_EMAIL | {"name": "twin"})
    await users.store.change_index(*users.request_args(), "email", {"unique": True})
    (status,) = await users.store.list_indexes(*users.request_args())
    assert (status.info.definition.name, status.info.definition.state) == ("email", "ready")
    with pytest.raises(DuplicateKey, match="unique index email"):
        await users.put(B, email="x")


@pytest.mark.extended
async def test_a_transaction_may_update_an_existing_duplicate_under_prepare_unique(world: InProcessCluster) -> None:
    users = UsersCollection(world)
    await users.insert_emails(["x"] * 12)
    await users.build_index({"name": "email", "fields": {"email": 1}})
    await users.store.change_index(*users.request_args(), "email", {"prepare_unique": True})
    await users.transact(*[replace(f"f{n}", email="x", age=n) for n in range(12)])
    assert sorted(each["age"] for each in await users.all_documents()) == [*range(12)]
    assert (await users.wait_for_index()).info.definition.state == "ready"
    with pytest.raises(DuplicateKey):
        await users.put(A, email="x")


@pytest.mark.extended
async def test_a_unique_value_may_come_from_current_date() -> None:
    async with InProcessCluster(3) as world:
        await world.database("n1").create_database(world.request(), "shop", {"parts": SHARD_COUNT})
        users, stamp = UsersCollection(world), {"$currentDate": {"at": True}}
        await users.build_index(BY_EMAIL | {"fields": {"email": 1, "at": 1}})
        await users.transact(insert(A, email="a"), insert(B, email="b"))
        assert await users.change(filter={"_id": A}, update=stamp) == (1, 1)
        change = update_steps.encode_change(ChangeKind.UPDATE, stamp)
        await users.transact(*[BulkItem(id, update_steps.update_step(id_key(id)), change, 0) for id in (A, B)])
        assert all("at" in each for each in await users.all_documents())


@pytest.mark.extended
async def test_a_unique_value_is_freed_by_expiry_or_by_dropping_the_collection(users: UsersCollection) -> None:
    await users.build_index({"name": "ttl", "fields": {"at": 1}, "expire_after_s": 0})
    await users.put(A, email="x", at={"$date": "2001-01-01T00:00:00.000Z"})
    await users.world.wait_until(
        "it has expired", lambda: not any(each.document_bytes for each in machines(users.world))
    )
    await users.put(B, email="x")
    await users.store.drop_collection(*users.request_args())
    assert claim_count(users.world) == 0
    await users.build_index()
    await users.put(A, email="x")


@pytest.mark.extended
async def test_the_claims_of_deleted_documents_are_removed(
    users: UsersCollection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeper, "SURPLUS_CLAIMS_MIN", 0)
    await users.insert_emails([*range(200)])
    await users.change(filter={"email": {"$gte": 20}}, is_delete=True, multi=True)
    assert claim_count(users.world) == 200
    await let_pass(TICKET_TTL_MS / 1000 + 35)
    assert claim_count(users.world) == 20
    with pytest.raises(DuplicateKey):
        await users.put(A, email=19)
