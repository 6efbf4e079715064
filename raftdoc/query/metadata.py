"""The metadata of a document in a query, such as its score: `{"$meta": "textScore"}` reads it.

Metadata is carried in one hidden field, an object with a value for each name. So it passes through sorts, temporary
files and the merge of shards like any other field. No path can refer to that field, and `$$ROOT` omits it.

To give documents metadata, the first stage of a pipeline:
1. sets `SpecParseState.metadata` to its names when it is built, and
2. gives each document its values by `with_metadata`.
`stages.metadata` removes the member after the last stage that reads it.
"""

from __future__ import annotations

from typing import Any, Final

METADATA_FIELD: Final = "\0metadata"

SCORE: Final = "score"
"""Every search also provides its score under this name."""
SCORE_DETAILS: Final = "scoreDetails"
TEXT_SCORE: Final = "textScore"
GEO_DISTANCE: Final = "geoNearDistance"
GEO_POINT: Final = "geoNearPoint"
GEO_METADATA: Final = frozenset({GEO_DISTANCE, GEO_POINT})

SORTABLE_METADATA: Final = frozenset({SCORE, TEXT_SCORE, "searchScore", "vectorSearchScore", GEO_DISTANCE})
"""The numeric metadata, which can be sorted by. The sort is descending."""
METADATA_NAMES: Final = SORTABLE_METADATA | {SCORE_DETAILS, GEO_POINT, "searchHighlights", "indexKey", "randVal"}


def with_metadata(document: dict[str, Any], values: dict[str, Any]) -> dict[str, Any]:
    return {**document, METADATA_FIELD: values}


def without_metadata(document: dict[str, Any]) -> dict[str, Any]:
    if METADATA_FIELD not in document:
        return document
    return {name: value for name, value in document.items() if name != METADATA_FIELD}
