"""Feeds: whether each reader was told all that changed, once, in its order, and nothing else.

The measure is the list of all changes: of a simulated cluster as it was applied, of a real one as the healed cluster
tells it, once that agrees with what clients wrote.

A reader that begins with changes is told a piece of that list without a gap. One that begins with documents is told
each of them once, then all its later changes; at `ready` it has the documents of one moment, and what has changed since
follows. It is told every removal since it began, also of a document that has not come yet.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.simulation.checkers.verdict import Report, report

Key: TypeAlias = "tuple[str, str]"


HIDDEN: Final = "hidden"
REMOVALS: Final = frozenset({"delete", "leave", "drop"})


class FeedEvent(NamedTuple):
    """One event of a feed.

    Among all changes, HIDDEN stands for one that was made while no log was kept: no reader is told of it, or past it.
    """

    operation: str
    collection: str = ""
    id: str = ""
    """As JSON; empty where a collection was dropped."""
    revision: int | None = None
    document: Mapping[str, Any] | None = None
    together: int = 1

    @property
    def version(self) -> object:
        return self.revision, self.document

    def __str__(self) -> str:
        together = f"with {self.together - 1} others" if self.together > 1 else ""
        return f"{self.operation} {self.collection}/{self.id} {self.document or ''} {together}".rstrip()


class Reading(NamedTuple):
    """What one reader was told, over all its streams."""

    name: str
    told: Sequence[FeedEvent]
    collection: str | None = None
    """None: all of them."""
    means: Callable[[Mapping[str, Any]], bool] | None = None
    """Its filter: whether a document is one of its own."""
    has_documents: bool = False
    """It begins with the documents that there are."""
    ends: Sequence[int] = ()
    """After how many events a batch ended: never within what became visible together."""
    is_through: bool = False
    """It was read to the end of all changes."""
    least: int = 0
    """How many changes there were for certain when it began."""
    most: int | None = None
    """How many there may have been when it was first answered."""

    def has(self, document: Mapping[str, Any] | None) -> bool:
        return document is not None and (self.means is None or self.means(document))


class _Seen(NamedTuple):
    """A change as a reader is told of it."""

    place: int
    """Its number among all changes, from 1."""
    group: int
    """The number of the first change that became visible with it."""
    told: FeedEvent


def check_feeds(changes: Sequence[FeedEvent], readings: Iterable[Reading]) -> Report:
    """Return whether every reader was told what it should be; `changes` are those of a feed without a filter."""
    return report("feeds", [f"{one.name}: {fault}" for one in readings for fault in _judge(changes, one)])


def documents_of(events: Iterable[FeedEvent]) -> dict[Key, object]:
    """Return the version of each document that there is after some events."""
    documents: dict[Key, object] = {}
    for event in events:
        replay(documents, event)
    return documents


def replay(documents: dict[Key, object], event: FeedEvent) -> list[Key]:
    """Do what an event says; return the documents that it touches."""
    if event.operation == "drop":
        gone = [key for key in documents if key[0] == event.collection]
        for key in gone:
            del documents[key]
        return gone
    key = event.collection, event.id
    if event.document is None or event.operation == "leave":
        documents.pop(key, None)
    else:
        documents[key] = event.version
    return [key]


def _judge(changes: Sequence[FeedEvent], reading: Reading) -> Iterator[str]:
    seen = list(_seen_by(reading, changes))
    told = [event for event in reading.told if event.operation != "ready"]
    ready_count = len(reading.told) - len(told)
    if not int(reading.has_documents and reading.is_through) <= ready_count <= int(reading.has_documents):
        yield f"was told `ready` {ready_count} times"
    if reading.has_documents:
        at = next((at for at, event in enumerate(reading.told) if event.operation == "ready"), None)
        yield from _judge_documents(seen, told if at is None else told[:at], reading)
        if at is not None:
            yield from _judge_ready(seen, told[:at], told[at:], reading)
        # The removals alone are a feed without a gap, through the documents and beyond them.
        seen = [one for one in seen if one.told.operation in REMOVALS]
        told = [event for event in told if event.operation in REMOVALS]
        reading = reading._replace(ends=())
    start, faults = _follow(seen, told, reading)
    yield from faults
    if start is None or faults:
        return
    if start < len(seen) and told and seen[start].place <= reading.least:
        yield f"was told {told[0]}, which was over before it began"
    missed = [one for one in seen[:start] if reading.most is not None and one.place > reading.most]
    if missed:
        yield f"was not told {missed[0].told}, which came after it had begun"


def _seen_by(reading: Reading, changes: Sequence[FeedEvent]) -> Iterator[_Seen]:
    """Yield the changes as a feed with this scope tells them."""
    visible: set[Key] = set()
    group, left = 0, 0
    for place, change in enumerate(changes, 1):
        if not left:
            group, left = place, change.together
        left -= 1
        if reading.collection not in (None, change.collection):
            continue
        told: FeedEvent | None = change
        if change.operation == "drop":
            visible = {key for key in visible if key[0] != change.collection}
        elif reading.means is not None:
            key, is_meant = (change.collection, change.id), reading.has(change.document)
            told = _filtered(change, is_meant, key in visible)
            (visible.add if is_meant else visible.discard)(key)
        if told is not None:
            yield _Seen(place, group, told)


def _filtered(change: FeedEvent, is_meant: bool, was_meant: bool) -> FeedEvent | None:
    """Return a change as a filter tells it; None: it does not."""
    if change.operation == HIDDEN:
        return change if is_meant else change._replace(document=None)
    if is_meant:
        return change if was_meant or change.operation == "insert" else change._replace(operation="enter")
    if not was_meant:
        return None
    if change.operation == "delete":
        return change
    return change._replace(operation="leave", document=None, revision=None)


def _follow(seen: Sequence[_Seen], told: Sequence[FeedEvent], reading: Reading) -> tuple[int | None, list[str]]:
    """Return where in the list a reader began, None if nothing says, and what it was told wrongly from there on."""
    if not told:
        return (len(seen) if reading.is_through else None), []
    starts = [at for at, one in enumerate(seen) if one.told == told[0]]
    if not starts:
        return None, [f"was told {told[0]}, which never happened"]
    lengths = {at: _common(seen, at, told) for at in starts}
    # The same may happen twice, as when a document leaves a filter. One place where the reader can have begun will do.
    start = max(starts, key=lambda at: (lengths[at], _fits(seen, at, lengths[at], reading), at))
    length = lengths[start]
    if length < len(told):
        expected = seen[start + length].told if start + length < len(seen) else "nothing"
        return start, [f"was told {told[length]} after {told[length - 1]}, where {expected} comes next"]
    if reading.is_through and start + length < len(seen):
        return start, [f"was not told {seen[start + length].told}, which came last"]
    return start, _halves(seen, start, reading, len(reading.told) - len(told))


def _fits(seen: Sequence[_Seen], start: int, length: int, reading: Reading) -> bool:
    """Return whether a reader can have begun at a place, by what is known of its beginning and its end."""
    is_too_late = start > 0 and reading.most is not None and seen[start - 1].place > reading.most
    is_at_end = not reading.is_through or start + length == len(seen)
    return seen[start].place > reading.least and not is_too_late and is_at_end


def _common(seen: Sequence[_Seen], start: int, told: Sequence[FeedEvent]) -> int:
    """Return how many events from a place on are as they were told."""
    pairs = enumerate(zip(told, seen[start : start + len(told)], strict=False))
    length = min(len(told), len(seen) - start)
    return next((at for at, (event, one) in pairs if event != one.told), length)


def _halves(seen: Sequence[_Seen], start: int, reading: Reading, before: int) -> list[str]:
    """Return where a batch ended in the midst of what became visible together; `before` events were told earlier."""
    places = [start + end - before for end in reading.ends if end > before]
    return [
        f"a batch ended with {seen[at - 1].told}, and {seen[at].told} became visible with it"
        for at in places
        if start < at < len(seen) and seen[at - 1].group == seen[at].group
    ]


# With documents first -----------------------------------------------------------------------------


def _judge_documents(seen: Sequence[_Seen], told: Sequence[FeedEvent], reading: Reading) -> Iterator[str]:
    """Judge what came before `ready`, document by document: it comes once, then each of its later changes."""
    histories: dict[Key, list[_Seen]] = {}
    for one in seen:
        histories.setdefault((one.told.collection, one.told.id), []).append(one)
    drops = [one for one in seen if one.told.operation == "drop"]
    heard: dict[Key, list[FeedEvent]] = {}
    highest = "", ""
    for event in told:
        if event.operation != "drop":
            events = heard.setdefault((event.collection, event.id), [])
            # Documents come in the order of their ids, and the ids of all workloads are plain texts.
            rank = event.collection, event.id.strip('"')
            if event.operation not in REMOVALS:
                highest = max(highest, rank)
            elif rank < highest and all(one.operation in REMOVALS for one in events):
                yield f"was told {event} without the document, although later documents had come"
            events.append(event)
            continue
        for key, events in heard.items():
            if key[0] == event.collection:
                events.append(event)
    for key, events in heard.items():
        history = sorted(histories.get(key, []) + [one for one in drops if one.told.collection == key[0]])
        yield from _judge_document(history, events, reading)


def _judge_document(history: Sequence[_Seen], events: Sequence[FeedEvent], reading: Reading) -> Iterator[str]:
    early = list(takewhile(lambda event: event.operation in REMOVALS, events))
    events = events[len(early) :]
    if not events:
        return
    first = events[0]
    starts = [
        at for at, one in enumerate(history) if one.told.document is not None and one.told.version == first.version
    ]
    if first.operation not in ("insert", "enter") or not starts:
        yield f"was told {first} first, which is no state of the document"
        return
    removals = [one.told for one in history[: starts[0]] if one.told.operation in REMOVALS]
    if early and removals[-len(early) :] != early:
        yield f"was told {early[-1]} before {first}, which did not come after it"
    following = history[starts[0] + 1 :]
    if following and following[0].place <= reading.least:
        yield f"was told {first}, which was no longer so when it began"
    for at, event in enumerate(events[1:]):
        if at >= len(following) or following[at].told != event:
            expected = following[at].told if at < len(following) else "nothing"
            yield f"was told {event} after {events[at]}, where {expected} comes next for this document"
            return


def _judge_ready(
    seen: Sequence[_Seen], before: Sequence[FeedEvent], after: Sequence[FeedEvent], reading: Reading
) -> Iterator[str]:
    """Judge that a reader had the documents of one moment at `ready`, and was told what changed from then on."""
    built = documents_of(before)
    moments = [at for at in _moments(seen, built) if at in {0, len(seen)} or seen[at - 1].group != seen[at].group]
    if not moments:
        yield f"had documents at `ready` that were never there together: {_shown(built)}"
        return
    fitting = [at for at in moments if _common(seen, at, after) == len(after)]
    if reading.is_through:
        fitting = [at for at in fitting if at + len(after) == len(seen)]
    if not fitting:
        at = max(moments, key=lambda at: _common(seen, at, after))
        length = _common(seen, at, after)
        event = after[length] if length < len(after) else "nothing"
        expected = seen[at + length].told if at + length < len(seen) else "nothing"
        yield f"was told {event} after `ready`, where {expected} comes next"
        return
    if fitting[-1] < len(seen) and seen[fitting[-1]].place <= reading.least:
        yield f"was told `ready` before {seen[fitting[-1]].told}, which was over before it began"
    yield from _halves(seen, fitting[0], reading, len(before) + 1)


def _moments(seen: Sequence[_Seen], built: Mapping[Key, object]) -> Iterator[int]:
    """Yield after how many changes the documents were as a reader has them."""
    documents: dict[Key, object] = {}
    differing = set(built)
    if not differing:
        yield 0
    for count, one in enumerate(seen, 1):
        for key in replay(documents, one.told):
            (differing.discard if documents.get(key) == built.get(key) else differing.add)(key)
        if not differing:
            yield count


def _shown(documents: Mapping[Key, object]) -> str:
    names = sorted(f"{collection}/{id}" for collection, id in documents)
    return ", ".join(names[:8]) + (", ..." if len(names) > 8 else "")
