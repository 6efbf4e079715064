"""The operations on indexes, as data: a part of the table in `operations`."""

from __future__ import annotations

from typing import Final

from raftdoc.api.operations.operation import COLLECTION, REPLAY, SCHEMA, Access, Audience, Body, Operation, ResponseSpec

INDEXES: Final = COLLECTION + "/indexes"
INDEX: Final = INDEXES + "/{index}"

INDEX_OPERATIONS: Final[tuple[Operation, ...]] = (
    Operation(
        id="list_indexes",
        method="GET",
        path=INDEXES,
        summary="List the indexes of a collection, in the order of their creation.",
        access=Access.READ,
        needs=Audience.SIGHTED,
        answers=(ResponseSpec(200, "All indexes, including those that are not ready.", "Indexes"),),
    ),
    Operation(
        id="create_index",
        method="POST",
        path=INDEXES,
        summary="Create an index. It is built in the background, and used when it is ready.",
        access=Access.WRITE,
        needs=SCHEMA,
        body=Body.OPTIONS,
        request="IndexRequest",
        answers=(
            ResponseSpec(201, "The index was created.", "Index", headers=("Location", *REPLAY)),
            ResponseSpec(200, "The same index existed already.", "Index", headers=REPLAY),
        ),
        errors=(409,),
    ),
    Operation(
        id="get_index",
        method="GET",
        path=INDEX,
        summary="Show an index and the progress of its build.",
        access=Access.READ,
        needs=Audience.SIGHTED,
        answers=(ResponseSpec(200, "The index.", "Index"),),
    ),
    Operation(
        id="delete_index",
        method="DELETE",
        path=INDEX,
        summary="Delete an index.",
        access=Access.WRITE,
        needs=SCHEMA,
        answers=(ResponseSpec(204, "The index was deleted.", headers=REPLAY),),
    ),
)
