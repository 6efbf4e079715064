"""Runs the migrations that are due, and records them in the collection `_migrations`."""

from __future__ import annotations

import asyncio
import logging
import time
import traceback
from collections.abc import Callable
from inspect import isawaitable, iscoroutinefunction, isgenerator
from os import PathLike
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias
from uuid import uuid4

from raftdoc.client.blocking import Database, Portal
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import InvalidUse, MigrationFailed, RaftdocError, missing_is_answer
from raftdoc.client.migrations.files import (
    MigrationFile,
    MigrationStatus,
    compare,
    match_records,
    read_folder,
    select_due,
)
from raftdoc.client.migrations.journal import Journal, select_steps
from raftdoc.client.migrations.lease import RECORDS_COLLECTION, STEPS_COLLECTION, Lease, LeaseLost
from raftdoc.client.migrations.steps import MigrationDatabase, RepeatableKeys, StepSender
from raftdoc.client.migrations.undo_data import DefinitionRecorder, build_label, place_hold
from raftdoc.client.options import CallOptions
from raftdoc.client.transaction import AsyncTransaction
from raftdoc.client.values import Document

log = logging.getLogger("raftdoc.migrations")
Folder: TypeAlias = str | PathLike[str]
Report: TypeAlias = Callable[[str], None]

LEASE_S: Final = 10.0
TIMEOUT_S: Final = 120.0
"""The timeout of each request and transaction of a migration.

It is long enough for a failover, and for a backfill (an update or deletion of many documents) to search for its next
documents.
"""
ERROR_CHARACTERS_MAX: Final = 2000
"""The longest error message in a migration's record. An exception can quote more data than fits in a document."""


def migrate(database: Database, folder: Folder, *, report: Report = log.info, lease_s: float = LEASE_S) -> list[str]:
    """Run the migrations of a folder that are due, and return their names; see `migrate_async`."""
    return database._portal.run(migrate_async(database._inner, folder, report=report, lease_s=lease_s))


async def migrate_async(
    database: AsyncDatabase, folder: Folder, *, report: Report = log.info, lease_s: float = LEASE_S
) -> list[str]:
    """Run the migrations of a folder that are due, and return their names.

    If another runner is at work, wait for it, or take over when it has been silent for `lease_s`. `report` gets lines
    about the progress.

    Raises:
        MigrationFailed: a migration has raised an exception, or the files do not fit what has run.
    """
    folder = Path(folder)
    files, internal, finished = read_folder(folder), _with_plain_json(database), list[str]()
    patience_s = lease_s
    while True:
        records = await _read_records(internal)
        # If a migration is unfinished, take the lease even if this program has no file to run. Only by waiting for the
        # lease can we learn whether that migration has failed or is still running in a newer program.
        is_settled = all("finished_ms" in each and "is_undoing" not in each for each in records.values())
        if is_settled and not select_due(folder, files, records):
            break
        lease = Lease(internal, lease_s)
        try:
            async with lease.hold(report, patience_s):
                ids = match_records(files, records := await _read_records(internal))
                for file in select_due(folder, files, records):
                    await _run_file(file, id := ids.get(file.name, file.name), database, lease, report)
                    finished.append(file.name)
                    await _delete_steps(internal, id)
        except LeaseLost as error:
            report(error.detail)
            # An `async def up` that blocks its event loop stops the heartbeat of every runner that tries it.
            patience_s *= 2
    # The records of reads have copies of documents, which a crash after the last step must not leave behind.
    for id in sorted(records.keys() - finished):
        await _delete_steps(internal, id)
    return finished


def list_migrations(database: Database, folder: Folder) -> list[MigrationStatus]:
    """Return the state of each migration that the folder or the database has, in order."""
    return compare(read_folder(Path(folder)), database._portal.run(_read_records(_with_plain_json(database._inner))))


def list_due(database: Database, folder: Folder) -> list[str]:
    """Return the names of the migrations that `migrate` would run, or raise what it would raise before the first."""
    records = database._portal.run(_read_records(_with_plain_json(database._inner)))
    return [file.name for file in select_due(Path(folder), read_folder(Path(folder)), records)]


def mark_migration(database: Database, folder: Folder, name: str, state: Literal["done", "due"]) -> None:
    """Record a migration as run or as not run, without running or undoing it. First wait for any running migration.

    Marking an edited file as `done` accepts its new content. A file that is marked as `due` will run again from its
    start.

    Raises:
        MigrationFailed: neither the folder nor the database has a migration of that name.
    """
    if state not in ("done", "due"):
        raise InvalidUse(f"a migration can be marked as done or due, not as {state!r}")
    database._portal.run(_mark(_with_plain_json(database._inner), Path(folder), name.removesuffix(".py"), state))


async def _mark(database: AsyncDatabase, folder: Path, name: str, state: str) -> None:
    files, lease = read_folder(folder), Lease(database, LEASE_S)
    file = next((each for each in files if each.name == name), None)
    async with lease.hold(log.info, LEASE_S):
        records = await _read_records(database)
        if name not in [each.name for each in compare(files, records)]:
            raise MigrationFailed(f"there is no migration {name}: --status lists them", file=folder / f"{name}.py")
        id = match_records(files, records).get(name, name)
        if state == "done":
            record = _prepare_record(records.get(id), file)
            await store_record(lease, {"finished_ms": _now_ms(), "checksum": "", **record, "marked_ms": _now_ms()})
        # Delete the migration's recorded steps before its record. In the other order, a crash in between would leave
        # old steps, and the next run would reuse their results instead of starting afresh.
        await Journal(lease, id).discard_steps()
        if state == "due" and id in records:
            await lease.commit(lambda transaction: transaction[RECORDS_COLLECTION].delete(id))


def _with_plain_json(database: AsyncDatabase) -> AsyncDatabase:
    return AsyncDatabase(database._caller, database.name, CallOptions(timeout_s=TIMEOUT_S, exact=True))


async def _read_records(database: AsyncDatabase) -> dict[str, Document]:
    with missing_is_answer("collection_not_found"):
        return {record["_id"]: record async for record in database[RECORDS_COLLECTION].find()}
    return {}


async def _delete_steps(database: AsyncDatabase, migration: str) -> None:
    steps = database[STEPS_COLLECTION].with_options(missing_is_empty=True)
    if await steps.find_one(select_steps(migration), {"_id": 1}):
        await steps.delete_many(select_steps(migration))


async def _run_file(file: MigrationFile, id: str, database: AsyncDatabase, lease: Lease, report: Report) -> None:
    """Run or resume a migration. Its progress is stored under `id`, the name that the file had at its first run."""
    report(f"{file.name}: running")
    plain = _with_plain_json(database)
    hold = await place_hold(plain)
    # Label the migration's writes only if the database retains them, for an undo (`hold`) or as history. If the
    # database does neither, the cluster may still have nodes of release 0.6.0, and those nodes reject labels.
    label = build_label(id) if hold or ((await plain.info()).get("changes") or {}).get("history") else None
    # Most of the migration's writes are committed through `lease.database`, so that handle needs the label.
    lease.database = lease.database.with_options(label=label, hold=bool(hold))
    stored = await lease.commit(lambda transaction: transaction[RECORDS_COLLECTION].get(id))
    record, journal = _prepare_record(stored, file), Journal(lease, id)
    if not hold:
        # The database will not retain this run's changes, so disable the undo. An undo would otherwise revert only the
        # changes of an earlier, interrupted run.
        record.pop("undo", None)
    elif stored is None:
        record["undo"] = hold | {"before": "{}"}
    record.get("undo", {}).pop("at_failure", None)
    definitions = DefinitionRecorder(plain, record, lambda: store_record(lease, record))
    await store_record(lease, record)
    await journal.open()
    keys = RepeatableKeys(record["started_ms"], record["seed"])
    sender = StepSender(
        database._caller, journal, keys, lambda text: report(f"{file.name}: {text}"), definitions.save_before
    )
    # The options of the caller's handle would make a file mean different things to a program and to the command.
    options = CallOptions(timeout_s=TIMEOUT_S, missing_is_empty=True, label=label, hold=bool(hold))
    handle = MigrationDatabase(sender, database.name, options)
    try:
        await call_with_database(file.load(), handle)
        with sender.guard_step():
            journal.check_all_replayed()
    except Exception as error:  # a migration can raise anything
        if isinstance(sender.failure, LeaseLost):
            raise sender.failure from None
        failure = _build_failure(file, error)
        await _record_failure(lease, record, failure, definitions)
        raise failure from error
    await definitions.add_after()
    await store_record(lease, record | {"finished_ms": _now_ms()})
    if "undo" in record:
        report(f"{file.name}: the change log retains its old documents for a week, for --undo")
    report(f"{file.name}: done")


def _prepare_record(stored: Document | None, file: MigrationFile | None) -> Document:
    """Return the record to store for a migration: a new one, or a copy of `stored` with any failure cleared.

    If `file` is given, the record gets that file's checksum.
    """
    record = {
        field: value for field, value in (stored or {}).items() if field not in ("error", "failed_ms", "is_undoing")
    }
    if file is None:
        return record
    new = {"_id": file.name, "number": file.number, "started_ms": _now_ms(), "seed": uuid4().hex}
    return new | record | {"checksum": file.checksum}


async def store_record(lease: Lease, record: Document) -> None:
    async def put(transaction: AsyncTransaction) -> None:
        transaction[RECORDS_COLLECTION].put(record)

    await lease.commit(put)


async def _record_failure(
    lease: Lease, record: Document, failure: MigrationFailed, definitions: DefinitionRecorder
) -> None:
    """Store the error in the migration's record, where `--status` and the admin page find it.

    The write has a short timeout, because the cluster may be down.
    """
    error = failure.detail.encode(errors="backslashreplace").decode()[:ERROR_CHARACTERS_MAX]
    try:
        async with asyncio.timeout(LEASE_S):
            await definitions.add_after("at_failure")
            await store_record(lease, record | {"error": error, "failed_ms": _now_ms()})
    except (RaftdocError, TimeoutError) as cause:
        log.warning("the failure of %s was not recorded: %r", record["_id"], cause)


async def call_with_database(up: Callable[[Any], object], handle: AsyncDatabase) -> None:
    """Call a migration's `up`. An async `up` is awaited; a plain one runs in a thread and gets a blocking handle."""
    if iscoroutinefunction(up):
        await up(handle)
        return
    portal = Portal(asyncio.get_running_loop())
    try:
        result = await asyncio.to_thread(up, Database(portal, handle))
    finally:
        # After a cancellation, this stops the thread at its next call.
        portal.close()
    if isawaitable(result) or isgenerator(result):
        raise InvalidUse(
            f"up returned a {type(result).__name__}, whose code has not run: it must be a def or async def"
        )


def _build_failure(file: MigrationFile, error: Exception) -> MigrationFailed:
    lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(file.path)]
    line = lines[-1] if lines else error.lineno if isinstance(error, SyntaxError) else None
    place = f"{file.path}, line {line}" if line else file.path
    return MigrationFailed(f"{place}: {type(error).__name__}: {error}", file=file.path, line=line, outcome="unknown")


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
