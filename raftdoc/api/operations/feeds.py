"""The operations that report changes, as data: a part of the table in `operations`."""

from __future__ import annotations

from typing import Final

from raftdoc.api.operations.operation import (
    COLLECTION,
    DATABASE,
    EVENTS,
    JSON,
    NDJSON,
    READ,
    Access,
    Operation,
    ResponseSpec,
)

MEDIA: Final = EVENTS, NDJSON, JSON


def _feed(id: str, path: str, summary: str) -> Operation:
    return Operation(
        id=id,
        method="GET",
        path=path,
        summary=summary,
        access=Access.READ,
        needs=READ,
        query=("since", "filter", "snapshot", "until"),
        answers=(
            ResponseSpec(
                200, "The changes: an endless stream, or one batch.", "Changes", MEDIA, ("X-Accel-Buffering",)
            ),
        ),
        errors=(409, 410),
    )


FEED_OPERATIONS: Final[tuple[Operation, ...]] = (
    _feed("follow_collection", COLLECTION + "/changes", "Follow the changes of a collection."),
    _feed("follow_database", DATABASE + "/changes", "Follow the changes of all collections in a database."),
)
