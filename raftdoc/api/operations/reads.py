"""The operations that read many documents: lists and queries."""

from __future__ import annotations

from typing import Final

from raftdoc.api.operations.operation import JSON, NDJSON, READ, REPLAY, Access, Body, Operation, ResponseSpec

COLLECTION: Final = "/v1/dbs/{db}/collections/{collection}"


def _query(id: str, name: str, summary: str, request: str, answer: str, *, streams: bool = False) -> Operation:
    return Operation(
        id=id,
        method="POST",
        path=f"{COLLECTION}/{name}",
        summary=summary,
        access=Access.READ,
        needs=READ,
        body=Body.READ,
        request=request,
        answers=(ResponseSpec(200, "The result.", answer, media=(JSON, NDJSON) if streams else (JSON,)),),
        errors=(409,),
    )


READ_OPERATIONS: Final[tuple[Operation, ...]] = (
    Operation(
        id="list_documents",
        method="GET",
        path=f"{COLLECTION}/docs",
        summary="List documents in the order of their ids. A filter and a sort are possible.",
        access=Access.READ,
        needs=READ,
        query=("filter", "sort", "fields", "limit", "cursor", "skip"),
        answers=(ResponseSpec(200, "One page.", "Page", media=(JSON, NDJSON)),),
        errors=(409,),
    ),
    Operation(
        id="list_violations",
        method="GET",
        path=f"{COLLECTION}/violations",
        summary="List the documents that break the schema of their collection, in the order of their ids.",
        access=Access.READ,
        needs=READ,
        query=("limit", "cursor"),
        answers=(ResponseSpec(200, "One page. An empty page with a cursor is not the last one.", "Violations"),),
        level=2,
        errors=(409,),
    ),
    _query("query_documents", "query", "Find documents.", "QueryRequest", "Page", streams=True),
    _query("count_documents", "count", "Count documents.", "CountRequest", "Count"),
    _query("distinct_values", "distinct", "List the different values at a path.", "DistinctRequest", "Values"),
    Operation(
        id="aggregate_documents",
        method="POST",
        path=f"{COLLECTION}/aggregate",
        summary="Run a pipeline of stages. A last stage $out or $merge writes the result to a collection.",
        access=Access.READ,
        needs=READ,
        preconditions=(b"idempotency-key", b"idempotency-scope"),
        body=Body.READ,
        request="AggregateRequest",
        answers=(
            ResponseSpec(200, "The result; nothing if it was written.", "Page", media=(JSON, NDJSON), headers=REPLAY),
        ),
        errors=(409, 413, 422, 507),
    ),
    _query(
        "explain_query",
        "explain",
        "Show the plan of a query or a pipeline, and its cost.",
        "ExplainRequest",
        "Plans",
    ),
    _query("get_documents", "get-many", "Get documents by their ids.", "GetManyRequest", "Page", streams=True),
)
