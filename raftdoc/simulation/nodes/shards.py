"""Clients of a sharded database. Their documents are spread over the shards, with the usual guarantees."""

from __future__ import annotations

from functools import partial
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.database.store import get_document_or_none
from raftdoc.document import JsonValue, id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.errors import suppress_missing
from raftdoc.ids import GroupId, Index, NodeId, Term
from raftdoc.routing.requests import Consistency, Request
from raftdoc.simulation.checkers.list_append import QUERY
from raftdoc.simulation.history import RaftPosition
from raftdoc.simulation.nodes.clients import (
    COLLECTION,
    READ_OPERATION_NAMES,
    Client,
    WrongResponse,
    aggregate,
    error_code_of,
    find,
    put_document,
)
from raftdoc.simulation.nodes.gateway import DatabaseAction
from raftdoc.simulation.nodes.lists import LISTS_COLLECTION as LISTS_NAME
from raftdoc.simulation.nodes.lists import ListClient
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.statemachine.outcome import Idempotency

SHARDED_DATABASE: Final = "wide"
SHARD_COUNT: Final = 3
KEYS: Final = tuple(f"p{number}" for number in range(4))
LIST_KEYS: Final = tuple(f"list{number}" for number in range(5))
PRIMARY_SHARD_COLLECTION: Final = "lists_at_home"
"""The `whole` collection that holds the first list, so that it is stored in the primary shard."""
SNAPSHOT_READ_PROBABILITY: Final = 0.3
"""The fraction of a list client's operations that read all lists."""
DEFAULT_QUERY_PROBABILITY: Final = 0.6
"""The fraction of the reads of all lists that use the default consistency instead of a strict snapshot."""
PRIVATE_HISTORY_KEY: Final = "own"
"""The history key of all operations on a client's private collections."""
DISTRIBUTION_OPTIONS: Final[tuple[dict[str, Any], ...]] = ({}, {"near": "/"}, {"whole": True})
"""The collection options that determine how documents are distributed."""


class ShardQueryResult(NamedTuple):
    """The result of a query."""

    values: dict[str, int]
    """The values, by document id."""
    indexes: tuple[tuple[GroupId, Index], ...]
    """The log index of each shard that the result comes from. Empty if the collection does not exist."""
    node: NodeId


class ShardedClientBase(Client):
    """A client that first creates the sharded database."""

    database = SHARDED_DATABASE
    _has_database = False

    async def _ensure_created(self) -> bool:
        if not self._has_database:
            options: dict[str, object] = {"parts": SHARD_COUNT}
            answer = await self._send(lambda on, request: on.create_database(request, self.database, options))
            self._has_database = answer.is_ok
        return self._has_database

    def _build_request(self, process: SimulatedProcess, idempotency: Idempotency | None) -> Request:
        """Return a request. Every second client marks its idempotency keys as fresh, which saves a registration."""
        return super()._build_request(process, idempotency)._replace(is_key_fresh=self._number % 2 == 0)


class ShardClient(ShardedClientBase):
    _lost_count = 0

    async def _run_operation(self) -> None:
        """Read or write a document, or create and drop a collection in all shards."""
        if not await self._ensure_created():
            return
        chance, key = self._random.random(), self._random.choice(KEYS)
        if chance < 0.3:
            await self.read(key, self._random.choice(self._plan.levels))
        elif chance < 0.4:
            await self._read_by_query(key)
        elif chance < 0.9:
            await self._write(key)
        else:
            await self._run_collection_lifecycle()

    async def _read_by_query(self, key: str) -> None:
        """Read a document through a query for all documents. Each shard's part is as linearizable as a read by id."""
        invoked = self._record_invocation(READ_OPERATION_NAMES["linearizable"], key, None)
        answer = await self._call_with_retries(partial(self._run_query, COLLECTION, {}))
        if not answer.is_ok or not answer.value.indexes:
            self._record_completion(invoked, "fail", None, error=error_code_of(answer))
            return
        self._world.increment_counter("reads_by_query")
        # The groups of the shards are numbered in the order of the shards.
        group, index = answer.value.indexes[shard_of(hash_of(id_key(key)), SHARD_COUNT)]
        self._record_seen_index(group, index)
        position = RaftPosition(group, index, Term(0), answer.value.node)
        self._record_completion(invoked, "ok", answer.value.values.get(key), raft=position)

    async def _run_query(self, name: str, filter: JsonValue, process: SimulatedProcess) -> ShardQueryResult:
        """Run a query and return its result.

        Raises:
            WrongResponse: a document is returned twice, or out of order.
        """
        request = self._build_request(process, None)
        found = None
        with suppress_missing("collection"):
            found = await find(self.database, name, {"filter": filter}, process.database, request)
        if found is None:
            return ShardQueryResult({}, (), process.id)
        documents = [*map(orjson.loads, found)]
        ids = [document["_id"] for document in documents]
        if ids != sorted(set(ids)):
            raise WrongResponse(
                f"I13: on {process.id} at {request.report.indexes} a query over all shards has found {ids}"
            )
        return ShardQueryResult(
            {document["_id"]: document["v"] for document in documents}, request.report.indexes, process.id
        )

    async def _run_collection_lifecycle(self) -> None:
        """Create a private collection with random options, write and read two documents, drop it and read again.

        Each step goes to any node, which may still know an earlier incarnation of the collection. After a step with an
        unknown outcome, which may still take effect, the next collection gets a different name.

        Raises:
            WrongResponse: a document is missing, or still exists after the drop.
        """
        name, ids = f"own{self._number}-{self._lost_count}", ("a/1", "b/1")
        self._made += 1
        value, options = self._made, self._random.choice(DISTRIBUTION_OPTIONS)
        self._lost_count += 1
        if not await self._run_idempotent_write(
            f"create {name}", lambda d, r: d.create_collection(r, self.database, name, options)
        ):
            return
        for id in ids:
            body = orjson.dumps({"_id": id, "v": value})
            put = partial(put_document, self.database, name, id, body)
            if not await self._run_idempotent_write(f"put {name} {id}", put):
                return
        for id in ids:
            await self._expect_value(name, id, value)
        filters: list[JsonValue] = [{}, {"_id": {"$in": [*ids]}}]
        answer = await self._call_with_retries(partial(self._run_query, name, self._random.choice(filters)))
        if answer.is_ok and answer.value.values != dict.fromkeys(ids, value):
            raise WrongResponse(
                f"I13: a query over {name} has found {answer.value.values}, and must find {ids} with {value}"
            )
        is_dropped = await self._run_idempotent_write(
            f"drop {name}", lambda d, r: d.drop_collection(r, self.database, name)
        )
        if is_dropped is None:
            return
        if is_dropped:
            self._lost_count -= 1
            self._world.increment_counter("collections_lived")
        for id in ids:
            await self._expect_value(name, id, None if is_dropped else value)

    async def _run_idempotent_write(self, what: str, act: DatabaseAction) -> bool | None:
        """Run a write under one idempotency key. Return whether it succeeded, or None if the outcome is unknown."""
        idempotency = self._new_idempotency_key(f"{what} {self._made}")
        invoked = self._record_invocation("own", PRIVATE_HISTORY_KEY, what, id=idempotency.key)
        answer = await self._send(act, idempotency)
        is_done = answer.is_ok
        self._record_completion(invoked, "ok" if is_done else "info" if answer.may_have_happened else "fail", None)
        return None if not is_done and answer.may_have_happened else is_done

    async def _expect_value(self, name: str, id: str, value: int | None) -> None:
        answer = await self._send(lambda on, request: get_document_or_none(on, request, self.database, name, id))
        found = answer.value and orjson.loads(answer.value.body)["v"]
        if answer.is_ok and found != value:
            raise WrongResponse(f"I13: {id} of {name} is {found}, and must be {value}")

    async def read_all(self) -> bool:
        """Read the final value of every key. Return whether all reads succeeded."""
        return not self._has_database or all([await self.read(key, "linearizable") for key in KEYS])


class ShardedListClient(ShardedClientBase, ListClient):
    """A client whose transactions span several groups. It also reads all lists in a consistent snapshot."""

    lists = LIST_KEYS
    _has_collection = False

    def _collection_of(self, key: str) -> str:
        return PRIMARY_SHARD_COLLECTION if key == LIST_KEYS[0] else LISTS_NAME

    async def _ensure_created(self) -> bool:
        if not self._has_collection and await super()._ensure_created():
            answer = await self._send(
                lambda on, request: on.create_collection(
                    request, self.database, PRIMARY_SHARD_COLLECTION, {"whole": True}
                )
            )
            self._has_collection = answer.is_ok
        return self._has_collection

    async def _run_operation(self) -> None:
        if not await self._ensure_created():
            return
        if self._random.random() < SNAPSHOT_READ_PROBABILITY:
            await self._read_all_lists()
        else:
            await super()._run_operation()

    async def _read_all_lists(self) -> None:
        """Read all lists with one query. A query with a strict snapshot is recorded as a read-only transaction."""
        # If the cluster has nodes of an older release, always request a strict snapshot. Until the cluster is upgraded,
        # a query with the default consistency does not read all shards from one snapshot.
        may_be_default = not self._plan.old_count
        f = QUERY if may_be_default and self._random.random() < DEFAULT_QUERY_PROBABILITY else "txn"
        invoked = self._record_invocation(f, LISTS_NAME, [["r", key, None] for key in self.lists])
        lists = await self._read_or_fail(
            invoked, partial(self._query_lists, "linearizable" if f == QUERY else "snapshot")
        )
        if lists is not None:
            self._world.increment_counter("default_queries" if f == QUERY else "snapshots_read")
            self._record_completion(invoked, "ok", [["r", key, lists.get(key, [])] for key in self.lists])

    async def _query_lists(self, consistency: Consistency, process: SimulatedProcess) -> dict[str, list[int]]:
        request = self._build_request(process, None)._replace(consistency=consistency)
        pipeline = [{"$unionWith": LISTS_NAME}]
        documents = await aggregate(self.database, PRIMARY_SHARD_COLLECTION, pipeline, process.database, request)
        return {document["_id"]: document["values"] for document in documents}
