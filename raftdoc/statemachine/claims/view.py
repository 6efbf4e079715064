"""Read access to the claims in a node's replica of a shard."""

from __future__ import annotations

from collections.abc import Collection as Many
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from raftdoc.document.value import JsonValue
from raftdoc.statemachine.claims.keys import compute_claims
from raftdoc.statemachine.claims.table import ClaimTable, decode_entries
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands.claims import ClaimTableRef, KeyHolding, ListedClaim
from raftdoc.statemachine.indexes.records import IndexInfo
from raftdoc.statemachine.indexes.unique_lookup import find_claim_key
from raftdoc.statemachine.shards.service import distribution_of
from raftdoc.storage.engine import Engine
from raftdoc.storage.keyspace import prefix_stop


class ClaimTableInfo(NamedTuple):
    ref: ClaimTableRef
    of: IndexInfo
    claim_count: int


class ValueClaim(NamedTuple):
    collection_id: int
    table_id: int
    key: bytes
    owner_hashes: Sequence[int]
    """The hashes of the listed documents. Empty unless the claim is stored in the shard that was asked."""


class ClaimsView(NamedTuple):
    """A view of the claims in the applied state. Use it immediately, and do not retain it."""

    engine: Engine
    collections: Mapping[str, Collection]
    names: Many[str]
    """The collections that have claims."""
    failed_names: Many[str]
    """The collections with a failed index that has claims."""
    first_hash: int
    """The start of this shard's hash range."""

    def owner_hash(self, name: str) -> int | None:
        """Return the `ClaimUpdate.owner_hash` of this shard's documents in a collection."""
        return self.first_hash if self.collections[name].bindings else None

    def tables(self) -> list[ClaimTableInfo]:
        return self._tables_in(self.names)

    def _tables_in(self, names: Many[str]) -> list[ClaimTableInfo]:
        return [
            ClaimTableInfo(
                ClaimTableRef(name, index.claims.collection_id, index.claims.id), index.info(), index.claims.count
            )
            for name in sorted(names)
            for index in self.collections[name].indexes
            if index.claims is not None
        ]

    def failed_tables(self) -> list[ClaimTableInfo]:
        return [table for table in self._tables_in(self.failed_names) if table.of.definition.state == "failed"]

    def claims_for_new_documents(
        self, documents: Iterable[tuple[str, bytes, bytes]]
    ) -> dict[ClaimTableRef, list[KeyHolding]]:
        """Return the claims needed by those (collection, id key, body) documents that are not stored here."""
        named: dict[str, list[tuple[bytes, bytes]]] = {}
        for name, id_key, body in documents:
            if name in self.names:
                named.setdefault(name, []).append((id_key, body))
        claims: dict[ClaimTableRef, list[KeyHolding]] = {}
        for name, some in named.items():
            collection = self.collections[name]
            stored = self.engine.get_many([collection.prefix + id_key for id_key, _ in some])
            claims |= compute_claims(collection, [each for each, old in zip(some, stored, strict=True) if old is None])
        return claims

    def find_claim(self, name: str, filter: Mapping[str, JsonValue]) -> ValueClaim | None:
        """Return the claim for the unique value in a valid filter, or None if no index that is ready here has one."""
        collection = self.collections.get(name)
        if collection is None or collection.has_collation or (found := find_claim_key(collection, filter)) is None:
            return None
        return self._read_claim(collection, *found)

    def read_again(self, name: str, claim: ValueClaim) -> ValueClaim | None:
        """Return this shard's record for the same index and key as `claim`, which was read from another shard.

        Return None if the index is not usable in this shard.
        """
        collection = self.collections.get(name)
        if collection is not None and collection.id == claim.collection_id:
            for index in collection.indexes:
                if index.claims is not None and index.claims.id == claim.table_id and index.definition.is_usable:
                    return self._read_claim(collection, index.claims, claim.key)
        return None

    def get_claim(self, name: str, index_name: str, value_key: bytes) -> ValueClaim | None:
        """Return the record of which documents may have a key of a unique index.

        Return None if the index is not ready here, or contains the shard key and so needs no such records.
        """
        collection = self.collections.get(name)
        index = None if collection is None else collection.find_index(index_name)
        if collection is None or index is None or index.claims is None or index.definition.state != "ready":
            return None
        if collection.is_index_local(index):
            return None
        return self._read_claim(collection, index.claims, index.claims.claim_key_of(value_key))

    def _read_claim(self, collection: Collection, table: ClaimTable, key: bytes) -> ValueClaim:
        stored, near = self.engine.get(table.prefix + key), distribution_of(collection.options).near
        owners = [ListedClaim.from_entry(entry, near).owner_hash for entry in decode_entries(stored)] if stored else []
        return ValueClaim(table.collection_id, table.id, key, owners)

    def list_claims_after(self, ref: ClaimTableRef, key: bytes, count_max: int) -> dict[bytes, list[ListedClaim]]:
        """Return up to `count_max` claims of a table, starting after the claim key `key`."""
        collection = self.collections.get(ref.collection)
        if collection is None or collection.id != ref.collection_id:
            return {}
        near = distribution_of(collection.options).near
        return {
            stored[len(table.prefix) :]: [ListedClaim.from_entry(entry, near) for entry in decode_entries(value)]
            for table in [index.claims for index in collection.indexes]
            if table is not None and table.id == ref.table_id
            for stored, value in islice(
                self.engine.scan(table.prefix + key + b"\0", prefix_stop(table.prefix)), count_max
            )
        }
