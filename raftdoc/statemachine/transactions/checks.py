"""The checks of the command TRANSACTION. They all have to pass at apply before any of its writes is done.

    REVISION [0, id key, revision]         the document has this revision; 0: it does not exist
    FILTER   [1, id key, filter (JSON)]    the document exists and matches now, whatever it was when it was read
    SINCE    [2, filter (JSON), indexes]   no document of the collection that matches was created, deleted or changed
                                           after the read that named these indexes, [[group, index], ...]; nil instead
                                           of the filter: no document at all. An earlier database of the name was
                                           another group: reads from it are outdated

A filter that names ids is checked only in the shards of these. So SINCE ends with the `near` of its collection, if the
proposer has chosen the shards by one: a group that knows better refuses the command.

In the command, each check is preceded by the position of its collection. A filter consists of comparisons and logic,
which every replica evaluates alike: see `query.filters.portable`.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Any, Final

from raftdoc.document import JsonValue
from raftdoc.document.json_writer import encode_json
from raftdoc.ids import GroupId, Index
from raftdoc.statemachine.documents.depth import encode_for_apply

CHECKS_MAX: Final = 1000
"""The maximal number of checks in one transaction, because they are evaluated in one go."""

Check = tuple[Any, ...]


class CheckKind(IntEnum):
    REVISION = 0
    FILTER = 1
    SINCE = 2


def revision(key: bytes, expected: int) -> Check:
    return int(CheckKind.REVISION), key, expected


def matches(key: bytes, filter: JsonValue) -> Check:
    return int(CheckKind.FILTER), key, encode_for_apply(filter, encode_json)


def unchanged(filter: JsonValue, indexes: Iterable[tuple[GroupId, Index]]) -> Check:
    return int(CheckKind.SINCE), None if filter is None else encode_for_apply(filter, encode_json), tuple(indexes)


def placed(check: Check, near: str | None) -> Check:
    """Return a check as it goes to the groups that were chosen by this `near` of its collection."""
    return (*check, near) if check[0] == CheckKind.SINCE and near is not None else check
