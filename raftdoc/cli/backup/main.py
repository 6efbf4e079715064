"""`raftdoc backup`: writes backups to a folder, tells what can be restored, proves it, and restores it."""

from __future__ import annotations

import argparse
import asyncio
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from raftdoc.cli.backup.schedule import add_arguments
from raftdoc.cli.commands import (
    EXIT_BAD_NEWS,
    EXIT_USAGE,
    Subparsers,
    add_command,
    complain,
    counted,
    database_name,
    named_path,
    not_empty,
    period_ms,
    table,
    whole_number,
)
from raftdoc.cli.connection import add_connection, options_of, refusal, urls_of
from raftdoc.limits import SHARDS_MAX
from raftdoc.tools.progress import Progress

if TYPE_CHECKING:
    from raftdoc.tools.backup.archive import Archive, Listing
    from raftdoc.tools.backup.chains import Chain
    from raftdoc.tools.backup.manifest import Manifest
    from raftdoc.tools.backup.restore import Restored
    from raftdoc.tools.backup.target import Target

DESCRIPTION = """\
  raftdoc backup schedule shop s3://bucket/backups   the cluster does it all by itself from now on
  raftdoc backup create shop /mnt/backups     all documents the first time, then only what has changed
  raftdoc backup list /mnt/backups            which databases and moments can be restored
  raftdoc backup verify /mnt/backups          read everything, and compare it with what the cluster had
  raftdoc backup restore shop /mnt/backups --at 2026-12-19T22:15:00Z --as shop-before
  raftdoc backup restore shop /mnt/backups --only orders/42     put one document back into the living database
  raftdoc backup prune shop /mnt/backups --keep 30d
  raftdoc backup keep shop s3://bucket/backups --every 1m       does all of this by itself, until Ctrl-C

Run `create` as often as you want to be able to lose nothing, for example every minute. It reads the changes as `raftdoc
watch` does, beside all other work. A backup can restore each moment that it covers, not only its end. `list`, `verify`
and `prune` need no cluster.

`prune` verifies the newest backups first, and deletes nothing if that fails. It trusts the clock of this machine: if
that is ahead by more than --keep, only the newest backup of all documents and those that follow it stay.

Exit code 0: it is done. 1: the cluster refused, or a backup is damaged or missing. 2: the folder cannot be read or
written.
"""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "backup", run, summary="back databases up and restore them", description=DESCRIPTION)
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    create = actions.add_parser("create", help="write a backup of a database", allow_abbrev=False)
    restore = actions.add_parser("restore", help="make a new database from a backup", allow_abbrev=False)
    prune = actions.add_parser("prune", help="delete backups that are no longer needed", allow_abbrev=False)
    for action in (create, restore):
        add_connection(action)
    for action in (create, restore, prune):
        action.add_argument("database", type=database_name)
        action.add_argument("place", type=not_empty, help="a folder, or s3://BUCKET/PREFIX")
    restore.add_argument(
        "--only",
        metavar="COLLECTION/ID",
        type=_document_name,
        action="append",
        help="put single documents back into the living database",
    )
    keep = actions.add_parser("keep", help="back a database up until Ctrl-C", allow_abbrev=False)
    add_connection(keep)
    keep.add_argument("database", type=database_name)
    keep.add_argument("place", type=not_empty, help="a folder, or s3://BUCKET/PREFIX")
    keep.add_argument("--every", metavar="1m", type=period_ms, default="1m", help="how much one may lose (default: 1m)")
    keep.add_argument("--full", metavar="7d", type=period_ms, default="7d", help="all documents so often (default: 7d)")
    keep.add_argument("--verify", metavar="1d", type=period_ms, default="1d", help="read it all so often (default: 1d)")
    keep.add_argument(
        "--keep",
        metavar="30d",
        type=_keep_ms,
        help="how far back one wants to go (default: 30d, and backups from before this command stay)",
    )
    keep.add_argument("--drill", metavar="30d", type=period_ms, help="try to restore so often (default: never)")
    keep.add_argument(
        "--metrics", metavar="FILE", type=named_path, help="write metrics for Prometheus' node exporter there"
    )
    key = actions.add_parser("key", help="make a key to encrypt backups with", allow_abbrev=False)
    key.add_argument("file", type=named_path)
    create.add_argument("--full", action="store_true", help="all documents, not only what has changed")
    restore.add_argument(
        "--at", metavar="TIME", type=_moment, help="as it was then (default: the end of the last backup)"
    )
    restore.add_argument(
        "--parts", metavar="N", type=whole_number(1, SHARDS_MAX), help="spread the new database (default: as it was)"
    )
    restore.add_argument(
        "--as", dest="name", metavar="NAME", type=database_name, help="name of the new database (default: its own)"
    )
    prune.add_argument("--keep", metavar="30d", type=_keep_ms, required=True, help="how far back one wants to go")
    for name, text in (("list", "show what can be restored"), ("verify", "read all backups, and compare")):
        action = actions.add_parser(name, help=text, allow_abbrev=False)
        action.add_argument("place", type=not_empty, help="a folder, or s3://BUCKET/PREFIX")
        action.add_argument("database", type=database_name, nargs="?", help="default: all")
    show = actions.add_parser("show", help="show the backups of a database, and what they have", allow_abbrev=False)
    show.add_argument("place", type=not_empty, help="a folder, or s3://BUCKET/PREFIX")
    show.add_argument("database", type=database_name)
    users = actions.add_parser("restore-users", help="restore users, roles, tokens and schedules", allow_abbrev=False)
    add_connection(users)
    users.add_argument("place", type=not_empty, help="where scheduled backups are: a folder, or s3://BUCKET/PREFIX")
    users.add_argument("--at", metavar="TIME", type=_moment, help="as they were then (default: the last ones)")
    scheduling = actions.add_parser("schedule", help="have the cluster do it all by itself", allow_abbrev=False)
    add_connection(scheduling)
    add_arguments(scheduling)
    # Nodes start this one themselves: it is not listed.
    attend = actions.add_parser("attend")
    for action in actions.choices.values():
        if action not in (key, attend, scheduling):
            action.add_argument("--key-file", metavar="FILE", type=named_path, help="key of encrypted backups")


def _keep_ms(text: str) -> int:
    """Return how long backups stay, for argparse."""
    keep_ms = period_ms(text)
    # Safety: an operator who means six months by 6m would lose all but the newest backups.
    if text.endswith("m") and (count := int(text[:-1])) < 60:
        raise argparse.ArgumentTypeError(
            f"{text} is ambiguous: write {count * 31}d for months, or {count * 60}s for minutes"
        )
    return keep_ms


def _moment(text: str) -> int:
    """Return a time as milliseconds since 1970; without a zone it is the machine's."""
    try:
        moment = datetime.fromisoformat(text)
        # A float can lose the millisecond that names a manual backup.
        seconds = int(moment.replace(microsecond=0).timestamp())
        # Messages show it in UTC, where its year may be out of range.
        datetime.fromtimestamp(seconds, UTC)
        return seconds * 1000 + moment.microsecond // 1000
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a time such as 2026-12-19T22:15:00Z") from None


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.client.errors import RaftdocError
    from raftdoc.errors import InvalidRequest
    from raftdoc.server.config import add_store_times
    from raftdoc.tools.backup.manifest import ArchiveFault

    add_store_times()
    act: Callable[[argparse.Namespace], int] = ACTIONS[arguments.action]
    try:
        return act(arguments)
    except ArchiveFault as error:
        complain(str(error))
    except InvalidRequest as error:
        complain(error.detail)
        return EXIT_USAGE
    except RaftdocError as error:
        complain(refusal(arguments, error))
    except OSError as error:
        complain(str(error))
        return EXIT_USAGE
    return EXIT_BAD_NEWS


def _create(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.manifest import shown_time

    archive = _archive(arguments)
    chain, listing = archive.to_go_on()
    complain(*listing.faults)
    follows = None if arguments.full or chain is None else chain.backups[-1]
    with Progress("records") as progress:
        # Where a part has no leader, this takes until it has one.
        progress.say("waiting for the state of all parts")
        backup = asyncio.run(_take(arguments, archive, listing.backups, follows, progress.show))
        if chain is not None and backup.base is not None and not archive.has(chain):
            complain("the backups that this one follows were deleted meanwhile: all documents are read again")
            orphan, backup = backup, asyncio.run(_take(arguments, archive, listing.backups, None, progress.show))
            archive.delete(orphan)
    what = "all documents" if backup.base is None else "what has changed"
    print(f"{arguments.database}: {what}, {backup.byte_count} bytes, up to {shown_time(backup.until_ms)}")
    return 0


async def _take(
    arguments: argparse.Namespace,
    archive: Archive,
    others: list[Manifest],
    follows: Manifest | None,
    show: Callable[[int], None],
) -> Manifest:
    """Write the next backup of a database, beside the `others` that are there."""
    from raftdoc.client.client import AsyncClient
    from raftdoc.client.errors import RaftdocError
    from raftdoc.tools.backup.continuous import NEW_BASE
    from raftdoc.tools.backup.take import Taking

    async with AsyncClient(urls_of(arguments), options_of(arguments)) as client:
        try:
            return await Taking(client, archive.database, show, manual_beside=others).take(archive.target, follows)
        except RaftdocError as error:
            # The rename of a collection can end a backup of all documents as `compacted`.
            if error.code not in ({"compacted"} if follows is None else NEW_BASE):
                raise
            complain(f"{error.detail}: all documents are read again")
            return await Taking(client, archive.database, show, manual_beside=others).take(archive.target, None)


def _restore(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.archive import BadContents
    from raftdoc.tools.backup.manifest import shown_time

    if arguments.only and (arguments.name or arguments.parts):
        arguments.command_parser.error(
            "--only puts documents back into the living database: it cannot have --as or --parts"
        )
    archive = _archive(arguments)
    name = arguments.name or arguments.database
    try:
        if arguments.only:
            return _put_back(arguments, archive)
        with Progress("records") as progress:
            restored = asyncio.run(_bring_back(arguments, archive, name, progress))
    except BadContents as error:
        complain(str(error))
        complain(*_ways_around(archive, archive.listing(), error.backup))
        return EXIT_BAD_NEWS
    moment = shown_time(restored.time_ms)
    print(f"{name}: {counted(restored.document_count, 'document')}, as {arguments.database} was at {moment}")
    print("what idempotency keys did is not known here, and feeds have to begin anew")
    print(f"no backups of {name} are scheduled yet: raftdoc backup schedule {name} PLACE --keep TIME")
    return 0


def _ways_around(archive: Archive, listing: Listing, damaged: Manifest) -> list[str]:
    """Return how to restore what came before a damaged backup, if anything did."""
    from raftdoc.tools.backup.manifest import shown_time

    ways, name = [], f"{archive.database}/{damaged.name}"
    time_ms = archive.time_without(damaged, listing)
    if time_ms is not None:
        ways.append(f"to restore an earlier moment that does not need {name}, use --at {shown_time(time_ms)}")
    base = next((each for each in listing.backups if each.name == damaged.base), None)
    if base is not None and (time_ms is None or time_ms < base.until_ms):
        ways.append(f"to restore the moment {shown_time(base.until_ms)}, first move {name} out of {archive.target}")
    return ways


async def _bring_back(arguments: argparse.Namespace, archive: Archive, name: str, progress: Progress) -> Restored:
    from raftdoc.tools.backup.new_database import NewDatabase
    from raftdoc.tools.backup.restore import restore
    from raftdoc.tools.reporting_client import ReportingClient

    async with ReportingClient(urls_of(arguments), options_of(arguments)) as client:
        new = NewDatabase(client, name)
        with new.advising():
            return await restore(archive, arguments.at, new, progress, parts=arguments.parts)


def _document_name(text: str) -> str:
    """Return a name such as `orders/42`, for argparse."""
    collection, _, id = text.partition("/")
    if not collection or not id:
        raise argparse.ArgumentTypeError(
            f"it must name one document, such as orders/42, not {text!r}. To get a whole collection back, restore the "
            "database with --as NAME, and export the collection from there"
        )
    return text


def _put_back(arguments: argparse.Namespace, archive: Archive) -> int:
    """Put single documents back into the living database."""
    from raftdoc.client.errors import RaftdocError
    from raftdoc.tools.backup.manifest import shown_time
    from raftdoc.tools.backup.restore import newest_of, put_back, tell_of_doubts
    from raftdoc.tools.reporting_client import ReportingClient

    listing = archive.listing()
    moment = archive.moment_at(arguments.at, listing)
    tell_of_doubts(listing, moment, arguments.at)
    if moment.time_ms != arguments.at:
        # With parts, it can be as long before the time as one backup is before the next.
        before = "" if arguments.at is None else " before that time"
        complain(f"the last moment that the backups have{before} is {shown_time(moment.time_ms)}: this one is used")
    found = newest_of(archive.records(moment.chain, moment), arguments.only)
    missing = [name for name, record in found.items() if record is None]
    if missing:
        complain(f"the backup does not have {', '.join(missing)} at this moment: nothing was written")
        complain("""an id that is not text, such as an ObjectId, must be JSON: --only 'orders/{"$oid": "65f0..."}'""")
        return EXIT_BAD_NEWS

    written: list[str] = []

    async def write() -> None:
        async with ReportingClient(urls_of(arguments), options_of(arguments)) as client:
            for name, record in found.items():
                assert record is not None, name
                try:
                    await put_back(client, arguments.database, record)
                except (RaftdocError, asyncio.CancelledError, KeyboardInterrupt) as error:
                    if not isinstance(error, RaftdocError) or error.outcome != "not_applied":
                        complain(f"{name} may have been written: its request was under way")
                    raise
                written.append(name)

    try:
        asyncio.run(write())
    finally:
        # They stay, also if a later one is refused.
        if written:
            print(f"{arguments.database}: {', '.join(written)} as in the backup", flush=True)
    return 0


def _keep(arguments: argparse.Namespace) -> int:
    """Write backups, verify them and delete old ones, until this is ended."""
    from raftdoc.cli.backup.attend import until
    from raftdoc.client.client import AsyncClient
    from raftdoc.database.backups.options import Schedule
    from raftdoc.tools.backup.continuous import ContinuousBackup
    from raftdoc.tools.backup.report import KeepingReport

    archive = _archive(arguments)
    schedule = Schedule(arguments.every, arguments.full, verify_ms=arguments.verify, drill_ms=arguments.drill or 0)
    schedule = schedule._replace(keep_ms=arguments.keep or schedule.keep_ms, spares_earlier=arguments.keep is None)

    async def keep() -> None:
        async with AsyncClient(urls_of(arguments), options_of(arguments)) as client:
            report = KeepingReport(arguments.database, arguments.metrics)
            await ContinuousBackup(client, archive, schedule, tell=report, since_ms=time.time_ns() // 1_000_000).run()

    async def keep_on() -> None:
        ended = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, ended.set)
        await until(ended.wait(), keep())

    asyncio.run(keep_on())
    return 0


def _restore_users(arguments: argparse.Namespace) -> int:
    from raftdoc.cli.backup.restore_users import restore_users

    asyncio.run(restore_users(arguments, _target(arguments)))
    return 0


def _schedule(arguments: argparse.Namespace) -> int:
    from raftdoc.cli.backup.schedule import schedule

    return schedule(arguments)


def _attend(_: argparse.Namespace) -> int:
    from raftdoc.cli.backup.attend import attend

    asyncio.run(attend())
    return 0


def _list(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.manifest import shown_time

    rows, faults = [], []
    for archive in _archives(arguments):
        listing = _listing_of(archive)
        faults += listing.faults
        for chain in listing.chains:
            byte_count = sum(backup.byte_count for backup in chain.backups)
            moments = shown_time(chain.from_ms), shown_time(chain.until_ms)
            rows.append((archive.database, *moments, len(chain.backups), byte_count))
    print(table(("database", "from", "until", "backups", "bytes"), rows))
    complain(*faults)
    return EXIT_BAD_NEWS if faults else 0


def _show(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.chains import newest
    from raftdoc.tools.backup.manifest import shown_time

    archive = _archive(arguments)
    listing = _listing_of(archive)
    chains, faults = listing.chains, listing.faults
    if not chains:
        complain(*faults)
        return EXIT_BAD_NEWS
    rows = [
        (
            backup.name,
            "all documents" if backup.base is None else "what has changed",
            shown_time(backup.until_ms),
            backup.byte_count,
            "yes" if backup.is_manual else "",
        )
        for chain in chains
        for backup in listing.ends_in(chain)
    ]
    print(table(("backup", "has", "until", "bytes", "manual"), rows))
    collections = [
        (one.name, one.document_count, one.document_bytes, ", ".join(index["name"] for index in one.indexes))
        for one in newest(chains).backups[-1].collections
    ]
    print("\nat the end of the last one:\n" + table(("collection", "documents", "bytes", "indexes"), collections))
    complain(*faults)
    return EXIT_BAD_NEWS if faults else 0


def _verify(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.archive import BadContents
    from raftdoc.tools.backup.manifest import ArchiveFault, Unread, shown_time
    from raftdoc.tools.backup.verify import verify

    faults = []
    for archive in _archives(arguments):
        listing = _listing_of(archive)
        faults += listing.faults
        for chain in listing.chains:
            moments = f"from {shown_time(chain.from_ms)} to {shown_time(chain.until_ms)}"
            try:
                verify(archive, chain)
            except Unread as error:
                faults.append(f"{error}: the backups {moments} are not verified; try again when the file can be read")
                continue
            except BadContents as error:
                verdict = "bring nothing back as it was" if error.backup.base is None else "are whole only before it"
                faults += [f"{error}: the backups {moments} {verdict}", *_ways_around(archive, listing, error.backup)]
                continue
            except ArchiveFault as error:
                # The others may be what is left.
                faults.append(f"{error}: the backups {moments} {_verdict_on(archive, chain)}")
                continue
            print(f"{archive.database}: {counted(len(chain.backups), 'backup')} verified, {moments}", flush=True)
    complain(*faults)
    return EXIT_BAD_NEWS if faults else 0


def _verdict_on(archive: Archive, chain: Chain) -> str:
    """Return what it means that a chain has failed its verification."""
    with suppress(OSError):
        if not archive.has(chain):
            # A share that went away looks the same, so this is no success.
            return "disappeared while they were read: if a prune or a schedule has deleted them, verify again"
    return "bring nothing back as it was"


def _prune(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.chains import newest
    from raftdoc.tools.backup.compaction import prune
    from raftdoc.tools.backup.manifest import ArchiveFault, Unread
    from raftdoc.tools.backup.verify import verify

    archive = _archive(arguments)
    listing = archive.listing()
    try:
        # Safety: a listing does not show damage within a file, and what would be deleted may be the only good backup.
        if listing.chains:
            verify(archive, newest(listing.chains))
    except ArchiveFault as error:
        helps = "try again when the file can be read" if isinstance(error, Unread) else "run `create --full` first"
        complain(*listing.faults, f"{error}. The newest backups are not verified, so nothing was deleted: {helps}")
        return EXIT_BAD_NEWS
    count = prune(archive, listing, time.time_ns() // 1_000_000, arguments.keep)
    complain(*listing.faults)
    print(f"{arguments.database}: {counted(count, 'backup')} deleted")
    if not listing.chains:
        unusable = f"there is no backup of {archive.database} in {archive.target} that can be used"
        complain(unusable if listing.faults else archive.absence)
        return EXIT_BAD_NEWS
    return 0


def _key(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.backup.encryption import make_key

    make_key(arguments.file)
    print(f"{arguments.file}: keep a copy elsewhere, because nobody can read the backups without this key")
    return 0


def _target(arguments: argparse.Namespace) -> Target:
    """Return the place that a command names."""
    from raftdoc.tools.backup.destinations import open_destination

    return open_destination(arguments.place, arguments.key_file, is_new=arguments.action in ("create", "keep"))


def _archive(arguments: argparse.Namespace) -> Archive:
    from raftdoc.tools.backup.archive import Archive

    return Archive(_target(arguments), arguments.database)


def _archives(arguments: argparse.Namespace) -> list[Archive]:
    from raftdoc.tools.backup.archive import LOOK_ABOVE, Archive, databases_in
    from raftdoc.tools.backup.manifest import ArchiveFault

    target = _target(arguments)
    names = [arguments.database] if arguments.database else databases_in(target)
    if not names:
        raise ArchiveFault(f"there are no backups in {arguments.place}. {LOOK_ABOVE}")
    return [Archive(target, name) for name in names]


def _listing_of(archive: Archive) -> Listing:
    """Return what is there. It is a fault that there is no backup at all."""
    listing = archive.listing()
    if unfinished := listing.unfinished:
        complain(unfinished)
    if not listing.chains and not listing.faults:
        return listing._replace(faults=[archive.absence])
    return listing


ACTIONS: Final = {
    "create": _create,
    "keep": _keep,
    "attend": _attend,
    "schedule": _schedule,
    "restore-users": _restore_users,
    "restore": _restore,
    "list": _list,
    "show": _show,
    "verify": _verify,
    "prune": _prune,
    "key": _key,
}
