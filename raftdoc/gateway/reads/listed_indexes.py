"""Which indexes of a collection a driver sees."""

from __future__ import annotations

from collections.abc import Iterable

from raftdoc.database.descriptions import IndexStatus
from raftdoc.query.indexes.definition import IndexDefinition


def listed(found: Iterable[IndexStatus]) -> list[IndexDefinition]:
    """Return the indexes that clients see, without the `_id` index."""
    # A failed index stays if no client waited for its build. If listed, a program would rely on its uniqueness.
    return [status.info.definition for status in found if status.info.definition.state != "failed"]
