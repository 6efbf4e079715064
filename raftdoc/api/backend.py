"""The interface between the HTTP layer and the database: everything that `api` needs from below.

Every method that takes a Request obeys its deadline and fills in its lower half, whether it answers or raises.
Errors are those of `raftdoc.errors`; one that was recorded under an idempotency key comes with `replayed` set.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Protocol

from raftdoc.auth.accounts import Accounts
from raftdoc.auth.authenticator import Authenticator
from raftdoc.cluster.descriptions import (
    ClusterStatus,
    JoiningNode,
    MembershipInfo,
    OperationInfo,
    RebalancingInfo,
    UpgradeInfo,
)
from raftdoc.cluster.diagnostics.diagnostics import Diagnostics
from raftdoc.database.backups.schedules import BackupSchedules
from raftdoc.database.changes.batches import FeedBatch
from raftdoc.database.changes.feeds import Since
from raftdoc.database.changes.scope import Scope
from raftdoc.database.descriptions import DatabaseInfo, IndexStatus
from raftdoc.database.files.files import Files
from raftdoc.database.outputs.outputs import Outputs
from raftdoc.database.reads.cursors import CursorKey
from raftdoc.database.store import CatalogStore, DocumentStore, IndexStore, QueryStore
from raftdoc.database.writes.shared_puts import SharedPuts
from raftdoc.document import DocumentId, JsonValue
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import CollectionInfo, Outcome
from raftdoc.statemachine.update_steps import ChangeKind


class DocumentBackend(DocumentStore, Protocol):
    """Documents. The bytes handed over and back are in normal form, `_id` first."""

    access: Authenticator
    shared_puts: SharedPuts

    @property
    def level(self) -> int:
        """The cluster's (`raftdoc.levels`)."""

    def create_document(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        document: bytes,
        /,
    ) -> Awaitable[Outcome]:
        """Create a document; one that exists is a DuplicateKey."""

    def create_documents(
        self,
        request: Request,
        database: str,
        collection: str,
        items: Sequence[tuple[DocumentId, bytes]],
        /,
        *,
        atomic: bool,
    ) -> Awaitable[list[Outcome]]:
        """Return one outcome for each item, in order. A failed item has an outcome that is not ok, and raises
        nothing."""

    def delete_document(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        /,
        *,
        if_match: int | None,
    ) -> Awaitable[Outcome]: ...

    def patch_document(
        self,
        request: Request,
        database: str,
        collection: str,
        id: DocumentId,
        /,
        *,
        kind: ChangeKind,
        body: JsonValue,
        if_match: int | None,
        bytes_max: int,
    ) -> Awaitable[Outcome]:
        """Change one document inside the log. `body` was parsed according to `kind`, and every replica can apply it."""


class CatalogBackend(CatalogStore, Protocol):
    """Databases, collections, and the outcomes of writes."""

    def create_database(
        self, request: Request, name: str, options: dict[str, object], /
    ) -> Awaitable[tuple[Outcome, DatabaseInfo]]:
        """Return the outcome of the write and the description of the database, once it accepts writes.

        Raises:
            Conflict: it exists with other options.
            UnknownOption: of a member of `options`, with its JSON Pointer.
        """

    def rename_database(self, request: Request, name: str, to: str, /) -> Awaitable[tuple[Outcome, DatabaseInfo]]:
        """Give a database another name.

        Raises:
            Conflict: there is one of the new name.
        """

    def note_restore(
        self, request: Request, database: str, note: dict[str, object], above: Index | None, /
    ) -> Awaitable[None]:
        """Say how far the restore of a database has come; nobody else may use it until it is renamed.

        With `above`, an empty database is prepared for the documents of an earlier one, whose log went up to that.

        Raises:
            Conflict: it is not empty.
        """

    def checksums(self, request: Request, database: str, /) -> Awaitable[dict[str, str]]:
        """Return the checksum of the documents of each collection, as of one moment."""

    def drop_database(self, request: Request, name: str, /) -> Awaitable[Outcome]: ...

    def databases(self, request: Request, /) -> Awaitable[list[DatabaseInfo]]: ...

    def keep_changes(
        self, request: Request, name: str, /, *, old: bool | None, keep_ms: int | None
    ) -> Awaitable[tuple[Outcome, DatabaseInfo]]:
        """Have the change log of a database stay on; None leaves a setting as it is."""

    def stop_changes(self, request: Request, name: str, /) -> Awaitable[tuple[Outcome, DatabaseInfo]]:
        """Switch the change log of a database off, and delete it."""

    def set_collection(
        self, request: Request, database: str, name: str, changes: dict[str, object], /
    ) -> Awaitable[tuple[Outcome, CollectionInfo]]:
        """Change options of a collection; return its new description.

        Raises:
            UnknownOption, InvalidRequest: they cannot be so; with a JSON Pointer into `changes`.
            NotFound: there is no such collection.
        """

    def rename_collection(
        self, request: Request, database: str, name: str, to: str, /, *, drop_target: bool
    ) -> Awaitable[tuple[Outcome, CollectionInfo]]:
        """Give a collection another name; return its new description.

        Raises:
            Conflict: there is a collection of the new name, and it is not to be dropped.
            InvalidRequest: this one cannot be called so.
        """


class IndexBackend(IndexStore, Protocol):
    """Indexes of a collection."""

    def get_index(self, request: Request, database: str, collection: str, name: str, /) -> Awaitable[IndexStatus]: ...

    def drop_index(self, request: Request, database: str, collection: str, name: str, /) -> Awaitable[Outcome]: ...


class ClusterBackend(Protocol):
    """This node and the others."""

    @property
    def node(self) -> NodeId: ...

    def now_ns(self) -> int:
        """Return the clock that `Request.deadline_ns` counts on."""

    def elsewhere(self, database: str, /) -> Sequence[str]:
        """Return the URLs to which a request about a database has to be handed on, the best first; else nothing.

        Nothing from level 2 of the cluster on: the backend reaches the data by itself.
        """

    def cluster_status(self) -> ClusterStatus: ...

    def readiness(self) -> list[str]:
        """Return the reasons why this node is not ready; none: it is ready."""

    def transfer_leader(self, group: GroupId, target: NodeId | None, deadline_ns: int, /) -> Awaitable[None]:
        """Begin to hand the leadership of a group over to `target`, or to the best replica.

        Raises:
            NotFound: there is no such group.
            NoLeader: it has no leader.
            InvalidRequest: `target` has no vote in it, or its disk takes no writes.
        """

    def members(self, request: Request, /) -> Awaitable[list[MembershipInfo]]: ...

    def member(self, request: Request, node: NodeId, /) -> Awaitable[MembershipInfo]: ...

    def add_member(self, request: Request, joining: JoiningNode, /) -> Awaitable[tuple[Outcome, MembershipInfo]]:
        """Let a node join.

        Raises:
            MembershipRefused: it is not let in; the class says why.
        """

    def remove_member(self, request: Request, node: NodeId, /) -> Awaitable[MembershipInfo]:
        """Begin to remove a node.

        Raises:
            MembershipRefused: a group would lose its majority, or another node joins or leaves.
        """

    def drain_member(self, request: Request, node: NodeId, /, *, undo: bool) -> Awaitable[MembershipInfo]:
        """Begin to move the replicas of a node elsewhere, or let it have replicas again."""

    def rebalance(self, request: Request, /, *, dry_run: bool) -> Awaitable[RebalancingInfo]:
        """Begin a rebalancing pass if there is something to do, or only return the steps."""

    def finish_upgrade(self, request: Request, /) -> Awaitable[UpgradeInfo]:
        """Bring the cluster to the level of this release.

        Raises:
            NodeTooOld, NodeUnreachable: a node is not ready for it.
        """

    def operation(self, request: Request, id: str, /) -> Awaitable[OperationInfo]:
        """Return the progress of an operation.

        Raises:
            NotFound: there is no such operation.
        """


class CursorBackend(Protocol):
    """Cursors of queries, and tokens of feeds."""

    def cursor_key(self) -> CursorKey:
        """Return what makes them and opens them: the same on every node."""

    def now_ns(self) -> int:
        """Return the clock that `Request.deadline_ns` counts on."""


class QueryBackend(QueryStore, CursorBackend, Protocol):
    """Reading of many documents, and writing what a pipeline makes of them."""

    access: Authenticator
    outputs: Outputs

    @property
    def page_bytes_max(self) -> int:
        """The approximate size of a page of documents, in bytes."""


class FeedBackend(CursorBackend, Protocol):
    """Feeds of changes."""

    access: Authenticator

    def follow(
        self, request: Request, database: str, scope: Scope, since: Since, /, *, wait_ms: int
    ) -> Awaitable[FeedBatch]:
        """Return what comes next in a feed: nothing, if nothing does within the time.

        Raises:
            Compacted: it is no longer kept.
            DatabaseReplaced: the token is of an earlier database of the name.
            InvalidCursor: it is of another feed.
        """

    def end_feeds(self) -> None:
        """End all waiting feeds, because this node stops."""


class AccessBackend(Protocol):
    """Who gets in."""

    access: Authenticator
    accounts: Accounts

    def wall_ms(self) -> int:
        """Return the time of day that tokens end by."""


class BackupBackend(Protocol):
    """Backups that the cluster writes by itself."""

    backups: BackupSchedules


class FileBackend(CursorBackend, Protocol):
    """Files of any size."""

    files: Files


class DiagnosticsBackend(Protocol):
    """What nodes tell about themselves."""

    diagnostics: Diagnostics


class Backend(
    DocumentBackend,
    QueryBackend,
    FeedBackend,
    CatalogBackend,
    IndexBackend,
    ClusterBackend,
    AccessBackend,
    BackupBackend,
    FileBackend,
    DiagnosticsBackend,
    Protocol,
):
    """The whole interface: `database.database.Database` in a real node, a dictionary in the tests."""
