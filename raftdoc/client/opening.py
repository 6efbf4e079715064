"""`raftdoc.open`: a client for the databases in a folder, with no server to start by hand.

The node runs in a separate process, with the same code as `raftdoc serve`. So the program's threads, forks and signals
cannot stall it, and a node crash does not take the program down.

Imports dominate the run time of `open`. So this module has few, and the client is imported while the node starts.
"""

from __future__ import annotations

import os
from collections.abc import Coroutine, Generator
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from raftdoc.client.errors import CannotOpen, InvalidUse
from raftdoc.client.lease import OPEN_S_MAX, Lease
from raftdoc.platform.distributions import SERVER_HINT, has_server
from raftdoc.platform.new_folders import check_path

if TYPE_CHECKING:
    from raftdoc.client.credentials import Credentials
    from raftdoc.client.folders import AsyncFolderClient, FolderClient
    from raftdoc.client.options import CallOptions

Folder: TypeAlias = str | os.PathLike[str] | None
Login: TypeAlias = tuple[str | None, str | None, str | None]
"""User, password and token."""


def open(  # noqa: A001  # as in `shelve` and `gzip`
    folder: Folder = None,
    *,
    read_only: bool = False,
    user: str | None = None,
    password: str | None = None,
    token: str | None = None,
    open_timeout_s: float = OPEN_S_MAX,
    **options: Any,
) -> FolderClient:
    """Return a client of the databases in a folder, which is created if it is missing.

    Without a folder, the data is temporary. Programs run by the same OS user can share a folder; other users cannot
    access it. `options` are those of `CallOptions`, such as `typed=True`; `missing_is_empty` and `notebook_tables`
    default to True. If the database has users, credentials are required.

    With `read_only`, or if the folder cannot be written, the folder is left unchanged and writes raise AccessDenied.

    Raises:
        CannotOpen: `raftdoc serve` uses the folder, or it contains other files, or its node cannot start, or
            only raftdoc-client is installed.
    """
    arguments = _prepare_client_arguments(folder, read_only, (user, password, token), open_timeout_s, options)
    from raftdoc.client.folders import FolderClient, LeasingClient

    return FolderClient(LeasingClient(*arguments))


def open_async(
    folder: Folder = None,
    *,
    read_only: bool = False,
    user: str | None = None,
    password: str | None = None,
    token: str | None = None,
    open_timeout_s: float = OPEN_S_MAX,
    **options: Any,
) -> PendingOpen:
    """Return a client as `open` does, but for asyncio. Use `async with`, or `await` and later `aclose`."""
    import asyncio

    def open_client() -> AsyncFolderClient:
        arguments = _prepare_client_arguments(folder, read_only, (user, password, token), open_timeout_s, options)
        from raftdoc.client.folders import AsyncFolderClient

        return AsyncFolderClient(*arguments)

    return PendingOpen(asyncio.to_thread(open_client))


class PendingOpen:
    """The result of `open_async`, which can be awaited or used with `async with`."""

    def __init__(self, opening: Coroutine[Any, Any, AsyncFolderClient]) -> None:
        self._opening = opening

    def __await__(self) -> Generator[Any, None, AsyncFolderClient]:
        return self._opening.__await__()

    async def __aenter__(self) -> AsyncFolderClient:
        self._client = await self._opening
        return self._client

    async def __aexit__(self, *_: object) -> None:
        await self._client.aclose()


def _prepare_client_arguments(
    folder: Folder, read_only: bool, login: Login, timeout_s: float, changes: dict[str, Any]
) -> tuple[Lease, Path | None, CallOptions, Credentials]:
    """Validate the arguments, take a lease, and return the arguments for `LeasingClient`.

    Validation comes first, so that no node is started for invalid arguments.
    """
    if folder is not None and not (isinstance(folder, str | os.PathLike) and os.fspath(folder)):
        raise InvalidUse(f"the folder must be a path, or None for data that is thrown away, not {folder!r:.60}")
    if isinstance(folder, str) and "://" in folder:
        raise InvalidUse("open takes a folder: for the URL of a cluster, use Client([url])")
    if not isinstance(read_only, bool):
        raise InvalidUse(f"read_only must be True or False, not {read_only!r:.60}")
    if read_only and folder is None:
        raise InvalidUse("read_only=True needs a folder")
    if changes or login != (None, None, None):
        # The defaults need no check, and the imports for the check would delay the start of the node.
        _build_options_and_credentials(login, changes)
    if not has_server():
        raise CannotOpen(f"open starts a node, but {SERVER_HINT}")
    path = None if folder is None else _resolve_folder(folder)
    lease = Lease(path, timeout_s, lambda: import_module("raftdoc.client.folders"), read_only=read_only)
    return lease, path, *_build_options_and_credentials(login, changes)


def _resolve_folder(folder: str | os.PathLike[str]) -> Path:
    path = Path(folder).expanduser()
    try:
        # Check first, because Windows would resolve a name such as `nul` to a device, or drop a trailing dot.
        if not os.path.isdir(path):
            check_path(path)
        return path.resolve()
    except OSError as error:
        raise CannotOpen(f"{path} cannot be opened: {error}") from error


def _build_options_and_credentials(login: Login, changes: dict[str, Any]) -> tuple[CallOptions, Credentials]:
    from raftdoc.client.credentials import build_credentials
    from raftdoc.client.options import CallOptions

    return CallOptions(missing_is_empty=True, notebook_tables=True).changed(changes), build_credentials(*login)
