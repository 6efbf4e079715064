"""Driver behaviours that could lose or fail writes. A driver names itself in its first hello."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

MONGOOSE_RESETS_FROM: Final = (9, 12, 2)
"""From this version on, Mongoose also resets its documents after a refused commit."""
_VERSION: Final = re.compile(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})")


class Driver(NamedTuple):
    begins_several_times: bool = False
    """It sends `startTransaction` with every command until it has an answer."""
    forgets_saves: bool = False
    """After a refused commit, it treats its documents as saved until the transaction's callback meets an error."""
    needs_notice: bool = False
    """It fails a write if it cannot connect to a node that it considers healthy."""


def driver_of(names: str, versions: object) -> Driver:
    """Return the behaviours of a driver. A library on top of a driver appends its own name and version after a `|`."""
    driver, *libraries = names.split("|")
    if driver != "nodejs":
        return Driver()
    numbers = dict(zip(libraries, versions.split("|")[1:], strict=False)) if isinstance(versions, str) else {}
    found = _VERSION.match(numbers.get("Mongoose", ""))
    is_old = found is not None and tuple(map(int, found.groups())) < MONGOOSE_RESETS_FROM
    return Driver(begins_several_times=True, forgets_saves=is_old, needs_notice=True)
