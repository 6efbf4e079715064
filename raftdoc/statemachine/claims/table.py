"""The claims that one shard stores for one index.

    INDEX key                                           value
    collection id | index id + 2^31 | claim key         msgpack [[id key, ticket]]; with a shard key [[..., hash]]

A claim key is a hash of the index key, so it is short whatever the indexed values are. The hash is cryptographic
because users choose the values, and two values with the same hash would count as duplicates. Claims are not documents,
so listings, feeds, counts and backups do not need to filter them out.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from struct import Struct
from typing import Any, Final, TypeAlias

import msgpack

from raftdoc.statemachine.staging import DIGEST_MASK, StagedWrites, digest_of

CLAIM_KEY_BYTES: Final = 16
CLAIMS_BIT: Final = 1 << 31
"""Added to an index's id in the storage keys of its claims."""
NO_TICKET: Final = bytes(16)
"""The ticket of an entry whose document already has the key. It always counts as expired."""

ClaimEntry: TypeAlias = tuple[Any, ...]
"""The id key of a document, and a ticket. With a shard key, a hash in the document's shard follows."""

_CLAIM_SCOPE: Final = Struct(">II")


def claim_key(collection_id: int, table_id: int, value_key: bytes) -> bytes:
    """Return the claim key for an index key. This is part of the on-disk format and must never change."""
    return blake2b(_CLAIM_SCOPE.pack(collection_id, table_id) + value_key, digest_size=CLAIM_KEY_BYTES).digest()


@dataclass(slots=True)
class ClaimTable:
    collection_id: int
    id: int
    """The index's id in the primary shard. Each shard also has its own local id for the index."""
    since: int
    """The first revision after this shard got the index. The keys of older documents are claimed only by the index
    build.
    """
    prefix: bytes
    count: int = 0
    digest: int = 0

    def copy(self) -> ClaimTable:
        return ClaimTable(self.collection_id, self.id, self.since, self.prefix, self.count, self.digest)

    def claim_key_of(self, value_key: bytes) -> bytes:
        return claim_key(self.collection_id, self.id, value_key)

    def get(self, staged: StagedWrites, key: bytes) -> tuple[ClaimEntry, ...]:
        stored = staged.get(self.prefix + key)
        return () if stored is None else decode_entries(stored)

    def put(self, staged: StagedWrites, key: bytes, old: Sequence[ClaimEntry], new: Sequence[ClaimEntry]) -> None:
        """Replace a claim's entries `old` with `new`. A claim with no entries is deleted."""
        key, digest = self.prefix + key, self.digest
        value = staged.changes[key] = msgpack.packb(new) if new else None
        if old:
            digest -= digest_of(key, msgpack.packb(old))
        if value is not None:
            digest += digest_of(key, value)
        self.count += bool(new) - bool(old)
        self.digest = digest & DIGEST_MASK


def decode_entries(stored: bytes) -> tuple[ClaimEntry, ...]:
    entries: tuple[ClaimEntry, ...] = msgpack.unpackb(stored, use_list=False)
    return entries
