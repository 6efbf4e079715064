"""Runs the lookups in a caller's grants, and binds their results to a request. See `access.lookups`.

Both dispatchers call `bind` before a handler runs, and whatever outlives a request calls `renew`. The lookups are
linearizable, so no request that starts after a member was removed has the old values, on any node.

A result is cached with the applied index that each group which can have its matches had before the query. It is valid
as long as none of them has changed the source collection since. A leader with a lease knows that; other nodes send
LAST_CHANGES. The collection's digest would not do, because it returns to an earlier value when a member joins and
leaves. A source that is replaced by one with another distribution changes in every group.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Sequence
from typing import Any, Final, NamedTuple

import msgpack
import orjson

from raftdoc.access.lookups import Lookup, LookupResult
from raftdoc.access.rights import Rights
from raftdoc.database import rpcs
from raftdoc.database.store import DocumentStore
from raftdoc.document import encode_json
from raftdoc.document.tagged import tag_of
from raftdoc.errors import IndexRequired, InvalidRequest, IsView, NotFound, RaftdocError, Resharded
from raftdoc.ids import GroupId, Index
from raftdoc.limits import KIB, LOOKUP_BYTES_MAX, LOOKUP_MATCHES_MAX, MIB
from raftdoc.primitives.type_tags import BINARY_TAG, DECIMAL_TAG, LONG_TAG, OBJECT_ID_TAG
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.query.sharded.targets import target_shards
from raftdoc.query.values.collation import specification_of
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.placement import to_query_shards
from raftdoc.routing.requests import Request, RequestOwner
from raftdoc.statemachine.shards.service import Distribution

log = logging.getLogger("raftdoc.database")

CACHE_BYTES_MAX: Final = 64 * MIB
"""Enough for several thousand active users with a few dozen values each."""
ENTRY_OVERHEAD_BYTES: Final = 8 * KIB
PARSED_SIZE_FACTOR: Final = 10
"""Bound rights hold the values as objects, once for each filter that has the lookup."""
_KEY_TAGS: Final = frozenset({BINARY_TAG, DECIMAL_TAG, LONG_TAG, OBJECT_ID_TAG})


class _Layout(NamedTuple):
    """What decides which groups can have the matches of lookups, as this node knows it."""

    groups: tuple[GroupId, ...] = ()
    """The primary shard first. Empty if the database is unknown."""
    distributions: Sequence[Distribution] = ()
    """One for each source. Empty without shards."""


class _Position(NamedTuple):
    """The state of a database before its lookups were run."""

    sources: list[str]
    indexes: dict[GroupId, Index]
    """The applied index of each group that can have matches. Empty if that is not known."""
    layout: _Layout = _Layout()


class _Entry(NamedTuple):
    rights: Rights
    positions: dict[str, _Position]
    """By database."""


class LookupBinder:
    def __init__(self, store: DocumentStore) -> None:
        self._store = store
        self._directory, self._placements = store.components.directory, store.components.placements
        self._cache: dict[Rights, _Entry] = {}
        """The latest bound rights, by the unbound ones."""
        self._cached_bytes = 0

    def bind(self, owner: RequestOwner) -> Awaitable[None] | None:
        """Give the request's caller the current results of the queries (lookups) that its grants depend on.

        Return None if the cached results are current. Otherwise return an awaitable that refreshes them.

        Raises:
            Unavailable, DeadlineExceeded: a lookup cannot be run now.
        """
        caller = owner.request.caller
        if caller is None or not caller.rights.has_lookups:
            return None
        if owner.request.consistency == "stale":
            # Safety: a new member must not read an old state, with documents that had left the room before it joined.
            owner.request = owner.request._replace(consistency="linearizable", max_staleness_ms=None)
        unbound = caller.rights.unbound or caller.rights
        entry = self._cache.get(unbound)
        if entry is None or not self._is_current_under_lease(entry):
            return self._bind_after_barriers(owner, unbound, entry)
        owner.request = owner.request._replace(caller=caller.with_rights(entry.rights))
        return None

    async def renew(self, owner: RequestOwner) -> None:
        """Give a long-running request its caller's current rights. Raises like `bind` and `CallerResolver.refresh`."""
        owner.request = owner.request._replace(caller=self._store.access.renew_caller(owner.request.caller))
        if (binding := self.bind(owner)) is not None:
            await binding

    def _is_current_under_lease(self, entry: _Entry) -> bool:
        """Fast path: return whether no source has changed, if this node can tell that without a read barrier."""
        for database, (sources, indexes, layout) in entry.positions.items():
            if not indexes or layout != self._get_layout(database, sources):
                return False
            for group, index in indexes.items():
                if (replica := self._directory.group_replica(group)) is None:
                    return False
                machine = database_machine(replica)
                for source in sources:
                    changed = machine.last_change_index(source, is_whole=not layout.distributions)
                    if changed is None or changed > index:
                        return False
                # Safety: check the lease after reading, because the process may have been paused.
                if machine.has_locks or not replica.can_serve_lease_read(self._store.now_ns()):
                    return False
        return True

    async def _bind_after_barriers(self, owner: RequestOwner, unbound: Rights, known: _Entry | None) -> None:
        request, old = owner.request, {} if known is None else known.rights.bindings
        bindings, positions = dict(old or dict.fromkeys(unbound.list_lookups(), b"[]")), {}
        for database in dict.fromkeys([lookup.database for lookup in bindings]):
            lookups = [lookup for lookup in bindings if lookup.database == database]
            earlier = known.positions[database] if known else _Position(sorted({each.source for each in lookups}), {})
            positions[database], changed = await self._find_changed_sources(request, database, lookups, earlier)
            if outdated := [lookup for lookup in lookups if lookup.source in changed]:
                bindings.update(
                    zip(outdated, await fan_out(self._run(request, each) for each in outdated), strict=True)
                )
                if positions[database].layout != self._get_layout(database, earlier.sources):
                    # Safety: these are the wrong groups, which would look right if the new layout were evicted.
                    positions[database] = _Position(earlier.sources, {})
        for lookup, result in bindings.items():
            if isinstance(result, str) and result != old.get(lookup):
                log.warning("a lookup has failed user=%s reason=%s", unbound.name, result)
        rights = (unbound if known is None else known.rights).with_bindings(bindings)
        self._add_to_cache(unbound, _Entry(rights, positions))
        assert request.caller is not None
        owner.request = owner.request._replace(caller=request.caller.with_rights(rights))

    def _get_layout(self, database: str, sources: Sequence[str]) -> _Layout:
        if (record := self._directory.database_record(database)) is None:
            return _Layout()
        distributions = [self._placements.distribution(database, name) for name in sources] if record.parts else ()
        return _Layout((record.group, *record.parts), distributions)

    async def _find_changed_sources(
        self, request: Request, database: str, lookups: Sequence[Lookup], earlier: _Position
    ) -> tuple[_Position, set[str]]:
        """Return the current position of a database, and the sources that may have changed since an earlier one."""
        own, sources = self._store.build_internal_request(request), earlier.sources
        layout = self._get_layout(database, sources)
        is_comparable = bool(earlier.indexes) and layout == earlier.layout
        groups = [*earlier.indexes] if is_comparable else _list_groups_with_matches(layout, sources, lookups)
        try:
            found = await self._store.components.dispatcher.dispatch_to_groups(
                groups, rpcs.LAST_CHANGES, own, database, sources, not layout.distributions
            )
        except (NotFound, Resharded):
            # This node's catalog is outdated. The queries will find the new database, or the new shards.
            return _Position(sources, {}), {*sources}
        changed = set(() if is_comparable else sources)
        for group, (_, indexes) in zip(groups, found, strict=True):
            since = earlier.indexes.get(group, 0)
            changed.update(name for name, index in zip(sources, indexes, strict=True) if index is None or index > since)
        applied = {group: index for group, (index, _) in zip(groups, found, strict=True)}
        return _Position(sources, applied, layout), changed

    async def _run(self, request: Request, lookup: Lookup) -> LookupResult:
        store, own = self._store, self._store.build_internal_request(request)
        try:
            query = PreparedRead.from_request(parse_find(build_lookup_body(lookup), is_last_page=True), make_find_work)
            found = await store.run_as_given(own, lookup.database, lookup.source, query, max_time_ms=None)
        except (NotFound, IsView, InvalidRequest) as error:
            return read_lookup_result(lookup, (), error)
        store.results.close(found.rest)
        return read_lookup_result(lookup, found.documents)

    def _add_to_cache(self, unbound: Rights, entry: _Entry) -> None:
        if (old := self._cache.pop(unbound, None)) is not None:
            self._cached_bytes -= _estimate_bytes(old)
        self._cache[unbound] = entry
        self._cached_bytes += _estimate_bytes(entry)
        while self._cached_bytes > CACHE_BYTES_MAX:
            self._cached_bytes -= _estimate_bytes(self._cache.pop(next(iter(self._cache))))


def _list_groups_with_matches(layout: _Layout, sources: Sequence[str], lookups: Sequence[Lookup]) -> Sequence[GroupId]:
    if not layout.distributions:
        return layout.groups
    (primary, *shards), groups = layout.groups, set[GroupId]()
    for lookup in lookups:
        distribution = layout.distributions[sources.index(lookup.source)]
        try:
            filter = parse_find(build_lookup_body(lookup)).query.filter
        except InvalidRequest:
            return layout.groups
        numbers = target_shards(filter, to_query_shards(shards, distribution))
        groups.update([primary] if distribution.is_whole else [shards[number] for number in numbers])
    return sorted(groups)


def build_lookup_body(lookup: Lookup) -> dict[str, Any]:
    """Return the body of a lookup's query. It asks for one document too many, so that an overflow shows."""
    return {
        "filter": msgpack.unpackb(lookup.packed_filter),
        "projection": {lookup.field: 1},
        "limit": LOOKUP_MATCHES_MAX + 1,
        "collation": specification_of(None),
        "require_index": True,
    }


def read_lookup_result(lookup: Lookup, documents: Sequence[bytes], error: RaftdocError | None = None) -> LookupResult:
    """Return the result of a lookup whose query has found `documents`, or has failed with a lasting `error`."""
    if error is not None and not isinstance(error, NotFound):
        cause = "no index serves its filter" if isinstance(error, IndexRequired) else error.detail
    elif len(documents) > LOOKUP_MATCHES_MAX or sum(map(len, documents)) > LOOKUP_BYTES_MAX:
        cause = f"it matches over {LOOKUP_MATCHES_MAX} documents, or {LOOKUP_BYTES_MAX // KIB} KiB of ids and values"
    else:
        values = [*map(orjson.loads, documents)]
        for name in lookup.field.split("."):
            # Flatten arrays by one level, as `distinct` does. A nested array remains a single value.
            found = [value.get(name) for value in values if isinstance(value, dict)]
            values = [element for value in found for element in (value if isinstance(value, list) else [value])]
        keys = sorted({encode_json(value) for value in values if _is_key(value)})
        if len(keys) <= LOOKUP_MATCHES_MAX:
            return b"[%b]" % b",".join(keys)
        cause = f"it finds over {LOOKUP_MATCHES_MAX} values"
    return f"the lookup of {lookup.field} in {lookup.database}.{lookup.source} grants nothing: {cause}"


def _is_key(value: object) -> bool:
    # Safety: null would match every document that lacks the field, and a pattern almost any.
    return type(value) in (str, int, float) or (isinstance(value, dict) and tag_of(value) in _KEY_TAGS)


def _estimate_bytes(entry: _Entry) -> int:
    return ENTRY_OVERHEAD_BYTES + PARSED_SIZE_FACTOR * sum(map(len, entry.rights.bindings.values()))
