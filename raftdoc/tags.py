"""The tags that mark the values for which JSON has no type: `{"$date": ...}`. They are those of Extended JSON v2.

The tags stand in a ground module because the client needs them too. `document.types` has all other facts of a type.
"""

from __future__ import annotations

from typing import Final

BINARY_TAG: Final = "$binary"
DATE_TAG: Final = "$date"
DECIMAL_TAG: Final = "$numberDecimal"
OBJECT_ID_TAG: Final = "$oid"

TAGS: Final = frozenset({BINARY_TAG, DATE_TAG, DECIMAL_TAG, OBJECT_ID_TAG})

RESERVED_TAGS: Final = {
    "$numberDouble": "NaN and infinite doubles",
    "$numberLong": "64-bit integers that are told apart from smaller ones",
    "$regularExpression": "regular expressions",
    "$timestamp": "timestamps with a counter",
    "$minKey": "the value below all others",
    "$maxKey": "the value above all others",
    "$ref": "references to documents",
}
"""The tags of types that later releases may store, each with its purpose. No document can have such a name yet."""
