"""Simulated clients: coroutines that run one operation at a time, on any node.

A client retries a write under the same idempotency key until it gets a definite response.

A write is recorded as failed if it certainly never took effect. If its outcome is unknown it is recorded as `info`, and
the client continues under a new process number.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from functools import partial
from hashlib import blake2b
from random import Random
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.database.database import Database
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import get_document_or_none
from raftdoc.database.waits.turns import Turn
from raftdoc.document import DocumentId, JsonValue, id_key
from raftdoc.errors import NotFound, RaftdocError
from raftdoc.ids import UUID_PAYLOAD_BITS, GroupId, Index, NodeId, Term, make_time_based_uuid
from raftdoc.limits import MIB, NS_PER_MS, NS_PER_S
from raftdoc.query.reads.answers import make_aggregate_work, make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_aggregate, parse_find
from raftdoc.routing.requests import UNKNOWN_AGE_MS, Request
from raftdoc.simulation.history import PROCESS_NUMBER_STRIDE, HistoryEvent, RaftPosition
from raftdoc.simulation.nodes.actors import ActorWorld
from raftdoc.simulation.nodes.clock import WALL_START_MS
from raftdoc.simulation.nodes.gateway import (
    DatabaseAction,
    ProcessCall,
    SimulatedConnectionLost,
    SimulatedConnectionRefused,
)
from raftdoc.simulation.nodes.plan import MS
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions import checks

DATABASE: Final = "shop"
COLLECTION: Final = "things"
COUNTER_ID: Final = "counter"
"""The id of a document that clients increment with update operators."""
BANK_COLLECTION: Final = "bank"
"""A collection of accounts. Transactions move money between them."""
ACCOUNT_COUNT: Final = 4
INDEX_NAME: Final = "by_v"
READ_OPERATION_NAMES: Final = {"linearizable": "get", "stale": "stale-get", "min_index": "min-get"}


class WrongResponse(AssertionError):
    """A response is wrong: an index and a scan of the same state differ, or something that exists is not found."""


class ClientResult(NamedTuple):
    value: Any
    error: RaftdocError | None
    """The error that describes the state (see `is_data_error`), or else the last other error."""
    is_decided: bool
    may_have_happened: bool

    @property
    def is_ok(self) -> bool:
        return self.is_decided and self.error is None


class DocumentReadResult(NamedTuple):
    value: Any
    revision: int
    index: Index  # type: ignore[assignment]  # the field's word wins over tuple.index
    group: GroupId
    node: NodeId
    staleness_ms: int | None
    """The maximum age of the state as reported by the node, or None if it was not reported."""


class Client:
    """One client. `number` is lower than PROCESS_NUMBER_STRIDE."""

    database = DATABASE

    def __init__(self, world: ActorWorld, number: int, random: Random) -> None:
        self.idempotency_keys: set[str] = set()
        """All idempotency keys that this client has generated."""
        self._world = world
        self._number = number
        self._plan = world.plan
        self._random = random
        self._process = number
        self._made = 0
        self._node: NodeId | None = None
        """The node to try first, which is the last one that responded."""
        self._floors: dict[GroupId, Index] = {}
        """The highest log index in any response so far, by group. A min_index read requires it."""
        self._seen: dict[str, tuple[Any, int]] = {}
        """By key, the last value and revision that were read. A conditional write expects them."""
        self.is_stopped = False

    async def run(self) -> None:
        """Run one operation after another until the client is stopped."""
        while not self.is_stopped:
            await asyncio.sleep(self._plan.think_ns * (0.5 + self._random.random()) / NS_PER_S)
            if not self.is_stopped:
                await self._run_operation()

    async def _run_operation(self) -> None:
        random, plan = self._random, self._plan
        chance = random.random()
        key = f"k{random.randrange(plan.key_count)}"
        if chance < 0.35:
            await self.read(key, random.choice(plan.levels))
        elif chance < 0.75:
            await self._write(key)
        elif chance < 0.82:
            await self._increment_counter()
        elif chance < 0.85:
            await self.read(COUNTER_ID, "linearizable")
        elif chance < 0.93 and plan.has_index:
            await self.compare_index_with_scan()
        elif plan.has_collections:
            await self._create_write_or_drop()

    # Reads ------------------------------------------------------------------------------------------

    async def read(self, key: str, level: str) -> bool:
        """Read a document at a consistency level. Return whether the read succeeded."""
        asked_ns = self._world.loop.now_ns
        invoked = self._record_invocation("read" if key == COUNTER_ID else READ_OPERATION_NAMES[level], key, None)
        read = await self._read_or_fail(invoked, lambda process: self._read_on_server(process, key, level))
        if read is None:
            return False
        if read.staleness_ms is not None and read.staleness_ms != UNKNOWN_AGE_MS:
            self._world.acknowledged.check_staleness(read.group, read.index, asked_ns, read.staleness_ms)
            self._world.increment_counter("staleness_checked")
        self._record_seen_index(read.group, read.index)
        self._seen[str(invoked.key)] = read.value, read.revision
        self._world.increment_counter(f"reads_{level}")
        position = RaftPosition(read.group, read.index, Term(0), read.node)
        self._record_completion(invoked, "ok", read.value, raft=position)
        return True

    def _record_seen_index(self, group: GroupId, index: Index) -> None:
        """Record the log index that a response came from. Later responses must not be older."""
        self._floors[group] = max(self._floors.get(group, Index(0)), index)

    async def _read_on_server(self, process: SimulatedProcess, key: str, level: str) -> DocumentReadResult:
        """Perform a read on the server's side."""
        request = self._build_request(process, None)
        if level != "linearizable":
            request = request._replace(consistency="stale")
        if level == "min_index":
            request = request._replace(min_index=tuple(self._floors.items()))
        try:
            document = await get_document_or_none(process.database, request, self.database, COLLECTION, key)
        except NotFound as error:
            raise WrongResponse(f"I13: {process.id} says: {error.detail}") from error
        ((group, index),) = request.report.indexes
        if document is None:
            return DocumentReadResult(None, 0, index, group, process.id, request.report.staleness_ms)
        value = orjson.loads(document.body)["v"]
        return DocumentReadResult(value, document.revision, index, group, process.id, request.report.staleness_ms)

    async def compare_index_with_scan(self) -> None:
        """Read the index and all documents, and compare them if both reads saw the same state."""
        least = self._random.randrange(10) * PROCESS_NUMBER_STRIDE
        await self._call_with_retries(lambda process: check_total_balance(process, self._build_request(process, None)))
        answer = await self._call_with_retries(
            lambda process: check_index_matches_scan(process, self._build_request(process, None), least)
        )
        if answer.is_ok:
            self._world.increment_counter("index_compared" if answer.value else "index_not_compared")

    # Writes -----------------------------------------------------------------------------------------

    async def _write(self, key: str) -> None:
        random = self._random
        value = self._new_unique_number()
        old, revision = self._seen.get(key, (None, 0))
        body = self._build_body(key, value)
        kind = random.random()
        if kind < 0.3 and revision:
            await self._send_write("cas", key, [old, value], self._build_put(key, body, revision))
        elif kind < 0.45:
            await self._send_write("create", key, value, self._build_create(key, body))
        elif kind < 0.55:
            await self._send_write("delete", key, None, self._build_delete(key))
        elif kind < 0.75:
            await self._send_write("update", key, value, self._build_patch(key, {"$set": {"v": value}}))
        else:
            await self._send_write("put", key, value, self._build_put(key, body, None))

    async def _increment_counter(self) -> None:
        """Increment the counter: by its id, by a filter with more conditions, or in a transaction that moves money."""
        add = {"$inc": {"v": 1}}
        kind = self._random.random()
        if kind < 0.35:
            make = self._build_update({"_id": COUNTER_ID, "v": {"$gte": 0}}, add)
        elif kind < 0.65:
            make = self._build_patch(COUNTER_ID, add)
        else:
            make = self._build_transfer(int(kind * 1000))
        await self._send_write("add", COUNTER_ID, 1, make)

    def _build_transfer(self, amount: int) -> DatabaseAction:
        """Return a transaction that increments the counter and moves money between two accounts. The sum stays zero."""
        source = amount % ACCOUNT_COUNT
        writes = [
            build_increment(COLLECTION, COUNTER_ID, 1, upsert=False),
            build_increment(BANK_COLLECTION, f"a{source}", -amount, upsert=True),
            build_increment(BANK_COLLECTION, f"a{(source + 1) % ACCOUNT_COUNT}", amount, upsert=True),
        ]
        counted = TransactionCheck(COLLECTION, COUNTER_ID, checks.filter_check(id_key(COUNTER_ID), {"v": {"$gte": 0}}))
        return lambda on, request: on.commit_transaction(request, self.database, [counted], writes, bytes_max=MIB)

    async def _create_write_or_drop(self) -> None:
        """Create a collection, write to it, or drop it."""
        name = f"own{self._number}"
        kind = self._random.random()
        if kind < 0.4:
            answer = await self._send(lambda on, request: on.create_collection(request, self.database, name, {}))
        elif kind < 0.7:
            answer = await self._send(lambda on, request: on.drop_collection(request, self.database, name))
        else:
            body = self._build_body("x", self._made)
            answer = await self._send(partial(put_document, self.database, name, "x", body))
        self._world.increment_counter("collections_changed" if answer.is_ok else "collections_not")

    async def _send_write(self, f: str, key: str, asked: Any, make: DatabaseAction) -> None:
        """Send a write until it gets a definite response, or until the client gives up."""
        idempotency = self._new_idempotency_key(f"{f} {key} {asked}")
        await self._send_and_record(self._record_invocation(f, key, asked, id=idempotency.key), idempotency, make)

    async def _send_and_record(
        self,
        invoked: HistoryEvent,
        idempotency: Idempotency,
        make: DatabaseAction,
        *,
        result: Any = None,
    ) -> None:
        """Send the write of an invoked operation and record its completion, with `result` as the value on success."""
        answer = await self._send(make, idempotency)
        position = self._world.decided.get(idempotency.key)
        if answer.is_decided and (answer.error is None or is_data_error(answer.error)):
            assert position is not None, ("I13: answered and never applied", invoked, answer)
            self._record_seen_index(position.group, position.index)
            self._world.acknowledged.record(position.group, position.index, self._world.loop.now_ns)
            if answer.error is None:
                self._world.increment_counter(
                    "replayed" if getattr(answer.value, "replayed", False) else "first_answers"
                )
                self._record_completion(invoked, "ok", result, raft=position)
            else:
                self._record_completion(invoked, "fail", None, error=_history_error_code(answer.error), raft=position)
        else:
            self._record_completion(
                invoked, "info" if answer.may_have_happened else "fail", None, error=error_code_of(answer)
            )

    def _build_turn(self, database: str) -> Turn:
        """Return the turn for a commit. After a conflict, the client's next transaction uses it or lets it expire."""
        return Turn(database, "", f"client{self._number}" if self._number % 2 else "", will_rerun=True)

    def _build_put(self, key: str, body: bytes, revision: int | None) -> DatabaseAction:
        return lambda on, request: on.put_document(
            request, self.database, COLLECTION, key, body, if_match=revision, if_none_match=False
        )

    def _build_create(self, key: str, body: bytes) -> DatabaseAction:
        return lambda on, request: on.create_document(request, self.database, COLLECTION, key, body)

    def _build_delete(self, key: str) -> DatabaseAction:
        return lambda on, request: on.delete_document(request, self.database, COLLECTION, key, if_match=None)

    def _build_patch(self, key: str, update: Mapping[str, Any]) -> DatabaseAction:
        return partial(patch_document, self.database, COLLECTION, key, dict(update))

    def _build_update(self, filter: dict[str, Any], update: dict[str, Any]) -> DatabaseAction:
        wanted = UpdateSpec(filter=filter, update=update)
        return lambda on, request: on.change_documents(request, self.database, COLLECTION, wanted)

    # Attempts ---------------------------------------------------------------------------------------

    def _send(self, act: DatabaseAction, key: Idempotency | None = None) -> Awaitable[ClientResult]:
        """Send a request with retries. Each attempt has its own deadline."""
        return self._call_with_retries(lambda process: act(process.database, self._build_request(process, key)))

    async def _read_or_fail(self, invoked: HistoryEvent, ask: ProcessCall) -> Any:
        """Run a read with retries, and return its result. If there is none, record the failure and return None."""
        answer = await self._call_with_retries(ask)
        if not answer.is_ok:
            self._record_completion(invoked, "fail", None, error=error_code_of(answer))
        return answer.value

    async def _call_with_retries(self, ask: ProcessCall) -> ClientResult:
        """Try one node after another until one gives a definite response, or the attempts run out."""
        may_have_happened = False
        last: RaftdocError | None = None
        for attempt in range(self._plan.attempts_max):
            if attempt:
                self._world.increment_counter("retries")
                await asyncio.sleep(self._random.randrange(2, 100) * MS / NS_PER_S)
            node = self._choose_node()
            try:
                async with asyncio.timeout(self._plan.timeout_ns / NS_PER_S):
                    value = await self._world.gateway.call(node, ask)
            except TimeoutError:
                self._world.increment_counter("error_timeout")
                may_have_happened = True
            except SimulatedConnectionLost:
                self._world.increment_counter("error_lost")
                may_have_happened = True
            except SimulatedConnectionRefused:
                self._world.increment_counter("error_refused")
            except RaftdocError as error:
                self._world.increment_counter(f"error_{error.code}")
                if type(error) is RaftdocError:
                    raise WrongResponse(f"a bug in a request, on another node: {error.detail}") from None
                last = error
                if is_data_error(error):
                    return ClientResult(None, error, is_decided=True, may_have_happened=True)
                may_have_happened = may_have_happened or error.outcome != "not_applied"
            else:
                self._node = node
                return ClientResult(value, None, is_decided=True, may_have_happened=True)
            self._node = None
        return ClientResult(None, last, is_decided=False, may_have_happened=may_have_happened)

    def _choose_node(self) -> NodeId:
        if self._node is not None and self._random.random() < 0.6:
            return self._node
        return self._random.choice(self._world.addresses())

    def _build_request(self, process: SimulatedProcess, idempotency: Idempotency | None) -> Request:
        return process.new_request(self._plan.deadline_ms)._replace(idempotency=idempotency)

    def _new_idempotency_key(self, what: str) -> Idempotency:
        """Return a UUIDv7 with the current time, and the fingerprint of its request."""
        time_ms = WALL_START_MS + self._world.loop.now_ns // NS_PER_MS
        key = make_time_based_uuid(time_ms, self._random.getrandbits(UUID_PAYLOAD_BITS))
        self.idempotency_keys.add(key)
        return Idempotency(key, blake2b(what.encode(), digest_size=16).digest())

    def _new_unique_number(self) -> int:
        """Return a number that no client has used."""
        self._made += 1
        return self._made * PROCESS_NUMBER_STRIDE + self._number

    def _build_body(self, key: str, value: int) -> bytes:
        sizes = self._plan.paddings_bytes
        padding = b"x" * (self._random.choice(sizes) if sizes else self._plan.padding_bytes)
        return b'{"_id":"%s","v":%d,"padding":"%s"}' % (key.encode(), value, padding)

    # History ----------------------------------------------------------------------------------------

    def _record_invocation(self, f: str, key: str, value: Any, *, id: str | None = None) -> HistoryEvent:
        self._world.trace_event("request", f"c{self._number}", "", f"{f} {key} {value}")
        return self._world.recorder.invoke(self._world.loop.now_ns, self._process, f, key, value, id=id)

    def _record_completion(self, invoked: HistoryEvent, type_: Any, value: Any, **fields: Any) -> None:
        self._world.trace_event("answer", f"c{self._number}", "", f"{invoked.f} {invoked.key} {type_} {value}")
        self._world.recorder.complete(invoked, self._world.loop.now_ns, type_, value, **fields)
        self._world.increment_counter(f"{type_}_{invoked.f}")
        if type_ == "info":
            self._process += PROCESS_NUMBER_STRIDE
            self._seen.pop(str(invoked.key), None)


def is_data_error(error: RaftdocError) -> bool:
    """Return whether an error describes the state of the data, and not a problem with the cluster."""
    if isinstance(error, NotFound):
        return error.what in ("document", "collection")
    return error.code in ("precondition_failed", "duplicate_key", "transaction_conflict")


def build_increment(collection: str, id: str, amount: int, *, upsert: bool) -> TransactionWrite:
    return build_update(collection, id, {"$inc": {"v": amount}}, upsert=upsert)


def build_update(collection: str, id: str, update: JsonValue, *, upsert: bool) -> TransactionWrite:
    change = update_steps.encode_change(ChangeKind.UPDATE, update)
    base = orjson.dumps({"_id": id}) if upsert else None
    return TransactionWrite(collection, BulkItem(id, update_steps.update_step(id_key(id), base=base), change, 0))


def put_document(
    database: str, collection: str, id: DocumentId, body: bytes, on: Database, request: Request
) -> Awaitable[Outcome]:
    return on.put_document(request, database, collection, id, body, if_match=None, if_none_match=False)


def patch_document(
    database: str, collection: str, id: DocumentId, update: JsonValue, on: Database, request: Request
) -> Awaitable[Outcome]:
    return on.patch_document(
        request, database, collection, id, kind=ChangeKind.UPDATE, body=update, if_match=None, bytes_max=MIB
    )


async def aggregate(database: str, collection: str, pipeline: list[Any], on: Database, request: Request) -> list[Any]:
    work = PreparedRead.from_request(parse_aggregate({"pipeline": pipeline}), make_aggregate_work)
    return [*map(orjson.loads, (await on.run_query(request, database, collection, work, max_time_ms=None)).documents)]


async def find(database: str, collection: str, body: dict[str, Any], on: Database, request: Request) -> list[bytes]:
    work = PreparedRead.from_request(parse_find(body), make_find_work)
    return (await on.run_query(request, database, collection, work, max_time_ms=None)).documents


def _history_error_code(error: RaftdocError) -> str:
    return "document_not_found" if isinstance(error, NotFound) else error.code


def error_code_of(answer: ClientResult) -> str:
    return "no_answer" if answer.error is None else answer.error.code


async def check_total_balance(process: SimulatedProcess, request: Request) -> None:
    """Read all accounts in one query, on any node.

    Raises:
        WrongResponse: the sum is not zero, so only part of a transfer was applied or seen.
    """
    accounts = [*map(orjson.loads, await find(DATABASE, BANK_COLLECTION, {"filter": {}}, process.database, request))]
    if sum(account["v"] for account in accounts):
        raise WrongResponse(f"I13: on {process.id} at {request.report.indexes} transfers have made money: {accounts}")


async def check_index_matches_scan(process: SimulatedProcess, request: Request, least: int) -> bool:
    """Compare an index query with a full scan. Return False if the two did not read the same state.

    Raises:
        WrongResponse: they read the same state, but their results differ.
    """
    by_index = {"filter": {"v": {"$gte": least}}, "hint": INDEX_NAME, "limit": 1000}
    indexed = sorted(await find(DATABASE, COLLECTION, by_index, process.database, request))
    seen_by_index = request.report.indexes
    everything = await find(DATABASE, COLLECTION, {"filter": {}, "limit": 1000}, process.database, request)
    if seen_by_index != request.report.indexes:
        return False
    scanned = sorted(body for body in everything if orjson.loads(body)["v"] >= least)
    if indexed != scanned:
        raise WrongResponse(
            f"I5: on {process.id} at {request.report.indexes} the index says {indexed}, a scan says {scanned}"
        )
    return True
