"""Options that the gateway accepts and ignores. The manual shows this table.

Any other unused option is rejected, because it could be intended to change the meaning of the command.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple


class IgnoredOption(NamedTuple):
    commands: tuple[str, ...]
    """The commands that accept the option. An empty tuple means all commands."""
    reason: str


SHARD_COLLECTION_NAMES: Final = ("shardCollection", "shardcollection")
IGNORED_OPTIONS: Final[Mapping[str, IgnoredOption]] = MappingProxyType(
    {
        "$clusterTime": IgnoredOption((), "the nodes order reads after writes themselves"),
        "$readPreference": IgnoredOption(
            (), "only a node with a region [uses it](mongodb-connections.md#read-preferences)"
        ),
        "allowDiskUse": IgnoredOption(("find", "aggregate"), "what does not fit in memory always goes to disk"),
        "allowPartialResults": IgnoredOption(("find",), "an answer is whole, or an error"),
        "apiDeprecationErrors": IgnoredOption((), "there is one version of each command"),
        "apiStrict": IgnoredOption((), "there is one version of each command"),
        "apiVersion": IgnoredOption((), "there is one version of each command"),
        "authorizedCollections": IgnoredOption(("listCollections",), "you see what you may read"),
        "authorizedDatabases": IgnoredOption(("listDatabases",), "you see what you may read"),
        "bypassDocumentValidation": IgnoredOption((), "in a transaction, the validator applies all the same"),
        "autoIndexId": IgnoredOption(("create",), "every collection is in the order of its `_id`"),
        "changeStreamPreAndPostImages": IgnoredOption(
            ("create", "collMod"), "a change stream has both if it asks for them"
        ),
        "comment": IgnoredOption(
            (), "only a [trace](../operate/tracing.md#applications) and [history](../guide/history.md#labels) read it"
        ),
        "commitQuorum": IgnoredOption(("createIndexes",), "an index is ready on all nodes at once"),
        "fields": IgnoredOption(("count",), "a count has no fields"),
        "freeStorage": IgnoredOption(("dbStats", "dbstats"), "no space is reserved"),
        "idIndex": IgnoredOption(("create",), "every collection is in the order of its `_id`"),
        "indexOptionDefaults": IgnoredOption(("create",), "everything is stored in one way"),
        "noCursorTimeout": IgnoredOption(("find",), "a cursor closes after 10 idle minutes"),
        "numInitialChunks": IgnoredOption(SHARD_COLLECTION_NAMES, "each shard has one range of hashes"),
        "presplitHashedZones": IgnoredOption(SHARD_COLLECTION_NAMES, "each shard has one range of hashes"),
        "primaryShard": IgnoredOption(("enableSharding", "enablesharding"), "each database has its own shards"),
        "serializationContext": IgnoredOption((), "it is for routers of MongoDB"),
        "showPrivileges": IgnoredOption(("connectionStatus",), "rights are shown by `raftdoc user`"),
        "stayTemp": IgnoredOption(("renameCollection",), "no collection is temporary"),
        "storageEngine": IgnoredOption(("create",), "everything is stored in one way"),
    }
)

ALWAYS_IGNORED_OPTIONS: Final = frozenset(name for name, option in IGNORED_OPTIONS.items() if not option.commands)


def ignored_options_for(command: str) -> frozenset[str]:
    """Return the options that a command ignores."""
    return ALWAYS_IGNORED_OPTIONS | {name for name, option in IGNORED_OPTIONS.items() if command in option.commands}
