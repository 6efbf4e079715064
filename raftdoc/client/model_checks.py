"""Rejects a write if the model class would not read the same values back.

Each document, and each value that an update stores, is encoded, read back and compared before it is sent. So the
guarantee does not depend on a list of supported types. Only harmless differences are accepted: a time is truncated to
milliseconds, and a field with a single type may be given an equivalent value, such as a tuple for a list.
"""

from __future__ import annotations

import datetime
from collections import deque
from collections.abc import Iterable, Mapping
from types import NoneType
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.client.errors import DocumentMismatch, InvalidUse
from raftdoc.client.model_fields import Field, find_field, to_generated_id
from raftdoc.client.model_types import ELEMENT, StoredType, is_model
from raftdoc.client.models import SCALAR_HINTS, document_to_model, id_field_name, pair_fields, to_stored_key
from raftdoc.client.typed import decode_typed
from raftdoc.client.unknown_fields import declared_class_of
from raftdoc.client.values import Document, encode

_SAMPLE_ID: Final = "00000000-0000-7000-8000-000000000000"
_COMPARABLE_TYPES: Final = SCALAR_HINTS | {list, dict}
_MILLISECOND: Final = datetime.timedelta(milliseconds=1)


class _Difference(NamedTuple):
    field: Field
    given: Any
    read: Any

    @property
    def changes_class(self) -> bool:
        """Whether the value was read back as a different type, although it was given as a valid type for the field."""
        is_declared = is_model(type(self.given)) or any(each.accepts(self.given) for each in self.field.types)
        return is_declared and type(self.given) is not type(self.read)

    def to_error(self) -> InvalidUse:
        # The message names only the types, because the values may be secrets.
        given, read = type(self.given).__name__, type(self.read).__name__
        cause = "its validators and serializers must undo each other"
        if given != read:
            cause = f"its {given} would become a {read}. Declare a type or a union that tells them apart"
        return InvalidUse(f"{self.field} would not be read back as it is, so it was not written: {cause}")


def validate_document(kind: type | None, document: Document, source: object = None) -> Document:
    """Return a document that is about to be written, after `validate_encoded`."""
    if kind is not None:
        validate_encoded(kind, encode(document, typed=True, is_document=True), source)
    return document


def validate_encoded(kind: type | None, text: bytes, source: object = None, id: Any = None) -> bytes:
    """Return the JSON of a document, after checking that the class could read it back.

    `source` is the object or the dict from which `text` was encoded, and `id` is the document's id, if known.

    Raises:
        InvalidUse: the document does not fit the class, or would be read as a different object.
    """
    if kind is None:
        return text
    stored = decode_typed(orjson.loads(text))
    if "_id" not in stored and id is not None:
        stored["_id"] = decode_typed(orjson.loads(encode(id, typed=True)))
    elif "_id" not in stored:
        # The document will keep its id, or get a generated one.
        kinds = find_field(kind, ("_id",)).kinds
        stored["_id"] = None if NoneType in kinds else 1 if int in kinds else to_generated_id(kind, _SAMPLE_ID)
    read = _read_back(kind, stored)
    if isinstance(source, kind):
        if (own := declared_class_of(source)) is not kind:
            # The object is of a subclass, and is stored with the subclass's fields. So read it back as that subclass.
            read = _read_back(own, decode_typed(orjson.loads(text)) | {"_id": stored["_id"]})
        # Don't compare an id of None, because the insert replaces it with a generated id.
        id_name = id_field_name(own)
        pairs = [each for each in pair_fields(source, read) or () if each[0] != id_name or each[1] is not None]
        if found := _first_difference(find_field(own, ()), pairs):
            raise found.to_error()
    return text


def _read_back(kind: type, stored: Document) -> Any:
    try:
        return document_to_model(kind, stored, is_check=True)
    except DocumentMismatch as error:
        raise InvalidUse(f"this is not a valid {kind.__name__}, so it was not written: {error.__cause__}") from None


def store_checked(field: Field, value: Any) -> Any:
    """Return the stored form of a value that an update writes, after running the field's validators on it.

    Raises:
        InvalidUse: the class would not read the value back.
    """
    stored, read, found = _round_trip(field, value)
    if found and not found.changes_class:
        # The value was read back differently, because a validator has parsed or normalized it. Store the validator's
        # result instead, provided that this result is itself read back unchanged.
        stored, _, found = _round_trip(field, read)
    if found:
        raise found.to_error()
    return stored


def _round_trip(field: Field, value: Any) -> tuple[Any, Any, _Difference | None]:
    stored = field.store(value)
    try:
        read = field.read(stored, value)
    except (TypeError, ValueError) as error:
        raise InvalidUse(f"this is not a valid {field}, so it was not written: {error}") from None
    return stored, read, _find_difference(field, value, read)


def _first_difference(parent: Field, parts: Iterable[tuple[str, Any, Any]]) -> _Difference | None:
    for name, given, read in parts:
        # Fast path: equal values of the same simple type need no further check.
        if (kind := type(given)) is type(read) and kind in _COMPARABLE_TYPES and _is_equal(given, read):
            continue
        try:
            field = parent.part(name) if name else parent
        except InvalidUse:
            # The class declares no type for this part, because a validator built the enclosing value. Accept any type.
            field = Field(parent.model, (*parent.path, name), [StoredType(Any)], parent.is_in_pydantic)
        if found := _find_difference(field, given, read):
            return found
    return None


def _find_difference(field: Field, given: Any, read: Any) -> _Difference | None:
    """Compare a value with what the class has read from its stored form. Return the first part that differs."""
    if is_model(type(read)) and is_model(type(given)):
        pairs = pair_fields(given, read)
        return _Difference(field, given, read) if pairs is None else _first_difference(field, pairs)
    if is_model(type(read)) and isinstance(given, Mapping):
        return None
    if _is_equal(given, read):
        return None
    if isinstance(given, list | tuple | deque) and isinstance(read, list | tuple | deque) and len(given) == len(read):
        return _first_difference(field, zip([ELEMENT] * len(given), given, read, strict=True))
    if isinstance(given, Mapping) and isinstance(read, Mapping):
        one, other = ({str(to_stored_key(key)): each for key, each in side.items()} for side in (given, read))
        if one.keys() == other.keys() and len(one) == len(given):
            return _first_difference(field, [(key, each, other[key]) for key, each in one.items()])
    return None if _is_equivalent(field, given, read) else _Difference(field, given, read)


def _is_equal(given: Any, read: Any) -> bool:
    if type(given) is type(read) is datetime.datetime and given.tzinfo and read.tzinfo:
        return bool(abs(given - read) < _MILLISECOND)
    try:
        return bool(given == read)
    except ValueError:
        # The comparison of two numpy arrays has no truth value.
        return False


def _is_equivalent(field: Field, given: Any, read: Any) -> bool:
    """Return whether two unequal values count as the same because they have the same stored form.

    If the field's type is a union, two values that belong to different members of the union never count as the same.
    """
    kinds = {each.kind for each in field.types if each.accepts(given) or each.accepts(read)}
    if type(given) is not type(read) and len(kinds) > 1 and Any not in kinds:
        return False
    try:
        return encode(field.store_plain(given), typed=True) == encode(field.store_plain(read), typed=True)
    except (InvalidUse, TypeError, ValueError):
        # Only the field's serializer can encode these objects, so their stored forms cannot be compared here. Treat
        # them as equivalent if they have the same class and that class defines no `__eq__`: Python then compares by
        # identity, so the objects would be unequal even if they had the same content.
        return type(given) is type(read) and not any("__eq__" in vars(each) for each in type(given).__mro__[:-1])
