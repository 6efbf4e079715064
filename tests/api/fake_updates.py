"""Changes in place, of the fake backend: the steps of MODIFY and WRITE_MANY over a dictionary of documents."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import orjson

from raftdoc.database.transactions.spec import TransactionCheck, TransactionWrite
from raftdoc.database.updates.plan import Found, Plan, UpdateSpec
from raftdoc.database.updates.results import Changed
from raftdoc.database.writes.bulk_writes import BulkItem, BulkResult
from raftdoc.document import DocumentId, JsonValue, id_key
from raftdoc.errors import (
    DuplicateKey,
    InvalidRequest,
    NotFound,
    PatchConflict,
    PreconditionFailed,
    RaftdocError,
    TransactionConflict,
)
from raftdoc.ids import Index
from raftdoc.query.filters.filter import parse_filter
from raftdoc.routing.outcomes import error_of
from raftdoc.routing.requests import Request
from raftdoc.statemachine.checks import Check, CheckKind
from raftdoc.statemachine.outcome import Outcome, StoredDocument
from raftdoc.statemachine.update_changes import Change
from raftdoc.statemachine.update_steps import (
    ChangeKind,
    EncodedChange,
    Flag,
    Mode,
    ReturnDocument,
    Step,
    StepKind,
    StepResult,
    change,
    creates_document,
    decode_results,
    encode_results,
    reason_of,
    update,
)

TIME_MS = 1_700_000_000_000


@dataclass
class Documents:
    """Those of one collection; `store` gives a document that is written its revision."""

    stored: dict[bytes, StoredDocument]
    store: Callable[[bytes, bytes], int]

    def attempt(self, step: Step, changes: Sequence[EncodedChange], bytes_max: int) -> StepResult:
        """Do a step; what refuses it becomes its result."""
        try:
            return self.do(step, changes, bytes_max)
        except NotFound:
            return StepResult("document_not_found")
        except (InvalidRequest, PatchConflict) as error:
            return StepResult(error.code, 0, 0, reason_of(error))
        except RaftdocError as error:
            return StepResult(error.code)

    def holds(self, check: Check) -> bool:
        kind, key, argument = check
        if kind == CheckKind.SINCE:
            return True
        stored = self.stored.get(key)
        if kind == CheckKind.REVISION:
            return bool((stored.revision if stored else 0) == argument)
        return stored is not None and parse_filter(orjson.loads(argument)).matches(orjson.loads(stored.body))

    def do(self, step: Step, changes: Sequence[EncodedChange], bytes_max: int) -> StepResult:
        kind, key = step[:2]
        old = self.stored.get(key)
        if kind == StepKind.INSERT:
            if old is not None:
                raise DuplicateKey("it exists")
            return StepResult("ok", Flag.CREATED, self.store(key, step[2]))
        if step[2] is not None and step[2] != (old.revision if old else 0):
            raise PreconditionFailed("it is at another revision")
        if kind in (StepKind.REPLACE, StepKind.UPDATED):
            return self._put(key, step[3] if old or creates_document(step) else None, old)
        change = None if step[3] < 0 else Change(changes[step[3]], bytes_max=bytes_max, now_ms=TIME_MS)
        if old is not None and change is not None and not change.matches(orjson.loads(old.body)):
            raise NotFound("document", "")
        if kind == StepKind.DELETE:
            if self.stored.pop(key, None) is None:
                raise NotFound("document", "")
            return StepResult("ok", Flag.MODIFIED)
        assert change is not None
        base = step[4] if old is None else old.body
        if base is None:
            raise NotFound("document", "")
        after = change.changed(orjson.loads(base), is_insert=old is None)
        return self._put(key, after or base, old)

    def _put(self, key: bytes, body: bytes | None, old: StoredDocument | None) -> StepResult:
        if body is None:
            raise NotFound("document", "")
        if old is not None and old.body == body:
            return StepResult("ok", 0, old.revision)
        return StepResult("ok", Flag.CREATED if old is None else Flag.MODIFIED, self.store(key, body))

    def change(self, wanted: UpdateSpec) -> Changed:
        plan, changed = Plan(wanted, TIME_MS), Changed(time_ms=TIME_MS)
        found = [Found(key, stored.revision, orjson.loads(stored.body)) for key, stored in sorted(self.stored.items())]
        found = [each for each in found if plan.matches(each.document)]
        if plan.sort is not None:
            found.sort(key=lambda each: plan.sort.key(each.document))
        for each in found if wanted.multi else found[:1]:
            before = self.stored[each.key].body
            result = self.do(plan.step(each), plan.changes(), wanted.bytes_max)
            changed.matched += 1
            changed.modified += bool(result.flags & Flag.MODIFIED)
            changed.revision = result.revision
            after = self.stored[each.key].body if each.key in self.stored else b"null"
            changed.document = plan.shown(before if wanted.answer == ReturnDocument.BEFORE else after)
        if not found and wanted.named is not None:
            raise NotFound("document", str(wanted.named))
        if not found and wanted.upsert:
            step, changed.upserted_id = plan.upsert_step()
            changed.revision = self.do(step, plan.changes(), wanted.bytes_max).revision
            changed.document = self.stored[step[1]].body if wanted.answer == ReturnDocument.AFTER else None
        return changed


class FakeUpdates:
    """A part of FakeBackend; what is written goes through its `_write`, once for each key."""

    def __init__(self, documents: Callable[..., Documents], write: Callable[..., Awaitable[Outcome]]) -> None:
        self._documents = documents
        self._write = write

    def patch_document(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        *,
        kind: ChangeKind,
        body: JsonValue,
        if_match: int | None,
        bytes_max: int,
    ) -> Awaitable[Outcome]:
        def apply(index: Index) -> Outcome:
            step = update(id_key(id), expected=if_match)
            result = self._documents(database, collection, index).do(step, [change(kind, body)], bytes_max)
            return Outcome("ok", result.revision)

        return self._write(request, database, apply)

    async def change_documents(self, request: Request, database: str, collection: str, wanted: UpdateSpec) -> Changed:
        Plan(wanted, 0)

        def apply(index: Index) -> Outcome:
            return Outcome("ok", data=self._documents(database, collection, index, make=wanted.upsert).change(wanted))

        outcome = await self._write(request, database, apply)
        outcome.data.replayed, outcome.data.time_ms = outcome.replayed, outcome.time_ms
        changed: Changed = outcome.data
        return changed

    async def write_bulk(
        self,
        request: Request,
        database: str,
        collection: str,
        items: Sequence[BulkItem],
        *,
        mode: Mode,
        bytes_max: int,
    ) -> BulkResult:
        def apply(index: Index) -> Outcome:
            documents = self._documents(database, collection, index, make=True)
            results = []
            for item in items:
                results.append(documents.attempt(item.step, [item.change] if item.change else [], bytes_max))
                if mode != Mode.UNORDERED and not mode.goes_on(results[-1].code):
                    break
            if results[-1].code != "ok" and mode == Mode.ATOMIC:
                raise error_of(results[-1].code, {}, results[-1].reason)
            return Outcome("ok", data=results)

        outcome = await self._write(request, database, apply)
        return BulkResult(outcome.data, outcome.replayed, outcome.time_ms)

    async def commit_transaction(
        self,
        request: Request,
        database: str,
        checks: Sequence[TransactionCheck],
        writes: Sequence[TransactionWrite],
        *,
        bytes_max: int,
        answer: bytes | None,
    ) -> BulkResult:
        def apply(index: Index) -> Outcome:
            names = [each.collection for each in (*checks, *writes)]
            collections = {name: self._documents(database, name, index, make=True) for name in names}
            failed = [
                (position, "it does not hold")
                for position, (name, _, check) in enumerate(checks)
                if not collections[name].holds(check)
            ]
            if failed:
                raise TransactionConflict("nothing was done", failed=tuple(failed))
            before = {name: dict(documents.stored) for name, documents in collections.items()}
            results = []
            for name, item in writes:
                results.append(collections[name].attempt(item.step, [item.change] if item.change else [], bytes_max))
                if results[-1].code != "ok":
                    for changed, documents in collections.items():
                        documents.stored.clear()
                        documents.stored.update(before[changed])
                    raise error_of(results[-1].code, {}, results[-1].reason)
            kept = {} if answer is None else {"answer": answer}
            return Outcome("ok", data={"results": encode_results(results)} | kept)

        outcome = await self._write(request, database, apply)
        return BulkResult(decode_results(outcome.data["results"]), outcome.replayed, outcome.time_ms)

    async def refuse_write(self, request: Request, database: str, error: RaftdocError) -> None:
        def apply(_: Index) -> Outcome:
            raise error

        await self._write(request, database, apply)
