"""Shard keys in the database that `splits` reshards. See `checkers.shard_keys`."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final

import orjson

from raftdoc.database.database import Database
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.store import get_document_or_none
from raftdoc.document import id_key
from raftdoc.errors import OutcomeUnknown
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.simulation.checkers.shard_keys import (
    DELETE,
    INSERT,
    KEYED_OPTIONS,
    READ,
    KeyedOperation,
    draw_keyed_operation,
)
from raftdoc.simulation.nodes.clients import COLLECTION, build_update, error_code_of, find
from raftdoc.simulation.nodes.plan import MS
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.simulation.nodes.split_features import SESSIONS_COLLECTION, SplitUniqueClient
from raftdoc.simulation.nodes.splits import SplitClient
from raftdoc.simulation.nodes.swaps import SHARED_NAME, TRANSIENT_CODES, DatabaseSetupClient
from raftdoc.simulation.nodes.unique import CONTESTED_VALUES, UNIQUE_COLLECTION, UNIQUE_INDEX
from raftdoc.statemachine.documents.update_steps import BulkMode, delete_step, insert_step
from raftdoc.statemachine.outcome import OK, Idempotency

KEYED_COLLECTION: Final = "keyed"
ID_PERIOD_NS: Final = 300 * MS
"""How often a new id comes into use. Each gets about ten operations."""


class ShardKeyOperator(DatabaseSetupClient):
    """Gives the collections of all clients a shard key: one at its creation or later, and the others while in use."""

    async def create_databases(self) -> None:
        options = self._random.choice((KEYED_OPTIONS, {}))
        for name, its in ((KEYED_COLLECTION, options), (UNIQUE_COLLECTION, KEYED_OPTIONS)):
            await self._retry_until_decided(
                partial(Database.create_collection, database=SHARED_NAME, name=name, options=its)
            )

    async def read_final_state(self) -> None:
        """Read nothing: the clients of each collection check it."""

    async def run(self) -> None:
        for name in (KEYED_COLLECTION, COLLECTION, SESSIONS_COLLECTION):
            await asyncio.sleep(self._random.random())
            await self._retry_until_decided(
                partial(Database.set_collection_options, database=SHARED_NAME, name=name, changes=KEYED_OPTIONS)
            )


class LocalUniqueClient(SplitUniqueClient):
    """Competes for values of a unique index that includes the shard key.

    Each value determines the tenant, so changing the value can move a document to another shard.
    """

    index = UNIQUE_INDEX | {"fields": {"tenant": 1, "v": 1}}

    def _choose_tenant(self, id: str, value: int | str) -> object:
        return value if isinstance(value, int) else int(value[-1]) % len(CONTESTED_VALUES)


class KeyedClient(SplitClient):
    """Names documents by id or by value, through each kind of request."""

    async def _run_operation(self) -> None:
        random = self._random
        wanted = draw_keyed_operation(random, self._world.loop.now_ns // ID_PERIOD_NS, self._new_unique_number())
        way = random.choice(("id", "filter", "range", "multi", "transaction", "bulk"))
        key = None if wanted.f == READ else self._new_idempotency_key(repr(wanted))
        invoked = self._record_invocation(wanted.f, wanted.id, [wanted.tenant, wanted.mark])
        act = partial(self._perform, wanted, way, key)
        answer = await (self._call_with_retries(act) if key is None else self._write_once(act))
        if answer.is_decided:
            self._record_completion(invoked, "ok", answer.is_ok and answer.value)
        else:
            self._record_completion(
                invoked, "info" if answer.may_have_happened else "fail", None, error=error_code_of(answer)
            )

    def _build_request(self, process: SimulatedProcess, idempotency: Idempotency | None) -> Request:
        return super()._build_request(process, idempotency)._replace(is_key_fresh=self._number % 3 > 0)

    async def _perform(
        self, wanted: KeyedOperation, way: str, key: Idempotency | None, process: SimulatedProcess
    ) -> Any:
        on, target = process.database, (self._build_request(process, key), SHARED_NAME, KEYED_COLLECTION)
        # A range does not name its id, so the document has to be searched for.
        filter = wanted.filter | ({"_id": {"$gte": wanted.id, "$lte": wanted.id}} if way in ("range", "multi") else {})
        if wanted.f == READ:
            if wanted.tenant is None and way not in ("filter", "range"):
                stored = await get_document_or_none(on, *target, wanted.id)
                bodies = [] if stored is None else [stored.body]
            else:
                bodies = await find(SHARED_NAME, KEYED_COLLECTION, {"filter": filter}, on, target[0])
            return [[each["tenant"], each["marks"]] for each in map(orjson.loads, bodies)]
        if wanted.f != INSERT and (wanted.tenant is not None or way in ("filter", "range", "multi")):
            update: Any = wanted.update
            spec = UpdateSpec(filter=filter, update=update, is_delete=update is None, multi=way == "multi")
            return bool((await on.change_documents(*target, spec)).matched)
        if way == "id" and wanted.f == INSERT:
            await on.create_document(*target, wanted.id, orjson.dumps(wanted.document))
        elif way == "id" and wanted.f == DELETE:
            await on.delete_document(*target, wanted.id, if_match=None)
        elif way == "bulk":
            done = await on.write_bulk(*target, [_build_item(wanted)], mode=BulkMode.UNORDERED, bytes_max=MIB)
            if (code := done.results[0].code) in TRANSIENT_CODES | {OutcomeUnknown.code}:
                raise OutcomeUnknown(code)
            return code == OK
        else:
            writes = [TransactionWrite(KEYED_COLLECTION, _build_item(wanted))]
            await on.commit_transaction(target[0], SHARED_NAME, [], writes, bytes_max=MIB)
        return True


def _build_item(wanted: KeyedOperation) -> BulkItem:
    if wanted.update is not None:
        return build_update(KEYED_COLLECTION, wanted.id, wanted.update, upsert=False).item
    is_insert = wanted.f == INSERT
    step = insert_step(wanted.id, orjson.dumps(wanted.document)) if is_insert else delete_step(id_key(wanted.id))
    return BulkItem(wanted.id, step, None, 0)
