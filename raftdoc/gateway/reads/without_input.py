"""Pipelines without input documents: their collection does not exist, or their first stage produces the documents.

Such a pipeline may still join other collections. So it runs on any existing collection of the database, and reads no
documents from it.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.database.empty_input import run_on_no_documents
from raftdoc.errors import NotFound, suppress_missing
from raftdoc.gateway.reads.cursors import FIRST_PAGE_SIZE
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.query.aggregate import parse_pipeline
from raftdoc.query.plans.inline_cost import can_run_inline
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.prepared import PreparedRead

DOCUMENTS_STAGE: Final = "$documents"
MATCH_NOTHING_STAGE: Final[dict[str, Any]] = {"$match": {"$nor": [{}]}}


async def run_without_input(database: Database, command: MongoCommand, pipeline: list[Any]) -> answers.FindResult:
    """Run a pipeline on no input, or on the documents of its `$documents` stage. Return the first page."""
    gone: set[str] = set()
    while (collection := await _find_readable_collection(database, command, gone)) is not None:
        parse = partial(
            requests.parse_aggregate,
            database.collations.with_binary_collation(command.with_collation({"pipeline": with_empty_input(pipeline)})),
        )
        request = await database.aside_if_large(command.size, parse)
        work: answers.ReadWork[answers.FindResult] = PreparedRead.from_request(
            request, answers.make_aggregate_work
        ).with_paging(FIRST_PAGE_SIZE, database.level)
        with suppress_missing("collection"):
            return await database.run_query(
                command.build_step_request(), command.database, collection, work, max_time_ms=None
            )
        # Another client has dropped or renamed the collection. Any other one will do.
        gone.add(collection)
    return await run_without_collections(database, command, pipeline)


async def run_without_collections(database: Database, command: MongoCommand, pipeline: list[Any]) -> answers.FindResult:
    """Run a pipeline as if none of its collections existed. This reads nothing from storage."""
    collation = requests.parse_body_collation(command.with_collation({}))
    parsed = await database.aside_if_large(
        command.size, partial(parse_pipeline, pipeline, "/pipeline", collation=collation)
    )
    step = command.build_step_request()
    return await run_on_no_documents(database, step, parsed, FIRST_PAGE_SIZE, is_brief=can_run_inline(pipeline))


def with_empty_input(pipeline: list[Any]) -> list[Any]:
    """Return a variant of a pipeline that reads no documents from the collection it runs on."""
    begins = pipeline[:1] and isinstance(pipeline[0], dict) and DOCUMENTS_STAGE in pipeline[0]
    return pipeline if begins else [MATCH_NOTHING_STAGE, *pipeline]


async def _find_readable_collection(database: Database, command: MongoCommand, gone: set[str]) -> str | None:
    """Return any collection that the caller may read and that is not in `gone`, or None."""
    caller = command.request.caller
    try:
        infos = await database.list_collections(command.build_step_request(), command.database)
    except NotFound:
        return None
    names = [info.name for info in infos if info.name not in gone and "view_on" not in info.options]
    return next(
        (name for name in names if caller is None or caller.rights.is_allowed(Verb.READ, command.database, name)), None
    )
