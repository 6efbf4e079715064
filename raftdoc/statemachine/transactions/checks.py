"""The checks of a TRANSACTION command. All must pass during apply before any write is performed.

    REVISION [0, id key, revision]         the document has this revision; 0 means that it does not exist
    FILTER   [1, id key, filter (JSON)]    the document exists and matches now, whatever it was when it was read
    SINCE    [2, filter (JSON), indexes]   no matching document in the collection was created, deleted or changed
                                           after the read at these log indexes, [[group, index], ...]. A nil filter
                                           matches every document. An earlier database with the same name had other
                                           groups, so reads from it always fail the check. The search of a write by
                                           filter has its read set in place of the index: see `documents.searches`

In the SINCE check of an `$out`, each index is {"index", "watch"}. The check holds if the collection still has that
watch (`statemachine.replacement`). If not, only a check with a filter consults the change log.

A filter that names ids is checked only in the shards that own those ids. If the proposer used the collection's `near`
option to choose the shards, that option is appended to the SINCE check. A group that has a different `near` rejects the
command.

After `near` or nil, a SINCE check can have the fields that the query has read (`read_sets.projections`). An update then
fails the check only if it changes one of them or a field of the filter, or if the transaction also writes the document.

In the command, each check is preceded by the position of its collection. A filter may use only comparisons and logical
operators, which every replica evaluates identically. See `query.filters.portable`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from typing import Any, Final

from raftdoc.document import JsonValue
from raftdoc.document.json_writer import encode_json
from raftdoc.ids import CATALOG_GROUP, GroupId, Index
from raftdoc.read_sets.projections import ReadProjection
from raftdoc.statemachine.documents.depth import encode_for_apply

SMALL_CHECKS_MAX: Final = 1000
"""The maximum number of checks in a transaction below cluster version 3. They are evaluated without
interruption.
"""

Check = tuple[Any, ...]


class CheckKind(IntEnum):
    REVISION = 0
    FILTER = 1
    SINCE = 2


def revision_check(key: bytes, expected: int) -> Check:
    return int(CheckKind.REVISION), key, expected


def filter_check(key: bytes, filter: JsonValue) -> Check:
    return int(CheckKind.FILTER), key, encode_for_apply(filter, encode_json)


def unchanged_check(
    filter: JsonValue,
    indexes: Iterable[tuple[GroupId, Index | dict[str, int]]],
    projection: ReadProjection | None = None,
) -> Check:
    check = int(CheckKind.SINCE), None if filter is None else encode_for_apply(filter, encode_json), tuple(indexes)
    return check if projection is None else (*check, None, projection)


def with_unknown_rights(check: Check) -> Check:
    """Return a query's check, marked so that the query counts as older than every change of access rights.

    A check records the log index at which the query read each group. Access rights are stored in the catalog group, so
    this function sets the index for that group to 0.
    """
    if check[0] != CheckKind.SINCE:
        return check
    return *check[:2], tuple((dict(check[2]) | {CATALOG_GROUP: 0}).items()), *check[3:]


def projection_of(check: Sequence[Any]) -> ReadProjection | None:
    return next(iter(check[4:]), None)


def search_check(condition: bytes | None, read_sets: Mapping[GroupId, tuple[Any, ...]]) -> Check:
    return int(CheckKind.SINCE), condition, tuple(read_sets.items())


def has_read_set(check: Check) -> bool:
    return check[0] == CheckKind.SINCE and any(isinstance(read, tuple) for _, read in check[2])


def has_watches(check: Check) -> bool:
    return check[0] == CheckKind.SINCE and any(isinstance(read, dict) for _, read in check[2])


def with_near_option(check: Check, near: str | None) -> Check:
    """Append to a SINCE check the `near` option that was used to choose its target groups."""
    return (*check[:3], near, *check[4:]) if check[0] == CheckKind.SINCE and near is not None else check
