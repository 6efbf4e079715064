"""`$unwind`: one document for each element of an array."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from raftdoc.document.path import MISSING, is_object, parse_path
from raftdoc.document.tagged import long_value
from raftdoc.errors import escape_pointer_token, format_for_message
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.scope import Value
from raftdoc.query.stages.stage import Document, DocumentStream, StageParseContext, is_large, with_periodic_pauses
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.type_names import type_name

Path = tuple[str, ...]

_SMALL_ARRAY_LENGTH: Final = 16
"""Arrays of up to this many elements are unwound without extra pauses."""


def value_at(document: Document, path: Path) -> Value:
    """Return the value at a path that only leads through objects."""
    value: Value = document
    for name in path:
        if not is_object(value) or name not in value:
            return MISSING
        value = value[name]
    return value


def with_value(document: Value, path: Path, value: Value) -> Document:
    """Return a document with another value at a path. MISSING removes it. Objects replace other values on the path."""
    if len(path) == 1 and value is not MISSING and type(document) is dict and len(document) > 1:
        # Fast path for a top-level field. A dict with one key is excluded: it may be a scalar such as `{"$date": ...}`.
        return {**document, path[0]: value}
    made = dict(document) if is_object(document) else {}
    name = path[0]
    if len(path) > 1:
        if value is not MISSING or name in made:
            made[name] = with_value(made.get(name), path[1:], value)
    elif value is MISSING:
        made.pop(name, None)
    else:
        made[name] = value
    return made


@dataclass(frozen=True, slots=True)
class Unwind:
    path: Path
    index_path: Path | None
    preserves: bool
    """Whether a document without elements is kept."""

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        return with_periodic_pauses(self._unwind_documents(documents), context)

    def _unwind_documents(self, documents: Iterable[Document | None]) -> DocumentStream:
        path = self.path
        for document in documents:
            if document is None:
                yield None
                continue
            value = value_at(document, path)
            if isinstance(value, list) and value:
                # Each element gets a copy of the rest of the document, which is slow if that is large.
                is_slow = len(value) > _SMALL_ARRAY_LENGTH and is_large(with_value(document, path, None))
                for position, element in enumerate(value):
                    if is_slow:
                        yield None
                    yield self._add_array_index(with_value(document, path, element), position)
            elif value is not MISSING and value is not None and value != []:
                yield self._add_array_index(document, None)
            elif self.preserves:
                kept = with_value(document, path, MISSING) if isinstance(value, list) else document
                yield self._add_array_index(kept, None)

    def unwind_elements(self, document: Document, elements: Iterable[Document | None]) -> DocumentStream:
        """Yield the output for a document as if it had these elements at the path. None among them is a pause."""
        position, is_slow = 0, False
        for element in elements:
            is_slow = is_slow or (position == _SMALL_ARRAY_LENGTH and is_large(document))
            if element is None or is_slow:
                yield None
            if element is not None:
                yield self._add_array_index(with_value(document, self.path, element), position)
                position += 1
        if not position:
            yield from self._unwind_documents([with_value(document, self.path, [])])

    def _add_array_index(self, document: Document, position: int | None) -> Document:
        if self.index_path is None:
            return document
        return with_value(document, self.index_path, None if position is None else long_value(position))


def build_unwind(spec: Value, pointer: str, setting: StageParseContext) -> Unwind:
    """Parse `$unwind`: a field path, or an object with one. Raises InvalidQuery if it is invalid."""
    path, index, preserves = spec, None, False
    if is_object(spec):
        path, index, preserves = _parse_options(spec, pointer)
    elif not isinstance(spec, str):
        raise invalid_query_error(f"$unwind needs a field path or an object, not {type_name(spec)}", pointer, 15981)
    if not path:
        raise invalid_query_error("$unwind needs a path", pointer, 28812)
    if path[0] != "$":
        raise invalid_query_error("the path of $unwind must begin with '$'", pointer, 28818)
    index_path = None if index is None else parse_path(index, f"{pointer}/includeArrayIndex")
    return Unwind(parse_path(path[1:], pointer), index_path, preserves)


def _parse_options(spec: dict[str, Value], pointer: str) -> tuple[str, str | None, bool]:
    path, index, preserves = "", None, False
    for name, member in spec.items():
        below = f"{pointer}/{escape_pointer_token(name)}"
        if name == "path":
            if not isinstance(member, str):
                raise wrong_type_error("path", "a string", member, below, 28808)
            path = member
        elif name == "preserveNullAndEmptyArrays":
            if not isinstance(member, bool):
                raise wrong_type_error("preserveNullAndEmptyArrays", "true or false", member, below, 28809)
            preserves = member
        elif name == "includeArrayIndex":
            index = _parse_index_field(member, below)
        else:
            raise invalid_query_error(f"$unwind has no member {format_for_message(name)}", below, 28811)
    return path, index, preserves


def _parse_index_field(value: Value, pointer: str) -> str:
    if not isinstance(value, str) or not value:
        raise invalid_query_error("includeArrayIndex must be the name of a field", pointer, 28810)
    if value[0] == "$":
        raise invalid_query_error("includeArrayIndex cannot begin with '$'", pointer, 28822)
    return value
