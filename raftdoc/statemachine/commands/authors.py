"""The author of a command, which a database with history stores with each change.

A database needs authors only if it keeps history or holds the changes of migrations, and a node may not know yet that
it does. So apply rejects a command without an author as UNATTRIBUTED, and the router resends it with one: see
`routing.authors`.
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
    """True if the write is a transaction only for internal reasons. History then treats each change as one write."""
    is_held: bool = False
    """True if the write belongs to a migration or its undo, and is retained for that: see `changes.hold`."""


EXPIRY_AUTHOR: Final = Author(is_expiry=True)


def wrap_with_author(
    command: bytes, user: str, label: str, *, is_per_document: bool = False, is_held: bool = False
) -> bytes:
    """Wrap a command with its author. Outcome: that of the inner command."""
    level = max(command[LEVEL_OFFSET], Feature.HISTORY)
    author = Author(user, label, False, is_per_document, is_held) if is_per_document or is_held else (user, label)
    encoded: bytes = msgpack.packb((Op.AUTHORED.number, level, request_of(command), author, command))
    return encoded
