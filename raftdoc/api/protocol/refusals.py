"""Logs rejected requests, so that an operator can find a faulty client. The log is rate-limited."""

from __future__ import annotations

import logging
from typing import Final

from raftdoc.api.protocol.exchange import Call
from raftdoc.errors import RaftdocError
from raftdoc.limits import NS_PER_S

log = logging.getLogger("raftdoc.api")

LOGGED_STATUSES: Final = frozenset({400, 413, 415, 417, 431})
"""The error statuses that an operator should see, because they indicate a faulty client."""
LINES_PER_S_MAX: Final = 20
SCOPE_CHARS_MAX: Final = 200
"""The limit on the logged database and collection names, which can have any length if they are invalid."""


class RejectionLog:
    """Logs each rejected request, up to a maximum per second, and then the number of lines that were dropped."""

    def __init__(self) -> None:
        self._second = 0
        self._written = 0
        self._left_out = 0

    def log_rejection(self, call: Call, status: int, error: RaftdocError) -> None:
        """Log a rejected request. The call must already have its request id."""
        if status not in LOGGED_STATUSES:
            return
        second = call.started_ns // NS_PER_S
        if second != self._second:
            self._start_new_second(second)
        if self._written >= LINES_PER_S_MAX:
            self._left_out += 1
            return
        self._written += 1
        # Do not log the target or the error's detail, which can contain ids and values. The client has them in its
        # response.
        scope = call.parameters[: call.route.scope_length]
        log.info(
            "request refused request_id=%s status=%d code=%s method=%s operation=%s scope=%s address=%s",
            call.request_id,
            status,
            error.code,
            call.message.method,
            call.route.id,
            ".".join(scope)[:SCOPE_CHARS_MAX],
            call.address,
        )

    def _start_new_second(self, second: int) -> None:
        if self._left_out:
            log.info("more requests refused count=%d", self._left_out)
        self._second, self._written, self._left_out = second, 0, 0
