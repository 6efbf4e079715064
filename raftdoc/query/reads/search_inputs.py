"""Reads what a pipeline with `$search` needs before it can run: its synonyms, and the value of `$$SEARCH_META`.

An input is read like a join, through a `JoinFinder`. So in a single group it comes from the same snapshot as the
documents, and in a sharded database the merge fetches it from all shards. Like a join, it needs the caller's
right to read the collection, respects the caller's row filter, and becomes part of a transaction's read set.

The synonyms are copied into the specification of the search, which is what the shards receive.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Final, cast

from raftdoc.errors import QueryOverBudget, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, EXCEEDED_MEMORY_LIMIT
from raftdoc.limits import MIB
from raftdoc.query.aggregate import Pipeline, parse_pipeline
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.ranked import (
    SEARCH_META_STAGE,
    SEARCH_META_VARIABLE,
    SYNONYM_DOCUMENTS_FIELD,
    SYNONYM_SOURCES_STAGE,
    RankedSearch,
)
from raftdoc.query.stages.join_source import scan_collection
from raftdoc.query.stages.plain import Match
from raftdoc.query.stages.ranked_search import build_search_match
from raftdoc.query.stages.stage import Document, DocumentStream, JoinFinder, RunnablePipeline
from raftdoc.query.values.extent import encode_result
from raftdoc.query.values.literals import invalid_query_error

SYNONYM_BYTES_MAX: Final = 4 * MIB
"""The maximum size of a synonym collection, which is read for each search: about 40,000 typical documents."""


def get_leading_search(pipeline: RunnablePipeline) -> RankedSearch | None:
    """Return the `$search` or `$searchMeta` with which a pipeline begins, if any."""
    text = None if pipeline.filter is None else pipeline.filter.text
    return text.search if text is not None and isinstance(text.search, RankedSearch) else None


def needs_search_inputs(pipeline: RunnablePipeline) -> bool:
    """Return whether a pipeline must go through `resolve_search_inputs` before it is planned."""
    search = get_leading_search(pipeline)
    return search is not None and (search.needs_meta or bool(search.unread_synonyms))


def resolve_search_inputs(
    pipeline: RunnablePipeline, finder: JoinFinder, context: EvaluationContext
) -> Generator[None, None, tuple[Pipeline, EvaluationContext]]:
    """Return an equivalent pipeline that needs no inputs, and the context in which to run it. Yields pauses."""
    search, pointer = get_leading_search(pipeline), cast(Match, pipeline.stages[0]).pointer
    assert search is not None, pointer
    yield from context.budget.leave_event_loop()
    if search.unread_synonyms:
        search = yield from _add_synonyms(search, pointer, finder, context)
    if search.needs_meta:
        meta = yield from _run_single_stage({SEARCH_META_STAGE: search.spec}, finder, context)
        variables = {**context.variables, SEARCH_META_VARIABLE: meta}
        context = context._replace(variables=variables, seed=context.next_random_bits())
    return Pipeline((build_search_match(search._replace(needs_meta=False), pointer), *pipeline.stages[1:])), context


def run_with_search_inputs(
    pipeline: RunnablePipeline, finder: JoinFinder, context: EvaluationContext
) -> DocumentStream:
    """Resolve the inputs of a pipeline, and run it over the finder's collection."""
    yield from finder.run(*(yield from resolve_search_inputs(pipeline, finder, context)))


def _add_synonyms(
    search: RankedSearch, pointer: str, finder: JoinFinder, context: EvaluationContext
) -> Generator[None, None, RankedSearch]:
    index = yield from _run_single_stage({SYNONYM_SOURCES_STAGE: {"index": search.index_name}}, finder, context)
    documents = dict(search.synonym_documents)
    for name in search.unread_synonyms:
        if index is None:
            # The searched collection does not exist.
            documents[name] = "[]"
        elif name in index["synonyms"]:
            documents[name] = yield from _read_synonym_documents(index["synonyms"][name], pointer, context)
        else:
            detail = f"the search index {index['index']} has no synonym mapping {format_for_message(name)}"
            raise invalid_query_error(detail, pointer, BAD_VALUE)
    return search._replace(synonym_documents=documents, spec={**search.spec, SYNONYM_DOCUMENTS_FIELD: documents})


def _read_synonym_documents(collection: str, pointer: str, context: EvaluationContext) -> Generator[None, None, str]:
    """Return the documents that the caller may read, as a JSON array. The search library caches their analysis."""
    bodies, byte_count = list[bytes](), 0
    for document in scan_collection(context, collection):
        if document is None:
            yield None
            continue
        bodies.append(encode_result(document))
        byte_count += len(bodies[-1])
        if byte_count > SYNONYM_BYTES_MAX:
            detail = f"a collection of synonyms can have at most {SYNONYM_BYTES_MAX} bytes, but {collection} has more"
            raise QueryOverBudget(detail, pointer=pointer, mongo_code=EXCEEDED_MEMORY_LIMIT)
    return (b"[%s]" % b",".join(bodies)).decode()


def _run_single_stage(
    stage: dict[str, Any], finder: JoinFinder, context: EvaluationContext
) -> Generator[None, None, Document | None]:
    """Return the first document that a stage outputs, or None if it outputs nothing. Yields pauses."""
    for document in finder.run(parse_pipeline([stage], "/pipeline"), context):
        if document is not None:
            return document
        yield None
    return None
