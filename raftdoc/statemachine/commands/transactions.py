"""Encodes transactions: TRANSACTION in one group, and the steps of a two-phase commit across shards."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

from raftdoc.ids import GroupId
from raftdoc.levels import Feature
from raftdoc.limits import DOCUMENT_BYTES_MAX
from raftdoc.statemachine.commands.envelope import encode
from raftdoc.statemachine.commands.ops import Op
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import (
    EncodedChange,
    WriteStep,
)
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.transactions.checks import Check, has_read_set, has_watches
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS


class ParticipantShare(NamedTuple):
    """One participant's share of a two-phase commit: its checks and writes, each with its collection."""

    checks: Sequence[tuple[str, Check]] = ()
    writes: Sequence[tuple[str, WriteStep]] = ()
    changes: Sequence[EncodedChange] = ()
    numbers: tuple[Sequence[int], ...] = ((), ())
    """The positions of these checks and of these writes in the whole request."""
    skips_missing: bool = False
    """Whether a write that finds no document just reports that in its result, instead of failing the transaction."""
    session: bytes = b""
    """See `LoggedChange.session`."""
    other_collections: Sequence[str] = ()
    """For the primary shard: the collections of the other shares, which it checks for `shards.redistribution`."""

    @property
    def collections(self) -> list[str]:
        return [*dict.fromkeys([name for name, _ in (*self.checks, *self.writes)] + [*self.other_collections])]

    @property
    def validates_search(self) -> bool:
        """Whether the share belongs to a write by filter or an `$out`, whose only check is what it has searched."""
        return len(self.checks) == 1 and (has_read_set(self.checks[0][1]) or has_watches(self.checks[0][1]))


def transaction(
    checks: Sequence[tuple[str, Check]],
    writes: Sequence[tuple[str, WriteStep]],
    changes: Sequence[EncodedChange] = (),
    *,
    bytes_max: int = DOCUMENT_BYTES_MAX,
    answer: bytes | None = None,
    skips_missing: bool = False,
    session: bytes = b"",
    other_collections: Sequence[str] = (),
    idempotency: Idempotency | None = None,
) -> bytes:
    """Apply all writes if all checks pass, and otherwise none.

    Each write and check is paired with its collection. For the format of checks, see `checks`.

    Outcome: ok, data = {"results"} as in `write_many`, or {"answer"} if `answer` is given; transaction_conflict, data =
    {"failed": positions of checks}; or the code of a rejected write, with its reason and `position`.

    Raises:
        TooLarge: more writes or checks than one command may have.
    """
    share = ParticipantShare(checks, writes, changes, ((), ()), skips_missing, session, other_collections)
    fields = _transaction_fields(share, bytes_max, answer)
    return encode(Op.TRANSACTION, idempotency, *fields)


Verdict: TypeAlias = int
"""The decision on a cross-shard transaction. False means aborted. Committed is True, or from cluster version 3 on the
operation time of the commit.
"""


def build_transaction_id(deadline_ms: int, random: bytes, slow_count: int = 0) -> bytes:
    """Build the id of a cross-shard transaction that may commit until `deadline_ms` (primary shard log time).

    `random` is 7 bytes. `slow_count` is the number of earlier attempts at the same request that took too long.
    """
    return deadline_ms.to_bytes(8, "big") + random + bytes((slow_count,))


def prepare(
    id: bytes,
    share: ParticipantShare,
    *,
    bytes_max: int = DOCUMENT_BYTES_MAX,
) -> bytes:
    """Lock a participant's share of a transaction, if its checks pass and its writes are possible.

    Outcome: as for `transaction`, with positions relative to the whole request, plus {"collections"}, the collection
    ids; locked with {"transaction"} (another transaction has locked a document); aborted (the transaction has ended).
    """
    fields = _transaction_fields(share, bytes_max)
    return encode(Op.PREPARE, None, *fields, id, tuple(map(tuple, share.numbers)))


def prepare_arrivals(
    id: bytes, positions: Sequence[Any], departures: Sequence[Any], session: bytes, author: Sequence[Any]
) -> bytes:
    """Encode a PREPARE that locks the documents that a transaction moves to the receiving shard from other shards.

    Each `Departure` describes one document. The outcome code is `ok`, `locked`, `busy` or `aborted`.
    """
    fields = _transaction_fields(ParticipantShare(session=session), 0, (positions, departures, author))
    return encode(Op.PREPARE, None, *fields, id, ((), ()), needs=Feature.FREE_IDS)


def decide(
    id: bytes,
    share: ParticipantShare,
    *,
    groups: Sequence[GroupId] = (),
    results: Sequence[Any] = (),
    refusal: tuple[str, Any] | None = None,
    bytes_max: int = DOCUMENT_BYTES_MAX,
    answer: bytes | None = None,
    prepared_ms: int | None = None,
    idempotency: Idempotency,
) -> bytes:
    """Commit a transaction that is prepared in `groups`, if the primary shard's own checks and writes succeed.

    `share` has those checks and writes. `results` has the encoded result of every write in the request, with None for
    the primary shard's writes. `prepared_ms` is the earliest allowed commit time, for shards that keep history.

    `refusal` is the code and data of an error that aborts the transaction. It becomes the outcome, unless the
    idempotency key already has an outcome, or a check or an earlier write in `share` fails.

    The outcome is like that of `transaction`. Its data has the results of all shards, and the committed id in the field
    "transaction". The outcomes `locked` and `aborted` are not recorded under the idempotency key.
    """
    fields = _transaction_fields(share, bytes_max, answer)
    numbers = tuple(map(tuple, share.numbers))
    fields = (*fields, id, numbers, tuple(groups), tuple(results))
    if refusal is not None or prepared_ms is None:
        return encode(Op.DECIDE, idempotency, *fields, refusal)
    return encode(Op.DECIDE, idempotency, *fields, prepared_ms, needs=Feature.HISTORY)


def record_rejection(
    code: str,
    data: Any = None,
    *,
    about: tuple[str, bytes] | None = None,
    other_collections: Sequence[str] = (),
    idempotency: Idempotency,
) -> bytes:
    """Record an error under an idempotency key that has no outcome yet, using a DECIDE with no transaction.

    `about` is the collection and the id key of a document. A group that does not serve that document returns moved.
    """
    writes = [] if about is None else [(about[0], update_steps.delete_step(about[1]))]
    share = ParticipantShare(writes=writes, other_collections=other_collections)
    return decide(bytes(16), share, refusal=(code, data), idempotency=idempotency)


def finish(id: bytes, *, is_committed: Verdict) -> bytes:
    """Commit or abort a prepared transaction. In the primary shard: record that all participants have done so.

    Outcome: ok, also if it is finished already.
    """
    return encode(Op.FINISH, None, id, is_committed)


def resolve(id: bytes) -> bytes:
    """Get the primary shard's decision on a transaction. If there is none yet, abort the transaction.

    Outcome: ok, data = its `Verdict`.
    """
    return encode(Op.RESOLVE, None, id)


def _transaction_fields(share: ParticipantShare, bytes_max: int, answer: object = None) -> tuple[Any, ...]:
    checks, writes = share.checks, share.writes
    LARGE_LIMITS.check_counts(len(checks), len(writes))
    names = share.collections
    positions = {name: position for position, name in enumerate(names)}
    numbered = [(positions[name], *check) for name, check in checks]
    steps = [(positions[name], step) for name, step in writes]
    fields = tuple(names), numbered, tuple(share.changes), steps, bytes_max, answer
    if share.session:
        assert not share.skips_missing, "the two options share one element"
        return *fields, share.session
    return (*fields, True) if share.skips_missing else fields
