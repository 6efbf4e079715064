"""An index of the waiting feeds of a group, used to find the feeds that a change is relevant to. No I/O.

Feeds with the same scope share one `Subscription`, so their filter is evaluated once. If the filter requires one of a
few values, as `{"customer": "ada"}` does, the subscription is indexed by those values. All other subscriptions are
evaluated for every change in their collection. Live queries keep their read sets in the same kind of index.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from typing import Any, Final, Generic, TypeAlias, TypeVar

from raftdoc.database.changes.batches import BATCH_BYTES, EVENT_OVERHEAD_BYTES, ChangeFeedEvent, build_event
from raftdoc.database.changes.scope import DocumentParser, FeedScope, FieldKeys
from raftdoc.document.key import ascending_key
from raftdoc.document.pieces import decode_json
from raftdoc.errors import InvalidQuery, NotIndexable, QueryOverBudget
from raftdoc.levels import CLUSTER_VERSION_MIN
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.work import IndexingBudget
from raftdoc.statemachine.changes.log import LoggedChange

Waiter = TypeVar("Waiter", bound=Hashable)
SubscriptionsByScope: TypeAlias = "dict[bytes, Subscription[Any]]"
INDEXED_PATHS_MAX: Final = 32
"""The maximum number of indexed paths per collection. Filters on other paths are evaluated for every change."""


class Subscription(Generic[Waiter]):
    """The waiting feeds that have the same scope."""

    __slots__ = ("byte_count", "events", "keys", "scope", "waiters")

    def __init__(self, scope: FeedScope, keys: FieldKeys | None) -> None:
        self.scope = scope
        self.keys = keys
        """The keys under which the subscription is indexed, or None if it is not."""
        self.waiters: dict[Waiter, None] = {}
        self.events: list[ChangeFeedEvent] = []
        self.byte_count = 0

    @property
    def is_full(self) -> bool:
        """Whether the collected events have reached the size limit of one batch."""
        return self.byte_count >= BATCH_BYTES

    def take_events(self) -> tuple[ChangeFeedEvent, ...]:
        """Return the collected events and clear the list."""
        events = tuple(self.events)
        self.events, self.byte_count = [], 0
        return events

    def collect_if_in_scope(self, change: LoggedChange, parsed: ParsedDocumentCache) -> bool:
        """Collect a change if it is in the scope, and return whether it was."""
        try:
            operation = self.scope.operation_of(change, parsed)
        except QueryOverBudget:
            # Mark the interest as full. Each feed then reads the change itself, hits the same error, and reports it to
            # its reader.
            self.byte_count = BATCH_BYTES
            return True
        if operation is None:
            return False
        if not self.is_full:
            event = build_event(change, operation, self.scope)
            self.events.append(event)
            self.byte_count += EVENT_OVERHEAD_BYTES + event.byte_count
        return True


class _CollectionSubscriptions:
    """The subscriptions to one collection, or those that cover all collections."""

    __slots__ = ("_by_path", "_unindexed", "members")

    def __init__(self) -> None:
        self.members: SubscriptionsByScope = {}
        self._unindexed: SubscriptionsByScope = {}
        self._by_path: dict[str, tuple[KeyMaker, dict[bytes, SubscriptionsByScope]]] = {}

    def add(self, scope: FeedScope) -> Subscription[Any]:
        # Choose the least crowded keys. In `{"done": false, "team": 7}`, only the team narrows the candidates.
        keys = min(filter(self._can_index, scope.key_choices), key=self._estimate_crowding, default=None)
        subscription: Subscription[Any] = Subscription(scope, keys)
        self.members[scope.name] = subscription
        if keys is None:
            self._unindexed[scope.name] = subscription
        for path, key in keys or ():
            if path not in self._by_path:
                self._by_path[path] = parse_index_definition({"fields": {path: 1}}).create_key_maker(), {}
            self._by_path[path][1].setdefault(key, {})[scope.name] = subscription
        return subscription

    def discard(self, subscription: Subscription[Any]) -> None:
        name = subscription.scope.name
        del self.members[name]
        self._unindexed.pop(name, None)
        for path, key in subscription.keys or ():
            by_key = self._by_path[path][1]
            del by_key[key][name]
            if not by_key[key]:
                del by_key[key]
            if not by_key:
                del self._by_path[path]

    def find_candidates(self, bodies: Sequence[bytes], parse: DocumentParser) -> Iterable[Subscription[Any]]:
        """Return the subscriptions whose filter may match one of the documents. Without documents, return all."""
        if not bodies:
            return self.members.values()
        found = {**self._unindexed}
        try:
            for path, (maker, by_key) in self._by_path.items():
                for document in map(parse, bodies):
                    for key in _keys_at(document, path, maker):
                        found |= by_key.get(key, {})
        except NotIndexable:
            return self.members.values()
        return found.values()

    def _can_index(self, keys: FieldKeys) -> bool:
        new_paths = {path for path, _ in keys} - self._by_path.keys()
        try:
            for path in new_paths:
                parse_index_definition({"fields": {path: 1}})
        except InvalidQuery:
            return False
        return len(self._by_path) + len(new_paths) <= INDEXED_PATHS_MAX

    def _estimate_crowding(self, keys: FieldKeys) -> float:
        """Return the size of the keys' buckets, each weighted by the chance that a change has its key."""
        crowding = 0.0
        for path, key in keys:
            by_key = self._by_path[path][1] if path in self._by_path else {}
            crowding += (len(by_key.get(key, ())) + 1) / (len(by_key) + (key not in by_key))
        return crowding


def list_versions(change: LoggedChange | ChangeFeedEvent) -> list[bytes]:
    """Return the versions of a changed document, or [] if the old one is unknown and may have matched any filter."""
    is_known = change.old is not None or change.operation == "insert"
    return [body for body in (change.document, change.old) if body is not None] if is_known else []


def _keys_at(document: dict[str, Any], path: str, maker: KeyMaker) -> Iterable[bytes]:
    if "." not in path and type(value := document.get(path)) in (str, int, bool):
        # Fast path: a top-level scalar has one key.
        return (ascending_key(value),)
    # This runs on the event loop, so use the lower work limits of the oldest cluster version.
    return maker.build_entries(document, IndexingBudget(None, CLUSTER_VERSION_MIN)).entries


class ParsedDocumentCache:
    """Caches the parsed documents of one change, so that they are parsed once for all interests."""

    __slots__ = ("_known",)

    def __init__(self) -> None:
        self._known: list[tuple[bytes, Any]] = []

    def __call__(self, body: bytes) -> Any:
        for its_body, document in self._known:
            if its_body is body:
                return document
        document = decode_json(body)
        self._known.append((body, document))
        return document


class SubscriptionIndex(Generic[Waiter]):
    def __init__(self) -> None:
        self._interests: dict[bytes, Subscription[Waiter]] = {}
        self._listeners: dict[str | None, _CollectionSubscriptions] = {}

    def __bool__(self) -> bool:
        return bool(self._interests)

    def add(self, scope: FeedScope, waiter: Waiter) -> None:
        interest = self._interests.get(scope.name)
        if interest is None:
            listeners = self._listeners.setdefault(scope.collection, _CollectionSubscriptions())
            interest = self._interests[scope.name] = listeners.add(scope)
        interest.waiters[waiter] = None

    def discard(self, scope: FeedScope, waiter: Waiter) -> None:
        """Remove a waiter. Do nothing if it has already been woken and removed."""
        interest = self._interests.get(scope.name)
        if interest is not None and waiter in interest.waiters:
            del interest.waiters[waiter]
            if not interest.waiters:
                self.remove(interest)

    def remove(self, interest: Subscription[Waiter]) -> None:
        del self._interests[interest.scope.name]
        listeners = self._listeners[interest.scope.collection]
        listeners.discard(interest)
        if not listeners.members:
            del self._listeners[interest.scope.collection]

    def list_subscriptions(self) -> list[Subscription[Waiter]]:
        return list(self._interests.values())

    def dispatch_change(self, change: LoggedChange, parsed: ParsedDocumentCache) -> list[Subscription[Waiter]]:
        """Offer a change to the interests that it may be relevant to, and return those that accepted it."""
        found = self.find_candidates(change.collection, change.new_name, list_versions(change), parsed)
        return [interest for interest in found if interest.collect_if_in_scope(change, parsed)]

    def covers(self, collection: str, new_name: str) -> bool:
        """Return whether `find_candidates` can find anything for a change in this collection."""
        return not collection or not self._listeners.keys().isdisjoint((collection, None, new_name))

    def find_candidates(
        self, collection: str, new_name: str, bodies: Sequence[bytes], parse: DocumentParser
    ) -> list[Subscription[Waiter]]:
        """Return the subscriptions that a change may be relevant to. `bodies` are the versions of its document.

        A change that names no collection applies to all collections, and one without `bodies` to all filters.
        """
        listening: Iterable[_CollectionSubscriptions | None] = self._listeners.values()
        if collection:
            listening = map(self._listeners.get, [collection, None, new_name] if new_name else [collection, None])
        return [interest for each in listening if each is not None for interest in each.find_candidates(bodies, parse)]
