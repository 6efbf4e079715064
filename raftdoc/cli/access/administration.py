"""Helpers shared by the user, role, token and issuer commands."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from raftdoc.tools.console import CommandFailed, print_error

if TYPE_CHECKING:
    from raftdoc.client.access import AccessChange

NO_TIME_PLACEHOLDER: Final = "-"


def warn_pending_nodes(nodes: Sequence[str]) -> None:
    """Print a warning that lists the nodes that have not confirmed an access change."""
    if nodes:
        print_error(
            f"{', '.join(nodes)} did not confirm the change (out of reach, slow, or with a full disk): for up to five "
            "minutes they may decide as before it, and then they let nobody in until they have caught up"
        )


def report_drop(kind: str, name: str, change: AccessChange | None) -> int:
    """Report the deletion of a record, and return the exit code. `change` is None if it did not exist."""
    if change is None:
        raise CommandFailed(f"there is no {kind} {name}")
    print(f"deleted {name}")
    warn_pending_nodes(change.pending)
    return 0


def format_local_time(unix_ms: int | None) -> str:
    return NO_TIME_PLACEHOLDER if unix_ms is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(unix_ms / 1000))
