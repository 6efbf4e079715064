"""The progress of a chunked update: what each chunk records for retries and for progress queries.

Each chunk's outcome is recorded under its own idempotency key: the caller's key K, and keys derived from it with the
chunk's number (`chunk_key`). So the newest record shows how far the update has got, on any node, even if the node that
ran it has failed (`database.request_status`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import msgpack
import orjson

from raftdoc.database.writes.bulk import chunk_key
from raftdoc.document import DocumentId
from raftdoc.document.value import id_from_stored_value
from raftdoc.ids import GroupId
from raftdoc.statemachine.documents.update_steps import STALE_MATCH_CODES, StepResult
from raftdoc.statemachine.idempotency.records import RecordSource
from raftdoc.statemachine.outcome import Idempotency, IdempotencyRecord, Outcome
from raftdoc.statemachine.shards.service import Distribution

_DUMMY_FINGERPRINT: Final = b"\0" * 16


class ResumeState(NamedTuple):
    """The state that a chunk records in addition to its results."""

    after: bytes | None = None
    """The id key after which the update continues."""
    is_last: bool = False
    """True if no documents remain after this chunk."""
    keys: tuple[bytes, ...] = ()
    """The id keys of the chunk's steps, in order."""
    upserted: bytes | None = None
    """The JSON of the id that the chunk's only step creates, for an upsert."""
    modified: int = 0
    """The number of documents that the earlier chunks changed."""
    total: int = 0
    """The estimated number of documents to process."""
    matched: int | None = None
    """The number of documents that the earlier chunks matched, plus those rejected before this chunk was sent. The
    records of release 0.1.0 end before this field.
    """
    refused: int = 0
    """How many of the matched documents rejected the update."""
    refusal: tuple[bytes, str, dict[str, Any]] | None = None
    """The first rejection: id key, code, reason."""
    upserts: bool = False
    """True if a document is created in case nothing has matched by the end."""
    epoch: int | None = None
    """The epoch of the collection that was searched. `after` is meaningless in another collection that takes over its
    name.
    """
    statements: tuple[bytes | None, ...] | None = None
    """For each statement of a `statement_batch`: None if it has no step, the JSON of the id if it creates a document,
    and otherwise empty bytes.
    """

    @property
    def upserted_id(self) -> DocumentId | None:
        return None if self.upserted is None else id_from_stored_value(orjson.loads(self.upserted))

    def encode(self) -> bytes:
        encoded: bytes = msgpack.packb(self[:-1] if self.statements is None else self)
        return encoded


class ProcessedRange(NamedTuple):
    """The documents of a retired group that a change had already processed before a split."""

    first_hash: int
    last_hash: int
    rule: str | None
    """The `Distribution.rule` of the collection in that group."""
    after: bytes | None
    is_last: bool
    left: Sequence[bytes]
    """The id keys of the documents that still had to be retried."""

    def contains(self, key: bytes, document: bytes) -> bool:
        if not (self.is_last or (self.after is not None and key <= self.after)) or key in self.left:
            return False
        return self.first_hash <= Distribution.from_rule(self.rule).hash_of(key, document) <= self.last_hash


def encode_progress(shares: Iterable[ResumeState]) -> bytes:
    """Encode the progress of a change in each retired group, for `Resharded.progress`."""
    encoded: bytes = msgpack.packb([*shares])
    return encoded


def decode_progress(encoded: bytes) -> list[ResumeState]:
    return [ResumeState(*share) for share in msgpack.unpackb(encoded, use_list=False)]


def resume_state_of(outcome: Outcome) -> ResumeState:
    """Return the resume state that was recorded with a chunk's outcome."""
    return ResumeState(*msgpack.unpackb(outcome.data["resume"], use_list=False))


def find_keys_to_reread(resume: ResumeState, results: list[StepResult]) -> list[bytes]:
    """Return the id keys of the documents that changed concurrently, and have to be read again."""
    return [key for key, result in zip(resume.keys, results, strict=False) if result.code in STALE_MATCH_CODES]


def operation_id(group: GroupId, key: str) -> str:
    """Return the id under which `/v1/operations` reports the progress of a change by filter."""
    return f"update-{group}-{key}"


def find_newest_chunk_record(machine: RecordSource, key: str) -> IdempotencyRecord | None:
    """Return the record of the newest chunk. Chunk numbers have no gaps, so a binary search finds it."""

    def get_chunk_record(number: int) -> IdempotencyRecord | None:
        derived = chunk_key(Idempotency(key, _DUMMY_FINGERPRINT), number)
        assert derived is not None
        return machine.request_outcome(derived.key)

    known, unknown = 0, 1
    while get_chunk_record(unknown) is not None:
        known, unknown = unknown, unknown * 2
    while unknown - known > 1:
        middle = (known + unknown) // 2
        known, unknown = (known, middle) if get_chunk_record(middle) is None else (middle, unknown)
    return get_chunk_record(known)
