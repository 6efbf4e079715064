"""The state machines of a split, and a coordinator that the test advances one command at a time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

import msgpack
import orjson
import pytest

from raftdoc.document.shard_hash import shard_hash_ranges
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.retention import entry_end_position
from raftdoc.statemachine.claims.keys import compute_claims
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.resharding.export import CopyStep, SplitExport
from raftdoc.statemachine.resharding.state import CopyCursor
from raftdoc.statemachine.resharding.survey import GroupSurvey
from raftdoc.statemachine.staging import StagedWrites
from tests.statemachine.histories import KEYS, MachineRunner


def put(id: str, collection: str = "orders", **fields: Any) -> bytes:
    return commands.put(collection, id, orjson.dumps({"_id": id, **fields}))


def create_index(collection: str = "orders", **options: Any) -> bytes:
    return commands.create_index(collection, parse_index_definition({"name": "by_n", "fields": {"n": 1}, **options}))


def set_shard_schema(*fields: Any) -> bytes:
    """Encode a SHAPE, which only the logs of cluster version 3 contain."""
    return encode(commands.Op.SHAPE, None, *fields)


def _to_unscoped(step: CopyStep, export: SplitExport) -> CopyStep:
    """Return a step as cluster version 3 wrote it: with the claim tables of all collections, and without names."""
    tables = [
        (id_, ref.table_id) for id_, each in export._moving_collections.items() for ref in compute_claims(each, ())
    ]
    shares = tuple([msgpack.packb([*msgpack.unpackb(share)[:2], tables]) for share in step.shares])
    return step._replace(shares=shares, read_bytes=0, log_bytes=0)


def survey(group: MachineRunner) -> GroupSurvey:
    return group.machine.splits.survey_source().compute_survey(has_shapes=True)


def build_indexes(group: MachineRunner) -> None:
    for ref, built_to, *_ in group.machine.index_work.index_builds():
        assert group.run_one(commands.build_index(*ref, built_to, None)).is_ok


def effort(group: MachineRunner, command: bytes) -> int:
    """Apply a command, and return the effort (estimated cost) that it declared."""
    amounts, spend = [], StagedWrites.charge_effort
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            StagedWrites, "charge_effort", lambda staged, amount: (amounts.append(amount), spend(staged, amount))[1]
        )
        assert group.run_one(command).is_ok
    return sum(amounts)


class SplitGroups:
    """An unsharded database in `old`, and the shards that it is being copied to."""

    def __init__(
        self,
        *history: bytes,
        shard_count: int = 1,
        is_scoped: bool = True,
        make_runner: Callable[[], MachineRunner] = MachineRunner,
    ) -> None:
        self.old, self.new, self.is_scoped = make_runner(), [make_runner() for _ in range(shard_count)], is_scoped
        self.shard = self.new[0]
        self.write(*history, commands.set_changes(ChangesAction.BORROW))
        self.cursor = CopyCursor(entry_end_position(self.old.machine.applied_index))
        for shard, span in zip(self.new, shard_hash_ranges(shard_count), strict=True):
            shard.run_one(commands.begin_filling(span, [self.cursor.position]))

    def write(self, *payloads: bytes) -> None:
        for payload in payloads:
            assert (outcome := self.old.run_one(payload)).is_ok, outcome
            build_indexes(self.old)

    def schema_command(self, failures: Sequence[tuple[int, str, str]] = (), ticket: int = 1) -> bytes:
        now = survey(self.old)
        if self.is_scoped:
            return commands.update_shard_schema(
                ticket, now.applied_index, None, now.next_collection_id, [0], now.collections, failures
            )
        return set_shard_schema(ticket, now.applied_index, now.next_collection_id, now.collections, failures)

    def sync_schema(self, failures: Sequence[tuple[int, str, str]] = ()) -> None:
        for shard in self.new:
            assert shard.run_one(self.schema_command(failures)).is_ok
            build_indexes(shard)
        self.cursor = self.shard.machine.split_participation.cursors[0]

    def export(self) -> CopyStep:
        with closing(self.old.machine.splits.open_export(self.cursor.position)) as export:
            step = export.read_step(self.cursor, len(self.new))
            return step if self.is_scoped else _to_unscoped(step, export)

    def copy_command(self, step: CopyStep, number: int = 0) -> bytes:
        return commands.store_copied_documents(0, self.cursor, step.until, step.shares[number])

    def step(self) -> CopyStep:
        step = self.export()
        for number, shard in enumerate(self.new):
            assert shard.run_one(self.copy_command(step, number)).is_ok
        self.cursor = step.until
        return step

    def drain(self) -> SplitGroups:
        self.sync_schema()
        while not self.step().is_complete:
            pass
        for shard in self.new:
            assert shard.machine.digest() == recompute_digest(shard.engine, KEYS)
        return self
