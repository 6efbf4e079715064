"""A thin wrapper around the real `Database` that lets a test record, stall or fail its calls."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from raftdoc.database.database import Database
from raftdoc.routing.requests import Request, RequestReport

OBSERVED = frozenset(
    {
        *("get_document", "put_document", "create_document", "create_documents", "delete_document", "patch_document"),
        *("change_documents", "write_bulk", "commit_transaction", "run_query", "follow_feed"),
        *("list_databases", "database_info", "drop_database", "list_collections", "collection_info", "add_member"),
    }
)
"""The methods that are recorded, and that `failures` and `gate` apply to."""


class ObservedDatabase:
    """Proxy for the database `real`. A test can override an attribute, such as `level`, by setting it here."""

    def __init__(self, real: Database) -> None:
        self.real = real
        self.requests: list[Request] = []
        """The requests that were forwarded to the real database."""
        self.failures: list[BaseException | None] = []
        """Failures to inject. Each call pops the first item and raises it, or proceeds normally if it is None."""
        self.gate: asyncio.Event | None = None
        """If not None, calls block until this event is set. `get_document` blocks only if `is_slow` is true."""
        self.waiting_count = 0
        self.is_slow = False
        """Whether `get_document` returns an awaitable, as it does without a lease."""
        self.ahead_ns = 0
        """How far the HTTP server's clock is ahead of the node's clock."""

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.real, name)
        return partial(self._call, name, member) if name in OBSERVED else member

    def query_fast_path(self, request: Request, *arguments: Any, **options: Any) -> Any:
        """Skip the fast path if the test has set a gate or failures, or has overridden `run_query`."""
        if self.gate is not None or self.failures or "run_query" in vars(self):
            return None
        answer = self.real.query_fast_path(request, *arguments, **options)
        if answer is not None:
            self.requests.append(request)
        return answer

    def now_ns(self) -> int:
        return self.real.now_ns() + self.ahead_ns

    def request(self) -> Request:
        """Return a `Request` for calling the database directly, without HTTP."""
        return Request(self.now_ns() + 60_000_000_000, RequestReport())

    def transform_results(self, name: str, change: Callable[[Request, Any], Any]) -> None:
        """Pass each result of a method through `change`, to simulate states that a single node never reaches."""
        method = getattr(self, name)

        async def wrapper(request: Request, *arguments: Any, **options: Any) -> Any:
            return change(request, await _maybe_await(method(request, *arguments, **options)))

        setattr(self, name, wrapper)

    def _call(self, name: str, method: Callable[..., Any], request: Request, *arguments: Any, **options: Any) -> Any:
        def forward() -> Any:
            if self.failures and (failure := self.failures.pop(0)) is not None:
                raise failure
            self.requests.append(request)
            return method(request, *arguments, **options)

        return forward() if name == "get_document" and not self.is_slow else self._call_after_gate(forward)

    async def _call_after_gate(self, pass_on: Callable[[], Any]) -> Any:
        if self.gate is not None:
            self.waiting_count += 1
            await self.gate.wait()
            self.waiting_count -= 1
        return await _maybe_await(pass_on())


async def _maybe_await(returned: Any) -> Any:
    return await returned if inspect.isawaitable(returned) else returned
