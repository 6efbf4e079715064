"""Reading records newest first yields the same documents as replaying them in order."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, cast

import pytest

from raftdoc.client.client import AsyncClient
from raftdoc.tools.backup import restore
from raftdoc.tools.backup.contents import BackupReplayer
from raftdoc.tools.backup.expiry import ExpiryGuard
from raftdoc.tools.backup.latest import LatestVersionFilter
from raftdoc.tools.backup.layouts import UNSHARDED_SHARD
from raftdoc.tools.backup.new_database import NewDatabase
from raftdoc.tools.backup.records import ORDINAL_MAX, Record, parse_record
from raftdoc.tools.backup.restore import RestoreState
from raftdoc.tools.backup.target import Folder
from raftdoc.tools.progress import Progress

from .archives import SmallArchive


def _record(operation: str, collection: str, id: int | None, position: int) -> Record:
    line = b'{"op":"%b","at":"0:%d","collection":"%b"' % (operation.encode(), position, collection.encode())
    if id is not None:
        line += b',"_id":%d' % id
    if operation not in ("delete", "drop"):
        line += b',"document":{"_id":%d,"at":%d}' % (id or 0, position)
    return parse_record(line + b"}")


def test_record_id_may_have_a_field_of_any_name() -> None:
    id, document = {"a": 1, "document": 2}, b'{"_id":{"a":1,"document":2},"b":3}'
    head = b'{"op":"insert","at":"0:1","_id":{"a":1,"document":2}'
    created, deleted = parse_record(head + b',"document":%b}' % document), parse_record(head + b"}")
    assert (created.id, created.document) == (id, document)
    assert (deleted.id, deleted.document) == (id, None)


def test_verification_counts_a_document_once_that_has_moved_to_another_shard() -> None:
    inserts = [_record("insert", "a", id, id << 20) for id in (1, 2)]
    moved = _record("update", "a", 1, 3 << 20)._replace(shard="9")
    with closing(BackupReplayer()) as replayed, closing(BackupReplayer()) as direct:
        replayed.apply_records([*inserts, moved])
        direct.apply_records([moved, inserts[1]])
        assert str(replayed.totals["a"]) == str(direct.totals["a"])


def _generate_history(random: Random) -> list[Record]:
    """Return a random feed: a snapshot in id order, mixed with changes to documents already sent, then more changes."""
    told: list[Record] = []
    index = 0

    def change(below: int) -> None:
        nonlocal index
        index += 1
        operation = random.choice(["insert", "update", "replace", "delete", "delete", "drop"])
        if operation == "drop" and random.random() < 0.8:
            operation = "update"
        id = None if operation == "drop" else random.randrange(below)
        told.append(_record(operation, random.choice("ab") if below == 20 else "a", id, index << 20))

    for id in range(20):
        if random.random() < 0.7:
            told.append(_record("insert", "a", id, index << 20 | ORDINAL_MAX))
        if random.random() < 0.3:
            change(id + 1)
    for _ in range(random.randrange(30)):
        change(20)
    return told


@pytest.mark.parametrize("seed", range(200))
def test_each_document_is_read_once_in_its_final_state(seed: int) -> None:
    random = Random(seed)
    history = _generate_history(random)
    documents: dict[tuple[str, object], bytes] = {}
    for record in history:
        if record.operation == "drop":
            documents = {place: each for place, each in documents.items() if place[0] != record.collection}
        elif record.document is None:
            documents.pop((record.collection, record.id), None)
        else:
            documents[record.collection, record.id] = record.document
    found: list[Record] = []
    backwards = history[::-1]
    with closing(LatestVersionFilter()) as latest:
        while backwards:
            size = random.randrange(1, 9)
            found += latest.select_final_versions(backwards[:size])
            del backwards[:size]
    assert {(record.collection, record.id): record.document for record in found} == documents
    assert len(found) == len(documents)


def test_a_delete_removes_its_document_even_if_the_record_includes_the_document() -> None:
    created = _record("insert", "a", 1, 1)
    deleted = _record("delete", "a", 1, 2)._replace(document=created.document)
    with closing(LatestVersionFilter()) as latest:
        assert latest.select_final_versions([deleted, created]) == []


class WriteRecordingDatabase(NewDatabase):
    """Records the writes instead of sending them."""

    written: tuple[Record, ...] = ()

    async def _write(self, collection: str, records: list[Record]) -> list[tuple[Record, dict[str, Any]]]:
        self.written += tuple(records)
        return []


async def test_two_encodings_of_one_id_refer_to_the_same_document() -> None:
    """Regression test: the delete encoded the date differently from the insert, and could be applied after it."""
    deleted = b'{"op":"delete","at":"0:1","collection":"a","_id":{"at":{"$date":{"$numberLong":"0"}}}}'
    created = b'{"op":"insert","at":"0:2","collection":"a","_id":{"at":{"$date":"1970-01-01T00:00:00Z"}},"document":{}}'
    async with AsyncClient(["http://127.0.0.1:9"]) as client:
        new = WriteRecordingDatabase(client, "copy")
        await new.send([parse_record(deleted), parse_record(created)])
    assert new.written == (parse_record(created),)


class RecordingRestoreTarget(NewDatabase):
    """Records the ids of the documents that would be sent, and the checkpoints."""

    def __init__(self) -> None:
        super().__init__(cast(AsyncClient, None), "copy")
        self.ids: list[Any] = []
        self.notes: list[int] = []

    async def add(self, records: Sequence[Record]) -> None:
        self.ids += [record.id for record in records]

    async def note(self, note: Mapping[str, Any]) -> None:
        self.notes.append(note["changes"][UNSHARDED_SHARD])


async def test_restore_from_a_shared_destination_names_the_source_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    class CreateCalled(Exception):
        pass

    class TargetStoppingAtCreate(RecordingRestoreTarget):
        async def left(self) -> None:
            pass

        async def create(self, *_: Any) -> None:
            raise CreateCalled

    production, staging = (SmallArchive(Folder(tmp_path), cluster=name) for name in ("production", "staging"))
    production.add(5, 10, base=production.add(0, 5))
    staging.add(6, 11, base=staging.add(0, 6))
    with pytest.raises(CreateCalled):
        await restore.restore(production, None, TargetStoppingAtCreate(), Progress("records"))
    assert "write to one destination: give each its own. This is what staging had" in capsys.readouterr().err


async def test_resumed_restore_sends_only_the_missing_documents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: it used to resend all changes except those in the newest file."""
    monkeypatch.setattr(restore, "CHECKPOINT_INTERVAL_S", 0)
    archive = SmallArchive(Folder(tmp_path))
    base = archive.add(0, 5)
    for end in (10, 15, 20):
        archive.add(end - 5, end, base=base)
    moment, new = archive.find_restore_point(None), RecordingRestoreTarget()
    goal = RestoreState("shop", None, base.name, dict(moment.positions), None, moment.time_ms, {UNSHARDED_SHARD: 8})
    await restore._fill(archive, moment, goal, new, Progress("records"), ExpiryGuard(()))
    assert sorted(new.ids) == [1, 2, 3, 4, 5, 6, 7]
    assert new.notes == [8, 8, 6, 6, 6]


async def test_a_restore_that_has_all_documents_sends_none_again(tmp_path: Path) -> None:
    """The schemas and indexes already exist on the next attempt, and they may reject old documents."""

    class CheckpointSavingTarget(RecordingRestoreTarget):
        async def note(self, note: Mapping[str, Any]) -> None:
            goals.append(RestoreState(**note))

    archive = SmallArchive(Folder(tmp_path))
    base = archive.add(0, 5)
    archive.add(5, 10, base=base)
    moment, again = archive.find_restore_point(None), RecordingRestoreTarget()
    goals = [
        RestoreState(
            "shop", None, base.name, dict(moment.positions), None, moment.time_ms, {UNSHARDED_SHARD: restore.END}
        )
    ]
    for new in (CheckpointSavingTarget(), again):
        await restore._fill(archive, moment, goals[-1], new, Progress("records"), ExpiryGuard(()))
    assert again.ids == []


@pytest.mark.parametrize("seed", range(3))
def test_documents_are_restored_under_the_last_name_of_their_collection(seed: int) -> None:
    random, history, collections = Random(seed), [], dict[str, dict[int, bytes | None]]()
    for position in range(1, 300):
        (name, to), id = random.sample("abc", 2), random.randrange(30)
        operation = random.choices(["insert", "delete", "rename", "drop"], [30, 5, 3, 1])[0]
        history.append(record := _record(operation, name, id, position)._replace(to=to))
        if operation == "rename":
            collections[to] = collections.pop(name, {})
        elif operation == "drop":
            collections.pop(name, None)
        else:
            collections.setdefault(name, {})[id] = record.document
        if position % 50 == 0:
            with closing(LatestVersionFilter()) as latest:
                found = sorted(
                    (each.collection, each.id, each.document) for each in latest.select_final_versions(history[::-1])
                )
            assert found == sorted(
                (key, id, text) for key, own in collections.items() for id, text in own.items() if text
            )
