"""The operations that change documents in place, as data: a part of the table in `operations`."""

from __future__ import annotations

from typing import Final

from raftdoc.api.operations.operation import (
    COLLECTION,
    DATABASE,
    DOCUMENT,
    NDJSON,
    READ_WRITE,
    REPLAY,
    WRITE,
    Access,
    Audience,
    Body,
    Operation,
    ResponseSpec,
)

WRITE_OPERATIONS: Final[tuple[Operation, ...]] = (
    Operation(
        id="patch_document",
        method="PATCH",
        path=DOCUMENT,
        summary="Change a document: by a merge patch, a JSON patch, or update operators.",
        access=Access.WRITE,
        needs=WRITE,
        query=("id_type",),
        preconditions=(b"if-match",),
        body=Body.PATCH,
        answers=(
            ResponseSpec(
                200, "The document was changed, or had the new state already.", "Written", headers=("ETag", *REPLAY)
            ),
        ),
        errors=(409, 412),
    ),
    Operation(
        id="update_documents",
        method="POST",
        path=COLLECTION + "/update",
        summary="Update all documents that a filter matches, or the first one.",
        access=Access.WRITE,
        needs=WRITE,
        query=("atomic",),
        body=Body.OBJECT,
        request="UpdateRequest",
        answers=(
            ResponseSpec(200, "The result.", "Updated", headers=REPLAY),
            ResponseSpec(207, "The update could not be applied to some documents.", "Updated", headers=REPLAY),
        ),
        errors=(409, 413),
    ),
    Operation(
        id="delete_documents",
        method="POST",
        path=COLLECTION + "/delete",
        summary="Delete all documents that a filter matches, or the first one.",
        access=Access.WRITE,
        needs=WRITE,
        query=("atomic",),
        body=Body.OBJECT,
        request="DeleteRequest",
        answers=(ResponseSpec(200, "The number of deleted documents.", "Deleted", headers=REPLAY),),
        errors=(409, 413),
    ),
    Operation(
        id="find_and_modify",
        method="POST",
        path=COLLECTION + "/find-and-modify",
        summary="Update, replace or delete one document, and return it as it was before or after.",
        access=Access.WRITE,
        needs=READ_WRITE,
        body=Body.OBJECT,
        request="FindAndModifyRequest",
        answers=(ResponseSpec(200, "The document; null if there was none.", "FoundAndModified", headers=REPLAY),),
        errors=(409, 410, 413),
    ),
    Operation(
        id="write_bulk",
        method="POST",
        path=COLLECTION + "/bulk",
        summary="Insert, replace, update and delete documents by id, one per line.",
        access=Access.WRITE,
        needs=WRITE,
        query=("ordered", "atomic", "past_missing"),
        body=Body.LINES,
        answers=(
            ResponseSpec(
                200, "All lines were done. There is one result line for each.", "BulkResults", (NDJSON,), REPLAY
            ),
            ResponseSpec(
                207,
                "Some lines were not done. There is one result line for each line that was tried.",
                "BulkResults",
                (NDJSON,),
                REPLAY,
            ),
        ),
        errors=(409, 413, 422),
    ),
    Operation(
        id="do_batch",
        method="POST",
        path=DATABASE + "/batch",
        summary="Read and write single documents, one operation per line, each with its own outcome.",
        access=Access.WRITE,
        needs=Audience.SIGHTED,
        level=2,
        body=Body.LINES,
        request="BatchLine",
        answers=(ResponseSpec(200, "One line for each operation, as soon as it is done.", "BatchResults", (NDJSON,)),),
        errors=(409, 413, 422),
    ),
    Operation(
        id="commit_transaction",
        method="POST",
        path=DATABASE + "/txn",
        summary="Write to several collections if all checks pass: everything, or nothing.",
        access=Access.WRITE,
        needs=Audience.SIGHTED,
        body=Body.WRITES,
        request="TransactionRequest",
        answers=(ResponseSpec(200, "All writes were done.", "Transaction", headers=REPLAY),),
        errors=(409, 412, 413, 422),
    ),
)
