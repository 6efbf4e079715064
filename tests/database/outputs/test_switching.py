"""An `$out` of any size is all or nothing, for readers, other writers, feeds and retries."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any

import orjson
import pytest
import pytest_asyncio

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.access.staging import UNRESTRICTED_SCOPE, StagingName
from raftdoc.database.changes.feeds import FeedStart
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import encode_token
from raftdoc.database.outputs.spec import split_output_stage
from raftdoc.database.outputs.switching import CollectionSwitch
from raftdoc.errors import AccessDenied, DuplicateKey, NoLeader, RaftdocError, SchemaViolation, TransactionConflict
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine.commands import op_of
from raftdoc.statemachine.commands.ops import Op
from tests.database.resharding.shop import NAME, ShopFixture, check_digests
from tests.database.virtual_time import let_pass
from tests.database.world import InProcessCluster
from tests.database.writing_outputs import WriteHookDatabase, shrink_out_steps, write

OUT = {"$out": "stock"}
OLD = [{"_id": id, "sku": number, "of": "old"} for number, id in enumerate("abcdef")]
NEW = [{"_id": id, "sku": number, "of": "new"} for number, id in enumerate("cdefgh")]
"""Every unique value moves to another document."""
OWN_DOCUMENTS = {Verb.READ: {"of": "old"}, Verb.WRITE: {"of": "old"}}

each_size = pytest.mark.parametrize("writes_max", [100, 3], ids=["small", "large"])


@pytest.fixture
def writes_max() -> int:
    return 3


@pytest_asyncio.fixture(params=[1, 2], ids=["whole", "parts"])
async def shop(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, writes_max: int
) -> AsyncIterator[ShopFixture]:
    async with InProcessCluster(1) as world:
        shop = ShopFixture(world)
        await shop.create(request.param)
        await shop.database.create_collection(shop.request(), NAME, "stock", {"schema": {"required": ["of"]}})
        index = {"fields": {"sku": 1}, "unique": True, "sparse": True}
        await shop.database.create_index(shop.request(), NAME, "stock", index)
        await write(world, OUT, OLD)
        shrink_out_steps(monkeypatch, writes_max)
        yield shop


async def list_names(shop: ShopFixture) -> list[str]:
    return [info.name for info in await shop.database.list_collections(shop.request(), NAME)]


async def describe_stock(shop: ShopFixture) -> object:
    indexes = await shop.database.list_indexes(shop.request(), NAME, "stock")
    info = await shop.database.collection_info(shop.request(), NAME, "stock")
    return info.options, [(each.info.definition.to_specification(), each.info.definition.state) for each in indexes]


def as_bob(request: Request, rights: dict[Verb, Any]) -> Request:
    return request.fork()._replace(
        caller=Caller(Identity("bob", "password"), Rights("bob", [Grant(NAME, "stock", rights)]), 0)
    )


async def mark_all(
    shop: ShopFixture, request: Request, meanwhile: Callable[[], Awaitable[object]], source: str = "stock", **only: Any
) -> None:
    """Run an `$out` into its own source that increments `marks`. Call `meanwhile` after each read."""
    _, output = split_output_stage([OUT], NAME, source)
    assert output is not None

    async def pipeline(_: object) -> list[bytes]:
        found = await shop.find("stock", filter=only)
        await meanwhile()
        return [orjson.dumps(each | {"marks": each.get("marks", 0) + 1}) for each in found]

    if await shop.database.outputs.find_earlier_result(request, output, bytes_max=MIB) is None:
        await shop.database.outputs.write(request, output, pipeline, new_id=str, bytes_max=MIB)


async def do_nothing() -> None:
    pass


def once(action: Callable[[], Awaitable[object]]) -> Callable[[], Awaitable[object]]:
    calls = count()
    return lambda: do_nothing() if next(calls) else action()


class Mirror:
    """A copy of `stock` that is kept from a feed."""

    def __init__(self, shop: ShopFixture, collection: str | None = "stock", filter: Any = None) -> None:
        self._shop, self._scope = shop, FeedScope(FeedScopeParameters(collection, filter))
        self._since: FeedStart = "documents"
        self._collections: dict[str, dict[bytes, Any]] = {}
        self.operations: set[str] = set()

    async def read(self, batch_count: int = 100) -> list[dict[str, Any]]:
        for _ in range(batch_count):
            found = await self._shop.database.follow_feed(
                self._shop.request(), NAME, self._scope, self._since, wait_ms=0
            )
            self._since = encode_token(found.epoch, self._scope.name, found.batch.reached)
            for event in found.batch.events:
                self.operations.add(event.operation)
                documents = self._collections.setdefault(event.collection, {})
                if event.operation in ("drop", "rename"):
                    self._collections[event.to] = self._collections.pop(event.collection)
                elif event.document is None:
                    documents.pop(event.id, None)
                else:
                    documents[event.id] = orjson.loads(event.document)
            if not found.batch.events and not found.is_before(found.ends):
                break
        return [document for _, document in sorted(self._collections.get("stock", {}).items())]


async def test_large_out_keeps_the_options_and_indexes_of_its_target(shop: ShopFixture) -> None:
    await shop.database.create_index(shop.request(), NAME, "stock", {"fields": {"at": 1}, "expire_after_s": 60})
    await let_pass(1)
    before = await describe_stock(shop)
    await write(shop.world, OUT, NEW)
    assert (await shop.find("stock"), await describe_stock(shop), await list_names(shop)) == (NEW, before, ["stock"])
    with pytest.raises(DuplicateKey):
        await shop.put("z", "stock", sku=0, of="z")


async def test_large_out_keeps_an_index_that_is_created_while_it_runs(shop: ShopFixture) -> None:
    def create() -> Awaitable[object]:
        return shop.database.create_index(shop.request(), NAME, "stock", {"name": "late", "fields": {"of": 1}})

    await write(shop.world, OUT, NEW, key="k", store=WriteHookDatabase(shop.database, 0, create))
    assert (await shop.database.get_index(shop.request(), NAME, "stock", "late")).info.definition.state == "ready"
    assert (await shop.find("stock"), await list_names(shop)) == (NEW, ["stock"])


@pytest.mark.parametrize(("last", "error"), [({"sku": 0, "of": "new"}, DuplicateKey), ({}, SchemaViolation)])
async def test_large_out_with_a_rejected_document_changes_nothing(
    shop: ShopFixture, last: dict[str, Any], error: type[RaftdocError]
) -> None:
    with pytest.raises(error) as rejected:
        await write(shop.world, OUT, [*NEW, last])
    assert (await shop.find("stock"), await list_names(shop), rejected.value.outcome) == (OLD, ["stock"], "not_applied")


async def test_large_out_is_not_committed_in_part_if_its_staging_collection_is_dropped(shop: ShopFixture) -> None:
    async def drop() -> None:
        await shop.database.drop_collection(shop.request(), NAME, max(await list_names(shop)))

    await write(shop.world, OUT, NEW, store=WriteHookDatabase(shop.database, 1, drop))
    assert await shop.find("stock") == NEW


async def test_reads_during_a_switch_succeed_and_never_return_to_the_old_documents(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = Router.write

    async def delay_one_shard(router: Router, group: Any, command: bytes, *arguments: Any, **options: Any) -> Any:
        if op_of(command) == Op.ALIGN and group == shop.record.parts[0]:
            await let_pass(0.05)
        return await send(router, group, command, *arguments, **options)

    monkeypatch.setattr(Router, "write", delay_one_shard)
    out, seen = asyncio.create_task(write(shop.world, OUT, NEW)), []
    while not out.done():
        for id in "cdef":
            seen.append(orjson.loads((await shop.get(id, "stock")).body)["of"])
            seen.append((await shop.find("stock", filter={"_id": id}))[0]["of"])
        await let_pass(0.005)
    await out
    assert seen == sorted(seen, reverse=True)


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("op", [Op.SWITCH_COLLECTION, Op.CREATE_STAGING, Op.WRITE_MANY])
async def test_cluster_completes_or_discards_the_out_of_a_crashed_request(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch, op: Op, is_applied: bool
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.lease.LEASE_MS", 500)
    monkeypatch.setattr("raftdoc.database.catalog.janitor.STAGING_GRACE_MS", 0)
    # The saved result of an earlier release, and a client's copy of a staging collection in another database.
    kept = [StagingName("other", 1, UNRESTRICTED_SCOPE, epoch).format_name(1) for epoch in (0, 1)]
    for name in kept:
        await shop.put("a", name)
    mirror, start = Mirror(shop), Router.start_write
    await mirror.read()

    def crash(router: Router, group: Any, command: bytes, *arguments: Any, **options: Any) -> Any:
        if op_of(command) == op and not is_applied:
            out.cancel()
            return asyncio.get_running_loop().create_future()
        sent = start(router, group, command, *arguments, **options)
        if op_of(command) == op:
            sent.add_done_callback(lambda _: sent.cancelled() or sent.exception() or out.cancel())
        return sent

    with monkeypatch.context() as patch, suppress(asyncio.CancelledError):
        patch.setattr(Router, "start_write", crash)
        out = asyncio.create_task(mark_all(shop, shop.request("k"), do_nothing))
        await out
    assert out.cancelled()
    await let_pass(3)
    marked = [each | {"marks": 1} for each in OLD]
    is_committed = op == Op.SWITCH_COLLECTION and is_applied
    assert await shop.find("stock") == await mirror.read() == (marked if is_committed else OLD)
    assert await list_names(shop) == [*kept, "stock"]
    await mark_all(shop, shop.request("k"), do_nothing)
    assert await shop.find("stock") == await mirror.read() == marked


@each_size
@pytest.mark.parametrize("source", ["stock", "view"])
async def test_out_into_its_source_loses_no_concurrent_write(shop: ShopFixture, source: str) -> None:
    await shop.database.create_collection(shop.request(), NAME, "view", {"view_on": "stock", "pipeline": []})
    await mark_all(shop, shop.request("k"), once(lambda: shop.put("z", "stock", of="late")), source)
    assert await shop.find("stock") == [each | {"marks": 1} for each in (*OLD, {"_id": "z", "of": "late"})]


@each_size
async def test_out_into_its_source_does_not_restore_a_document_that_existed_only_while_it_read(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    find, insert = shop.find, once(lambda: shop.put("z", "stock", of="brief"))

    async def insert_and_find(*arguments: Any, **query: Any) -> Any:
        await insert()
        return await find(*arguments, **query)

    monkeypatch.setattr(shop, "find", insert_and_find)
    delete = once(lambda: shop.database.delete_document(shop.request(), NAME, "stock", "z", if_match=None))
    await mark_all(shop, shop.request(), delete)
    assert await find("stock") == [each | {"marks": 1} for each in OLD]


async def test_restarted_out_does_not_reuse_a_staging_collection_that_it_could_not_drop(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise NoLeader("the leader is being elected")

    monkeypatch.setattr(shop.database, "drop_collection", fail)
    delete = once(lambda: shop.database.delete_document(shop.request(), NAME, "stock", "a", if_match=None))
    await mark_all(shop, shop.request("k"), delete)
    assert await shop.find("stock") == [each | {"marks": 1} for each in OLD[1:]]


@each_size
async def test_out_into_its_source_gives_up_without_effect_if_the_source_keeps_changing(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.database.outputs.replacing.CONFLICTS_MAX", 2)
    with pytest.raises(TransactionConflict) as rejected:
        await mark_all(shop, shop.request("k"), lambda: shop.put("a", "stock", sku=0, of="old"))
    assert (await shop.find("stock"), await list_names(shop), rejected.value.outcome) == (OLD, ["stock"], "not_applied")


@each_size
async def test_short_out_into_its_source_finishes_under_constant_writes_and_loses_none(shop: ShopFixture) -> None:
    out = asyncio.create_task(mark_all(shop, shop.request("k"), lambda: let_pass(0.02)))
    for number in count():
        await shop.put("z", "stock", of=number)
        if out.done():
            break
    await out
    assert await shop.find("stock") == [*(each | {"marks": 1} for each in OLD), {"_id": "z", "of": number}]


@each_size
async def test_out_from_another_source_finishes_under_constant_writes_and_replaces_them(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers, commit, mirror = count(), shop.database.commit_transaction, Mirror(shop)
    await mirror.read()

    async def write_first(*arguments: Any, **options: Any) -> Any:
        if arguments[3]:
            await shop.put(f"z{next(numbers)}", "stock", of="late")
        return await commit(*arguments, **options)

    monkeypatch.setattr(shop.database, "commit_transaction", write_first)
    await write(
        shop.world, OUT, NEW, store=WriteHookDatabase(shop.database, 1, lambda: shop.put("c", "stock", of="late"))
    )
    assert await shop.find("stock") == await mirror.read() == NEW


@each_size
async def test_out_with_a_write_filter_keeps_the_documents_and_writes_of_other_users(shop: ShopFixture) -> None:
    await shop.put("y", "stock", of="ada")
    request = as_bob(shop.request("k"), OWN_DOCUMENTS)
    await mark_all(shop, request, once(lambda: shop.put("z", "stock", of="ada")), of="old")
    others = [{"_id": id, "of": "ada"} for id in "yz"]
    assert await shop.find("stock") == [*(each | {"marks": 1} for each in OLD), *others]
    for foreign in ({"_id": "y", "of": "old"}, {"_id": "x", "of": "ada"}):
        with pytest.raises(AccessDenied):
            await write(shop.world, OUT, [*OLD, foreign], request=request.fork()._replace(idempotency=None))


@pytest.mark.parametrize("writes_max", [100])
async def test_out_with_a_write_filter_finishes_while_other_users_keep_writing(shop: ShopFixture) -> None:
    request = as_bob(shop.request(), OWN_DOCUMENTS)
    await mark_all(shop, request, lambda: shop.put("z", "stock", of="ada"), of="old")
    assert await shop.find("stock") == [*(each | {"marks": 1} for each in OLD), {"_id": "z", "of": "ada"}]


@each_size
async def test_out_does_not_destroy_a_document_that_is_hidden_while_it_runs(shop: ShopFixture) -> None:
    request = as_bob(shop.request(), {Verb.READ: {"of": "old"}, Verb.WRITE: None})
    store = WriteHookDatabase(shop.database, 0, lambda: shop.put("c", "stock", of="ada"))
    with pytest.raises(AccessDenied, match="may write but not read"):
        await write(shop.world, OUT, NEW, request=request, store=store)
    assert await shop.find("stock") == [*OLD[:2], {"_id": "c", "of": "ada"}, *OLD[3:]]


@each_size
async def test_out_does_not_create_a_file_for_the_chunks_of_another_user(shop: ShopFixture) -> None:
    await shop.put("chunk", "fs.chunks", files_id="a")
    grants = [Grant(NAME, "fs.files", OWN_DOCUMENTS), Grant(NAME, "fs.chunks", dict.fromkeys(OWN_DOCUMENTS))]
    request = shop.request()._replace(caller=Caller(Identity("bob", "password"), Rights("bob", grants), 0))
    with pytest.raises(AccessDenied):
        await write(shop.world, {"$out": "fs.files"}, OLD, request=request)
    assert await shop.find("fs.files") == []


@pytest.mark.parametrize("read", [{}, {Verb.READ: {"of": "new"}}], ids=["no read", "read filter"])
async def test_out_is_rejected_only_if_it_would_replace_hidden_documents(read: dict[Verb, Any]) -> None:
    async with InProcessCluster(1) as world:
        shop = ShopFixture(world)
        await shop.create(1)
        await write(world, OUT, OLD, request=as_bob(shop.request(), {Verb.WRITE: None, **read}))
        with pytest.raises(AccessDenied, match="may write but not read"):
            await write(world, OUT, NEW, request=as_bob(shop.request(), {Verb.WRITE: None, **read}))
        assert await shop.find("stock") == OLD


async def test_feeds_of_the_target_and_of_the_database_mirror_a_large_out(shop: ShopFixture) -> None:
    of_target, filtered, of_database = Mirror(shop), Mirror(shop, filter={"sku": {"$gte": 2}}), Mirror(shop, None)
    for made in (OLD, NEW, []):
        await write(shop.world, OUT, made)
        assert await of_target.read() == await of_database.read() == made
        assert await filtered.read() == made[2:]
    assert of_target.operations == {"ready", "insert", "replace", "delete"}
    assert of_database.operations == {"ready", "insert", "drop", "rename"}


async def test_feed_mirrors_writes_switches_and_a_split_that_overlap_the_logging_of_a_switch(
    shop: ShopFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CollectionSwitch, "_log_replaced_documents", lambda *_: do_nothing())
    monkeypatch.setattr("raftdoc.database.catalog.janitor.SWEEP_DOCUMENTS", 1)
    monkeypatch.setattr("raftdoc.database.catalog.janitor.SWEEPS_PER_ROUND", 1)
    mirror = Mirror(shop)
    await mirror.read()
    await write(shop.world, OUT, OLD[:1] + NEW[1:])
    await write(shop.world, OUT, NEW)
    check_digests(shop.world)
    await shop.put("h", "stock", of="late")
    await shop.database.delete_document(shop.request(), NAME, "stock", "g", if_match=None)
    await shop.split(3)
    assert await mirror.read() == await shop.find("stock") == [*NEW[:4], {"_id": "h", "of": "late"}]
