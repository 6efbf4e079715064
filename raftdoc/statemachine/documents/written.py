"""Counts the documents that a command has changed, from its outcome. Apply does not use this."""

from __future__ import annotations

from raftdoc.statemachine.commands import Op, op_of
from raftdoc.statemachine.commands.ops import ONE_DOCUMENT_OPS, OP_OFFSET
from raftdoc.statemachine.outcome import OK, Outcome


def count_written_documents(command: bytes, outcome: Outcome) -> int:
    """Return how many documents a command has created, changed or deleted. A replayed command has changed none.

    The writes of a transaction across shards are all counted for the command that decides it.
    """
    if outcome.code != OK or outcome.replayed:
        return 0
    if command[OP_OFFSET] in ONE_DOCUMENT_OPS or (op := op_of(command)) in ONE_DOCUMENT_OPS:
        return 1
    data = outcome.data
    if op == Op.CREATE_MANY:
        return [result[0] for result in data].count(OK)
    if op == Op.PUT_MANY:
        return len(data)
    if op == Op.MODIFY:
        return int(outcome.created or data.get("modified", False))
    if op in (Op.WRITE_MANY, Op.TRANSACTION, Op.DECIDE, Op.DECIDE_GROUP):
        return sum([flags != 0 for _, flags, *_ in data["results"]])
    return 0
