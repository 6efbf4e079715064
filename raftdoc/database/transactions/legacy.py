"""Finds the document of a sharded single-document write with an ordinary query, below `Feature.SEARCH_CHECKS`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace

import orjson

from raftdoc.database import rpcs
from raftdoc.database.reads.documents import DocumentReads
from raftdoc.database.reads.queries import QueryRunner
from raftdoc.database.updates.plan import MatchedDocument, UpdatePlan
from raftdoc.database.updates.reservation import DocumentReservation
from raftdoc.document import DocumentId, check_id, id_key
from raftdoc.document.document import id_json
from raftdoc.document.pieces import decode_json
from raftdoc.errors import NotFound
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.routing.dispatcher import RpcDispatcher
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import StoredDocument


async def query_first_match(
    dispatcher: RpcDispatcher,
    placements: PlacementResolver,
    reads: DocumentReads,
    queries: QueryRunner,
    back_off: Callable[[Request, int], Awaitable[None]],
    request: Request,
    database: str,
    collection: str,
    plan: UpdatePlan,
    reservation: DocumentReservation,
) -> MatchedDocument | None:
    """Return the first matching document with its revision, or None."""
    body = {**plan.spec.to_find_body(), "limit": 1}
    subrequest = PreparedRead.from_request(
        await queries.run_in_thread_if_large(0, parse_find, body, is_brief=plan.is_filter_cheap),
        make_find_work,
    )
    reading = replace(request, idempotency=None)
    attempt = 0
    try:
        while True:
            answer = await dispatcher.dispatch(rpcs.QUERY, reading, database, collection, subrequest, None)
            # Merge the indexes, because an earlier attempt may have changed a document in any of these shards.
            request.merge_metadata(reading)
            if not answer.documents:
                return None
            queried = answer.documents[0]
            id = await queries.run_in_thread_if_large(len(queried), _id_of, queried)
            await reservation.reserve_if_contended(placements.build_locator(database, collection)(id), id_key(id))
            stored = await dispatcher.dispatch(rpcs.GET, reading, database, collection, id)
            # Refresh the plan's current time: the query may have matched a time-dependent filter that became true
            # after planning.
            plan.set_now(reads.wall_ms())
            if stored is not None:
                found = await queries.run_in_thread_if_large(
                    len(stored.body), _recheck_match, plan, id, stored, queried, is_brief=plan.is_filter_cheap
                )
                if found is not None:
                    return found
            reservation.release()
            await back_off(request, attempt)
            attempt += 1
    except NotFound as error:
        # Safety: do not upsert if the database is missing. It may get its name back, and have a matching document.
        if not plan.spec.upsert or error.what == "database":
            request.merge_metadata(reading)
            raise
        return None


def _id_of(document: bytes) -> DocumentId:
    return check_id(orjson.loads(id_json(document)))


def _recheck_match(plan: UpdatePlan, id: DocumentId, stored: StoredDocument, queried: bytes) -> MatchedDocument | None:
    """Return a document if it still matches and has not moved back in the sort order, or else None.

    `queried` is the version that the query returned.
    """
    document = decode_json(stored.body)
    if not plan.matches(document, was_found=stored.body == queried):
        return None
    if stored.body != queried and plan.may_sort_later(document, queried):
        return None
    return MatchedDocument(id_key(id), stored.revision, document, len(stored.body))
