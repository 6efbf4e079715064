"""The ordered kind of index: its keys are the values of its fields, each ascending or descending.

If a field's path contains an array, each element gets an entry. Two fields below the same array iterate over its
elements in lockstep. A document with fields below different arrays cannot be indexed, because it would need an entry
for each pair. A document without arrays takes a fast path.

The entries are an on-disk format: it can be extended, but nothing in it ever changes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import repeat
from typing import Any, Final

from raftdoc.document import JsonValue
from raftdoc.document.key import BYTE_INVERSION_TABLE, ascending_key
from raftdoc.document.path import MISSING, parse_path
from raftdoc.errors import escape_pointer_token
from raftdoc.limits import DOCUMENT_BYTES_CEILING
from raftdoc.query.indexes.definition import (
    INTERNAL_INDEX_NAMES,
    IndexDefinition,
    IndexFields,
    IndexKind,
    build_invalid_index_error,
    parse_direction,
)
from raftdoc.query.indexes.entries import IndexEntries
from raftdoc.query.indexes.keys import (
    EMPTY_ARRAY,
    LOSSLESS_KEY_TYPES,
    ascending_field_key,
    encode_exact_value,
    encode_exact_values,
)
from raftdoc.query.indexes.membership import PartialIndexFilter
from raftdoc.query.indexes.searches import IndexSearch, Restrictions
from raftdoc.query.indexes.work import (
    SHORT_KEY_BYTES,
    SMALL_ENTRIES_MAX,
    SMALL_VALUES_MAX,
    TESTS_PER_STEP,
    IndexingBudget,
    not_indexable_error,
)

PARALLEL_ARRAYS: Final = 171
"""MongoDB's error code."""

_Path = tuple[str, ...]
_ALWAYS_MISSING: Final = repeat(MISSING)


class OrderedIndexKind:
    """The `IndexKind` of the usual index, which serves equalities, ranges and sorts."""

    option_names = frozenset({"unique", "prepare_unique", "sparse", "partial", "expire_after_s", "positional"})
    keys_are_values = True
    library = None

    def matches_fields(self, fields: Mapping[str, JsonValue]) -> bool:
        return True

    def parse(self, specification: Mapping[str, Any], pointer: str) -> tuple[IndexFields, dict[str, JsonValue]]:
        fields = []
        for path, direction in specification["fields"].items():
            at = f"{pointer}/fields/{escape_pointer_token(path)}"
            parse_path(path, at)
            fields.append((path, parse_direction(direction, at)))
        if [path for path, _ in fields] == ["_id"] and specification.get("name") not in INTERNAL_INDEX_NAMES:
            detail = "an index on _id alone is not needed: documents are already in the order of their ids"
            raise build_invalid_index_error(detail, f"{pointer}/fields")
        return tuple(fields), {}

    def create_key_maker(self, index: IndexDefinition) -> OrderedKeyMaker:
        return OrderedKeyMaker(index)

    def plan_searches(self, index: IndexDefinition, restrictions: Restrictions) -> list[IndexSearch]:
        """The planner derives all ranges from the fields: see `keys_are_values`."""
        return []


ORDERED_KIND: Final[IndexKind] = OrderedIndexKind()


class OrderedKeyMaker:
    """The `KeyMaker` of an ordered index. Threads must not share it, because its filter has a `MatchBudget`."""

    __slots__ = (
        "_array",
        "_descending",
        "_filter",
        "_heads",
        "_inversions",
        "_is_nested",
        "_is_positional",
        "_none",
        "_parent",
        "_paths",
        "_plain",
        "_sparse",
        "name",
        "source_fields",
    )

    def __init__(self, definition: IndexDefinition) -> None:
        self.name = definition.name
        self._paths = tuple([parse_path(path, "") for path, _ in definition.fields])
        self._parent = _common_parent(self._paths)
        self._descending = tuple([direction == -1 for _, direction in definition.fields])
        self._inversions = [BYTE_INVERSION_TABLE if each else None for each in self._descending]
        self._heads = [path[0] for path in self._paths]
        self._is_nested = max(map(len, self._paths)) > 1
        self._sparse = definition.sparse
        self._is_positional = definition.positional
        self._filter = PartialIndexFilter.for_index(definition)
        self._plain = (False,) * len(definition.fields)
        self._array = (True,)
        self._none = IndexEntries({}, self._plain)
        is_simple = self._filter is None and not has_array_position(definition)
        self.source_fields = frozenset(self._heads) if is_simple else None
        """The top-level fields that determine the entries: see `KeyMaker.source_fields`.

        None if the index is partial, or if a path component may be an array index.
        """

    @property
    def paths(self) -> tuple[_Path, ...]:
        return self._paths

    def build_entries(self, document: dict[str, JsonValue], work: IndexingBudget | None = None) -> IndexEntries:
        """Return the entries of a document. `work` is the budget shared by all indexes, or None for no limit.

        Raises:
            NotIndexable: a key over its limit, too many entries, too much work, or parallel arrays.
        """
        if self._filter is not None and not self._filter.includes(document, work := work or IndexingBudget(None)):
            return self._none
        entry = self.build_scalar_entry(document)
        if entry is None:
            work = work or IndexingBudget(None)
            is_single = len(self._paths) == 1
            return self._single_field_entries(document, work) if is_single else self._expand_arrays(document, work)
        key, exact = entry
        if len(key) > SHORT_KEY_BYTES:
            self._charge_compound_key(key, exact if len(self._paths) > 1 else b"", work or IndexingBudget(None))
        return IndexEntries({key: exact}, self._plain) if key else self._none

    def build_scalar_entry(self, document: dict[str, JsonValue]) -> tuple[bytes, bytes] | None:
        """Return `(value key, exact)` for a document's only index entry, or None if an indexed path has an array.

        `exact` holds the original values if they cannot be decoded from the key, and is empty otherwise. The key is
        empty if a sparse index omits the document. This method checks neither the partial filter nor any limit.
        """
        values: list[Any] = [*map(document.get, self._heads, _ALWAYS_MISSING)]
        if self._is_nested:
            values = [*map(_descend_to_array_or_end, values, self._paths)]
        if LOSSLESS_KEY_TYPES.issuperset(map(type, values)):
            return b"".join(map(bytes.translate, map(ascending_key, values), self._inversions)), b""
        if list in map(type, values):
            return None
        if self._sparse and values.count(MISSING) == len(values):
            return b"", b""
        return self._encode_compound_key(values), encode_exact_values(values)

    def _single_field_entries(self, document: dict[str, JsonValue], work: IndexingBudget) -> IndexEntries:
        """Return a document's entries in a single-field index, given that the field's path leads to an array."""
        value: Any = document
        names_left = len(self._paths[0])
        for name in self._paths[0]:
            if type(value) is list:
                made = self._entries_of_objects(value, name, work) if names_left == 1 else None
                return made or self._expand_arrays(document, work)
            value = value[name]
            names_left -= 1
        return self._entries_of_array(value, work)

    def _entries_of_array(self, elements: list[Any], work: IndexingBudget) -> IndexEntries:
        """Return the entries for the elements of an array at the end of the only path."""
        if not elements:
            key = self._encode_compound_key([EMPTY_ARRAY])
            return IndexEntries({key: encode_exact_value(EMPTY_ARRAY)}, self._array)
        work.charge_values(len(elements), len(elements), self.name)
        entries = self._entries_of_values(elements, work)
        work.check_entries(len(entries), self.name)
        return IndexEntries(entries, self._array)

    def _entries_of_objects(self, elements: list[Any], name: str, work: IndexingBudget) -> IndexEntries | None:
        """Return the entries for one field of the objects in an array, or None if `_expand_arrays` must be used.

        Safety: unlike `_expand_arrays`, this does not charge for short keys. That decides which documents apply
        rejects, so it must stay the same in all releases.
        """
        if self._parent is None or not 0 < len(elements) <= SMALL_ENTRIES_MAX:
            return None
        values = []
        for element in elements:
            value = element.get(name, MISSING) if type(element) is dict else MISSING
            if type(value) is list:
                return None
            if value is not MISSING or not self._sparse:
                values.append(value)
        if self._filter is None:
            work.begin_index()
        work.spend_repeatedly(1, len(elements) + 1, self.name)
        work.charge_values(len(elements), len(elements), self.name)
        return IndexEntries(self._entries_of_values(values, work), self._array)

    def _entries_of_values(self, values: list[Any], work: IndexingBudget) -> dict[bytes, bytes]:
        """Return the entries for the values of a single-field index. If several values have the same key, the first
        wins.
        """
        is_exact = LOSSLESS_KEY_TYPES.issuperset(map(type, values))
        keys = [*map(ascending_key if is_exact else ascending_field_key, values)]
        if self._descending[0]:
            keys = [key.translate(BYTE_INVERSION_TABLE) for key in keys]
        for key in keys:
            if len(key) > SHORT_KEY_BYTES:
                work.charge_key(len(key), self.name)
        if is_exact:
            return dict.fromkeys(keys, b"")
        entries: dict[bytes, bytes] = {}
        for at, key in enumerate(keys):
            if key not in entries:
                entries[key] = encode_exact_value(values[at])
        return entries

    def _expand_arrays(self, document: dict[str, JsonValue], work: IndexingBudget) -> IndexEntries:
        """Return the entries of a document with an array on a path."""
        if self._filter is None:
            work.begin_index()
        found, multikey = self._try_expand_shared_array(document, work), [True] * len(self._paths)
        if found is None:
            expansion = _ArrayExpansion(self._paths, self.name, work, is_positional=self._is_positional)
            expansion.add([document] * len(self._paths), [0] * len(self._paths))
            found, multikey = expansion.found, expansion.multikey
        entries: dict[bytes, bytes] = {}
        for values in found:
            if self._sparse and all(value is MISSING for value in values):
                continue
            # If several values have the same key, the first one is stored, because it has to be the same on every
            # replica.
            key, exact = self._encode_compound_key(values), encode_exact_values(values)
            self._charge_compound_key(key, exact, work)
            entries.setdefault(key, exact)
            work.check_entries(len(entries), self.name)
        return IndexEntries(entries, tuple(multikey))

    def _try_expand_shared_array(self, document: dict[str, JsonValue], work: IndexingBudget) -> list[list[Any]] | None:
        """Fast path for fields that all belong to the objects of one array. Return the values of each entry, or None if
        it does not apply.

        The result and the work charged are the same as with `_ArrayExpansion`. All elements that have none of the
        fields share one entry.
        """
        if self._parent is None:
            return None
        elements: Any = document
        for name in self._parent:
            if type(elements) is not dict:
                return None
            elements = elements.get(name, MISSING)
        if type(elements) is not list or not elements:
            return None
        names = [path[-1] for path in self._paths]
        found: list[list[Any]] = []
        has_empty = False
        for element in elements:
            if type(element) is dict and any(name in element for name in names):
                values = [element.get(name, MISSING) for name in names]
                if any(type(value) is list for value in values):
                    return None
                found.append(values)
            elif not has_empty:
                has_empty = True
                found.append([MISSING] * len(names))
        # One step for the document, and one for each element.
        step_count = len(elements) + 1
        work.spend_repeatedly(len(names), min(step_count, SMALL_VALUES_MAX), self.name)
        work.charge_values(len(elements), step_count, self.name)
        work.spend_repeatedly(len(names), max(0, step_count - SMALL_VALUES_MAX), self.name)
        return found

    def _encode_compound_key(self, values: Sequence[Any]) -> bytes:
        return b"".join(map(bytes.translate, map(ascending_field_key, values), self._inversions))

    def _charge_compound_key(self, key: bytes, exact: bytes, work: IndexingBudget) -> None:
        """Charge for a compound key. The fields may overlap, so their exact form can be longer than the document."""
        work.charge_key(len(key), self.name)
        if len(exact) > DOCUMENT_BYTES_CEILING:
            work.charge_key(len(key) + len(exact), self.name)


class _ArrayExpansion:
    """Expands the arrays on the indexed paths of a document. The values of each entry are collected in `found`."""

    __slots__ = ("_is_positional", "_name", "_paths", "_step_count", "_work", "found", "multikey")

    def __init__(self, paths: tuple[_Path, ...], name: str, work: IndexingBudget, *, is_positional: bool) -> None:
        self._is_positional = is_positional
        self._paths = paths
        self._name = name
        self._work = work
        self._step_count = 0
        self.found: list[list[Any]] = []
        self.multikey = [False] * len(paths)

    def add(self, values: list[Any], depths: list[int]) -> None:
        """Add the entries below `values`, where values[i] was reached by the first depths[i] components of path i.

        The recursion is as deep as the longest path. If a depth exceeds the path, the value is used as a whole.
        """
        # The first step is the document itself.
        self._work.charge_values(min(1, self._step_count), self._step_count + 1, self._name)
        self._step_count += 1
        self._work.spend(len(values), self._name)
        for field in range(len(values)):
            values[field], depths[field] = self._descend(values[field], field, depths[field])
        arrays = [
            field
            for field, value in enumerate(values)
            if type(value) is list and depths[field] <= len(self._paths[field])
        ]
        if not arrays:
            self.found.append(values)
            return
        array_paths = {self._paths[field][: depths[field]] for field in arrays}
        if len(array_paths) > 1 and self._is_positional:
            # Two arrays can be indexed together if one is inside the other, as `a.0.b` is inside `a`. Expand the outer
            # array now, and the inner one later.
            outer = min(array_paths, key=len)
            if all(path[: len(outer)] == outer for path in array_paths):
                array_paths, arrays = {outer}, [field for field in arrays if depths[field] == len(outer)]
        if len(array_paths) > 1:
            detail = f"arrays in parallel, at {' and '.join(sorted(map('.'.join, array_paths)))}"
            raise not_indexable_error(self._name, detail, PARALLEL_ARRAYS)
        self._expand_elements(values, depths, arrays)

    def _descend(self, value: Any, field: int, depth: int) -> tuple[Any, int]:
        """Follow a path through objects, and through arrays where a numeric component can only be an array index."""
        path = self._paths[field]
        while depth < len(path):
            name = path[depth]
            if type(value) is dict:
                value = value.get(name, MISSING)
            elif type(value) is list:
                position = _parse_array_index(name)
                if position is None or self._may_name_field(name, value):
                    return value, depth
                self.multikey[field] = True
                value = value[position] if position < len(value) else MISSING
            else:
                return MISSING, len(path) + 1
            depth += 1
        return value, depth

    def _may_name_field(self, number: str, array: list[JsonValue]) -> bool:
        """Return whether a numeric path component such as "0" may also name a field in the array's elements.

        If not, the component can only be a position in the array.
        """
        if not self._is_positional:
            return self._work.has_object(array, self._name)
        self._work.spend(len(array) // TESTS_PER_STEP, self._name)
        return any(type(element) is dict and number in element for element in array)

    def _expand_elements(self, values: list[Any], depths: list[int], arrays: list[int]) -> None:
        """Add the entries for each element of the array that the fields `arrays` have reached."""
        for field in arrays:
            self.multikey[field] = True
        elements = values[arrays[0]]
        if not elements:
            self._add_branch(values, depths, {field: self._empty_array_value(field, depths[field]) for field in arrays})
        for element in elements:
            self._add_branch(
                values, depths, {field: self._value_in_element(field, depths[field], element) for field in arrays}
            )
        if any(
            depths[field] < len(self._paths[field])
            and _parse_array_index(self._paths[field][depths[field]]) is not None
            for field in arrays
        ):
            self._add_branch(
                values, depths, {field: self._value_at_position(field, depths[field], elements) for field in arrays}
            )

    def _add_branch(self, values: list[Any], depths: list[int], taken: dict[int, tuple[Any, int]]) -> None:
        values, depths = values.copy(), depths.copy()
        for field, (value, depth) in taken.items():
            values[field], depths[field] = value, depth
        self.add(values, depths)

    def _empty_array_value(self, field: int, depth: int) -> tuple[Any, int]:
        length = len(self._paths[field])
        return (EMPTY_ARRAY if depth == length else MISSING), length + 1

    def _value_in_element(self, field: int, depth: int, element: JsonValue) -> tuple[Any, int]:
        """Return the value of a field in an element. An array within an array is only entered by position."""
        path = self._paths[field]
        if depth == len(path):
            return element, depth + 1
        if type(element) is not dict:
            return MISSING, len(path) + 1
        return element.get(path[depth], MISSING), depth + 1

    def _value_at_position(self, field: int, depth: int, elements: list[JsonValue]) -> tuple[Any, int]:
        """Return the value of a field when its next path component is taken as an array index."""
        path = self._paths[field]
        position = None if depth == len(path) else _parse_array_index(path[depth])
        if position is None or position >= len(elements):
            return MISSING, len(path) + 1
        return elements[position], depth + 1


def _descend_to_array_or_end(head: Any, path: _Path) -> Any:
    """Return the value at a path, or the first array on the way. `head` is the value of the path's first field."""
    value = head
    for name in path[1:]:
        if type(value) is not dict:
            return value if type(value) is list else MISSING
        value = value.get(name, MISSING)
    return value


def has_array_position(index: IndexDefinition) -> bool:
    """Return whether an index is ordered, and has a path with a component that may be an array index."""
    names = [name for path, _ in index.fields for name in path.split(".")[1:]]
    return index.kind is ORDERED_KIND and any(_parse_array_index(name) is not None for name in names)


def _common_parent(paths: tuple[_Path, ...]) -> _Path | None:
    """Return the parent path that all fields share. Return None if there is none, or if a component may be an array
    index.
    """
    parent = paths[0][:-1]
    if not parent or any(path[:-1] != parent for path in paths):
        return None
    return None if any(_parse_array_index(name) is not None for path in paths for name in path) else parent


def _parse_array_index(name: str) -> int | None:
    """Return the array index that a path component may denote, or None."""
    is_number = name.isascii() and name.isdigit() and (name == "0" or name[0] != "0")
    return int(name) if is_number and len(name) < 10 else None
