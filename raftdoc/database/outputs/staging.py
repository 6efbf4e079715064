"""$out in several steps into a collection that its pipeline reads: saves the result before the first step.

Those steps destroy what the result was made of, so no second run could make it again. The node cannot just rename the
staging collection: a database with parts has no renames, and the caller may own only some documents of the target.

No retry finishes from the saved result. It may come hours later, and would undo all writes since then.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from raftdoc.access.staging import staging_name
from raftdoc.database.outcomes import error_of, not_applied
from raftdoc.database.outputs.asked import Output
from raftdoc.database.outputs.progress import BEGUN, Progress, Saved
from raftdoc.database.store import Store, unless_missing
from raftdoc.database.writes.bulk_writes import BulkItem
from raftdoc.document import id_text
from raftdoc.errors import InvalidName, RaftdocError
from raftdoc.limits import NAME_LENGTH_MAX, NS_PER_S
from raftdoc.statemachine.update_steps import Mode

log = logging.getLogger("raftdoc.database")

SAVED_AT_ONCE: Final = 4000
DROP_NS_MIN: Final = NS_PER_S
"""The drop gets this long even after the deadline of the request."""


class Staging:
    """The staging collection of one attempt."""

    def __init__(self, store: Store, progress: Progress, output: Output, bytes_max: int) -> None:
        self._store = store
        self._progress = progress
        self._output = output
        self._bytes_max = bytes_max
        self._own: Saved | None = None

    async def save(self, put: Sequence[BulkItem]) -> None:
        """Write the result, and tell other attempts that the target changes from now on. The caller has the lease.

        Raises:
            InvalidName: the name of the target leaves no room for the suffix.
            OutcomeUnknown: another attempt was quicker.
        """
        if put:
            name = staging_name(self._output.collection, len(put), self._progress.lease.attempt)
            if len(name) > NAME_LENGTH_MAX:
                raise InvalidName(
                    f"a large $out into its own source saves its result first, and the name {name} is too long for "
                    "that. Write to another collection, and then $out from there"
                )
            self._own = Saved(name, len(put))
            with not_applied():
                for start in range(0, len(put), SAVED_AT_ONCE):
                    await self._write(name, put[start : start + SAVED_AT_ONCE])
        self._progress.saved = self._own
        await self._progress.note(BEGUN)

    async def clear(self) -> None:
        """Drop what any attempt has saved. Call it when the target has the whole result."""
        for saved in dict.fromkeys([self._own, self._progress.saved]):
            await self._drop(saved)
        self._progress.saved = None

    async def clear_after(self, error: RaftdocError) -> None:
        """Drop what this attempt has saved, if it has certainly not changed the target."""
        progress = self._progress
        if progress.saved == self._own:
            if progress.written or error.outcome != "not_applied":
                return
            progress.saved = None
        await self._drop(self._own)

    async def _write(self, name: str, items: Sequence[BulkItem]) -> None:
        await self._progress.keep_lease()
        bulk = await self._store.write_bulk(
            self._progress.step(), self._output.database, name, items, mode=Mode.UNORDERED, bytes_max=self._bytes_max
        )
        for item, result in zip(items, bulk.results, strict=True):
            if result.code != "ok":
                names = {"collection": self._output.collection, "document": id_text(item.id)}
                raise error_of(result.code, names, result.reason)

    async def _drop(self, saved: Saved | None) -> None:
        if saved is None:
            return
        # The node drops it, because an $out needs no right to drop collections.
        request = self._store.own_request(max(self._progress.step().deadline_ns, self._store.now_ns() + DROP_NS_MIN))
        try:
            with unless_missing():
                await self._store.drop_collection(request, self._output.database, saved.collection)
        except RaftdocError as error:
            # The answer has to tell what became of the target, and this changes nothing of that.
            log.warning(
                "$out could not drop a staging collection that it no longer needs database=%s collection=%s reason=%s",
                self._output.database,
                saved.collection,
                error.code,
            )
