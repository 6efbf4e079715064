"""raftdoc: a JSON document database whose every write goes through Raft.

Importing this package loads nothing else. Public names are resolved on first use, so that the pure layers
(`raftdoc.raft`, `raftdoc.document`) can be imported without asyncio, aiohttp or rocksdict.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftdoc.client.blocking import Client, Collection, Database, Transaction
    from raftdoc.client.client import AsyncClient
    from raftdoc.client.collection import AsyncCollection
    from raftdoc.client.cursor import Page
    from raftdoc.client.database import AsyncDatabase
    from raftdoc.client.errors import (
        AccessDenied,
        BulkWriteError,
        CannotOpen,
        Conflict,
        DeadlineExceeded,
        DocumentMismatch,
        DuplicateKey,
        IndexNotReady,
        InvalidAnswer,
        InvalidRequest,
        InvalidUse,
        LoginRequired,
        Lost,
        MigrationFailed,
        NotFound,
        OutcomeUnknown,
        PreconditionFailed,
        QuotaExceeded,
        RaftdocError,
        Refused,
        TimedOut,
        TransactionConflict,
        Unavailable,
        UndoConflicts,
        Unreachable,
        Untrusted,
        WrongCluster,
    )
    from raftdoc.client.live import LiveState
    from raftdoc.client.migrations.runner import list_migrations, mark_migration, migrate, migrate_async
    from raftdoc.client.opening import open as open  # noqa: A004
    from raftdoc.client.opening import open_async
    from raftdoc.client.operations import DeleteMany, DeleteOne, InsertOne, ReplaceOne, UpdateMany, UpdateOne
    from raftdoc.client.options import CallOptions, ClientOptions, Session
    from raftdoc.client.transaction import AsyncTransaction
    from raftdoc.client.typed import Long
    from raftdoc.client.watch import Change
    from raftdoc.platform.child_processes import freeze_support
    from raftdoc.tools.undo.runner import undo as undo

__version__ = "0.7.0"
__all__ = [
    "AccessDenied",
    "AsyncClient",
    "AsyncCollection",
    "AsyncDatabase",
    "AsyncTransaction",
    "BulkWriteError",
    "CallOptions",
    "CannotOpen",
    "Change",
    "Client",
    "ClientOptions",
    "Collection",
    "Conflict",
    "Database",
    "DeadlineExceeded",
    "DeleteMany",
    "DeleteOne",
    "DocumentMismatch",
    "DuplicateKey",
    "IndexNotReady",
    "InsertOne",
    "InvalidAnswer",
    "InvalidRequest",
    "InvalidUse",
    "LiveState",
    "LoginRequired",
    "Long",
    "Lost",
    "MigrationFailed",
    "NotFound",
    "OutcomeUnknown",
    "Page",
    "PreconditionFailed",
    "QuotaExceeded",
    "RaftdocError",
    "Refused",
    "ReplaceOne",
    "Session",
    "TimedOut",
    "Transaction",
    "TransactionConflict",
    "Unavailable",
    "UndoConflicts",
    "Unreachable",
    "Untrusted",
    "UpdateMany",
    "UpdateOne",
    "WrongCluster",
    "__version__",
    "freeze_support",
    "list_migrations",
    "mark_migration",
    "migrate",
    "migrate_async",
    "open_async",
]
"""`open` is not exported, because `from raftdoc import *` would shadow Python's built-in function. `undo` is not
exported, because it needs the server's packages.
"""
_OPERATIONS_MODULE: Final = "raftdoc.client.operations"

_EXPORT_MODULES: Final = {
    "AsyncClient": "raftdoc.client.client",
    "AsyncCollection": "raftdoc.client.collection",
    "AsyncDatabase": "raftdoc.client.database",
    "AsyncTransaction": "raftdoc.client.transaction",
    "CallOptions": "raftdoc.client.options",
    "Change": "raftdoc.client.watch",
    "undo": "raftdoc.tools.undo.runner",
    "LiveState": "raftdoc.client.live",
    "Client": "raftdoc.client.blocking_client",
    "ClientOptions": "raftdoc.client.options",
    "Collection": "raftdoc.client.blocking",
    "Database": "raftdoc.client.blocking",
    "DeleteMany": _OPERATIONS_MODULE,
    "DeleteOne": _OPERATIONS_MODULE,
    "InsertOne": _OPERATIONS_MODULE,
    "Long": "raftdoc.client.typed",
    "Page": "raftdoc.client.cursor",
    "ReplaceOne": _OPERATIONS_MODULE,
    "Session": "raftdoc.client.options",
    "Transaction": "raftdoc.client.blocking",
    "UpdateMany": _OPERATIONS_MODULE,
    "UpdateOne": _OPERATIONS_MODULE,
    "freeze_support": "raftdoc.platform.child_processes",
    **dict.fromkeys(
        ("list_migrations", "mark_migration", "migrate", "migrate_async"), "raftdoc.client.migrations.runner"
    ),
    "open": "raftdoc.client.opening",
    "open_async": "raftdoc.client.opening",
}
"""The module of each public name, except for the exceptions, which are all in `raftdoc.client.errors`."""


def __getattr__(name: str) -> object:
    """Load a public name when it is first used."""
    if name not in _EXPORT_MODULES and name not in __all__:
        raise AttributeError(f"module 'raftdoc' has no attribute {name!r}")
    from importlib import import_module

    if name == "undo":
        from raftdoc.platform.distributions import SERVER_HINT, has_server

        if not has_server():
            raise ImportError(f"undo needs the server's packages, but {SERVER_HINT}")
    value = globals()[name] = getattr(import_module(_EXPORT_MODULES.get(name, "raftdoc.client.errors")), name)
    return value
