"""`raftdoc copy`: a database as a new one, on the same cluster or on another, while it is written to."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftdoc.cli.commands import (
    EXIT_BAD_NEWS,
    CannotRun,
    Subparsers,
    add_command,
    complain,
    counted,
    tell,
    whole_number,
)
from raftdoc.cli.connection import add_connection, for_other_cluster, options_of, refusal, urls_of
from raftdoc.cli.progress import Progress
from raftdoc.limits import PARTS_MAX

if TYPE_CHECKING:
    from raftdoc.backup.records import Record
    from raftdoc.cli.backup_taking import End, Taking
    from raftdoc.cli.new_database import NewDatabase
    from raftdoc.client.client import AsyncClient

DESCRIPTION = """\
  raftdoc copy shop shop-test
  raftdoc copy shop shop --url http://10.0.0.1:8101 --to http://10.1.0.1:8101
  raftdoc copy shop shop --url http://10.0.0.1:8101 --to http://10.1.0.1:8101 --follow

The new database has documents, options and indexes as of one moment. It gets its name when it was read back and
compared. With --follow the copy goes on with what changes, until Ctrl-C. So an application can move to another cluster
with a pause of seconds: stop its writes, wait until the copy is `up to date` as of a later moment, end the copy, and
start it there.

If the cluster of --to is locked, run `raftdoc login --url URL` for it first: --user and RAFTDOC_TOKEN are only for the
cluster that the database comes from. A login ends after twelve hours, and a copy that follows cannot go on after that.
For a longer one, use tokens: `raftdoc login --help` says where that of the other cluster goes.

Exit code 0: it is copied. 1: a cluster refused, or the copy differs.
"""
BATCH_RECORDS: Final = 4000
BATCH_BYTES: Final = 4 << 20
PATIENCE_S: Final = 0.2
"""A feed that says nothing for so long is asked whether there is more."""
HOLD_S: Final = 1.0
"""How long a copy that follows collects changes while they come without a pause."""
NOTE_S: Final = 5.0
"""How long one has to wait at least between two notes of how far a copy has come."""
NEAR_S: Final = 60.0
"""A copy that follows gets its name when it is so near to its database."""
LOOK_S: Final = 5.0
"""How often a copy that follows looks up the indexes and the options of the collections."""
RENAME: Final = "rename"
REMAKING: Final = frozenset({"drop", RENAME})
"""Another collection has the name then, in the copy without what it has to have."""
GONE: Final = frozenset({"compacted", "database_replaced", "invalid_cursor"})
"""What follows the last note cannot be had."""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(
        commands, "copy", run, summary="copy a database, also to another cluster", description=DESCRIPTION
    )
    add_connection(parser)
    parser.add_argument("database")
    parser.add_argument("name", help="name of the new database")
    parser.add_argument("--to", metavar="URL", action="append", help="node of the other cluster (default: the same)")
    parser.add_argument("--parts", metavar="N", type=whole_number(1, PARTS_MAX), help="spread it (default: as it is)")
    parser.add_argument("--follow", action="store_true", help="go on with what changes, until Ctrl-C")


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.backup.manifest import ArchiveFault
    from raftdoc.client.errors import RaftdocError

    try:
        with Progress("records") as progress:
            asyncio.run(_copy(arguments, progress))
    except ArchiveFault as error:
        complain(str(error))
        return EXIT_BAD_NEWS
    except RaftdocError as error:
        complain(refusal(arguments, error))
        return EXIT_BAD_NEWS
    return 0


class State(NamedTuple):
    """How far a copy has come: its note in the cluster."""

    cluster: str
    database: str
    """What is copied, and from which cluster."""
    parts: int | None
    """How many were asked for."""
    token: str = ""
    """The feed goes on behind it."""
    last: Sequence[Any] | None = None
    """The collection and the id of the last document that the feed has told by then, before it has told all."""
    has_all: bool = False
    """The feed has told all documents: only changes follow."""


class Batch(list["Record"]):
    """Records that are sent together: a few that are large, or many."""

    byte_count = 0

    def append(self, record: Record) -> None:
        super().append(record)
        self.byte_count += len(record.line)

    @property
    def is_full(self) -> bool:
        return len(self) >= BATCH_RECORDS or self.byte_count >= BATCH_BYTES


async def _copy(arguments: argparse.Namespace, progress: Progress) -> None:
    from raftdoc.cli.new_database import NewDatabase
    from raftdoc.client.client import AsyncClient
    from raftdoc.client.errors import LoginRequired

    there = for_other_cluster(arguments, arguments.to) if arguments.to else arguments
    async with (
        AsyncClient(urls_of(arguments), options_of(arguments)) as source,
        AsyncClient(urls_of(there), options_of(there)) as target,
    ):
        await _check_login(target, there)
        new = NewDatabase(target, arguments.name)
        try:
            taking, count = await fill(
                source, arguments.database, new, progress, arguments.parts, is_followed=arguments.follow
            )
            progress.say("")
            tell(f"{arguments.name}: {counted(count, 'document')}, as {arguments.database} was a moment ago")
            if arguments.follow:
                await follow(taking, new, progress)
        except LoginRequired:
            # The login of either cluster may have ended meanwhile.
            await _check_login(target, there)
            raise


async def _check_login(client: AsyncClient, arguments: argparse.Namespace) -> None:
    """Raise CannotRun, with what helps, if a cluster does not let the command in."""
    from raftdoc.client.errors import LoginRequired

    try:
        await client.databases()
    except LoginRequired as error:
        raise CannotRun(refusal(arguments, error)) from None


async def fill(
    client: AsyncClient,
    database: str,
    new: NewDatabase,
    progress: Progress,
    parts: int | None = None,
    *,
    is_followed: bool = False,
) -> tuple[Taking, int]:
    """Copy a database as of one moment; return what reads it, and the number of its documents.

    With `is_followed`, the copy also gets what has changed since then, because it is to go on with that.

    An attempt that was broken off goes on, if the changes since then are still kept. One into parts begins anew when a
    collection is renamed.

    Raises:
        ArchiveFault: the new database does not hold what was sent.
        RaftdocError: of either cluster.
    """
    from raftdoc.cli.backup_taking import Taking
    from raftdoc.cli.new_database import CannotFollow
    from raftdoc.client.errors import RaftdocError
    from raftdoc.ids import REVISION_ORDINAL_BITS

    note, taking = await new.left(), Taking(client, database)
    state = State(await taking.cluster_id(), database, parts)
    left = None
    if note is not None and note.keys() == set(State._fields) and State(**note)[:3] == state[:3] and note["token"]:
        left = State(**note)
    while True:
        if left is None:
            end = await taking.end()
            count = max(1, len(end.positions) - 1) if parts is None else parts
            highest = max(end.positions.values())
            await new.create(highest >> REVISION_ORDINAL_BITS, state._asdict(), end.collections, count)
        try:
            async with new:
                taking, count = await _fill(client, left or state, new, progress)
                if is_followed:
                    await _catch_up(taking, new, progress)
                    await new.postpone_uploads()
                await new.publish()
                return taking, count
        except CannotFollow as error:
            reason = str(error)
        except RaftdocError as error:
            if left is None or error.code not in GONE:
                raise
            reason = error.detail
        complain(f"{reason}: the copy begins anew")
        left = None


async def _fill(client: AsyncClient, state: State, new: NewDatabase, progress: Progress) -> tuple[Taking, int]:
    from raftdoc.backup.manifest import WHOLE
    from raftdoc.cli.backup_taking import End, Taking, read_checksums
    from raftdoc.statemachine.checksum import SEPARATOR

    taking = Taking(client, state.database, token=state.token)
    new.options_of = taking.options_of
    checksums: dict[str, str] = {}

    async def find_end() -> End:
        nonlocal checksums
        end = await taking.end()
        answer = await read_checksums(client, state.database, is_live=True)
        checksums = answer.member("checksums", dict)
        return end._replace(state=answer.fields["Raftdoc-Index"])

    if state.last:
        # What was stored behind it may have been deleted since: the feed only tells what is there now.
        await new.cut_back(*state.last)
    end = await find_end() if state.has_all else None
    batch = Batch()
    count, noted_s = 0, time.monotonic()
    async for record in taking.records_until(end, find_end):
        # Everything else may be done twice. So there is a note before a rename, and one behind it.
        is_at_rename = RENAME in (getattr(record, "operation", ""), batch[-1].operation if batch else "")
        if isinstance(record, End) or batch.is_full or is_at_rename:
            await new.take(batch)
            count += len(batch)
            progress.show(count)
            told = [each for each in batch if each.is_of_snapshot]
            last = (told[-1].collection, told[-1].id) if told else state.last
            # The token is that of the record before this one.
            state = state._replace(token=taking.token, last=last if end is None else None, has_all=end is not None)
            # The documents of several parts come side by side: nobody could tell which ones are behind a note.
            is_in_order = end is not None or (bool(batch) and batch[-1].place == WHOLE)
            if is_at_rename or (is_in_order and time.monotonic() - noted_s >= NOTE_S):
                await new.note(state._asdict())
                noted_s = time.monotonic()
            batch = Batch()
        if isinstance(record, End):
            end = record
        else:
            batch.append(record)
            if end is not None and record.operation in REMAKING:
                end = _remade(end, record)
    await new.take(batch)
    assert end is not None, "a feed ended"
    progress.say("comparing")
    await new.check(checksums)
    # The feed does not tell of a collection that went before it had come to its documents.
    await new.drop_others(checksums.keys())
    await new.complete(end.collections, progress)
    await new.keep_changes(end.changes)
    return taking, sum(int(checksum.split(SEPARATOR)[1]) for checksum in checksums.values())


def _remade(end: End, record: Record) -> End:
    """Return an end whose collections have followed a drop or a rename, unless they were listed after it.

    They are listed a moment before the checksums are read, which say where the copy ends.
    """
    if record.position <= end.positions[record.place]:
        return end
    named = {each.name: each for each in end.collections}
    collection = named.pop(record.collection, None)
    if collection is not None and record.operation == RENAME:
        named[record.to] = collection._replace(name=record.to)
    return end._replace(collections=tuple(named.values()))


async def _catch_up(taking: Taking, new: NewDatabase, progress: Progress) -> None:
    """Do what has changed since the moment that was copied, until little is left.

    Comparing and indexing may take hours, and the copy must not have its name yet. With a name, it deletes what is due
    by its old documents and indexes.
    """
    from raftdoc.backup.records import Record

    progress.say("catching up")
    took_s = NEAR_S
    while took_s >= NEAR_S:
        began_s = time.monotonic()
        batch, end = Batch(), await taking.end()
        async for record in taking.records_until(end):
            assert isinstance(record, Record), record
            if record.operation == RENAME:
                # An attempt that goes on from the last note would do it twice: the next one has to begin anew.
                await new.note({"token": ""})
            batch.append(record)
            if batch.is_full:
                await _send(new, batch)
                batch = Batch()
        await _send(new, batch)
        await new.align(end.collections)
        took_s = time.monotonic() - began_s


async def follow(taking: Taking, new: NewDatabase, progress: Progress) -> None:
    """Do in the copy what changes in the database, for ever.

    The feed tells nothing of indexes and rules. They are looked up, and follow when the feed has come as far. That must
    not wait for a pause of the writes: an index that the database has dropped may delete documents in the copy.
    """
    from raftdoc.backup.manifest import HOME, shown_time

    batch = Batch()
    began_s = 0.0
    is_told, is_built = False, True
    written_ms = told_ms = 0
    known: End | None = None
    """What the copy is like."""
    ahead: End | None = None
    """What it has to be like."""
    looked_s, is_of_pause = time.monotonic(), False
    async for record in taking.records(patience_s=PATIENCE_S):
        is_pause = record.operation == "token"
        if not is_pause:
            began_s = began_s if batch else time.monotonic()
            batch.append(record)
            is_told, written_ms = False, max(written_ms, record.time_ms)
            if not batch.is_full and time.monotonic() - began_s < HOLD_S:
                continue
        if await _send(new, batch):
            known = ahead = None
        batch = Batch()
        if ahead is None:
            if (is_pause and not is_told) or time.monotonic() - looked_s >= LOOK_S:
                ahead, looked_s, is_of_pause = await taking.end(known), time.monotonic(), is_pause
        elif (HOME in ahead.positions or record.position >= ahead.position) and await taking.has_told(ahead):
            is_other = known is None or _forms(known) != _forms(ahead)
            known, ahead = ahead, None
            if not (is_pause and is_of_pause):
                # The changes must not wait for the build of an index, and the user waits for a later moment.
                if is_other:
                    await new.align(known.collections)
                    is_built = False
                continue
            if is_other or not is_built:
                await new.complete(known.collections, progress)
                is_built = True
            news = f"up to date as of {shown_time(known.time_ms)}"
            # Only a terminal shows the progress. A log needs a line with a moment after the last write too.
            if is_told and told_ms > written_ms:
                progress.say(news)
            else:
                progress.say("")
                tell(news)
                is_told, told_ms = True, known.time_ms


async def _send(new: NewDatabase, batch: Sequence[Record]) -> bool:
    """Do what records say; return whether indexes or rules have to be looked up anew."""
    from raftdoc.cli.new_database import Refused, Rule, postponed

    left: Sequence[Record] = list(map(postponed, batch))
    lifted: set[Rule] = set()
    while True:
        try:
            await new.send(left)
            return bool(lifted) or any(record.operation in REMAKING for record in batch)
        except Refused as refusal:
            if refusal.rule is None or refusal.rule in lifted:
                raise
            # The database took them, so it did not have this rule then. Its rules of now must wait for the feed: they
            # may refuse the documents too, or belong to another collection that has got the name.
            await new.lift(refusal.rule)
            lifted.add(refusal.rule)
            left = refusal.records


def _forms(end: End) -> list[tuple[object, ...]]:
    """Return what does not come with documents."""
    # The order of the fields of an index counts.
    return [(each.name, each.id, each.options, repr(each.indexes)) for each in end.collections]
