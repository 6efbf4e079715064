"""What a group of a database with parts serves: its own state says it, in the record META `serves`.

    home      collections, their options and indexes; the documents of collections that are `whole`
    a part    the documents of all other collections whose places are in its span

A database with one part has no such record: its group has everything, and nothing here concerns it.

Collections are decided in home, and every part is made like home (ALIGN). Home remembers which collections are not yet
alike everywhere (`unsettled`), until somebody has seen to it (SETTLE). ALIGN has the index of home as of which it was
made, so a late one never undoes a later one. The settings of the change log reach the parts in the same way.

A collection is dropped in two steps. The first DROP_COLLECTION only closes it: its documents stay, and nobody writes to
them. When all parts have followed, the next one drops it. Else a part that cannot follow for a while would take
documents that go when it does. Whatever else is done to the collection in home opens it again.

A `near` or `whole` collection is created in two steps too: it is closed until every part has it (`arriving`). A part
that lacks it takes it for an ordinary one, and would tell reads and checks that documents of other groups do not exist.

If a group has lost the end of its log (BEGIN_EPOCH), home and the parts may know different collections. Then home
begins another life, whose indexes count as later than all before, and has every part made like it as a whole
(EVERYTHING).
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgpack
import orjson

from raftdoc.document.shard_hash import HashRange, hash_of
from raftdoc.ids import Index
from raftdoc.limits import KIB
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import GroupKeys

SERVICE_NAME: Final = "serves"
OPTIONS_KEPT: Final = 4096

ALIGNED_MAX: Final = 256
"""The number of collections in one ALIGN, at most."""
ALIGNED_BYTES_MAX: Final = 256 * KIB
"""The size of their options and indexes. One collection may have more."""

EVERYTHING: Final = ""
"""Stands for all collections among those that are unsettled, also for those that only parts have. In an ALIGN it is the
first, and has the ids of all collections of home in the place of options: a part drops its others. None: home does not
know what there was."""
LOG_SETTINGS: Final = " "
"""Stands for the settings of the change log among what is unsettled. It sorts before all collections, so every ALIGN
has it until it is settled: with the index of home's decision in the place of an id, and the settings as options."""
COLLECTIONS_LOST_MAX: Final = 1 << 16
"""More collections than were created in the end of a log that was lost."""

CLAIMED: Final = "claimed"
"""A member of an outcome's data, in home: another group does, or did, the write with this key. The value is the id of
the collection; 0: there was none."""
MOVED: Final = "moved"
"""The code of a refusal: this group does not have the document. It decides nothing, and is not remembered."""


NONE: Final[Mapping[str, Index]] = MappingProxyType({})


class Distribution(NamedTuple):
    """How the documents of a collection are spread over the parts: its options that say so."""

    near: str | None = None
    is_whole: bool = False


PLAIN: Final = Distribution()
"""Of a collection without such options, or one that does not exist."""


class Service(NamedTuple):
    """What a group serves."""

    span: HashRange | None
    """None: it is home."""
    aligned: Index = Index(0)
    """The index of home as of which a part was last made like home."""
    unsettled: Mapping[str, Index] = NONE
    """The collections that parts may still have in another form, and where that was decided. A part only has
    EVERYTHING, while home has to be told that it has lost something."""
    epoch: int = 0
    """The life of home that `aligned` is in."""
    closed: frozenset[str] = frozenset()
    """The collections that are about to be dropped; in a part, also those that are arriving."""
    arriving: frozenset[str] = frozenset()
    """In home: the new `near` and `whole` collections that a part may still lack. They are all unsettled."""
    requested: frozenset[tuple[str, str]] = frozenset()
    """In home: (collection, index) for each CREATE_INDEX that is not settled. Home does not know whether a build has
    failed in a part, so it tells the parts which ones the user wants to start again."""

    def is_closed(self, name: str) -> bool:
        """Return whether nobody may write or check the documents of a collection now."""
        return name in self.closed or name in self.arriving

    def may_drop(self, name: str) -> bool:
        """Return whether every part has closed a collection, as far as home knows."""
        return name in self.closed and not self.unsettled.keys() & {name, EVERYTHING}

    def has(self, id_key: bytes, spread: Distribution) -> bool:
        """Return whether the group serves a document of a collection."""
        if spread.is_whole or self.span is None:
            return spread.is_whole and self.span is None
        return self.span.lo <= hash_of(id_key, spread.near) < self.span.hi

    def encode(self) -> bytes:
        span = None if self.span is None else (self.span.lo, self.span.hi - 1)
        sets = [sorted(self.closed), sorted(self.arriving), *([sorted(self.requested)] if self.requested else [])]
        encoded: bytes = msgpack.packb((span, self.aligned, sorted(self.unsettled.items()), self.epoch, *sets))
        return encoded


def is_claim(data: object) -> bool:
    """Return whether the data of an outcome are those of a key that home remembers for a write of other groups."""
    return isinstance(data, dict) and CLAIMED in data


@lru_cache(maxsize=OPTIONS_KEPT)
def spread_of(options: bytes) -> Distribution:
    """Return how a collection with these stored options is spread."""
    return spread_in(orjson.loads(options))


def spread_in(options: Mapping[str, Any]) -> Distribution:
    return Distribution(options.get("near"), options.get("whole", False))


def load_service(engine: Engine, keys: GroupKeys) -> Service | None:
    """Return what a group serves. None: it has a database with one part."""
    stored = engine.get(keys.meta(SERVICE_NAME))
    if stored is None:
        return None
    span, aligned, unsettled, epoch, *sets = msgpack.unpackb(stored, use_list=False)
    served = None if span is None else HashRange(span[0], span[1] + 1)
    return Service(served, Index(aligned), dict(unsettled), epoch, *map(frozenset, sets))
