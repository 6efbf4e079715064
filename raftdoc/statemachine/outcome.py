"""The results of commands and reads, built from plain msgpack types."""

from __future__ import annotations

from typing import Any, NamedTuple

from raftdoc.ids import NO_INDEX, Index
from raftdoc.limits import IDEMPOTENCY_RETENTION_MS

OK = "ok"


class MultiCommandRequest(NamedTuple):
    """The size and ordering of a request that may span several commands, stored under the caller's key."""

    commands: int
    documents: int
    is_ordered: bool
    """Whether the request stops at the first rejected document."""
    goes_past_missing: bool = False
    """Whether an ordered request continues when a document does not exist."""


class Idempotency(NamedTuple):
    """The idempotency key of a write. `fingerprint` is a 16-byte hash of everything that identifies the request."""

    key: str
    fingerprint: bytes
    retention_ms: int = IDEMPOTENCY_RETENTION_MS
    """How long the outcome is retained, in log time. It is fixed before proposing, because
    nodes' settings may differ.
    """
    whole: MultiCommandRequest | None = None
    """Set on the first command of a multi-command request, from cluster version 2 on."""
    owner: str = ""
    """The user whose share the record counts toward: see `Request.key_owner`."""
    begun_ms: int = 0
    """The log time of the request's first record, if apply cannot find that record: see `idempotency.records`."""


class Outcome(NamedTuple):
    """The result of one command. It is sent over the peer connection if a follower forwarded the command."""

    code: str
    """`ok`, or a code of `raftdoc.errors`."""
    revision: int = 0
    """The revision of the written document, or 0 if no document was written."""
    created: bool = False
    replayed: bool = False
    data: Any = None
    """Further results, as plain msgpack types. The format depends on the command."""
    time_ms: int = 0
    """The log time of the entry that decided the outcome."""
    entry_index: Index = NO_INDEX
    """The index of the deciding entry, if it cannot be derived from a revision. Set for waiting callers, never by
    apply.
    """
    violations: tuple[int, str] | None = None
    """The number of documents stored despite violating their collection's schema, and the rule that the first one
    violates. Not stored in the idempotency record. Never set before cluster version 2, whose nodes cannot read this
    field.
    """

    @property
    def is_ok(self) -> bool:
        return self.code == OK

    def with_entry_index(self, index: Index) -> Outcome:
        """Return a copy with an `entry_index`, in a third of the time of `_replace`. Every write needs one."""
        code, revision, created, replayed, data, time_ms, _, violations = self
        return Outcome(code, revision, created, replayed, data, time_ms, index, violations)


class StoredDocument(NamedTuple):
    revision: int
    time_ms: int
    body: bytes
    """Normalised JSON, with `_id` first."""


class CollectionInfo(NamedTuple):
    name: str
    id: int
    """Never reused within its database."""
    created_ms: int
    document_count: int
    document_bytes: int
    options: dict[str, Any]
    digest: str = ""
    """The digest of all documents (see `raftdoc.statemachine.digest`). It is equal on replicas at the same applied
    index.
    """


class ChangesInfo(NamedTuple):
    """The settings of a database's change log."""

    is_on: bool
    keep_ms: int = 0
    old: bool = False
    """Whether the log also keeps the old version of each changed document."""
    always: bool = False
    """Whether the log stays on without readers."""
    byte_count: int = 0
    history: bool = False
    hold: tuple[int, int] | None = None
    """Since when and until when the changes of migrations are retained for `migrate --undo`, in milliseconds.

    None if no such changes are retained. They can be retained even while the change log is off.
    """


class IdempotencyUsage(NamedTuple):
    """The amount of idempotency records that one group retains."""

    records: int
    kept_bytes: int
    """The size of the records with caller-chosen keys that were moved out of the main queue, and stay until they
    expire.
    """


class IdempotencyRecord(NamedTuple):
    """The record of an idempotency key."""

    key: str
    fingerprint: bytes
    outcome: Outcome
    expires_ms: int
    """The log time from which the record may be evicted."""
    whole: MultiCommandRequest | None = None
    """Set if the request has several commands."""
    answer_ticket: int = 0
    """The ticket under which the returned document is stored separately, or 0 if it is not."""
    begun_ms: int = 0
    """See `Idempotency.begun_ms`."""
