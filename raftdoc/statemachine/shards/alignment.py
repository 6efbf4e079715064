"""Reads the collection changes that a primary shard has yet to send to the other shards or to finish."""

from __future__ import annotations

from raftdoc.access.staging import TEMPORARY_MARK, parse_staging_name
from raftdoc.document.json_writer import encode_json
from raftdoc.statemachine.commands import CollectionDescription
from raftdoc.statemachine.database_slice import STAGING_PREFIX
from raftdoc.statemachine.database_state import DatabaseState
from raftdoc.statemachine.fencing.output_leases import lease_end_ms
from raftdoc.statemachine.outcome import CollectionInfo
from raftdoc.statemachine.shards.handlers import describe_change_log, describe_collection
from raftdoc.statemachine.shards.service import ALIGN_BYTES_MAX, ALIGN_COLLECTIONS_MAX, ALL_COLLECTIONS, LOG_SETTINGS


class AlignmentReads:
    def __init__(self, state: DatabaseState) -> None:
        self._state = state

    def unsettled_collections(self) -> list[tuple[str, CollectionDescription | None]]:
        """Return the primary shard's descriptions of the collections that shards may not be aligned with yet.

        The result is limited to what fits in one command.
        """
        state = self._state
        service, byte_count = state.service, 0
        if service is None:
            return []
        found: list[tuple[str, CollectionDescription | None]] = []
        # Safety: send new names first. A shard that saw a renamed collection's old name first would drop the
        # collection.
        first = service.arriving | {ALL_COLLECTIONS, LOG_SETTINGS}
        for name in sorted(service.unsettled, key=lambda name: (name not in first, name)):
            described = describe_collection(state.collections.get(name), service)
            if name == LOG_SETTINGS:
                described = describe_change_log(state.log, service)
            elif described is not None:
                byte_count += len(described[2]) + sum(map(len, described[3]))
            if found and (byte_count > ALIGN_BYTES_MAX or len(found) == ALIGN_COLLECTIONS_MAX):
                break
            found.append((name, described))
        if found and found[0][0] == ALL_COLLECTIONS:
            ids = sorted([collection.id for collection in state.collections.values()])
            has_known = service.unsettled[ALL_COLLECTIONS] > 0
            found[0] = ALL_COLLECTIONS, (0, 0, encode_json(ids), (), False) if has_known else None
        return found

    def closing_collections(self) -> list[str]:
        """Return the collections that this primary shard is about to drop."""
        service = self._state.service
        return [] if service is None or service.span is not None else sorted(service.closed)

    def collections_with_prefix(self, prefix: str) -> list[CollectionInfo]:
        """Return a primary shard's collections whose names start with `prefix`. Other groups return []."""
        state = self._state
        if state.service is None or state.service.span is not None or state.is_closed:
            return []
        return [collection.info() for name, collection in state.collections.items() if name.startswith(prefix)]

    def staging_collections(self) -> dict[str, int]:
        """Return the staging collections that `$out` requests fill, each with the log time at which its lease ends."""
        state = self._state
        names = [name for name in state.collections if TEMPORARY_MARK in name and not state.is_closed]
        return {
            name: lease_end_ms(state.engine, state.keys, staged.target, staged.epoch)
            for name in names
            if (staged := parse_staging_name(name)) and state.engine.get(state.keys.meta_key(STAGING_PREFIX + name))
        }
