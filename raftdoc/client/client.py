"""`AsyncClient`, the entry point of the library: it owns the connections, and sends all requests.

async with AsyncClient(["http://127.0.0.1:8101", "http://127.0.0.1:8102"]) as client:
    orders = client.database("shop").collection("orders")
    await orders.put("42", {"item": "ink", "qty": 3})
"""

from __future__ import annotations

import asyncio
import os
import warnings
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from os import PathLike
from random import Random
from typing import TYPE_CHECKING, Any

from raftdoc.client.backoff import RetryBudget
from raftdoc.client.batches import BatchedCall, BatchQueue, BatchQueues
from raftdoc.client.call import (
    Call,
    Response,
    compress_call,
    make_call,
)
from raftdoc.client.cluster_methods import AsyncClientView, AsyncClusterMethods, database_info
from raftdoc.client.collection_schemas import CheckedSchemas
from raftdoc.client.connection import ResponseHead
from raftdoc.client.credentials import build_credentials
from raftdoc.client.errors import AccessDenied, InvalidUse
from raftdoc.client.generated_ids import IdempotencyKeyGenerator
from raftdoc.client.nodes import Balancer, parse_node, parse_nodes
from raftdoc.client.options import CallOptions, ClientOptions
from raftdoc.client.retry import Retrier
from raftdoc.client.topology import Topology
from raftdoc.client.tracing import start_span
from raftdoc.client.transaction_run import find_turn_calls

if TYPE_CHECKING:
    from raftdoc.client.otel import CallSpan

__all__ = ["AsyncClient", "AsyncClientView", "AsyncClusterMethods", "database_info"]


class AsyncClient(AsyncClusterMethods):
    """A client of one cluster, for one event loop. Close it with `aclose`, or use `async with`.

    The client discovers the leaders and retries requests when that is safe. A forked process may use the same client
    from its own event loop.
    """

    _topology: Topology | None = None
    """A class-level default, because `__del__` also runs if the call to `__init__` failed with invalid arguments."""

    def __init__(
        self,
        urls: Sequence[str],
        options: ClientOptions | None = None,
        call_options: CallOptions | None = None,
        *,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        tls_ca: str | PathLike[str] | None = None,
        tls_cert: str | PathLike[str] | None = None,
        tls_key: str | PathLike[str] | None = None,
        typed: bool = False,
        read_only: bool = False,
        region: str | None = None,
        **changes: Any,
    ) -> None:
        """Create a client, without any I/O. `urls` name some of the nodes; the client discovers the others.

        A cluster that has users requires either a user and password, or a token. For https addresses, `tls_ca` is the
        file with the nodes' CA, and `tls_cert` and `tls_key` are the client's own certificate. For `read_only` and
        `region`, see `ClientOptions`. Other keyword arguments are those of `CallOptions`, such as `timeout_s=60` or
        `typed=True`, and override `call_options`.

        Raises:
            InvalidUse: there is no address, or one is not valid; or the credentials or an option are not valid.
        """
        self._is_closed = False
        self._nodes = parse_nodes(urls)
        self._client_options = options or ClientOptions()
        if credentials := build_credentials(user, password, token):
            self._client_options = replace(self._client_options, credentials=credentials)
        if read_only:
            self._client_options = replace(self._client_options, read_only=read_only)
        if region is not None:
            self._client_options = replace(self._client_options, region=region)
        files: dict[str, Any] = {"tls_ca": tls_ca, "tls_cert": tls_cert, "tls_key": tls_key}
        if given := {name: file for name, file in files.items() if file is not None}:
            self._client_options = replace(self._client_options, **given)
        self._options = (call_options or CallOptions()).changed({**changes, "typed": typed} if typed else changes)
        self.schemas = CheckedSchemas()
        self.keys = IdempotencyKeyGenerator()
        self.starting_watches: dict[asyncio.Future[Any], str] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the connections of the client belong to."""
        self._retrier: Retrier | None = None
        self._lanes: BatchQueues | None = None
        self._process = os.getpid()
        self._left_alone: list[object] = []
        """Objects inherited from the parent in a fork. They are kept alive, because closing them would break the
        parent.
        """

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close all connections. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._topology is not None and self._process == os.getpid():
            await self._topology.close()

    def __del__(self) -> None:
        if self._topology is not None and not self._is_closed and self._process == os.getpid():
            message = f"{self!r} was never closed: use `with` or `close`, or in asyncio `async with` or `aclose`"
            warnings.warn(message, ResourceWarning, stacklevel=2, source=self)

    def __repr__(self) -> str:
        return f"AsyncClient({[node.url for node in self._nodes]})"

    def __reduce__(self) -> tuple[type[AsyncClient], tuple[object, ...]]:
        """Pickle as a new client, which opens its own connections in the other process."""
        return AsyncClient, ([node.url for node in self._nodes], self._client_options, self._options)

    @property
    def _client(self) -> AsyncClient:
        return self

    def identify_cluster(self) -> frozenset[str]:
        """See `RequestSender.identify_cluster`."""
        return frozenset() if self._topology is None else self._topology.identify_cluster()

    # Calls ----------------------------------------------------------------------------------------

    async def call(
        self,
        method: str,
        path: str,
        options: CallOptions,
        *,
        is_write: bool = False,
        line: BatchedCall | None = None,
        **details: Any,
    ) -> Response:
        """Send any request of the HTTP API and return its response; see `make_call` for the details.

        If `line` is given, it is the equivalent batch line, which lets this call be batched with concurrent calls.

        Raises:
            RaftdocError: see the exception hierarchy in `errors`.
        """
        deadline_s = (
            asyncio.get_running_loop().time() + options.timeout_s + options.extra_time_s(details.get("body", b""))
        )

        async def send_unbatched() -> Response:
            call = self._build_call(method, path, options, span, is_write=is_write, **details)
            return await retrier.run(await compress_call(call) if options.compress else call, deadline_s)

        span = start_span(method, path)
        try:
            retrier = await self._ensure_ready(deadline_s, details.get("database") if is_write else None)
            lane = None if line is None else self._get_batch_queue(details["database"], options, is_write=is_write)
            if (turn_calls := find_turn_calls()) is not None:
                details["has_turn"] = True
                async with turn_calls:
                    response = await send_unbatched()
            elif line is None or lane is None:
                response = await send_unbatched()
            else:
                if span is not None and span.parent.is_sampled:
                    line = line._replace(traceparent=span.parent.format())
                response = await lane.submit(line, send_unbatched, deadline_s, span)
        except BaseException as error:
            if span is not None:
                span.end(error)
            raise
        if span is not None:
            span.end(None)
        return response

    def _get_batch_queue(self, database: str, options: CallOptions, *, is_write: bool) -> BatchQueue | None:
        """Return the batching lane for a single-document call, or None if the call needs its own request."""
        assert self._lanes is not None
        if is_write and (self._client_options.read_only or not self._client_options.idempotency):
            return None
        return self._lanes.get_queue(database, options, is_write=is_write)

    async def stream(
        self,
        method: str,
        path: str,
        options: CallOptions,
        *,
        silence_s: float | None = None,
        is_endless: bool = False,
        on_head: Callable[[ResponseHead], None] | None = None,
        **details: Any,
    ) -> AsyncGenerator[bytes, None]:
        """Send a read and yield the body of its response as it arrives.

        With `silence_s`, the body has no deadline, but each piece must arrive within that time of the previous one.
        """
        deadline_s = (
            asyncio.get_running_loop().time() + options.timeout_s + options.extra_time_s(details.get("body", b""))
        )
        with start_span(method, path) or nullcontext() as span:
            retrier = await self._ensure_ready(deadline_s, None)
            call = self._build_call(method, path, options, span, is_write=False, **details)
            assert self._topology is not None
            async for piece in retrier.stream(
                call, deadline_s, silence_s=silence_s, is_endless=is_endless, on_head=on_head
            ):
                if self._is_closed:
                    # `aclose` does not close connections that are in use, and a stream can hold one for a long time.
                    raise InvalidUse("the client is closed")
                if is_endless and span is not None:
                    # A feed never ends, so its span covers only its start.
                    span.end(None)
                # Keep the topology fresh. A program that only watches may make no call for months, during which every
                # node it knows could be replaced.
                self._topology.refresh()
                yield piece

    def _build_call(
        self,
        method: str,
        path: str,
        options: CallOptions,
        span: CallSpan | None,
        *,
        is_write: bool,
        is_check_only: bool = False,
        keyed_body: bytes | None = None,
        **details: Any,
    ) -> Call:
        """`is_check_only` marks the commit of a transaction without writes, which a read-only client may send.

        If the write gets an idempotency key, `keyed_body` replaces its body.
        """
        if is_write and self._client_options.read_only and not is_check_only:
            detail = "this client cannot write: it has read_only=True, or its folder is not writable"
            raise AccessDenied(detail, code="access_denied")
        wants_key = options.idempotency_key is not None or self._client_options.idempotency
        if is_write and not wants_key:
            details["key"] = None
        elif is_write and "key" not in details:
            details["key"] = options.idempotency_key or self.keys.next_key()
            if keyed_body is not None:
                details["body"] = keyed_body
        call = make_call(method, path, options, is_read=not is_write, **details)
        return call if span is None else call.with_trace(span.parent.format(), (span,))

    async def _ensure_ready(self, deadline_s: float, written_database: str | None) -> Retrier:
        """Bind the client to the running event loop, wait until the topology is known, and return the `Retrier`."""
        if self._is_closed:
            raise InvalidUse("the client is closed")
        loop = asyncio.get_running_loop()
        if self._process != os.getpid():
            self._left_alone.append((self._loop, self._topology, self._retrier, self._lanes))
            self._loop, self._process = None, os.getpid()
        if self._loop is None:
            self._bind_to_loop(loop)
        if self._loop is not loop:
            raise InvalidUse("the client belongs to another event loop: make one for each")
        assert self._topology is not None
        assert self._retrier is not None
        if self._topology.is_refresh_due():
            await self._topology.ensure_discovered(deadline_s)
        if self.starting_watches:
            watches = [task for task, database in self.starting_watches.items() if database == written_database]
            # After a fork, some can be tasks of the parent's loop, which never finish here.
            if own := [task for task in watches if task.get_loop() is loop]:
                await asyncio.wait(own, timeout=deadline_s - loop.time())
        return self._retrier

    def _bind_to_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        options, random = self._client_options, Random()
        self._loop = loop
        self._topology = Topology([parse_node(node.url) for node in self._nodes], options, loop)
        balancer = Balancer(options.balance, random)
        self._retrier = Retrier(self._topology, balancer, RetryBudget(options.retry_rate_max), random)
        self._lanes = BatchQueues(self._retrier, self.keys)
