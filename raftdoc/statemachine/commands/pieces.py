"""Encodes the commands that bring a large command into the log in pieces: see `statemachine.pieces`."""

from __future__ import annotations

from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.commands.ops import Op


def piece(number: int, content: bytes | memoryview, command_bytes: int) -> bytes:
    """Keep the next bytes of a command of this size. Numbers count from 0. Outcome: ok."""
    return encode(Op.PIECE, None, number, content, command_bytes)


def assemble(command_bytes: int) -> bytes:
    """Do the command of this size whose pieces are kept. It must be the only command of its entry.

    Outcome: that of the command; locked, if pieces are missing.
    """
    return encode(Op.ASSEMBLE, None, command_bytes)
