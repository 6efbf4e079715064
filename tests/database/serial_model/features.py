"""The table of features that a seed draws from. A new feature joins with one row.

The model reads the same options and index specifications as the database. It has to be extended only for a feature
that changes results.
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from types import MappingProxyType
from typing import Any, NamedTuple

NOTHING: Mapping[str, Any] = MappingProxyType({})
COLLECTIONS = "tickets", "offers"


class FeatureRow(NamedTuple):
    probability: float
    options: Mapping[str, Any] = NOTHING
    """The options that it adds to the collection or database."""
    index: Mapping[str, Any] = NOTHING
    """The arguments of `create_index`."""
    requires: Mapping[str, Any] = NOTHING
    """A filter that every document must match, which tells the model what a schema means."""
    row_filter: Mapping[str, Any] = NOTHING
    """The documents that the user `clerk` may read and write."""
    added_options: Mapping[str, Any] = NOTHING
    """The options that it sets once the collection exists."""
    excludes: tuple[str, ...] = ()
    """The earlier rows that the database does not allow together with this one."""


COLLECTION_FEATURES = {
    "unique index": FeatureRow(0.8, index={"fields": {"seat": 1}, "unique": True}),
    "partial index": FeatureRow(0.3, index={"fields": {"qty": -1}, "partial": {"state": "open"}}),
    "unique partial index": FeatureRow(
        0.3, index={"fields": {"desk": 1}, "unique": True, "partial": {"state": "open"}}
    ),
    "multikey index": FeatureRow(0.3, index={"fields": {"tags": 1}}),
    "unique multikey index": FeatureRow(0.2, index={"fields": {"codes": 1}, "unique": True}),
    "TTL index": FeatureRow(0.25, index={"fields": {"until": 1}, "expire_after_s": 0}),
    "schema": FeatureRow(0.4, {"schema": {"properties": {"qty": {"minimum": 0}}}}, requires={"qty": {"$gte": 0}}),
    "cap": FeatureRow(0.25, {"cap_bytes": 100_000, "cap_documents": 2}),
    "row filter": FeatureRow(0.25, row_filter={"team": "red"}),
    "shard key": FeatureRow(0.35, {"shard_key": "tenant"}, excludes=("cap",)),
    "added shard key": FeatureRow(0.2, added_options={"shard_key": "tenant"}, excludes=("cap", "shard key")),
}
DATABASE_FEATURES = {
    "four shards": FeatureRow(0.75, {"parts": 4}),
    "split": FeatureRow(0.3),
    "three nodes": FeatureRow(0.2),
    # Without a feed, the change log is off until a transaction needs it.
    "feed": FeatureRow(0.7),
    "snapshot isolation": FeatureRow(0.4),
    "no idempotency keys": FeatureRow(0.2),
}


class Features(dict[str, FeatureRow]):
    """The rows that were drawn from one table, by name."""

    @classmethod
    def draw(cls, random: Random, table: Mapping[str, FeatureRow]) -> Features:
        drawn = cls()
        for name, row in table.items():
            if random.random() < row.probability and drawn.keys().isdisjoint(row.excludes):
                drawn[name] = row
        return drawn

    def merge(self, column: str) -> dict[str, Any]:
        """Return the union of all rows' values in a column."""
        return {name: value for row in self.values() for name, value in getattr(row, column).items()}

    @property
    def indexes(self) -> dict[str, Mapping[str, Any]]:
        return {name.replace(" ", "_"): row.index for name, row in self.items() if row.index}

    def __repr__(self) -> str:
        return ", ".join(self) or "no features"
