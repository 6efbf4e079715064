"""Every error that a caller may see, in one tree.

    RaftdocError
    ├── InvalidRequest                  400  the caller's fault; nothing was done
    │   ├── MalformedJson               400  names line and column, or the offending value
    │   ├── InvalidDocument             422  JSON, but not a document: root, depth, reserved names
    │   │   ├── NotIndexable            422  an index of the collection cannot take it; carries which
    │   │   └── SchemaViolation         422  the schema of the collection; carries the pointer and the keyword
    │   ├── InvalidId · InvalidName · InvalidPatch  400
    │   ├── UnknownOption               400  query parameter or member that nothing reads
    │   ├── InvalidCursor               400
    │   ├── InvalidQuery                400  filter, update, pipeline, ...; carries the dialect's number
    │   │   ├── QueryOverBudget         400  max_docs_examined, memory of a sort
    │   │   ├── IndexRequired           400  require_index
    │   │   └── UpdateRefused           422  the document that is there does not take the update
    │   ├── KeyAhead                    400  an idempotency key with a time in the future
    │   ├── TooLarge                    413  carries the limit
    │   │   ├── HeadersTooLarge         431  header fields
    │   │   └── TargetTooLong           414  path and query
    │   ├── InvalidLine                 400  of NDJSON; carries its number and its fault
    │   ├── WrongChecksum               400  of a file
    │   ├── RangeNotSatisfiable         416  of a file; carries its length
    │   ├── MalformedHttp               400  no HTTP/1.1 request
    │   ├── TlsRequired                 400  plain HTTP where HTTPS is spoken
    │   ├── MethodNotAllowed            405  carries those that are
    │   ├── NotAcceptable               406  carries the media types there are
    │   ├── UnsupportedMediaType        415
    │   ├── UnsupportedExpectation      417
    │   ├── UnsupportedCoding           501  a transfer coding that this server does not undo
    │   └── UnsupportedVersion          505  another major version of HTTP
    ├── LoginRequired                   401  no credentials, or not valid ones
    ├── AccessDenied                    403  the user may not do this
    ├── NotFound                        404  database, collection, document, file, request, group, node, user, role, ...
    ├── Conflict                        409  document, database options
    │   ├── Cancelled                   409  an administrator has cancelled the request
    │   ├── OnePartOnly                 409  it does not work in a database with several shards
    │   ├── IsView                      409  a view is written to, or read by id
    │   ├── PositionLost                409  a tailable cursor has fallen behind its capped collection
    │   ├── DefaultCollation            409  a query of a transaction does not name the collation of its collection
    │   ├── CollationTablesDiffer       409  the nodes would make different keys for an index
    │   ├── LibraryMissing              409  a node cannot build this kind of index
    │   ├── Unfinished                  409  the database is being restored
    │   ├── UnfinishedOutput            409  an $out has broken off, or cannot be finished like this
    │   ├── PatchConflict               409  a JSON Patch whose test fails or whose path is missing
    │   ├── DuplicateKey                409  _id, or a unique index; carries which, and the key
    │   ├── TransactionConflict         409  carries which checks do not hold
    │   ├── UpgradeUnfinished           409  it needs a higher cluster version; carries both
    │   ├── LastAdministrator · RoleInUse  409  a change of access that is not made
    │   └── MembershipRefused           409  a change of the members that is not made
    │       ├── OtherCluster · NodeIdUsed · NodeUnreachable · NodeTooOld
    │       └── QuorumAtRisk · ChangePending
    ├── PreconditionFailed              412  If-Match, If-None-Match
    ├── KeyReused · KeyExpired          422  idempotency keys
    ├── KeysFull                        507  no room for another idempotency key
    ├── AnswerForgotten                 410  a retry: the write was done, its large answer is gone
    ├── LimitReached                    409  a documented bound of the catalog
    ├── Unavailable                     503  retryable; nothing was done
    │   ├── NotLeader                        carries the leader if known
    │   ├── NoLeader
    │   ├── NotHosted                        carries the nodes with a replica
    │   ├── Moved                            another group has the document; carries how to find it
    │   ├── Resharded                        the database has just been split
    │   ├── Locked                           by a transaction over several groups
    │   ├── OverBudget                       carries which budget
    │   ├── Draining
    │   ├── LoginSlowed                 429  after failed logins
    │   ├── NotReady                         carries what is missing
    │   └── StalenessNotMet
    ├── DeadlineExceeded                504  outcome says whether a write may have happened
    ├── OutcomeUnknown                  503  sent, then lost sight of: the same idempotency key is safe
    ├── DiskFull                        507
    ├── Compacted                       410  an index below the first that is kept
    ├── DatabaseReplaced                410  a feed's token is of an earlier database of this name
    └── Fatal                            --  the node must stop: see server/crash
        ├── LogCorrupt · StateCorrupt · HistoryDiffers · DiskFailed
        ├── WrongCluster · WrongStore · DataDirectoryLocked · FormatTooNew · InvalidSettings
        └── NodeRemoved · JoinRefused · AddressUnusable · WrongCollationTables

`code` is stable and part of the HTTP contract; `retryable` says that the same request may succeed
later; `outcome` says what became of a write: `applied`, `not_applied` or `unknown`, and is never
wrong. Data are attributes; messages are built here, so that they read alike everywhere.

The classes are in `root`, `requests`, `access`, `state`, `availability` and `fatal`; import them from here.
`shown`, `pointers` and `suggestions` build parts of messages. `mongo_codes` has MongoDB's error codes, and `panics`
recognises the panics of Rust libraries.
"""

from __future__ import annotations

from typing import Final

from raftdoc.errors.access import AccessDenied, LastAdministrator, LoginRequired, LoginSlowed, RoleInUse
from raftdoc.errors.availability import (
    NOT_NOW,
    Compacted,
    DeadlineExceeded,
    DiskFull,
    Draining,
    Locked,
    Moved,
    NoLeader,
    NotHosted,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    OverBudget,
    Resharded,
    StalenessNotMet,
    Unavailable,
)
from raftdoc.errors.fatal import (
    AddressUnusable,
    DataDirectoryLocked,
    DiskFailed,
    Fatal,
    FormatTooNew,
    HistoryDiffers,
    InvalidSettings,
    JoinRefused,
    LogCorrupt,
    NodeRemoved,
    StateCorrupt,
    WrongCluster,
    WrongCollationTables,
    WrongStore,
)
from raftdoc.errors.pointers import escaped
from raftdoc.errors.requests import (
    HeadersTooLarge,
    IndexRequired,
    InvalidCursor,
    InvalidDocument,
    InvalidId,
    InvalidLine,
    InvalidName,
    InvalidPatch,
    InvalidQuery,
    InvalidRequest,
    KeyAhead,
    MalformedHttp,
    MalformedJson,
    MethodNotAllowed,
    NotAcceptable,
    NotIndexable,
    QueryOverBudget,
    RangeNotSatisfiable,
    SchemaViolation,
    TargetTooLong,
    TlsRequired,
    TooLarge,
    UnknownOption,
    UnsupportedCoding,
    UnsupportedExpectation,
    UnsupportedMediaType,
    UnsupportedVersion,
    UpdateRefused,
    WrongChecksum,
)
from raftdoc.errors.root import (
    OutcomeKind,
    RaftdocError,
)
from raftdoc.errors.shown import shown
from raftdoc.errors.state import (
    MISSING,
    AnswerForgotten,
    Cancelled,
    ChangePending,
    CollationTablesDiffer,
    Conflict,
    DatabaseReplaced,
    DefaultCollation,
    DuplicateKey,
    IsView,
    KeyExpired,
    KeyReused,
    KeysFull,
    LibraryMissing,
    LimitReached,
    MembershipRefused,
    NodeIdUsed,
    NodeTooOld,
    NodeUnreachable,
    NotFound,
    OnePartOnly,
    OtherCluster,
    PatchConflict,
    PositionLost,
    PreconditionFailed,
    QuorumAtRisk,
    TransactionConflict,
    Unfinished,
    UnfinishedOutput,
    UpgradeUnfinished,
)
from raftdoc.errors.suggestions import unknown_member

__all__ = [
    "CATALOGUE",
    "MISSING",
    "NOT_NOW",
    "AccessDenied",
    "AddressUnusable",
    "AnswerForgotten",
    "Cancelled",
    "ChangePending",
    "CollationTablesDiffer",
    "Compacted",
    "Conflict",
    "DataDirectoryLocked",
    "DatabaseReplaced",
    "DeadlineExceeded",
    "DefaultCollation",
    "DiskFailed",
    "DiskFull",
    "Draining",
    "DuplicateKey",
    "Fatal",
    "FormatTooNew",
    "HeadersTooLarge",
    "HistoryDiffers",
    "IndexRequired",
    "InvalidCursor",
    "InvalidDocument",
    "InvalidId",
    "InvalidLine",
    "InvalidName",
    "InvalidPatch",
    "InvalidQuery",
    "InvalidRequest",
    "InvalidSettings",
    "IsView",
    "JoinRefused",
    "KeyAhead",
    "KeyExpired",
    "KeyReused",
    "KeysFull",
    "LastAdministrator",
    "LibraryMissing",
    "LimitReached",
    "Locked",
    "LogCorrupt",
    "LoginRequired",
    "LoginSlowed",
    "MalformedHttp",
    "MalformedJson",
    "MembershipRefused",
    "MethodNotAllowed",
    "Moved",
    "NoLeader",
    "NodeIdUsed",
    "NodeRemoved",
    "NodeTooOld",
    "NodeUnreachable",
    "NotAcceptable",
    "NotFound",
    "NotHosted",
    "NotIndexable",
    "NotLeader",
    "NotReady",
    "OnePartOnly",
    "OtherCluster",
    "OutcomeKind",
    "OutcomeUnknown",
    "OverBudget",
    "PatchConflict",
    "PositionLost",
    "PreconditionFailed",
    "QueryOverBudget",
    "QuorumAtRisk",
    "RaftdocError",
    "RangeNotSatisfiable",
    "Resharded",
    "RoleInUse",
    "SchemaViolation",
    "StalenessNotMet",
    "StateCorrupt",
    "TargetTooLong",
    "TlsRequired",
    "TooLarge",
    "TransactionConflict",
    "Unavailable",
    "Unfinished",
    "UnfinishedOutput",
    "UnknownOption",
    "UnsupportedCoding",
    "UnsupportedExpectation",
    "UnsupportedMediaType",
    "UnsupportedVersion",
    "UpdateRefused",
    "UpgradeUnfinished",
    "WrongChecksum",
    "WrongCluster",
    "WrongCollationTables",
    "WrongStore",
    "escaped",
    "shown",
    "unknown_member",
]


def _catalogue() -> dict[str, type[RaftdocError]]:
    classes = [RaftdocError]
    for cls in classes:
        classes.extend(cls.__subclasses__())
    return {cls.code: cls for cls in classes if isinstance(cls.code, str)}


CATALOGUE: Final = _catalogue()
"""Every class by its code, but NotFound, whose code depends on what is missing."""
