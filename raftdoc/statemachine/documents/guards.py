"""Enforces row filters during apply. They limit which documents the sender of a command may write.

The filter is tested against a document both before and after the write. A stored document that does not match is
invisible to the command. If the command needs that document's id for another document, the write is rejected. A
document that exhausts the filter's evaluation budget does not match.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

import orjson

from raftdoc.document import JsonValue
from raftdoc.document.legacy import rewrite_query_for_version
from raftdoc.errors import InvalidRequest
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS, SizeLimits, check_spec_size
from raftdoc.statemachine.collection import DOCUMENT_HEADER
from raftdoc.statemachine.effort import TESTS_PER_US, UPDATE_BYTES_PER_US, estimate_element_count
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import CommandRejected
from raftdoc.statemachine.staging import StagedWrites

FILTER_CACHE_SIZE: Final = 256
SKIP_VALIDATION_GUARD: Final = ""
"""From cluster version 3 on, a guard with this collection name disables schemas and validators."""

FORBIDDEN_REASON: Final = {"detail": "the user may not write this document, as it is or as it would be"}


class WriteGuards(NamedTuple):
    """The filters of one command, by collection. In other collections, all documents may be written."""

    staged: StagedWrites
    filters: Mapping[str, Filter]
    validates: bool = True

    def is_hidden(self, collection: str, stored: bytes | None) -> bool:
        """Return whether `stored` is an existing document that this command must not see."""
        return stored is not None and not self._matches_filter(collection, stored[DOCUMENT_HEADER.size :])

    def check_write(self, collection: str, old: bytes | None, document: bytes | None) -> None:
        """Check a write: `old` is the stored document, `document` the new one.

        Raises:
            CommandRejected: one of them does not match.
        """
        if self.is_hidden(collection, old) or (document is not None and not self._matches_filter(collection, document)):
            raise CommandRejected(Outcome("access_denied", data=FORBIDDEN_REASON, time_ms=self.staged.time_ms))

    def _matches_filter(self, collection: str, document: bytes) -> bool:
        filter_ = self.filters.get(collection)
        if filter_ is None:
            return True
        effort = len(document) // UPDATE_BYTES_PER_US + filter_.condition_count
        effort += filter_.condition_count * estimate_element_count(document) // TESTS_PER_US
        self.staged.charge_effort(effort)
        try:
            return filter_.matches_json(document)
        except InvalidRequest:
            return False


def parse_guards(staged: StagedWrites, guards: Sequence[tuple[str, bytes]]) -> WriteGuards:
    """Parse a command's guards from (collection, filter JSON) pairs.

    Raises:
        CommandRejected: a filter is too large. It may combine several grants, which were only checked individually.
    """
    try:
        level = staged.progress.feature_level
        filters = {
            name: parse_grant_filter(rewrite_query_for_version(level, filter_))
            for name, filter_ in guards
            if name != SKIP_VALIDATION_GUARD
        }
    except InvalidRequest as error:
        raise CommandRejected(Outcome("access_denied", data={"detail": error.detail}, time_ms=staged.time_ms)) from None
    return WriteGuards(staged, filters, all(name != SKIP_VALIDATION_GUARD for name, _ in guards))


@lru_cache(maxsize=FILTER_CACHE_SIZE)
def parse_grant_filter(filter_json: bytes) -> Filter:
    """Parse the filter for a user's grants.

    The result is cached, because it is the same for all of the user's requests and parsing takes longer than most
    writes.

    Raises:
        InvalidRequest: it is too large.
    """
    spec = orjson.loads(filter_json)
    check_size_with_grants(spec)
    return parse_filter(spec, "/filter", limits=SHORT_QUERY_LIMITS)


def check_size_with_grants(whole: JsonValue, asked: JsonValue = None, limits: SizeLimits = SHORT_QUERY_LIMITS) -> None:
    """Check the size of `whole`, which combines a user's grant filters with the user's own filter `asked`.

    Raises:
        InvalidRequest: the filter is too large. The message blames the grants, unless `asked` alone is too large.
    """
    try:
        check_spec_size(whole, "/filter", limits)
    except InvalidRequest as error:
        check_spec_size(asked, "/filter", limits)
        together = "together with this filter" if asked else "together"
        error.detail = f"the filters of the user's grants are too large {together}: {error.detail}"
        raise
