"""`raftdoc backup`: writes, lists, verifies and restores backups."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftdoc.cli.commands import (
    Subparsers,
    add_command,
    integer_in_range,
    parse_database_argument,
    parse_duration_argument,
    parse_filter_argument,
    parse_non_empty,
    parse_path_argument,
    parse_timestamp_ms,
)
from raftdoc.cli.connection import (
    add_connection_options,
    build_client_options,
    create_client,
    format_client_error,
    resolve_urls,
)
from raftdoc.cli.placement import add_placement_option
from raftdoc.client.errors import RaftdocError
from raftdoc.errors import InvalidRequest
from raftdoc.limits import SHARDS_MAX
from raftdoc.tools.console import CannotRun, CommandFailed

if TYPE_CHECKING:
    from raftdoc.client.client import AsyncClient
    from raftdoc.tools.backup.archive import BackupArchive
    from raftdoc.tools.backup.target import Target

DESCRIPTION = """\
  raftdoc backup schedule shop s3://bucket/backups   the cluster does it all by itself from now on
  raftdoc backup create shop /mnt/backups     all documents the first time, then only what has changed
  raftdoc backup list /mnt/backups            which databases and times can be restored
  raftdoc backup verify /mnt/backups          read everything, and compare it with what the cluster had
  raftdoc backup restore shop /mnt/backups --at 2026-12-19T22:15:00Z --as shop-before
  raftdoc backup restore shop /mnt/backups --only orders/42     put one document back into the live database
  raftdoc backup restore shop /mnt/backups --collection orders=orders-before     or a whole collection
  raftdoc backup restore shop /mnt/backups --filter '{"tenant": "acme"}' --files acme/     or one customer
  raftdoc backup prune shop /mnt/backups --keep 30d
  raftdoc backup keep shop s3://bucket/backups --every 1m       does all of this by itself, until Ctrl-C

Run `create` as often as you want to be able to lose nothing, for example every minute. It reads the changes as `raftdoc
watch` does, beside all other work. A backup can restore any time that it covers, not only its end. `list`, `verify`
and `prune` need no cluster.

`prune` verifies the newest backups first, and deletes nothing if that fails. It counts --keep back from the newest
backup.

Exit code 0: it is done. 1: the cluster refused, a backup is damaged or missing, or what was restored differs from its
source. 2: the folder cannot be read or written.
"""
DURATION_OPTION_HELP = {
    "every": "how much may be lost (default: 10s)",
    "base": "interval of full backups (default: 7d)",
    "keep": "how far back a restore may go; older backups are deleted (default: as before, else 30d for its own)",
    "verify": "interval of verifications (default: 1d)",
    "drill": "interval of restore drills (default: never)",
}


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "backup", run, summary="back databases up and restore them", description=DESCRIPTION)
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)

    def add_action(name: str, act: Callable[[argparse.Namespace], int], summary: str) -> argparse.ArgumentParser:
        action = actions.add_parser(name, help=summary, allow_abbrev=False)
        action.set_defaults(act=act)
        return action

    create = add_action("create", _create, "write a backup of a database")
    restore = add_action("restore", _restore, "restore a database, collections or documents")
    prune = add_action("prune", _prune, "delete backups that are no longer needed")
    keep = add_action("keep", _run_continuous_backup, "back a database up until Ctrl-C")
    key = add_action("key", _generate_key, "make a key to encrypt backups with")
    listing = add_action("list", _list, "show what can be restored")
    verify = add_action("verify", _verify, "read all backups, and compare")
    show = add_action("show", _show, "show the backups of a database, and what they have")
    users = add_action("restore-users", _restore_users, "restore users, roles, tokens and schedules")
    schedule = add_action("schedule", _run_schedule, "have the cluster do it all by itself")
    # An internal action that only nodes run. It is hidden from the help.
    actions.add_parser("attend").set_defaults(act=_run_backup_worker)

    for action in (create, restore, keep, users, schedule):
        add_connection_options(action)
    for action in (create, restore, prune, keep):
        action.add_argument("database", type=parse_database_argument)
    for action in (create, restore, prune, keep, listing, verify, show):
        action.add_argument("place", type=parse_non_empty, help="a folder, or s3://BUCKET/PREFIX")
    for action in (listing, verify):
        action.add_argument("database", type=parse_database_argument, nargs="?", help="default: all")
    show.add_argument("database", type=parse_database_argument)
    create.add_argument("--full", action="store_true", help="all documents, not only what has changed")
    prune.add_argument(
        "--keep", metavar="30d", type=_parse_retention_ms, required=True, help="how far back a restore may go"
    )
    key.add_argument("file", type=parse_path_argument)
    users.add_argument(
        "place", type=parse_non_empty, help="where scheduled backups are: a folder, or s3://BUCKET/PREFIX"
    )
    users.add_argument(
        "--at", metavar="TIME", type=parse_timestamp_ms, help="as they were then (default: the last ones)"
    )
    _add_restore_options(restore)
    _add_keep_options(keep)
    _add_schedule_arguments(schedule)
    for action in (create, restore, prune, keep, listing, verify, show, users):
        action.add_argument("--key-file", metavar="FILE", type=parse_path_argument, help="key of encrypted backups")


def _add_restore_options(restore: argparse.ArgumentParser) -> None:
    restore.add_argument(
        "--only",
        metavar="COLLECTION/ID",
        type=_parse_document_name,
        action="append",
        help="put single documents back into the live database",
    )
    restore.add_argument(
        "--collection",
        metavar="NAME[=NEW_NAME]",
        type=parse_non_empty,
        action="append",
        help="put a collection back into the live database, or limit --filter to it",
    )
    restore.add_argument(
        "--filter",
        metavar="JSON",
        type=parse_filter_argument,
        help="put matching documents back into the live database",
    )
    restore.add_argument("--files", metavar="PREFIX", help="put back the files whose names begin like this")
    restore.add_argument("--dry-run", action="store_true", help="only count what --filter and --files would write")
    restore.add_argument("--replace", action="store_true", help="let --collection overwrite existing collections")
    restore.add_argument(
        "--ignore-migrations", action="store_true", help="write into a live database that has run other migrations"
    )
    expiry = restore.add_mutually_exclusive_group()
    for choice, text in (("suspend", "keep documents that have expired"), ("allow", "let TTL settings delete them")):
        expiry.add_argument(
            f"--{choice}-expiry", dest="expiry", action="store_const", const=choice, default="fail", help=text
        )
    restore.add_argument(
        "--at", metavar="TIME", type=parse_timestamp_ms, help="as it was then (default: the end of the last backup)"
    )
    restore.add_argument(
        "--parts",
        metavar="N",
        type=integer_in_range(1, SHARDS_MAX),
        help="number of shards of the new database (default: as it was)",
    )
    add_placement_option(restore)
    restore.add_argument(
        "--as",
        dest="name",
        metavar="NAME",
        type=parse_database_argument,
        help="name of the new database, or of the live one (default: its own)",
    )


def _add_keep_options(keep: argparse.ArgumentParser) -> None:
    for flag, default, text in (
        ("--every", "1m", "how much may be lost"),
        ("--full", "7d", "interval of full backups"),
        ("--verify", "1d", "interval of verifications"),
    ):
        keep.add_argument(
            flag, metavar=default, type=parse_duration_argument, default=default, help=f"{text} (default: {default})"
        )
    keep.add_argument(
        "--keep",
        metavar="30d",
        type=_parse_retention_ms,
        help="how far back a restore may go (default: 30d, and backups from before this command stay)",
    )
    keep.add_argument(
        "--drill", metavar="30d", type=parse_duration_argument, help="interval of restore drills (default: never)"
    )
    keep.add_argument(
        "--metrics", metavar="FILE", type=parse_path_argument, help="write metrics for Prometheus' node exporter there"
    )


def _parse_retention_ms(text: str) -> int:
    """Parse the backup retention period (an argparse type)."""
    keep_ms = parse_duration_argument(text)
    # Safety: an operator who means six months by 6m would lose all but the newest backups.
    if text.endswith("m") and (count := int(text[:-1])) < 60:
        raise argparse.ArgumentTypeError(
            f"{text} is ambiguous: write {count * 31}d for months, or {count * 60}s for minutes"
        )
    return keep_ms


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.server.config import set_object_store_timeouts

    set_object_store_timeouts()
    act: Callable[[argparse.Namespace], int] = arguments.act
    try:
        return act(arguments)
    except RaftdocError as error:
        raise CommandFailed(format_client_error(arguments, error)) from None
    except InvalidRequest as error:
        # Not a response: the arguments were rejected locally.
        raise CannotRun(error.detail) from None
    except OSError as error:
        raise CannotRun(str(error)) from None


def _parse_document_name(text: str) -> str:
    """Validate a document name such as `orders/42` (an argparse type)."""
    collection, _, id = text.partition("/")
    if not collection or not id:
        raise argparse.ArgumentTypeError(
            f"it must name one document, such as orders/42, not {text!r}. To get a whole collection back, use "
            "--collection"
        )
    return text


def _create(arguments: argparse.Namespace) -> int:
    from raftdoc.client.client import AsyncClient
    from raftdoc.tools.backup.manual import create_backup

    return create_backup(_client_factory(arguments, AsyncClient), _open_archive(arguments), is_full=arguments.full)


def _restore(arguments: argparse.Namespace) -> int:
    from raftdoc.query.filters.filter import parse_filter
    from raftdoc.tools.backup.manual import restore_backup
    from raftdoc.tools.backup.restore_collections import CollectionChoice
    from raftdoc.tools.reporting_client import ReportingClient

    is_selection = arguments.filter is not None or arguments.files is not None
    others = arguments.only, arguments.replace, arguments.parts, arguments.placement, arguments.expiry == "suspend"
    if is_selection and any(others):
        arguments.command_parser.error(
            "--filter and --files cannot have --only, --replace, --parts, --placement or --suspend-expiry"
        )
    if arguments.dry_run and not is_selection:
        arguments.command_parser.error("--dry-run needs --filter or --files")
    if is_selection and arguments.collection and arguments.filter is None:
        arguments.command_parser.error("--collection with --files needs --filter")
    if arguments.filter is not None:
        parse_filter(arguments.filter).validate_for_request()
    if arguments.only and (arguments.name or arguments.parts or arguments.placement is not None):
        arguments.command_parser.error(
            "--only puts documents back into the live database: it cannot have --as, --parts or --placement"
        )
    if arguments.only and (arguments.collection or arguments.expiry != "fail"):
        arguments.command_parser.error(
            "--only restores single documents: it cannot have --collection, --suspend-expiry or --allow-expiry"
        )
    if arguments.collection and (arguments.parts or arguments.placement is not None):
        arguments.command_parser.error(
            "--collection restores into a live database: it cannot have --parts or --placement"
        )
    if arguments.replace and not arguments.collection:
        arguments.command_parser.error("--replace needs --collection: a restore never overwrites a whole database")
    connect, name = _client_factory(arguments, ReportingClient), arguments.name or arguments.database
    return restore_backup(
        connect,
        _open_archive(arguments),
        name,
        arguments.at,
        arguments.only or (),
        arguments.parts,
        arguments.placement,
        CollectionChoice(
            arguments.collection or (),
            arguments.replace,
            arguments.expiry,
            arguments.filter,
            arguments.files,
            checks_migrations=not arguments.ignore_migrations,
        ),
        is_dry=arguments.dry_run,
    )


def _list(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.maintenance import list_backups

    return list_backups(_open_archives(arguments))


def _show(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.maintenance import show_backups

    return show_backups(_open_archive(arguments))


def _verify(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.maintenance import verify_backups

    return verify_backups(_open_archives(arguments))


def _prune(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.maintenance import prune_backups

    return prune_backups(_open_archive(arguments), arguments.keep)


def _run_continuous_backup(arguments: argparse.Namespace) -> int:
    from raftdoc.client.client import AsyncClient
    from raftdoc.database.backups.options import ScheduleSettings
    from raftdoc.tools.backup.foreground import back_up_until_signal

    schedule = ScheduleSettings(
        arguments.every, arguments.full, verify_ms=arguments.verify, drill_ms=arguments.drill or 0
    )
    schedule = schedule._replace(keep_ms=arguments.keep or schedule.keep_ms, spares_earlier=arguments.keep is None)
    asyncio.run(
        back_up_until_signal(
            _client_factory(arguments, AsyncClient), _open_archive(arguments), schedule, arguments.metrics
        )
    )
    return 0


def _restore_users(arguments: argparse.Namespace) -> int:
    from raftdoc.client.client import AsyncClient
    from raftdoc.tools.backup.restore_users import restore_users

    asyncio.run(
        restore_users(_client_factory(arguments, AsyncClient), _open_target(arguments), arguments.at, arguments.place)
    )
    return 0


def _run_backup_worker(_: argparse.Namespace) -> int:
    from raftdoc.tools.backup.worker import run_worker

    asyncio.run(run_worker())
    return 0


def _generate_key(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.encryption import make_key

    make_key(arguments.file)
    print(f"{arguments.file}: keep a copy elsewhere, because nobody can read the backups without this key")
    return 0


def _client_factory(arguments: argparse.Namespace, kind: type[AsyncClient]) -> Callable[[], AsyncClient]:
    """Return a function that creates a client. This delays the password prompt until the backups have been found."""
    return lambda: kind(resolve_urls(arguments), build_client_options(arguments))


def _open_target(arguments: argparse.Namespace) -> Target:
    """Open the backup destination that the arguments name."""
    from raftdoc.tools.backup.destinations import open_destination

    return open_destination(arguments.place, arguments.key_file, is_new=arguments.action in ("create", "keep"))


def _open_archive(arguments: argparse.Namespace) -> BackupArchive:
    from raftdoc.tools.backup.archive import BackupArchive

    return BackupArchive(_open_target(arguments), arguments.database)


def _open_archives(arguments: argparse.Namespace) -> list[BackupArchive]:
    from raftdoc.tools.backup.archive import PARENT_FOLDER_HINT, BackupArchive, list_backed_up_databases
    from raftdoc.tools.backup.manifest import ArchiveError

    target = _open_target(arguments)
    names = [arguments.database] if arguments.database else list_backed_up_databases(target)
    if not names:
        raise ArchiveError(f"there are no backups in {arguments.place}. {PARENT_FOLDER_HINT}")
    return [BackupArchive(target, name) for name in names]


def _add_schedule_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("database", nargs="?", help="default: show all schedules")
    parser.add_argument(
        "place", nargs="?", type=parse_non_empty, help="s3://BUCKET/PREFIX, or a folder that all nodes have"
    )
    parser.add_argument("--off", action="store_true", help="end the backups; their files stay")
    for name, text in DURATION_OPTION_HELP.items():
        parser.add_argument(f"--{name}", metavar="TIME", help=text)


def _run_schedule(arguments: argparse.Namespace) -> int:
    """Set, remove or show backup schedules."""
    from raftdoc.tools.backup.schedules import set_schedule, show_schedules

    periods = {name: period for name in DURATION_OPTION_HELP if (period := getattr(arguments, name)) is not None}
    if (arguments.off or periods) and (arguments.off == bool(arguments.place) or not arguments.database):
        arguments.command_parser.error("name the database, and either a place or --off")
    if arguments.off and periods:
        arguments.command_parser.error(
            f"--off ends all backups of the database, so it cannot have --{next(iter(periods))}. "
            "To change a time or to end the drills, set the schedule again with its place"
        )
    with create_client(arguments) as client:
        if arguments.off:
            is_ended = client.end_backup(arguments.database)
            print(f"{arguments.database}: no more backups" if is_ended else f"{arguments.database} had no schedule")
            return 0
        if arguments.place:
            return set_schedule(client, arguments.database, arguments.place, periods)
        return show_schedules(client, arguments.database)
