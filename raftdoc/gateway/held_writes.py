"""The writes of a transaction before its commit: worked out here, and tried at once over a state that nobody else sees.

So a duplicate key or a broken rule is told by the command that has it, as clients expect.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.database.access.permits import narrowed
from raftdoc.database.database import Database
from raftdoc.database.queries import refused_write
from raftdoc.database.requests import Request
from raftdoc.database.transactions.asked import TransactionWrite
from raftdoc.database.updates.plan import Plan, Wanted
from raftdoc.database.updates.task import Changed
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import id_key, with_id
from raftdoc.errors import DuplicateKey, NotFound, RaftdocError, TooLarge
from raftdoc.gateway.command import Command
from raftdoc.gateway.pending import Pending
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions import Transaction, Transactions, encode_pending, overtaken, seeing
from raftdoc.gateway.unique_values import TakenValues, Versions
from raftdoc.gateway.write_conflicts import check_reads, check_rivals, watch_driver
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, LIST_BYTES_MAX, MIB
from raftdoc.node.parser import Parser
from raftdoc.query.context import Budget
from raftdoc.query.plans.brevity import LARGE_DOCUMENT_BYTES
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.asked import Asked
from raftdoc.statemachine import update_steps
from raftdoc.statemachine.update_steps import ATOMIC_STEPS_MAX, Answer

CURRENT_DATE: Final = "$currentDate"
REPEATED_BYTES_MAX: Final = 512
"""Each write has its own copy of its filter and its update. If they are longer, an update of many documents holds the
new documents instead: a list of a thousand ids would be sent and parsed a thousand times."""


class HeldWrites:
    def __init__(
        self, database: Database, settings: GatewaySettings, parser: Parser, transactions: Transactions
    ) -> None:
        self._database = database
        self._transactions = transactions
        self._pending = Pending(database, parser)
        self._unique = TakenValues(database, parser)
        self._settings = settings
        self._bytes_max = settings.document_bytes_max

    async def create(
        self, transaction: Transaction, command: Command, collection: str, items: Mapping[int, BulkItem]
    ) -> dict[int, RaftdocError]:
        """Hold new documents; return the error of the first that cannot be created, by its position."""
        transaction.check_database(command.database)
        written = [Versions(item.step[1], None, item.step[2]) for item in items.values()]
        refused = await self._hold(transaction, command, collection, items.values(), written)
        return {} if refused is None else {[*items][refused.position]: refused.error}

    async def change(self, transaction: Transaction, command: Command, collection: str, wanted: Wanted) -> Changed:
        """Hold an update or a deletion of what matches now; return what it will do.

        Raises:
            RaftdocError: it cannot be done.
        """
        transaction.check_database(command.database)
        filter_ = narrowed(command.request, command.database, collection, wanted.filter, tells=wanted.tells)
        wanted = wanted.narrowed_to(filter_)
        plan = _plan(wanted, self._database.wall_ms(), seed=self._database.now_ns())
        request = command.step()
        found = await self._found(transaction, command, request, collection, wanted)
        largest = plan.change_size + max(map(len, found), default=0)
        budget = Budget(on_loop=plan.is_all_brief and largest <= LARGE_DOCUMENT_BYTES)
        changed, items, written = await self._database.finish_steps(
            _changed(plan, found), budget, request.deadline_ns, cancellation=request.cancellation
        )
        if not items:
            # Another client may have changed the version that the filter asks for.
            await check_reads(self._database, transaction, request)
        elif (refused := await self._hold(transaction, command, collection, items, written)) is not None:
            raise refused.error
        return changed

    async def _found(
        self, transaction: Transaction, command: Command, request: Request, collection: str, wanted: Wanted
    ) -> list[bytes]:
        """Return the documents that are meant, as the transaction sees them."""
        # A full page does not tell whether another document matches.
        body: dict[str, Any] = {"filter": wanted.filter, "limit": ATOMIC_STEPS_MAX + 1 if wanted.multi else 1}
        if wanted.sort:
            body["sort"] = wanted.sort
        writes = await self._pending.for_filter(transaction, command, collection, wanted.filter)
        read = replace(requests.parse_find(body), pending=encode_pending(writes, self._bytes_max))
        try:
            with seeing(len(writes)):
                page = await self._database.run_query(
                    request, command.database, collection, Asked.of(read, answers.find_work), max_time_ms=None
                )
        except NotFound:
            return []
        finally:
            self._transactions.note_read(transaction, collection, wanted.filter, request)
        if wanted.multi and (page.after is not None or len(page.documents) > ATOMIC_STEPS_MAX):
            unit = f"documents, or {LIST_BYTES_MAX // MIB} MiB of them"
            raise TooLarge("what a transaction changes", limit=ATOMIC_STEPS_MAX, unit=unit)
        return page.documents

    async def _hold(
        self,
        transaction: Transaction,
        command: Command,
        collection: str,
        items: Collection[BulkItem],
        written: Sequence[Versions],
    ) -> _Refused | None:
        """Hold writes. Return which of them cannot be done behind the others."""
        self._transactions.hold(transaction, [TransactionWrite(collection, item) for item in items])
        self._transactions.note_versions(transaction, collection, written)
        transaction.has_driver = watch_driver(self._database, self._settings, command.session)
        keys = [item.step[1] for item in items] + await self._unique.taken(command, collection, written)
        # This comes before the read, which then sees what an earlier owner of the documents has committed.
        await check_rivals(self._database, transaction, command, collection, keys)
        refused = await self._try(transaction, command, collection, items)
        if refused is not None and isinstance(refused.error, DuplicateKey) and collection in transaction.moved:
            # The index may be new. Then the read may have left out the write that gives the value up.
            del transaction.moved[collection]
            return await self._try(transaction, command, collection, items)
        return refused

    async def _try(
        self, transaction: Transaction, command: Command, collection: str, items: Collection[BulkItem]
    ) -> _Refused | None:
        """Read the documents of the newest writes as if these were done. Return which of them cannot be done."""
        # In a database with parts, only those are asked that have some of these documents.
        ids = [item.id for item in items]
        writes = await self._pending.for_ids(transaction, command, collection, ids)
        read = replace(
            requests.parse_get_many({"ids": ids, "projection": {"_id": 1}}),
            pending=encode_pending(writes, self._bytes_max),
        )
        asked, before = Asked.of(read, answers.get_many_work), len(writes) - len(items)
        request = command.step()
        try:
            with seeing(before):
                await self._database.run_query(request, command.database, collection, asked, max_time_ms=None)
        except RaftdocError as error:
            if isinstance(error, NotFound) and error.what == "database":
                # It was dropped. The next transaction creates it again.
                raise overtaken(error) from None
            position = refused_write(error)
            if position is None:
                raise
            error.pointer = None
            return _Refused(position - before, error)
        await check_reads(self._database, transaction, request)
        return None


class _Refused(NamedTuple):
    position: int
    """Among the newest writes."""
    error: RaftdocError


def _plan(wanted: Wanted, now_ms: int, *, seed: int) -> Plan:
    """Return the plan of a change, in which `$currentDate` has become the date of now.

    Each later read does the change again, and so does the commit. They would all have dates of their own.

    Raises:
        InvalidQuery: the change is not valid.
    """
    plan = Plan(wanted, now_ms, seed)
    if not isinstance(wanted.update, dict) or CURRENT_DATE not in wanted.update:
        return plan
    update: dict[str, Any] = dict(wanted.update)
    dates = dict.fromkeys(update.pop(CURRENT_DATE), plan.context.now)
    update["$set"] = update.get("$set", {}) | dates
    return Plan(replace(wanted, update=update), now_ms, seed)


def _changed(plan: Plan, found: list[bytes]) -> answers.Steps[tuple[Changed, list[BulkItem], list[Versions]]]:
    """Work out what becomes of documents, the writes that do it, and the document around each write.

    Raises:
        TooLarge: no transaction can hold the new documents.
    """
    wanted, changed = plan.wanted, Changed(matched=len(found))
    items, written, changes = [], [], plan.changes()
    if len(found) > 1 and changes and sum(len(text or b"") for text in changes[0][1:]) > REPEATED_BYTES_MAX:
        changes = []
    shown, document, byte_count = b"null", None, 0
    for before in found:
        document = orjson.loads(before)
        id, after = document["_id"], b"null"
        if wanted.is_delete:
            items.append(BulkItem(id, update_steps.delete(id_key(id)), None, 0))
            written.append(Versions(id_key(id), before, None))
        elif (after := with_id(plan.changed(document), id)) != before:
            step = update_steps.update(id_key(id)) if changes else plan.result_step(id_key(id), after)
            items.append(BulkItem(id, step, changes[0] if changes else None, len(after)))
            written.append(Versions(id_key(id), before, after))
            byte_count += len(after)
            if byte_count > ATOMIC_BATCH_BYTES_MAX:
                raise TooLarge("a transaction", limit=ATOMIC_BATCH_BYTES_MAX)
        shown = after if wanted.answer == Answer.AFTER else before
        plan.rest()
        yield None
    changed.modified = len(items)
    if not found and wanted.upsert:
        changed.upserted_id, made = plan.created()
        items.append(BulkItem(changed.upserted_id, update_steps.insert(changed.upserted_id, made), None, len(made)))
        written.append(Versions(id_key(changed.upserted_id), None, made))
        shown = made if wanted.answer == Answer.AFTER else b"null"
    if wanted.answer != Answer.NONE and shown != b"null":
        changed.document = plan.shown(shown, before=document)
    yield changed, items, written
