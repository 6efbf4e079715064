"""Reads what a split needs from a group, and what the group retains afterwards."""

from __future__ import annotations

from typing import Any

from raftdoc.ids import Index
from raftdoc.levels import Feature
from raftdoc.statemachine.database_slice import REPLACED_MARK
from raftdoc.statemachine.database_state import DatabaseState, should_evict_records
from raftdoc.statemachine.idempotency.archive import ArchivePage, IdempotencyArchive, RetiredShardInfo, read_page
from raftdoc.statemachine.resharding.export import SplitExport
from raftdoc.statemachine.resharding.inventory import decode_inventory, encode_inventory, inventory_name
from raftdoc.statemachine.resharding.state import SplitStage
from raftdoc.statemachine.resharding.survey import GroupSurvey, ModificationTracker, SurveySource
from raftdoc.statemachine.shards.service import distribution_from_dict, distribution_of


class SplitReads:
    def __init__(self, state: DatabaseState) -> None:
        self._state = state

    def survey_source(self, since: Index | None = None) -> SurveySource:
        """Return a snapshot of the current state, from which the split's coordinator computes a survey.

        With `since`, it includes only the collections modified after that log index, provided that this replica has
        tracked them.
        """
        state = self._state
        collections, service = state.collections, state.service
        scope = None if since is None or state.modifications is None else state.modifications.modified_since(since)
        if since is not None and state.modifications is None:
            state.modifications = ModificationTracker(state.progress.applied_index)
        header = GroupSurvey(
            state.progress.applied_index,
            state.participation,
            (),
            (),
            state.next_collection_id,
            state.progress.prepared_count > 0,
            (service is None or not (service.unsettled or service.closed))
            and not any(REPLACED_MARK in name for name in state.dropped),
            state.progress.request_count,
            scope,
        )
        if scope is None:
            return SurveySource(header, dict(collections), service)
        return SurveySource(header, {name: collections[name] for name in scope if name in collections}, service)

    def inventory(self, layout: int) -> bytes:
        """Return this group's encoded inventory for a layout that it has retired from. See `resharding.inventory`."""
        state = self._state
        stored = state.engine.get(state.keys.meta_key(inventory_name(layout)))
        if stored is None and state.retired_collections:
            # The inventory is not stored until the first sweep, which stores it before dropping anything.
            return encode_inventory(state.retired_collections)
        assert stored is not None, (state.keys.group, layout)
        return stored

    def list_placement_options(self) -> dict[tuple[str, int], dict[str, Any]]:
        """Return the options of the collections that have `near` or a shard key, by name and id.

        A retired shard uses its state at the switch.
        """
        own = self._state.participation
        if own.stage == SplitStage.RETIRED:
            infos = [each.info for each in decode_inventory(self.inventory(own.layout - 1))]
        else:
            infos = [each.info() for each in self._state.collections.values() if distribution_of(each.options).rule]
        return {
            (info.name, info.id): info.options
            for info in infos
            if "placed_by_split" in info.options or distribution_from_dict(info.options).rule
        }

    def open_export(self, position: int) -> SplitExport | None:
        """Return a snapshot of the current state for a split's copy. The caller must close it.

        Return None if the change log no longer has all changes after `position`.
        """
        state = self._state
        if state.log is None or position < state.log.first:
            return None
        snapshot, is_sharded = state.engine.snapshot(), state.service is not None
        index, log_bytes = state.progress.applied_index, state.log.closed_segment_bytes + state.progress.change_bytes
        has_free_ids = state.progress.feature_level >= Feature.FREE_IDS
        return SplitExport(
            snapshot, state.keys, state.collections, index, log_bytes, is_sharded=is_sharded, has_free_ids=has_free_ids
        )

    def read_idempotency_page(self, cursor: bytes) -> ArchivePage:
        """Return a page of this retired shard's idempotency records, for the archive."""
        state = self._state
        retirement = state.participation.retirement
        assert retirement is not None, state.keys.group
        assert not should_evict_records(state.participation, state.progress), state.keys.group
        source = RetiredShardInfo(
            state.progress.request_horizon_ms, retirement.end, state.revisions_begin, state.revisions_above
        )
        return read_page(state.engine, state.keys, cursor, source)

    def open_archive(self, layout: int) -> IdempotencyArchive:
        """Return this primary shard's archive of the idempotency records of a layout."""
        return IdempotencyArchive(self._state.engine, self._state.keys, layout)
