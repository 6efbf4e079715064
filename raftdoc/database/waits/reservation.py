"""Prevents an update that is computed outside the state machine from starving on a contended document.

Such an update, for example a pipeline, reads the document and is stored only if the revision is still the same. Plain
update operators run inside the state machine and never lose a race, so a steady stream of them would make the computed
update fail every time. It therefore takes an advisory lock (a hold) on the document before it reads it.

An update locks the whole collection if other writes keep invalidating its search, or keep changing which document
matches first.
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
"""How many different documents other writers may take away from an update before it locks the whole collection.

If each attempt of the update finds another document, a lock on one document does not help. A single loss is tolerated,
because it is normal for the workers of a job queue.
"""


class DocumentReservation:
    """The advisory locks of one update. Each `reserve` call replaces the earlier locks. Call `release` when done."""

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
        """The request with which to send the update's commands.

        The first `reserve` call replaces it with a copy that is exempt from the update's own locks, so do not cache it.
        """
        self._database = database
        self._collection = collection
        self._writer: Writer | None = None
        self._tried_key: bytes | None = None
        self._lost_count = 0
        self._may_reuse = self._is_reused = False

    async def reserve(self, group: GroupId, id_keys: Sequence[bytes]) -> None:
        """Wait for advisory locks on the first HELD_DOCUMENTS_MAX documents. Raises the same errors as `Waits.wait`."""
        documents = [(self._collection, key) for key in id_keys[:HELD_DOCUMENTS_MAX]]
        await self._waits.wait(self._get_writer(), self.request, {group: documents})

    async def wait_for_transaction(self, group: GroupId, id_key: bytes) -> bool:
        """If a transaction has locked a document, wait for a limited time. Return True if the transaction has ended.

        The caller must then repeat its search. A command sent right away would wait just as long, and would then
        probably fail, because the transaction has changed the document. This method keeps no lock, so all updates that
        have waited for the transaction can commit together.
        """
        document = self._collection, id_key
        if not self._waits.is_held_by_transaction(group, document):
            return False
        self._waits.free_slot(self.request)
        has_ended = await self._waits.take(self._get_writer(), {group: [document]}, self.request.deadline_ns)
        self.release()
        return has_ended

    async def reserve_collection(self, groups: Sequence[GroupId]) -> None:
        """Wait for an advisory lock on the whole collection in each group. Give up silently if the queue stalls."""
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
        """After a lost race, lock the document or the collection if the next attempt would probably lose again.

        Return True if a lock was requested, in which case the caller must repeat its search of `groups`. `read_sets`
        describe what the search read in each group, and `document` is its match: the write succeeds only if both are
        unchanged. `has_moved` means that a different document is now the first match. Raises the same errors as
        `Waits.wait`.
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
        # Lock the document even if the whole collection is locked, because a collection lock does not wait for an open
        # transaction that has written the document.
        documents = {group: [(self._collection, b"")] for group in groups if is_wide}
        documents.setdefault(document[0], []).append((self._collection, document[1]))
        await self._waits.wait(self._get_writer(), self.request, documents)
        self._may_reuse = is_wide and len(groups) > 1
        return True

    def try_reuse(self) -> bool:
        """After an attempt has lost to a concurrent write, return whether to search once more under the current locks.

        A collection that spans several groups is locked one node at a time. So a transaction can start writing before
        the last lock is granted, and make the attempt fail. Keeping the locks shuts out further transactions, whereas
        releasing and retaking them would give another transaction the same chance.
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
            # Locks are released by name. Use a new name from now on, so that a delayed release message cannot end a
            # lock that this writer takes later.
            terms, count = self._writer.terms, self._writer.take_count
            self._writer.terms = terms._replace(name=f"{terms.name.partition('+')[0]}+{count}")
