"""Lets an object carry the stored fields that its class lacks, so that saving the object does not erase them.

The fields must also survive pickling and every kind of copy, including `dataclasses.replace`, but appear in no
comparison, `repr` or dump. A pydantic model has them in its `__dict__`, as it has a cached property. That is not
enough for a dataclass, which may have slots, and which `replace` builds anew from its fields and its InitVars. So such
an object gets a subclass with one more InitVar. An object without unknown fields is left as it is.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import InitVar, is_dataclass, make_dataclass
from functools import lru_cache
from typing import Any, Final

CLASS_CACHE_SIZE: Final = 1024
"""The number of classes whose type hints and schemas are cached."""
_ATTRIBUTE: Final = "_raftdoc_unknown_fields"
_INIT_VARIABLE: Final = vars(make_dataclass("Carrier", [(_ATTRIBUTE, InitVar, None)]))["__dataclass_fields__"]
_COMPARISONS: Final = ("__eq__", "__lt__", "__le__", "__gt__", "__ge__")


class _CarrierDict(dict[Any, Any]):
    """A dict that can have attributes."""


class _Carrier:
    """Hides a generated subclass from the `__init_subclass__` of its dataclass, which might register it."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass


def declared_class_of(model: Any) -> type:
    """Return an object's class. For a generated subclass that carries unknown fields, return the user's dataclass."""
    kind: type = model.__class__
    return kind.__bases__[1] if isinstance(model, _Carrier) else kind


def unknown_fields_of(model: Any) -> dict[str, Any]:
    # Avoid a missing attribute, which is slow, above all in pydantic.
    if isinstance(model, _Carrier):
        return getattr(model, _ATTRIBUTE, {})
    fields: dict[str, Any] = getattr(model, "__dict__", {}).get(_ATTRIBUTE, {})
    return fields


def with_unknown_fields(model: Any, fields: dict[str, Any]) -> Any:
    """Return the object, or an equal one, with these fields attached."""
    if is_dataclass(type(model)):
        model = _copy_as(_carrier_class(model.__class__), model)
    elif type(model) is dict:
        model = _CarrierDict(model)
    object.__setattr__(model, _ATTRIBUTE, fields)
    return model


@lru_cache(CLASS_CACHE_SIZE)
def _carrier_class(kind: Any) -> type:
    """Return a subclass of a dataclass that has a slot for unknown fields, and otherwise behaves like it."""

    def initialize(self: Any, /, *args: Any, **kwargs: Any) -> None:
        fields = kwargs.pop(_ATTRIBUTE, {})
        kind.__init__(self, *args, **kwargs)
        object.__setattr__(self, _ATTRIBUTE, fields)

    def unwrap(value: Any) -> Any:
        return _copy_as(kind, value) if type(value) is carrier else value

    def compare_by(name: str) -> Callable[[Any, Any], Any]:
        # The methods that `dataclass` generates compare only objects of exactly the same class.
        return lambda self, other: getattr(kind, name)(unwrap(self), unwrap(other))

    namespace = {
        **{name: compare_by(name) for name in _COMPARISONS if getattr(kind, name) is not getattr(object, name)},
        **{name: getattr(kind, name) for name in ("__module__", "__qualname__", "__doc__", "__hash__")},
        "__slots__": (_ATTRIBUTE,),
        "__dataclass_fields__": kind.__dataclass_fields__ | _INIT_VARIABLE,
        "__init__": initialize,
        "__reduce_ex__": lambda self, _: (with_unknown_fields, (unwrap(self), unknown_fields_of(self))),
    }
    carrier = type(kind.__name__, (_Carrier, kind), namespace)
    return carrier


def _copy_as(kind: type, model: Any) -> Any:
    """Copy the attributes of an object to one of another class, without running its `__post_init__` again."""
    copy: Any = object.__new__(kind)
    state: Any = object.__getstate__(model)
    for attributes in filter(None, state if isinstance(state, tuple) else [state]):
        for name, value in attributes.items():
            if name != _ATTRIBUTE:
                object.__setattr__(copy, name, value)
    return copy
