"""Converts dataclasses and pydantic models to documents and back. The client does not depend on pydantic.

The field `id` maps to the document's `_id`, unless the class has a field that is stored as `_id`.
"""

from __future__ import annotations

import dataclasses
import datetime
import sys
from collections import abc, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from importlib import import_module
from types import NoneType, UnionType
from typing import Any, Final, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from raftdoc.client.errors import DocumentMismatch, InvalidUse
from raftdoc.client.model_types import (
    ELEMENT,
    MAPPING_TYPES,
    SEQUENCE_TYPES,
    UNION_TYPES,
    StoredType,
    dump_model,
    field_types_of,
    is_model,
    is_pydantic,
    is_stored_by_alias,
    type_of,
    unwrap_hint,
)
from raftdoc.client.typed import (
    Long,
    duration_to_seconds,
    encode_number,
    encode_tagged,
    is_numpy,
    is_object_id,
    midnight_of,
    require_single_values,
    seconds_to_duration,
    to_binary_uuid,
)
from raftdoc.client.unknown_fields import CLASS_CACHE_SIZE, declared_class_of, unknown_fields_of, with_unknown_fields
from raftdoc.primitives.type_tags import OBJECT_ID_TAG

_CHECKED_TYPES: Final = (NoneType, bool, int, str, bytes, Decimal, UUID, datetime.datetime)
SCALAR_HINTS: Final[frozenset[type]] = frozenset({*_CHECKED_TYPES, float})
_STORED_TYPES: Final = frozenset(_CHECKED_TYPES) - {UUID}
"""The types whose values are stored unchanged."""
_LOSSY_TYPES: Final = frozenset({dict, list, Long})
"""The types of the stored values of which pydantic can drop something: nested fields, or the width of an integer."""


def model_class(kind: type | None) -> type | None:
    """Return `kind` if it is a model class, or None if the documents are dicts (as with a TypedDict).

    Raises:
        InvalidUse: the class would not read back what its objects hold.
    """
    if kind is None or not is_model(kind):
        return None
    type_of(kind)
    return kind


@lru_cache(CLASS_CACHE_SIZE)
def id_field_name(kind: Any) -> str | None:
    """Return the stored name of the model field that maps to `_id`, or None."""
    if not hasattr(kind, "model_fields"):
        names = _attribute_names(kind)
    else:
        names = [field.serialization_alias or name for name, field in kind.model_fields.items()]
    return next((name for name in ("_id", "id") if name in names), None)


def model_to_document(model: Any) -> dict[str, Any]:
    """Convert a model instance to a document. An id of None is omitted, so that one is generated."""
    members = to_stored_value(model)
    if not isinstance(members, dict):
        raise InvalidUse(f"a document must have fields, but {type(model).__name__} is stored as {members!r:.60}")
    id = members.pop(id_field_name(model.__class__), None)
    if "_id" in members and id_field_name(model.__class__) == "id":
        members["id"] = members.pop("_id")  # see `document_to_model`
    return members if id is None else {"_id": id, **members}


def to_stored_value(value: Any, other: Callable[[Any], Any] = lambda value: value) -> Any:
    """Convert a model value to document types. `other` converts values of unknown types."""
    if type(value) in _STORED_TYPES:
        return value
    if type(value) is dict:
        return _to_stored_members(value, other)
    match value:
        case Enum():
            return to_stored_value(value.value, other)
        case list() | tuple() | deque():
            return [each if type(each) in _STORED_TYPES else to_stored_value(each, other) for each in value]
        case set() | frozenset():
            # Sort the elements so that equal sets are stored identically: iteration order differs between processes.
            return sorted([to_stored_value(each, other) for each in value], key=repr)
        case int() | float():
            return encode_number(value)
        case _ if is_model(type(value)):
            return _model_to_stored_value(value, other)
        case str() | bytes() | Decimal() | datetime.datetime():
            return value
        case datetime.date():
            return midnight_of(value)
        case datetime.timedelta():
            return duration_to_seconds(value)
        case UUID():
            return to_binary_uuid(value)
        case Mapping():
            return _to_stored_members(require_single_values(value), other)
    return encode_tagged(value) if is_object_id(value) else other(value)


def _model_to_stored_value(model: Any, other: Callable[[Any], Any]) -> Any:
    if not is_pydantic(kind := declared_class_of(model)):
        members = {name: getattr(model, name) for name in _attribute_names(kind)}
        return _to_stored_members(members | unknown_fields_of(model), other)
    dumped = dump_model(model)
    add_unknown_fields(model, dumped)
    return to_stored_value(dumped, serialize_like_pydantic)


def _to_stored_members(members: Mapping[Any, Any], other: Callable[[Any], Any]) -> dict[Any, Any]:
    stored = {}
    for name, each in members.items():
        key = name if type(name) is str else to_stored_key(name)
        stored[key] = each if type(each) in _STORED_TYPES else to_stored_value(each, other)
    return stored


@lru_cache(CLASS_CACHE_SIZE)
def _attribute_names(kind: type) -> list[str]:
    return [field.name for field in dataclasses.fields(kind)]


def add_unknown_fields(value: Any, dumped: Any, name: str = "") -> None:
    """Add an object's unknown fields to `dumped`, which is pydantic's dump of the object `value`.

    Unknown fields are stored fields that the model class does not declare. They were kept on the object when it was
    read. Nested objects are handled too. `name` is the name of the field that holds `value`, for error messages.

    Raises:
        InvalidUse: pydantic has dumped an object as one of its base classes.
    """
    if (layout := _layout_of(value.__class__)) is not None:
        if layout.is_root:
            add_unknown_fields(value.root, dumped, name)
        elif isinstance(dumped, dict):
            if layout.base_names and set(dumped) in layout.base_names:
                raise InvalidUse(
                    f"the field {name!r} holds a {type(value).__name__}, but is declared as a base class that would "
                    "lose some of its fields: declare it as a union of the subclasses"
                )
            for key, attribute in layout.nested_names.items():
                add_unknown_fields(getattr(value, attribute), dumped.get(key), key)
            for key, member in unknown_fields_of(value).items():
                if key not in dumped and not (layout.reads_raw_input and _is_read(value, dumped, key, member)):
                    dumped[key] = member
            for key, attribute in layout.computed_names.items():
                if key in dumped:
                    # A computed field is in `dumped` only if it was copied from the stored document. That value may be
                    # out of date, so compute it again.
                    dumped[key] = value.__pydantic_serializer__.to_python(value, include={attribute}).popitem()[1]
    elif isinstance(dumped, dict | list | tuple | deque) and isinstance(value, Mapping | abc.Sequence):
        parts = [each.values() if isinstance(each, Mapping) else each for each in (value, dumped)]
        for pair in zip(*parts, strict=True) if len(value) == len(dumped) else ():
            add_unknown_fields(pair[0], pair[1], name)
        if isinstance(dumped, dict):
            dumped |= {key: member for key, member in unknown_fields_of(value).items() if key not in dumped}


def _is_read(model: Any, dumped: dict[str, Any], key: str, member: Any) -> bool:
    """Return whether a validator reads a field, such as the old name of a renamed one. It would undo later changes."""
    kind = declared_class_of(model)
    return bool(_validate(kind, deepcopy({**dumped, key: member})) != _validate(kind, deepcopy(dumped)))


def pair_fields(one: Any, other: Any) -> list[tuple[str, Any, Any]] | None:
    """Return the stored name and both values of each field of two objects, or None if their classes differ."""
    if type(one) is not type(other) and _generic_class_of(one) is not _generic_class_of(other):
        return None
    layout = _layout_of(other.__class__)
    assert layout is not None
    pairs = [
        ("" if layout.is_root else key, getattr(one, name), getattr(other, name)) for key, name in layout.names.items()
    ]
    if layout.known is None:
        extra = (one.model_extra or {}).items()
        pairs += [(key, each, other.model_extra.get(key)) for key, each in extra if key not in layout.computed_names]
    return pairs


def _generic_class_of(model: Any) -> Any:
    """Return an object's class without type arguments: `Box` for pydantic's generated class `Box[int]`."""
    kind = declared_class_of(model)
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def to_stored_key(name: object) -> object:
    name = name.value if isinstance(name, Enum) else name
    return str(name) if type(name) in (int, UUID) else name


def serialize_like_pydantic(value: Any) -> Any:
    """Serialize a path, URL or similar as pydantic does. Unwrap secrets, which pydantic would mask."""
    if hasattr(value, "get_secret_value"):
        return to_stored_value(value.get_secret_value(), serialize_like_pydantic)
    if is_numpy(value):
        return value.tolist()
    try:
        return import_module("pydantic_core").to_jsonable_python(value)
    except ValueError:
        # Return the value unchanged, so that the encoder rejects it with an error that names the field.
        return value


def document_to_model(kind: Any, document: dict[str, Any], *, is_check: bool = False) -> Any:
    """Build a model instance from a document with decoded Python values. It carries the fields that its class lacks.

    With `is_check`, the caller discards the object, so it need not carry them.

    Raises:
        DocumentMismatch: the document does not fit the class.
    """
    members, name = dict(document), id_field_name(kind)
    id = members.pop("_id", None)
    if name is not None and "_id" in document:
        if name in members:
            # The class cannot see the document's own field `id`. Carry it as an unknown field, under the vacant name.
            members["_id"] = members[name]
        members[name] = id
    try:
        if not is_pydantic(kind):
            return _build_dataclass(kind, members)
        model = _validate(kind, members)
        return model if is_check else _restore_dropped(model, members)
    except InvalidUse:
        raise
    except Exception as error:  # a validator or a `__post_init__` of the class can raise anything
        detail = f"the document {id!r:.60} is not a valid {kind.__name__}: {error}"
        raise DocumentMismatch(detail, id=id, document=document) from error


def from_stored_value(hint: Any, value: Any) -> Any:
    """Convert a stored value to the type that `hint` describes.

    Raises:
        TypeError, ValueError: the value does not match the hint.
    """
    if type(value) is hint and hint in SCALAR_HINTS:
        return value
    if is_model(hint):
        return _build_model(hint, value)
    # These attributes are several times faster than `get_origin` and `get_args`.
    origin, arguments = getattr(hint, "__origin__", hint), getattr(hint, "__args__", ())
    if origin is Union or type(hint) is UnionType:
        return _convert_union(arguments, value)
    if origin is Literal:
        return _convert_choice(arguments, value)
    if origin in SEQUENCE_TYPES:
        elements = _require_type(list, value)
        is_fixed = origin is tuple and arguments and arguments[-1] is not ...
        hints = arguments if is_fixed else [arguments[0] if arguments else Any] * len(elements)
        return SEQUENCE_TYPES[origin]([from_stored_value(*pair) for pair in zip(hints, elements, strict=True)])
    if origin in MAPPING_TYPES:
        key, item = arguments or (str, Any)
        return {
            _from_stored_key(key, name): from_stored_value(item, member)
            for name, member in _require_type(dict, value).items()
        }
    if not isinstance(hint, type) and (inner := unwrap_hint(hint)) is not hint:
        return from_stored_value(inner, value)
    return _build_model(origin, value) if origin is not hint and is_model(origin) else _convert_scalar(origin, value)


def _build_model(kind: Any, value: Any) -> Any:
    if is_pydantic(kind):
        return _restore_dropped(_validate(kind, value), value)
    return _build_dataclass(kind, _require_type(dict, value))


def _validate(kind: Any, stored: Any) -> Any:
    """Let pydantic build an object from a stored value."""
    if names := _names_to_prepare(kind):
        types = [type_of(kind)]
        if type(stored) is dict:
            stored = stored | prepare_value(types, {name: stored[name] for name in names if name in stored})
        else:
            stored = prepare_value(types, stored)
    if "model_config" in vars(kind):
        return kind.model_validate(stored, strict=False)
    options = {} if is_stored_by_alias(kind) else {"by_name": True}
    given, later = dict(_require_type(dict, stored)), _names_set_after_init(kind)
    held = {name: from_stored_value(field_types_of(kind)[name], given.pop(name)) for name in later if name in given}
    model = kind.__pydantic_validator__.validate_python(given, strict=False, **options)
    for name, value in held.items():
        object.__setattr__(model, name, value)
    return model


@lru_cache(CLASS_CACHE_SIZE)
def _names_to_prepare(kind: type) -> list[str]:
    """Return the stored names of the fields that may hold a duration or an ObjectId to convert before validation."""
    parts = {name: part for each in type_of(kind).alternatives for name, part in each.parts.items()}
    return [
        name
        for name, part in parts.items()
        if any(each.has_validator or each.kind is datetime.timedelta for each in part.iter_nested())
    ]


def prepare_value(types: list[StoredType], value: Any) -> Any:
    """Convert the durations and ObjectIds in a stored value to the Python objects that pydantic's validators expect.

    Raises:
        ValueError: the value is an ObjectId, but saving the object again would store it as another type.
    """
    if not isinstance(value, dict | list | Decimal):
        return value
    alternatives = [each for declared in types for each in declared.alternatives]
    if isinstance(value, Decimal):
        kinds = {each.kind for each in alternatives if not each.serialize}
        return seconds_to_duration(value) if datetime.timedelta in kinds and Decimal not in kinds else value

    def prepare_part(name: str, part: Any) -> Any:
        found = [each.parts.get(name) or each.parts.get(ELEMENT) for each in alternatives]
        return prepare_value([*filter(None, found)], part) if any(found) else part

    if isinstance(value, list):
        return [prepare_part(ELEMENT, each) for each in value]
    if value.keys() == {OBJECT_ID_TAG}:
        return _prepare_object_id([each for each in types if each.validate], value)
    return {name: prepare_part(name, each) for name, each in value.items()}


def _prepare_object_id(types: list[StoredType], tagged: dict[str, str]) -> Any:
    # Look in `sys.modules` instead of importing `bson`: a class that declares ObjectIds has already imported it.
    candidates = [tagged, *([sys.modules["bson"].ObjectId(tagged[OBJECT_ID_TAG])] if sys.modules.get("bson") else [])]
    for declared in types:
        for candidate in candidates:
            # Try the next candidate after any exception: a validator can raise anything for an unexpected form.
            with suppress(Exception):
                value = declared.validate(candidate)  # type: ignore[misc]
                dumps = [each.serialize for each in declared.alternatives if each.serialize and each.accepts(value)]
                if to_stored_value(dumps[0](value) if dumps else value) == tagged:
                    return candidate
    raise ValueError(f"saving would not keep {tagged} as an ObjectId: declare its field as bson.ObjectId")


class _Layout(NamedTuple):
    """How the objects of a class that pydantic validates correspond to stored fields."""

    names: dict[str, str]
    """Maps the stored name of each field to the name of its attribute."""
    lossy_names: dict[str, str]
    """The part of `names` whose values can contain objects or integers."""
    nested_names: dict[str, str]
    """The part of `names` whose values can contain objects."""
    known: frozenset[str] | None
    """The stored names that the class reads, or None if it keeps all."""
    computed_names: dict[str, str]
    """Maps the stored name of each of pydantic's computed fields to the name of its attribute."""
    base_names: list[set[str]]
    """The stored field names of each base class with fewer fields, to detect an object dumped as its base class."""
    is_root: bool
    reads_raw_input: bool


@lru_cache(CLASS_CACHE_SIZE)
def _layout_of(kind: Any) -> _Layout | None:
    if not is_model(kind):
        return None
    is_dataclass = dataclasses.is_dataclass(kind)
    fields = getattr(kind, "__pydantic_fields__", {}) if is_dataclass else kind.model_fields
    # List each field of a dataclass under both its attribute name and its alias. A dataclass is normally stored under
    # its attribute names, but under its aliases when it is nested in a pydantic model.
    names = {name: name for name in _attribute_names(kind)} if is_dataclass else {}
    names |= {field.serialization_alias or name: name for name, field in fields.items()}
    hints = {key: fields[name].annotation if name in fields else Any for key, name in names.items()}
    aliases = [getattr(each.validation_alias, "choices", [each.validation_alias]) for each in fields.values()]
    config = getattr(kind, "model_config", {})
    by_name = fields if config.get("validate_by_name") or config.get("populate_by_name") else ()
    known = frozenset([*names, *by_name, *[each for choices in aliases for each in choices if isinstance(each, str)]])
    decorators = getattr(kind, "__pydantic_decorators__", None)
    computed = decorators.computed_fields if decorators else {}
    bases = [] if decorators and decorators.model_serializers else filter(None, map(_layout_of, kind.__mro__[1:]))
    return _Layout(
        names,
        {key: name for key, name in names.items() if not _has_only(SCALAR_HINTS - {int}, hints[key])},
        {key: name for key, name in names.items() if not _has_only(SCALAR_HINTS, hints[key])},
        None if config.get("extra") == "allow" else known,
        {each.info.alias or name: name for name, each in computed.items()},
        [set(base.names) for base in bases if base.names and len(base.names) < len(names)],
        getattr(kind, "__pydantic_root_model__", False),
        decorators is not None and any(each.info.mode != "after" for each in decorators.model_validators.values()),
    )


def _has_only(scalars: frozenset[type], hint: Any) -> bool:
    """Return whether a hint allows only these types, and collections of them."""
    if get_origin(hint) in (*UNION_TYPES, *SEQUENCE_TYPES, *MAPPING_TYPES) and get_args(hint):
        return all(_has_only(scalars, each) for each in get_args(hint))
    return isinstance(hint, type) and hint in scalars


def _restore_dropped(value: Any, stored: Any) -> Any:
    """Return what pydantic has built from a stored value, with the unknown fields and the Longs that it dropped."""
    if type(stored) is Long:
        return stored if type(value) is int and value == stored else value
    if (layout := _layout_of(value.__class__)) is not None:
        members = {"root": stored} if layout.is_root else stored if type(stored) is dict else {}
        for key, name in layout.lossy_names.items():
            if type(member := members.get(key)) in _LOSSY_TYPES:
                held = getattr(value, name)
                if (restored := _restore_dropped(held, member)) is not held:
                    object.__setattr__(value, name, restored)
        if layout.known is None or layout.known.issuperset(members):
            return value
        return _attach_unknown_fields(value, members, layout.known)
    if type(stored) is list and type(value) in (list, tuple, deque) and _may_have_dropped(value, stored):
        left = deque(stored)
        elements = [_restore_dropped(each, _pop_source(each, left)) for each in value]
        return deque(elements, value.maxlen) if type(value) is deque else type(value)(elements)
    if type(stored) is dict and isinstance(value, dict) and _may_have_dropped(value.values(), stored.values()):
        value.update({key: _restore_dropped(each, stored.get(to_stored_key(key))) for key, each in value.items()})
    if type(stored) is type(value) is dict and value.keys() < stored.keys():
        # pydantic drops the keys that a TypedDict lacks.
        return _attach_unknown_fields(value, stored, value.keys())
    return value


def _may_have_dropped(elements: abc.Iterable[Any], stored: abc.Collection[Any]) -> bool:
    """Return False for the usual collections: scalars, or flat objects of one class that knows all their fields."""
    if _LOSSY_TYPES.isdisjoint(map(type, stored)):
        return False
    if len(kinds := set(map(type, elements))) != 1 or (layout := _layout_of(*kinds)) is None or layout.is_root:
        return True
    for members in stored:
        if type(members) is not dict or not (layout.known is None or layout.known.issuperset(members)):
            return True
        for key in layout.lossy_names:
            if type(members.get(key)) in _LOSSY_TYPES:
                return True
    return False


def _pop_source(element: Any, left: deque[Any]) -> Any:
    """Remove and return the stored element from which one was built. A validator may have sorted or filtered them."""
    if (layout := _layout_of(element.__class__)) is not None:
        held = {key: getattr(element, name) for key, name in layout.names.items()}
        scalars = [(key, each) for key, each in held.items() if type(each) in (str, int, float, UUID)]
        for position, stored in enumerate(left):
            if type(stored) is dict and all(stored.get(key, each) == each for key, each in scalars):
                del left[position]
                return stored
    return left.popleft() if left else None


def _attach_unknown_fields(model: Any, members: dict[str, Any], known: abc.Set[str]) -> Any:
    if members.keys() <= known:
        return model
    return with_unknown_fields(model, {name: each for name, each in members.items() if name not in known})


def _convert_scalar(kind: Any, value: Any) -> Any:
    if isinstance(kind, type) and issubclass(kind, Enum):
        return kind(value)
    if kind is datetime.date:
        if value != midnight_of(day := _require_type(datetime.datetime, value).date()):
            raise ValueError(f"it must be a date, but has a time of day that saving would erase: {value}")
        return day
    if kind is UUID and isinstance(value, str):
        return UUID(value)
    if kind is datetime.timedelta:
        return seconds_to_duration(_require_type(Decimal | int | float, value))
    if is_object_id(kind):
        return kind(_require_type(str, _require_type(dict, value).get(OBJECT_ID_TAG)))
    if hasattr(kind, "_fields") and issubclass(kind, tuple):
        hints, elements = get_type_hints(kind), _require_type(list, value)
        return kind(
            *[from_stored_value(hints.get(name, Any), each) for name, each in zip(kind._fields, elements, strict=True)]
        )
    if kind is float:
        return _require_type(int | float, value)
    return _require_type(kind, value) if kind in _CHECKED_TYPES else value


def _build_dataclass(kind: Any, members: dict[str, Any]) -> Any:
    built, hints = {}, field_types_of(kind)
    for name, hint in hints.items():
        try:
            if name in members:
                value = members[name]
                built[name] = value if type(value) is hint and hint in SCALAR_HINTS else from_stored_value(hint, value)
        except (TypeError, ValueError) as error:
            raise ValueError(f"{name}: {error}") from error
    later = {name: built.pop(name) for name in _names_set_after_init(kind) if name in built}
    model = kind(**built)
    for name, value in later.items():
        object.__setattr__(model, name, value)
    return model if len(built) == len(members) else _attach_unknown_fields(model, members, hints.keys())


@lru_cache(CLASS_CACHE_SIZE)
def _names_set_after_init(kind: type) -> list[str]:
    return [field.name for field in dataclasses.fields(kind) if not field.init]


def _convert_union(hints: tuple[Any, ...], value: Any) -> Any:
    """Convert a value to the first union member that accepts it, preferring classes that drop fewer of its fields."""
    if type(value) in hints and not isinstance(value, dict | list):
        return value
    if isinstance(value, dict):
        hints = tuple(sorted(hints, key=lambda hint: len(value.keys() - _field_names(hint, value))))
    faults = []
    for hint in hints:
        try:
            return from_stored_value(hint, value)
        except (TypeError, ValueError) as error:
            faults.append(str(error))
    raise ValueError("; ".join(faults))


def _field_names(hint: Any, members: dict[str, Any]) -> abc.Iterable[str]:
    return members if not isinstance(hint, type) or (layout := _layout_of(hint)) is None else layout.names


def _from_stored_key(hint: Any, name: str) -> Any:
    if isinstance(hint, type) and issubclass(hint, Enum):
        return next((each for each in hint if to_stored_key(each) == name), None) or hint(name)
    return hint(name) if hint in (int, UUID) else name


def _convert_choice(choices: tuple[Any, ...], value: Any) -> Any:
    for choice in choices:
        if to_stored_value(choice) == value:
            return choice
    if value not in choices:
        raise ValueError(f"it must be one of {choices}, not {value!r:.60}")
    return value


def _require_type(kind: Any, value: Any) -> Any:
    if not isinstance(value, kind):
        raise TypeError(f"it must be {getattr(kind, '__name__', kind)}, not {value!r:.60}")
    return value
