"""The names that a database had before it was renamed, each with the part of the change log written under it. No I/O.

Access is granted by database name, and the change log still has documents that were changed or deleted before a rename.
So the changes from before a rename are shown only to a reader who may also read the former name.

Before a rename changes the catalog, it stores a *mark* (`FormerName`) in each group: the old name and the current
position of the change log. If the rename then fails, the mark has the database's current name, and so hides nothing.
Once no node serves the old name, the rename moves the mark past the writes that were made in the meantime.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgpack

FORMER_NAMES_META_NAME: Final = "former_names"
FORMER_NAMES_MAX: Final = 16
"""The limit on stored former names.

Beyond the limit, the two oldest records are merged into one with an empty name. Only a reader with a grant on all
databases may read the changes under the empty name.
"""


class FormerName(NamedTuple):
    name: str
    position: int
    """The change log position up to which the database had the name."""
    time_ms: int
    """The log time at that position."""
    renamed_ms: int = 0
    """The catalog's log time when it renamed the database, or 0 if this record was written ahead of the rename."""


NO_FORMER_NAME: Final = FormerName("", 0, 0)


def decode_former_names(stored: bytes | None) -> list[FormerName]:
    """Return the names in a META record, oldest first."""
    return [] if stored is None else [FormerName(*each) for each in msgpack.unpackb(stored)]


def add_former_name(stored: bytes | None, added: FormerName) -> bytes:
    """Return a META record with one more name."""
    names = decode_former_names(stored)
    # If this rename is already recorded as finished, keep that record. Otherwise a retry would move the record's
    # position forward, and hide the changes that have since been written under the new name.
    if not any(each.name == added.name and 0 < added.renamed_ms <= each.renamed_ms for each in names):
        names = [*[each for each in names if each.name != added.name], added]
    if len(names) > FORMER_NAMES_MAX:
        names[:2] = [names[1]._replace(name="")]
    record: bytes = msgpack.packb(names)
    return record
