"""Compiles an ordered index into a function that computes the stored entries of many documents in one loop.

The function reads the indexed fields, encodes the common types, and assembles each entry in its stored format. It is a
fast path for the index's general `KeyMaker`, and produces identical entries. One function is compiled for documents
without an array on the indexed paths, and one more for each path at which documents have an array. Unusual documents,
and documents that the index may reject, are left to the `KeyMaker`.

The generated source depends only on the structure of the index. Field names reach the function as variables.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache
from typing import Any, Final

from raftdoc.document.json_writer import encode_json
from raftdoc.document.key import BYTE_INVERSION_TABLE, DATE_KEY, NUMBER_KEY
from raftdoc.document.path import MISSING, Path
from raftdoc.document.tagged import MILLISECOND, UNIX_EPOCH
from raftdoc.document.types import KEY_DATE, KEY_NUMBER
from raftdoc.primitives.generated import SOURCES_MAX, compile_function, indent
from raftdoc.primitives.type_tags import DATE_TAG, OBJECT_ID_TAG
from raftdoc.query.indexes.keys import EMPTY_ARRAY, ascending_field_key, needs_exact_value
from raftdoc.query.indexes.ordered import OrderedKeyMaker
from raftdoc.query.indexes.work import SHORT_KEY_BYTES, SMALL_ENTRIES_MAX
from raftdoc.statemachine.indexes.records import KEY_LENGTH, CollectionIndex

PATH_COMPONENTS_MAX: Final = 64
"""The limit on the total path components of an index that is compiled. It keeps a compilation below about 10 ms."""
CHARGED_ELEMENTS_MIN: Final = 256
"""Array elements are charged to the work budget in batches of this many.

Charging each element separately would be slow: one call of `charge` takes half as long as computing an index entry.
"""

_ENCODE_FIELD: Final = (
    r'if kind is str and "\0" not in value# and "\1" not in value#:',
    r'    key#, is_lossy# = f"\x30{value#}\0".encode(), False',
    f'elif kind is dict and len(value#) == 1 and type(text := value#.get("{DATE_TAG}")) is str and text[19::4] in UTC:',
    f"    key#, is_lossy# = pack_date({KEY_DATE}, (parse_time(text) - EPOCH) // MILLISECOND + (1 << 63)), True",
    f'elif kind is dict and len(value#) == 1 and "{OBJECT_ID_TAG}" in value#:',
    f'    key#, is_lossy# = parse_hex("68" + value#["{OBJECT_ID_TAG}"]), True',
    "elif (kind is int or kind is float) and 0 < value# <= 1 << 53:",
    f"    key#, is_lossy# = pack_number({KEY_NUMBER}, -value#, 0), kind is float and value#.is_integer()",
    "elif value# is MISSING:",
    "    key#, is_lossy# = NULL_KEY, True",
    "else:",
    "    key#, is_lossy# = ascending_field_key(value#), needs_exact_value(value#)",
)
"""Source lines that inline `ascending_field_key` and `needs_exact_value`. `#` stands for the field's number.

Stored dates are always valid, so `text[19::4]` identifies the format: a "Z" at index 19 means UTC with whole seconds,
and a "Z" at index 23 means UTC with milliseconds.
"""
_NAMESPACE: Final = {
    "MISSING": MISSING,
    "EMPTY_ARRAY": EMPTY_ARRAY,
    "NULL_KEY": ascending_field_key(MISSING),
    "INVERSION": BYTE_INVERSION_TABLE,
    "EPOCH": UNIX_EPOCH,
    "MILLISECOND": MILLISECOND,
    "LENGTHS": [*map(KEY_LENGTH.pack, range(SHORT_KEY_BYTES + 1))],
    "UTC": ("Z", ".Z"),
    "ascending_field_key": ascending_field_key,
    "encode_json": encode_json,
    "needs_exact_value": needs_exact_value,
    "pack_date": DATE_KEY.pack,
    "pack_length": KEY_LENGTH.pack,
    "pack_number": NUMBER_KEY.pack,
    "parse_hex": bytes.fromhex,
    "parse_time": datetime.fromisoformat,
}


@dataclass(slots=True)
class ComputedEntries:
    """The stored keys and values of a batch's entries in one index."""

    single: dict[bytes, bytes] = field(default_factory=dict)
    """The entries of the documents that have exactly one entry."""
    several: dict[bytes, bytes] = field(default_factory=dict)
    """The entries of the documents that have more than one entry."""
    count: int = 0
    """The number of entries. The two dicts hold fewer in total if documents collide in a unique index."""
    multikey_fields: set[int] = field(default_factory=set)
    """The numbers of the index fields whose path leads through an array in at least one document."""

    def add(self, entries: dict[bytes, bytes]) -> None:
        """Add the entries of one document."""
        (self.several if len(entries) > 1 else self.single).update(entries)
        self.count += len(entries)


def compute_entries(
    index: CollectionIndex, id_keys: list[bytes], documents: list[dict[str, Any]], charge: Callable[[int], None]
) -> tuple[ComputedEntries, Sequence[int]]:
    """Return the documents' index entries, and the positions of the documents that need the general `KeyMaker`.

    `charge(count)` charges entries to the work budget, mostly before they are computed. It may raise to abort the work.
    """
    made, definition, maker = ComputedEntries(), index.definition, index.maker
    left: Sequence[int] = range(len(documents))
    paths = maker.paths if isinstance(maker, OrderedKeyMaker) and maker.source_fields is not None else ()
    if not 0 < sum(map(len, paths)) <= PATH_COMPONENTS_MAX:
        return made, left
    charge(len(documents))
    descending = tuple([direction == -1 for _, direction in definition.fields])
    array_path: Path = ()
    tried = set[Path]()
    while array_path not in tried:
        tried.add(array_path)
        add_entries = _compile(paths, descending, array_path, is_sparse=definition.sparse, is_unique=definition.unique)
        count_before, left = len(left), add_entries(made, index.prefix, id_keys, documents, left, charge)
        if len(left) < count_before:
            made.multikey_fields.update(_find_fields_below(array_path, paths))
        array_path = _find_array_path(documents[left[0]], paths) if left else ()
    return made, left


def _find_fields_below(array_path: Path, paths: Sequence[Path]) -> list[int]:
    return [number for number, path in enumerate(paths) if array_path and path[: len(array_path)] == array_path]


def _find_array_path(document: dict[str, Any], paths: Sequence[Path]) -> Path:
    """Return the path of the first array that any of `paths` leads through or to, or () if there is no array."""
    for path in paths:
        value: Any = document
        for depth, name in enumerate(path, start=1):
            value = value.get(name) if type(value) is dict else None
            if type(value) is list:
                return path[:depth]
    return ()


@lru_cache(maxsize=SOURCES_MAX)
def _compile(
    paths: tuple[Path, ...], descending: tuple[bool, ...], array_path: Path, *, is_sparse: bool, is_unique: bool
) -> Callable[..., list[int]]:
    """Compile the function for documents whose only array is at `array_path`, or that have none if it is empty.

    The function adds to a `ComputedEntries`, and returns the positions of the documents that it has skipped.
    """
    numbers, depth, in_array = range(len(paths)), len(array_path), _find_fields_below(array_path, paths)
    skip, skip_in_array = ["skipped.append(at)", "continue"], ["skipped.append(at)", "break"]
    body = ["document, id_key = documents[at], id_keys[at]"]
    for number in numbers:
        if number not in in_array:
            body += _generate_field(number, range(len(paths[number])), skip, descending[number])
    entry = _generate_entry(numbers, skip_in_array if in_array else skip, is_sparse=is_sparse, is_unique=is_unique)
    if in_array:
        element = []
        for number in in_array:
            depths = range(depth, len(paths[number]))
            element += _generate_field(number, depths, skip_in_array, descending[number])
        body += [
            "array, entries = document, {}",
            *[f"array = array.get(name{in_array[0]}_{at}) if type(array) is dict else None" for at in range(depth)],
            f"if type(array) is not list or len(array) > {SMALL_ENTRIES_MAX}:",
            *indent(skip),
            f"if (uncharged := uncharged + len(array)) >= {CHARGED_ELEMENTS_MIN}:",
            *indent(["charge(uncharged)", "uncharged = 0"]),
            # If several elements have the same key, the first one is stored, as in the key maker.
            "for element in array or [EMPTY_ARRAY]:",
            *indent([*element, *entry, "entries.setdefault(key, value)"]),
            "else:",
            *indent(["(several if len(entries) > 1 else single).update(entries)", "count += len(entries)"]),
        ]
    else:
        body += [*entry, "single[key] = value", "count += 1"]
    lines = [
        "single, several, skipped, count, uncharged = made.single, made.several, [], 0, 0",
        "for at in positions:",
        *indent(body),
        "if uncharged: charge(uncharged)",
        "made.count += count",
        "return skipped",
    ]
    names = {f"name{number}_{at}": name for number in numbers for at, name in enumerate(paths[number])}
    header = "def add_entries(made, prefix, id_keys, documents, positions, charge):"
    return compile_function([header, *indent(lines)], _NAMESPACE | names)


def _generate_field(number: int, depths: range, on_array: list[str], is_descending: bool) -> list[str]:
    """Return source lines that read one indexed field and encode its value. `on_array` runs if the value is an array.

    `depths` are the positions of the path components to follow. The lines start from the document if `depths` starts at
    0, and otherwise from an array element.
    """
    lines = ["value# = element"] if depths.start else []
    for at in depths:
        # If the path meets an array, keep that array as the value, so that the `kind is list` test below finds it. The
        # exception is an element that is itself an array: it has no fields, so the value is MISSING.
        otherwise = "MISSING" if at == depths[0] else "value# if type(value#) is list else MISSING"
        nested = f"value#.get(name#_{at}, MISSING) if type(value#) is dict else {otherwise}"
        lines.append(f"value# = {nested if at else 'document.get(name#_0, MISSING)'}")
    lines += ["kind = type(value#)", *(["if kind is list:", *indent(on_array)] if depths else []), *_ENCODE_FIELD]
    lines += ["key# = key#.translate(INVERSION)"] if is_descending else []
    return [line.replace("#", str(number)) for line in lines]


def _generate_entry(numbers: range, on_long_key: list[str], *, is_sparse: bool, is_unique: bool) -> list[str]:
    """Return the lines that combine the fields into `key` and `value`, as `CollectionIndex.encode_entry` does."""

    def join(separator: str, template: str) -> str:
        return separator.join([template.replace("#", str(number)) for number in numbers])

    exact = join(" ", "() if value# is MISSING else ((),) if value# is EMPTY_ARRAY else (value#,),")
    return [
        *([f"if {join(' and ', 'value# is MISSING')}: continue"] if is_sparse else []),
        f"value_key = {join(' + ', 'key#')}",
        f"if (length := len(value_key)) > {SHORT_KEY_BYTES}:",
        *indent(on_long_key),
        "key, value = prefix + value_key, pack_length(len(id_key)) + id_key"
        if is_unique
        else "key, value = prefix + value_key + id_key, LENGTHS[length]",
        f"if {join(' or ', 'is_lossy#')}: value += encode_json(({exact}))",
    ]
