"""`NamedTuple` and `dataclass` as in the standard library, but a class gets its methods when one is first used.

The standard library compiles the methods of a class when it is declared. A node declares more than 500 such classes,
which took a third of its start, and uses few of them then. The methods still come from the standard library: it makes
a twin of the class, and the class takes them from there. From then on, the class is as fast as any other.

The packages that every node loads import these two names from here. Type checkers see those of the standard library.
"""

from __future__ import annotations

import dataclasses
from collections import namedtuple
from collections.abc import Callable, Iterable
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

__all__ = ["NamedTuple", "dataclass"]

_TUPLE_METHODS: Final = ("__new__", "__repr__", "__getnewargs__", "_make", "_replace", "_asdict")


class _Deferred:
    """Stands for an attribute of a class until it is first used."""

    __slots__ = ("_complete", "_name")

    def __init__(self, name: str, complete: Callable[[], type]) -> None:
        self._name = name
        self._complete = complete

    def __get__(self, instance: object, owner: type) -> Any:
        return vars(self._complete())[self._name].__get__(instance, owner)


def _defer(cls: type, names: Iterable[str], make_twin: Callable[[], type]) -> None:
    """Have a class take these attributes from a twin when the first is used, except those that it defines itself."""
    missing = [name for name in names if vars(cls).get(name) is None]

    def complete() -> type:
        # Two threads may both make a twin. They need no lock: the attributes of either will do.
        twin = make_twin()
        for name in missing:
            setattr(cls, name, vars(twin)[name])
        return cls

    for name in missing:
        setattr(cls, name, _Deferred(name, complete))


class _NamedTupleType(type):
    """Makes a plain subclass of tuple from each class that names `NamedTuple` as its first base."""

    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> Any:
        if not bases:
            return super().__new__(cls, name, bases, namespace)
        fields = tuple(namespace.get("__annotations__", ()))
        defaults = {field: namespace.pop(field) for field in fields if field in namespace}
        assert tuple(defaults) == fields[len(fields) - len(defaults) :], f"in {name}, the defaults must come last"
        namespace |= {"__slots__": (), "__match_args__": fields, "_fields": fields, "_field_defaults": defaults}
        made = type(name, (*bases[1:], tuple), namespace)
        _defer(made, (*_TUPLE_METHODS, *fields), partial(namedtuple, name, fields, defaults=defaults.values()))
        return made


def _dataclass(cls: type | None = None, /, *, frozen: bool = False, eq: bool = True, **layout: bool) -> Any:
    """Return a dataclass. `layout` may have `slots`, `weakref_slot` and `kw_only`."""
    if cls is None:
        return partial(_dataclass, frozen=frozen, eq=eq, **layout)
    # For a class without a docstring, `dataclasses` computes a signature.
    cls.__doc__ = cls.__doc__ or cls.__name__
    made: Any = dataclasses.dataclass(init=False, repr=False, eq=False, **layout)(cls)
    slots = layout.get("slots", False)
    make_twin = partial(_twin_of, made, frozen=frozen, slots=slots)
    # Most classes are never shown, compared or copied.
    _defer(made, ["__init__"], partial(make_twin, repr=False, eq=False))
    rare = ["__repr__", "__eq__"] if eq else ["__repr__"]
    if frozen:
        made.__setattr__ = made.__delattr__ = _refuse_change
        rare += ["__hash__"] if eq else []
        rare += ["__getstate__", "__setstate__"] if slots else []
    elif eq:
        made.__hash__ = vars(made).get("__hash__")
    _defer(made, rare, partial(make_twin, init=False))
    return made


def _twin_of(cls: Any, **options: Any) -> type:
    fields = [(field.name, field.type, copy(field)) for field in dataclasses.fields(cls)]
    namespace = {name: getattr(cls, name) for name in ("__doc__", "__post_init__") if hasattr(cls, name)}
    return dataclasses.make_dataclass(cls.__name__, fields, namespace=namespace, **options)


def _refuse_change(instance: object, name: str, value: object = None) -> NoReturn:
    raise dataclasses.FrozenInstanceError(f"cannot change field {name!r}")


if TYPE_CHECKING:
    from dataclasses import dataclass
    from typing import NamedTuple
else:
    NamedTuple = _NamedTupleType("NamedTuple", (), {})
    dataclass = _dataclass
