"""Runs the lookups in a caller's grants, and binds their results to a request. See `access.lookups`.

Both dispatchers call `bind` before a handler runs, and whatever outlives a request calls `renew`. The lookups are
linearizable, so no request that starts after a member was removed has the old values, on any node.

A result is cached with the version of its source collection in the local replicas. The version is read before the
query, and never recurs. So if it is still the same after a later read barrier, the query would have the same result.
A node that lacks a replica of one of the database's groups runs the query for every request.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack
import orjson

from raftdoc.access.lookups import Lookup, LookupResult
from raftdoc.access.rights import Rights
from raftdoc.database.store import DocumentStore
from raftdoc.document import encode_json
from raftdoc.document.tagged import tag_of
from raftdoc.errors import TRANSIENT_ERRORS, IndexRequired, InvalidRequest, IsView, NotFound, RaftdocError
from raftdoc.limits import KIB, LOOKUP_BYTES_MAX, LOOKUP_MATCHES_MAX, MIB
from raftdoc.node.replica import Replica
from raftdoc.primitives.type_tags import BINARY_TAG, DECIMAL_TAG, LONG_TAG, OBJECT_ID_TAG
from raftdoc.query.reads.answers import make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.query.values.collation import specification_of
from raftdoc.routing.directory import database_machine
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request

log = logging.getLogger("raftdoc.database")

CACHE_BYTES_MAX: Final = 64 * MIB
"""Enough for several thousand active users with a few dozen values each."""
ENTRY_OVERHEAD_BYTES: Final = 8 * KIB
PARSED_SIZE_FACTOR: Final = 10
"""Bound rights hold the values as objects, once for each filter that has the lookup."""
_KEY_TAGS: Final = frozenset({BINARY_TAG, DECIMAL_TAG, LONG_TAG, OBJECT_ID_TAG})

_Source: TypeAlias = tuple[str, str]
"""A database and a collection."""
_Version: TypeAlias = list[object]
"""A source's version in each group. It is unknown if it contains None."""


class _Entry(NamedTuple):
    rights: Rights
    versions: dict[_Source, _Version]


class LookupBinder:
    def __init__(self, store: DocumentStore) -> None:
        self._store = store
        self._directory = store.components.directory
        self._reads = store.components.reads
        self._cache: dict[Rights, _Entry] = {}
        """The latest bound rights, by the unbound ones."""
        self._cached_bytes = 0

    def bind(self, request: Request) -> Awaitable[None] | None:
        """Give the request's caller the current results of its lookups. Return an awaitable if that takes time.

        Raises:
            Unavailable, DeadlineExceeded: a lookup cannot be run now.
        """
        caller = request.caller
        if caller is None or not caller.rights.has_lookups:
            return None
        if request.consistency == "stale":
            # Safety: a new member must not read an old state, with documents that had left the room before it joined.
            request.consistency, request.max_staleness_ms = "linearizable", None
        unbound = caller.rights.unbound or caller.rights
        entry = self._cache.get(unbound)
        if entry is None or not self._is_current_under_lease(entry):
            return self._bind_after_barriers(request, unbound, entry)
        request.caller = caller.with_rights(entry.rights)
        return None

    async def renew(self, request: Request) -> None:
        """Give a long-running request its caller's current rights. Raises like `bind` and `CallerResolver.refresh`."""
        request.caller = self._store.access.renew_caller(request.caller)
        if (binding := self.bind(request)) is not None:
            await binding

    def _is_current_under_lease(self, entry: _Entry) -> bool:
        """Fast path: return whether no source has changed, if this node can tell that without a read barrier."""
        for (database, collection), version in entry.versions.items():
            replicas = self._find_replicas(database)
            if None in version or version != _read_version(replicas, collection):
                return False
            # Safety: check the lease after reading, because the process may have been paused.
            now_ns = self._store.now_ns()
            for replica in replicas:
                if not replica.can_serve_lease_read(now_ns) or database_machine(replica).has_locks:
                    return False
        return True

    async def _bind_after_barriers(self, request: Request, unbound: Rights, known: _Entry | None) -> None:
        lookups = unbound.list_lookups() if known is None else [*known.rights.bindings]
        versions: dict[_Source, _Version] = {}
        for database in dict.fromkeys([lookup.database for lookup in lookups]):
            replicas = await self._catch_up(request, database)
            versions |= {
                each[:2]: _read_version(replicas, each.source) for each in lookups if each.database == database
            }
        old = {} if known is None else known.rights.bindings
        valid = [each for each, now in versions.items() if known and None not in now and now == known.versions[each]]
        bindings = {lookup: old.get(lookup, b"[]") for lookup in lookups}
        if outdated := [lookup for lookup in lookups if lookup[:2] not in valid]:
            bindings.update(zip(outdated, await fan_out(self._run(request, each) for each in outdated), strict=True))
        for lookup in outdated:
            if isinstance(result := bindings[lookup], str) and result != old.get(lookup):
                log.warning("a lookup has failed user=%s reason=%s", unbound.name, result)
        rights = (unbound if known is None else known.rights).with_bindings(bindings)
        self._add_to_cache(unbound, _Entry(rights, versions))
        assert request.caller is not None
        request.caller = request.caller.with_rights(rights)

    def _find_replicas(self, database: str) -> Sequence[Replica]:
        """Return the local replicas of all groups of a database, or none if this node lacks one of them."""
        directory = self._directory
        if (replica := directory.database_replica(database)) is not None:
            return (replica,)
        record = directory.database_record(database)
        groups = (record.group, *record.parts) if record is not None and record.parts else ()
        replicas = [*filter(None, map(directory.group_replica, groups))]
        return replicas if len(replicas) == len(groups) else ()

    async def _catch_up(self, request: Request, database: str) -> Sequence[Replica]:
        """Return the database's local replicas after a read barrier, or none if other nodes must run its lookups."""
        replicas, own = self._find_replicas(database), self._store.build_internal_request(request)
        if replicas and not any(map(self._directory.is_lagging_read_replica, replicas)):
            # The queries handle these errors: they find another node, or the new shards after a split.
            with suppress(NotFound, *TRANSIENT_ERRORS):
                if len(replicas) == 1:
                    return [await self._reads.read_barrier(own, database)]
                return await fan_out(self._reads.read_barrier(own.for_shard(each.group), database) for each in replicas)
        return ()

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
            values = [value.get(name) for value in values if isinstance(value, dict)]
        return b"[%b]" % b",".join(sorted({encode_json(value) for value in values if _is_key(value)}))
    return f"the lookup of {lookup.field} in {lookup.database}.{lookup.source} grants nothing: {cause}"


def _is_key(value: object) -> bool:
    # Safety: null would match every document that lacks the field, and a pattern almost any.
    return type(value) in (str, int, float) or (isinstance(value, dict) and tag_of(value) in _KEY_TAGS)


def _read_version(replicas: Sequence[Replica], collection: str) -> _Version:
    is_whole = len(replicas) == 1
    return [database_machine(each).collection_version(collection, is_whole=is_whole) for each in replicas] or [None]


def _estimate_bytes(entry: _Entry) -> int:
    return ENTRY_OVERHEAD_BYTES + PARSED_SIZE_FACTOR * sum(map(len, entry.rights.bindings.values()))
