"""Checks that operations on one id are linearizable in a collection whose shard key is `tenant`.

Operations are grouped by id. An operation's value is [tenant, mark]. The mark is a number that the operation writes. If
the tenant is None, the operation's filter has only the id.

    keyed-insert   creates the document with one mark, unless it exists; returns whether it did
    keyed-append   adds a mark to the document; returns whether it matched
    keyed-move     adds a mark, and sets a new tenant that is computed from the mark
    keyed-delete   deletes the document; returns whether it matched
    keyed-read     returns [tenant, marks] of every match
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any, Final, NamedTuple

from raftdoc.simulation.checkers.linearizability import SearchLimits, check_linearizability
from raftdoc.simulation.checkers.models import ILLEGAL, Call, SequentialModel, State, freeze
from raftdoc.simulation.checkers.verdict import CheckReport
from raftdoc.simulation.history import Operation

KEYED_OPERATIONS: Final = "keyed-insert", "keyed-append", "keyed-move", "keyed-delete", "keyed-read"
INSERT, APPEND, MOVE, DELETE, READ = KEYED_OPERATIONS
KEYED_OPTIONS: Final[dict[str, object]] = {"shard_key": "tenant"}
TENANT_COUNT: Final = 5
ACTIVE_ID_COUNT: Final = 3


class KeyedOperation(NamedTuple):
    f: str
    id: str
    tenant: int | None
    mark: int

    @property
    def filter(self) -> dict[str, Any]:
        return {"_id": self.id} if self.tenant is None else {"_id": self.id, "tenant": self.tenant}

    @property
    def document(self) -> dict[str, Any]:
        return {**self.filter, "marks": [self.mark]}

    @property
    def update(self) -> dict[str, Any] | None:
        moved = {"$set": {"tenant": self.mark % TENANT_COUNT}} if self.f == MOVE else {}
        return {"$push": {"marks": self.mark}, **moved} if self.f in (APPEND, MOVE) else None


def draw_keyed_operation(random: Random, first_id: int, mark: int) -> KeyedOperation:
    """Return a random operation on one of the ACTIVE_ID_COUNT ids that start at `first_id`.

    Callers increase `first_id` steadily, so that each id's history of operations stays short.
    """
    f = random.choice((INSERT, INSERT, APPEND, APPEND, MOVE, MOVE, DELETE, READ, READ))
    number = first_id + random.randrange(ACTIVE_ID_COUNT)
    tenant = random.randrange(TENANT_COUNT)
    return KeyedOperation(f, f"t{number}", tenant if f == INSERT or random.random() < 0.4 else None, mark)


def check_shard_keys(history: Sequence[Operation], limits: SearchLimits | None = None) -> CheckReport:
    own = [each for each in history if each.f in KEYED_OPERATIONS]
    model = SequentialModel(None, _to_call, _step, _is_pure)
    return check_linearizability(own, model, limits)._replace(checker="shard_keys")


def _to_call(operation: Operation) -> Call | None:
    """Return (operation, tenant, mark, result). The result is None if it is unknown."""
    result = freeze(operation.result) if operation.type == "ok" else None
    if operation.type == "fail" or (operation.f == READ and result is None):
        return None
    return operation.f, *operation.value, result


def _is_pure(call: Call) -> bool:
    return call[0] == READ or call[3] is False


def _step(state: Any, call: Call) -> State:
    """The state is (tenant, marks), or None without a document."""
    f, tenant, mark, recorded = call
    is_match = state is not None and tenant in (None, state[0])
    result: object = is_match
    if f == READ:
        result = (state,) if is_match else ()
    elif f == INSERT:
        result, state = state is None, state or (tenant, (mark,))
    elif is_match:
        state = None if f == DELETE else (mark % TENANT_COUNT if f == MOVE else state[0], (*state[1], mark))
    after: State = state if recorded in (None, result) else ILLEGAL
    return after
