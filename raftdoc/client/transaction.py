"""Optimistic transactions: a function reads and writes, and its writes are committed atomically.

    async def buy(txn):
        ink = await txn["stock"].get("ink")
        if ink["qty"] < 3:
            raise SoldOut
        txn["stock"].update_one({"_id": "ink"}, {"$inc": {"qty": -3}})
        return txn["orders"].insert_one({"customer": "ada", "sku": "ink"})

    order_id = await shop.transaction(buy)

The server holds no state and no locks during the first run. The client records each read as a check, and buffers the
writes. Buffered writes are sent with each later read that can depend on them, so that the read sees them as if they
were applied. The commit is one request that contains the checks and the writes. If a check fails, the server queues
the transaction, and responds when the function can run again. If the commit's response is lost, the same request is
resent with the same idempotency key, without running the function again.

A run that only reads needs no commit: see `transaction_snapshot`. Under snapshot isolation, all reads use
the snapshot of its start, and the commit checks only the written documents.
"""

from __future__ import annotations

import asyncio
import base64
import math
import re
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from functools import reduce
from inspect import CORO_CLOSED, getcoroutinestate
from io import IOBase
from operator import getitem
from random import Random
from typing import Any, Final, Literal, TypeAlias, get_args, overload
from uuid import UUID

import orjson

from raftdoc.client.backoff import retry_delay_s
from raftdoc.client.call import build_path, derive_transaction_run_key, outcome_path
from raftdoc.client.caller import RequestSender
from raftdoc.client.errors import (
    InvalidRequest,
    InvalidUse,
    OutcomeUnknown,
    RaftdocError,
    TransactionConflict,
    missing_is_answer,
)
from raftdoc.client.exchange import KEY_REUSED
from raftdoc.client.model_types import is_model
from raftdoc.client.models import from_stored_value, to_stored_value
from raftdoc.client.options import CallOptions
from raftdoc.client.transaction_collection import AsyncTransactionCollection
from raftdoc.client.transaction_reads import error_pointers
from raftdoc.client.transaction_run import JsonObject, TransactionRun
from raftdoc.client.transaction_snapshot import RunSnapshot
from raftdoc.client.typed import decode_typed
from raftdoc.client.uuids import StoredIds
from raftdoc.client.values import Document, DocumentT, decode, encode, read_documents

Isolation: TypeAlias = Literal["serializable", "snapshot"]
SINCE_POINTER: Final = re.compile(r"/checks/\d+/since")
RETURN_VALUE_FIELD: Final = "returned"
"""The field under which the cluster stores the function's result for a caller's key. No other request uses it."""
TYPES_FIELD: Final = "types"
_SCALARS: Final[dict[str, tuple[Any, Callable[[Any], str], Callable[[str], Any]]]] = {
    "datetime": (datetime, datetime.isoformat, datetime.fromisoformat),
    "date": (date, date.isoformat, date.fromisoformat),
    "decimal": (Decimal, Decimal.__str__, Decimal),
    "uuid": (UUID, str, UUID),
    "float": (float, float.__repr__, float),
    "bytes": (bytes | bytearray, lambda data: base64.b64encode(data).decode(), base64.b64decode),
}
"""For each stored name: the type, and its conversions to and from a string. A datetime is a date, so it is first."""


def _is_database_replaced_error(error: RaftdocError) -> bool:
    """Return whether a commit was rejected because the database that was read has been replaced under its name."""
    return isinstance(error, InvalidRequest) and any(map(SINCE_POINTER.fullmatch, error_pointers(error)))


class AsyncTransaction:
    """The argument of the function that `AsyncDatabase.transaction` runs. `txn["orders"]` is a collection."""

    def __init__(self, run: TransactionRun, ids: dict[str, StoredIds] | None = None) -> None:
        self.run = run
        self._ids = {} if ids is None else ids

    @overload
    def collection(self, name: str) -> AsyncTransactionCollection[Document]: ...
    @overload
    def collection(self, name: str, kind: type[DocumentT]) -> AsyncTransactionCollection[DocumentT]: ...
    def collection(self, name: str, kind: type[Any] | None = None) -> AsyncTransactionCollection[Any]:
        """Return a collection whose reads and writes belong to this transaction.

        `kind` is as in `AsyncDatabase.collection`.
        """
        ids = self._ids.setdefault(name, StoredIds(self.run.caller, self.run.database, name))
        return AsyncTransactionCollection(self.run, name, ids, kind)

    def __getitem__(self, name: str) -> AsyncTransactionCollection[Document]:
        return self.collection(name)


CONFLICT_DOUBLINGS_MAX: Final = 2
"""The maximum number of times that the backoff after a conflict doubles."""
RUN_S_MIN: Final = 0.02
"""With less time left than this, a conflict is reported, because another run would probably time out."""
RELEASE_TIMEOUT_S: Final = 0.5
"""Releasing a turn is only a courtesy, because the turn also expires by itself."""
LAZY_TYPES: Final = (Coroutine, asyncio.Future, Iterator, AsyncGenerator)
"""The types of values that can run code later. Any iterator may wrap a generator, as `zip` does."""


class TransactionAttempts:
    """The retry state of one transaction: successive runs of its function under one deadline.

    If the caller gave an idempotency key, each run derives its own key from it. So each run is decided only once, even
    if two programs send it. The next run begins only after the previous one was rejected. A program that restarts with
    the same key therefore applies nothing twice.
    """

    def __init__(self, caller: RequestSender, database: str, options: CallOptions, isolation: Isolation) -> None:
        if isolation not in get_args(Isolation):
            raise InvalidUse(f"isolation must be 'serializable' or 'snapshot', not {isolation!r}")
        self._isolation = isolation
        self._caller = caller
        self._database = database
        # Safety: never read stale data, because a run that reads once and then returns or raises is not checked by a
        # commit.
        self._options = options.never_stale()
        self._random = Random()
        self._deadline_s: float | None = None
        self._last_snapshot: RunSnapshot | None = None
        self._ids: dict[str, StoredIds] = {}
        """By collection. They outlast a run, so that the next one does not repeat a wrong guess."""
        self._count = 0
        self._run_count = 0
        """The number of runs under the caller's key that are known to have been rejected."""
        self._reused: tuple[str, RaftdocError] | None = None
        """The key of the last run that was rejected because the key had already been used, and that error."""
        self._turn = ""
        """The ticket of the turn that the cluster has given the next run, if any."""
        self.answer: Any = None
        """The function's result, if an earlier call committed the transaction."""

    async def begin(self) -> AsyncTransaction | None:
        """Return the transaction for the next run, or None if an earlier call with this key committed: see `answer`."""
        if self._deadline_s is None:
            self._deadline_s = asyncio.get_running_loop().time() + self._options.timeout_s
        run = TransactionRun(
            self._caller,
            self._database,
            self._options,
            self._deadline_s,
            self._last_snapshot,
            has_turn=bool(self._turn),
        )
        self._last_snapshot = run.read_snapshot
        if self._options.idempotency_key is not None:
            if await self._has_committed(run):
                return None
            run.cluster = self._caller.identify_cluster()
        if self._reused is not None and self._reused[0] == self._next_run_key():
            # Another user used this key, so the cluster hides its outcome. The next run would be rejected too.
            raise self._reused[1]
        if self._isolation == "snapshot":
            run.snapshot = await run.take_snapshot()
        return AsyncTransaction(run, self._ids)

    async def commit(self, transaction: AsyncTransaction, answer: object) -> bool:
        """Commit a run. Return False if something that it read has changed, and the next run may begin.

        `answer` is the function's return value.

        Raises:
            TransactionConflict: something has changed, and there is no time for another run.
            InvalidUse: `answer` is lazy (such as a coroutine), or must be stored under a key and cannot be replayed.
            RaftdocError: a write was rejected, or the outcome of the commit is unknown.
        """
        run, is_named = transaction.run, self._options.idempotency_key is not None
        run.is_over = True
        _reject_lazy_result(answer)
        for name, call in run.reading_writes:
            if getcoroutinestate(call) != CORO_CLOSED:
                raise InvalidUse(f"{name} reads before it writes, so it must be awaited. Nothing was written")
        if await self._has_wrong_id():
            return False
        if run.refusal is not None:
            # Safety: don't commit. The read might succeed by now, and no check covers how the function handled the
            # error.
            if await self.has_stale_reads(transaction):
                return False
            raise run.refusal
        # With a caller's key, the result of a run without writes is stored too, if the run read anything.
        if not run.writes and (not run.checks if is_named else run.moment_count < 2 or run.has_read_one_state):
            await self._release_turn()
            return True
        await run.wait_for_earlier_runs()
        await run.check_classes()
        options, kept = run.next_call_options(), None
        if is_named:
            kept = pack_result(answer, options)
            options = options.changed({"idempotency_key": self._next_run_key()})
        turn, self._turn = self._turn, ""
        try:
            await commit(
                self._caller,
                self._database,
                options,
                run.writes,
                run.all_checks(),
                answer=kept,
                turn=turn,
                headers=run.preferences,
            )
        except TransactionConflict as conflict:
            self._run_count += 1
            self._turn = (conflict.problem or {}).get("turn", "")
            await self._back_off(conflict)
            return False
        except (InvalidRequest, OutcomeUnknown) as error:
            if _is_database_replaced_error(error):
                await self._back_off(error)
                return False
            # After a lost response, KEY_REUSED surfaces as OutcomeUnknown. The next `begin` looks up what the key did.
            if (error.problem or {}).get("code") != KEY_REUSED or not is_named:
                raise
            # A concurrent call with the same key committed a different run first.
            self._reused = self._next_run_key(), error
            return False
        return True

    async def has_stale_reads(self, transaction: AsyncTransaction) -> bool:
        """After the function raised, return whether to run it again because data that it read has changed.

        Its reads may then have been inconsistent with each other, which could explain the exception. A single read is
        always consistent.

        Also return True if another call with the same key has committed meanwhile, because this run may have seen those
        writes.

        Raises:
            TransactionConflict: the run should be repeated, but there is no time left.
        """
        run = transaction.run
        run.is_over = True
        await self._release_turn()
        try:
            if await self._has_wrong_id():
                return True
            has_read = run.moment_count or run.snapshot is not None
            if self._options.idempotency_key is not None and has_read and await self._has_committed(run):
                return True
            if run.refusal is not None and run.refusal.code == "compacted":
                # The run's snapshot has been compacted away.
                await self._back_off(run.refusal)
                return True
            if run.is_cancelled or not run.checks or run.moment_count < 2 or run.has_read_one_state:
                return False
            options = run.next_call_options().changed({"idempotency_key": None})
            await commit(self._caller, self._database, options, [], run.all_checks(), headers=run.preferences)
        except TransactionConflict as conflict:
            await self._back_off(conflict)
            return True
        except RaftdocError as error:
            if (code := (error.problem or {}).get("code")) == "transaction_conflict":
                # The response to an earlier attempt was lost. That attempt had no writes either, so its outcome is
                # irrelevant.
                detail = "what the function has read has changed; nothing was done"
                await self._back_off(TransactionConflict(detail, code=code, status=error.status, problem=error.problem))
                return True
            if _is_database_replaced_error(error):
                await self._back_off(error)
                return True
            # The reads could not be validated, so let the function's exception propagate.
            return False
        return False

    async def _has_wrong_id(self) -> bool:
        """Return whether the run has buffered a write under a UUID whose document has the other form of that id."""
        return bool([name for name, ids in [*self._ids.items()] if await ids.has_wrong_guess(self._options)])

    async def _release_turn(self) -> None:
        """Give up the turn of a transaction that ends without a commit, so that the next one need not wait."""
        turn, self._turn = self._turn, ""
        if turn:
            options = self._options.changed({"idempotency_key": None}).with_time_left(RELEASE_TIMEOUT_S)
            with suppress(RaftdocError):
                await commit(self._caller, self._database, options, [], [], turn=turn)

    async def _back_off(self, conflict: RaftdocError) -> None:
        """Sleep before the next run, or raise `conflict` if there is no time left for one.

        A run that has its turn starts immediately. Any other backoff is kept short, because a conflict does not mean
        that the cluster is overloaded, and long waits would starve a transaction that keeps losing to others.
        """
        assert self._deadline_s is not None
        delay_s = 0 if self._turn else retry_delay_s(min(self._count, CONFLICT_DOUBLINGS_MAX), conflict, self._random)
        if asyncio.get_running_loop().time() + max(delay_s, RUN_S_MIN) >= self._deadline_s:
            raise conflict
        self._count += 1
        await asyncio.sleep(delay_s)

    def _next_run_key(self) -> str:
        """Return the idempotency key of the next run."""
        key = self._options.idempotency_key
        assert key is not None
        return derive_transaction_run_key(key, self._run_count)

    async def _fetch_run_outcome(self, run: TransactionRun, number: int) -> JsonObject:
        """Return the recorded outcome of run `number`, or an empty dict if the database has no record."""
        key = self._options.idempotency_key
        assert key is not None
        path = outcome_path(derive_transaction_run_key(key, number), self._database)
        with missing_is_answer("request_not_found"):
            options = run.next_call_options()
            response = await self._caller.call("GET", path, options, database=self._database, has_turn=run.has_turn)
            return response.json_object()
        return {}

    async def _has_committed(self, run: TransactionRun) -> bool:
        """Return whether an earlier run committed. If not, advance `_run_count` past the rejected runs.

        Raises:
            InvalidRequest: the key belongs to another request, such as a `put`.
        """
        has_skipped = self._run_count > 0
        # Safety: check the current run first, because the first run's key expires before the key of a later, committed
        # run.
        if await self._skip_rejected_runs(run):
            return True
        # Safety: if the first run's record is gone (a new database with this name), start over. A later call would stop
        # looking at the first missing record.
        if has_skipped and (await self._fetch_run_outcome(run, 0)).get("outcome") != "not_applied":
            self._run_count = 0
            return await self._skip_rejected_runs(run)
        return False

    async def _skip_rejected_runs(self, run: TransactionRun) -> bool:
        """Skip past the rejected runs, and return whether the next run is recorded as committed."""
        while True:
            record = await self._fetch_run_outcome(run, self._run_count)
            if not record:
                return False
            if record["outcome"] == "applied":
                kept = record["answer"]
                if not isinstance(kept, dict) or RETURN_VALUE_FIELD not in kept:
                    raise InvalidRequest(
                        f"the idempotency key {self._next_run_key()!r} was used before, for another request: "
                        "that one was done. If the key is from an error of this transaction, do not repeat it; "
                        "else give the transaction a key of its own",
                        code=KEY_REUSED,
                        idempotency_key=self._next_run_key(),
                    )
                self.answer = unpack_result(kept, self._options)
                return True
            self._run_count += 1


def _reject_lazy_result(answer: object) -> None:
    """Reject a result that runs code later. Safety: that code could make writes, which would miss the commit."""
    members = answer.values() if isinstance(answer, dict) else answer if isinstance(answer, list | tuple) else [answer]
    kinds = {kind for kind in set(map(type, members)) if issubclass(kind, LAZY_TYPES) and not issubclass(kind, IOBase)}
    if not kinds:
        return
    for member in members:
        if isinstance(member, Coroutine):
            member.close()
    raise InvalidUse(
        f"the function of a transaction returned a value of type {min(kind.__name__ for kind in kinds)}, whose code "
        "may not have run yet. Nothing was written: await it, or make a list of it, before the function returns"
    )


async def commit(
    caller: RequestSender,
    database: str,
    options: CallOptions,
    writes: Sequence[Mapping[str, Any]],
    checks: Sequence[Mapping[str, Any]],
    *,
    answer: object = None,
    turn: str | None = None,
    headers: Sequence[tuple[str, str]] = (),
) -> list[JsonObject]:
    """Send a commit request in the format of the HTTP API, and return the result of each write.

    With a `turn`, which is empty in the first run, a conflict is reported when the next run has its turn.
    """
    members = {"checks": checks, "writes": writes} | ({} if answer is None else {"answer": answer})
    body = encode(members, typed=options.typed)
    path = build_path("dbs", database, "txn")
    prefer = [] if turn is None else [("Prefer", f"turn={turn}" if turn else "turn")]
    details = {"database": database, "body": body, "conditions": [*prefer, *headers], "has_turn": bool(turn)}
    done = await caller.call("POST", path, options, is_write=True, is_check_only=not writes, **details)
    results: list[JsonObject] = done.member("results", list)
    return read_documents(results, options)


def pack_result(result: object, options: CallOptions) -> dict[str, Any]:
    """Return the object to store for a result.

    The result is stored as JSON. If that loses types, a second field lists where they were. Earlier clients ignore it.

    Raises:
        InvalidUse: a replay could not return an equal value.
    """
    plain: dict[str, Any] = {RETURN_VALUE_FIELD: result}
    if _is_replayable(plain, options):
        return plain
    with_types = plain | {TYPES_FIELD: [*_iter_types(result, [RETURN_VALUE_FIELD])]}
    if _is_replayable(with_types, options):
        return with_types
    raise InvalidUse(
        f"the function of a transaction with an idempotency key returned {result!r:.60}, which a repeated call could "
        "not return. Nothing was written: return JSON values, tuples, dates, decimals, UUIDs, bytes, or valid objects "
        "of dataclasses or pydantic models that are defined at the top of a module"
    )


def unpack_result(stored: dict[str, Any], options: CallOptions) -> Any:
    """Return the result in the parsed JSON of a `pack_result`.

    Raises:
        InvalidUse: this program cannot rebuild an object in the result.
    """
    restored = decode(stored, options)
    for (*path, last), name, text in stored.get(TYPES_FIELD, ()):
        parent = reduce(getitem, path, restored)
        if name == "model":
            parent[last] = _rebuild_model(text, decode_typed(parent[last]))
        else:
            parent[last] = tuple(parent[last]) if name == "tuple" else _SCALARS[name][2](text)
    return restored[RETURN_VALUE_FIELD]


def _rebuild_model(class_name: str, members: Any) -> Any:
    module, _, name = class_name.partition(":")
    try:
        # Safety: the name comes from the database, so import nothing, and call nothing but a model class.
        kind = reduce(getattr, name.split("."), sys.modules[module])
        if not is_model(kind):
            raise TypeError("it is not a dataclass or a pydantic model")
        return from_stored_value(kind, members)
    except Exception as error:  # a validator or a `__post_init__` of the class can raise anything
        detail = f"the transaction has committed, but its result cannot be rebuilt as {class_name}: {error!r}"
        raise InvalidUse(detail, outcome="applied", problem={RETURN_VALUE_FIELD: members}) from error


def _is_replayable(packed: dict[str, Any], options: CallOptions) -> bool:
    result, stored = packed[RETURN_VALUE_FIELD], orjson.loads(encode(packed, typed=options.typed))
    try:
        replayed = unpack_result(stored, options)
        # NaN is not equal to itself, but has the same `repr`.
        return bool(replayed == result) or repr(replayed) == repr(result)
    except (InvalidUse, ValueError):
        # Comparing with a numpy array yields an array, which has no truth value.
        return False


def _iter_types(value: object, path: list[str | int]) -> Iterator[tuple[list[str | int], str, str]]:
    """Yield the path, type name and string of each value that JSON changes. A container comes after its parts."""
    if isinstance(value, dict | list | tuple):
        for key, member in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_types(member, [*path, key])
        if isinstance(value, tuple):
            yield path, "tuple", ""
    elif is_model(type(value)):
        yield from _iter_types(to_stored_value(value), path)
        yield path, "model", f"{type(value).__module__}:{type(value).__qualname__}"
    elif isinstance(value, float) and math.isfinite(value):
        return
    elif name := next((name for name, (kind, _, _) in _SCALARS.items() if isinstance(value, kind)), None):
        yield path, name, _SCALARS[name][1](value)
