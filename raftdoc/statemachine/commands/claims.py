"""Encoders for the commands of unique indexes across shards. See `statemachine.claims`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple, TypeAlias

import msgpack

from raftdoc.document.shard_hash import hash_of
from raftdoc.levels import Feature
from raftdoc.statemachine.claims.table import CLAIM_KEY_BYTES, ClaimEntry
from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.commands.inspection import request_of
from raftdoc.statemachine.commands.ops import LEVEL_OFFSET, Op

KeyHolding: TypeAlias = tuple[bytes, bytes]
"""A claim key, and the id key of a document that has the key or is about to get it."""
PackedHoldings: TypeAlias = Sequence[tuple[bytes, bytes]]
"""The wire form of holdings: each id key once, with its claim keys concatenated."""


class ClaimTableRef(NamedTuple):
    """Identifies the claim table of one index. The reference is the same in all shards."""

    collection: str
    collection_id: int
    table_id: int


class ClaimUpdate(NamedTuple):
    """One requested change to a claim."""

    key: bytes
    owner: bytes | None
    """The id key of the document to add to the claim, or None to only remove entries."""
    cleared: Sequence[ClaimEntry] = ()
    """Entries to remove, because their tickets have ended and their documents lack the key."""
    beside: Sequence[ClaimEntry] = ()
    """Existing entries that do not count as conflicts."""
    owner_hash: int | None = None
    """In a collection with a shard key, a hash in the owner's shard."""
    value_key: bytes | None = None
    """Set if the unique index contains the shard key: the index key to look up. The shard then reserves nothing."""


class ListedClaim(NamedTuple):
    """A claim entry, as returned to a proposer."""

    owner: bytes
    ticket: bytes
    owner_hash: int
    """The hash that determines the document's shard."""

    @classmethod
    def from_entry(cls, entry: ClaimEntry, near: str | None) -> ListedClaim:
        return cls(entry[0], entry[1], entry[2] if entry[2:] else hash_of(entry[0], near))


class RemoteDuplicate(NamedTuple):
    """A duplicate in another shard that prevents a write from getting a key."""

    holder: bytes
    """The id key of a document in another shard that has the key."""
    step: int = 0
    """The first step of a PREPARE at which the conflict applies. An earlier step may hold the key temporarily."""


class KeyChange(IntEnum):
    """What a write does to a key of its document."""

    LOSES = 0
    GETS = 1
    SHARES = 2
    """The document gets a key that other documents may also have."""


class KeyPossession(IntEnum):
    """Whether a document has a key."""

    LACKS = 0
    HAS = 1
    IN_DOUBT = 2
    """A prepared transaction would add the key to the document or remove it."""
    NOT_ASKED = 3
    """Not checked, because the command had used up its read budget."""


def pack_holdings(holdings: Iterable[KeyHolding]) -> PackedHoldings:
    keys: dict[bytes, list[bytes]] = {}
    for key, owner in holdings:
        keys.setdefault(owner, []).append(key)
    return tuple([(owner, b"".join(own)) for owner, own in keys.items()])


def unpack_holdings(packed: PackedHoldings) -> Iterator[KeyHolding]:
    for owner, keys in packed:
        for start in range(0, len(keys), CLAIM_KEY_BYTES):
            yield keys[start : start + CLAIM_KEY_BYTES], owner


def wrap_with_permits(
    command: bytes,
    ticket: bytes,
    granted: Iterable[KeyHolding],
    taken: Mapping[bytes, RemoteDuplicate],
    now_ms: int = 0,
) -> bytes:
    """Wrap a command with the permits granted under a ticket. `taken` is keyed by claim key.

    `now_ms` is the time for `$currentDate`, or 0 to use the entry's time. The outcome is the inner command's outcome.
    """
    by_step: dict[int, list[KeyHolding]] = {}
    for key, (holder, step) in taken.items():
        by_step.setdefault(step, []).append((key, holder))
    permits = ticket, pack_holdings(granted), [(step, pack_holdings(each)) for step, each in by_step.items()], now_ms
    encoded: bytes = msgpack.packb((Op.PERMITTED.number, command[LEVEL_OFFSET], request_of(command), permits, command))
    return encoded


def take_claims(table: ClaimTableRef, ticket: bytes, takes: Sequence[ClaimUpdate], *, is_shared: bool = False) -> bytes:
    """Add documents to claims, unless other entries conflict. With `is_shared`, only a full claim conflicts.

    Outcome: ok, data = [[position of a take, [each conflicting `ListedClaim`]]]; moved.
    """
    if any(take.value_key is not None for take in takes):
        return encode(Op.TAKE_CLAIMS, None, *table, ticket, takes, is_shared, needs=Feature.LOCAL_UNIQUE_KEYS)
    field_count = 5 if takes and takes[0].owner_hash is not None else 4
    return encode(Op.TAKE_CLAIMS, None, *table, ticket, [take[:field_count] for take in takes], is_shared)


def revoke_claims(table: ClaimTableRef, entries: Sequence[tuple[bytes, bytes, bytes]]) -> bytes:
    """End the tickets of claim entries (claim key, id key, ticket), in the shard that owns their documents.

    Outcome: ok, data = the `KeyPossession` of each, as bytes; moved.
    """
    return encode(Op.REVOKE, None, *table, entries)


def fail_index(table: ClaimTableRef, failure: str) -> bytes:
    """Report to the primary shard that an index has failed in a shard. Outcome: ok; index_not_found."""
    return encode(Op.FAIL_INDEX, None, *table, failure)
