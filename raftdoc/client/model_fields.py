"""Finds the field of a model class that a path names, and converts a value for that field as an insert would.

A path is a tuple of stored names. Where a class does not say what it stores, as with `Any`, every path is accepted.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from functools import lru_cache
from importlib import import_module
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeAlias, get_args, get_origin
from uuid import UUID

from raftdoc.client import models
from raftdoc.client.errors import InvalidUse
from raftdoc.client.typed import is_numpy, require_single_values, to_binary_uuid
from raftdoc.client.unknown_fields import CLASS_CACHE_SIZE
from raftdoc.errors.suggestions import did_you_mean

FieldPath: TypeAlias = tuple[str, ...]
ELEMENT: Final = "$"
"""In a path, any element of an array."""
PATH_CACHE_SIZE: Final = 8192
"""Enough for the paths in a large program's source. Paths that contain the keys of a dict can be unbounded."""


class _Serialized(NamedTuple):
    """The hint of a value that a custom pydantic serializer converts, to a form that the class does not declare."""

    hint: Any
    model: Any
    name: str
    """The field of `model` that has the serializer."""

    def accepts(self, value: Any) -> bool:
        return any(isinstance(value, each) for each in map(_origin, _flatten([self.hint])) if _is_class(each))

    def serialize_once(self, value: Any) -> Any:
        """Return the stored form of an attribute's value, or of a value from `model_dump` that has the same type.

        Raises:
            InvalidUse: the two would be stored differently, and the class cannot tell which this is.
        """
        # A failed serializer raises a ValueError. Then it does not take the stored form, which is unambiguous.
        dumped = value
        try:
            dumped = self._dump(value)
            if not self.accepts(dumped) or self._dump(dumped) == dumped:
                return dumped
        except ValueError:
            if dumped is not value:
                return dumped
        detail = f"{self.model.__name__}.{self.name} cannot tell whether this value is already serialized"
        remedy = "pass its value in model_dump() to the collection without the class"
        try:
            # A validator that accepts both forms, as one that decrypts must for the constructor, settles it.
            attribute = self._validate(value)
            if self._validate(attribute) == attribute == self._validate(dumped := self._dump(attribute)):
                return dumped
        except Exception as error:  # a validator can raise anything
            raise InvalidUse(f"{detail} ({error!s:.200}): {remedy}") from error
        raise InvalidUse(f"{detail}: {remedy}")

    def _dump(self, value: Any) -> Any:
        model = self.model.model_construct(**{self.name: value})
        (dumped,) = model.model_dump(include={self.name}, by_alias=True, round_trip=True, warnings=False).values()
        return dumped

    def _validate(self, value: Any) -> Any:
        model = self.model.model_construct()
        self.model.__pydantic_validator__.validate_assignment(model, self.name, value, strict=False)
        return getattr(model, self.name)


class Field(NamedTuple):
    hints: tuple[Any, ...]
    """The alternatives of the field's type."""
    is_in_pydantic: bool
    serializers: tuple[_Serialized, ...] = ()
    """The serializers of the field and of its elements, because a filter compares a value with both."""


@lru_cache(PATH_CACHE_SIZE)
def find_field(kind: type, path: FieldPath) -> Field:
    """Return the field at a path.

    Raises:
        InvalidUse: the class has no such field.
    """
    if not path:
        return Field((*_flatten([kind]),), models.is_pydantic(kind))
    parent, name = find_field(kind, path[:-1]), path[-1]
    if path == ("_id",):
        hints = [_stored_fields(kind).get(models.id_field_name(kind) or name, Any)]
    else:
        hints = [child for hint in parent.hints for child in _children(hint, name)]
    if not hints and not name.startswith("$"):
        suggestion = _suggest(parent, name, is_top=len(path) == 1) or "."
        raise InvalidUse(
            f"{kind.__name__} has no field {'.'.join(path)!r:.100}{suggestion} "
            "For a field that the class lacks, use the collection without the class"
        )
    found = (*_flatten(hints or [Any]),)
    serializers = [each for each in (*found, *_elements(found)) if isinstance(each, _Serialized)]
    is_in_pydantic = parent.is_in_pydantic or any(map(models.is_pydantic, found))
    return Field(found, is_in_pydantic, (*serializers,))


def store_value(kind: type, path: FieldPath, value: Any) -> Any:
    """Return a value in the form in which the field at `path` stores it. The names in a dict are checked too."""
    field = find_field(kind, path)
    for serialized in field.serializers:
        # A value of another type is already in the stored form.
        if serialized.accepts(value):
            return store_constant(serialized.serialize_once(value), is_in_pydantic=True)
    if isinstance(value, Mapping):
        members = {models.to_stored_key(name): each for name, each in require_single_values(value).items()}
        return {name: store_value(kind, (*path, str(name)), each) for name, each in members.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [store_value(kind, (*path, ELEMENT), each) for each in value]
    return store_constant(value, is_in_pydantic=field.is_in_pydantic)


def store_constant(value: Any, *, is_in_pydantic: bool) -> Any:
    """Convert a value that belongs to no particular field."""
    return (
        models.to_stored_value(value, _serialize_unless_encodable) if is_in_pydantic else models.to_stored_value(value)
    )


def to_generated_id(kind: type | None, id: str | None) -> str | UUID | None:
    """Return a generated id in the type that the class has for it. None means that the cluster generates a string.

    Raises:
        InvalidUse: the class needs a UUID, and `id` is None.
    """
    hints = () if kind is None else find_field(kind, ("_id",)).hints
    if UUID not in hints or str in hints:
        return id
    if id is None:
        raise InvalidUse(
            "under an idempotency key that is not a UUIDv7, generated ids are strings: set the object's id"
        )
    return to_binary_uuid(UUID(id))


def _serialize_unless_encodable(value: Any) -> Any:
    # Leave an iterator for the encoder to reject. pydantic would turn its dates and UUIDs into strings.
    is_encodable = isinstance(value, re.Pattern | bytearray | Iterator) or is_numpy(value)
    return value if is_encodable else models.serialize_like_pydantic(value)


def _origin(hint: Any) -> Any:
    return get_origin(hint) or hint


def _is_class(hint: Any) -> bool:
    """Return whether `isinstance` accepts a hint."""
    return isinstance(hint, type) and hint is not Any and not hasattr(hint, "__total__")


def _flatten(hints: Iterable[Any]) -> Iterator[Any]:
    """Yield the alternatives of hints, without their unions, annotations, aliases and root models."""
    for hint in hints:
        origin, arguments = get_origin(hint), get_args(hint)
        if origin is Annotated and any(hasattr(each, "when_used") for each in arguments[1:]):
            yield _Serialized(arguments[0], _wrapper_model(hint), "value")
        elif origin is Annotated or origin in models.UNION_TYPES:
            yield from _flatten(arguments[:1] if origin is Annotated else arguments)
        elif hasattr(hint, "__supertype__"):
            yield from _flatten([hint.__supertype__])
        elif models.is_pydantic(hint) and hint.__pydantic_root_model__:
            yield from _flatten(_stored_fields(hint).values())
        else:
            yield hint


def _elements(hints: Iterable[Any]) -> Iterator[Any]:
    for hint in hints:
        if _origin(hint) in models.SEQUENCE_TYPES:
            yield from _flatten([each for each in get_args(hint) if each is not ...] or [Any])


def _children(hint: Any, name: str) -> list[Any]:
    """Return the hints of what `name` can select in a value of this type."""
    origin = Any if isinstance(hint, _Serialized) else _origin(hint)
    if origin in models.SEQUENCE_TYPES:
        is_position = name.isdigit() or name.startswith("$")
        return [child for each in _elements([hint]) for child in ([each] if is_position else _children(each, name))]
    if origin in models.MAPPING_TYPES:
        return [*get_args(hint)[1:]] or [Any]
    if models.is_model(origin):
        fields = _stored_fields(origin)
        return [fields[name]] if name in fields else [Any] if _is_open(origin) else []
    is_scalar = origin in (*models.SCALAR_HINTS, Literal, datetime.date)
    return [] if is_scalar or (isinstance(origin, type) and issubclass(origin, Enum)) else [Any]


def _is_open(kind: Any) -> bool:
    return models.is_pydantic(kind) and bool(
        kind.model_config.get("extra") == "allow" or kind.__pydantic_decorators__.model_serializers
    )


@lru_cache(CLASS_CACHE_SIZE)
def _stored_fields(kind: Any) -> dict[str, Any]:
    """Return the hints of the fields of a class, by their stored names."""
    if not models.is_pydantic(kind):
        return models.field_types_of(kind)
    serialized = {name for each in kind.__pydantic_decorators__.field_serializers.values() for name in each.info.fields}
    fields: dict[str, Any] = {}
    for name, field in kind.model_fields.items():
        hint = field.rebuild_annotation()
        if serialized & {name, "*"}:
            hint = _Serialized(field.annotation, kind, name)
        # No document has the name of an attribute that has an alias, even if the class would accept it.
        earlier = [
            each for each in getattr(field.validation_alias, "choices", ()) if type(each) is str and each != name
        ]
        fields |= dict.fromkeys([field.serialization_alias or name, *earlier], hint)
    return fields


def _wrapper_model(hint: Any) -> Any:
    config = {"arbitrary_types_allowed": True}
    return import_module("pydantic").create_model("Wrapper", __config__=config, value=(hint, ...))


def _suggest(parent: Field, name: str, *, is_top: bool) -> str:
    kinds = [each for each in map(_origin, (*parent.hints, *_elements(parent.hints))) if models.is_model(each)]
    attributes = [kind.model_fields.get(name) for kind in kinds if models.is_pydantic(kind)]
    meant = next((each.serialization_alias for each in attributes if each and each.serialization_alias), name)
    return did_you_mean(
        meant, {each for kind in kinds for each in _stored_fields(kind)} | ({"_id"} if is_top else set())
    )
