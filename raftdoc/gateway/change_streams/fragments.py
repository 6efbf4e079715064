"""`$changeStreamSplitLargeEvent`: splits an event that exceeds BSON's size limit between its top-level fields."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.gateway.codec.pieces import encode_in_pieces
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.limits import KIB, MIB

SPLIT_STAGE: Final = "$changeStreamSplitLargeEvent"
SPLIT_STAGE_OPTIONS_CODE: Final = 7182800
SPLIT_STAGE_POSITION_CODE: Final = 7182802
FRAGMENT_BYTES_MAX: Final = 16 * MIB - 64 * KIB
"""BSON's limit, less space for the token and the fragment's number."""


def remove_split_stage(stages: list[Any]) -> tuple[list[Any], bool]:
    """Return the other stages, and whether the pipeline ends with the split stage.

    Raises:
        CommandRefused: the stage is not the last one, or has options.
    """
    if any(SPLIT_STAGE in stage for stage in stages[:-1]):
        raise CommandRefused(f"{SPLIT_STAGE} must be the last stage in the pipeline", SPLIT_STAGE_POSITION_CODE)
    if not stages or SPLIT_STAGE not in stages[-1]:
        return stages, False
    if stages[-1] != {SPLIT_STAGE: {}}:
        raise CommandRefused(f"{SPLIT_STAGE} spec should be an empty object", SPLIT_STAGE_OPTIONS_CODE)
    return stages[:-1], True


def split_event(event: dict[str, Any]) -> list[dict[str, Any]]:
    """Distribute the fields of an event, except its `_id`, over as few fragments as possible, smallest field first."""
    sizes = {name: len(encode_in_pieces({name: value})) for name, value in event.items() if name != "_id"}
    fragments: list[dict[str, Any]] = [{}]
    byte_count = 0
    for name in sorted(sizes, key=sizes.__getitem__):
        if byte_count and byte_count + sizes[name] > FRAGMENT_BYTES_MAX:
            fragments.append({})
            byte_count = 0
        fragments[-1][name] = event[name]
        byte_count += sizes[name]
    return fragments
