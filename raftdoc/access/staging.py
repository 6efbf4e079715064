"""Names of the staging collections in which `$out` stores its result. See `database.outputs`.

A staging collection holds documents meant for its target, so exactly the target's grants apply to it.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

TEMPORARY_MARK: Final = ".out-tmp-"
_STAGING_NAME_PATTERN: Final = re.compile(r"(.+)\.out-(tmp-)?([1-9][0-9]*)-([0-9a-f]{8})[0-9a-f]{8}", re.DOTALL)
RESTORING_SUFFIX: Final = re.compile(r"\.restoring-[0-9a-f]{8}$")
"""Ends the name under which a restore fills a collection in a live database. It has no effect on grants."""
UNRESTRICTED_SCOPE: Final = "0" * 8
"""The scope of a caller that may write all documents."""


class StagingName(NamedTuple):
    """The parts of a staging collection's name."""

    target: str
    document_count: int
    """The only way to distinguish a complete result from a partial one left by a crashed node."""
    scope: str
    """Which documents of the target the result replaces: see `auth.permissions.write_filter_digest`."""
    epoch: int = 0
    """If not 0, the name has this lease epoch instead of the count, and the collection is discarded when that lease has
    ended. Without an epoch it is a saved result, which may be the only complete one.
    """

    def format_name(self, attempt: int) -> str:
        middle = f"{TEMPORARY_MARK}{self.epoch}" if self.epoch else f".out-{self.document_count}"
        return f"{self.target}{middle}-{self.scope}{attempt % 16**8:08x}"


def parse_staging_name(collection: str) -> StagingName | None:
    """Parse the name of a staging collection. Return None for the name of an ordinary collection."""
    match = _STAGING_NAME_PATTERN.fullmatch(collection)
    if match is None:
        return None
    target, is_temporary, number, scope = match.groups()
    return StagingName(target, 0, scope, int(number)) if is_temporary else StagingName(target, int(number), scope)


def is_temporary_staging(collection: str) -> bool:
    """Return whether this is the name of a collection that an `$out` fills in order to rename it over its target."""
    return (staged := parse_staging_name(collection)) is not None and staged.epoch > 0


def name_for_grants(collection: str) -> str:
    """Return the name to match grants against: the target's name for a staging collection, else the name itself."""
    while (staged := parse_staging_name(collection)) is not None:
        collection = staged.target
    return collection
