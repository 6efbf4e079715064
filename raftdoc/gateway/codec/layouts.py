"""Replaces the tagged scalars in decoded JSON documents, such as `{"$date": ...}`, with values that `bson` encodes.

Walking a document in Python costs more than decoding and encoding it. But the documents of a collection usually have
their tagged scalars at the same few paths. A `Layout` learns these paths, and compiles a function that visits only
them.

The function checks each value before replacing it, so it is correct for any document. It misses tagged scalars at other
paths. The caller has counted all of them in the JSON text, so a miss is noticed, and a full walk finds the rest. What a
layout has learned therefore affects only the speed.
"""

from __future__ import annotations

import re
from binascii import unhexlify
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from functools import lru_cache
from itertools import islice, repeat
from typing import Any, Final, TypeAlias

from bson.int64 import Int64

from raftdoc.document.tagged import OBJECT_ID_DIGITS, UTC_TIME_PATTERN, tag_of
from raftdoc.gateway.codec.values import BSON_CONVERTERS_BY_TAG, encode_plain_decimal
from raftdoc.primitives.generated import compile_function, indent
from raftdoc.primitives.type_tags import DATE_TAG, DECIMAL_TAG, LONG_TAG, OBJECT_ID_TAG, TAGS

Path: TypeAlias = tuple[str | None, ...]
"""The field names that lead to a tagged scalar, and then its tag. None stands for every element of an array."""

LAYOUTS_MAX: Final = 1024
KEY_NAMES: Final = 4
"""Documents share one `Layout` (a set of learned paths) if this many of their first field names are equal.

Later fields are ignored, because they are more often optional.
"""
PATHS_MAX: Final = 32
PATH_STEPS_MAX: Final = 8
NAME_CHARS_MAX: Final = 64
"""Limits on the paths that a `Layout` learns: their number, their depth, and the length of each field name.

They bound the memory and time that are wasted on documents whose field names are data, and so never repeat.
"""
WALKS_BEFORE_LEARNING_MIN: Final = 32
WALKS_BEFORE_LEARNING_MAX: Final = 4096
"""A `Layout` learns new paths and recompiles its function once this many documents have needed a full walk.

The threshold starts at the minimum, where the walks have cost about as much as one compilation. It then doubles up to
the maximum, because documents whose paths cannot be learned would otherwise cause frequent, useless attempts.
"""


class _ObjectIdBytes(bytes):
    """A cheap stand-in for `ObjectId`. It has the two attributes that `bson` reads, and creating it runs no Python."""

    __slots__ = ()
    _type_marker = 7
    binary = property(bytes.__bytes__)


class _DecimalBytes(bytes):
    """Like `_ObjectIdBytes`, for a `Decimal128`."""

    __slots__ = ()
    _type_marker = 19
    bid = property(bytes.__bytes__)


_USUAL_FORMS: Final = {
    OBJECT_ID_TAG: f"object_id(unhexlify(content)) if type(content) is str and len(content) == {OBJECT_ID_DIGITS}",
    # `bson` treats a datetime without a time zone as UTC.
    DATE_TAG: "parse_time(content[:-1]) if type(content) is str and is_utc_time(content)",
    LONG_TAG: "long(content) if type(content) is str and is_long(content)",
    DECIMAL_TAG: "decimal(bits) if type(content) is str and (bits := encode_decimal(content))",
}
"""For each common tag, the source of a fast conversion, in the form `VALUE if CONDITION`.

`_conversion_source` appends the `else` branch. The generated code may raise ValueError.
"""
_HELPERS: Final = {
    "object_id": _ObjectIdBytes,
    "unhexlify": unhexlify,
    "parse_time": datetime.fromisoformat,
    "is_utc_time": UTC_TIME_PATTERN.fullmatch,
    "long": Int64,
    "is_long": re.compile(r"-?[0-9]{1,18}").fullmatch,
    "decimal": _DecimalBytes,
    "encode_decimal": encode_plain_decimal,
    "converters": BSON_CONVERTERS_BY_TAG,
}


def _conversion_source(tag: str, value: str) -> str:
    """Return a Python expression that converts a tagged scalar, `{tag: content}`, to its BSON value.

    The expression reads the whole scalar from the variable named by `value`, and its payload from `content`.
    """
    general = f"converters[{tag!r}]({value})"
    return f"{_USUAL_FORMS[tag]} else {general}" if tag in _USUAL_FORMS else general


_CONVERTERS: Final = {
    tag: compile_function(["def convert(value, content):", f"    return {_conversion_source(tag, 'value')}"], _HELPERS)
    for tag in BSON_CONVERTERS_BY_TAG
}


class Layout:
    """The paths at which similar documents have had tagged scalars. Thread-safe: a race only delays learning."""

    def __init__(self) -> None:
        self._paths: tuple[Path, ...] = ()
        self._walk_count = 0
        self._walk_count_max = WALKS_BEFORE_LEARNING_MIN
        self.replace_known: Callable[[list[Any], int], int] = lambda documents, count: count
        """Replaces the tagged scalars at the known paths.

        Takes the documents and the number of tagged scalars in them, and returns the number that it has not replaced.
        """

    def replace_others(self, documents: list[Any], count: int) -> None:
        """Replace the tagged scalars that `replace_known` has left."""
        self._walk_count += len(documents)
        if self._walk_count >= self._walk_count_max:
            self._walk_count, self._walk_count_max = 0, min(2 * self._walk_count_max, WALKS_BEFORE_LEARNING_MAX)
            found = [path for document in documents for path in islice(_iter_paths(document, ()), 100 * PATHS_MAX)]
            # If there are too many paths, keep the shortest. A collection can have only a few distinct short paths, so
            # these are the most likely to recur in later documents.
            paths = tuple(sorted(dict.fromkeys([*self._paths, *found]), key=len)[:PATHS_MAX])
            if paths != self._paths:
                self._paths, self.replace_known = paths, _compile_paths(paths)
                count = self.replace_known(documents, count)
        if count:
            _replace_by_walking(documents, count)


@lru_cache(maxsize=LAYOUTS_MAX)
def _layout_of(key: int) -> Layout:
    return Layout()


def replace_tagged(documents: list[Any], count: int) -> None:
    """Replace the tagged scalars in documents. `count` is the number of objects whose first key starts with `$`.

    Raises:
        InvalidDocument, ValueError: a tagged scalar is not valid.
    """
    layout = _layout_of(hash((*documents[0],)[:KEY_NAMES]))
    if count := layout.replace_known(documents, count):
        layout.replace_others(documents, count)


def _replace_by_walking(documents: list[Any], count: int) -> None:
    """Replace `count` tagged scalars by walking the documents breadth first, since most are near the top."""
    holders = documents.copy()
    for holder in holders:
        for step, member in holder.items() if type(holder) is dict else enumerate(holder):
            if type(member) is list:
                holders.append(member)
            elif type(member) is dict:
                if len(member) != 1 or _CONVERTERS.keys().isdisjoint(member):
                    holders.append(member)
                    continue
                ((tag, content),) = member.items()
                holder[step] = _CONVERTERS[tag](member, content)
                # The caller has counted `{"$date": {"$numberLong": ...}}` as two tagged scalars, so subtract both.
                count -= 1 + (type(content) is dict and tag == DATE_TAG)
                if not count:
                    return


def _iter_paths(holder: dict[str, Any] | list[Any], path: Path) -> Iterator[Path]:
    for step, member in holder.items() if isinstance(holder, dict) else zip(repeat(None), holder):
        # Safety: never learn a path through a field that is named like a tag, such as `$date`. In another document,
        # that field could belong to a real tagged scalar, and the compiled function would modify its payload.
        if not isinstance(member, dict | list) or step in TAGS or len(step or "") > NAME_CHARS_MAX:
            continue
        if isinstance(member, dict) and (tag := tag_of(member)) is not None:
            yield (*path, step, tag)
        elif len(path) + 1 < PATH_STEPS_MAX:
            yield from _iter_paths(member, (*path, step))


def _compile_paths(paths: Sequence[Path]) -> Callable[[list[Any], int], int]:
    names: dict[str, str] = {}
    body = indent(_visit_source(paths, 0, names), 2)
    lines = ["def replace_known(documents, count):", "    for value0 in documents:", *body, "    return count"]
    return compile_function(lines, _HELPERS | names)


def _visit_source(paths: Sequence[Path], depth: int, names: dict[str, str]) -> list[str]:
    """Return source lines that follow `paths` from the variable `value{depth}`. Adds the field names to `names`."""
    by_step = defaultdict[str | None, list[Path]](list)
    for path in paths:
        by_step[path[0]].append(path[1:])
    holder, value, lines = f"value{depth}", f"value{depth + 1}", []
    for name, rests in by_step.items():
        step = f"position{depth}" if name is None else f"name{len(names)}"
        if name is not None:
            names[step] = name
        branches = []
        for tag in [str(rest[0]) for rest in rests if len(rest) == 1]:
            branches += [
                f"elif type({value}) is dict and {tag!r} in {value} and len({value}) == 1:",
                f"    content = {value}[{tag!r}]",
                f"    {holder}[{step}] = {_conversion_source(tag, value)}",
                "    count -= 1 if type(content) is str else 2" if tag == DATE_TAG else "    count -= 1",
            ]
        for kind in ("dict", "list"):
            if inner := [rest for rest in rests if len(rest) > 1 and (rest[0] is None) == (kind == "list")]:
                branches += [f"elif type({value}) is {kind}:", *indent(_visit_source(inner, depth + 1, names))]
        branches[0] = branches[0].removeprefix("el")
        if name is None:
            lines += [f"for {step}, {value} in enumerate({holder}):", *indent(branches)]
        else:
            lines += [f"{value} = {holder}.get({step})", *branches]
    return lines
