"""Parses the operand of `$vectorSearch`, except for its filter, and validates the query vector."""

from __future__ import annotations

import sys
from array import array
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.query.expressions.vectors import to_float32_array
from raftdoc.query.metadata import SCORE
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error, wrong_value_error
from raftdoc.query.values.numbers import as_exact_integer

VECTOR_SCORE: Final = "vectorSearchScore"
VECTOR_METADATA: Final = frozenset({VECTOR_SCORE, SCORE})
CANDIDATES_MAX: Final = 10_000
"""The maximum of both `numCandidates` and `limit`."""
DEFAULT_CANDIDATES_FACTOR: Final = 10
"""The default `numCandidates` is `limit` times this factor."""
VECTOR_ELEMENT_MAX: Final = 1e15
"""Up to this size, no sum of squares overflows in single precision."""
_HIGH_BYTES: Final = slice(3 if sys.byteorder == "little" else 0, None, 4)
"""The byte of each element that has its sign, and all but the last bit of its exponent."""
_SMALL_HIGH_BYTES: Final = bytes(byte for byte in range(256) if byte & 0x7F < 0x58)
"""An element whose high byte is one of these is below 2^49 in magnitude, and therefore below VECTOR_ELEMENT_MAX."""

NeededDocumentParts: TypeAlias = Literal["all", "all but the vector", "id"]
"""The parts of each document that the later pipeline stages need."""


class VectorSearch(NamedTuple):
    index_name: str | None
    """If None, use the index that covers `path`."""
    path: str
    vector: array[float]
    limit: int
    candidate_count: int | None
    """None: the search is exact."""
    spec: dict[str, Any]
    """The original specification, which a join sends to the shards."""
    pointer: str
    needs: NeededDocumentParts = "all"


def parse_vector_search(spec: dict[str, Any], pointer: str) -> VectorSearch:
    """Parse a `$vectorSearch` that is known to have the required fields. Raises InvalidQuery if a field is invalid."""
    for name, kind, words in (("index", str, "a string"), ("path", str, "a string"), ("exact", bool, "true or false")):
        if name in spec and type(spec[name]) is not kind:
            raise wrong_type_error(name, words, spec[name], f"{pointer}/{name}", TYPE_MISMATCH)
    limit = _parse_count(spec, "limit", 1, pointer)
    candidate_count = None if spec.get("exact") else min(DEFAULT_CANDIDATES_FACTOR * limit, CANDIDATES_MAX)
    if "numCandidates" in spec:
        if candidate_count is None:
            raise invalid_query_error(
                "an exact search cannot have numCandidates", f"{pointer}/numCandidates", BAD_VALUE
            )
        candidate_count = _parse_count(spec, "numCandidates", limit, pointer)
    vector = parse_query_vector(spec, pointer)
    return VectorSearch(spec.get("index"), spec["path"], vector, limit, candidate_count, spec, pointer)


def _parse_count(spec: dict[str, Any], name: str, least: int, pointer: str) -> int:
    count = as_exact_integer(spec[name])
    if count is None or not least <= count <= CANDIDATES_MAX:
        raise wrong_value_error(
            name, f"an integer from {least} to {CANDIDATES_MAX}", spec[name], f"{pointer}/{name}", BAD_VALUE
        )
    return count


def parse_query_vector(spec: dict[str, Any], pointer: str) -> array[float]:
    """Return the `queryVector` of a `$vectorSearch`. Raises InvalidQuery if it is not valid."""
    value, pointer = spec["queryVector"], f"{pointer}/queryVector"
    vector = to_float32_array(value)
    if vector is None:
        raise wrong_value_error("queryVector", "an array of numbers or a binary vector", value, pointer, TYPE_MISMATCH)
    may_be_large = vector.tobytes()[_HIGH_BYTES].translate(None, _SMALL_HIGH_BYTES)
    # This also rejects NaN, because every comparison with NaN is false.
    if may_be_large and not all(map(VECTOR_ELEMENT_MAX.__gt__, map(abs, vector))):
        wrong = next(each for each in vector if not abs(each) < VECTOR_ELEMENT_MAX)
        detail = (
            f"the elements of queryVector must be between -{VECTOR_ELEMENT_MAX:g} and {VECTOR_ELEMENT_MAX:g}, "
            f"not {wrong:g}"
        )
        raise invalid_query_error(detail, pointer, BAD_VALUE)
    return vector
