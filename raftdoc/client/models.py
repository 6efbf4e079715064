"""Converts dataclasses and pydantic models to documents and back. The client does not depend on pydantic.

The field `id` maps to the document's `_id`, unless the class has a field that is stored as `_id`.
"""

from __future__ import annotations

import dataclasses
import datetime
from collections import abc, deque
from collections.abc import Callable, Mapping
from copy import deepcopy
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from importlib import import_module
from types import NoneType, UnionType
from typing import Any, Final, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from raftdoc.client.errors import DocumentMismatch, InvalidUse
from raftdoc.client.typed import Long, encode_number, midnight_of, require_single_values, to_binary_uuid
from raftdoc.client.unknown_fields import CLASS_CACHE_SIZE, unknown_fields_of, with_unknown_fields

UNION_TYPES: Final = (Union, UnionType)
SEQUENCE_TYPES: Final[dict[Any, Any]] = {
    **{kind: kind for kind in (list, tuple, set, frozenset, deque)},
    abc.Sequence: list,
    abc.MutableSequence: list,
    abc.Set: frozenset,
    abc.MutableSet: set,
}
"""Maps each type that is stored as an array to the concrete class that is built when reading it back."""
MAPPING_TYPES: Final = (dict, abc.Mapping, abc.MutableMapping)
_CHECKED_TYPES: Final = (NoneType, bool, int, str, bytes, Decimal, UUID, datetime.datetime)
SCALAR_HINTS: Final[frozenset[type]] = frozenset({*_CHECKED_TYPES, float})
_STORED_TYPES: Final = frozenset(_CHECKED_TYPES) - {UUID}
"""The types whose values are stored unchanged."""
_LOSSY_TYPES: Final = frozenset({dict, list, Long})
"""The types of the stored values of which pydantic can drop something: nested fields, or the width of an integer."""


def is_pydantic(kind: object) -> bool:
    return isinstance(kind, type) and hasattr(kind, "model_validate")


def is_model(kind: object) -> bool:
    """Return whether `kind` is a model class for documents. The client's own dataclasses, like `Versioned`, are not."""
    return isinstance(kind, type) and _is_model_class(kind)


@lru_cache(CLASS_CACHE_SIZE)
def _is_model_class(kind: type) -> bool:
    if issubclass(kind, Mapping) or kind.__module__.startswith("raftdoc."):
        return False
    return dataclasses.is_dataclass(kind) or is_pydantic(kind)


def model_class(kind: type | None) -> type | None:
    """Return `kind` if it is a model class, or None if the documents are dicts (as with a TypedDict).

    Raises:
        InvalidUse: the class would not read back what its objects hold.
    """
    if kind is None or not is_model(kind):
        return None
    check_round_trip(kind)
    return kind


@lru_cache(CLASS_CACHE_SIZE)
def field_types_of(kind: type) -> dict[str, Any]:
    """Return the types of the fields of a dataclass.

    Raises:
        InvalidUse: a type hint refers to a name that is not defined at module level.
    """
    try:
        hints = get_type_hints(kind, localns={kind.__name__: kind})
    except NameError as error:
        raise InvalidUse(f"the types of {kind.__name__} must be defined at the top of their module: {error}") from None
    return {field.name: hints[field.name] for field in dataclasses.fields(kind)}


@lru_cache(CLASS_CACHE_SIZE)
def id_field_name(kind: Any) -> str | None:
    """Return the name of the model field that maps to `_id`, or None."""
    if is_pydantic(kind):
        names = [field.serialization_alias or name for name, field in kind.model_fields.items()]
    else:
        names = [field.name for field in dataclasses.fields(kind)]
    return next((name for name in ("_id", "id") if name in names), None)


@lru_cache(CLASS_CACHE_SIZE)
def check_round_trip(kind: type) -> None:
    """Check that each pydantic model within a class writes all its fields, under the names that it reads.

    Raises:
        InvalidUse: a field is excluded or read under a different name, so it would lose its value.
    """
    hints: list[Any] = [kind]
    seen = set()
    while hints:
        hint = hints.pop()
        hints += get_args(hint)
        if not is_model(hint) or hint in seen:
            continue
        seen.add(hint)
        if not is_pydantic(hint):
            hints += field_types_of(hint).values()
            continue
        for name, field in hint.model_fields.items():
            hints.append(field.annotation)
            written = field.serialization_alias or name
            if field.exclude:
                # Storing it anyway could leak a value that was excluded on purpose, such as a password.
                raise InvalidUse(
                    f"{hint.__name__}.{name} has exclude=True, so saving would erase it: exclude it where you call "
                    "model_dump instead, or make it a PrivateAttr if it is not to be stored"
                )
            if written not in _accepted_field_names(hint.model_config, name, field.validation_alias):
                raise InvalidUse(
                    f"{hint.__name__}.{name} is written as {written!r}, but read under another name: give it one alias "
                    "for both, as in Field(alias=...)"
                )


def _accepted_field_names(config: Mapping[str, Any], name: str, alias: Any) -> list[Any]:
    if alias is None or config.get("validate_by_alias") is False:
        return [name]
    by_name = [name] if config.get("validate_by_name") or config.get("populate_by_name") else []
    return [*getattr(alias, "choices", [alias]), *by_name]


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
    match value:
        case Enum():
            return to_stored_value(value.value, other)
        case dict():
            return _to_stored_members(require_single_values(value), other)
        case list() | tuple() | set() | frozenset() | deque():
            return [each if type(each) in _STORED_TYPES else to_stored_value(each, other) for each in value]
        case int() | float():
            return encode_number(value)
        case _ if is_model(type(value)):
            if not is_pydantic(type(value)):
                members = {name: getattr(value, name) for name in _attribute_names(value.__class__)}
                return _to_stored_members(members | unknown_fields_of(value), other)
            dumped = value.model_dump(by_alias=True, round_trip=True)
            _add_unknown_fields(value, dumped)
            return to_stored_value(dumped, serialize_like_pydantic)
        case str() | bytes() | Decimal() | datetime.datetime():
            return value
        case datetime.date():
            return midnight_of(value)
        case UUID():
            return to_binary_uuid(value)
        case Mapping():
            return _to_stored_members(require_single_values(value), other)
    return other(value)


def _to_stored_members(members: Mapping[Any, Any], other: Callable[[Any], Any]) -> dict[Any, Any]:
    stored = {}
    for name, each in members.items():
        key = name if type(name) is str else to_stored_key(name)
        stored[key] = each if type(each) in _STORED_TYPES else to_stored_value(each, other)
    return stored


@lru_cache(CLASS_CACHE_SIZE)
def _attribute_names(kind: type) -> list[str]:
    return [field.name for field in dataclasses.fields(kind)]


def _add_unknown_fields(value: Any, dumped: Any) -> None:
    """Add the unknown fields of the objects within a value to pydantic's dump of that value."""
    if (layout := _layout_of(value.__class__)) is not None:
        if layout.is_root:
            _add_unknown_fields(value.root, dumped)
        elif isinstance(dumped, dict):
            for key, name in layout.nested_names.items():
                _add_unknown_fields(getattr(value, name), dumped.get(key))
            for key, member in unknown_fields_of(value).items():
                if key not in dumped and not (layout.reads_raw_input and _is_read(value, dumped, key, member)):
                    dumped[key] = member
    elif isinstance(dumped, dict | list | tuple | deque) and isinstance(value, Mapping | abc.Sequence):
        parts = [each.values() if isinstance(each, Mapping) else each for each in (value, dumped)]
        for pair in zip(*parts, strict=True) if len(value) == len(dumped) else ():
            _add_unknown_fields(*pair)
        if isinstance(dumped, dict):
            dumped |= {key: member for key, member in unknown_fields_of(value).items() if key not in dumped}


def _is_read(model: Any, dumped: dict[str, Any], key: str, member: Any) -> bool:
    """Return whether a validator reads a field, such as the old name of a renamed one. It would undo later changes."""
    validate = type(model).model_validate
    return bool(validate(deepcopy({**dumped, key: member}), strict=False) != validate(deepcopy(dumped), strict=False))


def to_stored_key(name: object) -> object:
    name = name.value if isinstance(name, Enum) else name
    return str(name) if type(name) in (int, UUID) else name


def serialize_like_pydantic(value: Any) -> Any:
    """Serialize a path, URL, duration or similar as pydantic does. Unwrap secrets, which pydantic would mask."""
    if hasattr(value, "get_secret_value"):
        return to_stored_value(value.get_secret_value(), serialize_like_pydantic)
    return import_module("pydantic_core").to_jsonable_python(value, fallback=_numpy_to_python)


def _numpy_to_python(value: Any) -> Any:
    if type(value).__module__ != "numpy":
        raise InvalidUse(f"this cannot be sent as JSON: {type(value).__name__} has no JSON type")
    return value.tolist()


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
        model = kind.model_validate(members, strict=False)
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
    if isinstance(hint, type) and _is_model_class(hint):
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
    return _build_model(origin, value) if origin is not hint and is_model(origin) else _convert_scalar(origin, value)


def _build_model(kind: Any, value: Any) -> Any:
    if is_pydantic(kind):
        return _restore_dropped(kind.model_validate(value, strict=False), value)
    return _build_dataclass(kind, _require_type(dict, value))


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
    is_root: bool = False
    reads_raw_input: bool = False


@lru_cache(CLASS_CACHE_SIZE)
def _layout_of(kind: Any) -> _Layout | None:
    if not is_model(kind):
        return None
    if not is_pydantic(kind):
        names = {field.name: field.name for field in dataclasses.fields(kind)}
        return _Layout(names, names, names, frozenset(names))
    fields, config = kind.model_fields, kind.model_config
    names = {field.serialization_alias or name: name for name, field in fields.items()}
    aliases = [each for name in fields for each in _accepted_field_names(config, name, fields[name].validation_alias)]
    known = frozenset([*names, *[each for each in aliases if isinstance(each, str)]])
    return _Layout(
        names,
        {key: name for key, name in names.items() if not _has_only(SCALAR_HINTS - {int}, fields[name].annotation)},
        {key: name for key, name in names.items() if not _has_only(SCALAR_HINTS, fields[name].annotation)},
        None if config.get("extra") == "allow" else known,
        kind.__pydantic_root_model__,
        any(each.info.mode != "after" for each in kind.__pydantic_decorators__.model_validators.values()),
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
    return hint.model_fields if is_pydantic(hint) else field_types_of(hint) if is_model(hint) else members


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
