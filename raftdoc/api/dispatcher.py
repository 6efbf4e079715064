"""Turns a parsed request into a response: runs the checks shared by all routes, and handles errors.

If the handler returns a response directly, it is sent in the same event loop iteration, without a task. See
`routing.fast_path`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote

from raftdoc.access.caller import Caller
from raftdoc.access.tokens import CLUSTER_TOKEN_PREFIX
from raftdoc.api.audit import RequestAudit
from raftdoc.api.call_reports import InFlightCalls, record_slow_call
from raftdoc.api.http_metrics import HttpMetrics
from raftdoc.api.operation import EVENT_STREAM, JSON, PATCH_MEDIA, Audience, BodyKind, Operation
from raftdoc.api.protocol.bodies import (
    check_length,
    defer_until_body_starts,
    discard_body,
    has_body,
    is_body_buffered,
    read_whole_body,
    take_buffered_body,
    wait_for_body_start,
    waits_for_continue,
)
from raftdoc.api.protocol.credentials import choose_challenge, is_from_script, parse_credential
from raftdoc.api.protocol.errors import problem_response
from raftdoc.api.protocol.exchange import (
    Call,
    Channel,
    Handler,
    HandlerResult,
    Reply,
    Responder,
    Response,
    Route,
    StreamedResponse,
)
from raftdoc.api.protocol.idempotency import attach_idempotency_key
from raftdoc.api.protocol.known_header import CachedHeader, RequestOptions
from raftdoc.api.protocol.names import validate_collection_name, validate_database_name
from raftdoc.api.protocol.origin_checks import PUBLIC_CORS_HEADER, OriginChecks
from raftdoc.api.protocol.refusals import RejectionLog
from raftdoc.api.protocol.representations import (
    PRETTY_PARAMETER,
    apply_long_preference,
    compress_reply,
    extract_pretty_flag,
    prettify_reply,
    should_compress,
)
from raftdoc.api.protocol.request_fields import (
    AcceptedCoding,
    accepted_coding,
    accepted_media,
    media_type,
    parse_restore_attempt,
    parse_turn_ticket,
)
from raftdoc.api.protocol.responses import format_rights_header, format_state_headers
from raftdoc.api.protocol.rights import check_rights
from raftdoc.api.protocol.sessions import ADMIN_PAGE_HEADER, apply_session_cookie
from raftdoc.api.protocol.signed_urls import SIGNATURE_PARAMETER, FileAction, verify_signature
from raftdoc.api.protocol.targets import read_query, split_target
from raftdoc.api.quotas import enforce_quotas, must_always_work
from raftdoc.api.router import Router
from raftdoc.api.settings import HttpSettings
from raftdoc.api.spans import end_after_stream, end_with_status, start_call_span
from raftdoc.auth.audit import AuditLog
from raftdoc.auth.permissions import check_may_hold
from raftdoc.database.database import Database
from raftdoc.document.document import check_text_length, input_slack_bytes
from raftdoc.errors import (
    AccessDenied,
    Cancelled,
    Fatal,
    InvalidRequest,
    LoginRequired,
    MethodNotAllowed,
    NotFound,
    OutcomeKind,
    OverBudget,
    RaftdocError,
    TooLarge,
    TooManyConnections,
    Unavailable,
    UnsupportedMediaType,
    UnsupportedVersion,
)
from raftdoc.http.bodies import NO_BODY
from raftdoc.http.bodies import BodyBuffer as Payload
from raftdoc.http.fields import HeaderFields
from raftdoc.http.requests import RequestHead
from raftdoc.http.responses import STATUSES_WITHOUT_BODY
from raftdoc.ids import CATALOG_GROUP
from raftdoc.limits import (
    ACCOUNT_BYTES_MAX,
    HTTP_HEADER_KEPT_BYTES_MAX,
    MIB,
    NS_PER_MS,
    OPTIONS_BYTES_MAX,
    QUERY_BODY_BYTES_MAX,
    REQUEST_TIMEOUT_MS_MAX,
)
from raftdoc.node.admission import Slot
from raftdoc.node.tenants import DELAYED_NS_MIN, HTTP_REQUEST_COST_NS, WRITE_COST_NS
from raftdoc.routing.cancellation import CANCELLED_MESSAGE
from raftdoc.routing.fast_path import DeferredResult, maybe_await
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.transport.pause_detector import CLIENT_GONE_DETAIL

log = logging.getLogger("raftdoc.api")

JSON_ONLY: Final = (JSON,)
HTTP_VERSIONS: Final = ("1.1", "1.0")
_BODY_HEADERS: Final = frozenset({b"accept", b"content-length", b"idempotency-key", b"transfer-encoding"})
"""The headers that are checked in a request without a body."""
_SLOW_BODY_HEADERS: Final = frozenset({b"content-encoding", b"expect"})
"""The headers that may need a response before the body arrives."""
TIMEOUT_NS_MAX: Final = REQUEST_TIMEOUT_MS_MAX * NS_PER_MS
TIMEOUT_STATUS: Final = HTTPStatus.GATEWAY_TIMEOUT.value
"""Every response is compared with this status, and looking up a member of HTTPStatus costs a call."""
IDENTITY_CODING: Final = AcceptedCoding(None, False)
STREAMED_BODIES: Final = frozenset({BodyKind.DOCUMENTS, BodyKind.LINES, BodyKind.FILE})
"""The kinds of body that the handler itself reads as they arrive."""


class Dispatcher:
    def __init__(
        self,
        database: Database,
        *,
        handlers: Sequence[tuple[Operation, Handler]],
        settings: HttpSettings,
        metrics: HttpMetrics,
        on_fatal: Callable[[BaseException], None],
        id_prefix: str,
        audit: AuditLog | None,
    ) -> None:
        """`id_prefix` is the prefix of request ids. It differs each time the node starts."""
        self._database = database
        self._node = database.node
        self._now_ns = database.now_ns
        self._begin_request = database.tenants.begin_request
        self._admission = database.admission
        self._router = Router(handlers)
        self._metrics = metrics
        self._slow = database.diagnostics.slow
        self._tracer = database.tracer
        self._on_fatal = on_fatal
        self._authenticator = database.access
        self._audit = None if audit is None else RequestAudit(audit, self._authenticator)
        self._origin_checks = OriginChecks(
            settings.http_names,
            settings.cors_origins,
            advertised_name=settings.advertised_name,
            is_exposed=settings.is_exposed,
        )
        self._timeout_ns = settings.request_timeout_ms * NS_PER_MS
        self._retention_ms = settings.idempotency_retention_ms
        self._body_bytes_max = settings.document_bytes_max
        self._body_room = input_slack_bytes(settings.document_bytes_max)
        query_bytes_max = max(QUERY_BODY_BYTES_MAX, self._body_bytes_max + self._body_room)
        self._other_bytes_max = {
            BodyKind.OBJECT: query_bytes_max,
            BodyKind.READ: max(query_bytes_max, settings.transaction_bytes_max),
            BodyKind.OPTIONS: OPTIONS_BYTES_MAX,
            BodyKind.ACCOUNT: ACCOUNT_BYTES_MAX,
            BodyKind.WRITES: settings.transaction_bytes_max,
        }
        self.in_flight = InFlightCalls()
        self.waiting = self.in_flight.calls
        self._id_prefix = id_prefix
        self._id_count = 0
        self._refusals = RejectionLog()
        self._may_be_unfinished = database.may_be_restoring
        self._prefix = settings.advertised_prefix
        self._renamed_at = database.last_rename_index
        self._traffic = database.traffic
        self._database_rates = database.traffic.database_rates

    def cancel(self) -> None:
        """Cancel every pending call. Their connections are closed without a response."""
        for future in list(self.waiting):
            future.cancel()

    async def close(self) -> None:
        """Cancel all remaining calls, even writes whose clients are gone."""
        self.cancel()
        if self.waiting:
            await asyncio.wait(self.waiting)

    # One call -------------------------------------------------------------------------------------

    def serve(
        self, message: RequestHead, payload: Payload, channel: Channel, responder: Responder | None = None
    ) -> None:
        """Respond to a request exactly once, either now or later: to `responder`, or else on its channel."""
        now_ns = self._now_ns()
        request = Request(
            now_ns + self._timeout_ns, RequestReport(), deadline_max_ns=now_ns + TIMEOUT_NS_MAX, slot=Slot()
        )
        call = Call(message, payload, channel, now_ns, request)
        if responder is not None:
            call.responder = responder
        self._advance(call, None, _return_unchanged)

    def reject_malformed(self, message: RequestHead, channel: Channel, error: RaftdocError) -> None:
        """Respond with an error to bytes that are not a valid request."""
        now_ns = self._now_ns()
        call = Call(message, NO_BODY, channel, now_ns, Request(now_ns, RequestReport()))
        self._respond(call, self._build_error_response(call, error))

    def _advance(self, call: Call, future: asyncio.Future[Any] | None, finish: Callable[[Any], Reply]) -> None:
        """Start a call, or `finish` it with the result of the future that it was waiting for."""
        try:
            result = self._validate_and_route(call) if future is None else finish(self._get_future_result(call, future))
        except Exception as error:  # noqa: BLE001  # one of the edges, see `_handle_error`
            result = self._handle_error(call, error)
        if type(result) is Response or type(result) is StreamedResponse:
            self._respond(call, result)
        else:
            self._wait_for_handler(call, result)

    def _wait_for_handler(self, call: Call, result: Awaitable[Reply]) -> None:
        awaitable, finish = (
            (result.awaitable, result.finish) if isinstance(result, DeferredResult) else (result, _return_unchanged)
        )
        future = awaitable if isinstance(awaitable, asyncio.Future) else asyncio.ensure_future(awaitable)
        self.waiting[future] = call
        future.add_done_callback(partial(self._on_handler_done, call, finish))
        if not call.route.is_change:
            # Only reads are cancelled on disconnect. Once a change has been parsed it continues, because its outcome
            # will be decided anyway.
            call.channel.cancel_on_disconnect(future)

    def _on_handler_done(self, call: Call, finish: Callable[[Any], Reply], future: asyncio.Future[Any]) -> None:
        del self.waiting[future]
        if future.cancelled():
            self._on_handler_cancelled(call)
            return
        self._advance(call, future, finish)
        if not self.waiting:
            # Flush now, because no other response can be written in this event loop iteration.
            call.channel.flush()

    def _on_handler_cancelled(self, call: Call) -> None:
        if call.request.is_cancelled:
            self._respond(call, self._build_error_response(call, Cancelled(CANCELLED_MESSAGE)))
            return
        # Either the server is stopping, so the outcome is unknown, or the client of a read has disconnected.
        self._admission.finish(call.request.slot)
        if self._audit is not None:
            self._audit.record_unknown_outcome(call)
        if call.request.span is not None:
            call.request.span.end("aborted")
        call.responder.abort()

    def _get_future_result(self, call: Call, future: asyncio.Future[Any]) -> Any:
        """Return the result of the future that a call was waiting for.

        Raises:
            LoginRequired: the call is an anonymous read, and this node has since learned that the cluster requires a
                login.
        """
        result, route = future.result(), call.route
        if not route.is_change and call.request.caller is None and route.needs is not Audience.EVERYBODY:
            self._authenticator.renew_caller(None)
        return result

    def _format_shard_key_header(self, database: str, collection: str) -> str:
        """Name a collection's shard key, so that the client can send its next request for a value to the leader."""
        key = self._database.components.placements.shard_key(database, collection)
        return "" if key is None else f"Raftdoc-Shard-Key: {quote(key)}\r\n"

    def _respond(self, call: Call, reply: Reply) -> None:
        request = call.request
        # The lines of a batch or bulk are executed while its response is streamed, so it keeps its slot until then.
        if request.slot.queue is not None and (type(reply) is Response or call.route.body is not BodyKind.LINES):
            self._admission.finish(request.slot, has_timed_out=reply.status == TIMEOUT_STATUS)
        length = reply.length if type(reply) is StreamedResponse else None
        if length is None:
            reply = self._apply_client_preferences(call, reply)
        status, fields, content = reply[:3]
        if self._prefix:
            fields = fields.replace("Location: /v1/", f"Location: {self._prefix}/v1/")
        origin = call.fields.get(b"origin")
        if origin is not None and PUBLIC_CORS_HEADER not in fields:
            fields += self._origin_checks.cors_headers(call, origin.decode("latin-1"))
        is_users_read = request.caller is not None and not call.route.is_write
        rights_index = self._authenticator.catalog_index_of_rights(request.caller) if is_users_read else 0
        state = format_state_headers(request, self._renamed_at, rights_index) + call.snapshot_header
        state += format_rights_header(request) if rights_index and call.message.method == "POST" else ""
        has_hopped = request.report.leader not in (None, self._node) and call.route.scope_length > 1
        state += self._format_shard_key_header(*call.parameters[:2]) if has_hopped else ""
        fields = f"{fields}{state}X-Request-Id: {call.request_id or self._assign_request_id(call)}\r\n"
        if self._audit is not None:
            self._audit.record_response(call, status)
        took_ns = self._now_ns() - call.started_ns
        self._metrics.record_response(call.route.id, status, took_ns)
        if took_ns >= self._slow.after_ns and not request.slot.has_only_queued:
            record_slow_call(self._slow, call, status, took_ns)
        span = call.request.span
        if span is not None and (isinstance(content, bytes) or EVENT_STREAM in call.route.media):
            # A feed never ends, so its span covers only its start.
            end_with_status(span, status)
            call.request = call.request._replace(span=None)
        if call.account is None and call.route.scope_length and status < HTTPStatus.BAD_REQUEST:
            received_bytes = call.message.header.length or len(call.body)
            call.account = self._database.tenants.count_late_request(
                call.parameters[0], call.request.caller, received_bytes
            )
        if isinstance(content, bytes):
            if (account := call.account) is not None:
                account.bytes_sent += len(content)
                # A feed waits for changes, and an upload for its client. That is no delay.
                if took_ns >= DELAYED_NS_MIN and not _is_paced_by_client(call.route):
                    account.count_if_delayed(took_ns)
            call.responder.respond(call, status, fields, content)
        else:
            self._start_stream(call, status, call.responder.stream(call, status, fields, content, length))

    def _start_stream(self, call: Call, status: int, stream: Awaitable[None]) -> None:
        task, span = asyncio.ensure_future(stream), call.request.span
        self.waiting[task] = call
        task.add_done_callback(partial(self._on_stream_done, call))
        if span is not None:
            task.add_done_callback(partial(end_after_stream, span, status))
        if not call.route.is_write:
            call.channel.cancel_on_disconnect(task)

    def _apply_client_preferences(self, call: Call, reply: Reply) -> Reply:
        """Apply the client's preferences to a response: the form of longs, pretty-printing and compression."""
        reply = apply_long_preference(call, reply)
        if call.is_pretty:
            reply = prettify_reply(reply)
        wish = call.fields.get(b"accept-encoding")
        accepted = IDENTITY_CODING if wish is None else accepted_coding(wish)
        if accepted.is_needed or should_compress(reply):
            # A feed never ends, and its compressor would cost more memory than it saves.
            is_compressible = reply.status not in STATUSES_WITHOUT_BODY and EVENT_STREAM not in call.route.media
            reply = compress_reply(reply, accepted if is_compressible else IDENTITY_CODING)
        return reply

    def _assign_request_id(self, call: Call) -> str:
        """Give a call an id that is unique on this node."""
        self._id_count += 1
        call.request_id = name = f"{self._id_prefix}-{self._id_count:x}"
        return name

    def _on_stream_done(self, call: Call, task: asyncio.Task[None]) -> None:
        del self.waiting[task]
        self._admission.finish(call.request.slot)
        if task.cancelled():
            call.responder.abort()
        elif isinstance(error := task.exception(), RaftdocError) and not isinstance(error, Fatal):
            log.warning("answer broke off request_id=%s reason=%s", call.request_id, error)
            call.responder.abort()
        elif error is not None:
            # It is too late to change the status. The client can see that the response is incomplete, because its last
            # line and its last chunk are missing.
            self._build_internal_error_response(call, error)
            call.responder.abort()

    # Checks ---------------------------------------------------------------------------------------

    def _validate_and_route(self, call: Call) -> HandlerResult:
        message, channel = call.message, call.channel
        if message.version not in HTTP_VERSIONS:
            raise UnsupportedVersion(f"this server speaks HTTP/1.1, not HTTP/{message.version}")
        if message.target == "*":
            return self._handle_unrouted_method(call, self._router.methods)
        path, query = split_target(message.target)
        if PRETTY_PARAMETER in query or self._prefix or not message.target.startswith("/"):
            path, query = self._normalize_target(call, path, query)
        known = channel.known
        if known is None or known.header is not (message.template or message.header):
            known = CachedHeader(message)
            channel.known = known if message.header.byte_count <= HTTP_HEADER_KEPT_BYTES_MAX else None
        call.fields = known.fields
        call.request_id = known.request_id
        if not known.takes_fast_path:
            if b"origin" in known.fields:
                self._origin_checks.check_origin(call, known.fields[b"origin"].decode("latin-1"))
            if ADMIN_PAGE_HEADER in known.fields:
                apply_session_cookie(call, self._authenticator.session_cookie_name)
        resource, call.parameters = self._router.find(path)
        route = resource.routes.get(message.method)
        if route is None:
            return self._handle_unrouted_method(call, resource.methods)
        call.route = route
        if self._tracer is not None:
            call.request = call.request._replace(span=start_call_span(self._tracer, call))
        if query:
            call.query = read_query(query, route.query)
        if not known.takes_fast_path:
            self._apply_request_options(
                call, known.request_options(route.id, message.method, route.fields, is_write=route.is_write)
            )
        is_signed = SIGNATURE_PARAMETER in call.query
        if is_signed or not (
            route.needs is Audience.EVERYBODY or (known.is_origin_checked and self._authenticator.is_open)
        ):
            return self._authenticate_signed_url(call) if is_signed else self._authenticate(call, known)
        return self._accept_request(call)

    def _normalize_target(self, call: Call, path: str, query: str) -> tuple[str, str]:
        """Return a target without `pretty` and the prefix. The fingerprint uses this target."""
        if PRETTY_PARAMETER in query:
            query, call.is_pretty = extract_pretty_flag(query)
        if path.startswith(f"{self._prefix}/"):
            path = path.removeprefix(self._prefix)
        call.message.target = f"{path}?{query}" if query else path
        return path, query

    def _apply_request_options(self, call: Call, terms: RequestOptions) -> None:
        if terms.timeout_ms is not None:
            deadline_ns = call.started_ns + terms.timeout_ms * NS_PER_MS
            call.request = call.request._replace(deadline_ns=deadline_ns, deadline_max_ns=deadline_ns)
        if terms.label or terms.is_held:
            call.request = call.request._replace(label=terms.label, is_held=terms.is_held)
        if terms.consistency != "linearizable" or terms.min_index:
            call.request = call.request._replace(
                consistency=terms.consistency, max_staleness_ms=terms.max_staleness_ms, min_index=terms.min_index
            )

    def _authenticate(self, call: Call, known: CachedHeader) -> HandlerResult:
        """Authenticate the caller, check its privileges, and continue with the call."""
        channel = call.channel
        admitted, proven = channel.admitted, None
        if admitted is not None and admitted[0] == call.fields.get(b"authorization"):
            caller = admitted[1]
            if self._authenticator.is_still_valid(caller, call.started_ns):
                # Store the caller in the request before the check, so that the audit log can name it if access is
                # denied.
                call.request = call.request._replace(caller=caller)
                check_rights(caller, call.route, call.parameters)
                return self._accept_request(call)
            proven = caller.identity
        else:
            # Safety: a proxy sends the requests of many clients on one connection. After a wrong guess, the right one
            # must not bypass the backoff.
            channel.admitted = None
        # The admin page is never a visitor, because it shows its login form only after a 401.
        credential = parse_credential(call.fields, channel.certificate_name)._replace(
            proven=proven, may_be_visitor=ADMIN_PAGE_HEADER not in call.fields
        )
        if self._authenticator.is_open and not credential.secret.startswith(CLUSTER_TOKEN_PREFIX):
            self._origin_checks.check(call)
            known.is_origin_checked = True
            return self._accept_request(call)
        admission = self._authenticator.authenticate(credential, call.address, call.request.deadline_ns)
        if admission is None or isinstance(admission, Caller):
            return self._authorize_and_continue(call, admission)
        return self._authenticate_later(call, admission)

    async def _authenticate_later(self, call: Call, caller: Awaitable[Caller | None]) -> Reply:
        return await maybe_await(self._authorize_and_continue(call, await caller))

    async def _authenticate_signed_url(self, call: Call) -> Reply:
        """Continue with a call as the signer of its URL. Any other credential of the request is ignored."""
        # Without the signature, a retry under an idempotency key is the same request even with a renewed URL.
        call.message.target = call.path
        action, signature = FileAction(call.route.method, *call.parameters), call.query[SIGNATURE_PARAMETER]
        terms = verify_signature(self._database.cursor_key(), action, signature, self._database.wall_ms())
        call.url_terms = terms
        try:
            caller = await self._authenticator.resolve_signer(
                terms.signer, terms.access_number, call.request.deadline_ns
            )
            result = self._authorize_and_continue(call, caller)
        except LoginRequired:
            raise AccessDenied("the signed URL was revoked: the credential that signed it is no longer valid") from None
        return await maybe_await(result)

    def _authorize_and_continue(self, call: Call, caller: Caller | None) -> HandlerResult:
        if caller is None:
            self._origin_checks.check(call)
        else:
            call.request = call.request._replace(caller=caller)
            try:
                call.channel.on_login(caller.account)
            except TooManyConnections:
                call.message.is_last = True
                if not must_always_work(call):
                    raise
            # Safety: the next request on the connection must not inherit the signer of a URL.
            # And visitors are told apart by their address, which can change with each request of a proxy.
            if call.url_terms is None and caller.identity.credential != "anonymous":
                call.channel.admitted = call.fields.get(b"authorization"), caller
            check_rights(caller, call.route, call.parameters)
        return self._accept_request(call)

    def _accept_request(self, call: Call) -> HandlerResult:
        """Check the body of a call, and run its handler."""
        route, caller = call.route, call.request.caller
        if call.channel.over_limit is not None and not must_always_work(call):
            raise OverBudget(call.channel.over_limit.detail)
        if caller is not None and caller.issuer:
            # Anyone may be able to sign up at an issuer, so its users can only shorten the default timeout.
            deadline_ns = min(call.request.deadline_ns, call.started_ns + self._timeout_ns)
            call.request = call.request._replace(deadline_ns=deadline_ns)
        database = call.parameters[0] if route.scope_length else ""
        if caller is not None and call.request.is_held:
            check_may_hold(call.request, database)
        if database in self._database_rates or (
            caller is not None
            and caller.quota is not None
            and not self._traffic.try_admit_again(call.channel, caller, call.started_ns)
        ):
            enforce_quotas(self._traffic, call, database)
        tenant = self._begin_request(database, HTTP_REQUEST_COST_NS)
        if tenant is not None:
            call.account = account = tenant.begin_user_request(caller, HTTP_REQUEST_COST_NS)
            account.requests += 1
        if self._audit is not None:
            self._audit.check_log_writable(route)
        if tenant is not None and (route.lane or tenant.backlog is not None):
            call.request.slot.departure = call.channel.departure if route.lane else None
            cost_ns = WRITE_COST_NS if route.is_write else HTTP_REQUEST_COST_NS
            # The writes that wait for a turn may fill their lane. Anyone can send a ticket, so it has a lane too.
            has_turn = route.id == "commit_transaction" and parse_turn_ticket(call.header(b"prefer"))
            if due := self._admission.admit(call.request, "commit of a turn" if has_turn else route.lane, cost_ns):
                return self._accept_request_when_due(call, route, due)
        if call.payload.is_awaiting_data:
            return self._run_pre_body_checks(call, route)
        return self._check_body_and_handle(call, route)

    async def _accept_request_when_due(self, call: Call, route: Route, due: Awaitable[None]) -> Reply:
        await due
        # Safety: the rights may have changed during the wait.
        caller = self._authenticator.renew_caller(call.request.caller)
        call.request = call.request._replace(caller=caller)
        if caller is not None:
            check_rights(caller, route, call.parameters)
        proceed = self._run_pre_body_checks if call.payload.is_awaiting_data else self._check_body_and_handle
        return await maybe_await(proceed(call, route))

    def _run_pre_body_checks(self, call: Call, route: Route) -> HandlerResult:
        """Run the checks that must come before the body is requested with 100 Continue, or rejected."""
        # Java clients and some proxies use chunked encoding for every request, even one without a body.
        is_unwanted = route.is_bodiless or (route.body not in STREAMED_BODIES and b"content-type" not in call.fields)
        if is_unwanted and call.message.header.codings:
            return self._accept_request_after(call, route, partial(wait_for_body_start, call, self._now_ns))
        if route.has_database and waits_for_continue(call):
            # Reject a missing database before the client sends its body. `bind_to_database` is called only because it
            # raises NotFound; its result is not used.
            database = validate_database_name(call.parameters[0])
            return self._accept_request_after(
                call, route, partial(self._database.bind_to_database, call.request, database)
            )
        return self._check_body_and_handle(call, route)

    async def _accept_request_after(self, call: Call, route: Route, step: Callable[[], Awaitable[object]]) -> Reply:
        await step()
        return await maybe_await(self._check_body_and_handle(call, route))

    def _check_body_and_handle(self, call: Call, route: Route) -> HandlerResult:
        if route.is_bodiless:
            if call.fields and not _BODY_HEADERS.isdisjoint(call.fields):
                self._check_no_body(call, route)
        elif route.body not in STREAMED_BODIES:
            return self._read_body_and_handle(call, route)
        elif route.body is BodyKind.FILE and not call.message.header.has_body and b"content-length" not in call.fields:
            # Safety: if the client forgot the body, the file would be overwritten with an empty one.
            raise InvalidRequest("the file is missing: send it with curl -T. An empty file needs Content-Length: 0")
        return self._run_handler(call, route)

    def _check_no_body(self, call: Call, route: Route) -> None:
        fields = call.fields
        if has_body(call):
            raise InvalidRequest(f"{call.message.method} cannot have a body here")
        if b"accept" in fields and route.media:
            accepted_media(fields, route.media)
        if b"idempotency-key" in fields:
            attach_idempotency_key(call, self._retention_ms)

    def _read_body_and_handle(self, call: Call, route: Route) -> HandlerResult:
        fields = call.fields
        if route.body is BodyKind.PATCH:
            _check_patch_media(fields)
        elif route.body is BodyKind.DOCUMENT or has_body(call):
            media_type(fields, JSON_ONLY)
        if b"accept" in fields and route.media:
            accepted_media(fields, route.media)
        limit = self._other_bytes_max.get(route.body)
        if limit is None:
            limit, room = self._body_bytes_max, self._body_room
        else:
            room = 0
        if call.payload.is_awaiting_data and _SLOW_BODY_HEADERS.isdisjoint(fields):
            # Fast path: many clients send a small body in a second packet, right after the head.
            check_length(call, limit, room)
            take: Callable[[], Any] = partial(self._take_body_and_handle, call, route, limit, room)
            return defer_until_body_starts(call, self._now_ns, take)
        return self._take_body_and_handle(call, route, limit, room)

    def _take_body_and_handle(self, call: Call, route: Route, limit: int, room: int) -> HandlerResult:
        if is_body_buffered(call):
            call.body = take_buffered_body(call, limit, room)
            return self._handle_with_body(call, route)
        check_length(call, limit, room)
        return self._receive_body_and_handle(call, route, limit, room)

    def _handle_with_body(self, call: Call, route: Route) -> HandlerResult:
        if len(call.body) >= MIB:
            call.request = call.request.extended_for_size(len(call.body))
        if route.body is BodyKind.READ and len(call.body) > (limit := self._other_bytes_max[BodyKind.OBJECT]):
            if b'"pending"' not in call.body:
                raise TooLarge("a query without pending writes", limit=limit, came=len(call.body))
        elif route.body not in self._other_bytes_max:
            check_text_length(call.body, self._body_bytes_max, "the body")
        if b"idempotency-key" in call.fields:
            attach_idempotency_key(call, self._retention_ms)
        return self._run_handler(call, route)

    def _run_handler(self, call: Call, route: Route) -> HandlerResult:
        # Go by the method, because the route does not show yet whether a pipeline writes.
        if call.message.method not in ("GET", "HEAD") and call.channel.may_be_abandoned(call):
            raise Unavailable(CLIENT_GONE_DETAIL)
        restore = call.fields.get(b"raftdoc-restore")
        if restore is not None:
            call.request = call.request._replace(attempt=parse_restore_attempt(restore, route.id))
        if not route.has_database:
            return route.handler(call)
        if b"raftdoc-collection" in call.fields:
            if call.fields[b"raftdoc-collection"] != b"existing":
                raise InvalidRequest("the only value of Raftdoc-Collection is existing")
            call.request = call.request._replace(required_collection=validate_collection_name(call.parameters[1]))
        caller, may_be_restoring = call.request.caller, restore is None and self._may_be_unfinished(call.parameters[0])
        binding = self._database.lookups.bind(call) if caller and caller.rights.has_lookups else None
        if binding is not None or may_be_restoring:
            return self._handle_later(call, route, binding, may_be_restoring)
        return route.handler(call)

    async def _handle_later(
        self, call: Call, route: Route, binding: Awaitable[None] | None, may_be_restoring: bool
    ) -> Reply:
        if binding is not None:
            await binding
        if may_be_restoring:
            await self._database.check_not_restoring(call.request, call.parameters[0])
        return await maybe_await(route.handler(call))

    async def _receive_body_and_handle(self, call: Call, route: Route, limit: int, room: int) -> Reply:
        call.body = await read_whole_body(call, limit, self._now_ns, room)
        return await maybe_await(self._handle_with_body(call, route))

    async def _discard_body_and_reject(self, call: Call, error: RaftdocError) -> Reply:
        """Respond with an error, after discarding the rest of a small body so that the connection stays usable.

        If the client is waiting for 100 Continue, or its body is large or malformed, respond immediately and close the
        connection.
        """
        # `call.fields` is empty if the header was rejected. We then cannot tell whether the client is waiting for 100
        # Continue, so don't wait for its body.
        length = call.message.header.length if call.fields else None
        if length is not None and length <= self._body_bytes_max and b"expect" not in call.fields:
            with contextlib.suppress(RaftdocError):
                await discard_body(call, self._body_bytes_max, self._now_ns)
        return self._build_error_response(call, error)

    @staticmethod
    def _handle_unrouted_method(call: Call, methods: tuple[str, ...]) -> Response:
        if call.message.method != "OPTIONS":
            raise MethodNotAllowed(call.message.method, methods)
        return Response(204, f"Allow: {', '.join(methods)}\r\n", b"")

    # Error handling -------------------------------------------------------------------------------

    def _handle_error(self, call: Call, error: Exception) -> HandlerResult:
        """Return the response for an exception of a check or a handler."""
        if isinstance(error, Fatal) or not isinstance(error, RaftdocError):
            # An unexpected error is logged, and the client gets a response without details.
            return self._build_internal_error_response(call, error)
        # Break a reference cycle: the traceback has the caller's frame, which refers to the task that has the error.
        error.__traceback__ = None
        if call.payload.is_whole:
            return self._build_error_response(call, error)
        return self._discard_body_and_reject(call, error)

    def _build_error_response(self, call: Call, error: RaftdocError) -> Response:
        if isinstance(error, NotFound) and error.what == "database":
            # Safety: report the catalog's index. Otherwise the session's next stale read could find the database again,
            # on a lagging node.
            call.request.report.indexes = tuple(
                {**dict(call.request.report.indexes), CATALOG_GROUP: self._database.catalog_index()}.items()
            )
        if call.url_terms is not None and (signer := call.request.caller) is not None:
            # Errors about rights and quotas name the caller, which the holder of a signed URL must not learn.
            error = error.copy()
            error.detail = f" {error.detail}".replace(f" {signer.quota_holder} ", " (the signer) ")[1:]
        request_id = call.request_id or self._assign_request_id(call)
        response = problem_response(
            error,
            node=self._node,
            request_id=request_id,
            challenge=choose_challenge(call.fields, is_of_page=is_from_script(call.fields)),
        )
        self._refusals.log_rejection(call, response.status, error)
        return response

    def _build_internal_error_response(self, call: Call, error: BaseException) -> Response:
        """Return a 500 response, and log the cause under the same request id.

        Only a Fatal stops the node. A bug in one request must not: the client would retry on the next node, and so stop
        all nodes.
        """
        outcome: OutcomeKind = "unknown" if call.route.is_change else "not_applied"
        detail = "an internal error; the log of this node has more under this request id"
        response = self._build_error_response(call, RaftdocError(detail, outcome=outcome))
        log.error("request failed request_id=%s operation=%s", call.request_id, call.route.id, exc_info=error)
        if isinstance(error, Fatal):
            self._on_fatal(error)
        return response


def _is_paced_by_client(route: Route) -> bool:
    return EVENT_STREAM in route.media or route.body is BodyKind.FILE


def _check_patch_media(fields: HeaderFields) -> None:
    """Check that the media type is a patch format. The error lists the supported types."""
    try:
        media_type(fields, PATCH_MEDIA)
    except UnsupportedMediaType as error:
        error.accept_patch = PATCH_MEDIA
        raise


def _return_unchanged(reply: Reply) -> Reply:
    return reply
