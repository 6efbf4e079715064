"""How code deep inside a command refuses it: the handler has changed nothing, and the exception has its answer."""

from __future__ import annotations

from typing import Final

from raftdoc.statemachine.outcome import Outcome

LOCKED: Final = "locked"
"""The code for a command that met a lock, or a full entry. The router sends it again."""


class Undecided(Exception):
    """Raised when a command has lost a race. Nothing was changed, and its proposer tries again.

    The outcome is not remembered under its key, because the request is not decided yet.
    """

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(outcome.code)
        self.outcome = outcome


class Refused(Exception):
    """Raised while a command is applied, before it has changed anything. It never leaves the machine."""

    def __init__(self, outcome: Outcome, holder: bytes | None = None) -> None:
        super().__init__(outcome.code)
        self.outcome = outcome
        self.holder = holder
        """The id key of the document that already has a key of a unique index."""
