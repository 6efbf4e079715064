"""Exceptions that abort a command from deep inside its handler. They carry the command's outcome."""

from __future__ import annotations

from typing import Final

from raftdoc.levels import Feature
from raftdoc.statemachine.outcome import Outcome

LOCKED: Final = "locked"
"""The outcome code for a command that ran into a lock, or into the entry's work budget. The router sends it again."""


class RetryableConflict(Exception):
    """Raised when a command has lost a race. Nothing was changed, and its proposer retries.

    The outcome is not recorded under the idempotency key, because the request is not decided yet.
    """

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(outcome.code)
        self.outcome = outcome


def reject_for_now(outcome: Outcome, level: int) -> Outcome:
    """Reject a change of access or members without using up its idempotency key, so that a retry can succeed."""
    if level >= Feature.ADMIN_KEYS:
        raise RetryableConflict(outcome)
    return outcome


class CommandRejected(Exception):
    """Rejects a command before it has changed anything. Never propagates out of the state machine."""

    def __init__(self, outcome: Outcome, holder: bytes | None = None) -> None:
        super().__init__(outcome.code)
        self.outcome = outcome
        self.holder = holder
        """The id key of the document that already has the key in a unique index."""
