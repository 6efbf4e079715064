"""`raftdoc copy --follow` does what changes soon, also where changes come without a pause."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, cast

import orjson
import pytest

from raftdoc.backup.manifest import HOME, WHOLE, shown_time
from raftdoc.backup.records import Record, parse_record
from raftdoc.cli import copy_database, new_database
from raftdoc.cli.backup_taking import End, Taking
from raftdoc.cli.main import main
from raftdoc.cli.new_database import NewDatabase, Refused
from raftdoc.cli.progress import Progress
from raftdoc.client.call import Answer
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import LoginRequired, NotFound
from raftdoc.database.files.layout import UPKEEP
from raftdoc.database.files.turns import note_of
from raftdoc.ids import Index
from raftdoc.query.expressions.calendar import iso_text
from raftdoc.statemachine.change_log import end_of

CHANGES = [parse_record(b'{"op":"delete","at":"0:%d","collection":"orders","_id":%d}' % (at, at)) for at in range(5)]


class BusyFeed:
    """Tells one change after the other, and never that nothing follows yet."""

    async def records(self, **_: Any) -> AsyncIterator[Record]:
        for change in CHANGES:
            yield change


class Copy:
    def __init__(self) -> None:
        self.sent: list[Record] = []

    async def send(self, records: Sequence[Record]) -> None:
        self.sent += records


@pytest.mark.parametrize(("hold_s", "count"), [(0.0, 5), (3600.0, 0)])
async def test_changes_that_come_without_a_pause_are_held_for_a_moment_only(
    monkeypatch: pytest.MonkeyPatch, hold_s: float, count: int
) -> None:
    monkeypatch.setattr(copy_database, "HOLD_S", hold_s)
    copy = Copy()
    await copy_database.follow(cast("Taking", BusyFeed()), cast("NewDatabase", copy), Progress("records"))
    assert copy.sent == CHANGES[:count]


async def test_an_upload_is_not_given_up_in_a_copy_while_the_command_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turns, notes of replaced files and documents of other collections stay as they are."""
    upload, old = {"$oid": "1" * 24}, {"$oid": "2" * 24}
    documents = [
        (UPKEEP, note_of(upload, upload, 1000)),
        (UPKEEP, note_of(upload, old, 1000)),
        (UPKEEP, b'{"_id":7,"last":1}'),
        ("orders", note_of(upload, upload, 1000)),
    ]
    records = [
        CHANGES[0]._replace(operation="insert", collection=name, id=orjson.loads(text)["_id"], document=text)
        for name, text in documents
    ]

    class Feed:
        async def records(self, **_: Any) -> AsyncIterator[Record]:
            for record in records:
                yield record

    monkeypatch.setattr(copy_database, "HOLD_S", 0)
    copy, next_week_ms = Copy(), int(time.time() + 7 * 24 * 3600) * 1000
    await copy_database.follow(cast("Taking", Feed()), cast("NewDatabase", copy), Progress("records"))
    note = orjson.loads(copy.sent[0].document or b"")
    assert note.pop("delete_after")["$date"] > iso_text(next_week_ms)
    assert note == {"_id": upload, "files_id": upload}
    assert copy.sent[1:] == records[1:]


class Strict:
    """A cluster whose collection refuses each document for the first of some errors, until its rule is taken away."""

    def __init__(self, *errors: dict[str, str]) -> None:
        self.errors = list(errors)
        self.changed: list[str] = []

    async def call(self, method: str, path: str, *_: Any, body: bytes = b"", **__: Any) -> Answer:
        if method == "GET":
            return Answer(200, {}, b'{"indexes":[{"name":"mail"},{"name":"other"}]}')
        if method != "POST":
            self.changed.append(f"{method} {path.partition('/collections/')[2]} {body.decode()}".strip())
            del self.errors[:1]
        if self.errors and b"replace" in body:
            return Answer(200, {}, orjson.dumps({"status": 422, "error": self.errors[0] | {"title": "refused"}}))
        return Answer(200, {}, b'{"status":200}')


class OneWrite:
    async def records(self, **_: Any) -> AsyncIterator[Record]:
        yield CHANGES[0]._replace(operation="insert", document=b'{"_id":0}')


async def test_a_copy_takes_away_only_the_rules_that_refuse_what_its_database_took(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The rules that the database has by now do not help: it may have the same ones again."""
    monkeypatch.setattr(copy_database, "HOLD_S", 0)
    cluster = Strict({"code": "schema_violation"}, {"code": "duplicate_key", "index": "mail"})
    new = NewDatabase(cast("AsyncClient", cluster), "shop")
    await copy_database.follow(cast("Taking", OneWrite()), new, Progress("records"))
    assert cluster.changed == ['PATCH orders {"schema":null}', "DELETE orders/indexes/mail"]


@pytest.mark.parametrize("code", ["invalid_document", "schema_violation"])
async def test_a_copy_ends_if_a_document_is_still_refused(monkeypatch: pytest.MonkeyPatch, code: str) -> None:
    monkeypatch.setattr(copy_database, "HOLD_S", 0)
    new = NewDatabase(cast("AsyncClient", Strict({"code": code}, {"code": code})), "shop")
    with pytest.raises(Refused, match="document 0 of orders: refused"):
        await copy_database.follow(cast("Taking", OneWrite()), new, Progress("records"))


class LaggingPart:
    """A cluster with a database of two parts. The node that is read has home at once, and a write to a part later."""

    TOKEN = b'{"op":"token","at":"home:%d","token":"t"}\n' % end_of(Index(5))
    WRITE = b'{"op":"insert","at":"0:%d","collection":"orders","_id":1,"document":{"_id":1},"token":"t"}\n' % (7 << 20)

    def __init__(self) -> None:
        self.rounds = [self.TOKEN, self.TOKEN, self.WRITE + self.TOKEN, self.TOKEN]
        """What the feed tells each time that it is asked."""

    async def call(self, method: str, path: str, *_: Any, **__: Any) -> Answer:
        fields = {"Raftdoc-Index": "1:5,2:7,3:7", "Date": "Thu, 01 Jan 1970 00:20:00 GMT"}
        info = {"group": 1, "parts": [{"group": 2}, {"group": 3}], "created_ms": 1, "collections": [], "groups": []}
        return Answer(200, fields, orjson.dumps(info))

    async def stream(self, method: str, path: str, *_: Any, **__: Any) -> AsyncIterator[bytes]:
        if "until=1:5,2:7,3:7" in path:
            yield self.WRITE if self.WRITE + self.TOKEN in self.rounds else self.TOKEN.replace(b"token", b"end", 1)
        elif self.rounds:
            yield self.rounds.pop(0)
        else:
            raise NotFound("the database is gone", code="database_not_found")


class OrderedCopy(Copy):
    def __init__(self) -> None:
        super().__init__()
        self.sent_when_complete: list[int] = []

    async def complete(self, *_: Any) -> None:
        self.sent_when_complete.append(len(self.sent))


async def test_a_copy_is_up_to_date_only_when_it_has_what_every_part_had() -> None:
    """Who stops his writes and waits for that word may end the copy then."""
    copy = OrderedCopy()
    taking = Taking(cast("AsyncClient", LaggingPart()), "shop", token="t")
    with pytest.raises(NotFound):
        await copy_database.follow(taking, cast("NewDatabase", copy), Progress("records"))
    assert copy.sent_when_complete == [1]


@pytest.mark.parametrize("place", [WHOLE, HOME])
async def test_indexes_follow_though_changes_come_without_a_pause(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], place: str
) -> None:
    """One that the database has dropped may delete documents in the copy. Over parts, home may be ahead of a part."""

    class Busy(BusyFeed):
        async def end(self, _: End | None) -> End:
            return End("", {place: 2 if place == WHOLE else 100}, 0, ())

        async def has_told(self, _: End) -> bool:
            return len(copy.sent) >= 3

    class Aligned(OrderedCopy):
        async def align(self, _: Any) -> None:
            sent_when_aligned.append(len(self.sent))

    monkeypatch.setattr(copy_database, "HOLD_S", 0)
    monkeypatch.setattr(copy_database, "LOOK_S", 0)
    copy, sent_when_aligned = Aligned(), list[int]()
    await copy_database.follow(cast("Taking", Busy()), cast("NewDatabase", copy), Progress("records"))
    assert sent_when_aligned == [3]
    assert not copy.sent_when_complete, "the changes do not wait for a build"
    assert "up to date" not in "".join(capsys.readouterr())


async def test_the_last_line_of_a_copy_has_a_moment_after_the_last_write(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Moments are whole seconds, and a script waits for a later one."""
    moments_ms = [1000, 2000, 3000]

    class Quiet:
        async def records(self, **_: Any) -> AsyncIterator[Record]:
            yield CHANGES[0]._replace(time_ms=1500)
            for _pause in range(6):
                yield CHANGES[0]._replace(operation="token")

        async def end(self, _: End | None) -> End:
            return End("", {WHOLE: 0}, moments_ms.pop(0), ())

        async def has_told(self, _: End) -> bool:
            return True

    monkeypatch.setattr(copy_database, "LOOK_S", 0)
    await copy_database.follow(cast("Taking", Quiet()), cast("NewDatabase", OrderedCopy()), Progress("records"))
    assert capsys.readouterr().out.splitlines() == [f"up to date as of {shown_time(ms)}" for ms in (1000, 2000)]


def test_a_copy_names_the_cluster_whose_login_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    ended = []

    async def databases(_: AsyncClient) -> None:
        if ended:
            raise LoginRequired("the session has ended")

    async def fill(*_: Any, **__: Any) -> None:
        ended.append(True)
        raise LoginRequired("the session has ended")

    monkeypatch.setattr(AsyncClient, "databases", databases)
    monkeypatch.setattr(copy_database, "fill", fill)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("RAFTDOC_TOKEN", "rdt_valid")
    assert main(["copy", "shop", "shop", "--url=http://127.0.0.1:7298", "--to=http://127.0.0.1:7299"]) != 0
    assert "raftdoc login --url=http://127.0.0.1:7299" in capsys.readouterr().err


class ChangingLeaders:
    """A cluster that loses sight of the second document of each bulk, some times in a row."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.sent: list[int] = []
        """How many lines each bulk had."""

    async def call(self, *_: Any, body: bytes = b"", **__: Any) -> Answer:
        lines = body.splitlines()
        self.sent.append(len(lines))
        lost = {"status": 504, "error": {"code": "outcome_unknown", "title": "The outcome is unknown", "status": 504}}
        results = [lost if b'"_id":1' in line and len(self.sent) <= self.count else {"status": 200} for line in lines]
        return Answer(200, {}, b"\n".join(map(orjson.dumps, results)))


DOCUMENTS = [change._replace(operation="insert", document=b'{"_id":%d}' % change.id) for change in CHANGES]


async def test_documents_that_a_change_of_the_leader_left_in_doubt_are_sent_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(new_database, "PAUSE_S", 0)
    cluster = ChangingLeaders(3)
    async with NewDatabase(cast("AsyncClient", cluster), "shop") as new:
        await new.add(DOCUMENTS)
        await new.settle()
        assert cluster.sent == [5, 1, 1, 1]
        cluster.sent.clear()
        await new.send(DOCUMENTS[1:2])
        assert cluster.sent == [1, 1, 1, 1]


async def test_a_document_that_stays_in_doubt_ends_a_restore(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(new_database, "CALL_TIMEOUT_S", 1e-9)
    async with NewDatabase(cast("AsyncClient", ChangingLeaders(100)), "shop") as new:
        await new.add(DOCUMENTS)
        with pytest.raises(Refused, match="document 1 of orders: The outcome is unknown"):
            await new.settle()
