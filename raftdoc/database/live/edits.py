"""Describes a result by its difference from the previous one. No I/O.

    previous   [a, b, c, d]
    current    [e, a, b, d]
    edits      [e, [0, 2], [3, 4]]          an array stands for a slice of the previous result

Documents are compared as JSON, and not by id, because the output of a pipeline need not have unique ids.
"""

from __future__ import annotations

from collections.abc import Sequence


def build_edits(previous: Sequence[bytes], current: Sequence[bytes]) -> list[bytes]:
    """Return the elements of a JSON array that spells `current`."""
    positions = {document: position for position, document in enumerate(previous)}
    edits: list[bytes | range] = []
    for document in current:
        last = edits[-1] if edits else None
        if isinstance(last, range) and last.stop < len(previous) and previous[last.stop] == document:
            edits[-1] = range(last.start, last.stop + 1)
        elif (position := positions.get(document)) is not None:
            edits.append(range(position, position + 1))
        else:
            edits.append(document)
    return [b"[%d,%d]" % (edit.start, edit.stop) if isinstance(edit, range) else edit for edit in edits]
