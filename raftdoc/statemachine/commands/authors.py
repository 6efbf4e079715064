"""The author of a command, which a database with history stores with each change.

A database needs authors only if it keeps history or retains the changes of migrations. The node that sends a command
may not know yet that the database needs them. So in such a database, apply rejects a command without an author as
UNATTRIBUTED, and the router resends the command with its author: see `routing.authors`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgpack

from raftdoc.levels import Feature
from raftdoc.statemachine.commands.inspection import request_of
from raftdoc.statemachine.commands.ops import LEVEL_OFFSET, Op

UNATTRIBUTED: Final = "unattributed"


class Author(NamedTuple):
    user: str = ""
    """The user's name. Empty in a cluster without users, and for the cluster's own work."""
    label: str = ""
    """A free-form string that the caller has chosen."""
    is_expiry: bool = False
    is_per_document: bool = False
    """True if the write runs as a transaction although the caller did not ask for atomicity.

    History then shows each document's change as a separate write.
    """
    is_held: bool = False
    """True if the write belongs to a migration or its undo, so its changes must be retained: see `changes.hold`."""


EXPIRY_AUTHOR: Final = Author(is_expiry=True)


def wrap_with_author(
    command: bytes, user: str, label: str, *, is_per_document: bool = False, is_held: bool = False
) -> bytes:
    """Wrap a command with its author. Outcome: that of the inner command."""
    level = max(command[LEVEL_OFFSET], Feature.HISTORY)
    author = Author(user, label, False, is_per_document, is_held) if is_per_document or is_held else (user, label)
    encoded: bytes = msgpack.packb((Op.AUTHORED.number, level, request_of(command), author, command))
    return encoded
