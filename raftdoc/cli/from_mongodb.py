"""`raftdoc copy` from a running MongoDB server, and `raftdoc import` of a mongodump folder."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftdoc.cli.connection import build_client_options, resolve_urls
from raftdoc.platform.extras import format_extra_hint
from raftdoc.tools.console import EXIT_FAILURE, CannotRun, format_count, print_best_effort
from raftdoc.tools.progress import Progress

if TYPE_CHECKING:
    from raftdoc.tools.mongodb.target import MigrationTarget

MONGODB_URI_SCHEMES: Final = ("mongodb://", "mongodb+srv://")


def add_skip_incompatible_option(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "--skip-misfits", action="store_true", help="leave out what raftdoc cannot hold, instead of stopping"
    )


def copy(arguments: argparse.Namespace, until_signal: Callable[[], asyncio.Event]) -> int:
    """Run `raftdoc copy URI NAME`, and return its exit code."""
    _require_extra()
    from raftdoc.tools.mongodb.address import parse_address
    from raftdoc.tools.mongodb.moving import MigrationJob, check_compatibility, migrate_database
    from raftdoc.tools.mongodb.source import open_source

    address = parse_address(arguments.database, arguments.name, _read_password(arguments.source_password_file))
    job = MigrationJob(arguments.parts, arguments.skip_misfits, None if arguments.once else until_signal)

    async def copy_to(target: MigrationTarget, progress: Progress) -> int:
        async with open_source(address) as source:
            return await migrate_database(job, source, target, progress)

    async def check_source(progress: Progress) -> bool:
        async with open_source(address) as source:
            return await check_compatibility(source, progress)

    if not arguments.dry_run:
        return _run_with_target(arguments, arguments.name, copy_to, arguments.placement)
    with Progress("documents") as progress:
        return 0 if asyncio.run(check_source(progress)) else EXIT_FAILURE


def import_folder(arguments: argparse.Namespace, database: str, given: Path) -> int:
    """Run `raftdoc import DATABASE FOLDER`, and return its exit code."""
    _require_extra()
    from raftdoc.tools.mongodb.dump import find_folder
    from raftdoc.tools.mongodb.dump_import import import_dump, survey_dump
    from raftdoc.tools.mongodb.misfits import IncompatibilityReport

    folder, misfits = find_folder(given, database), IncompatibilityReport(are_skipped=arguments.skip_misfits)
    if not arguments.dry_run:
        return _run_with_target(
            arguments, database, lambda target, progress: import_dump(folder, target, misfits, progress)
        )
    with Progress("documents") as progress:
        count = survey_dump(folder, misfits, progress).document_count
    print_best_effort(
        f"{folder}: {'these fit' if misfits.has_any else 'everything fits'}: {format_count(count, 'document')}"
    )
    return EXIT_FAILURE if misfits.has_any else 0


def _run_with_target(
    arguments: argparse.Namespace,
    name: str,
    work: Callable[[MigrationTarget, Progress], Awaitable[int]],
    placement: Mapping[str, Any] | None = None,
) -> int:
    from raftdoc.tools.mongodb.target import MigrationTarget
    from raftdoc.tools.reporting_client import ReportingClient

    async def fill_target(progress: Progress) -> int:
        async with ReportingClient(resolve_urls(arguments), build_client_options(arguments)) as client:
            target = MigrationTarget(client, name, placement)
            with target.new.add_resume_hint():
                return await work(target, progress)

    with Progress("documents") as progress:
        count = asyncio.run(fill_target(progress))
    print_best_effort(
        f"{name}: {format_count(count, 'document')}, compared with their source. The application can use it now"
    )
    return 0


def _require_extra() -> None:
    if find_spec("pymongo") is None or find_spec("cramjam") is None:
        raise CannotRun(f"to read MongoDB, {format_extra_hint('mongo')}")


def _read_password(file: Path | None) -> str | None:
    if file is None:
        return None
    try:
        return file.read_text(encoding="utf-8").rstrip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        # Don't print the file name: the user may have passed the password itself by mistake.
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8"
        raise CannotRun(f"the file of --source-password-file cannot be read: {reason}") from None
