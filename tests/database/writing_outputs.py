"""Helpers that write a pipeline's results to a database that can fail or stall."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from itertools import count
from typing import Any

import orjson
import pytest

from raftdoc.database.outputs.outputs import PipelineOutputWriter
from raftdoc.database.outputs.progress import OutputResult
from raftdoc.database.outputs.spec import split_output_stage
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS
from tests.database.world import InProcessCluster


class CommitHookDatabase:
    """Wraps a database, and calls `before` ahead of commit number `at`. With `is_done`, it also commits once before."""

    def __init__(self, database: Any, at: int, before: Callable[[], Awaitable[Any]], *, is_done: bool = False) -> None:
        self._database = database
        self._left = at
        self._before = before
        self._is_done = is_done

    def __getattr__(self, name: str) -> Any:
        return getattr(self._database, name)

    async def commit_transaction(self, *arguments: Any, **options: Any) -> Any:
        self._left -= 1
        if self._left == -1:
            if self._is_done:
                await self._database.commit_transaction(*arguments, **options)
            await self._before()
        return await self._database.commit_transaction(*arguments, **options)


class WriteHookDatabase(CommitHookDatabase):
    """Like `CommitHookDatabase`, but counts bulk writes as well as commits."""

    async def write_bulk(self, *arguments: Any, **options: Any) -> Any:
        self._left -= 1
        if self._left == -1:
            await self._before()
        return await self._database.write_bulk(*arguments, **options)


def shrink_out_steps(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Make an `$out` of more than `count` writes a large one, which writes that many documents at a time."""
    limits = "replacing.ATOMIC_STEPS_MAX", "results.BATCH_DOCUMENTS_MAX", "switching.LOGGED_PER_STEP"
    for name in limits:
        monkeypatch.setattr(f"raftdoc.database.outputs.{name}", count)
    monkeypatch.setattr("raftdoc.database.outputs.replacing.LARGE_LIMITS", LARGE_LIMITS._replace(write_count=count))


def pipeline_returning(texts: list[bytes]) -> Callable[[object], Awaitable[list[bytes]]]:
    async def pipeline(_: object) -> list[bytes]:
        return texts

    return pipeline


async def write(
    world: InProcessCluster,
    stage: dict[str, Any],
    documents: list[dict[str, Any]],
    *,
    key: str | None = None,
    store: Any = None,
    request: Request | None = None,
    numbers: Iterator[int] | None = None,
    source: str = "",
) -> OutputResult:
    outputs = PipelineOutputWriter(store or world.database("n1"))
    _, output = split_output_stage([stage], "shop", source)
    assert output is not None
    request, numbers = request or world.request(key=key), numbers or count()
    earlier = await outputs.find_earlier_result(request, output, bytes_max=MIB)
    texts = [orjson.dumps(document) for document in documents]
    return earlier or await outputs.write(
        request, output, pipeline_returning(texts), new_id=lambda _: f"new-{next(numbers)}", bytes_max=MIB
    )
