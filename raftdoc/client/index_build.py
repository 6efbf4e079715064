"""Argument handling for index calls, and waiting for a build. An index has no effect until it is ready."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias, TypedDict, cast

from raftdoc.client.cursor import Sort, sort_document
from raftdoc.client.errors import IndexNotReady, InvalidUse, NotFound, RaftdocError

POLL_INTERVAL_S_MIN: Final = 0.01
POLL_INTERVAL_S_MAX: Final = 0.5
POLL_INTERVAL_GROWTH: Final = 1.05
"""With this growth of the polling interval, the caller waits at most about 5% longer than the build takes."""
INDEX_DEFINITION_FIELDS: Final = ("fields", "sparse", "partial", "expire_after_s", "projection")

IndexFields: TypeAlias = str | Mapping[str, int | str] | Sequence[str | tuple[str, int | str]]
"""The same forms as a sort, except that a direction can also be an index type such as "hashed"."""


class IndexChanges(TypedDict, total=False):
    hidden: bool
    expire_after_s: int | None
    prepare_unique: bool
    unique: bool
    fields: Mapping[str, str]
    vectors: Mapping[str, Mapping[str, int | str]]
    languages: Mapping[str, str] | None
    autocomplete: Mapping[str, str] | None
    synonyms: Mapping[str, str] | None
    suspended: bool


def index_fields(fields: IndexFields) -> Mapping[str, int | str]:
    """Return the fields of an index in the form of the API. Raises InvalidUse for another form."""
    return sort_document(cast("Sort", fields))


def definition_of(index: dict[str, Any]) -> dict[str, Any]:
    """Extract an index's definition from the cluster's description, by removing the status fields."""
    told = ("state", "multikey", "entry_count", "created_ms", "operation", "failure", "derived", "tables")
    return {name: value for name, value in index.items() if name not in (*told, "positional")}


def check_wait_timeout(timeout_s: object) -> None:
    """Validate `wait_timeout_s` up front. Otherwise a bad value would fail only after the index was created."""
    if not isinstance(timeout_s, int | float):
        raise InvalidUse(f"wait_timeout_s must be a number, not {timeout_s!r:.60}")


def build_wait_timeout_error(index: Mapping[str, Any], timeout_s: float) -> IndexNotReady:
    detail = (
        f"the index {index.get('name')} is still being built after {timeout_s:g} s; this continues. "
        "To wait longer, make the same call again"
    )
    return IndexNotReady(detail, code="index_building", retryable=True, index=index)


async def wait_until_built(
    index: Mapping[str, Any], look: Callable[[], Awaitable[Mapping[str, Any]]], timeout_s: float
) -> None:
    """Wait until a new index is ready. `index` is its last known description, and `look` fetches the current one.

    Raises:
        IndexNotReady: the build failed or took longer than `timeout_s`, or the index was dropped.
    """
    name, created = index.get("name"), index
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    pause_s = POLL_INTERVAL_S_MIN
    while index.get("state") != "ready":
        if index.get("state") == "failed":
            detail = f"the index {name} cannot be built: {index.get('failure')}"
            raise IndexNotReady(detail, code="index_failed", index=index)
        if loop.time() + pause_s >= deadline_s:
            raise build_wait_timeout_error(index, timeout_s)
        await asyncio.sleep(pause_s)
        pause_s = min(POLL_INTERVAL_GROWTH * pause_s, POLL_INTERVAL_S_MAX)
        try:
            index = await look()
        except NotFound:
            raise IndexNotReady(f"the index {name} was dropped while it was built", index=index) from None
        except RaftdocError as error:
            if not error.retryable:
                # The request that created the index has succeeded.
                error.outcome = "applied"
                raise
        # Another client may make the index unique meanwhile.
        is_weaker = created.get("unique") and not index.get("unique")
        if is_weaker or any(index.get(member) != created.get(member) for member in INDEX_DEFINITION_FIELDS):
            detail = f"the index {name} was dropped or has failed, and another index has its name now"
            raise IndexNotReady(detail, index=created)
