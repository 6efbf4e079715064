"""Prevents a change that is computed on this node from starving on a contended document.

Such a change, for example an update pipeline, is stored only if the document's revision is unchanged. Update operators
run in the state machine and never lose a race, so under a steady stream of them the revision has always changed. The
change therefore holds the document before it reads it.

A write whose search keeps being invalidated, or whose match keeps moving to another document, holds the collection.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from raftdoc.database.waits.writers import Waits, Writer
from raftdoc.ids import GroupId
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents.searches import SearchReadSet

HELD_DOCUMENTS_MAX: Final = 8
LOST_DOCUMENTS_MAX: Final = 1
"""A search that loses more documents than this holds the collection, because its match keeps moving.

Losing one document is normal for the workers of a job queue.
"""


class DocumentReservation:
    """The holds of one update. Each reservation replaces the previous one. Call `release` when done."""

    __slots__ = (
        "_collection",
        "_database",
        "_is_reused",
        "_lost_count",
        "_may_reuse",
        "_tried_key",
        "_waits",
        "_writer",
        "request",
    )

    def __init__(self, waits: Waits, request: Request, database: str, collection: str) -> None:
        self._waits = waits
        self.request = request
        """The request for the update's commands. Reserving replaces it to add the ticket, so read it afterwards."""
        self._database = database
        self._collection = collection
        self._writer: Writer | None = None
        self._tried_key: bytes | None = None
        self._lost_count = 0
        self._may_reuse = self._is_reused = False

    async def reserve(self, group: GroupId, id_keys: Sequence[bytes]) -> None:
        """Hold up to HELD_DOCUMENTS_MAX of these documents. Raises like `Waits.wait`."""
        documents = [(self._collection, key) for key in id_keys[:HELD_DOCUMENTS_MAX]]
        await self._waits.wait(self._get_writer(), self.request, {group: documents})

    async def reserve_collection(self, groups: Sequence[GroupId]) -> None:
        """Hold the collection in these groups, unless its line stalls."""
        documents = {group: [(self._collection, b"")] for group in groups}
        await self._waits.take(self._get_writer(), documents, self.request.deadline_ns)

    async def reserve_after_loss(
        self,
        groups: Sequence[GroupId],
        read_sets: Mapping[GroupId, SearchReadSet],
        document: tuple[GroupId, bytes] | None,
        *,
        keeps_losing: bool,
        has_moved: bool = False,
    ) -> bool:
        """Hold the document or collection whose changes would fail the next attempt. Return whether to search again.

        The search covers `groups`. `read_sets` are those that the write has to validate, and `document` is the one that
        it has to find unchanged. `has_moved` means that the match is known to have moved to another document.
        Raises like `Waits.wait`.
        """
        if self._is_reused:
            return False
        key = None if document is None else document[1]
        is_lost_again = key is not None and key == self._tried_key
        self._lost_count += key is not None and not is_lost_again
        self._tried_key = key or self._tried_key
        is_invalidated = read_sets and (keeps_losing or any(each.searched is None for each in read_sets.values()))
        is_wide = is_invalidated or has_moved or self._lost_count > LOST_DOCUMENTS_MAX
        if not (is_wide or is_lost_again):
            self.release()
            return False
        if document is None:
            await self.reserve_collection(groups)
            return True
        # Hold the document too, because a collection hold does not wait for an open transaction that has written it.
        documents = {group: [(self._collection, b"")] for group in groups if is_wide}
        documents.setdefault(document[0], []).append((self._collection, document[1]))
        await self._waits.wait(self._get_writer(), self.request, documents)
        self._may_reuse = is_wide and len(groups) > 1
        return True

    def try_reuse(self) -> bool:
        """After a lost race, return whether to search once more under the same holds.

        Collection holds in several groups are taken node by node, so a transaction can slip in between and win the
        race. No further transaction can do that while the holds are kept, whereas taking them again would allow it.
        """
        self._is_reused, self._may_reuse = self._may_reuse, False
        return self._is_reused

    def _get_writer(self) -> Writer:
        if self._writer is None:
            self._writer = self._waits.create_writer(self._database, self.request.hold_ticket)
            self.request = self.request._replace(hold_ticket=self._writer.terms.ticket)
        return self._writer

    def release(self) -> None:
        """Let the other writes continue."""
        self._may_reuse = self._is_reused = False
        if self._writer is not None:
            self._waits.release(self._writer)
            # Rename the writer's holds, so that a delayed release message cannot end its next hold.
            terms, count = self._writer.terms, self._writer.take_count
            self._writer.terms = terms._replace(name=f"{terms.name.partition('+')[0]}+{count}")
