"""The HTTP server: it accepts connections, and drains them when the node stops."""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import time
from collections.abc import Callable
from typing import Final

from raftdoc.api.connection import Connection
from raftdoc.api.dispatcher import Dispatcher
from raftdoc.api.http_metrics import HttpMetrics
from raftdoc.api.openapi import describe_api
from raftdoc.api.protocol.outbox import Outbox
from raftdoc.api.protocol.parsing import CallBodyParser
from raftdoc.api.protocol.responses import ResponseHeadCache
from raftdoc.api.routes.dependencies import RouteDependencies
from raftdoc.api.routes.generated_ids import IdGenerator
from raftdoc.api.routes.table import Routes
from raftdoc.api.settings import HttpSettings
from raftdoc.auth.audit import AuditLog
from raftdoc.database.database import Database
from raftdoc.errors import RaftdocError, TlsRequired
from raftdoc.limits import HTTP_FIRST_REQUEST_S
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ClientListener, ClientTls
from raftdoc.transport.pause_detector import LONG_PAUSE_DETAIL, PauseDetector

__all__ = ["HttpServer", "HttpSettings"]

log = logging.getLogger("raftdoc.api")

READY_POLL_S: Final = 0.25
"""Well below the election timeout, which a node needs to notice that it is cut off."""
BIND_RETRY_S: Final = 10.0
IDLE_CHECKS_MAX: Final = 5
"""The number of consecutive idle checks after which a connection is closed."""


class HttpServer:
    def __init__(
        self,
        database: Database,
        settings: HttpSettings,
        metrics: Registry,
        on_fatal: Callable[[BaseException], None],
        tls: ClientTls | None = None,
    ) -> None:
        self._settings = settings
        self._traffic = database.traffic
        self._authenticator = database.access
        self._metrics = HttpMetrics(metrics)
        written = database.components.node.metrics.documents_written
        self._metrics.register_plots(database.diagnostics.history, lambda: written.value)
        self._parser = CallBodyParser(database.now_ns)
        self.audit = None if settings.audit_file is None else AuditLog(settings.audit_file, settings.audit)
        """The audit log. It is shared with the node's other servers, which are closed before this one."""
        routes = Routes(
            RouteDependencies(
                database=database,
                settings=settings,
                parser=self._parser,
                ids=IdGenerator(),
                audit=self.audit,
                registry=metrics,
                count_read_lines=self._metrics.count_read_lines,
                serve=lambda *request: self.dispatcher.serve(*request),  # noqa: PLW0108  # it is created below
                describe_api=describe_api,
            )
        )
        self._feeds = routes.feeds
        self.dispatcher: Dispatcher = Dispatcher(
            database,
            handlers=routes.handlers,
            settings=settings,
            metrics=self._metrics,
            on_fatal=on_fatal,
            id_prefix=secrets.token_hex(4),
            audit=self.audit,
        )
        database.diagnostics.activity.doors.append(self.dispatcher.in_flight)
        self.heads = ResponseHeadCache(database.node)
        loop = asyncio.get_running_loop()
        self.outbox = Outbox(loop)
        self.linger_s = settings.linger_s_max
        self.trusted_proxies = settings.trusted_proxies
        self.is_closing = False
        self.tls = tls or ClientTls()
        self.pause_detector = PauseDetector(database.now_ns, self._drop_connections_after_pause)
        self._listener = ClientListener[Connection](
            lambda refusal: Connection(self, loop, refusal),
            self.tls,
            without_tls=TlsRequired,
            connections_max=settings.connections_max,
            linger_s=settings.linger_s_max,
            failures=self._metrics.failed_handshakes,
            count_connection=database.admission.count_connection,
        )
        self._metrics.connections.read = lambda: self.connection_count
        self._timers: list[asyncio.TimerHandle] = []

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The listening sockets; empty before `start` and after `close`."""
        return self._listener.sockets

    @property
    def port(self) -> int:
        """The port that the server listens on. This is the actual port, even if port 0 was requested."""
        return self._listener.port

    @property
    def connection_count(self) -> int:
        return len(self._listener.connections)

    async def start(self, host: str, port: int) -> None:
        """Start listening. Port 0 selects any free port.

        Raises:
            OSError: the address is not available.
        """
        assert not self.sockets, "started twice"
        loop = asyncio.get_running_loop()
        self.heads.set_time(int(time.time()))
        self.pause_detector.start()
        await self._listener.open(host, port)
        self._refresh_date_header(loop)
        self._close_idle(loop)

    async def listen_on_shared_port(self, host: str, port: int) -> None:
        """Also listen on a port that is shared with the other processes of this node.

        Raises:
            OSError: the address is not available.
        """
        await self._listener.open(host, port, is_shared=True)

    async def listen_while_ready(self, host: str, port: int, is_ready: Callable[[], bool], *, is_shared: bool) -> None:
        """Also listen on a port, but only while the node is ready. Runs until cancelled.

        A proxy without health checks then skips this node, before it has sent any part of a request.

        Raises:
            OSError: the address is not available the first time. Later failures must not stop a node that serves.
        """
        opened: list[socket.socket] = []
        while True:
            while not is_ready():  # noqa: ASYNC110  # no one event tells
                await asyncio.sleep(READY_POLL_S)
            try:
                opened = await self._listener.open(host, port, is_shared=is_shared)
            except OSError as error:
                if not opened:
                    raise
                log.error("cannot listen on ready_port port=%d reason=%s", port, error)
                await asyncio.sleep(BIND_RETRY_S)
                continue
            try:
                while is_ready():  # noqa: ASYNC110  # no one event tells
                    await asyncio.sleep(READY_POLL_S)
            finally:
                self._listener.stop_listening(opened)

    async def drain(self, drain_s: float) -> None:
        """Stop accepting, let in-flight requests finish for up to `drain_s`, and then close every connection."""
        self.is_closing = True
        self._feeds.end_streams()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + drain_s
        await self._listener.close(min(drain_s / 2, HTTP_FIRST_REQUEST_S))
        await self._listener.end_connections(max(0, deadline_s - loop.time()), self.dispatcher.cancel)

    async def close(self, drain_s: float = 10.0) -> None:
        """Drain the server, and then stop the timers, the parser and the audit log."""
        await self.drain(drain_s)
        for timer in self._timers:
            timer.cancel()
        self.pause_detector.close()
        await self.dispatcher.close()
        if self.audit is not None:
            await self.audit.close()
        self._parser.close()

    def _drop_connections_after_pause(self) -> None:
        self._listener.drop_pending()
        for connection in list(self._listener.connections):
            self.on_connection_refused(connection.address, LONG_PAUSE_DETAIL)
            connection.close_if_process_paused()

    # Callbacks for connections ----------------------------------------------------------------------

    def on_connection_opened(self, connection: Connection) -> RaftdocError | None:
        refusal = self._listener.on_opened(connection, has_users=not self._authenticator.is_open)
        self._metrics.refused_connections.value += refusal is not None
        return refusal

    def on_login(self, connection: Connection, user: str) -> None:
        self._listener.on_login(connection, user)

    def on_connection_lost(self, connection: Connection) -> None:
        self._listener.on_lost(connection)
        self._traffic.remove_connection(connection)

    def on_connection_refused(self, address: str, reason: str) -> None:
        self._listener.note(address, reason)

    # Timers -----------------------------------------------------------------------------------------

    def _refresh_date_header(self, loop: asyncio.AbstractEventLoop) -> None:
        now_s = time.time()
        self.heads.set_time(int(now_s))
        self._schedule_timer(loop, 1.0 - now_s % 1.0 + 0.001, self._refresh_date_header)

    def _close_idle(self, loop: asyncio.AbstractEventLoop) -> None:
        for connection in list(self._listener.connections):
            connection.check_idle(IDLE_CHECKS_MAX)
        self._schedule_timer(loop, self._settings.idle_s_max / IDLE_CHECKS_MAX, self._close_idle)

    def _schedule_timer(
        self, loop: asyncio.AbstractEventLoop, delay_s: float, act: Callable[[asyncio.AbstractEventLoop], None]
    ) -> None:
        self._timers = [timer for timer in self._timers if timer.when() > loop.time()]
        self._timers.append(loop.call_later(delay_s, act, loop))
