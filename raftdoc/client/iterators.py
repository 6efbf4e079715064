"""Keeps a failed iterator failing.

After an error or a cancellation, a generator only reports its end. A caller that tries again would take a part of a
cursor or a download for the whole.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Generator
from functools import partial, wraps
from inspect import isasyncgenfunction
from typing import Any, Final, TypeVar, cast

from raftdoc.client.errors import DocumentMismatch, InvalidUse

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])
_MESSAGE: Final = "an earlier read of this iterator failed or was cancelled, so it cannot continue: make the call again"


def stays_failed(function: FunctionT) -> FunctionT:
    """Decorate a generator function, so that each read after a failed one raises InvalidUse.

    The generator can yield a `DocumentMismatch`, which is raised without failing the iterator. Calling the function
    again on the same object then returns that iterator, so that a second `for` loop continues after the document.
    """
    guard = _AsyncGuard if isasyncgenfunction(function) else _Guard
    attribute = f"_interrupted_{function.__name__}"

    @wraps(function)
    def start(owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        resumed = vars(owner).pop(attribute, None)
        return resumed or guard(function(owner, *args, **kwargs), partial(setattr, owner, attribute))

    return cast("FunctionT", start)


class _Guard(Generator[Any, Any, Any]):
    def __init__(self, inner: Generator[Any, Any, Any], retain: Callable[[object], None]) -> None:
        self._inner = inner
        self._retain = retain
        self._has_failed = False

    def send(self, value: Any = None, /) -> Any:
        if self._has_failed:
            raise InvalidUse(_MESSAGE)
        try:
            item = self._inner.send(value)
        except BaseException as error:
            self._has_failed = not isinstance(error, StopIteration)
            raise
        if type(item) is DocumentMismatch:
            self._retain(self)
            raise item
        return item

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self._inner.throw(*error)


class _AsyncGuard(AsyncGenerator[Any, Any]):
    def __init__(self, inner: Any, retain: Callable[[object], None]) -> None:
        self._inner = inner
        self._retain = retain
        self._has_failed = False

    @property
    def ag_running(self) -> bool:
        return bool(self._inner.ag_running)

    async def asend(self, value: Any = None, /) -> Any:
        if self._has_failed:
            raise InvalidUse(_MESSAGE)
        try:
            item = await self._inner.asend(value)
        except BaseException as error:
            self._has_failed = not isinstance(error, StopAsyncIteration)
            raise
        if type(item) is DocumentMismatch:
            self._retain(self)
            raise item
        return item

    __anext__ = asend

    async def athrow(self, *error: Any) -> Any:
        return await self._inner.athrow(*error)

    async def aclose(self) -> None:
        await self._inner.aclose()
