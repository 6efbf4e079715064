"""Decides whether and when an endless stream is opened again."""

from __future__ import annotations

import asyncio
import logging
import math
from random import Random
from typing import Final

from raftdoc.client.backoff import can_retry, retry_delay_s
from raftdoc.client.errors import DeadlineExceeded, Lost, RaftdocError

log = logging.getLogger("raftdoc.client")

OUTAGE_WARNING_S: Final = 30.0
"""A stream that has failed for this long logs a warning. A failover takes far less."""


class Reconnection:
    def __init__(self, name: str, timeout_s: float) -> None:
        self._name = name
        self._now_s = asyncio.get_running_loop().time
        self._deadline_s = self._now_s() + timeout_s
        self._random = Random()
        self._attempt = 0
        self._has_started = False
        self._warning_due_s: float | None = None
        """When to log the outage warning, or None if no stream has failed since the last line arrived."""

    def on_line(self) -> None:
        self._attempt, self._has_started, self._warning_due_s = 0, True, None

    async def wait(self, error: RaftdocError | None) -> None:
        """Back off after a stream has ended, or raise its error if another attempt cannot help."""
        if error is None:
            # The stream ended cleanly, so the node is shutting down. Resume on another node.
            backoff_s = 0.0 if self._attempt == 0 else 0.1
        else:
            # Before the first line, a stream fails like any other read, because the caller has no position to resume
            # from. A lost stream is then retried only until the call's deadline.
            may_go_on = self._has_started or (isinstance(error, Lost) and self._now_s() < self._deadline_s)
            if not may_go_on or not (
                isinstance(error, DeadlineExceeded) or can_retry(error, is_safe=True, is_alone=False)
            ):
                raise error
            self._warn_of_outage(error)
            backoff_s = max(retry_delay_s(self._attempt, error, self._random), error.retry_after_s)
        self._attempt += 1
        await asyncio.sleep(backoff_s)

    def _warn_of_outage(self, error: RaftdocError) -> None:
        """Log a long outage once, because to the caller it looks like a period without changes."""
        if self._warning_due_s is None:
            self._warning_due_s = self._now_s() + OUTAGE_WARNING_S
        if self._now_s() >= self._warning_due_s:
            log.warning("%s cannot continue, and keeps trying: %s", self._name, error)
            self._warning_due_s = math.inf
