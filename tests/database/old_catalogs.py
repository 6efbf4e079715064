"""Send every HTTP operation and every gateway command to a node that has missed a catalog change.

All requests of a trial arrive together, before the node catches up. Each write has a collection or a database of its
own, so their order does not matter.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any, NamedTuple

import orjson
import pytest
from bson import Binary, Int64

from raftdoc.api.operation import (
    COLLECTION_PATH,
    DATABASE_PATH,
    EVENT_STREAM,
    MERGE_PATCH,
    AccessKind,
    BodyKind,
    Operation,
)
from raftdoc.api.routes.table import OPERATIONS
from raftdoc.database.resharding.coordinator import SplitCoordinator
from raftdoc.errors import RaftdocError
from raftdoc.gateway.dispatcher import CommandDispatcher
from raftdoc.gateway.protocol.failures import build_error_response
from raftdoc.gateway.protocol.framing import WireMessage
from raftdoc.gateway.request.command import ConnectionSession
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.ids import CATALOG_GROUP, NodeId
from raftdoc.levels import Feature
from raftdoc.node.parser import InputParser
from raftdoc.routing.fast_path import maybe_await
from tests.database.broken_requests import Client, HttpCall
from tests.database.virtual_time import SteadyLoop, let_pass
from tests.database.world import InProcessCluster
from tests.node.lost_messages import lose_messages

INCREASE = {"$inc": {"n": 1}}
INSERT = {"collection": "<collection>", "insert": {"_id": "b"}}
JOINING = {"id": "n8", "store_id": "s8", "cluster_id": "test", "http": "http://n8", "peer": "n8:1", "host": "n8"}
"""The join request of a node that runs the first release."""
BODIES: dict[str, Any] = {
    "set_database": {"changes": {"keep": "7d"}},
    "rename_database": {"to": "renamed"},
    "note_restore": {"note": {"of": "shop"}},
    "set_collection": {"schema": {"type": "object"}},
    "cap_collection": {"cap_bytes": 1000, "to": "<collection>2"},
    "set_order": {"order": [["a", 7]]},
    "rename_collection": {"to": "<collection>2"},
    "distinct_values": {"field": "of"},
    "aggregate_documents": {"pipeline": []},
    "get_documents": {"ids": ["a"]},
    "create_documents": [{"_id": "b"}, {"_id": "c"}],
    "patch_document": {"n": 2},
    "update_documents": {"filter": {}, "update": INCREASE, "multi": True},
    "delete_documents": {"filter": {}, "multi": True},
    "find_and_modify": {"filter": {}, "update": INCREASE},
    "dry_run_statement": {"filter": {}, "update": INCREASE},
    "write_bulk": [{"insert": {"_id": "b"}}, {"insert": {"_id": "c"}}],
    "do_batch": [INSERT],
    "commit_transaction": {"writes": [INSERT]},
    "write_sequence": {"writes": [{"method": "DELETE", "path": "/v1/dbs/<db>/collections/sequence/docs/a"}]},
    "create_index": {"fields": {"of": 1}},
    "create_indexes": {"indexes": [{"fields": {"of": 1}}]},
    "change_index": {"hidden": True},
    "follow_queries": {"queries": {"all": {"collection": "<collection>"}}},
    "sign_url": {"name": "a"},
    "put_backup": {"to": "/backups/new"},
    "add_member": JOINING,
    "transfer_leader": {"group": 999},
    "drain_member": {"node": "n9", "undo": True},
    "rebalance": {"dry_run": True},
}
"""Request bodies by operation id. Other operations get an empty object."""
OF_A_RESTORE, ATTEMPT = "set_order", "a" * 16
"""This operation needs a capped collection, in a database that is owned by a restore attempt."""
OF_A_SPLIT = "cancel_split"
"""This operation needs a database that is being split."""
PLACES = {"db": "<db>", "collection": "<collection>", "id": "a", "index": "by_n", "node": "n9", "key": "orders"}
FIELDS: dict[str, dict[str, Any]] = {
    "aggregate": {"pipeline": [], "cursor": {}},
    "convertToCapped": {"size": 100_000},
    "cloneCollectionAsCapped": {"toCollection": "capped", "size": 100_000},
    "distinct": {"key": "of"},
    "explain": {"explain": {"find": "<collection>"}},
    "insert": {"documents": [{"_id": "b"}]},
    "update": {"updates": [{"q": {}, "u": INCREASE}]},
    "delete": {"deletes": [{"q": {}, "limit": 0}]},
    "findAndModify": {"update": INCREASE},
    "findandmodify": {"remove": True},
    "bulkWrite": {
        "$db": "admin",
        "ops": [{"insert": 0, "document": {"_id": "b"}}],
        "nsInfo": [{"ns": "<db>.<collection>"}],
    },
    "collMod": {"validator": {"$jsonSchema": {"required": ["n"]}}},
    "renameCollection": {"$db": "admin", "renameCollection": "<db>.<collection>", "to": "<db>.<collection>2"},
    "createIndexes": {"indexes": [{"key": {"of": 1}, "name": "by_of"}]},
    "dropIndexes": {"index": "by_n"},
    "deleteIndexes": {"index": "*"},
    "listDatabases": {"$db": "admin"},
    "dropDatabase": {"dropDatabase": 1},
}
"""Extra fields by command name. Other commands only name a collection."""
OUT = {"pipeline": [{"$out": {"db": "<db>", "coll": "<collection>"}}]}
WRITE_CONFLICT = '"code":112'
STABLE_FIELDS = re.compile(r'"(?:code|outcome|status|ok|_id|of|n|name|count|values|matched|deleted|nModified)":[^,{}]+')
"""Matches the fields of a response that depend neither on time nor on which nodes lead."""


class CatalogChange(NamedTuple):
    before: str
    missed: str
    """The steps that the node misses, applied to each database or to the cluster. See `Trial.apply_steps`."""
    node_count: int = 3
    suffix: str = ""
    """A suffix for the names of all databases."""
    is_connected: bool = False
    """If true, the node only lags during the change and gets replicas of new databases. Otherwise it is cut off."""


class Probe(NamedTuple):
    database: str
    collection: str
    send: Callable[[Probe], Awaitable[str]]

    def fill(self, value: Any) -> Any:
        text = orjson.dumps(value).decode()
        return orjson.loads(text.replace("<db>", self.database).replace("<collection>", self.collection))


class Trial:
    def __init__(self, world: InProcessCluster, suffix: str, *, writes: bool) -> None:
        self.world, self.node = world, world.ids[-1]
        self.near, self.far = Client(world, "n1"), Client(world, self.node)
        database = world.database(self.node)
        self.parser = InputParser(database.now_ns)
        self.gateway = CommandDispatcher(database, GatewaySettings(), self.parser, Random(0), None)
        probes = self._probes(writes=writes)
        self.probes = {name: probe._replace(database=probe.database + suffix) for name, probe in probes.items()}
        self._sharded = set[str]()
        """The names that a sharded database has had."""
        self.databases = sorted({probe.database for probe in self.probes.values()})

    def _probes(self, *, writes: bool) -> dict[str, Probe]:
        probes = {}
        for each in OPERATIONS:
            # The child process of an import cannot run in virtual time. An import writes through `write_bulk`.
            if each.id != "import_file" and writes == (each.access in (AccessKind.WRITE, AccessKind.MEMBERSHIP)):
                is_inside = each.path.startswith(COLLECTION_PATH)
                is_alone = each.id == OF_A_RESTORE or (each.path.startswith(DATABASE_PATH) and not is_inside)
                database = each.id if writes and is_alone else "shop"
                collection = each.id if writes and is_inside else "orders"
                probes[each.id] = Probe(database, collection, partial(self._call, each))
        for position, name in enumerate(self.gateway._rows):
            body = {name: "<collection>", "$db": "<db>"} | FIELDS.get(name, {})
            if writes != self.gateway.is_read_only(WireMessage(0, body)):
                # Gateway writes create a missing database, so they do not share a database with the HTTP probes.
                database = "dropped" if name == "dropDatabase" else "gateway"
                place = (database, f"c{position}") if writes else ("shop", "orders")
                probes[name] = Probe(*place, partial(self._run, body))
        if writes:
            ask = HttpCall("POST", "/v1/dbs/source/collections/orders/aggregate", OUT)
            probes["aggregate_documents $out"] = Probe("shop", "out", partial(self._send, ask))
            body = {"aggregate": "orders", "$db": "source", "cursor": {}} | OUT
            probes["aggregate $out"] = Probe("gateway", "out", partial(self._run, body))
            probes["a transaction"] = Probe("gateway", "transaction", self._transact)
            body = {"aggregate": "watched", "$db": "<db>", "pipeline": [{"$changeStream": {}}], "cursor": {}}
            probes["a change stream"] = Probe("gateway", "watched", partial(self._run, body))
        else:
            probes["a cursor"] = Probe("shop", "orders", self._fetch_next_page)
            probes["a session"] = Probe("shop", "orders", self._read_stale)
        return probes

    async def _transact(self, probe: Probe, number: int = 1) -> str:
        """Run a transaction as a driver does.

        A node binds a transaction to a sharded database without confirming its name, which would need the primary
        shard. If the name has moved, the write or the commit has a write conflict, and a second attempt must succeed.
        """
        terms = {"lsid": {"id": Binary(bytes(16), 4)}, "txnNumber": Int64(number), "autocommit": False}
        body = {"update": "<collection>", "$db": "<db>", "startTransaction": True} | FIELDS["update"]
        updated = await self._run(body, probe, **terms)
        committed = await self._run({"commitTransaction": 1, "$db": "admin"}, probe, **terms)
        has_conflict = updated.endswith(WRITE_CONFLICT) or committed.endswith(WRITE_CONFLICT)
        if probe.database in self._sharded and number == 1 and has_conflict:
            return await self._transact(probe, 2)
        return f"{updated} {committed}"

    async def _fetch_next_page(self, probe: Probe) -> str:
        """Continue a listing that was started on an up-to-date node."""
        path = probe.fill("/v1/dbs/<db>/collections/orders/docs?limit=1")
        cursor = (await self.near.send(HttpCall("GET", path))).json().get("cursor")
        return await self._send(HttpCall("GET", f"{path}&cursor={cursor}"), probe) if cursor else ""

    async def _read_stale(self, probe: Probe) -> str:
        """Repeat a read from an up-to-date node as a stale read with its session token."""
        ask = HttpCall("GET", probe.fill("/v1/dbs/<db>/collections/orders/docs/a"))
        token = "".join((await self.near.send(ask)).header_values("Raftdoc-Index"))
        return await self._send(ask, probe, Raftdoc_Consistency="stale", Raftdoc_Min_Index=token) if token else ""

    async def _call(self, operation: Operation, probe: Probe) -> str:
        path = re.sub(r"{(\w+)}", lambda match: PLACES.get(match[1], "note"), operation.path)
        ask = HttpCall(
            operation.method, path, None if operation.body is BodyKind.NONE else BODIES.get(operation.id, {})
        )
        if EVENT_STREAM in operation.media_types:
            return await self._send(ask, probe, Accept="application/json")
        if operation.id == OF_A_RESTORE:
            return await self._send(ask, probe, Raftdoc_Restore=ATTEMPT)
        return await self._send(ask._replace(media=MERGE_PATCH) if operation.body is BodyKind.PATCH else ask, probe)

    async def _send(self, ask: HttpCall, probe: Probe, **headers: str) -> str:
        answer = await self.far.send(HttpCall(*probe.fill([*ask])), **headers)
        return " ".join([str(answer.status), *STABLE_FIELDS.findall(answer.body.decode())])

    async def _run(self, body: dict[str, Any], probe: Probe, **terms: Any) -> str:
        try:
            answer = await maybe_await(
                self.gateway.dispatch(WireMessage(0, probe.fill(body) | terms), ConnectionSession(1), 100)
            )
        except RaftdocError as error:
            answer = build_error_response(error, body)
        return " ".join(STABLE_FIELDS.findall(orjson.dumps(answer, default=_to_json_value).decode()))

    async def apply_steps(self, steps: str, mark: str) -> None:
        world = self.world
        for step in steps.split():
            if step == "join":
                await world.join("n9")
            elif step == "move":
                await self._drain(world.ids[1])
            elif step == "split":
                if OF_A_SPLIT in self.databases:
                    await self.send_expecting_success(HttpCall("PATCH", f"/v1/dbs/{OF_A_SPLIT}", {"parts": 2}))
            elif step == "upgrade":
                await world.database("n1").finish_upgrade(world.request())
            else:
                await asyncio.gather(*[self._change(name, step, mark) for name in self.databases])

    async def _drain(self, node: NodeId) -> None:
        await self.world.database("n1").drain_member(self.world.request(), node, undo=False)
        await self.world.wait_until("it has only the catalog", lambda: len(self.world.node(node).replicas) == 1)

    async def _change(self, name: str, step: str, mark: str) -> None:
        """Apply a step such as `create2` (create with two shards). `create2.next` targets the name with that suffix."""
        step, dot, suffix = step.partition(".")
        path = f"/v1/dbs/{name}{dot}{suffix}"
        asks = {
            "create1": HttpCall("PUT", path, {}),
            "create2": HttpCall("PUT", path, {"parts": 2}),
            "create3": HttpCall("PUT", path, {"parts": 3}),
            "drop": HttpCall("DELETE", path),
            "rename": HttpCall("POST", f"{path}/rename", {"to": name if suffix else f"{name}.old"}),
            "restore": HttpCall("PUT", f"{path}/restore", {"note": {"of": name}}),
            "schedule": HttpCall("PUT", f"{path}/backup", {"to": f"/backups/{name}"}),
            "unschedule": HttpCall("DELETE", f"{path}/backup"),
        }
        await self.send_expecting_success(asks[step])
        if step in ("create2", "create3"):
            self._sharded.add(name)
        if step.startswith("create"):
            collections = sorted({probe.collection for probe in self.probes.values() if probe.database == name})
            await asyncio.gather(*[self._fill(path, collection, mark) for collection in collections])
            if "orders" in collections and self.world.database("n1").level > 1:
                await self.send_expecting_success(HttpCall("PUT", f"{path}/collections/orders/docs/z", {"of": mark}))
                await self.send_expecting_success(HttpCall("PUT", f"{path}/files/note", {"of": mark}))
            if "list_versions" in self.probes and self.world.database("n1").level >= Feature.HISTORY:
                await self.send_expecting_success(HttpCall("PATCH", path, {"changes": {"history": True}}))

    async def _fill(self, database: str, collection: str, mark: str) -> None:
        path = f"{database}/collections/{collection}"
        if collection == OF_A_RESTORE:
            await self.send_expecting_success(HttpCall("PUT", f"{database}/restore", {"note": {"attempt": ATTEMPT}}))
            await self.send_expecting_success(HttpCall("PUT", path, {"cap_bytes": 100_000}))
        await self.send_expecting_success(HttpCall("POST", f"{path}/indexes", {"name": "by_n", "fields": {"n": 1}}))
        await self.send_expecting_success(
            HttpCall("PUT", f"{path}/docs/a", {"of": mark, "n": 1}), Idempotency_Key=collection
        )

    async def send_expecting_success(self, ask: HttpCall, **headers: str) -> None:
        answer = await self.near.send(ask, Raftdoc_Restore="yes", **headers)
        assert answer.status < 300, (ask, answer.body)

    async def block_catalog_updates(self, patch: pytest.MonkeyPatch) -> None:
        """Make the node drop catalog entries and snapshots, and partition it so that it leads no group."""
        world, node = self.world, self.world.node(self.node)

        def is_catalog_update(group: int, message: Any) -> bool:
            return group == CATALOG_GROUP and (getattr(message, "entries", ()) or "Snapshot" in type(message).__name__)

        await let_pass(0.2)
        lose_messages(patch, node, is_catalog_update)
        for other in world.ids[:-1]:
            world.hub.cut(self.node, other)
        await let_pass(0.8)

    async def compact(self) -> None:
        """Compact the catalog log on the other nodes, so that the lagging node needs a snapshot."""
        await let_pass(0.2)
        *others, own = [self.world.node(id).replicas[CATALOG_GROUP] for id in self.world.founders]
        for replica in others:
            replica.core.compact(replica.machine.applied_index)
            assert replica.core.log.compacted_index > own.core.last_index

    async def documents(self) -> dict[str, str]:
        """Return the documents of all collections, by their paths."""
        database, found = self.world.database("n1"), {}
        for record in await database.list_records(self.world.request()):
            for each in await database.list_collections(self.world.request(), record.name):
                if not each.name.startswith("fs."):
                    path = f"/v1/dbs/{record.name}/collections/{each.name}/docs"
                    answer = await self.near.send(HttpCall("GET", path), Raftdoc_Restore="yes")
                    found[path] = " ".join(STABLE_FIELDS.findall(answer.body.decode()))
        return found


def _to_json_value(value: Any) -> Any:
    return dict(value) if hasattr(value, "keys") else str(value)


async def _collect_responses(
    change: CatalogChange, *, writes: bool, is_behind: bool, by_snapshot: bool
) -> dict[str, str]:
    is_upgrade = change.missed == "upgrade"
    async with InProcessCluster(change.node_count, old=["n2"] if is_upgrade else []) as world:
        trial = Trial(world, change.suffix, writes=writes)
        await trial.send_expecting_success(HttpCall("PUT", "/v1/dbs/source", {}))
        await trial.send_expecting_success(HttpCall("PUT", "/v1/dbs/source/collections/orders/docs/s", {}))
        await trial.apply_steps(change.before, "before")
        if is_upgrade:
            await world.stop(world.ids[1])
            world.members[world.ids[1]].is_old = False
            await world.start(world.ids[1])
        with pytest.MonkeyPatch.context() as patch:
            await trial.block_catalog_updates(patch)
            if change.is_connected:
                world.hub.heal()
            await trial.apply_steps(change.missed, "missed")
            if by_snapshot:
                await trial.compact()
            else:
                world.hub.heal()
            if not is_behind:
                patch.undo()
                world.hub.heal()
                await let_pass(1)
            await let_pass(0.1)
            sent = asyncio.gather(*[probe.send(probe) for probe in trial.probes.values()])
            await let_pass(0.1)
        world.hub.heal()
        try:
            return dict(zip(trial.probes, await sent, strict=True)) | await trial.documents()
        finally:
            trial.parser.close()
            for client in trial.near, trial.far:
                await client.server.close(drain_s=0)


def collect_responses(
    change: CatalogChange, *, writes: bool, is_behind: bool, by_snapshot: bool = False
) -> dict[str, str]:
    """Return the responses to all writes or to all reads, and the documents that exist afterwards."""
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=lambda: SteadyLoop(0)) as runner:
        # Pause splits, because a small database would finish splitting before the requests arrive.
        patch.setattr(SplitCoordinator, "poll", lambda _: None)
        return runner.run(_collect_responses(change, writes=writes, is_behind=is_behind, by_snapshot=by_snapshot))
