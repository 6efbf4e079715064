"""The definition of an index: the body of `POST C/indexes`, checked, and the record that is stored.

    {"fields": {"customer": 1, "created": -1}, "unique": true, "partial": {"state": "open"}}

The order of the fields counts. Documents are stored in the order of their `_id`, so an index on `_id` alone is not
possible. A partial filter selects the documents of the index at apply, on every replica, so it consists of comparisons
and logic only. A time-to-live index has one field. Documents whose date in it is old enough are deleted.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple

from raftdoc.document import JsonValue, parse_name
from raftdoc.document.json_writer import encode_json
from raftdoc.document.path import parse_path
from raftdoc.errors import InvalidName, InvalidQuery, UnknownOption, escaped, shown
from raftdoc.errors.mongo_codes import CANNOT_CREATE_INDEX
from raftdoc.limits import INDEX_DEFINITION_BYTES_MAX, INDEX_FIELDS_MAX, TTL_S_MAX
from raftdoc.query.filters.ast import And, Compare, Exists, In, Node, Or, TypeIs
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.spec_size import PORTABLE

ID_INDEX_NAME: Final = "_id_"
"""The dialect's name for the order of the documents themselves."""

MEMBERS: Final = ("name", "fields", "unique", "sparse", "partial", "expire_after_s")

IndexState = Literal["building", "ready", "failed"]


class IndexDefinition(NamedTuple):
    name: str
    id: int
    """It is never used again within its collection. 0: it is not assigned yet."""
    fields: tuple[tuple[str, int], ...]
    """The path of each field and its direction, 1 or -1."""
    unique: bool = False
    sparse: bool = False
    """Whether documents without any of the fields are left out."""
    partial: dict[str, JsonValue] | None = None
    """Only documents that match this filter are in the index."""
    expire_after_s: int | None = None
    state: IndexState = "building"
    multikey_paths: tuple[bool, ...] = ()
    """For each field, whether any document had an array on its path. It never becomes false again."""
    partial_root: Node | None = None
    """The partial filter, parsed."""

    @property
    def is_multikey(self) -> bool:
        return any(self.multikey_paths)

    def specification(self) -> dict[str, Any]:
        """Return the definition as a caller would write it. Options with their default value are left out."""
        shown: dict[str, Any] = {"name": self.name, "fields": dict(self.fields)}
        for member in ("unique", "sparse"):
            if getattr(self, member):
                shown[member] = True
        for member in ("partial", "expire_after_s"):
            if getattr(self, member) is not None:
                shown[member] = getattr(self, member)
        return shown

    def checked(self) -> IndexDefinition:
        """Return this definition of a new index. Stored ones are not checked: older releases took them.

        Raises:
            InvalidQuery: its partial filter compares with a value that no document has.
        """
        if self.partial is not None:
            parse_filter(self.partial, "/partial").checked()
        return self

    def is_same_index(self, other: IndexDefinition) -> bool:
        """Return whether the two have the same fields and options, whatever their names and states."""
        return _unnamed(self) == _unnamed(other)


def parse_index_definition(specification: Mapping[str, Any], pointer: str = "") -> IndexDefinition:
    """Return the index of a specification, with id 0.

    Raises:
        UnknownOption: a member that no index has.
        InvalidQuery: with number 67, or for a wrong path or partial filter.
    """
    for member in specification:
        if member not in MEMBERS:
            raise UnknownOption(
                f"there is no option {shown(member)} for an index", pointer=f"{pointer}/{escaped(member)}"
            )
    fields = _fields(specification.get("fields"), f"{pointer}/fields")
    definition = IndexDefinition(
        name=_name(specification.get("name"), fields, f"{pointer}/name"),
        id=0,
        fields=fields,
        unique=_flag(specification, "unique", pointer),
        sparse=_flag(specification, "sparse", pointer),
        partial_root=_partial_root(specification.get("partial"), f"{pointer}/partial"),
        partial=specification.get("partial"),
        expire_after_s=_seconds(specification.get("expire_after_s"), f"{pointer}/expire_after_s"),
        multikey_paths=(False,) * len(fields),
    )
    _check_together(definition, pointer)
    return definition


def stored_name(name: str) -> str:
    """Return a name if it is valid, else its substitute. Indexes are stored under it, so it must never change."""
    try:
        return parse_name(name)
    except InvalidName:
        readable = re.sub(r"[^A-Za-z0-9]", "_", name[:64])
        return f"{readable}-{hashlib.sha256(name.encode()).hexdigest()[:12]}"


def _unnamed(definition: IndexDefinition) -> tuple[Any, ...]:
    partial = None if definition.partial is None else repr(definition.partial)
    return definition.fields, definition.unique, definition.sparse, partial, definition.expire_after_s


def _fault(detail: str, pointer: str) -> InvalidQuery:
    return InvalidQuery(detail, pointer=pointer, mongo_code=CANNOT_CREATE_INDEX)


def _fields(value: JsonValue, pointer: str) -> tuple[tuple[str, int], ...]:
    if not isinstance(value, dict) or not value:
        raise _fault(
            f'the fields of an index must be an object such as {{"customer": 1, "created": -1}}, not {shown(value)}',
            pointer,
        )
    if len(value) > INDEX_FIELDS_MAX:
        raise _fault(f"an index can have at most {INDEX_FIELDS_MAX} fields, not {len(value)}", pointer)
    fields = []
    for path, direction in value.items():
        place = f"{pointer}/{escaped(path)}"
        parse_path(path, place)
        if isinstance(direction, bool) or direction not in (1, -1):
            raise _fault(f"the direction of a field must be 1 or -1, not {shown(direction)}", place)
        fields.append((path, 1 if direction == 1 else -1))
    if [path for path, _ in fields] == ["_id"]:
        raise _fault("an index on _id alone is not needed: documents are already in the order of their ids", pointer)
    return tuple(fields)


def _name(value: JsonValue, fields: tuple[tuple[str, int], ...], pointer: str) -> str:
    name = stored_name("_".join(f"{path}_{direction}" for path, direction in fields)) if value is None else value
    if not isinstance(name, str):
        raise _fault(f"the name of an index must be a string, not {shown(name)}", pointer)
    if name == ID_INDEX_NAME:
        raise _fault(f"{ID_INDEX_NAME} is reserved: it names the order of the documents by _id", pointer)
    try:
        return parse_name(name)
    except InvalidName as error:
        raise _fault(f"the name of an index: {error.detail}", pointer) from None


def _flag(specification: Mapping[str, Any], member: str, pointer: str) -> bool:
    value = specification.get(member, False)
    if not isinstance(value, bool):
        raise _fault(f"{member} must be true or false, not {shown(value)}", f"{pointer}/{member}")
    return value


def _seconds(value: JsonValue, pointer: str) -> int | None:
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= TTL_S_MAX:
        raise _fault(f"expire_after_s must be a whole number from 0 to {TTL_S_MAX}, not {shown(value)}", pointer)
    return value


def _partial_root(value: JsonValue, pointer: str) -> Node | None:
    if value is None:
        return None
    if not isinstance(value, dict):
        raise _fault(f"partial must be a filter (an object), not {shown(value)}", pointer)
    root = parse_filter(value, pointer, limits=PORTABLE).root
    _check_partial(root, pointer)
    return root


def _check_partial(node: Node, pointer: str) -> None:
    """Refuse what a partial filter cannot have. It runs at apply, and the planner has to see what it implies."""
    if isinstance(node, And | Or):
        for child in node.children:
            _check_partial(child, pointer)
    elif not isinstance(node, Compare | In | Exists | TypeIs):
        raise _fault("a partial filter can only use comparisons, $in, $exists, $type, $and and $or", pointer)


def _check_together(definition: IndexDefinition, pointer: str) -> None:
    if len(encode_json(definition.specification())) > INDEX_DEFINITION_BYTES_MAX:
        raise _fault(f"the definition of an index can have at most {INDEX_DEFINITION_BYTES_MAX} bytes", pointer)
    if definition.sparse and definition.partial is not None:
        raise _fault(
            "an index cannot be both sparse and partial: use a partial filter with $exists", f"{pointer}/sparse"
        )
    if definition.expire_after_s is not None and (len(definition.fields) > 1 or definition.fields[0][0] == "_id"):
        raise _fault("a time-to-live index must have exactly one field, and not _id", f"{pointer}/expire_after_s")
