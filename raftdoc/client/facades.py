"""Wraps the methods of an async class as blocking methods with the same signatures."""

from __future__ import annotations

from collections.abc import (
    Awaitable,
    Callable,
    Iterable,
    Sized,
)
from functools import update_wrapper
from typing import TYPE_CHECKING, Concatenate, ParamSpec, Protocol, TypeVar

from raftdoc.client.model_types import is_model
from raftdoc.client.typed import is_frame

if TYPE_CHECKING:
    from raftdoc.client.portal import Portal

P = ParamSpec("P")
T = TypeVar("T")
ResultT = TypeVar("ResultT")
Inner = TypeVar("Inner")
Inner_co = TypeVar("Inner_co", covariant=True)


class Facade(Protocol[Inner_co]):
    """A blocking wrapper, which holds the wrapped async object and the portal that runs its methods."""

    _portal: Portal

    @property
    def _inner(self) -> Inner_co: ...


def make_blocking(method: Callable[Concatenate[Inner, P], Awaitable[T]]) -> Callable[Concatenate[Facade[Inner], P], T]:
    """Wrap an async method as a blocking method."""
    return delegate(method, lambda portal, running: portal.run(running))


def delegate(
    method: Callable[Concatenate[Inner, P], ResultT], convert: Callable[[Portal, ResultT], T]
) -> Callable[Concatenate[Facade[Inner], P], T]:
    """Return a method that calls `method` of the wrapped object. `convert` turns its result into the blocking form."""
    act: Callable[..., ResultT] = method

    def call(self: Facade[Inner], /, *args: P.args, **kwargs: P.kwargs) -> T:
        given = [_materialize(value) for value in args]
        named = {name: _materialize(kwargs[name]) for name in kwargs}
        try:
            result = act(self._inner, *given, **named)
        except TypeError as error:
            # The arguments do not fit. Python's message names the async method, which the caller did not call.
            name = f"{type(self).__name__}.{method.__name__}"
            raise TypeError(str(error).replace(method.__qualname__, name)) from None
        return convert(self._portal, result)

    return copy_name_and_doc(method, call)


def copy_name_and_doc(method: Callable[..., object], call: Callable[..., T]) -> Callable[..., T]:
    # `help` and editors follow __wrapped__ to show the real parameters instead of *args and **kwargs.
    update_wrapper(call, method, assigned=("__name__", "__doc__"), updated=())
    call.__qualname__ = method.__qualname__.removeprefix("Async")
    return call


def _materialize(value: object) -> object:
    """Read a cursor or generator argument into a list. Return any other argument unchanged.

    A lazy iterable may itself make blocking client calls, so iterating it on the loop thread would deadlock.
    """
    if not isinstance(value, Iterable) or isinstance(value, Sized) or is_model(type(value)) or is_frame(value):
        return value
    from raftdoc.client.copies import deep_copy

    return list(map(deep_copy, value))
