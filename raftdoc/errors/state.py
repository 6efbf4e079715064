"""Errors caused by stored state: missing or conflicting objects, failed preconditions, and idempotency keys."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import ClassVar, Final, Literal, get_args

from raftdoc.errors.root import RaftdocError

MissingKind = Literal[
    "database",
    "collection",
    "document",
    "index",
    "issuer",
    "node",
    "operation",
    "request",
    "group",
    "path",
    "user",
    "role",
    "token",
    "backup",
    "file",
]
"""The kinds of things that can be missing. Each has its own code: `database_not_found`, `document_not_found`, ..."""
MISSING_KINDS: Final[tuple[MissingKind, ...]] = get_args(MissingKind)


class NotFound(RaftdocError):
    """Something does not exist. Its kind determines the code."""

    title = "Not found"

    def __init__(self, what: MissingKind, name: str) -> None:
        super().__init__(f"there is no {what} {name!r}" + ("; /openapi.json lists all" if what == "path" else ""))
        self.what = what
        self.name = name

    @property
    def code(self) -> str:  # type: ignore[override]
        return f"{self.what}_not_found"


class suppress_missing(AbstractContextManager[None]):  # noqa: N801
    """Suppresses NotFound for one kind of thing. It is a class so that the type checker knows that it suppresses."""

    def __init__(self, what: MissingKind) -> None:
        self._what = what

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, NotFound) and error.what == self._what


class Conflict(RaftdocError):
    code = "conflict"
    title = "The state of the resource does not allow this"


class Cancelled(Conflict):
    """The request was cancelled on purpose, so a client should not retry it automatically."""

    code = "cancelled"
    title = "An administrator has cancelled the request"


class OnePartOnly(Conflict):
    code = "one_part_only"
    title = "A sharded database does not support this"


class IsView(Conflict):
    code = "is_view"
    title = "A view does not support this"
    mongo_code: ClassVar[int] = 166

    @classmethod
    def for_name(cls, name: str) -> IsView:
        return cls(
            f"{name} is a view: it has no documents or indexes of its own, and can only be queried. A transaction "
            "over HTTP has to read its source"
        )


class PositionLost(Conflict):
    code = "position_lost"
    title = "A capped collection has deleted documents that the cursor has not read"
    mongo_code: ClassVar[int] = 136


class DefaultCollation(Conflict):
    """A request without a collation targets a collection that has a default one. It is resent with that collation."""

    code = "default_collation"
    title = "The request has to name the collation of its collection"

    @classmethod
    def for_name(cls, name: str) -> DefaultCollation:
        return cls(f"{name} has a default collation: a query in a transaction must name it, or another one")


class CollationTablesDiffer(Conflict):
    code = "collation_tables_differ"
    title = "The nodes have different tables for collations"

    def __init__(self, which: str) -> None:
        super().__init__(f"{which}: try again when all nodes run the same version of ICU")


class LibraryMissing(Conflict):
    code = "library_missing"
    title = "A node lacks the library of this kind of index"

    def __init__(self, nodes: Sequence[str], install_hint: str) -> None:
        super().__init__(
            f"the library of this kind of index is missing on {', '.join(nodes)}. "
            f"Restart the node, or reopen the folder, after you {install_hint}"
        )


class Unfinished(Conflict):
    code = "unfinished"
    title = "The database is still being restored"

    def __init__(self, database: str, *, has_lost_shards: bool = False) -> None:
        super().__init__(
            f"{database} has lost data with all its replicas, so its results would lack documents. Delete it, and "
            "restore it from a backup. To use what is left, rename it as docs/operate/recovery.md says"
            if has_lost_shards
            else f"{database} does not have all its documents yet: it gets its own name when it is restored. If that "
            "was broken off, run the same command again, or delete this database"
        )


class UnfinishedOutput(Conflict):
    code = "unfinished_output"
    title = "The saved result of an earlier $out does not allow this"


class PatchConflict(Conflict):
    code = "patch_conflict"
    title = "The patch does not fit the document"


class DuplicateKey(Conflict):
    """`index` is the name of the unique index, or None for the _id. `key` is JSON: the indexed values by path.

    `holder` is the id key of the document that already has this key. It is set when a document was to be created and
    the outcome is not final yet.
    """

    code = "duplicate_key"
    title = "A document with this key exists"
    mongo_code: ClassVar[int] = 11000

    def __init__(
        self, detail: str, *, index: str | None = None, key: str | None = None, holder: bytes | None = None
    ) -> None:
        super().__init__(detail)
        self.index = index
        self.key = key
        self.holder = holder


class TransactionConflict(Conflict):
    """A transaction's checks failed: data that it read has changed, or a condition is not met. Nothing was written.

    `failed` lists the position and reason of each failed check. Resending the same request would fail again, so the
    client must read again and build a new one.
    """

    code = "transaction_conflict"
    title = "A check of the transaction does not hold"

    def __init__(self, detail: str, *, failed: tuple[tuple[int, str], ...] = ()) -> None:
        super().__init__(detail)
        self.failed = failed
        self.turn: str | None = None
        """The ticket of the turn that the transaction has for its next run, if it asked for one."""


class MembershipRefused(Conflict):
    """A membership change was rejected. Nothing was changed."""

    code = "membership_refused"
    title = "The change of the cluster's members is refused"


class OtherCluster(MembershipRefused):
    code = "other_cluster"
    title = "The node belongs to another cluster"


class NodeIdUsed(MembershipRefused):
    code = "node_id_used"
    title = "The id belongs, or belonged, to another node"


class NodeUnreachable(MembershipRefused):
    code = "node_unreachable"
    title = "The node does not answer at its address"
    retryable = True


class NodeTooOld(MembershipRefused):
    code = "node_too_old"
    title = "A node runs a release that is too old"


class QuorumAtRisk(MembershipRefused):
    code = "quorum_at_risk"
    title = "A group would be left without a living majority"


class ChangePending(MembershipRefused):
    code = "change_pending"
    title = "Another change of the members is in progress"
    retryable = True


class UpgradeUnfinished(Conflict):
    """The feature needs a higher cluster version, because nodes of an older release may remain. Nothing was done."""

    code = "upgrade_unfinished"
    title = "The upgrade of the cluster is not finished"

    def __init__(self, needed: int, level: int) -> None:
        super().__init__(
            f"this needs cluster version {needed}, and the cluster has {level}: finish the upgrade with `raftdoc "
            "cluster finish-upgrade`"
        )
        self.needed = needed
        self.level = level

    @classmethod
    def check(cls, feature: int, level: int) -> None:
        """Raise this error unless a feature is active at the cluster version `level`."""
        if level < feature:
            raise cls(feature, level)


class LimitReached(RaftdocError):
    """A documented limit has been reached. Unlike with a Conflict, a retry would be rejected too."""

    code = "limit_reached"
    title = "A limit of the cluster is reached"


class DatabaseReplaced(RaftdocError):
    """The database that a feed token refers to was dropped, and then recreated or restored under the same name."""

    code = "database_replaced"
    title = "The token is from an earlier database of this name"


class PreconditionFailed(RaftdocError):
    code = "precondition_failed"
    title = "The precondition is not met"


class KeyReused(RaftdocError):
    code = "key_reused"
    title = "The idempotency key was used for another request"


class KeyExpired(RaftdocError):
    code = "key_expired"
    title = "The idempotency key is too old to tell whether it was used"

    def __init__(self, detail: str) -> None:
        super().__init__(detail, outcome="unknown")


class KeysFull(RaftdocError):
    code = "keys_full"
    title = "There is no room for another idempotency key"
    retryable = True


class QuotaExceeded(RaftdocError):
    """A write would grow a database beyond its size quota. It is not recorded under its idempotency key."""

    code = "quota_exceeded"
    title = "The database has reached its size quota"


class AnswerForgotten(RaftdocError):
    """A write with this idempotency key was already applied, but its large response is no longer retained."""

    code = "answer_forgotten"
    title = "The write was done, but its answer is no longer kept"

    def __init__(self, detail: str) -> None:
        super().__init__(detail, outcome="applied")
        self.replayed = True
