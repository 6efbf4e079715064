"""Determines whether a new text or search index is segmented, which makes it find words in scripts without spaces.

    index   created by                   segmented
    search  any client                   always
    text    the HTTP API                 by default
    text    a driver                     only on request, or for a language without spaces: it keeps MongoDB's results
    any     a restore or a copy          as in the source

A new search index is also normalized, unless a restore or a copy creates it.

`$text` also selects the documents of updates and deletes, so an existing text index never changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from raftdoc.cluster.services import NodeServices
from raftdoc.database.rpcs import INDEXES
from raftdoc.errors import Conflict, NotFound
from raftdoc.query.indexes.definition import IndexDefinition, IndexKind, build_invalid_index_error
from raftdoc.query.indexes.kinds import find_index_kind, with_implied_segmentation
from raftdoc.query.indexes.ranked import RANKED_KIND
from raftdoc.query.indexes.text import TEXT_KIND
from raftdoc.routing.requests import Request


class IndexSegmentation:
    def __init__(self, services: NodeServices) -> None:
        self._dispatcher = services.dispatcher

    async def segment_text_by_default(
        self, request: Request, database: str, collection: str, specification: dict[str, Any]
    ) -> dict[str, Any]:
        """Add the HTTP API's default to the specification of a text index, unless the collection already has one."""
        if "segmented" in specification or not self._has_default(request, specification, TEXT_KIND):
            return specification
        is_new = await self._find_text_index(request, database, collection) is None
        return {**specification, "segmented": True} if is_new else specification

    async def resolve(
        self, request: Request, database: str, collection: str, specification: Mapping[str, Any], pointer: str
    ) -> dict[str, Any]:
        """Return a specification with the value of `segmented` that its kind and its languages require.

        Raises:
            InvalidQuery: it is a search index that must not be segmented.
            Conflict: the collection's text index differs from an explicit `segmented`.
        """
        wanted = specification.get("segmented")
        if self._has_default(request, specification, RANKED_KIND):
            if wanted is False:
                raise build_invalid_index_error("a search index is always segmented", f"{pointer}/segmented")
            if specification.get("normalized") is False:
                raise build_invalid_index_error("a search index is always normalized", f"{pointer}/normalized")
            return with_implied_segmentation({"segmented": True, "normalized": True, **specification})
        if isinstance(wanted, bool) and find_index_kind(specification) is TEXT_KIND:
            existing = await self._find_text_index(request, database, collection)
            if existing is not None and existing.segmented != wanted:
                state = "segmented" if existing.segmented else "not segmented"
                raise Conflict(f"the text index {existing.name} exists, and is {state}: drop it first")
        return with_implied_segmentation(specification)

    def _has_default(self, request: Request, specification: Mapping[str, Any], kind: IndexKind) -> bool:
        is_restore = request.attempt is not None
        return not is_restore and find_index_kind(specification) is kind

    async def _find_text_index(self, request: Request, database: str, collection: str) -> IndexDefinition | None:
        with suppress(NotFound):
            for status in await self._dispatcher.dispatch(INDEXES, request.subrequest(), database, collection):
                if status.info.definition.kind is TEXT_KIND and status.info.definition.state != "failed":
                    return status.info.definition
        return None
