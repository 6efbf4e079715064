"""Writes HTTP requests to the audit log."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from raftdoc.api.operation import READ_WRITE, Audience
from raftdoc.api.protocol.credentials import parse_credential
from raftdoc.api.protocol.exchange import Call, Route
from raftdoc.auth.audit import AuditLog
from raftdoc.auth.authenticator import Authenticator
from raftdoc.errors import LoginRequired

LOGIN_FAILED_STATUSES: Final = (401, 429)
"""The statuses of a failed login: wrong credentials, or too many earlier failures."""


class RequestAudit:
    def __init__(self, audit: AuditLog, authenticator: Authenticator) -> None:
        self._audit = audit
        self._authenticator = authenticator

    def check_log_writable(self, route: Route) -> None:
        """Reject an operation that must be audited if the audit log cannot be written.

        Raises:
            DiskFull: the audit log cannot be written. The operation has had no effect.
        """
        if self._should_audit(route):
            self._audit.check_writable()

    def record_unknown_outcome(self, call: Call) -> None:
        """Record a change whose outcome is unknown, because this node is stopping."""
        if call.route.is_change:
            self.record_response(call, None)

    def record_response(self, call: Call, status: int | None) -> None:
        """Record a response."""
        route = call.route
        has_credential = b"authorization" in call.fields or call.channel.certificate_name
        if not self._should_audit(route) and not (status in LOGIN_FAILED_STATUSES and has_credential):
            return
        scope = call.parameters[: route.scope_length]
        is_refused = status is not None and (400 <= status < 500 or status == 507)
        note = self._audit.record_rejection if is_refused else self._audit.record
        note(
            call.request.caller,
            call.address,
            call.channel.certificate_name,
            operation=route.id,
            method=call.message.method,
            path=call.path,
            database=scope[0] if scope else None,
            collection=scope[1] if len(scope) > 1 else None,
            status=status,
            request_id=call.request_id,
            **({"tried": self._attempted_user_name(call)} if status in LOGIN_FAILED_STATUSES else {}),
            **({"to": call.to} if call.to else {}),
            **({"signed_url": True} if call.url_terms else {}),
        )

    def _attempted_user_name(self, call: Call) -> str | None:
        """Return the user name of a failed login."""
        with suppress(LoginRequired):
            return self._authenticator.existing_user_name(
                parse_credential(call.fields, call.channel.certificate_name).user
            )
        return None

    def _should_audit(self, route: Route) -> bool:
        needs = route.needs
        if (needs is Audience.SIGHTED and route.is_change) or route.id == "write_sequence":
            # Transactions, batches and sequences: their bodies say which documents they read and write.
            needs = READ_WRITE
        if not isinstance(needs, tuple):
            return route.is_change
        return self._audit.should_audit(needs, is_change=route.is_change)
