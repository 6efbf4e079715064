"""`raftdoc backup attend`: the process in which a node writes the backups of a database that it leads.

It is a separate process, so that compression, checksums and verification do not slow the node down. The node writes the
task to the process's stdin as one line, followed by the users, roles, tokens and schedules whenever they change. The
process exits when stdin closes, whatever has happened to the node. It writes one line to stdout for each new status.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NoReturn, Self

import orjson

from raftdoc.client.client import AsyncClient
from raftdoc.client.credentials import build_credentials
from raftdoc.client.errors import InvalidUse
from raftdoc.client.options import ClientOptions
from raftdoc.database.backups.options import BackupStatus, ScheduleSettings
from raftdoc.errors import InvalidRequest, InvalidSettings
from raftdoc.platform.current import system
from raftdoc.telemetry.exceptions import safe_message, safe_traceback
from raftdoc.telemetry.reasons import describe_failure
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.continuous import ContinuousBackup
from raftdoc.tools.backup.destinations import open_destination

LINE_BYTES_MAX: Final = 1 << 28
FAULT_CHARS_MAX: Final = 4000
"""The length limit of an error message.

The node reads lines of up to 64 KiB, and stores each status in the catalog.
"""
FOLDER_POLL_INTERVAL_S: Final = 5.0
"""How often the process checks whether a missing folder has appeared."""


async def run_worker() -> None:
    """Run the task in the first line of stdin, until stdin closes."""
    sys.excepthook = _print_traceback
    reader = asyncio.StreamReader(LINE_BYTES_MAX)
    await system.feed_standard_input(reader)
    line = await reader.readline()
    if not line.endswith(b"\n"):
        # The node exited before it had sent the task.
        return
    news = AccessUpdates()
    await run_until(news.read(reader), _run_task(orjson.loads(line), news))


def _print_traceback(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Print an uncaught error without values of documents. The process shares its standard error with the node."""
    sys.stderr.write(safe_traceback(error) + "\n")


class AccessUpdates:
    """The users, roles, tokens and schedules that the node sent last."""

    def __init__(self) -> None:
        self.state: dict[str, Any] | None = None

    async def read(self, reader: asyncio.StreamReader) -> None:
        async for line in reader:
            # A node that is killed may leave half a line.
            if line.endswith(b"\n"):
                self.state = orjson.loads(line)


async def run_until(end: Awaitable[object], work: Coroutine[Any, Any, None]) -> NoReturn:
    """Run `work` until `end` completes, then cancel it and exit the process.

    The exit does not wait for threads that are still reading.
    """
    ending, working = asyncio.ensure_future(end), asyncio.ensure_future(work)
    await asyncio.wait({ending, working}, return_when=asyncio.FIRST_COMPLETED)
    if working.done():
        await working
    working.cancel()
    await asyncio.wait({working})
    # If `work` returned first, exit without waiting for `end`, because the node starts a new process only after this
    # one has exited.
    if ending.done():
        await ending
    sys.stdout.flush()
    os._exit(0)


class _StatusSender:
    """Reports each status to the node, including a fatal error, which the exit code would not explain."""

    def __init__(self, status: BackupStatus) -> None:
        self.status = status

    def send(self, status: BackupStatus) -> None:
        self.status = status
        _write_status(status)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, Exception):
            fault = describe_failure(error) if isinstance(error, OSError) else safe_message(error)
            self.send(self.status._replace(fault=fault))


async def _run_task(task: dict[str, Any], news: AccessUpdates) -> None:
    with _StatusSender(BackupStatus(**task["status"])) as teller:
        await _run_backups(task, news, teller.status, teller.send)


async def _run_backups(
    task: dict[str, Any], news: AccessUpdates, status: BackupStatus, tell: Callable[[BackupStatus], None]
) -> None:
    key_file, tls_ca = task["key_file"], task["tls_ca"]
    is_key_new = key_file is not None and not status.is_encrypted
    status = status._replace(is_encrypted=key_file is not None)
    if is_key_new:
        # Safety: record immediately that the backups are encrypted. The first backup may take hours or fail, and a node
        # without a key may become the leader meanwhile.
        tell(status)
    destination = None
    while destination is None:
        try:
            destination = open_destination(task["place"], None if key_file is None else Path(key_file))
        except (OSError, InvalidRequest) as error:
            status = status._replace(fault=describe_failure(error))
            tell(status)
            if not isinstance(error, NotADirectoryError):
                # Exit, because only a new process picks up new credentials.
                return
            await asyncio.sleep(FOLDER_POLL_INTERVAL_S)
    credentials = build_credentials(token=task["token"])
    options = ClientOptions(tls_ca=tls_ca, unix_socket=task.get("unix_socket"), credentials=credentials)
    try:
        client = AsyncClient(task["urls"], options)
    except InvalidUse as error:
        # The status hides the message of an InvalidUse, which can quote a document. This one is about an address.
        raise InvalidSettings(str(error)) from error
    async with client:
        archive, schedule = BackupArchive(destination, task["database"]), ScheduleSettings(**task["schedule"])
        await ContinuousBackup(
            client, archive, schedule, status, tell, lambda: news.state, since_ms=task["since_ms"]
        ).run()


def _write_status(status: BackupStatus) -> None:
    if status.fault is not None:
        status = status._replace(fault=_shorten(status.fault))
    # A broken pipe means that the node has exited, so stdin is closed too. Write unbuffered, because buffered output
    # would fail again at exit.
    try:
        os.write(sys.stdout.fileno(), orjson.dumps(status._asdict()) + b"\n")
    except OSError as error:
        if not system.is_broken_pipe(error):
            raise


def _shorten(fault: str) -> str:
    """Return an error message as valid UTF-8. A long one, which may name thousands of collections, is elided."""
    text, half = fault.encode(errors="backslashreplace").decode(), FAULT_CHARS_MAX // 2
    return text if len(text) <= FAULT_CHARS_MAX else f"{text[:half]} ... {text[-half:]}"
