"""Lists all indexes of the cluster, with their sizes and usage."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from operator import itemgetter
from typing import Any, Final

from raftdoc.access.caller import Caller
from raftdoc.auth.permissions import can_read_all
from raftdoc.cluster.diagnostics.index_uses import IndexUsageTracker
from raftdoc.cluster.diagnostics.nodes import DiagnosticsFanOut
from raftdoc.cluster.services import NodeServices
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.query.indexes.definition import INTERNAL_INDEX_NAMES
from raftdoc.routing.directory import database_machine
from raftdoc.routing.requests import Request
from raftdoc.statemachine.reader import CollectionReader, DatabaseReader
from raftdoc.statemachine.resharding.state import SplitStage

INDEXES_TOPIC: Final = "indexes"
STATES: Final = ("failed", "building", "ready")
SIZE_SAMPLE_ENTRIES: Final = 64
"""The size of an index is estimated from a sample of this many entries."""

IndexRow = dict[str, Any]


class IndexOverview:
    def __init__(self, services: NodeServices, nodes: DiagnosticsFanOut) -> None:
        self._node = services.node
        self._directory = services.directory
        self._nodes = nodes
        self.uses = IndexUsageTracker(services.node.clock.wall_ms)
        """Index usage by queries on this node."""

    async def list(self, request: Request, database: str | None) -> tuple[list[IndexRow], tuple[NodeId, ...]]:
        """Return the indexes of one database or of all databases, and the nodes that did not respond."""
        replies = await self._nodes.query_all(request, INDEXES_TOPIC, database)
        # Several nodes report a group while it has no leader, or while two nodes both believe that they lead it.
        states = sorted((state for answer in replies.answers.values() for state in answer["groups"]), key=itemgetter(1))
        # A node that has not applied a drop, for example because its disk is full, still reports that database. The
        # newest catalog decides.
        catalogs = (answer["catalog"] for answer in replies.answers.values())
        existing = set(max(catalogs, key=itemgetter(0), default=(0, ()))[1])
        newest = {group: rows for group, _, rows in states if group in existing}
        found: dict[tuple[str, str, str], IndexRow] = {}
        for row in (row for rows in newest.values() for row in rows):
            known = found.setdefault((row["database"], row["collection"], row["name"]), row)
            if known is not row:
                # Another group of the same database. The index is ready when it is ready in all of them.
                known["state"] = next(state for state in STATES if state in (known["state"], row["state"]))
                known["entry_count"] += row["entry_count"]
                known["bytes"] += row["bytes"]
                known["of"] += row["of"]
        since_ms = max((answer["since_ms"] for answer in replies.answers.values()), default=0)
        owners = {(*of, row["name"]): row for row in found.values() for of in map(tuple, row.pop("of"))}
        for row in found.values():
            row |= {"use_count": 0, "last_used_ms": None, "since_ms": since_ms}
            if row["bytes"] and not row["entry_count"]:
                # A search index is stored outside the state, and has no entries that could be counted.
                row["entry_count"] = None
            if not can_read_all(request, row["database"], row["collection"]):
                # The size of a partial index reveals something about values.
                row |= {"entry_count": None, "bytes": None}
        for *name, count, last_ms in (use for answer in replies.answers.values() for use in answer["uses"]):
            used = owners.get(tuple(name))
            if used is not None:
                used["use_count"] += count
                used["last_used_ms"] = max(last_ms, used["last_used_ms"] or 0)
        for row in found.values():
            # A node that did not respond may have used the index. Unique and expiring indexes work without queries.
            is_for_queries = row["state"] == "ready" and not row["unique"] and row["expire_after_s"] is None
            row["unused"] = is_for_queries and not row["use_count"] and not replies.unreachable
        return [found[name] for name in sorted(found)], replies.unreachable

    async def list_local_indexes(self, request: Request, database: str | None) -> dict[str, Any]:
        """Return this node's usage counts, and the indexes of the groups that it leads or knows no leader for."""
        rows_by_group: list[tuple[GroupId, Index, list[IndexRow]]] = []
        groups: set[GroupId] = set()
        catalog_index = self._directory.catalog.applied_index
        for record in self._directory.catalog.databases.values():
            if record.state != "open" or database not in (None, record.name):
                continue
            groups |= {record.group, *record.parts}
            for group in (record.group, *record.parts):
                replica = self._node.replicas.get(group)
                if replica is None or not (replica.is_leader or replica.core.leader is None):
                    continue
                machine = database_machine(replica)
                if machine.is_closed or machine.split_participation.stage == SplitStage.RETIRED:
                    # The database is being dropped, or has just been split.
                    continue
                applied_index = machine.applied_index
                with closing(machine.open_reader()) as reader:
                    weighing = self._node.executors.run_query(
                        _database_index_rows, reader, record.name, group, request.caller
                    )
                    rows_by_group.append((group, applied_index, await wait_despite_cancellation(weighing)))
        uses = [(*name, use.query_count, use.last_ms) for name, use in self.uses.known.items() if name[0] in groups]
        return {
            "groups": rows_by_group,
            "uses": uses,
            "since_ms": self.uses.since_ms,
            "catalog": (catalog_index, sorted(groups)),
        }


def _database_index_rows(
    reader: DatabaseReader, database: str, group: GroupId, caller: Caller | None
) -> list[IndexRow]:
    """Return a row for each index of a database that the caller may see."""
    names = [info.name for info in reader.collections()]
    return [
        row
        for name in names
        if caller is None or caller.rights.can_see(database, name)
        for row in _collection_index_rows(reader.local_collection(name), database, name, group)
    ]


def _collection_index_rows(
    reader: CollectionReader, database: str, collection: str, group: GroupId
) -> Iterator[IndexRow]:
    derived = reader.search_index_infos()
    for info in reader.index_infos():
        definition = info.definition
        if definition.name in INTERNAL_INDEX_NAMES:
            continue
        sizes = []
        if definition.state == "ready":
            entries = reader.sample_entries(definition, SIZE_SAMPLE_ENTRIES)
            sizes = [sum(map(len, entry)) for entry in entries]
        byte_count = sum(sizes) * info.entry_count // len(sizes) if sizes else 0
        yield {
            "database": database,
            "collection": collection,
            "name": definition.name,
            "fields": dict(definition.fields),
            "unique": definition.unique,
            "expire_after_s": definition.expire_after_s,
            "state": definition.state,
            "entry_count": info.entry_count,
            "of": [(group, reader.epoch)],
            "bytes": derived[definition.id].byte_count if definition.id in derived else byte_count,
        }
