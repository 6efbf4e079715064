"""The names of staging collections, in which an `$out` saves its result: see `database.outputs.staging`.

Such a collection has the documents of its target, so the grants of the target hold for it, and no others.
"""

from __future__ import annotations

import re
from typing import Final

_SUFFIX: Final = re.compile(r"(\.out-[0-9]+-[0-9a-f]{12})+\Z")


def staging_name(target: str, document_count: int, attempt: int) -> str:
    """The name has the count, because only that tells a whole result from one that a dead node left unfinished."""
    return f"{target}.out-{document_count}-{attempt % 16**12:012x}"


def granted_as(collection: str) -> str:
    """Return the name that grants have to match."""
    return _SUFFIX.sub("", collection)
