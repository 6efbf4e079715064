"""Targeted updates: an update by filter in a sharded collection becomes a single command in its document's shard.

A retry could find another document in another shard, so the primary shard has to record the request's key. It normally
does that as the decision of a two-phase commit, whose lock admits one writer of a document at a time. Instead, it can
record only the id of the document (the *target*). The update then runs by that id under a derived key, with its filter
as a guard, and the shard records the result. Writers of one document then never conflict.

If the document no longer matches, the shard records that, and the search starts again under the next key. Every step
is recorded before the next one begins, so a retry replays the same steps. The second search and its write run while the
collection is held.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import replace
from hashlib import blake2b
from typing import Final

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.waits.reservation import DocumentReservation
from raftdoc.document import encode_json, id_to_json_value
from raftdoc.errors import TRANSIENT_ERRORS, NotFound
from raftdoc.routing.requests import Request
from raftdoc.routing.retries import ROUTING_ERRORS
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from raftdoc.statemachine.idempotency.sessions import find_session_slot

TARGETS_MAX: Final = 2
"""Other writers can take every target before its write by id. So after this many, the update uses a two-phase commit,
which can reserve its document.
"""


def step_key(key: str, number: int) -> str:
    """Return the key of a request's step. The odd steps are the writes by id, and the even ones the searches."""
    # With a slash, the steps of a driver's session share a record, as its statements do. The keys are stored, so the
    # word in them cannot change.
    return f"{key}{DERIVED_KEY_SEPARATOR if find_session_slot(key) is None else '/'}pin{number}"


async def run_targeted_update(
    change_step: Callable[[Request, str, str, UpdateSpec, bool], Awaitable[FilterUpdateResult]],
    reserve: Callable[[Request, str, str], Awaitable[DocumentReservation]],
    request: Request,
    database: str,
    collection: str,
    spec: UpdateSpec,
) -> FilterUpdateResult:
    """Run an update, and if its result is a target, the remaining steps.

    The last argument of `change_step` is true for a write by id that an earlier attempt may have run. `reserve`
    holds the collection for a request.
    """
    changed = await change_step(request, database, collection, spec, False)
    key, number, is_retry = request.idempotency, 0, changed.replayed and request.idempotency is not None
    ticket = request.hold_ticket

    async def run_step(wanted: UpdateSpec) -> FilterUpdateResult:
        nonlocal number
        number += 1
        own_key = key and key._replace(key=step_key(key.key, number))
        step = request.fork()._replace(idempotency=own_key, hold_ticket=ticket, lost_targets=number // 2)
        try:
            return await change_step(step, database, collection, wanted, is_retry and number % 2 == 1)
        except TRANSIENT_ERRORS as error:
            if is_retry and not isinstance(error, ROUTING_ERRORS):
                error.outcome = "unknown"
            raise
        finally:
            request.report.merge(step.report)

    with ExitStack() as holds:
        while changed.target_id is not None:
            assert isinstance(spec.filter, dict), collection
            by_id = {"_id": id_to_json_value(changed.target_id), **spec.filter}
            try:
                changed = await run_step(replace(spec, filter=by_id, upsert=False, following=()))
            except NotFound as error:
                if error.what != "collection":
                    raise
                changed = FilterUpdateResult()
            holds.close()
            if changed.matched:
                break
            ticket = request.hold_ticket
            if number == 1:
                # The writer that has moved the match may take the next target too. The updates with this filter do not
                # conflict, so they share a ticket, and hold the collection together.
                ticket = "=" + blake2b(encode_json([request.user, spec.filter]), digest_size=12).hexdigest()
                holds.callback(
                    (await reserve(request.fork()._replace(hold_ticket=ticket), database, collection)).release
                )
            changed = await run_step(replace(spec, following=()))
    return changed
