"""A result is the same whether it is available immediately or has to be awaited."""

from __future__ import annotations

import asyncio
from operator import sub

import pytest

from raftdoc.routing.fast_path import DeferredResult, map_result, maybe_await, start_eagerly
from raftdoc.transport.tasks import ensure_task


async def divide_after_yields(yield_count: int, value: int) -> int:
    for _ in range(yield_count):
        await asyncio.sleep(0)
    return 10 // value


async def test_result_that_needs_no_wait_is_returned_without_an_awaitable() -> None:
    assert map_result(start_eagerly(divide_after_yields(0, 5)), sub, 9) == 7


@pytest.mark.parametrize("yield_count", [0, 1, 3])
async def test_result_and_error_do_not_depend_on_the_number_of_suspensions(yield_count: int) -> None:
    assert await maybe_await(map_result(start_eagerly(divide_after_yields(yield_count, 5)), sub, 9)) == 7
    with pytest.raises(ZeroDivisionError):
        await maybe_await(map_result(start_eagerly(divide_after_yields(yield_count, 0)), sub, 9))


async def test_continuation_of_a_future_exposes_the_future_to_a_callback() -> None:
    future = asyncio.get_running_loop().create_future()
    later = map_result(future, sub, 9)
    assert isinstance(later, DeferredResult)
    assert (later.awaitable, later.finish(2)) == (future, 7)


async def describe_outcome(future: asyncio.Future[int]) -> str:
    try:
        return f"got {await future}"
    except (asyncio.CancelledError, KeyError) as error:
        await asyncio.sleep(0)
        return type(error).__name__


@pytest.mark.parametrize("turn_count", [0, 2])
async def test_coroutine_that_waits_for_a_future_gets_its_result_or_error(turn_count: int) -> None:
    futures: list[asyncio.Future[int]] = [asyncio.Future() for _ in range(3)]
    started = [start_eagerly(describe_outcome(future)) for future in (*futures, futures[0])]
    outcomes = asyncio.gather(*map(maybe_await, started))
    await divide_after_yields(turn_count, 1)
    futures[0].set_result(1)
    futures[1].set_exception(KeyError())
    futures[2].cancel()
    assert await outcomes == ["got 1", "KeyError", "CancelledError", "got 1"]


async def test_cancelling_the_task_cancels_the_future_that_an_eager_coroutine_waits_for() -> None:
    future: asyncio.Future[int] = asyncio.Future()
    task = asyncio.ensure_future(maybe_await(start_eagerly(describe_outcome(future))))
    await asyncio.sleep(0)
    task.cancel()
    assert (await task, future.cancelled()) == ("CancelledError", True)


async def test_coroutine_that_starts_outside_a_task_can_use_a_timeout_after_ensure_task() -> None:
    async def wait_forever() -> None:
        await ensure_task()
        async with asyncio.timeout(0):
            await asyncio.Future()

    started: asyncio.Future[object] = asyncio.Future()
    asyncio.get_running_loop().call_soon(lambda: started.set_result(start_eagerly(wait_forever())))
    with pytest.raises(TimeoutError):
        await maybe_await(await started)
