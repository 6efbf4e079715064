"""Collections are renamed and dropped between and within backups.

Each restore point has the collections that existed at its time.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, Final

import orjson
import pytest

from raftdoc.document import id_key
from raftdoc.statemachine.collection import document_digest
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.compaction import HOUR_MS, find_mergeable_runs, merge_backups
from raftdoc.tools.backup.contents import CollectionTotals, verify_chain
from raftdoc.tools.backup.definitions import find_definitions
from raftdoc.tools.backup.latest import LatestVersionFilter
from raftdoc.tools.backup.manifest import Manifest, StoredCollection
from raftdoc.tools.backup.records import in_batches, parse_record
from raftdoc.tools.backup.renames import Rename, undo_renames
from raftdoc.tools.backup.target import Folder
from raftdoc.tools.backup.writer import BackupWriter
from tests.support.long import extended_case, sample_cases

NAMES: Final = "abc"
STEP_MS: Final = HOUR_MS // 40


class RandomDatabaseModel:
    """A database with a random history of one change per position."""

    def __init__(self, random: Random, target: Folder) -> None:
        self._random = random
        self._target = target
        self.position = 0
        self.collections: dict[str, tuple[int, dict[int, tuple[int, bytes]]]] = {}
        """For each collection name: its id, and each document's last-changed position and body."""
        self.past: dict[int, dict[str, tuple[int, dict[int, bytes]]]] = {0: {}}
        self._lines: list[bytes] = []
        self._renames: list[Rename] = []
        self._next_id = 1
        self._written = 0
        self._base: Manifest | None = None

    def change(self) -> None:
        random, name = self._random, self._random.choice(NAMES)
        kind = random.choices(["put", "delete", "rename", "drop"], [8, 2, 3, 1])[0]
        if kind in ("rename", "drop") and name in self.collections:
            to = random.choice(NAMES)
            if kind == "drop" or (to != name and to in self.collections):
                dropped = name if kind == "drop" else to
                del self.collections[dropped]
                self._emit_record("drop", dropped)
            if kind == "rename" and to != name:
                self.collections[to] = self.collections.pop(name)
                self._emit_record("rename", name, to=to)
                self._renames.append(Rename(self.position, self.position * STEP_MS, name, to))
            return
        if name not in self.collections:
            self.collections[name] = self._next_id, {}
            self._next_id += 1
        documents, id = self.collections[name][1], random.randrange(4)
        if kind == "put":
            body = orjson.dumps({"_id": id, "n": self.position})
            self._emit_record("insert", name, _id=id, document=orjson.Fragment(body))
            documents[id] = self.position, body
            self._save_state()
        elif documents.pop(id, None) is not None:
            self._emit_record("delete", name, _id=id)

    def _emit_record(self, operation: str, name: str, **members: Any) -> None:
        self.position += 1
        document = members.pop("document", None)
        line = {"op": operation, "at": f"0:{self.position}", "collection": name, "time_ms": self.position * STEP_MS}
        line |= members | ({} if document is None else {"document": document})
        self._lines.append(orjson.dumps(line))
        self._save_state()

    def _save_state(self) -> None:
        self.past[self.position] = {
            name: (id, {number: body for number, (_, body) in documents.items()})
            for name, (id, documents) in self.collections.items()
        }

    def back_up(self) -> None:
        """Write a backup of the changes since the last one."""
        until_ms = self.position * STEP_MS
        writer = BackupWriter(self._target, "shop", until_ms, base=self._base and self._base.name)
        for line in self._lines:
            writer.add(line)
        written = writer.finish(
            cluster="x",
            release="1",
            after=self._written,
            from_ms=until_ms if self._base is None else self._written * STEP_MS,
            until_ms=until_ms,
            position=self.position,
            revision=0,
            token="",
            collections=tuple(map(self._build_stored_collection, self.collections)),
            renames=tuple(self._renames),
        )
        self._base = self._base or written
        self._written = self.position
        self._lines, self._renames = [], []

    def _build_stored_collection(self, name: str) -> StoredCollection:
        id, documents = self.collections[name]
        totals = CollectionTotals()
        for number, (position, body) in documents.items():
            totals.add_document(document_digest(id, id_key(number), 0, position * STEP_MS, body), body)
        return StoredCollection(name, id, {}, [], totals.count, totals.byte_count, str(totals))


def restore_documents(archive: BackupArchive, time_ms: int) -> tuple[dict[str, dict[Any, bytes]], dict[str, int]]:
    """Return the restored documents and the collection ids, both keyed by collection name."""
    moment = archive.find_restore_point(time_ms)
    found: dict[str, dict[Any, bytes]] = {}
    with closing(LatestVersionFilter()) as latest:
        for _, _, records in archive.read_newest_first(moment):
            for batch in in_batches(records):
                for record in latest.select_final_versions(batch):
                    assert record.document is not None
                    documents = found.setdefault(record.collection, {})
                    assert record.id not in documents, "each document comes once"
                    documents[record.id] = record.document
    return found, {collection.name: collection.id for collection in find_definitions(archive, moment).collections}


@pytest.mark.extended
@pytest.mark.parametrize("seed", sample_cases(range(30), every=6, others=extended_case))
@pytest.mark.extended_cases(3)
def test_each_restore_point_has_the_collection_names_and_documents_of_its_time(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    shop, archive = RandomDatabaseModel(random, Folder(tmp_path)), BackupArchive(Folder(tmp_path), "shop")
    for _ in range(8):
        for _ in range(random.randrange(1, 12)):
            shop.change()
        shop.back_up()
    (chain,), faults = archive.read_listing()[:2]
    assert faults == []
    verify_chain(archive, chain)
    for run in find_mergeable_runs(chain, 1000 * HOUR_MS):
        merge_backups(archive, run)
    (shorter,), _ = archive.read_listing()[:2]
    verify_chain(archive, shorter)
    told = {collection.id for backup in chain.backups for collection in backup.collections}
    for position in range(chain.backups[0].position, shop.position + 1):
        documents, ids = restore_documents(archive, position * STEP_MS)
        then = shop.past[position]
        assert documents == {name: each for name, (_, each) in then.items() if each}
        for name, (id, _) in then.items():
            # A collection that was created and dropped between two backups is in no manifest.
            if id in told:
                assert ids[name] == id


def test_final_versions_have_the_collection_name_at_the_restore_point() -> None:
    lines = (
        b'{"op":"insert","at":"0:1","collection":"a","_id":1,"document":{"_id":1}}',
        b'{"op":"insert","at":"0:2","collection":"b","_id":1,"document":{"_id":1,"of":"b"}}',
        b'{"op":"drop","at":"0:3","collection":"b"}',
        b'{"op":"rename","at":"0:4","collection":"a","to":"b"}',
    )
    with closing(LatestVersionFilter()) as latest:
        (found,) = latest.select_final_versions([*map(parse_record, reversed(lines))])
    assert (found.collection, found.document) == ("b", b'{"_id":1}')


def test_collection_created_under_a_freed_name_is_absent_before_the_rename() -> None:
    renames = [Rename(1, 1, "a", "b"), Rename(2, 2, "b", "c")]
    assert undo_renames({"c": 1, "a": 2, "b": 3}, renames) == {"a": 1}
    assert undo_renames({"c": 1, "a": 2, "b": 3}, renames[1:]) == {"b": 1, "a": 2}
