"""The secrets that a node proves to its peers: those of a file that can be rotated, or the defaults on loopback.

A peer may do anything, so a locked cluster must not admit every local process as one. Its members prove a key from the
catalog instead. A process that has no catalog yet, such as a late founder or a new process of a node with several
cores, proves the contents of a file that only the nodes' account can read.

    this node                  proves and accepts
    has no catalog             the account's secret, and the empty one
    knows an open cluster      the catalog's key, and the empty secret
    knows a locked cluster     the catalog's key, and the account's secret

Each row shares a secret with the others, so nodes can reach each other while they move from one row to the next.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftdoc.errors import InvalidSettings
from raftdoc.server.config import PREVIOUS_LABEL, cli_user_directory, read_secret, read_secrets
from raftdoc.server.settings import Settings
from raftdoc.statemachine.catalog.machine import CatalogMachine
from raftdoc.storage.folders import write_private_file

log = logging.getLogger("raftdoc.server")

FILE_NAME: Final = "peer-secret"
EMPTY_SECRET: Final = b"\0"
"""HMAC pads its key with zeros, so this proves the same as an empty secret. For the transport, b"" means no second."""
POLL_INTERVAL_S: Final = 1.0
"""Short enough that an operator does not wait for a step of a rotation, so the node needs no signal."""


def choose_implicit_secrets(catalog: CatalogMachine | None, account_secret: bytes) -> tuple[bytes, bytes]:
    """Return the two secrets with which this node authenticates to its peers if none is configured.

    They depend on whether the node has a catalog, and on whether the cluster has users.
    """
    if catalog is None or catalog.cursor_key is None:
        return account_secret, EMPTY_SECRET
    catalog_secret = hmac.digest(catalog.cursor_key, b"raftdoc peers", "sha256")
    return catalog_secret, account_secret if catalog.access.users else EMPTY_SECRET


def load_account_secret(node_folder: Path) -> bytes:
    """Return the secret that this account's nodes share, and create it if necessary.

    A service often has no writable home. Then only the processes of one node share a secret, in `node_folder`. If that
    fails too, return a secret that no other process has.
    """
    for folder in filter(None, (cli_user_directory(), node_folder)):
        try:
            return _read_or_create(folder / FILE_NAME)
        except (OSError, InvalidSettings) as error:
            log.warning("secret_file is not set, and the peer secret cannot be kept folder=%s reason=%s", folder, error)
    return os.urandom(32)


def _read_or_create(file: Path) -> bytes:
    if not file.exists():
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        draft = file.with_name(f"{file.name}.{os.urandom(4).hex()}")
        write_private_file(draft, f"{os.urandom(32).hex()}\n")
        try:
            # Unlike a rename, a link never replaces the secret of a node that has started at the same time.
            with suppress(FileExistsError):
                os.link(draft, file)
        finally:
            draft.unlink()
    return read_secret(file)


class SecretFile:
    """Reloads the cluster secret from its file, so that it can be rotated while the node runs."""

    def __init__(self, settings: Settings) -> None:
        self._path = settings.secret_file
        self.secrets = settings.secret, settings.previous_secret
        """The secret in use and the previous one, which is empty unless a rotation is in progress."""
        self.is_rejected = False
        """Whether the file holds other secrets that this node does not use."""
        self._last_read = self.secrets
        self._logged_problem = ""

    async def run(self, use_secrets: Callable[[bytes, bytes], None]) -> None:
        """Check the file for as long as the node runs, and pass the secrets to `use_secrets` after each check."""
        while self._path is not None:
            await asyncio.sleep(POLL_INTERVAL_S)
            self.reload()
            use_secrets(*self.secrets)

    def reload(self) -> None:
        """Adopt the file's secrets if they are usable. Otherwise log why, and keep the current ones."""
        assert self._path is not None
        problem = ""
        try:
            # A pipe can be read only once, and a second attempt could block. A deleted file rotates nothing.
            if self._path.is_file():
                self._adopt(read_secrets(self._path))
        except (InvalidSettings, OSError) as error:
            problem = str(error)
        if problem and problem != self._logged_problem:
            log.warning("the new secret file is rejected, the old secret stays reason=%s", problem)
        self.is_rejected, self._logged_problem = bool(problem), problem

    def _adopt(self, found: tuple[bytes, bytes]) -> None:
        # Wait for two equal readings, because the file may be half written.
        is_stable, self._last_read = found == self._last_read, found
        if not is_stable or found == self.secrets:
            return
        if not set(found) & set(self.secrets) - {b""}:
            raise InvalidSettings(
                "it has none of the secrets in use, which would cut this node off from the others: add the line "
                f"`{PREVIOUS_LABEL} OLD`, or restart the node"
            )
        self.secrets = found
        log.info("the secret file has changed accepts_previous=%s", bool(found[1]))
