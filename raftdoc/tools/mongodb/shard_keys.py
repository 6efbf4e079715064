"""Gives a finished copy the shard keys of its source.

MongoDB lets a document change the value of its shard key, and lets an id return with another value. A collection with a
key could not follow that. So the copy is made without keys, and gets them when it no longer follows.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftdoc.client.errors import RaftdocError as ClientError
from raftdoc.errors import RaftdocError
from raftdoc.gateway.options.shard_keys import translate_shard_key
from raftdoc.limits import SHARDS_MAX
from raftdoc.query.collections.options import check_options, merge_options
from raftdoc.tools.backup.manifest import StoredCollection
from raftdoc.tools.console import print_best_effort, print_error
from raftdoc.tools.mongodb.source import MongoSource
from raftdoc.tools.mongodb.target import MigrationTarget


class SourceSharding(NamedTuple):
    shard_count: int
    """The default number of shards of the copy."""
    patterns: Mapping[str, object]
    """MongoDB's shard key of each sharded collection."""


async def read_sharding(source: MongoSource) -> SourceSharding:
    found = await source.fetch_shard_keys()
    if found is None:
        print_error("the shard keys are not copied: to read them, the user in MongoDB needs the role clusterMonitor")
    shard_count, patterns = found or (0, {})
    return SourceSharding(min(SHARDS_MAX, max(2, shard_count)) if patterns else 1, patterns)


def select_keys(sharding: SourceSharding, collections: Mapping[str, StoredCollection]) -> dict[str, str]:
    """Return the shard key of each collection that can have one, and report the others."""
    keys = {}
    for name in sorted(sharding.patterns.keys() & collections.keys()):
        try:
            if (field := translate_shard_key(name, sharding.patterns[name])) is not None:
                check_options({"shard_key": field})
                merge_options(collections[name].options, {"shard_key": field})
                keys[name] = field
        except RaftdocError as error:
            print_error(f"{name} is placed by _id, and not by its shard key: {error.detail}")
    return keys


async def apply_keys(target: MigrationTarget, keys: Mapping[str, str], shard_count: int) -> None:
    """Set the keys in the published copy, and start the split that places the documents.

    A failure is only reported, because the copy is complete and the application may already use it.
    """
    has_key = False
    for name, field in keys.items():
        try:
            await target.set_shard_key(name, field)
        except ClientError as error:
            print_error(f"{name} may lack the shard key {field}: {error.detail}. Set it with shardCollection")
        else:
            has_key = True
            print_best_effort(f"{name} has the shard key {field}")
    if has_key and shard_count > 1:
        try:
            await target.start_split(shard_count)
        except ClientError as error:
            print_error(f"{error.detail}. Run `raftdoc cluster split {target.new.name} {shard_count}` to use the keys")
        else:
            print_best_effort("a split places the documents by their keys, while the database serves")
