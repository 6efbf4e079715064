"""Describes the cluster in the form of MongoDB's system collections, which `sh.status()` reads.

A MongoDB shard is a replica set, so each Raft group of a database appears as one shard. Each shard of a sharded
collection has exactly one chunk, which is its range of hashes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from bson.datetime_ms import DatetimeMS
from bson.int64 import Int64
from bson.max_key import MaxKey
from bson.min_key import MinKey

from raftdoc.database.database import Database
from raftdoc.database.descriptions import DatabaseInfo
from raftdoc.document.shard_hash import HASH_COUNT, shard_hash_ranges
from raftdoc.errors import NotFound
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.protocol.versions import MONGODB_VERSION
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.topology.replica_set import EmulatedReplicaSet
from raftdoc.ids import GroupId, node_of_process

SYSTEM_DATABASES: Final = frozenset({"config", "local"})


class EmulatedShardedCluster:
    """The caller checks the `monitor` right. Only the databases that the user may see are listed."""

    def __init__(self, database: Database, settings: GatewaySettings) -> None:
        self._database = database
        self._set = EmulatedReplicaSet(database, settings)
        self.collections: Mapping[str, Callable[[MongoCommand], Awaitable[list[Body]]]] = {
            "config.version": self._list_version,
            "config.shards": self.list_shards,
            "config.mongos": self._list_routers,
            "config.settings": self._list_settings,
            "config.databases": self._list_databases,
            "config.collections": self._list_collections,
            "config.chunks": self._list_chunks,
            "local.system.replset": self._list_set_config,
        }
        """For each namespace, the function that returns its documents."""

    async def list_shards(self, command: MongoCommand) -> list[Body]:
        addresses, shards = self._set.member_addresses(), []
        for info in await self._get_databases(command):
            for group, replicas in [(info.group, info.replicas), *[(each.group, each.replicas) for each in info.parts]]:
                name = shard_name(info.name, group)
                hosts = ",".join([addresses.get(node_of_process(node), node) for node in replicas])
                shards.append({"_id": name, "host": f"{name}/{hosts}", "state": 1})
        return shards

    async def _get_databases(self, command: MongoCommand) -> list[DatabaseInfo]:
        return await self._database.list_databases(command.build_step_request())

    async def _list_version(self, _command: MongoCommand) -> list[Body]:
        status = self._database.cluster_status(is_brief=True)
        return [{"_id": 1, "clusterId": str(status.cluster_id), "currentVersion": status.level}]

    async def _list_routers(self, _command: MongoCommand) -> list[Body]:
        """Return the nodes that this node currently receives messages from. Every node routes requests."""
        now = DatetimeMS(self._database.wall_ms())
        alive = [member["name"] for member in self._set.status()["members"] if member["health"]]
        return [{"_id": name, "mongoVersion": MONGODB_VERSION, "ping": now} for name in alive]

    async def _list_settings(self, command: MongoCommand) -> list[Body]:
        splits_automatically = any(info.is_auto for info in await self._get_databases(command))
        return [{"_id": "autosplit", "enabled": splits_automatically}, {"_id": "balancer", "stopped": True}]

    async def _list_databases(self, command: MongoCommand) -> list[Body]:
        return [
            {"_id": info.name, "primary": shard_name(info.name, info.group), "partitioned": bool(info.parts)}
            for info in await self._get_databases(command)
        ]

    async def _list_collections(self, command: MongoCommand) -> list[Body]:
        found = await self._find_sharded_collections(command)
        return [{"_id": namespace, "key": {field: "hashed"}, "unique": False} for namespace, field, _ in found]

    async def _list_chunks(self, command: MongoCommand) -> list[Body]:
        return [
            {
                "_id": f"{namespace}-{shard.group}",
                "ns": namespace,
                "min": {field: _format_hash_bound(hashes.lo)},
                "max": {field: _format_hash_bound(hashes.hi)},
                "shard": shard_name(info.name, shard.group),
            }
            for namespace, field, info in await self._find_sharded_collections(command)
            if info.parts
            for shard, hashes in zip(info.parts, shard_hash_ranges(len(info.parts)), strict=True)
        ]

    async def _list_set_config(self, _command: MongoCommand) -> list[Body]:
        return [self._set.config()]

    async def _find_sharded_collections(self, command: MongoCommand) -> list[tuple[str, str, DatabaseInfo]]:
        """Return the namespace, the shard key and the database of each collection that is spread, or will be."""
        found = []
        for info in await self._get_databases(command):
            if not info.parts and (info.split is None or info.split.state == "cancelled"):
                continue
            try:
                collections = await self._database.list_collections(command.build_step_request(), info.name)
            except NotFound:
                # The database has just been dropped.
                continue
            found += [
                (f"{info.name}.{each.name}", each.options.get("shard_key", "_id"), info)
                for each in collections
                if not each.options.get("whole") and "view_on" not in each.options
            ]
        return found


def shard_name(database: str, group: GroupId) -> str:
    return f"{database}-{group}"


def _format_hash_bound(bound: int) -> object:
    """Return a bound of a hash range as MongoDB shows it. Its hashes are signed."""
    return MinKey() if bound == 0 else MaxKey() if bound == HASH_COUNT else Int64(bound - HASH_COUNT // 2)
