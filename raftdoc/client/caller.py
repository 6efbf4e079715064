"""The client interface that databases and collections use. It decouples their modules from the client's."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol

from raftdoc.client.call import Response
from raftdoc.client.collection_schemas import CheckedSchemas
from raftdoc.client.connection import ResponseHead
from raftdoc.client.generated_ids import IdempotencyKeyGenerator
from raftdoc.client.options import CallOptions


class RequestSender(Protocol):
    keys: IdempotencyKeyGenerator
    """Generates idempotency keys for writes that need to know their key before they are sent."""
    schemas: CheckedSchemas
    starting_watches: dict[asyncio.Future[Any], str]
    """The database of each watch that has no position yet. Its writes wait, so that the watch reports them."""

    def identify_cluster(self) -> frozenset[str]:
        """Return ids that overlap with another sender's if both talk to one cluster. Empty before the first call."""
        ...

    async def call(
        self, method: str, path: str, options: CallOptions, *, is_write: bool = False, **details: Any
    ) -> Response:
        """Send a request and return its response. `details` are passed to `make_call`."""
        ...

    def stream(
        self,
        method: str,
        path: str,
        options: CallOptions,
        *,
        silence_s: float | None = None,
        on_head: Callable[[ResponseHead], None] | None = None,
        **details: Any,
    ) -> AsyncIterator[bytes]:
        """Send a request and yield the body of its response as it arrives."""
        ...
