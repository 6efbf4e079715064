"""One index of a collection: its definition, build progress and totals, and the format of its entries.

    INDEX key                                              value
    prefix | value key | id key                            length of the value key (2 B) | exact
    prefix | value key                 (unique)            length of the id key (2 B) | id key | exact

The length of a value key is stored modulo 65,536. An id key is always shorter than that, so the full length can be
derived from the length of the stored key.

A unique index has one document per key, so the value key is the whole key, and one lookup shows whether it is taken.
`exact` comes from `query.indexes.keys`. It holds the original values if the key does not represent them exactly.

The definition is part of the collection's descriptor. The totals change with every write, and are stored with the
collection's totals.
"""

from __future__ import annotations

from struct import Struct
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.document.json_writer import encode_json
from raftdoc.errors import StateCorrupt, WrongCollationTables
from raftdoc.levels import Feature
from raftdoc.locales.collators import collation_tables_version
from raftdoc.primitives.records import Record
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.text import TextFieldExtractor
from raftdoc.query.reader import IndexEntry
from raftdoc.statemachine.claims.table import CLAIMS_BIT, ClaimTable
from raftdoc.statemachine.staging import DIGEST_BYTES, DIGEST_MASK, StagedWrites, digest_of, digest_of_all
from raftdoc.storage.engine import KeyChanges
from raftdoc.storage.keyspace import GroupKeys

INDEX_TOTALS: Final = Struct(f">IQ{DIGEST_BYTES}s")
"""The stored totals of an index: its id, its entry count, and the digest of its entries."""
ERASED_FAILURE_MESSAGE: Final = "the reason was erased, because it may quote deleted data: create the index again"
ENTRY_BYTES_BIT: Final = 1 << 30
"""Marks the id of an additional row of totals, whose count is the index's `entry_bytes`."""

FIRST_INDEX_ID: Final = 1
FIRST_KEY: Final = b""
"""The watermark of a build that has not begun."""
BEYOND_ALL_KEYS: Final = b"\xff"
"""The watermark of a build that has indexed all documents and is waiting for the rest of its cohort."""
LENGTH_MASK: Final = 0xFFFF

EXPONENT_MARKER: Final = b"e+"
"""Marks a JSON number with an exponent, which may also have been stored in another spelling, such as `1e16`."""

KEY_LENGTH: Final = Struct(">H")


class IndexInfo(NamedTuple):
    """The public description of an index."""

    definition: IndexDefinition
    created_ms: int
    entry_count: int
    documents_done: int
    """The number of documents that the build has processed. It stops changing once the index is ready."""
    failure: str
    """Why the build failed, or "" if it did not."""


class CollectionIndex(Record):
    definition: IndexDefinition
    maker: KeyMaker
    """Shared by all copies of the index, except those of drafts."""
    prefix: bytes
    """The prefix of its entries' keys."""
    created_ms: int
    built_to: bytes | None = None
    """The build's watermark: documents with lower id keys are indexed. None if the index is complete or the build
    failed.
    """
    documents_done: int = 0
    failure: str = ""
    entry_count: int = 0
    digest: int = 0
    left_out: tuple[bytes, ...] = ()
    """The id keys of documents below `built_to` that the build skipped as duplicates. The last build step rechecks
    them. In a shard that a split is filling, a ready index can have skipped documents too
    (`maintenance.tolerates_duplicates`).
    """
    last_request: str = ""
    """In a primary shard, the id of the last CREATE_INDEX request for this index. Each
    request may start a new build.
    """
    cohort: str = ""
    """Identifies a set of indexes that become ready together or all fail. Empty if the index is on its own, or its
    build has ended. The primary shard retains it for the shards that have yet to build the index.
    """
    was_in_force: bool = False
    """Whether the index was ready before this build, which only switches it to other collation tables."""
    claims: ClaimTable | None = None
    """This shard's part of the index's claims. Set only in a shard, for an index that rejects duplicates."""
    entry_bytes: int | None = None
    """The size of the keys and values of the entries, or None if the index was created before cluster version 4."""
    step_effort: int = 0
    """The effort of the last build step that this node has applied. It is not part of the replicated state."""

    def copy(self) -> CollectionIndex:
        return self._replace(claims=self.claims and self.claims.copy())

    @property
    def has_unerased_failure(self) -> bool:
        return self.failure not in ("", ERASED_FAILURE_MESSAGE)

    @property
    def allows_shared_keys(self) -> bool:
        """Whether a claim may list several documents for one key, because existing duplicates are still allowed."""
        return self.definition.prepare_unique and self.definition.state != "ready"

    @property
    def is_suspended_or_rebuilding(self) -> bool:
        """Whether the index is enforced but lacks entries, because it is suspended or being rebuilt."""
        return self.definition.is_suspended or (self.was_in_force and self.built_to is not None)

    def has_indexed(self, id_key: bytes) -> bool:
        """Return whether the document with this id, if it exists, has its entries in the index."""
        if self.built_to is not None:
            return id_key < self.built_to and id_key not in self.left_out
        return self.definition.state == "ready" and id_key not in self.left_out

    def can_ignore_write(self, written: bytes | None) -> bool:
        """Return whether the index stores no entries and is certain to accept the written documents.

        `written` is the documents' normalised JSON, or None for deletions.
        """
        if self.definition.kind.library is None:
            return False
        if written is None or self.definition.is_atlas_search:
            return True
        return isinstance(self.maker, TextFieldExtractor) and not self.maker.may_reject(written)

    def encode_entry(self, value_key: bytes, id_key: bytes, exact: bytes) -> tuple[bytes, bytes]:
        """Return the key and the value of an entry."""
        if self.definition.unique:
            return self.prefix + value_key, KEY_LENGTH.pack(len(id_key)) + id_key + exact
        return self.prefix + value_key + id_key, KEY_LENGTH.pack(len(value_key) & LENGTH_MASK) + exact

    def add_entries(self, changes: KeyChanges, id_key: bytes, entries: dict[bytes, bytes]) -> None:
        """Store entries (value key to `exact`) of a document, and add them to the totals."""
        if not entries:
            return
        digest, byte_count = self.digest, 0
        for value_key, exact in entries.items():
            key, value = self.encode_entry(value_key, id_key, exact)
            digest += digest_of(key, value)
            byte_count += len(key) + len(value)
            changes[key] = value
        self.digest = digest & DIGEST_MASK
        self.entry_count += len(entries)
        if self.entry_bytes is not None:
            self.entry_bytes += byte_count

    def replace_entry(
        self, changes: KeyChanges, id_key: bytes, removed: tuple[bytes, bytes], made: tuple[bytes, bytes]
    ) -> int:
        """Replace a document's only entry, and return the number of entries that were removed or added.

        `removed` and `made` are (value key, `exact`) pairs. An empty value key means that there is no entry.
        """
        digest, byte_count, count = self.digest, 0, 0
        if removed[0]:
            key, value = self.encode_entry(removed[0], id_key, removed[1])
            changes[key] = None
            digest, byte_count, count = digest - digest_of(key, value), -len(key) - len(value), -1
        if made[0]:
            key, value = self.encode_entry(made[0], id_key, made[1])
            changes[key] = value
            digest, byte_count, count = digest + digest_of(key, value), byte_count + len(key) + len(value), count + 1
        self.digest = digest & DIGEST_MASK
        self.entry_count += count
        if self.entry_bytes is not None:
            self.entry_bytes += byte_count
        return 1 if count else 2

    def add_encoded_entries(self, changes: KeyChanges, entries: dict[bytes, bytes], digest: int) -> None:
        """Store index entries that are already encoded as engine keys and values, and update the index's totals.

        `digest` is the combined digest of the entries.
        """
        changes.update(entries)
        self._add_to_totals(entries, digest, 1)

    def remove_encoded_entries(self, changes: KeyChanges, entries: dict[bytes, bytes]) -> None:
        """Delete index entries that are given as encoded engine keys and values, and update the index's totals."""
        changes.update(dict.fromkeys(entries))
        self._add_to_totals(entries, digest_of_all(entries, entries.values()), -1)

    def _add_to_totals(self, entries: dict[bytes, bytes], digest: int, sign: int) -> None:
        self.digest = (self.digest + sign * digest) & DIGEST_MASK
        self.entry_count += sign * len(entries)
        if self.entry_bytes is not None:
            self.entry_bytes += sign * measure_entries(entries)

    def remove_entries(self, staged: StagedWrites, id_key: bytes, entries: dict[bytes, bytes]) -> None:
        """Delete entries of a document, and subtract them from the totals."""
        if not entries:
            return
        digest, byte_count = self.digest, 0
        for value_key, exact in entries.items():
            key, value = self.encode_entry(value_key, id_key, exact)
            if exact and EXPONENT_MARKER in exact and staged.progress.feature_level >= Feature.STORED_NUMBER_FORMS:
                # The first release wrote large numbers in its JSON library's format, so compute the digest from the
                # stored value.
                stored = staged.get(key)
                assert stored is not None, (self.definition.name, id_key)
                value = stored
            digest -= digest_of(key, value)
            byte_count += len(key) + len(value)
            staged.changes[key] = None
        self.digest = digest & DIGEST_MASK
        self.entry_count -= len(entries)
        if self.entry_bytes is not None:
            self.entry_bytes -= byte_count

    def record_multikey_paths(self, multikey_paths: tuple[bool, ...]) -> bool:
        """Record the paths on which a document has arrays. Return whether any of them is new."""
        known = self.definition.multikey_paths
        if multikey_paths == known or not any(multikey_paths):
            return False
        both = tuple([new or old for new, old in zip(multikey_paths, known, strict=True)])
        self.definition = self.definition._replace(multikey_paths=both)
        return both != known

    def encode(self) -> tuple[Any, ...]:
        """Return the index's section of the descriptor."""
        definition, claims = self.definition, self.claims and (self.claims.id, self.claims.since)
        more = [self.left_out, self.last_request, self.cohort, self.was_in_force, claims]
        # Omit empty trailing fields, because older releases can read only the first ones.
        while more and not more[-1]:
            more.pop()
        return (
            definition.id,
            encode_json(definition.to_specification()),
            definition.state,
            definition.multikey_paths,
            self.created_ms,
            self.built_to,
            self.documents_done,
            self.failure,
            *more,
        )

    def encode_totals(self) -> bytes:
        totals = INDEX_TOTALS.pack(self.definition.id, self.entry_count, self.digest.to_bytes(DIGEST_BYTES, "big"))
        if (claims := self.claims) is not None:
            totals += INDEX_TOTALS.pack(self.claims_id, claims.count, claims.digest.to_bytes(DIGEST_BYTES, "big"))
        if self.entry_bytes is not None:
            totals += INDEX_TOTALS.pack(self.definition.id | ENTRY_BYTES_BIT, self.entry_bytes, b"")
        return totals

    @property
    def claims_id(self) -> int:
        """The id that replaces the index id in the storage keys of the index's claims."""
        return self.definition.id | CLAIMS_BIT

    def create_claim_table(self, keys: GroupKeys, collection_id: int, table_id: int, since: int) -> None:
        self.claims = ClaimTable(collection_id, table_id, since, keys.index_prefix(collection_id, self.claims_id))

    def format_digest(self) -> str:
        return format_entries_digest(self.digest, self.entry_count)

    def info(self) -> IndexInfo:
        return IndexInfo(self.definition, self.created_ms, self.entry_count, self.documents_done, self.failure)


def measure_entries(entries: dict[bytes, bytes]) -> int:
    """Return the total size of the keys and values."""
    return sum(map(len, entries)) + sum(map(len, entries.values()))


def cohort_of(index: CollectionIndex, indexes: list[CollectionIndex]) -> list[CollectionIndex]:
    """Return the indexes whose builds must finish together with the build of `index`, including `index`."""
    if not index.cohort or index.built_to is None:
        return [index]
    return [each for each in indexes if each.cohort == index.cohort and each.built_to is not None]


def parse_entry(index: CollectionIndex, key: bytes, value: bytes) -> IndexEntry:
    """Return the fields of a stored entry."""
    rest = key[len(index.prefix) :]
    length = value[0] << 8 | value[1]
    if index.definition.unique:
        return IndexEntry(rest, value[2 : 2 + length], value[2 + length :])
    id_length = (len(rest) - length) & LENGTH_MASK
    return IndexEntry(rest[:-id_length], rest[-id_length:], value[2:])


def format_entries_digest(digest: int, entry_count: int) -> str:
    """Format an index's digest as the string that replicas compare."""
    return f"{digest & DIGEST_MASK:032x}/{entry_count}"


def new_index(keys: GroupKeys, collection_id: int, definition: IndexDefinition, created_ms: int) -> CollectionIndex:
    """Return an index without entries. `definition` has its id and state.

    Raises:
        WrongCollationTables: this node would compute different keys from the other replicas, so it must not apply.
    """
    if (
        definition.tables is not None
        and definition.state != "failed"
        and definition.tables != collation_tables_version()
    ):
        raise WrongCollationTables(definition.name, definition.tables, collation_tables_version())
    built_to = FIRST_KEY if definition.state == "building" else None
    prefix = keys.index_prefix(collection_id, definition.id)
    return CollectionIndex(definition, definition.create_key_maker(), prefix, created_ms, built_to)


def decode_index(keys: GroupKeys, collection_id: int, record: tuple[Any, ...]) -> CollectionIndex:
    """Return an index from its section of the descriptor, without its totals.

    Raises:
        ValueError, TypeError: the record is not valid.
    """
    id_, specification, state, multikey_paths, created_ms, built_to, documents_done, failure, *more = record
    definition = parse_index_definition(orjson.loads(specification))
    definition = definition._replace(id=id_, state=state, multikey_paths=tuple(multikey_paths))
    index = new_index(keys, collection_id, definition, created_ms)
    index.built_to, index.documents_done, index.failure = built_to, documents_done, failure
    index.left_out = tuple(more[0]) if more else ()
    index.last_request = more[1] if len(more) > 1 else ""
    index.cohort = more[2] if len(more) > 2 else ""
    index.was_in_force = len(more) > 3 and more[3]
    if len(more) > 4:
        index.create_claim_table(keys, collection_id, *more[4])
    return index


def load_totals(collection: str, indexes: list[CollectionIndex], stored: bytes) -> None:
    """Load the stored totals of the indexes, which follow the collection's totals.

    Raises:
        StateCorrupt: they do not belong to these indexes.
    """
    totals = list(INDEX_TOTALS.iter_unpack(stored)) if len(stored) % INDEX_TOTALS.size == 0 else []
    ids = [id_ for index in indexes for id_ in (index.definition.id, *([index.claims_id] if index.claims else []))]
    if [id_ for id_, _, _ in totals if not id_ & ENTRY_BYTES_BIT] != ids:
        raise StateCorrupt(f"the totals of the indexes of collection {collection!r} are missing or damaged")
    by_id = {id_: (count, int.from_bytes(digest, "big")) for id_, count, digest in totals}
    for index in indexes:
        index.entry_count, index.digest = by_id[index.definition.id]
        index.entry_bytes = by_id.get(index.definition.id | ENTRY_BYTES_BIT, (None,))[0]
        if index.claims is not None:
            index.claims.count, index.claims.digest = by_id[index.claims_id]
