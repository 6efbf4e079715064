"""The hubs of a node: starts and ends them, and chooses the one for a stream's queries."""

from __future__ import annotations

from collections.abc import Iterable

from raftdoc.database.live.hub import STOPPING_MESSAGE, LiveHub
from raftdoc.database.live.runs import LiveResources, Subscriber, WantedQuery
from raftdoc.errors import Draining
from raftdoc.ids import GroupId


class HubTable:
    def __init__(self, resources: LiveResources) -> None:
        self._resources = resources
        self._store = resources.store
        self._hubs: dict[tuple[str, GroupId | None], LiveHub] = {}
        self._is_ending = False

    def find_sole_shard(self, database: str, queries: Iterable[WantedQuery]) -> GroupId | None:
        """Return the shard that has all documents in the covers of the queries, or None if there is no such shard.

        The result is only a forecast, because this node's knowledge of the shard keys may be stale.
        """
        record = self._store.record_of(database)
        if record is None or not record.parts:
            return None
        shards = set()
        for scope in [scope for query in queries for scope in query.scopes]:
            shard_key = self._store.components.placements.shard_key(database, scope.collection or "")
            if shard_key is None or (shard := scope.find_sole_shard(shard_key, len(record.parts))) is None:
                return None
            shards.add(shard)
        return record.parts[shards.pop()] if len(shards) == 1 else None

    def join(self, database: str, shard: GroupId | None, subscriber: Subscriber) -> LiveHub:
        """Add a stream to the hub of a shard, or of the whole database.

        Raises:
            Draining: this node is stopping.
        """
        if self._is_ending:
            raise Draining(STOPPING_MESSAGE)
        hub = self._hubs.get((database, shard))
        if hub is None or hub.error is not None:
            hub = self._hubs[database, shard] = LiveHub(self._resources, database, shard)
            self._store.components.detached_tasks.start(hub.follow())
        hub.subscribers[subscriber] = None
        return hub

    def leave(self, database: str, hub: LiveHub, subscriber: Subscriber) -> None:
        hub.remove(subscriber)
        if not hub.subscribers and self._hubs.get((database, hub.shard)) is hub:
            del self._hubs[database, hub.shard]

    def shut_down(self) -> None:
        self._is_ending = True
        for hub in self._hubs.values():
            hub.end(Draining(STOPPING_MESSAGE))

    def count_streams(self) -> int:
        return sum([len(hub.subscribers) for hub in self._hubs.values()])
