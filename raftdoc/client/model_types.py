"""Describes what a model class stores, as a tree of `StoredType`s.

Filters, updates and the derived JSON Schema all consult this tree, so they agree with each other and with an insert.
For a class that pydantic validates, the tree is a translation of its core schema, and converts values with pydantic's
own serializers and validators. Aliases, generics and annotations are already resolved in that schema. For a plain
dataclass, the tree comes from the type hints, because the client does not depend on pydantic.
"""

from __future__ import annotations

import dataclasses
import datetime
from collections import abc, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import cache, cached_property, lru_cache, partial
from importlib import import_module
from types import NoneType, UnionType
from typing import Any, Final, Literal, TypeAlias, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from raftdoc.client.errors import InvalidUse
from raftdoc.client.unknown_fields import CLASS_CACHE_SIZE, declared_class_of

CoreSchema: TypeAlias = Mapping[str, Any]
Conversion: TypeAlias = Callable[[Any], Any]

ELEMENT: Final = "$"
"""The path component that stands for any element of an array, or any value of a dict."""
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
_TIME_TYPES: Final = (datetime.date, datetime.datetime, datetime.time, datetime.timedelta)
CORE_SCALARS: Final[dict[str, type]] = {
    **{kind.__name__.lower(): kind for kind in (bool, int, float, str, bytes, Decimal, UUID, *_TIME_TYPES)},
    **dict.fromkeys(("url", "multi-host-url"), str),
    "none": NoneType,
}
_ACCEPTED_CLASSES: Final[dict[Any, Any]] = {
    Any: object,
    float: (int, float),
    list: (list, tuple, abc.Set, deque),
    dict: Mapping,
}


@dataclass(eq=False)
class StoredType:
    """The type of a field, of an element or of a whole document."""

    kind: Any
    """The Python class of the values: `list` for all arrays, `dict` for all mappings. May also be `Union` or `Any`."""
    parts: dict[str, StoredType] = field(default_factory=dict)
    """The type of each field, by stored name. The key `ELEMENT` gives the type of an array's elements, or of any field
    that is not listed.
    """
    choices: list[StoredType] = field(default_factory=list)
    """The members of a union."""
    attributes: dict[str, str] = field(default_factory=dict)
    """Maps each stored name that the class writes to the name of the Python attribute."""
    required: list[str] = field(default_factory=list)
    constraints: CoreSchema = field(default_factory=dict)
    """Bounds and permitted values, keyed as in pydantic's core schema."""
    hint: Any = Any
    """The type hint. Only set for types that pydantic does not validate."""
    validate: Conversion | None = None
    """Converts a stored value to its Python value. Only set for types that pydantic validates."""
    has_validator: bool = False
    """Whether a custom validator receives the stored value before pydantic validates it."""
    serialize: Conversion | None = None
    """The custom serializer, if any. The attributes above describe the value before it is serialized."""
    serialized: StoredType | None = None
    """The type that `serialize` declares for its result."""

    @cached_property
    def alternatives(self) -> list[StoredType]:
        """This type as a flat list of union members, or just itself if it is not a union or has its own serializer."""
        if self.kind is not Union or self.serialize:
            return [self]
        return [each for choice in self.choices for each in choice.alternatives]

    def accepts(self, value: Any) -> bool:
        """Return whether a value has this type, without checking its fields, its elements or the constraints."""
        if self.kind is Union:
            return any(each.accepts(value) for each in self.choices)
        return isinstance(value, _ACCEPTED_CLASSES.get(self.kind, self.kind))

    def iter_nested(self) -> Iterator[StoredType]:
        """Yield this type and every type within it, once."""
        seen, left = {self}, [self]
        while left:
            yield (current := left.pop())
            left += (found := {*current.parts.values(), *current.choices} - seen)
            seen |= found


def is_pydantic(kind: object) -> bool:
    """Return whether `kind` is a pydantic model or a pydantic dataclass."""
    return isinstance(kind, type) and "__pydantic_validator__" in vars(kind)


def is_model(kind: object) -> bool:
    """Return whether `kind` is a model class for documents. The client's own dataclasses, like `Versioned`, are not."""
    return isinstance(kind, type) and _is_model_class(kind)


@lru_cache(CLASS_CACHE_SIZE)
def _is_model_class(kind: type) -> bool:
    if issubclass(kind, Mapping) or kind.__module__.startswith("raftdoc."):
        return False
    return dataclasses.is_dataclass(kind) or is_pydantic(kind)


@lru_cache(CLASS_CACHE_SIZE)
def field_types_of(kind: type) -> dict[str, Any]:
    """Return the type hints of the fields of a dataclass.

    Raises:
        InvalidUse: a type hint refers to a name that is not defined at module level.
    """
    try:
        hints = get_type_hints(kind, localns={kind.__name__: kind})
    except NameError as error:
        raise InvalidUse(f"the types of {kind.__name__} must be defined at the top of their module: {error}") from None
    return {each.name: hints[each.name] for each in dataclasses.fields(kind)}


def unwrap_hint(hint: Any) -> Any:
    """Return the type behind a `NewType` or a `type` statement."""
    inner = getattr(hint, "__supertype__", hint)
    inner = hint.__value__ if type(hint).__name__ == "TypeAliasType" else inner
    return hint if inner is hint else unwrap_hint(inner)


@lru_cache(CLASS_CACHE_SIZE)
def type_of(kind: Any) -> StoredType:
    """Return the `StoredType` that describes the instances of a model class.

    Raises:
        InvalidUse: a field is excluded from serialization, or is read under a different name than it is written. The
            field would lose its value.
    """
    return _CoreTranslator(kind).translate(_core_schema_of(kind)) if is_pydantic(kind) else _from_hint(kind, {})


@lru_cache(CLASS_CACHE_SIZE)
def is_stored_by_alias(kind: Any) -> bool:
    """Return whether a pydantic class stores its fields under their aliases.

    The result is False only for a dataclass with aliases, because dataclasses are stored under their attribute names.

    Raises:
        InvalidUse: a dataclass with aliases contains a model that also has aliases. The dataclass must be stored
            without its aliases and the model with them, but pydantic applies either all aliases or none.
    """
    if hasattr(kind, "model_fields"):
        return True
    schemas = _iter_schemas(_core_schema_of(kind))
    aliased = {each["type"]: each for each in schemas if each.keys() & {"serialization_alias", "validation_alias"}}
    if "dataclass-field" in aliased and len(aliased) > 1:
        raise InvalidUse(
            f"the dataclass field {aliased['dataclass-field']['name']!r} has an alias, as have fields of other types "
            f"in {kind.__name__}: remove that alias, or make {kind.__name__} a BaseModel"
        )
    return "dataclass-field" not in aliased


def _from_hint(hint: Any, known: dict[Any, StoredType]) -> StoredType:
    """Translate a type hint. `known` caches the dataclasses and aliases seen so far, which may be recursive."""
    if (inner := unwrap_hint(hint)) is not hint:
        if hint not in known:
            known[hint] = StoredType(Any)
            known[hint] = _from_hint(inner, known)
        return known[hint]
    origin, arguments = get_origin(hint) or hint, get_args(hint)
    if origin in UNION_TYPES:
        return StoredType(Union, choices=[_from_hint(each, known) for each in arguments], hint=hint)
    if origin is Literal:
        return replace(_one_of(arguments), hint=hint)
    if origin in SEQUENCE_TYPES or origin in MAPPING_TYPES:
        hints = [each for each in (arguments if origin in SEQUENCE_TYPES else arguments[1:]) if each is not ...]
        element = _union([_from_hint(each, known) for each in hints or [Any]])
        return StoredType(list if origin in SEQUENCE_TYPES else dict, {ELEMENT: element}, hint=hint)
    if is_pydantic(origin):
        return type_of(origin)
    if not is_model(origin):
        return StoredType(origin if isinstance(origin, type) and not issubclass(origin, dict) else Any, hint=hint)
    if origin not in known:
        known[origin] = built = StoredType(origin, hint=hint)
        for each in dataclasses.fields(origin):
            built.parts[each.name] = _from_hint(field_types_of(origin)[each.name], known)
            built.attributes[each.name] = each.name
            built.required += [each.name] * (each.init and each.default is each.default_factory is dataclasses.MISSING)
    return known[origin]


def _union(choices: list[StoredType]) -> StoredType:
    return choices[0] if len(choices) == 1 else StoredType(Union, choices=choices)


def _one_of(values: abc.Sequence[Any]) -> StoredType:
    choices = [StoredType(kind) for kind in dict.fromkeys(map(type, values))]
    return StoredType(Union, choices=choices, constraints={"expected": values})


def _core_schema_of(kind: Any) -> CoreSchema:
    try:
        # If the class has forward references, this access makes pydantic resolve them.
        return dict(kind.__pydantic_core_schema__)
    except (TypeError, RuntimeError) as error:
        raise InvalidUse(f"pydantic cannot complete {kind.__name__}: {error}") from None


def _iter_schemas(value: Any) -> Iterator[CoreSchema]:
    """Yield all core schemas that are nested in `value`, without following references."""
    if isinstance(value, dict) and isinstance(value.get("type"), str):
        yield value
        value = [each for name, each in value.items() if name not in ("default", "metadata")]
    for each in value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ():
        yield from _iter_schemas(each)


def _dump(serializer: Any, value: Any, *, by_alias: bool = True, **options: Any) -> Any:
    return serializer.to_python(value, by_alias=by_alias, round_trip=True, **options)


def dump_model(model: Any) -> Any:
    """Serialize an object of a pydantic class to dicts and Python values."""
    if hasattr(model, "model_dump"):
        return model.model_dump(by_alias=True, round_trip=True)
    return _dump(model.__pydantic_serializer__, model, by_alias=is_stored_by_alias(declared_class_of(model)))


def build_partial(kind: Any, attribute: str, value: Any) -> Any:
    """Build an unvalidated instance of `kind` with only `attribute` set, so that this one field can be serialized."""
    if not dataclasses.is_dataclass(kind):
        model = kind.model_construct()
        vars(model)[attribute] = value
        return model
    model = object.__new__(kind)  # type: ignore[arg-type]
    for each in dataclasses.fields(kind):
        object.__setattr__(model, each.name, value if each.name == attribute else None)
    return model


class _CoreTranslator:
    """Translates the core schema of one class."""

    def __init__(self, kind: type) -> None:
        self._by_alias = is_stored_by_alias(kind)
        self._definitions: dict[str, CoreSchema] = {}
        self._referenced: dict[str, StoredType] = {}
        self._config: CoreSchema = {}
        """The pydantic configuration of the innermost class that is being translated."""

    def translate(self, schema: CoreSchema) -> StoredType:
        if schema["type"] == "definitions":
            self._definitions |= {each["ref"]: each for each in schema["definitions"]}
            return self.translate(schema["schema"])
        outer, self._config = self._config, schema.get("config", self._config)
        built = self._translate_shape(schema)
        validator = self._compile("SchemaValidator", schema)
        options = {} if self._by_alias else {"by_name": True}
        built = replace(built, validate=lambda value: validator().validate_python(value, strict=False, **options))
        built.has_validator |= schema["type"] in ("function-before", "function-wrap", "function-plain", "is-instance")
        built.constraints = {**built.constraints, **schema.get("metadata", {}).get("pydantic_js_updates", {})}
        is_indivisible = any(map(_has_custom_serializer, self._iter_unnamed_parts(schema)))
        if is_indivisible or _has_custom_serializer(schema):
            # If a dict key or a tuple item has a serializer, make pydantic raise an error for a value of the wrong
            # type. By default, it only warns and leaves the value unserialized.
            serializer, warnings = self._compile("SchemaSerializer", schema), "error" if is_indivisible else False
            built.serialize = lambda value: _dump(serializer(), value, by_alias=self._by_alias, warnings=warnings)
            declared = schema.get("serialization", {}).get("return_schema")
            built.serialized = StoredType(str) if schema["type"] == "json" else declared and self.translate(declared)
        self._config = outer
        return built

    def _compile(self, name: str, schema: CoreSchema) -> Callable[[], Any]:
        """Return a function that builds a validator or a serializer on first use. Most types never need one."""
        whole = {"type": "definitions", "schema": schema, "definitions": [*self._definitions.values()]}
        if schema.get("ref") in self._definitions:
            whole["schema"] = {"type": "definition-ref", "schema_ref": schema["ref"]}
        return cache(partial(getattr(import_module("pydantic_core"), name), whole, self._config))

    def _iter_unnamed_parts(self, schema: CoreSchema) -> Iterator[CoreSchema]:
        """Yield the schemas of a dict's keys or of a fixed-length tuple's items.

        If one of them has a custom serializer, the dict or tuple can only be serialized as a whole.
        """
        is_fixed = schema["type"] in ("tuple", "named-tuple", "call") and schema.get("variadic_item_index") != 0
        for each in _iter_schemas(schema if is_fixed else schema.get("keys_schema")):
            yield self._definitions.get(each.get("schema_ref", ""), each)

    def _translate_shape(self, schema: CoreSchema) -> StoredType:
        match schema:
            case {"type": "definition-ref", "schema_ref": name}:
                if name not in self._referenced:
                    # A type can refer to itself, so register a placeholder first: a union whose only member is added
                    # below.
                    self._referenced[name] = reference = StoredType(Union)
                    reference.choices.append(self.translate(self._definitions[name]))
                return self._referenced[name]
            case {"type": "model" | "dataclass", "cls": kind} if not schema.get("root_model"):
                return self._translate_class(kind, schema["schema"])
            case {"type": "typed-dict"}:
                return self._translate_class(dict, schema)
            case {"type": "nullable"}:
                return _union([self.translate(schema["schema"]), StoredType(NoneType)])
            case {"choices": choices}:
                given = choices.values() if isinstance(choices, dict) else choices
                members = [self.translate(each[0] if isinstance(each, tuple) else each) for each in given]
                # Drop the secret types of pydantic. A secret is stored as its plain value, whose type is already
                # another member of the union.
                return _union([each for each in members if not hasattr(each.kind, "get_secret_value")] or members)
            case {"type": "literal", "expected": values}:
                return _one_of(values)
            case {"type": "list" | "set" | "frozenset" | "deque" | "tuple"}:
                items = schema.get("items_schema") or {"type": "any"}
                element = _union([*map(self.translate, items if isinstance(items, list) else [items])])
                return StoredType(list, {ELEMENT: element}, constraints=schema)
            case {"type": "named-tuple", "fields": items} | {"arguments_schema": {"arguments_schema": items}}:
                return StoredType(list, {ELEMENT: _union([self.translate(each["schema"]) for each in items])})
            case {"type": "dict"} | {"values_schema": _}:
                return StoredType(dict, {ELEMENT: self.translate(schema.get("values_schema", {"type": "any"}))})
            case {"type": "enum" | "is-instance", "cls": type() as kind}:
                return StoredType(kind)
            case (
                {"schema": inner}
                | {"python_schema": inner}
                | {"strict_schema": inner}
                | {"steps": [*_, inner]}
                | {"serialization": {"schema": inner}}
            ):
                return self.translate(inner)
        return _translate_scalar(schema)

    def _translate_class(self, kind: Any, schema: CoreSchema) -> StoredType:
        while "fields" not in schema:
            schema = schema["schema"]
        built, fields = StoredType(kind), schema["fields"]
        for name, each in fields.items() if isinstance(fields, dict) else [(each["name"], each) for each in fields]:
            if each.get("init_only"):
                continue
            stored, *others = self._stored_names(f"{schema.get('cls', kind).__name__}.{name}", name, each)
            part = self.translate(each["schema"])
            if each["schema"].get("serialization", {}).get("is_field_serializer") and part.serialize:
                part.serialize = partial(self._dump_field, kind, name)
            built.parts |= dict.fromkeys([stored, *others], part)
            built.attributes[stored] = name
            built.required += [stored] * (each["schema"]["type"] != "default" and each.get("required", True))
        if kind is dict or self._config.get("extra_fields_behavior") == "allow":
            built.parts[ELEMENT] = self.translate(schema.get("extras_schema", {"type": "any"}))
        return built

    def _dump_field(self, kind: Any, name: str, value: Any) -> Any:
        model = build_partial(kind, name, value)
        (dumped,) = _dump(kind.__pydantic_serializer__, model, include={name}, warnings=False).values()
        return dumped

    def _stored_names(self, label: str, name: str, schema: CoreSchema) -> list[str]:
        """Return the name under which a field is written, and then the other names under which it is read."""
        if schema.get("serialization_exclude"):
            # Storing it anyway could leak a value that was excluded on purpose, such as a password.
            raise InvalidUse(
                f"{label} has exclude=True, so saving would erase it: exclude it where you call "
                "model_dump instead, or make it a PrivateAttr if it is not to be stored"
            )
        if not self._by_alias:
            return [name]
        written, read = schema.get("serialization_alias", name), _list_read_names(self._config, name, schema)
        if written not in read:
            raise InvalidUse(
                f"{label} is written as {written!r}, but read under another name: give it one alias "
                "for both, as in Field(alias=...)"
            )
        # No document has the name of an attribute that has an alias, even if the class would accept it.
        return [written, *[each for each in read if each != name]]


def _translate_scalar(schema: CoreSchema) -> StoredType:
    if schema["type"] == "function-plain":
        # The schema names no type, only a validator function. If that function is a class's constructor or one of its
        # class methods, assume that the values are instances of that class.
        kind = getattr(function := schema["function"]["function"], "__self__", function)
        return StoredType(kind if isinstance(kind, type) and not is_model(kind) else Any)
    return StoredType(CORE_SCALARS.get(schema["type"], Any if schema["type"] == "any" else object), constraints=schema)


def _list_read_names(config: CoreSchema, name: str, schema: CoreSchema) -> list[str]:
    """Return the stored names from which pydantic takes the value of a field."""
    alias = schema.get("validation_alias")
    if alias is None or config.get("validate_by_alias") is False:
        return [name]
    paths = [[alias]] if isinstance(alias, str) else alias if isinstance(alias[0], list) else [alias]
    by_name = [name] if config.get("validate_by_name") or config.get("populate_by_name") else []
    return [*[path[0] for path in paths if len(path) == 1], *by_name]


def _has_custom_serializer(schema: CoreSchema) -> bool:
    """Return whether a schema serializes its values to something other than themselves."""
    serialization = schema.get("serialization", {})
    if serialization.get("when_used", "always").startswith("json") or "function" not in serialization:
        return bool(schema["type"] == "json")
    # pydantic has built-in serializers for paths, URLs, secrets and containers, which leave the value unchanged and so
    # do not count as custom. A built-in serializer counts only if it encodes the value, as for the Base64 types.
    function = serialization["function"]
    is_own = getattr(function, "__module__", "").startswith("pydantic.")
    return not is_own or hasattr(getattr(function, "__self__", None), "encoder")
