"""Sort keys: bytes whose order is the order of the documents. Index keys use the same encoding.

In ascending order, an array counts as its smallest element; in descending order, as its largest. An empty array sorts
before null, and a missing value is null. Each field is compared by itself. Documents that are equal in all fields stay
in the order of their ids, so a sorted list can be continued after any of them.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import repeat
from typing import Any, Final, NamedTuple

from raftdoc.document import encode_key, id_key
from raftdoc.document.key import BYTE_INVERSION_TABLE, ascending_key, ascending_keys
from raftdoc.document.path import MISSING, Path, ValueOrMissing, is_array_index, parse_path
from raftdoc.document.tagged import are_all_tagged, tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import format_for_message
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.allowance import PATH_VALUE_COST, MatchBudget
from raftdoc.query.filters.named import extract_filter_id
from raftdoc.query.indexes.keys import EMPTY_ARRAY_KEY, EMPTY_ARRAY_KEY_DESCENDING
from raftdoc.query.metadata import GEO_DISTANCE, METADATA_FIELD, SORTABLE_METADATA
from raftdoc.query.values.collation import Collation, PathTree, build_path_tree, contains_string, map_strings
from raftdoc.query.values.literals import (
    child_pointer,
    invalid_query_error,
    to_python_number,
    wrong_type_error,
    wrong_value_error,
)
from raftdoc.query.values.numbers import as_long, is_number

NATURAL: Final = "$natural"
SORT_FIELDS_MAX: Final = 32
CACHED_SORTS_MAX: Final = 256
"""The size of the cache of path trees for sorts with a collation."""
KEY_BYTES_PER_TEST: Final = 8
"""The number of key bytes charged as one test. The key of a number has about ten."""
_SCALAR_TYPES: Final = frozenset({str, int, float, bool, type(None)})
_ARRAY_ON_PATH: Final = object()
NULL_KEY: Final = (encode_key(None), encode_key(None, descending=True))


class SortField(NamedTuple):
    path: Path
    is_descending: bool


class Sort(NamedTuple):
    """A parsed sort. Without fields, it is the order of the ids."""

    fields: tuple[SortField, ...]
    takes_arrays_whole: bool = False
    """Whether an array at the end of a path is compared as a whole, rather than by its least or greatest element."""
    is_natural: bool = False
    """Whether this is a `$natural` sort: insertion order if the collection keeps it, or else id order."""
    collation: Collation | None = None
    first_id: bytes | None = None
    """If set, the sort only puts the document with this id key first: see `exact_id_first_sort`."""

    @property
    def has_id(self) -> bool:
        return any(field.path == ("_id",) for field in self.fields)

    def key(self, document: dict[str, JsonValue]) -> bytes:
        """Return bytes whose memcmp order is the order of the documents. Documents that tie in all fields get equal
        keys.

        Raises:
            QueryOverBudget: the fields go through too many elements of arrays.
        """
        if self.collation is not None:
            if self.first_id is not None:
                return bytes([encode_key(document["_id"]) != self.first_id])
            document = self._apply_collation(self.collation, document)
        keys: list[bytes] = []
        allowance: MatchBudget | None = None
        for path, is_descending in self.fields:
            value = document.get(path[0]) if len(path) == 1 else _get_unless_array(document, path)
            if type(value) in _SCALAR_TYPES:
                keys.append(
                    ascending_key(value).translate(BYTE_INVERSION_TABLE) if is_descending else ascending_key(value)
                )
            elif type(value) is list and self.takes_arrays_whole:
                keys.append(_scalar_key(value, is_descending=is_descending))
            elif type(value) is list or (type(value) is dict and tag_of(value) is None):
                allowance = allowance or MatchBudget(document, "/sort")
                keys.append(_charge_and_encode_key(value, allowance, is_descending=is_descending))
            elif value is _ARRAY_ON_PATH:
                allowance = allowance or MatchBudget(document, "/sort")
                reached = _collect_sort_values(document, path, allowance)
                allowance.spend(PATH_VALUE_COST * len(reached))
                found = [_charge_and_encode_key(inner, allowance, is_descending=is_descending) for inner in reached]
                keys.append(min(found, default=NULL_KEY[is_descending]))
            else:
                keys.append(_scalar_key(value, is_descending=is_descending))
        return b"".join(keys)

    def scalar_keys(self, documents: list[dict[str, JsonValue]]) -> list[bytes] | None:
        """Return the `key` of each document, computed column by column. Return None if a path meets an array or ends at
        an object.

        The documents only need to contain the top-level fields of the paths.
        """
        if self.collation is not None:
            if self.first_id is not None:
                return [*map(self.key, documents)]
            documents = [self._apply_collation(self.collation, document) for document in documents]
        columns = []
        for path, is_descending in self.fields:
            if len(path) == 1:
                values = [*map(dict.get, documents, repeat(path[0]))]
            else:
                values = [None if (value := _get_unless_array(each, path)) is MISSING else value for each in documents]
            if not _are_scalars(values):
                return None
            keys = ascending_keys(values)
            columns.append([key.translate(BYTE_INVERSION_TABLE) for key in keys] if is_descending else keys)
        return [*map(b"".join, zip(*columns, strict=True))] if columns else [b""] * len(documents)

    def _apply_collation(self, collation: Collation, document: dict[str, JsonValue]) -> dict[str, JsonValue]:
        folded: dict[str, JsonValue] = map_strings(document, _sort_path_tree(self.fields), collation.key)
        return folded


SORT_BY_DISTANCE: Final = Sort((SortField((METADATA_FIELD, GEO_DISTANCE), is_descending=False),))
"""The order of `$near`, unless the request has a sort."""


@lru_cache(CACHED_SORTS_MAX)
def _sort_path_tree(fields: tuple[SortField, ...]) -> PathTree:
    return build_path_tree([field.path for field in fields])


def parse_sort(
    spec: JsonValue, pointer: str, collation: Collation | None = None, reading: SpecParseState | None = None
) -> Sort:
    """Parse a sort: an object that maps paths to 1 or -1, or to a `$meta` that is available in `reading`.

    Raises:
        InvalidQuery: the specification is not an object, has too many paths, or has a wrong path or direction.
    """
    if not isinstance(spec, dict):
        raise wrong_type_error("a sort", 'an object such as {"created": -1}', spec, pointer, 15973)
    if len(spec) > SORT_FIELDS_MAX:
        raise invalid_query_error(f"a sort can have at most {SORT_FIELDS_MAX} fields, not {len(spec)}", pointer, 13103)
    if spec.keys() == {NATURAL}:
        return Sort((_parse_field("_id", spec[NATURAL], child_pointer(pointer, NATURAL)),), is_natural=True)
    fields = tuple([_parse_field(name, value, child_pointer(pointer, name), reading) for name, value in spec.items()])
    return Sort(fields, collation=collation)


def exact_id_first_sort(filter: JsonValue, collation: Collation | None) -> Sort | None:
    """Return a sort that puts the exact `_id` match first, if an unsorted filter names an id that others may equal
    under the collation.

    Ids are unique by code point, so `a` and `A` can both exist. A single-document write must not pick the wrong one.
    """
    id = None if collation is None else extract_filter_id(filter)
    if id is None or not contains_string(id):
        return None
    return Sort((SortField(("_id",), is_descending=False),), collation=collation, first_id=id_key(id))


def _parse_field(name: str, value: JsonValue, pointer: str, reading: SpecParseState | None = None) -> SortField:
    if isinstance(value, dict) and "$meta" in value:
        return _parse_meta_field(value, pointer, reading or SpecParseState())
    if not is_number(value):
        raise wrong_value_error("the direction of a sort", "1 or -1", value, pointer, 15974)
    # MongoDB ignores the fraction of a double: 1.5 is ascending.
    direction = as_long(value)
    if direction not in (1, -1):
        number = to_python_number(value)
        raise invalid_query_error(f"the direction of a sort must be 1 or -1, not {number}", pointer, 15975)
    return SortField(parse_path(name, pointer), is_descending=direction == -1)


def _parse_meta_field(value: dict[str, JsonValue], pointer: str, reading: SpecParseState) -> SortField:
    name = value["$meta"]
    if len(value) > 1:
        raise invalid_query_error("$meta cannot be combined with other members", pointer, FAILED_TO_PARSE)
    if not isinstance(name, str) or name not in SORTABLE_METADATA:
        raise invalid_query_error(f"there is no metadata {format_for_message(name)} to sort by", pointer, 31138)
    reading.record_metadata_use(name, pointer)
    return SortField((METADATA_FIELD, name), is_descending=True)


def _are_scalars(values: list[Any]) -> bool:
    tagged = [value for value in values if type(value) not in _SCALAR_TYPES]
    return not tagged or are_all_tagged(tagged)


def _get_unless_array(document: dict[str, JsonValue], path: Path) -> Any:
    """Return the value at a path, or _ARRAY_ON_PATH if there is an array on the way."""
    value: Any = document
    for name in path:
        if type(value) is not dict:
            return _ARRAY_ON_PATH if type(value) is list else MISSING
        value = value.get(name, MISSING)
    return value


def _collect_sort_values(value: JsonValue, path: Path, allowance: MatchBudget) -> list[ValueOrMissing]:
    """Return the values by which a path sorts. MISSING stands for each element that lacks the rest of the path.

    A filter tries a numeric path component both as an array index and as a field name. A sort must pick one: otherwise
    the elements would lack that field, and every document would sort as null.
    """
    for depth, name in enumerate(path):
        if isinstance(value, list):
            allowance.spend(len(value))
            if _is_array_index(name, value):
                value = value[int(name)]
                if depth == len(path) - 1 and value != []:
                    # As an element, an array is compared as a whole. An empty one still comes before null.
                    return [[value]]
                continue
            rest = path[depth:]
            return [
                inner
                for element in value
                for inner in (
                    _collect_sort_values(element, rest, allowance) if isinstance(element, dict) else (MISSING,)
                )
            ]
        if not isinstance(value, dict) or name not in value:
            return [MISSING]
        value = value[name]
    return [value]


def _is_array_index(name: str, array: list[JsonValue]) -> bool:
    """Return whether a name is a valid index into the array, and not a field of any of its objects."""
    if not is_array_index(name) or len(name) >= 10 or int(name) >= len(array):
        return False
    return not any(isinstance(element, dict) and name in element for element in array)


def _scalar_key(value: ValueOrMissing, *, is_descending: bool) -> bytes:
    return NULL_KEY[is_descending] if value is MISSING else encode_key(value, descending=is_descending)


def _charge_and_encode_key(value: ValueOrMissing, allowance: MatchBudget, *, is_descending: bool) -> bytes:
    """Return the key of a value that may be large. An array has the key of its least element.

    Keys of a descending field are inverted, so there the least key belongs to the largest element.
    """
    if type(value) is not list:
        key = _scalar_key(value, is_descending=is_descending)
        allowance.spend(len(key) // KEY_BYTES_PER_TEST)
        return key
    if not value:
        return EMPTY_ARRAY_KEY_DESCENDING if is_descending else EMPTY_ARRAY_KEY
    allowance.spend(len(value))
    keys = [encode_key(element, descending=is_descending) for element in value]
    allowance.spend(sum(map(len, keys)) // KEY_BYTES_PER_TEST)
    return min(keys)
