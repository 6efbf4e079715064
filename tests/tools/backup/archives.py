"""Small backup archives, written without a cluster."""

from __future__ import annotations

from typing import Any, Final

import orjson
import pytest

from raftdoc.document import check_id, id_key
from raftdoc.statemachine.collection import document_digest
from raftdoc.tools.backup import take
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.contents import CollectionTotals
from raftdoc.tools.backup.manifest import Manifest, StoredCollection
from raftdoc.tools.backup.target import Folder, Target
from raftdoc.tools.backup.writer import BackupWriter

DATABASE: Final = "shop"


class SmallArchive(BackupArchive):
    """An archive of a synthetic history in which each position inserts a document with that id.

    Consecutive positions are `step_ms` apart.
    """

    def __init__(
        self, target: Target, step_ms: int = 1, cluster: str = "x", *, origin: str = "", rank_ms: int = 0
    ) -> None:
        super().__init__(target, DATABASE)
        self._step_ms = step_ms
        self._cluster = cluster
        self._origin = origin
        self._rank_ms = rank_ms

    def add(
        self,
        after: int,
        until: int,
        *,
        base: Manifest | None = None,
        options: dict[str, Any] | None = None,
        begun_ms: int | None = None,
        is_manual: bool = False,
    ) -> Manifest:
        """Write a backup of the positions in (`after`, `until`]. All writers see the same history."""
        until_ms = until * self._step_ms
        writer = BackupWriter(
            self.target, DATABASE, begun_ms or until_ms, base=None if base is None else base.base_name
        )
        for position in range(after + 1, until + 1):
            writer.add(self._encode_record(position))
        return writer.finish(
            cluster=self._cluster,
            origin=self._origin,
            rank_ms=self._rank_ms,
            release="1",
            after=after,
            from_ms=until_ms if base is None else after * self._step_ms,
            until_ms=until_ms,
            position=until,
            revision=0,
            token=str(until),
            collections=(self._build_collection(until, options or {}),),
            is_manual=is_manual,
        )

    def restored_ids(self, until_ms: int | None = None) -> list[object]:
        """Return the ids of the documents that a restore to `until_ms` would contain."""
        moment = self.find_restore_point(until_ms)
        return [record.id for _, records in self.read_records(moment.chain, moment) for record in records]

    def _encode_record(self, position: int) -> bytes:
        head = {"op": "insert", "at": f"0:{position}", "time_ms": position * self._step_ms, "collection": "c"}
        return orjson.dumps({**head, "_id": position, "document": {"_id": position}})

    def _build_collection(self, until: int, options: dict[str, Any]) -> StoredCollection:
        totals = CollectionTotals()
        for position in range(1, until + 1):
            document = orjson.dumps({"_id": position})
            share = document_digest(0, id_key(check_id(position)), 0, position * self._step_ms, document)
            totals.add_document(share, document)
        return StoredCollection("c", 0, options, [], totals.count, totals.byte_count, str(totals))


class TimingOutFolder(Folder):
    """A folder in which reads time out for files whose names contain `lost`."""

    lost = ""

    def read(self, name: str) -> bytes:
        if self.lost and self.lost in name:
            raise OSError("no answer in 30 s")
        return super().read(name)


def take_backups_without_definitions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make backups omit the changes of options and indexes, as they did below cluster version 6."""
    monkeypatch.setattr(take, "parse_definition_change", lambda _: None)
