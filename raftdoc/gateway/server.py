"""The server for MongoDB drivers: accepts connections, runs their commands, and drains them."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import count
from random import Random
from typing import Final

from bson.errors import BSONError

from raftdoc.access.caller import is_administrator
from raftdoc.auth.audit import AuditLog
from raftdoc.database.database import Database
from raftdoc.errors import DeadlineExceeded, Fatal, InvalidRequest, OverBudget, RaftdocError, TooLarge, Unavailable
from raftdoc.gateway.connection import PRE_LOGIN_BYTES_MAX, GatewayConnection
from raftdoc.gateway.dispatcher import CommandDispatcher
from raftdoc.gateway.in_flight import InFlightCommands
from raftdoc.gateway.monitoring.spans import end_command_span
from raftdoc.gateway.protocol.compression import Compressor
from raftdoc.gateway.protocol.failures import MAX_TIME_EXPIRED, CommandRefused, build_error_response
from raftdoc.gateway.protocol.framing import (
    COMPRESSED_START,
    OPCODE_OFFSET,
    BadFrame,
    Body,
    WireMessage,
    compress_response,
    encode_response,
    parse_message,
    peek_database,
    uncompressed_size,
)
from raftdoc.gateway.request.command import CommandResult, ConnectionSession, preconvert_large_fields
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.limits import MIB, MONGO_MESSAGE_BYTES_MAX, NS_PER_S, PARSED_AT_ONCE_BYTES_MAX
from raftdoc.node.parser import InputParser
from raftdoc.node.tenants import CURRENT_TENANT, TenantLocks
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ClientListener, ClientTls
from raftdoc.transport.pause_detector import (
    CLIENT_GONE_DETAIL,
    LONG_PAUSE_DETAIL,
    PAUSE_NS_MAX,
    PAUSE_S_MAX,
    PauseDetector,
)

log = logging.getLogger("raftdoc.gateway")

IDLE_SWEEP_INTERVAL_S: Final = 20
PARSE_TIMEOUT_S: Final = 60
LARGE_MESSAGE_BYTES_MIN: Final = 1 * MIB
"""Messages of at least this size are queued, and passed to the parser one at a time.

The parser has enough capacity for one smaller message from each of a driver's 100 pooled connections.
"""
PARSE_QUEUE_BYTES_MAX: Final = 512 * MIB
"""The total size of the large messages that wait for the parser."""
TLS_REQUIRED_MESSAGE: Final = "this port speaks MongoDB's protocol with TLS only: the URI must have tls=true"


class GatewayServer:
    def __init__(
        self,
        database: Database,
        settings: GatewaySettings,
        metrics: Registry,
        random: Random,
        on_fatal: Callable[[BaseException], None],
        tls: ClientTls | None = None,
        audit: AuditLog | None = None,
    ) -> None:
        self._on_fatal = on_fatal
        self._gate = database.access
        self._parser = InputParser(database.now_ns)
        self._parser_locks = TenantLocks()
        """Serializes a tenant's large messages, so that other work waits for the parser behind at most one of them."""
        self._waiting_bytes = SharedBudget()
        self._now_ns = database.now_ns
        self._database = database
        self._pause_detector = PauseDetector(database.now_ns, self._close_connections_after_pause)
        self._dispatcher = CommandDispatcher(database, settings, self._parser, random, audit)
        self._ids = count(1)
        self._work: dict[asyncio.Future[bytes | None], GatewayConnection] = {}
        """The tasks of the running commands. A write stays here after its connection has closed."""
        self._timer: asyncio.TimerHandle | None = None
        cursors = self._dispatcher.cursors
        metrics.gauge("raftdoc_mongo_cursors", "Open cursors of MongoDB clients.", lambda: cursors.count)
        self._commands = metrics.counter("raftdoc_mongo_commands_total", "Commands of MongoDB clients answered.")
        self._listener = ClientListener[GatewayConnection](
            lambda refusal: GatewayConnection(self, next(self._ids), refusal),
            tls or ClientTls(),
            without_tls=lambda: InvalidRequest(TLS_REQUIRED_MESSAGE),
            connections_max=settings.connections_max,
            linger_s=settings.linger_s_max,
            failures=metrics.counter(
                "raftdoc_mongo_tls_failures_total", "Connections of MongoDB clients that ended without a TLS handshake."
            ),
            count_connection=database.admission.count_connection,
        )
        connections = self._listener.connections
        metrics.gauge("raftdoc_mongo_connections", "Open connections of MongoDB clients.", lambda: len(connections))
        self._usage = usage = self._dispatcher.usage
        usage.connections, usage.running = connections, self._work
        self._in_flight = InFlightCommands(
            self._work.values(), database.diagnostics.slow, usage, self._dispatcher.profiler
        )
        database.diagnostics.activity.doors.append(self._in_flight)

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The listening sockets. Empty before `start` and after `close`."""
        return self._listener.sockets

    @property
    def port(self) -> int:
        """The port that the server listens on. This is the actual port, even if port 0 was requested."""
        return self._listener.port

    async def start(self, host: str, port: int) -> None:
        """Start listening. Port 0 selects any free port.

        Raises:
            OSError: the address cannot be bound.
        """
        self._pause_detector.start()
        await self._listener.open(host, port)
        self._sweep_idle()

    async def listen_on(self, host: str, port: int, *, is_shared: bool) -> None:
        """Also listen on another port, which the other processes of this node may share. Raises like `start`."""
        await self._listener.open(host, port, is_shared=is_shared)

    async def close(self, drain_s: float = 10.0) -> None:
        """Stop accepting, wait up to drain_s for running commands, then close every connection."""
        await self._listener.close()
        await self._listener.end_connections(drain_s)
        for work in self._work:
            work.cancel()
        if self._work:
            await asyncio.wait(self._work)
        await self._dispatcher.cursors.close_all()
        if self._timer is not None:
            self._timer.cancel()
        self._pause_detector.close()
        self._parser.close()

    def _sweep_idle(self) -> None:
        self._dispatcher.transactions.evict_expired()
        self._dispatcher.cursors.close_idle()
        self._timer = asyncio.get_running_loop().call_later(IDLE_SWEEP_INTERVAL_S, self._sweep_idle)

    def _close_connections_after_pause(self) -> None:
        """Close the open connections after a process pause, so that stale queued messages are not run.

        A connection that has not been accepted yet has no queued write, because a driver first waits for the response
        to its hello.
        """
        for connection in list(self._listener.connections):
            self.on_client_refused(connection.session.address, LONG_PAUSE_DETAIL)
            connection.close()

    # Callbacks for connections ----------------------------------------------------------------------

    def on_connection_opened(self, connection: GatewayConnection) -> None:
        self._pause_detector.check_for_pause()
        self._usage.connection_count += 1
        connection.session.departure = asyncio.get_running_loop().create_future()
        connection.session.on_login = partial(self._listener.on_login, connection)
        connection.session.on_login_announced = partial(self._shed_before_login, connection)
        over_limit = self._listener.on_opened(connection, has_users=not self._gate.is_open)
        # In a cluster with users, the login decides: the client may be an administrator.
        if over_limit is not None and self._gate.is_open:
            self.on_client_refused(connection.session.address, over_limit.detail)
            connection.session.admit_guest = partial(self._admit_guest, connection)

    def _admit_guest(self, guest: GatewayConnection) -> None:
        # A driver reuses its newest connection first. So it would never get back to the idle ones in its pool.
        spare = self._listener.admit_guest(guest, lambda each: each.session.has_used_documents and not each.is_busy)
        if spare is not None:
            spare.session.admit_guest = partial(self._admit_guest, spare)

    def _shed_before_login(self, connection: GatewayConnection, user: str) -> None:
        """Close a connection instead of responding to its hello, if its user has no share left.

        A driver takes that for overload, and retries. After any failure of the login itself, it clears its whole pool.
        """
        session = connection.session
        if self._listener.explain_rejection(connection, user, is_administrator=False) is None:
            return
        # Safety: the name is not proven. Only a host from which that user is logged in may learn anything about it.
        callers = (
            each.session.caller for each in self._listener.connections if each.session.address == session.address
        )
        if caller := next((each for each in callers if each is not None and each.name == user), None):
            session.lockout = self._listener.explain_rejection(connection, user, is_administrator(caller))

    def on_connection_lost(self, connection: GatewayConnection) -> None:
        self._listener.on_lost(connection)
        session = connection.session
        session.on_login = session.on_login_announced = session.admit_guest = None  # breaks reference cycles
        self._database.traffic.remove_connection(session.id)

    def message_bytes_max(self, session: ConnectionSession) -> int:
        is_stranger = session.caller is None and not self._gate.is_open
        return PRE_LOGIN_BYTES_MAX if is_stranger else MONGO_MESSAGE_BYTES_MAX

    def on_client_refused(self, address: str, reason: str) -> None:
        self._listener.note(address, reason)

    def serve_message(self, connection: GatewayConnection, data: bytes) -> None:
        """Respond to a message. It gets a task only if its command has to wait: see `routing.fast_path`."""
        size, message, pauses = len(data), None, self._pause_detector
        try:
            if data.startswith(COMPRESSED_START, OPCODE_OFFSET):
                size = self._check_size(connection, data)
            elif size <= PARSED_AT_ONCE_BYTES_MAX:
                message = parse_message(data)
        except BadFrame as error:
            connection.close_with_error(error)
            return
        # Safety: check for a pause after parsing, because a command's deadline does not include the parsing time.
        if pauses.check_for_pause():
            connection.abort()
            return
        if message is None:
            self._start_response_task(
                connection, self._serve_large_or_compressed(connection, data, size, pauses.awake_ns)
            )
            return
        try:
            answer = self._start_command(connection, message, size, pauses.awake_ns < pauses.caught_up_ns)
        except Exception as error:  # noqa: BLE001  # Edge: a bug fails only this command, as in a task.
            self._abort_after_failure(connection, error)
            return
        if isinstance(answer, dict):
            connection.finish_message(self._encode_response(connection, message, answer))
            return
        work = self._start_response_task(connection, self._await_and_encode(connection, message, answer))
        if self._dispatcher.is_read_only(message):
            # Only reads are cancelled on disconnect. A write continues, because its outcome will be decided anyway.
            connection.work = work

    def _check_size(self, connection: GatewayConnection, data: bytes) -> int:
        """Check and return the uncompressed length of a compressed message.

        Raises:
            BadFrame: the length exceeds this client's limit.
        """
        size, most = uncompressed_size(data), self.message_bytes_max(connection.session)
        if size > most:
            raise BadFrame(f"a message of {size} bytes: before the login it must have at most {most}")
        return size

    def _start_response_task(
        self, connection: GatewayConnection, answer: Coroutine[None, None, bytes | None]
    ) -> asyncio.Future[bytes | None]:
        work = asyncio.get_running_loop().create_task(answer)
        self._work[work] = connection
        work.add_done_callback(partial(self._on_response_done, connection))
        return work

    def _start_command(
        self, connection: GatewayConnection, message: WireMessage, size: int, may_have_waited: bool
    ) -> CommandResult:
        """Return the response to a command, or an awaitable of it."""
        self._usage.received_bytes += size
        if may_have_waited and self._is_abandoned_write(connection, message):
            return build_error_response(Unavailable(CLIENT_GONE_DETAIL), message.body)
        try:
            return self._dispatcher.dispatch(message, connection.session, size)
        except Fatal:
            raise
        except RaftdocError as error:
            return build_error_response(error, message.body)

    def _is_abandoned_write(self, connection: GatewayConnection, message: WireMessage) -> bool:
        """Return whether a message is a write whose client is no longer waiting for the response."""
        if message.body.get("autocommit") is False:
            # Safety: never drop a write of a transaction, which must not commit without it. The commit detects
            # conflicts anyway.
            return False
        return message.is_answered and connection.has_client_closed and not self._dispatcher.is_read_only(message)

    async def _serve_large_or_compressed(
        self, connection: GatewayConnection, data: bytes, size: int, came_ns: int
    ) -> bytes | None:
        """Serve a compressed message, or one that is too large to parse on the event loop."""
        self._database.tenants.begin_request(self._guess_database(connection.session, data), 0)
        message = await self._parse_off_loop(data, size)
        if self._now_ns() - came_ns > PAUSE_NS_MAX:
            raise DeadlineExceeded(f"a message took more than {PAUSE_S_MAX} s to be parsed", outcome="not_applied")
        if self._dispatcher.is_read_only(message):
            connection.work = asyncio.current_task()
        answer = self._start_command(connection, message, size, self._pause_detector.may_have_waited(came_ns))
        return await self._await_and_encode(connection, message, answer)

    def _guess_database(self, session: ConnectionSession, data: bytes) -> str:
        """Return the database to charge for parsing a message, among those that the client may use."""
        name = peek_database(data)
        if name is None:
            return session.database
        is_allowed = self._gate.is_open if session.caller is None else session.caller.rights.can_see(name)
        return name if is_allowed else session.database

    async def _parse_off_loop(self, data: bytes, size: int) -> WireMessage:
        """Parse a message in the parser. Large messages take turns, because the parser can hold only two.

        An error here closes the connection, because only the parsed message shows whether the client expects a
        response.

        Raises:
            RaftdocError: the message is malformed, or too many other messages are waiting.
        """
        parse = partial(_parse_large, data)
        if size < LARGE_MESSAGE_BYTES_MIN:
            return await self._parser.run(parse, size, self._now_ns() + PARSE_TIMEOUT_S * NS_PER_S)
        tenant = CURRENT_TENANT.get()
        if not self._waiting_bytes.admits(tenant, size, PARSE_QUEUE_BYTES_MAX):
            raise OverBudget(f"more than {PARSE_QUEUE_BYTES_MAX // MIB} MiB of large messages would wait to be parsed")
        self._waiting_bytes.take(tenant, size)
        try:
            async with self._parser_locks.current():
                return await self._parser.run_without_rejecting(parse, size)
        finally:
            self._waiting_bytes.release(tenant, size)

    async def _await_and_encode(
        self, connection: GatewayConnection, message: WireMessage, answer: CommandResult
    ) -> bytes | None:
        """Wait for a response, and encode it."""
        try:
            body = (
                answer if isinstance(answer, dict) else await self._in_flight.await_response(connection.session, answer)
            )
            self._dispatcher.check_anonymous_allowed(message, connection.session)
        except Fatal:
            raise
        except RaftdocError as error:
            command = connection.session.command
            body = build_error_response(error, message.body, is_feed=command is not None and command.is_feed)
            body = self._dispatcher.redirect(message.body, body)
        encoded = self._encode_response(connection, message, body)
        if encoded is None or message.compressor is None:
            return encoded
        return await self._compress_response(encoded, message.compressor)

    async def _compress_response(self, answer: bytes, compressor: Compressor) -> bytes:
        """Compress a response for the client. Return it uncompressed if the worker thread is overloaded."""
        deadline_ns = self._now_ns() + PARSE_TIMEOUT_S * NS_PER_S
        try:
            return await self._parser.run(partial(compress_response, answer, compressor), len(answer), deadline_ns)
        except (OverBudget, DeadlineExceeded):
            return answer

    def _encode_response(self, connection: GatewayConnection, message: WireMessage, body: Body) -> bytes | None:
        self._commands.value += 1
        command, account = connection.session.command, None
        if command is not None:
            if command.request.slot.queue is not None:
                has_timed_out = body.get("code") == MAX_TIME_EXPIRED
                self._database.admission.finish(command.request.slot, has_timed_out=has_timed_out)
            account = command.account
            if account is None and body.get("ok"):
                tenants = self._database.tenants
                account = command.account = tenants.count_late_request(
                    command.database, command.request.caller, command.size
                )
        time_member = self._dispatcher.times.encode_field(command)
        self._in_flight.record_finished(connection.session, message.id, body, self._now_ns())
        if not message.is_answered:
            return None
        refusal: RaftdocError
        try:
            answer = encode_response(message, body, time_member)
            if (size := len(answer)) <= MONGO_MESSAGE_BYTES_MAX:
                self._usage.sent_bytes += size
                if account is not None:
                    account.bytes_sent += size
                return answer
            # Given an oversized message, a driver would close the connection without reporting the reason.
            refusal = TooLarge("the answer, as BSON,", limit=MONGO_MESSAGE_BYTES_MAX, came=size)
        except (BSONError, OverflowError) as error:
            # Values written over HTTP, which `distinct` can return, may not be valid BSON, such as a field name with a
            # NUL.
            refusal = CommandRefused(f"the answer cannot be written as BSON: {str(error)[:200]}")
        if body.get("ok") and not self._dispatcher.is_read_only(message):
            # Safety: a plain error would hide that the writes were applied.
            where = " in its transaction" if message.body.get("autocommit") is False else ""
            refusal.detail = f"the command has run and its changes stay{where}, but {refusal.detail}"
        self._dispatcher.cursors.close_unsent(body)
        return encode_response(message, build_error_response(refusal, message.body))

    def _on_response_done(self, connection: GatewayConnection, work: asyncio.Future[bytes | None]) -> None:
        del self._work[work]
        if work.cancelled():
            self._end_without_response(connection.session)
            connection.abort()
            return
        error = work.exception()
        if error is None:
            connection.finish_message(work.result())
        elif isinstance(error, RaftdocError) and not isinstance(error, Fatal):
            # The message could not be parsed, or not in time.
            connection.close_with_error(error)
        else:
            self._abort_after_failure(connection, error)

    def _end_without_response(self, session: ConnectionSession) -> None:
        if session.command is not None:
            self._database.admission.finish(session.command.request.slot)
        if session.span is not None:
            end_command_span(session, None)

    def _abort_after_failure(self, connection: GatewayConnection, error: BaseException) -> None:
        """Close a connection without a response, because the outcome of its command cannot be reported."""
        self._end_without_response(connection.session)
        log.error("command failed address=%s", connection.session.address, exc_info=error)
        connection.abort()
        if isinstance(error, Fatal):
            self._on_fatal(error)


def _parse_large(data: bytes) -> WireMessage:
    message = parse_message(data)
    message.converted = preconvert_large_fields(message.body)
    return message
