"""Databases that take turns holding one name, and clients that use this name. See `checkers.swaps`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final, TypeAlias

import orjson

from raftdoc.database import store
from raftdoc.database.database import Database
from raftdoc.database.outputs.spec import split_output_stage
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.document import id_key
from raftdoc.errors import ERROR_CLASSES_BY_CODE, OutcomeUnknown
from raftdoc.ids import NodeId
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.simulation.checkers.swaps import (
    ADD_MARK,
    FINAL_READ,
    RELEASE_SHARED_NAME,
    SHARED_NAME_READ,
    TAKE_SHARED_NAME,
)
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clients import (
    COLLECTION,
    Client,
    ClientResult,
    WrongResponse,
    aggregate,
    error_code_of,
    patch_document,
    put_document,
)
from raftdoc.simulation.nodes.gateway import DatabaseAction
from raftdoc.simulation.nodes.merges import MERGE_APPEND_SPEC
from raftdoc.simulation.nodes.plan import MS
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind
from raftdoc.statemachine.outcome import OK, Idempotency

SHARED_NAME: Final = "live"
"""The shared name, and the history key of all operations."""
INITIAL_IDS: Final = (0, 1, 2, 3)
"""The ids of the documents that each database has from the beginning."""
MATCH_INITIAL_DOCUMENTS: Final = {"$match": {"origin": {"$exists": True}}}
HOLD_TIMES_S: Final = (0.0, 0.05, 0.3, 0.6)
"""The possible times for which a database holds the name."""
RENAME_DEADLINE_MS: Final = 300
RETRY_BACKOFF_S: Final = 0.05
TRANSIENT_CODES: Final = frozenset(code for code, error in ERROR_CLASSES_BY_CODE.items() if error.retryable)

ResultCodes: TypeAlias = list[str] | None
"""A request's result code for each of its documents, or None if all succeeded."""
MarkWrite: TypeAlias = Callable[[Database, Request, int, list[int]], Awaitable[ResultCodes]]
"""The server's side of a write that adds a mark to the documents with these ids."""


class DatabaseSetupClient(Client):
    """A client that creates databases before the run, and reads them at the end."""

    async def create_databases(self) -> None:
        raise NotImplementedError

    async def read_final_state(self) -> None:
        raise NotImplementedError

    async def _create_database(self, name: str, shard_count: int) -> None:
        await self._retry_until_decided(lambda on, request: on.create_database(request, name, {"parts": shard_count}))
        items = [
            (id, orjson.dumps({"_id": id, "tenant": tenant_of(id), "origin": name, "marks": []})) for id in INITIAL_IDS
        ]
        await self._retry_until_decided(
            lambda on, request: on.create_documents(request, name, COLLECTION, items, atomic=True),
            self._new_idempotency_key(name),
        )

    async def _read_rows(self, name: str) -> list[Any]:
        return _parse_rows(await self._retry_until_decided(partial(aggregate, name, COLLECTION, [])))

    async def _retry_until_decided(self, act: DatabaseAction, key: Idempotency | None = None) -> Any:
        while True:
            answer = await self._send(act, key)
            if answer.is_decided:
                return _unwrap_result(answer)
            await asyncio.sleep(RETRY_BACKOFF_S)


class NameSwapper(DatabaseSetupClient):
    """Gives the shared name to one database after another."""

    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._names = [f"db{number}" for number in range(len(world.plan.swapped_shard_counts))]
        # Use short timeouts, so that renames do not wait for a node that is cut off. That node is meant to miss them.
        self._plan = replace(
            world.plan, think_ns=0, deadline_ms=RENAME_DEADLINE_MS, timeout_ns=(RENAME_DEADLINE_MS + 100) * MS
        )

    async def create_databases(self) -> None:
        for name, shard_count in zip(self._names, self._plan.swapped_shard_counts, strict=True):
            await self._create_database(name, shard_count)

    async def read_final_state(self) -> None:
        for name in self._names:
            invoked = self._record_invocation(FINAL_READ, SHARED_NAME, name)
            self._record_completion(invoked, "ok", await self._read_rows(name))

    async def _run_operation(self) -> None:
        name = self._random.choice(self._names)
        await self._rename(TAKE_SHARED_NAME, name, name, SHARED_NAME)
        await asyncio.sleep(self._random.choice(HOLD_TIMES_S))
        await self._rename(RELEASE_SHARED_NAME, name, SHARED_NAME, name)

    async def _rename(self, f: str, own_name: str, name: str, to: str) -> None:
        invoked = self._record_invocation(f, SHARED_NAME, own_name)
        await self._retry_until_decided(
            lambda on, request: on.rename_database(request, name, to), self._new_idempotency_key(f)
        )
        self._record_completion(invoked, "ok", None)


class SwapClient(Client):
    """Sends each request only once, because the next database with the name would not know a retry's key."""

    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._plan = replace(world.plan, attempts_max=1)

    def _choose_node(self) -> NodeId:
        """Always use the same node, or all clients would soon be waiting for the node that is cut off."""
        nodes = self._world.addresses()
        return nodes[self._number % len(nodes)]

    async def _run_operation(self) -> None:
        await (self._read_marks() if self._random.random() < 0.3 else self._write_mark())

    async def _write_mark(self) -> None:
        random = self._random
        mark = self._new_unique_number()
        kind, (write, count, creates) = self._choose_write()
        ids = [id + mark * len(INITIAL_IDS) if creates else id for id in random.sample(INITIAL_IDS, count)]
        key = self._choose_idempotency(mark)
        invoked = self._record_invocation(ADD_MARK, SHARED_NAME, [kind, mark, ids])
        attempts: list[Request] = []

        def send(process: SimulatedProcess) -> Awaitable[ResultCodes]:
            attempts.append(self._build_request(process, key))
            return write(process.database, attempts[-1], mark, ids)

        answer = await self._write_once(send)
        if answer.is_decided:
            codes, statuses = _unwrap_result(answer) or [OK] * count, {OK: "ok", OutcomeUnknown.code: "info"}
            # A transient error of a line describes only its own attempt. An earlier one may have applied the line.
            rejected = "info" if len(attempts) > 1 and not TRANSIENT_CODES.isdisjoint(codes) else "fail"
            self._record_completion(invoked, "ok", [statuses.get(code, rejected) for code in codes])
        else:
            self._record_completion(
                invoked, "info" if answer.may_have_happened else "fail", None, error=error_code_of(answer)
            )

    def _choose_write(self) -> tuple[str, tuple[MarkWrite, int, bool]]:
        """Return a row of WRITES."""
        return self._random.choice(list(WRITES.items()))

    def _choose_idempotency(self, mark: int) -> Idempotency | None:
        return self._random.choice((None, self._new_idempotency_key(str(mark))))

    async def _write_once(self, write: Callable[[SimulatedProcess], Any]) -> ClientResult:
        return await self._call_with_retries(write)

    async def _read_marks(self) -> None:
        kind, (read, ids) = self._random.choice(list(READS.items()))
        invoked = self._record_invocation(SHARED_NAME_READ, SHARED_NAME, [kind, ids])
        answer = await self._send(read)
        if answer.is_decided:
            self._record_completion(invoked, "ok", _parse_rows(_unwrap_result(answer)))
        else:
            self._record_completion(invoked, "fail", None, error=error_code_of(answer))

    def _build_request(self, process: SimulatedProcess, idempotency: Idempotency | None) -> Request:
        return super()._build_request(process, idempotency)._replace(is_key_fresh=self._number % 2 == 0)


def _unwrap_result(answer: ClientResult) -> Any:
    if answer.error is not None:
        raise WrongResponse(f"I13: no database of the shared name has a reason to say: {answer.error.detail}")
    return answer.value


def _parse_rows(documents: Sequence[Any]) -> list[Any]:
    return [[each["_id"], each.get("origin"), each["marks"]] for each in documents]


# The server's side of requests --------------------------------------------------------------------


async def _get(on: Database, request: Request) -> list[Any]:
    found = await store.get_document_or_none(on, request, SHARED_NAME, COLLECTION, INITIAL_IDS[0])
    return [] if found is None else [orjson.loads(found.body)]


async def _find(on: Database, request: Request) -> list[Any]:
    body = {"filter": MATCH_INITIAL_DOCUMENTS["$match"]}
    return (await store.find_first_page(on, request, SHARED_NAME, COLLECTION, body))[0]


async def _read_snapshot(on: Database, request: Request) -> list[Any]:
    return await aggregate(
        SHARED_NAME, COLLECTION, [MATCH_INITIAL_DOCUMENTS], on, request.fork()._replace(consistency="snapshot")
    )


def tenant_of(id: int) -> int:
    """Return the value of a document's field `tenant`, which some plans make a shard key."""
    return id % 7


def build_marked_document(id: int, mark: int) -> bytes:
    return orjson.dumps({"_id": id, "tenant": tenant_of(id), "marks": [mark]})


def _build_push_update(mark: int) -> dict[str, Any]:
    return {"$push": {"marks": mark}}


def _build_push_items(mark: int, ids: list[int]) -> list[BulkItem]:
    change = update_steps.encode_change(ChangeKind.UPDATE, _build_push_update(mark))
    return [BulkItem(id, update_steps.update_step(id_key(id)), change, 0) for id in ids]


async def _put(on: Database, request: Request, mark: int, ids: list[int]) -> None:
    await put_document(SHARED_NAME, COLLECTION, ids[0], build_marked_document(ids[0], mark), on, request)


async def _insert(on: Database, request: Request, mark: int, ids: list[int]) -> ResultCodes:
    items = [(id, build_marked_document(id, mark)) for id in ids]
    return [
        outcome.code for outcome in await on.create_documents(request, SHARED_NAME, COLLECTION, items, atomic=False)
    ]


async def _patch(on: Database, request: Request, mark: int, ids: list[int]) -> None:
    await patch_document(SHARED_NAME, COLLECTION, ids[0], _build_push_update(mark), on, request)


async def _update(on: Database, request: Request, mark: int, ids: list[int], **options: Any) -> None:
    # Use a filter that cannot be routed to a shard by id. It also matches a document that an upsert has created.
    filter: Any = {"$or": [{"_id": {"$gte": id, "$lte": id}} for id in ids]}
    if "upsert" in options:
        filter["tenant"] = tenant_of(ids[0])
    wanted = UpdateSpec(filter=filter, update=_build_push_update(mark), new_id=ids[0], **options)
    await on.change_documents(request, SHARED_NAME, COLLECTION, wanted)


async def _write_bulk(on: Database, request: Request, mark: int, ids: list[int], *, mode: BulkMode) -> ResultCodes:
    done = await on.write_bulk(request, SHARED_NAME, COLLECTION, _build_push_items(mark, ids), mode=mode, bytes_max=MIB)
    return [result.code for result in done.results] + ["not_tried"] * (len(ids) - len(done.results))


async def _transact(on: Database, request: Request, mark: int, ids: list[int]) -> None:
    writes = [TransactionWrite(COLLECTION, item) for item in _build_push_items(mark, ids)]
    await on.commit_transaction(request, SHARED_NAME, [], writes, bytes_max=MIB)


async def _merge(on: Database, request: Request, mark: int, ids: list[int]) -> None:
    stage: Any = {"$merge": MERGE_APPEND_SPEC | {"into": COLLECTION}}
    _, output = split_output_stage([stage], SHARED_NAME)
    assert output is not None

    async def pipeline(_: Request) -> list[bytes]:
        return [build_marked_document(id, mark) for id in ids]

    await on.outputs.write(request, output, pipeline, new_id=str, bytes_max=MIB)


READS: Final[dict[str, tuple[DatabaseAction, tuple[int, ...]]]] = {
    "get": (_get, INITIAL_IDS[:1]),
    "find": (_find, INITIAL_IDS),
    "snapshot": (_read_snapshot, INITIAL_IDS),
    "union": (
        partial(aggregate, SHARED_NAME, COLLECTION, [{"$unionWith": COLLECTION}, MATCH_INITIAL_DOCUMENTS]),
        INITIAL_IDS * 2,
    ),
}
"""The kinds of read, each with the ids that it should find."""
WRITES: Final[dict[str, tuple[MarkWrite, int, bool]]] = {
    "put": (_put, 1, True),
    "insert": (_insert, 3, True),
    "patch": (_patch, 1, False),
    "update": (_update, 1, False),
    "upsert": (partial(_update, upsert=True), 1, True),
    "multi": (partial(_update, multi=True), 3, False),
    "unordered": (partial(_write_bulk, mode=BulkMode.UNORDERED), 3, False),
    "ordered": (partial(_write_bulk, mode=BulkMode.ORDERED), 3, False),
    "transaction": (_transact, 3, False),
    "merge": (_merge, 3, False),
}
"""The kinds of write, each with its number of documents and whether it creates them."""
