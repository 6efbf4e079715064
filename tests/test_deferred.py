"""Deferred classes behave as those of the standard library, whichever of their methods is used first."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import sys
import typing
from collections.abc import Callable
from functools import cached_property
from importlib import import_module
from itertools import product
from typing import Any, Generic, TypeVar, get_type_hints

import pytest

from raftdoc import deferred

T = TypeVar("T")
Use = Callable[[Any], object]


def declare_tuple(base: Any) -> type:
    class Point(base, Generic[T]):
        x: int
        y: int = 2

        @property
        def total(self) -> int:
            return self.x + self.y

    return Point


def declare_dataclass(dataclass: Any, **options: bool) -> type:
    @dataclass(**options)
    class Place:
        x: int

    @dataclass(**options)
    class Point(Place):
        y: int = 2
        seen: list[int] = dataclasses.field(default_factory=list, compare=False, repr=False)
        kind: str = dataclasses.field(default="point", init=False)

        def __post_init__(self) -> None:
            self.seen.append(self.x)

    return Point


def result_of(use: Use, cls: type) -> object:
    try:
        return use(cls)
    except (AttributeError, TypeError, ValueError) as error:
        return type(error)


OF_BOTH: list[Use] = [
    lambda cls: repr(cls(x=1)),
    lambda cls: cls(1, 3).y,
    lambda cls: cls(),
    lambda cls: cls(x=1, z=3),
    lambda cls: (cls(x=1) == cls(x=1), cls(x=1) != cls(x=1), cls(x=1) == cls(x=2), cls(x=1) == (1, 2)),
    lambda cls: len({cls(x=1), cls(x=1), cls(x=2)}),
    lambda cls: setattr(cls(x=1), "x", 5),
    lambda cls: delattr(cls(x=1), "x"),
    lambda cls: hasattr(cls(x=1), "__dict__"),
    lambda cls: repr([copy.copy(cls(x=1)), copy.deepcopy(cls(x=1))]),
    lambda cls: (cls.__match_args__, get_type_hints(cls), [*inspect.signature(cls).parameters]),
    lambda cls: type("Child", (cls,), {})(x=1).y,
]
OF_TUPLES: list[Use] = [
    lambda cls: cls._make([1, 3]).total,
    lambda cls: tuple.__new__(cls, (1, 3)).y,
    lambda cls: (cls(1)._replace(y=5), cls(1)._asdict(), type(cls(1)._replace()) is cls),
    lambda cls: (cls._fields, cls._field_defaults, cls[int](1)),
]
OF_DATACLASSES: list[Use] = [
    lambda cls: dataclasses.asdict(dataclasses.replace(cls(x=1), y=5)),
    lambda cls: cls(x=1).seen is cls(x=1).seen,
]


def test_a_named_tuple_behaves_as_that_of_typing() -> None:
    for number, use in enumerate(OF_BOTH + OF_TUPLES):
        ours, theirs = (result_of(use, declare_tuple(module.NamedTuple)) for module in (deferred, typing))
        assert ours == theirs, number


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize(("frozen", "slots", "eq", "kw_only"), [*product([True, False], repeat=4)])
def test_a_dataclass_behaves_as_that_of_dataclasses(frozen: bool, slots: bool, eq: bool, kw_only: bool) -> None:
    options = {"frozen": frozen, "slots": slots, "eq": eq, "kw_only": kw_only}
    for number, use in enumerate(OF_BOTH + OF_DATACLASSES):
        ours, theirs = (
            result_of(use, declare_dataclass(module.dataclass, **options)) for module in (deferred, dataclasses)
        )
        assert ours == theirs, number


def test_a_class_keeps_the_methods_that_it_defines() -> None:
    @deferred.dataclass(frozen=True)
    class Secret:
        text: str

        def __repr__(self) -> str:
            return "hidden"

        @cached_property
        def length(self) -> int:
            return len(self.text)

    assert Secret("abc") == Secret("abc")
    assert (repr(Secret("abc")), Secret("abc").length) == ("hidden", 3)


def test_a_used_named_tuple_has_the_attributes_of_the_standard_library() -> None:
    """So it is as fast."""
    ours, theirs = map(declare_tuple, (deferred.NamedTuple, typing.NamedTuple))
    ours(1)
    for name in "x", "y", "__new__", "_make", "_replace":
        assert type(vars(ours)[name]) is type(vars(theirs)[name]), name


def test_a_default_before_a_field_without_one_is_refused() -> None:
    with pytest.raises(AssertionError, match="defaults must come last"):

        class Point(deferred.NamedTuple):
            x: int = 1
            y: int


@pytest.mark.extended
def test_every_class_of_a_node_can_get_its_methods() -> None:
    """The standard library finds a fault in a declaration only then."""
    import_module("raftdoc.server.server")
    import_module("raftdoc.server.late_imports").import_now()
    modules = [module for name, module in [*sys.modules.items()] if name.startswith("raftdoc.")]
    classes = {each for module in modules for each in vars(module).values() if isinstance(each, type)}
    for cls in classes:
        for name in "__new__", "__init__", "__repr__":
            assert callable(getattr(cls, name)), cls
        assert not any(isinstance(each, deferred._Deferred) for each in vars(cls).values()), cls
