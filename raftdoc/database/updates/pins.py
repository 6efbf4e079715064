"""Pins: an update by filter in a sharded collection becomes a single command in the shard that has its document.

A retry could find another document in another shard, so the primary shard has to record the request's key. It normally
does that as the decision of a two-phase commit, whose lock admits one writer of a document at a time. Instead, it can
record only the id of the document (the *pin*). The update then runs by that id under a derived key, with its filter as
a guard, and the shard records the result. Writers of one document then never conflict.

If the document no longer matches, the shard records that, and the search starts again under the next key. Every step
is recorded before the next one begins, so a retry replays the same steps.

A pin is safe for any id. So a node caches the id that a filter has found, and repeats no search while it matches.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, TypeAlias

from raftdoc.database.updates.plan import UpdateSpec
from raftdoc.database.updates.results import FilterUpdateResult
from raftdoc.document import DocumentId, encode_json, id_to_json_value
from raftdoc.errors import TRANSIENT_ERRORS, NotFound
from raftdoc.routing.requests import Request
from raftdoc.routing.retries import ROUTING_ERRORS
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from raftdoc.statemachine.idempotency.sessions import find_session_slot

CACHED_IDS_MAX: Final = 4096
CACHED_FILTER_BYTES_MAX: Final = 512

FilterKey: TypeAlias = tuple[str, str, str, bytes]
"""A database, a collection, a user and a filter."""


def step_key(key: str, number: int) -> str:
    """Return the key of a request's step. The odd steps are the writes by id, and the even ones the searches."""
    # With a slash, the steps of a driver's session share a record, as its statements do.
    return f"{key}{DERIVED_KEY_SEPARATOR if find_session_slot(key) is None else '/'}pin{number}"


def build_filter_key(request: Request, database: str, collection: str, spec: UpdateSpec) -> FilterKey:
    return database, collection, request.user, encode_json(spec.filter)


class DocumentPins:
    def __init__(self) -> None:
        self.found_ids: dict[FilterKey, DocumentId] = {}
        """The document that each filter has found last, oldest first."""

    def remember(self, key: FilterKey, id: DocumentId) -> None:
        if len(key[-1]) <= CACHED_FILTER_BYTES_MAX:
            self.found_ids[key] = id
            if len(self.found_ids) > CACHED_IDS_MAX:
                del self.found_ids[next(iter(self.found_ids))]

    async def change(
        self,
        change_step: Callable[[Request, str, str, UpdateSpec, bool], Awaitable[FilterUpdateResult]],
        request: Request,
        database: str,
        collection: str,
        spec: UpdateSpec,
    ) -> FilterUpdateResult:
        """Run an update, and if its result is a pin, the remaining steps.

        The last argument of `change_step` is true for a write by id that an earlier attempt may have run.
        """
        changed = await change_step(request, database, collection, spec, False)
        key, number, is_retry = request.idempotency, 0, changed.replayed and request.idempotency is not None

        async def run_step(wanted: UpdateSpec) -> FilterUpdateResult:
            nonlocal number
            number += 1
            step = replace(request, idempotency=key and key._replace(key=step_key(key.key, number)))
            try:
                return await change_step(step, database, collection, wanted, is_retry and number % 2 == 1)
            except TRANSIENT_ERRORS as error:
                if is_retry and not isinstance(error, ROUTING_ERRORS):
                    error.outcome = "unknown"
                raise
            finally:
                request.merge_metadata(step)

        while changed.pinned_id is not None:
            assert isinstance(spec.filter, dict), collection
            by_id = {"_id": id_to_json_value(changed.pinned_id), **spec.filter}
            try:
                changed = await run_step(replace(spec, filter=by_id, upsert=False, following=()))
            except NotFound as error:
                if error.what != "collection":
                    raise
                changed = FilterUpdateResult()
            if not changed.matched:
                self.found_ids.pop(build_filter_key(request, database, collection, spec), None)
                changed = await run_step(replace(spec, following=()))
        return changed
