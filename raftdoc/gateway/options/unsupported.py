"""Unsupported options and commands of MongoDB. The error gives the reason and an alternative.

An option with an empty value, such as `min: {}`, has no effect and is accepted. The manual shows this table.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple


class UnsupportedOptionGroup(NamedTuple):
    command: str
    options: tuple[str, ...]
    reason: str


UNSUPPORTED_OPTIONS: Final = (
    UnsupportedOptionGroup("create", ("encryptedFields",), "there are no queries over encrypted fields"),
    UnsupportedOptionGroup(
        "find", ("returnKey", "showRecordId"), "storage details of documents and indexes are not reported"
    ),
    UnsupportedOptionGroup("find", ("oplogReplay",), "there is no oplog: follow the changes with `watch`"),
    *(
        UnsupportedOptionGroup(name, ("customData",), "a user has no custom data")
        for name in ("createUser", "updateUser")
    ),
    *(
        UnsupportedOptionGroup(
            name, ("authenticationRestrictions",), "logins are not restricted by address: use a firewall"
        )
        for name in ("createUser", "updateUser", "createRole", "updateRole")
    ),
    UnsupportedOptionGroup(
        "fsync", ("lock",), "writes cannot be stopped: take a backup, which is consistent without a lock"
    ),
    UnsupportedOptionGroup("dataSize", ("keyPattern", "min", "max"), "for a range, sum `$bsonSize` in a pipeline"),
    UnsupportedOptionGroup("validate", ("repair", "fixMultikey"), "replace a damaged node, which copies the others"),
    UnsupportedOptionGroup("profile", ("filter",), "filter the entries when you read `system.profile`"),
    UnsupportedOptionGroup("usersInfo", ("showCredentials",), "only an encrypted backup has the keys of passwords"),
    UnsupportedOptionGroup("usersInfo", ("filter",), "list the users, and filter them in your program"),
)

_REASONS: Final[Mapping[tuple[str, str], str]] = MappingProxyType(
    {(absent.command, option): absent.reason for absent in UNSUPPORTED_OPTIONS for option in absent.options}
)

COMMAND_ALTERNATIVES: Final[Mapping[str, str]] = MappingProxyType(
    {
        **dict.fromkeys(("mapReduce", "mapreduce"), "use aggregate, because the server runs no JavaScript"),
        "dropAllUsersFromDatabase": "users belong to the whole cluster: drop each with dropUser",
        "dropAllRolesFromDatabase": "drop each with dropRole",
        "planCacheSetFilter": "choose the index of a query with hint",
        "fsyncUnlock": "writes cannot be stopped: take a backup, which is consistent without a lock",
        "logRotate": "a node logs to standard error, so rotate the log in its service manager",
        **dict.fromkeys(
            ("split", "moveChunk", "moveRange", "mergeChunks"),
            "shards have equal ranges of hashes: change their number with raftdoc cluster split",
        ),
        **dict.fromkeys(
            ("reshardCollection", "refineCollectionShardKey", "unshardCollection"),
            "a shard key cannot be changed: copy the documents to a new collection",
        ),
        **dict.fromkeys(
            ("addShard", "removeShard", "movePrimary", "addShardToZone", "updateZoneKeyRange"),
            "the cluster places the shards on its nodes: manage those with raftdoc cluster",
        ),
    }
)
"""The alternatives to unsupported commands."""


def unsupported_reason(command: str, option: str) -> str | None:
    """Return why an option is not supported, or None if this table does not list it."""
    return _REASONS.get((command, option))
