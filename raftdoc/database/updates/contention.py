"""Writers that want the first document that matches a filter. Those that lost it to another writer take turns.

Workers that take jobs all want the same document. If each of them looked again by itself, every job would cost as many
searches and commands as there are workers, and some would lose until their deadline. The first try is free: a writer
without competitors waits for nobody. But a writer joins the queue at once if it finds a document that another one is
writing, or that the first in the queue wants: else writers that come later could win again and again. A turn ends after
a while, though its writer may continue: with a filter that reads the whole collection it would keep writers waiting
that find their documents at once.

The shards of an update of many large documents take such turns too, chunk by chunk.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final, TypeAlias
from weakref import WeakValueDictionary

from raftdoc.errors import DeadlineExceeded
from raftdoc.limits import NS_PER_S

TURN_S: Final = 1.0
OVERTAKEN: Final = "other writes changed what this request had found, so it tried again: "
BEHIND_WRITERS: Final = "the deadline passed while other writers changed the documents that the filter matches"
BEHIND_SHARDS: Final = "the deadline passed while the shards changed their large documents one after the other"

Wants: TypeAlias = Callable[[dict[str, Any]], bool]
"""Says whether a writer may want a document."""
Subject: TypeAlias = tuple[str, str, bytes]
"""Database, collection and id key. Without a key: whichever document a filter finds."""


def blame_contention(error: DeadlineExceeded) -> None:
    """Add the cause to the timeout of a writer that has lost. Alone, it blames whatever the last try waited for."""
    # The leader may have added it already.
    error.detail = OVERTAKEN + error.detail.removeprefix(OVERTAKEN)


class ContentionQueues:
    """The queues of one node. A writer that has lost on another node comes to the leader (`Updates`), so all wait
    there."""

    def __init__(
        self, now_ns: Callable[[], int], late_detail: str = BEHIND_WRITERS, turn_s: float | None = None
    ) -> None:
        """`turn_s`: how long a turn lasts, if not TURN_S."""
        self._turn_s = turn_s
        self._late_detail = late_detail
        self._now_ns = now_ns
        self._turns: WeakValueDictionary[Subject, asyncio.Lock] = WeakValueDictionary()
        self._wants: dict[Subject, Wants] = {}
        """What the writers want whose turn it is."""
        self.writing: set[Subject] = set()
        """The documents that writers have found, until the first of their commands is answered."""

    def is_wanted(self, subject: Subject, document: dict[str, Any] | None) -> bool:
        """Return whether a writer whose turn it is wants a document. None: it is too large to look into."""
        if subject in self._wants:
            return True
        wants = self._wants.get((*subject[:2], b""))
        return wants is not None and document is not None and wants(document)

    def is_taken(self, subject: Subject) -> bool:
        """Return whether a writer would have to wait for its turn."""
        turn = self._turns.get(subject)
        return turn is not None and turn.locked()

    @asynccontextmanager
    async def turn(
        self, database: str, collection: str, deadline_ns: int, *, key: bytes = b"", wants: Wants | None = None
    ) -> AsyncIterator[None]:
        """Wait for this writer's turn, in the order of arrival.

        A writer that names its document by a `key` waits only for others that name it.

        Raises:
            DeadlineExceeded: it was not in time; nothing was done.
        """
        subject = database, collection, key
        turn = self._turns.setdefault(subject, asyncio.Lock())
        try:
            async with asyncio.timeout(max(0, deadline_ns - self._now_ns()) / NS_PER_S):
                await turn.acquire()
        except TimeoutError:
            raise DeadlineExceeded(self._late_detail, outcome="not_applied") from None
        has_turn = True
        if wants is not None:
            self._wants[subject] = wants

        def end() -> None:
            nonlocal has_turn
            if has_turn:
                has_turn = False
                self._wants.pop(subject, None)
                turn.release()

        timer = asyncio.get_running_loop().call_later(self._turn_s or TURN_S, end)
        try:
            yield
        finally:
            timer.cancel()
            end()
