"""Finds the field of a model class that a path names, and converts a value for that field as an insert would.

A path is a tuple of stored names. Where a class does not say what it stores, as with `Any`, every path is accepted.
"""

from __future__ import annotations

import datetime
import hashlib
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, partial
from itertools import pairwise
from types import NoneType
from typing import Any, Final, TypeAlias
from uuid import UUID

import orjson

from raftdoc.client import models
from raftdoc.client.errors import InvalidUse
from raftdoc.client.model_types import CORE_SCALARS, ELEMENT, StoredType, build_partial, is_model, is_pydantic, type_of
from raftdoc.client.typed import (
    EPOCH,
    decode_typed,
    is_numpy,
    is_object_id,
    require_single_values,
    to_binary_uuid,
)
from raftdoc.client.values import encode
from raftdoc.errors.suggestions import did_you_mean
from raftdoc.primitives.type_tags import OBJECT_ID_TAG

FieldPath: TypeAlias = tuple[str, ...]
PATH_CACHE_SIZE: Final = 8192
"""Enough for the paths in a large program's source. Paths that contain the keys of a dict can be unbounded."""
WITHOUT_CLASS: Final = "use the collection without the class"

_ANY: Final = StoredType(Any)
_ORDERED_KINDS: Final = frozenset({Any, dict, *CORE_SCALARS.values()} - {bytes})
"""The types that the cluster orders as Python does. `bytes` is excluded: the cluster orders binary data by length."""
_NUMBERS: Final = (-10, -2, 0, 2, 9, 10, 100, 256)
_ORDER_SAMPLES: Final[dict[Any, list[Any]]] = {
    **{kind: [*map(kind, _NUMBERS)] for kind in (int, float, Decimal, datetime.timedelta)},
    bool: [False, True],
    str: ["", "0", "Z", "a", "aa", "az", "b", "ba", "z"],
    UUID: [UUID(int=1 << bits) for bits in range(0, 128, 9)],
    datetime.date: [datetime.date(2000, 1, 1) + datetime.timedelta(days) for days in _NUMBERS],
    datetime.datetime: [
        (EPOCH + datetime.timedelta(hours=hours)).astimezone(datetime.timezone(datetime.timedelta(hours=-hours % 12)))
        for hours in _NUMBERS
    ],
}
"""Sample values of each type, in ascending order, to test whether a serializer preserves the sort order.

A serializer passes if the serialized samples are in ascending order too. The samples catch serializers that turn
numbers into strings, store local times, or encode or encrypt values.
"""


@dataclass(frozen=True, eq=False)
class Field:
    """The types that a model class declares for the field at one path."""

    model: type
    path: FieldPath
    declared: list[StoredType]
    """The declared types of the field. There are several if the path leads through a union."""
    is_in_pydantic: bool

    def __str__(self) -> str:
        return ".".join([self.model.__name__, *self.path])

    @cached_property
    def types(self) -> list[StoredType]:
        return [each for declared in self.declared for each in declared.alternatives]

    @cached_property
    def compared(self) -> list[StoredType]:
        """The types that a filter can match here: the field's own types and, for an array, its element types."""
        is_array = any(map(_is_array, self.types))
        elements = [part for each in self.types for part in _parts_of(each, ELEMENT)] if is_array else []
        return [*self.types, *[each for element in elements for each in element.alternatives]]

    @cached_property
    def kinds(self) -> set[Any]:
        """The Python classes of the field's values and array elements, except for types with a custom serializer."""
        return {each.kind for each in self.compared if not each.serialize}

    @cached_property
    def serialized(self) -> list[StoredType]:
        return [each for each in self.compared if each.serialize]

    @cached_property
    def is_ordered(self) -> bool:
        """Whether the stored values sort in the same order as the Python values."""
        return all(self._keeps_order(each) for each in self.compared if not _is_array(each))

    def require_order(self) -> None:
        if not self.is_ordered:
            raise InvalidUse(
                f"{self} is not stored in the order of its values, so it supports no range or sort. "
                f"To compare the stored values, {WITHOUT_CLASS}"
            )

    def _keeps_order(self, declared: StoredType) -> bool:
        if declared.serialize is None:
            kind = declared.kind
            is_scalar = any(each in _ORDERED_KINDS for each in getattr(kind, "__mro__", ())) or is_object_id(kind)
            return is_scalar or is_model(kind) or issubclass(kind, Enum)
        # A serializer is arbitrary code, so test on sample values whether it preserves order.
        verdicts = []
        for kind in {each.kind for each in _unserialized(declared)} - {NoneType}:
            is_enum = issubclass(kind, Enum)
            # If the serializer rejects the samples, skip this type. The model may accept values of this type only as
            # constructor input and convert them to another type, in which case they are never stored.
            with suppress(InvalidUse, TypeError):
                samples = sorted(kind, key=lambda each: each.value) if is_enum else _ORDER_SAMPLES.get(kind, ())
                stored = [self.store_plain(self._dump(declared, each)) for each in samples]
                verdicts.append(bool(stored) and all(a < b for a, b in pairwise(stored)))
        return bool(verdicts) and all(verdicts)

    def store(self, value: Any) -> Any:
        """Convert a value to the form in which this field stores it. The keys of a dict are also checked."""
        for declared in self.serialized:
            if declared.accepts(value):
                return self.store_plain(self._serialize_once(declared, value))
        if self.serialized and value is not None and not any(each.accepts(value) for each in self.compared):
            return self.store_plain(self._serialize_input(value))
        if isinstance(value, Mapping):
            members = {models.to_stored_key(name): each for name, each in require_single_values(value).items()}
            return {name: self.part(str(name)).store(each) for name, each in members.items()}
        if isinstance(value, list | tuple | set | frozenset):
            elements = [*map(self.part(ELEMENT).store, value)]
            return elements if isinstance(value, list | tuple) else sorted(elements, key=repr)
        return store_constant(value, is_in_pydantic=self.is_in_pydantic)

    def store_for_comparison(self, value: Any) -> Any:
        """Convert a value in a filter to its stored form. Raise if the serializer is not deterministic."""
        stored = self.store(value)
        if (self.serialized or isinstance(stored, dict | list)) and repr(stored) != repr(self.store(value)):
            raise InvalidUse(f"the serializer of {self} gives a different result each time, so no filter can match it")
        return stored

    def part(self, name: str) -> Field:
        return find_field(self.model, (*self.path, name))

    def store_plain(self, value: Any) -> Any:
        """Convert a value without the serializers of the field."""
        return store_constant(value, is_in_pydantic=self.is_in_pydantic)

    def _dump(self, declared: StoredType, value: Any) -> Any:
        assert declared.serialize is not None
        try:
            dumped = declared.serialize(value)
        except Exception as error:  # a serializer can raise anything
            detail = f"the serializer of {self} cannot convert this value on its own ({error!s:.200})"
            raise InvalidUse(f"{detail}: pass the enclosing value, or {WITHOUT_CLASS}") from error
        models.add_unknown_fields(value, dumped, self.path[-1])
        return dumped

    def read(self, stored: Any, default: Any) -> Any:
        """Convert a stored value to its Python value.

        The field is validated alone, so a validator that reads other fields of the model fails. In that case, return
        `default`.

        Raises:
            TypeError, ValueError: the value is invalid.
        """
        text, errors = encode(stored, typed=True, is_document=True), []
        for declared in self.declared:
            value = decode_typed(orjson.loads(text))
            try:
                if declared.validate is None:
                    return models.from_stored_value(declared.hint, value)
                return declared.validate(models.prepare_value([declared], value))
            except (AttributeError, LookupError, TypeError, ValueError) as error:
                if declared.validate and not isinstance(error, ValueError):
                    return default
                errors.append(error)
        raise errors[0]

    def _read_if_valid(self, declared: StoredType, value: Any) -> Any:
        """Treat `value` as a stored value, and convert it to its Python value. Return it unchanged if it is invalid."""
        with suppress(TypeError, ValueError):
            return (self if declared in self.types else self.part(ELEMENT)).read(self.store_plain(value), value)
        return value

    def _serialize_input(self, value: Any) -> Any:
        """Serialize a value that does not have the field's type, such as a string for a date field.

        The value is first parsed by the field's validator. If that fails, the value is returned unchanged.
        """
        for declared in self.serialized:
            if declared.accepts(attribute := self._read_if_valid(declared, value)):
                return self._dump(declared, attribute)
        return value

    def _serialize_once(self, declared: StoredType, value: Any) -> Any:
        """Serialize a value, unless it is already serialized (for example, because it comes from `model_dump`).

        Raises:
            InvalidUse: it is unclear whether the value is already serialized, and the stored result depends on that.
        """
        dump, read = partial(self._dump, declared), partial(self._read_if_valid, declared)
        try:
            dumped = dump(value)
        except InvalidUse:
            return dump(read(value))
        try:
            # Test the serializer on its own output, `dumped`. If the serializer rejects that output, it would have
            # rejected an already serialized `value` too, so `value` was not serialized. If it returns that output
            # unchanged, serializing twice does no harm. In both cases `dumped` is correct.
            if not declared.accepts(dumped) or dump(dumped) == dumped:
                return dumped
        except InvalidUse:
            return dumped
        attribute = read(value)
        if attribute == value or value != dump(attribute) == dump(attribute):
            # Either parsing `value` as a stored value leaves it unchanged, or parsing and then serializing it does not
            # reproduce it. Both show that `value` is not an output of the serializer, so it still has to be serialized.
            if read(dumped) == value:
                return dumped
        elif read(attribute) == attribute:
            # A validator that accepts both forms, as one that decrypts must for the constructor, settles it.
            return dump(attribute)
        raise InvalidUse(
            f"{self} cannot tell whether this value is already serialized: "
            "pass its value in model_dump() to the collection without the class"
        )


@lru_cache(PATH_CACHE_SIZE)
def find_field(kind: type, path: FieldPath) -> Field:
    """Return the field at a path.

    Raises:
        InvalidUse: the class has no such field.
    """
    if not path:
        return Field(kind, path, [type_of(kind)], is_pydantic(kind))
    parent, name = find_field(kind, path[:-1]), path[-1]
    stored_name = models.id_field_name(kind) or name if path == ("_id",) else name
    found = [*dict.fromkeys(part for each in parent.types for part in _parts_of(each, stored_name))]
    if not found and not name.startswith("$") and path != ("_id",):
        raise InvalidUse(
            f"{kind.__name__} has no field {'.'.join(path)!r:.100}{_suggest(parent, name) or '.'} "
            f"For a field that the class lacks, {WITHOUT_CLASS}"
        )
    return Field(kind, path, found or [_ANY], parent.is_in_pydantic or any(each.validate for each in found))


def _unserialized(declared: StoredType) -> list[StoredType]:
    return replace(declared, serialize=None).alternatives if declared.serialize else [declared]


def _is_array(declared: StoredType) -> bool:
    return any(each.kind is list for each in _unserialized(declared))


def _parts_of(parent: StoredType, name: str) -> list[StoredType]:
    """Return the possible types of the field or element `name` within a value of type `parent`."""
    is_position = name.isdigit() or name.startswith("$")
    if not is_position and _is_array(parent):
        elements = [each for element in _parts_of(parent, ELEMENT) for each in element.alternatives]
        # A field name applies to the elements of an array, but not to those of a nested array, as on the server.
        return [part for each in elements if not _is_array(each) for part in _parts_of(each, name)]
    if parent.serialize:
        inner = [(each, part) for each in _unserialized(parent) for part in _parts_of(each, name)]
        return [_through_serializer(parent, each, name, part) for each, part in inner] or [_ANY]
    if part := parent.parts.get(name) or parent.parts.get(ELEMENT):
        return [part]
    kind = parent.kind
    is_closed = kind in CORE_SCALARS.values() or is_model(kind) or issubclass(kind, Enum)
    return [] if is_closed else [_ANY]


def _through_serializer(parent: StoredType, container: StoredType, name: str, part: StoredType) -> StoredType:
    """Return the type of the field or element `part`, given that its `parent` has a custom serializer.

    That serializer accepts only a whole parent. So the returned type serializes a value by wrapping it in an otherwise
    empty parent, serializing that parent, and extracting the value from the result.
    """
    key = 0 if container.kind is list else name

    def convert(whole: Any, value: Any) -> Any:
        if is_model(container.kind):
            converted = whole(build_partial(container.kind, container.attributes.get(name, name), value))
        else:
            converted = whole([value] if key == 0 else {name: value})
        if not (
            isinstance(converted, list | tuple) and len(converted) == 1 if key == 0 else isinstance(converted, dict)
        ):
            raise TypeError(f"it converts the enclosing value to {type(converted).__name__}")
        return converted.get(key) if value is None and key != 0 else converted[key]

    if is_model(container.kind) and name not in container.attributes:
        return part
    validate = part.validate if container.attributes else partial(convert, parent.validate)
    return replace(part, serialize=partial(convert, parent.serialize), validate=validate)


def store_constant(value: Any, *, is_in_pydantic: bool) -> Any:
    """Convert a value that belongs to no particular field."""
    return (
        models.to_stored_value(value, _serialize_unless_encodable) if is_in_pydantic else models.to_stored_value(value)
    )


def to_generated_id(kind: type | None, id: str | None) -> Any:
    """Convert a generated UUID string to the type of the model's id field.

    `id` is None if the cluster, not the client, will generate the id.

    Raises:
        InvalidUse: the class needs a UUID or an ObjectId, and `id` is None.
    """
    kinds = () if kind is None else find_field(kind, ("_id",)).kinds
    if str in kinds or not (UUID in kinds or any(map(is_object_id, kinds))):
        return id
    if id is None:
        raise InvalidUse(
            "under an idempotency key that is not a UUIDv7, generated ids are strings: set the object's id"
        )
    if UUID in kinds:
        return to_binary_uuid(UUID(id))
    # Build an ObjectId with the same creation time as the UUIDv7. A UUIDv7 begins with the Unix time in milliseconds,
    # and an ObjectId with the Unix time in seconds.
    seconds = (UUID(id).int >> 80) // 1000 % 2**32
    return {OBJECT_ID_TAG: f"{seconds:08x}{hashlib.blake2b(id.encode(), digest_size=8).hexdigest()}"}


def _serialize_unless_encodable(value: Any) -> Any:
    # Leave an iterator for the encoder to reject. pydantic would turn its dates and UUIDs into strings.
    is_encodable = isinstance(value, re.Pattern | bytearray | Iterator) or is_numpy(value)
    return value if is_encodable else models.serialize_like_pydantic(value)


def _suggest(parent: Field, name: str) -> str:
    attributes = {key: attribute for each in parent.compared for key, attribute in each.attributes.items()}
    meant = next((key for key, attribute in attributes.items() if attribute == name), name)
    return did_you_mean(meant, {*attributes, *([] if parent.path else ["_id"])})
