"""Every error of a node that a caller may see, in one tree.

The exceptions of the Python client derive from these classes, so they can be caught by them. Programs usually import
the client's own classes from `raftdoc`, which also has those that no node raises, such as `Unreachable`.

    RaftdocError
    ├── InvalidRequest                  400  the caller's mistake; the request had no effect
    │   ├── MalformedJson               400  names line and column, or the offending value
    │   ├── InvalidDocument             422  JSON, but not a document: root, depth, reserved names
    │   │   ├── NotIndexable            422  an index of the collection cannot store it; names the index
    │   │   └── SchemaViolation         422  violates the collection's schema; has the pointer and the keyword
    │   ├── InvalidId · InvalidName · InvalidPatch  400
    │   ├── UnknownOption               400  an unknown query parameter or body field
    │   ├── InvalidCursor               400
    │   ├── InvalidQuery                400  filter, update, pipeline, ...; has MongoDB's error code
    │   │   ├── QueryOverBudget         400  max_docs_examined, memory of a sort
    │   │   ├── IndexRequired           400  require_index
    │   │   └── UpdateRefused           422  the update cannot be applied to the stored document
    │   ├── KeyAhead                    400  an idempotency key with a time in the future
    │   ├── TooLarge                    413  has the limit
    │   │   ├── HeadersTooLarge         431  header fields
    │   │   └── TargetTooLong           414  path and query
    │   ├── InvalidLine                 400  a line of NDJSON; has the line number and the cause
    │   ├── AmbiguousImport             400  an uploaded file can be read in several ways; has the options
    │   ├── WrongChecksum               400  the checksum of a file does not match
    │   ├── RangeNotSatisfiable         416  a byte range outside of a file; has the file's length
    │   ├── MalformedHttp               400  not an HTTP/1.1 request
    │   ├── TlsRequired                 400  plain HTTP on an HTTPS port
    │   ├── MethodNotAllowed            405  has the allowed methods
    │   ├── NotAcceptable               406  has the available media types
    │   ├── UnsupportedMediaType        415
    │   ├── UnsupportedExpectation      417
    │   ├── UnsupportedCoding           501  a transfer coding that this server cannot decode
    │   └── UnsupportedVersion          505  another major version of HTTP
    ├── LoginRequired                   401  missing or invalid credentials
    ├── AccessDenied                    403  the user may not do this
    ├── NotFound                        404  database, collection, document, file, request, group, node, user, role, ...
    ├── Conflict                        409  document, database options
    │   ├── Cancelled                   409  an administrator has cancelled the request
    │   ├── OnePartOnly                 409  not supported in a sharded database
    │   ├── IsView                      409  a view is written to, or read by id
    │   ├── PositionLost                409  a tailable cursor has fallen behind its capped collection
    │   ├── DefaultCollation            409  a query in a transaction does not name its collection's collation
    │   ├── CollationTablesDiffer       409  the nodes would compute different keys for an index
    │   ├── LibraryMissing              409  a node cannot build this kind of index
    │   ├── Unfinished                  409  the database is being restored
    │   ├── UnfinishedOutput            409  an $out was interrupted, or cannot be finished by this request
    │   ├── PatchConflict               409  a JSON Patch whose test fails or whose path is missing
    │   ├── DuplicateKey                409  _id, or a unique index; has the index and the key
    │   ├── TransactionConflict         409  has the checks that failed
    │   ├── UpgradeUnfinished           409  needs a higher cluster version; has the needed and current ones
    │   ├── LastAdministrator · RoleInUse  409  a rejected access change
    │   └── MembershipRefused           409  a rejected membership change
    │       ├── OtherCluster · NodeIdUsed · NodeUnreachable · NodeTooOld
    │       └── QuorumAtRisk · ChangePending
    ├── PreconditionFailed              412  If-Match, If-None-Match
    ├── KeyReused · KeyExpired          422  idempotency keys
    ├── KeysFull                        507  no space for another idempotency key
    ├── QuotaExceeded                   507  the write would grow the database beyond its size quota
    ├── AnswerForgotten                 410  a retried write was applied, but its large response is gone
    ├── LimitReached                    409  a documented limit of the catalog
    ├── Unavailable                     503  retryable; the request had no effect
    │   ├── NotLeader                        has the leader, if known
    │   ├── NoLeader
    │   ├── NotHosted                        has the nodes with a replica
    │   ├── Moved                            another group holds the document; says how to find it
    │   ├── Resharded                        the database has just been split
    │   ├── Locked                           locked by a transaction that spans several groups
    │   ├── OverBudget                       names the exhausted budget
    │   ├── Draining
    │   ├── LoginSlowed                 429  after failed logins
    │   ├── RateLimited                 429  over the request rate of a database or a user
    │   ├── TooManyConnections          429  over the connection count of a user
    │   ├── NotReady                         has the reasons
    │   └── StalenessNotMet
    ├── DeadlineExceeded                504  outcome says whether a write may have happened
    ├── OutcomeUnknown                  503  the write may have been applied; retry with the same idempotency key
    ├── DiskFull                        507
    ├── Compacted                       410  an index below the oldest retained one
    ├── DatabaseReplaced                410  a feed's token belongs to an earlier database with this name
    └── Fatal                            --  the node must stop: see server/crash
        ├── LogCorrupt · StateCorrupt · HistoryDiffers · DiskFailed
        ├── WrongCluster · WrongStore · DataDirectoryLocked · FormatTooNew · FormatTooOld · InvalidSettings
        └── NodeRemoved · JoinRefused · AddressUnusable · WrongCollationTables

`code` is stable and part of the HTTP contract. `retryable` means that the same request may succeed later. `outcome`
reports what happened to a write (`applied`, `not_applied` or `unknown`), and is never wrong. Details are stored as
attributes. Messages are built here, so that they are consistent everywhere.

The classes are in `root`, `requests`, `access`, `state`, `availability` and `fatal`; import them from here.
`shown` and `suggestions` build parts of messages. `mongo_codes` has MongoDB's error codes, and
`panics` recognises the panics of Rust libraries.
"""

from __future__ import annotations

from typing import Final

from raftdoc.errors.access import (
    AccessDenied,
    LastAdministrator,
    LoginRequired,
    LoginSlowed,
    RateLimited,
    RoleInUse,
    TooManyConnections,
)
from raftdoc.errors.availability import (
    TRANSIENT_ERRORS,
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
    FormatTooOld,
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
from raftdoc.errors.requests import (
    AmbiguousImport,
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
from raftdoc.errors.shown import escape_pointer_token, format_for_message
from raftdoc.errors.state import (
    MISSING_KINDS,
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
    MissingKind,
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
    QuotaExceeded,
    TransactionConflict,
    Unfinished,
    UnfinishedOutput,
    UpgradeUnfinished,
    suppress_missing,
)
from raftdoc.errors.suggestions import check_known_fields, invalid_field_error, unknown_field_error


def _collect_error_classes() -> dict[str, type[RaftdocError]]:
    classes = [RaftdocError]
    for cls in classes:
        classes.extend(cls.__subclasses__())
    return {cls.code: cls for cls in classes if isinstance(cls.code, str)}


ERROR_CLASSES_BY_CODE: Final = _collect_error_classes()
"""Every error class by its code, except NotFound, whose code depends on the kind of missing object."""
