"""Clients that maintain an invariant across many documents: at most one document is on duty.

Each client reads which documents are on duty, and puts one of its own on duty if there are none. Two clients that both
see an empty list must not both succeed. That requires the commit to validate the result of a filter, including
phantoms.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import orjson

from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.document import JsonValue
from raftdoc.errors import suppress_missing
from raftdoc.ids import GroupId, Index
from raftdoc.limits import MIB
from raftdoc.routing.requests import Request
from raftdoc.simulation.nodes.clients import DATABASE, Client, WrongResponse, build_update, find
from raftdoc.simulation.nodes.process import SimulatedProcess
from raftdoc.statemachine.transactions import checks

DUTY_COLLECTION: Final = "duty"
"""The name of the collection, and the history key of all its operations."""
ON_DUTY_FILTER: Final[dict[str, JsonValue]] = {"on": True}
DOCUMENTS_PER_CLIENT: Final = 3
"""The number of documents per client."""


class DutyClient(Client):
    async def _run_operation(self) -> None:
        """Put a document on duty if none is. Otherwise take the current one off duty."""
        self._made += 1
        name = f"{self._number}-{self._made % DOCUMENTS_PER_CLIENT}"
        idempotency = self._new_idempotency_key(f"duty {self._made} {name}")
        invoked = self._record_invocation("duty", DUTY_COLLECTION, name, id=idempotency.key)
        is_stale = self._random.random() < 0.5
        read = await self._read_or_fail(invoked, partial(self._read_on_duty, is_stale=is_stale))
        if read is None:
            return
        on_duty, since = read
        write = build_update(
            DUTY_COLLECTION, on_duty[0] if on_duty else name, {"$set": {"on": not on_duty}}, upsert=True
        )
        check = TransactionCheck(DUTY_COLLECTION, None, checks.unchanged_check(ON_DUTY_FILTER, since))
        await self._send_and_record(
            invoked,
            idempotency,
            lambda on, request: on.commit_transaction(
                request, DATABASE, [check], [write], bytes_max=MIB, turn=self._build_turn(DATABASE)
            ),
        )

    async def _read_on_duty(
        self, process: SimulatedProcess, *, is_stale: bool
    ) -> tuple[list[str], tuple[tuple[GroupId, Index], ...]]:
        """Return the documents that are on duty, and the log indexes that the read saw."""
        request = self._build_request(process, None)
        if is_stale:
            request = request._replace(consistency="stale")
        return await find_on_duty(process, request), tuple(request.report.indexes)


async def find_on_duty(process: SimulatedProcess, request: Request) -> list[str]:
    """Return the documents that are on duty.

    Raises:
        WrongResponse: more than one document is on duty.
    """
    found: list[bytes] = []
    with suppress_missing("collection"):
        found = await find(DATABASE, DUTY_COLLECTION, {"filter": ON_DUTY_FILTER}, process.database, request)
    names = [orjson.loads(body)["_id"] for body in found]
    if len(names) > 1:
        raise WrongResponse(f"I13: on {process.id} at {request.report.indexes} there are {names} on duty")
    return names
