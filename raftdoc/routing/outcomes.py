"""Converts the failed outcome of a command into the exception for its code."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from raftdoc.document import DocumentId, format_id
from raftdoc.errors import (
    ERROR_CLASSES_BY_CODE,
    MISSING_KINDS,
    ChangePending,
    Conflict,
    DuplicateKey,
    KeyExpired,
    LimitReached,
    Moved,
    NotFound,
    NotIndexable,
    OverBudget,
    QuotaExceeded,
    RaftdocError,
    Resharded,
    StateCorrupt,
    UpgradeUnfinished,
)
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSION_MIN
from raftdoc.limits import (
    CLUSTER_NODES_MAX,
    COLLECTIONS_MAX,
    DATABASES_MAX,
    GROUPS_MAX,
    INDEX_SHARE_MAX,
    INDEX_WORK_MAX,
    INDEXES_MAX,
    ISSUERS_MAX,
    REMOVED_NODES_MAX,
    ROLES_MAX,
    TOKENS_MAX,
    USERS_MAX,
)
from raftdoc.query.indexes.work import TOO_MUCH_WORK_MESSAGE
from raftdoc.statemachine.documents.update_steps import error_from_reason
from raftdoc.statemachine.fencing.output_leases import LEASE_LOST
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.shards.service import Distribution, is_key_registration

ACCESS_RECORD_LIMITS: Final = {"token": TOKENS_MAX, "role": ROLES_MAX, "issuer": ISSUERS_MAX, "user": USERS_MAX}
""""token" comes first, because the names for a token command also include its user."""

COLLECTION_NOT_FOUND: Final = "collection_not_found"
KEY_REUSED_MESSAGE: Final = (
    "the idempotency key was used for an earlier collection of this name, and what it did there is not known any more"
)
RECREATED_UNSHARDED_MESSAGE: Final = "the collection was created again as a whole one during this bulk"


def check_outcome(outcome: Outcome, names: dict[str, str]) -> Outcome:
    """Return the outcome if it is ok, and otherwise raise its error.

    `names` supplies the names for the message: {"database": ..., "collection": ..., "document": ...}.

    Raises:
        RaftdocError: the class for the outcome's code, with `replayed` copied from the outcome.
    """
    if outcome.is_ok:
        return outcome
    raise outcome_to_error(outcome, names)


def outcome_to_error(outcome: Outcome, names: dict[str, str]) -> RaftdocError:
    """Return the error that `check_outcome` raises for an outcome that is not ok."""
    error = error_from_code(outcome.code, names, outcome.data)
    error.replayed = outcome.replayed
    return error


def check_items_outcome(outcome: Outcome, names: dict[str, str], items: Sequence[DocumentId]) -> Outcome:
    """Return the outcome of an atomic command over these documents if it is ok.

    Raises:
        RaftdocError: the command failed. The detail says which item was rejected.
    """
    data = outcome.data
    position = data.get("position") if isinstance(data, dict) else None
    if outcome.is_ok or position is None:
        return check_outcome(outcome, names)
    try:
        return check_outcome(outcome, {**names, "document": format_id(items[position])})
    except RaftdocError as error:
        error.detail = f"item {position + 1}, document {format_id(items[position])}: {error.detail}"
        raise


def error_for_item(outcome: Outcome, what: str, position: int, names: dict[str, str]) -> RaftdocError:
    """Return the error for one of several writes. Its detail identifies the write by `what` and its position."""
    error = error_from_code(outcome.code, names, outcome.data)
    error.detail = f"{what} {position + 1}, document {names['document']} of {names['collection']}: {error.detail}"
    return error


def check_conclusive(outcome: Outcome, *, is_earlier_unknown: bool, is_chained: bool = False) -> None:
    """Check that the outcome of a retry also holds for an earlier attempt whose outcome is unknown.

    Raises:
        QuotaExceeded: this rejection is not recorded, so a delayed earlier attempt could still be applied.
        OverBudget: likewise, if the command `is_chained` to the previous chunk of its bulk.
    """
    if is_earlier_unknown and is_chained and outcome.code == OverBudget.code:
        raise OverBudget("the previous chunk of the bulk is not complete")
    if is_earlier_unknown and outcome.code == QuotaExceeded.code:
        raise QuotaExceeded(outcome.data["detail"])


def reject_replayed_registration(outcome: Outcome) -> None:
    """Reject a replayed outcome that only records that other groups performed the write with this key.

    Raises:
        KeyExpired: the outcome is of that kind. The collection has since been recreated with another distribution.
    """
    if is_key_registration(outcome.data):
        raise KeyExpired(KEY_REUSED_MESSAGE)


@contextmanager
def mark_errors_applied() -> Iterator[None]:
    """Mark errors raised in the block as `mark_errors_applied`: the preceding write succeeded, and only a later step
    failed.
    """
    try:
        yield
    except RaftdocError as error:
        error.outcome = "applied"
        raise


@contextmanager
def mark_errors_not_applied() -> Iterator[None]:
    """Mark errors raised in the block as `mark_errors_not_applied`: whatever this step did, the client's write did not
    happen.
    """
    try:
        yield
    except RaftdocError as error:
        error.outcome = "not_applied"
        raise


def earliest_time_ms(one_ms: int, other_ms: int) -> int:
    """Return the earlier of two command times, where 0 means none. A key's expiry counts from its first command."""
    return min(one_ms or other_ms, other_ms or one_ms)


def error_from_code(code: str, names: dict[str, str], data: Any = None) -> RaftdocError:
    """Return the exception for an error code produced by apply. `data` is the outcome's data."""
    if isinstance(data, dict) and "index" in data:
        return _build_index_error(code, data)
    if code == Moved.code:
        return _build_moved_error(data)
    if code == Resharded.code:
        return Resharded()
    if code == LEASE_LOST:
        return Conflict("another $out went ahead while this one stalled")
    if code == UpgradeUnfinished.code:
        # Apply rejected one chunk of a bulk. The per-line results do not include the cluster versions.
        unfinished = UpgradeUnfinished(CLUSTER_VERSION_MAX, CLUSTER_VERSION_MIN)
        unfinished.detail = data["detail"] if isinstance(data, dict) else unfinished.title
        return unfinished
    for what in MISSING_KINDS:
        if code == f"{what}_not_found":
            missing = NotFound(what, names.get(what, ""))
            missing.detail = data["detail"] if isinstance(data, dict) and "detail" in data else missing.detail
            return missing
    if isinstance(data, dict) and "detail" in data:
        return error_from_reason(code, data)
    cls = ERROR_CLASSES_BY_CODE.get(code)
    if cls is None:
        return StateCorrupt(f"apply answered an unknown code {code!r}")
    if cls is LimitReached:
        return LimitReached(_describe_limits(names))
    if cls is ChangePending:
        names = {**names, "pending": data}
    return cls(DETAIL_TEMPLATES.get(code, Conflict.title).format_map(_DetailTemplateValues(names)))


def _build_moved_error(data: tuple[Any, ...] | dict[str, Any] | str | None) -> Moved | Resharded:
    if isinstance(data, str):
        return Resharded()
    if data is None:
        return Moved(is_missing=True)
    if isinstance(data, dict):
        # This is the reason for one line of a bulk, whose chunk was rejected while other chunks were applied.
        return Moved()
    return Distribution(*data).to_moved()


def _describe_limits(names: dict[str, str]) -> str:
    """Describe the limits that a command with these names may have reached. Apply does not say which one it was."""
    if "node" in names:
        return (
            f"a cluster can have at most {CLUSTER_NODES_MAX} nodes, and remembers at most {REMOVED_NODES_MAX} "
            "removed ones"
        )
    if names.get("collection"):
        return (
            f"a database can have at most {COLLECTIONS_MAX} collections, and a collection at most {INDEXES_MAX} indexes"
        )
    for what, count_max in ACCESS_RECORD_LIMITS.items():
        if what in names:
            return f"a cluster can have at most {count_max} {what}s"
    return (
        f"a cluster can have at most {DATABASES_MAX} databases, and {GROUPS_MAX} groups: one for each database, and "
        "one for each shard"
    )


def _build_index_error(code: str, data: dict[str, Any]) -> RaftdocError:
    index = data["index"]
    detail = data.get("detail", f"the index {index} cannot take the document")
    if code == DuplicateKey.code:
        return DuplicateKey(detail, index=index, key=data.get("key"), holder=data.get("holder"))
    if detail.endswith(TOO_MUCH_WORK_MESSAGE):
        # Apply omits the numbers, because its result is stored, and must be identical on every replica.
        detail += f": at most {INDEX_SHARE_MAX} in one index, {INDEX_WORK_MAX} in all of a collection"
    return NotIndexable(detail, index=index, mongo_code=data.get("mongo_code", 0))


class _DetailTemplateValues(dict[str, str]):
    def __missing__(self, key: str) -> str:
        return ""


DETAIL_TEMPLATES = {
    "duplicate_key": "a document with the id {document} exists in {collection}",
    "precondition_failed": (
        "document {document} does not have the revision that the request names; or it exists, and the request may "
        "only create it"
    ),
    "key_reused": "the idempotency key was used before, for a request with other content or by another user",
    "key_expired": (
        "the idempotency key is older than the keys that the cluster remembers, so it may have been used before. "
        "Read what the write would have changed; if it was not done, send it again with a new key. "
        "If the key is new, the clock of the client is behind"
    ),
    "keys_full": (
        "there is no room for another idempotency key that is not a UUIDv7: such keys are kept until they expire. "
        "Use a UUIDv7 as the key, or try again later"
    ),
    "key_ahead": (
        "the time in the idempotency key is more than five minutes ahead of the cluster's time: either the clock of "
        "the client is ahead, or those of the nodes are behind"
    ),
    "locked": (
        "a transaction has locked a document, or a condition of one does not allow the change; or the collection is "
        "being created or dropped; or many changes of large documents came at once; or a split is at its switch"
    ),
    "conflict": "it already exists with other options",
    "other_cluster": "the node belongs to another cluster",
    "node_id_used": "the id {node} belongs, or belonged, to another node: the id of a node is never used again",
    "change_pending": (
        "node {pending} is joining or leaving: wait until that is done. "
        "If it does not end, see `raftdoc diagnostics health`"
    ),
    "quorum_at_risk": "node {node} is the only one: it cannot be removed",
    "last_administrator": (
        "then nobody could administrate the cluster: the first user has to have the role root and a password, and the "
        "last one who has both keeps them"
    ),
    "role_in_use": "a user, a token, an issuer or another role has the role {role}: take it away there first",
}
