"""Feeds that tell what a test says: each event is at the position that is its place in the list, from 1."""

from __future__ import annotations

import asyncio

from raftdoc.database.changes.batches import Batch, Event, FeedBatch
from raftdoc.database.changes.feeds import Since
from raftdoc.database.changes.scope import Scope, Subject
from raftdoc.database.changes.token import Reached, decode_token
from raftdoc.errors import RaftdocError
from raftdoc.ids import GroupId
from raftdoc.routing.requests import Request


class FakeFeeds:
    def __init__(self) -> None:
        self.epoch = b"life"
        self.events: list[Event] = []
        self.missing: tuple[GroupId, ...] = ()
        self.failure: RaftdocError | None = None
        """Ends every feed that waits."""
        self.refusal: RaftdocError | None = None
        """What a feed meets that begins now."""
        self.asked: list[tuple[str, Subject, Since]] = []
        self._news = asyncio.Event()

    def tell(self, operation: str, id: str, document: bytes | None = None) -> None:
        reached = Reached(len(self.events) + 1)
        self.events.append(Event(operation, reached, "orders", b'"%b"' % id.encode(), 62, 7, document))
        self._wake()

    def fail(self, error: RaftdocError) -> None:
        self.failure = error
        self._wake()

    def end(self) -> None:
        self._wake()

    async def follow(self, request: Request, database: str, scope: Scope, since: Since, *, wait_ms: int) -> FeedBatch:
        self.asked.append((database, scope.subject, since))
        if self.refusal is not None:
            raise self.refusal
        position = len(self.events) if since == "now" else 0
        if isinstance(since, bytes):
            position = decode_token(since, self.epoch, scope.name).position
        if wait_ms and position == len(self.events) and self.failure is None:
            try:
                async with asyncio.timeout(wait_ms / 1000):
                    await self._news.wait()
            except TimeoutError:
                pass
        if self.failure is not None and wait_ms:
            raise self.failure
        return FeedBatch(
            self.epoch, Batch(tuple(self.events[position:]), Reached(len(self.events))), missing=self.missing
        )

    def _wake(self) -> None:
        self._news.set()
        self._news = asyncio.Event()
