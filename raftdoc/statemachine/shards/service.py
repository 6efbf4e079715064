"""A group's role in a sharded database, stored in the group's META record `serves`.

    primary shard   collections, their options and indexes; the documents of collections that are `whole`
    other shards    the documents of all other collections whose hashes are in its span

An unsharded database has no such record. Its one group holds everything, and nothing here applies to it.

The primary shard is the authority on collections, and every shard is aligned with it (ALIGN). The primary shard tracks
which collections are not yet aligned everywhere (`unsettled`), until a node reports that they are (SETTLE). An ALIGN
carries the primary shard's log index at which it was built, so a delayed ALIGN never undoes a newer one. The change log
settings reach the shards in the same way.

A collection is dropped in two steps. The first DROP_COLLECTION only closes it: its documents stay, and writes are
rejected. Once all shards have closed it, the next DROP_COLLECTION drops it. Otherwise a lagging shard would accept
documents, and lose them when it catches up. Any other change to the collection in the primary shard reopens it.

A collection with a special `Distribution` is also created in two steps: it is closed until every shard has it
(`arriving`). A shard that lacks the collection assumes the default distribution, and would report to reads and checks
that documents stored in other groups do not exist.

A rename combines both procedures: the collection and the one that it replaces are closed first, and the new name is
then `arriving`. Shards identify the collection by its id. So a write never reaches a shard that still uses the old
name, and a read that sees two different collections under the new name is retried. So is a read of a collection that is
still arriving, because a later read of another shard could see the previous one.

If a group has lost the end of its log (BEGIN_EPOCH), the primary shard and the shards may have different collections.
The primary shard then starts a new epoch, whose log indexes count as later than all earlier ones, and fully realigns
every shard (ALL_COLLECTIONS).
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgpack
import orjson

from raftdoc.document.shard_hash import HashRange, hash_of, hash_of_place, place_of, place_of_hash, shard_of
from raftdoc.document.shard_keys import read_shard_value
from raftdoc.errors import Moved
from raftdoc.ids import Index
from raftdoc.limits import KIB
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys

SHARD_ROLE_META_NAME: Final = "serves"
OPTIONS_CACHE_SIZE: Final = 4096

ALIGN_COLLECTIONS_MAX: Final = 256
"""The maximum number of collections in one ALIGN."""
ALIGN_BYTES_MAX: Final = 256 * KIB
"""The maximum size of the options and index specifications in one ALIGN. A single collection may exceed it."""

ALL_COLLECTIONS: Final = ""
"""A special name in `unsettled` that stands for all collections, including those that only shards have. In an ALIGN it
comes first, and its options field lists the ids of all the primary shard's collections. A shard drops all its other
collections. Its description is None if the primary shard has lost all knowledge of its collections.
"""
LOG_SETTINGS: Final = " "
"""A special name in `unsettled` that stands for the change log settings. It sorts before all collection names, so every
ALIGN includes it until it is settled. Its id field holds the primary shard's log index of the change, and its options
field holds the settings.
"""
COLLECTIONS_LOST_MAX: Final = 1 << 16
"""An upper bound on the number of collections created in the lost end of a log."""

REGISTERED_FIELD: Final = "claimed"
"""A field of an outcome's data in the primary shard. It means that another group applies, or has applied, the write
with this idempotency key. The value is the collection's id, or 0 if the collection did not exist.
"""
MOVED: Final = "moved"
"""The outcome code for a document that this group does not serve. The outcome is not final and is not recorded."""


RESHARDED: Final = "resharded"
"""The data of a MOVED outcome whose sender routed by a shard layout that the database no longer has."""
KEY_RULE_PREFIX: Final = "key:"
NONE_UNSETTLED: Final[Mapping[str, Index]] = MappingProxyType({})


class Distribution(NamedTuple):
    """How a collection's documents are distributed over the shards. Everything that locates a document uses this."""

    near: str | None = None
    is_whole: bool = False
    shard_key: str | None = None
    """The field that places the documents. An id alone then leads only to its home shard: see `bindings`."""

    @classmethod
    def from_moved(cls, moved: Moved) -> Distribution:
        return cls(moved.near, moved.is_whole, moved.shard_key)

    @classmethod
    def from_rule(cls, rule: str | None) -> Distribution:
        if rule and rule.startswith(KEY_RULE_PREFIX):
            return cls(shard_key=rule.removeprefix(KEY_RULE_PREFIX))
        return cls(rule or None)

    @property
    def rule(self) -> str | None:
        """The distribution of a collection that is not `whole` as one value, for commands and records."""
        return self.near if self.shard_key is None else KEY_RULE_PREFIX + self.shard_key

    def encode(self) -> tuple[Any, ...]:
        """Return the fields for an outcome, a record or an RPC. Below cluster version 6, they must be two."""
        return self[:2] if self.shard_key is None else self[:]

    def to_moved(self) -> Moved:
        """Return the error that tells a node with another assumption about this distribution."""
        return Moved(self.near, is_whole=self.is_whole, shard_key=self.shard_key)

    def hash_of(self, id_key: bytes, document: bytes | None) -> int:
        """Return the hash that determines the shard of a document. Without a valid value, that is its home."""
        if self.shard_key is not None and document and (value := read_shard_value(document, self.shard_key)):
            return hash_of_place(place_of(value))
        return hash_of(id_key, self.near)

    def shard_of(self, id_key: bytes, shard_count: int) -> int:
        """Return the shard of an id. With a shard key, that is the id's home."""
        return shard_of(hash_of(id_key, self.near), shard_count)


DEFAULT_DISTRIBUTION: Final = Distribution()
"""The distribution of a collection without such options, or one that does not exist."""


class ShardRole(NamedTuple):
    """A group's role in a sharded database, and its alignment state."""

    span: HashRange | None
    """The shard's hash range, or None for the primary shard."""
    aligned: Index = Index(0)
    """The index in the primary shard's log as of which a shard was last aligned."""
    unsettled: Mapping[str, Index] = NONE_UNSETTLED
    """The collections that shards may not be aligned with yet, each with the log index of its last change. In a
    non-primary shard it can hold only ALL_COLLECTIONS, until the primary shard has been told that this shard lost
    entries.
    """
    epoch: int = 0
    """The primary shard's epoch that `aligned` belongs to."""
    closed: frozenset[str] = frozenset()
    """The collections that are about to be dropped; in a shard, also those that are arriving."""
    arriving: frozenset[str] = frozenset()
    """In the primary shard, the new `near` and `whole` collections and the renamed collections that a shard may still
    lack. All of them are also in `unsettled`. In a shard, from cluster version 5 on, those that it has renamed.
    """
    requested: frozenset[tuple[str, str]] = frozenset()
    """In the primary shard, (collection, index) for each CREATE_INDEX that is not settled. The primary shard does not
    know whether a build has failed in a shard, so it tells the shards which builds the user wants restarted.
    """

    def is_closed(self, name: str) -> bool:
        """Return whether writes and checks of a collection's documents are currently rejected."""
        return name in self.closed or name in self.arriving

    def is_renaming_to(self, name: str) -> bool:
        """Return whether this shard has renamed a collection to `name`, but other shards may not have done so yet."""
        return self.span is not None and name in self.arriving

    def check_readable(self, name: str, options: bytes) -> None:
        """Raise Moved while a collection is being renamed to `name`."""
        if self.is_renaming_to(name):
            raise distribution_of(options).to_moved()

    def can_drop(self, name: str) -> bool:
        """Return whether every shard has closed a collection, as far as the primary shard knows."""
        return name in self.closed and not self.unsettled.keys() & {name, ALL_COLLECTIONS}

    def serves_document(self, id_key: bytes, distribution: Distribution) -> bool:
        """Return whether the group serves a document of a collection. With a shard key: whether it is its home."""
        if distribution.is_whole or self.span is None:
            return distribution.is_whole and self.span is None
        return self.span.lo <= hash_of(id_key, distribution.near) < self.span.hi

    @property
    def first_place(self) -> int:
        """The lowest shard key hash that belongs to this shard."""
        assert self.span is not None, self
        return place_of_hash(self.span.lo)

    def serves_place(self, place: int) -> bool:
        return self.span is not None and self.span.lo <= hash_of_place(place) < self.span.hi

    def encode(self) -> bytes:
        span = None if self.span is None else (self.span.lo, self.span.hi - 1)
        sets = [sorted(self.closed), sorted(self.arriving), *([sorted(self.requested)] if self.requested else [])]
        encoded: bytes = msgpack.packb((span, self.aligned, sorted(self.unsettled.items()), self.epoch, *sets))
        return encoded


def is_key_registration(data: object) -> bool:
    """Return whether an outcome's data is from a REGISTER_KEY, which records a key for a write in other groups."""
    return isinstance(data, dict) and REGISTERED_FIELD in data


@lru_cache(maxsize=OPTIONS_CACHE_SIZE)
def distribution_of(options: bytes) -> Distribution:
    """Return the distribution of a collection with these stored options."""
    return distribution_from_dict(orjson.loads(options))


def distribution_from_dict(options: Mapping[str, Any]) -> Distribution:
    placed = options.get("placed_as", {}) if "awaits_split" in options else options
    return Distribution(placed.get("near"), placed.get("whole", False), placed.get("shard_key"))


def distribution_in_layout(options: Mapping[str, Any], layout: int) -> Distribution:
    """Return the distribution that a collection with these options had in an earlier layout."""
    return distribution_from_dict(
        options.get("placed_before", {}) if layout < options.get("placed_by_split", 0) else options
    )


def load_shard_role(engine: Engine, keys: GroupKeys) -> ShardRole | None:
    """Return a group's stored role, or None if its database is unsharded."""
    stored = engine.get(keys.meta_key(SHARD_ROLE_META_NAME))
    if stored is None:
        return None
    span, aligned, unsettled, epoch, *sets = msgpack.unpackb(stored, use_list=False)
    served = None if span is None else HashRange(span[0], span[1] + 1)
    return ShardRole(served, Index(aligned), dict(unsettled), epoch, *map(frozenset, sets))
