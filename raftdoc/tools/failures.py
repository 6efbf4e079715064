"""Explains to the user of a command why a request failed, and how to fix it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raftdoc.client.errors import Unreachable, Untrusted
from raftdoc.tools.console import (
    EXIT_UNAVAILABLE,
    print_error,
)


def outcome_lines(outcome: str | None) -> list[str]:
    """Return extra lines for an error, so that the user does not mistake an applied change for a rejected one."""
    if outcome == "applied":
        return ["the cluster has made the change: only what came after it has failed"]
    if outcome == "unknown":
        return ["the cluster may have made the change, or may still make it: check before you run the command again"]
    return []


def first_error(problem: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return the first of a problem's `errors`, such as `{"line": 3, "detail": ...}`, or an empty dict."""
    faults: Sequence[Mapping[str, Any]] = (problem or {}).get("errors") or [{}]
    return faults[0]


def report_unavailable(error: Exception) -> int:
    """Report that the cluster cannot be reached, and return the exit code for that."""
    from raftdoc.client.control import NodeFailed, NodeUnreachable, NodeUntrusted

    if isinstance(error, NodeUnreachable) and error.is_in_doubt:
        print_error(str(error), *outcome_lines("unknown"))
        return EXIT_UNAVAILABLE
    if isinstance(error, NodeUntrusted | Untrusted):
        print_error(str(error))
        return EXIT_UNAVAILABLE
    if isinstance(error, NodeFailed) or (isinstance(error, Unreachable) and error.status):
        print_error(
            str(error),
            "the node runs: `raftdoc diagnostics health` says what it lacks; if it lets no user in, with --secret-file",
        )
        return EXIT_UNAVAILABLE
    print_error(
        str(error), "is the cluster running? `raftdoc dev` starts one on this machine; use --url for another one"
    )
    return EXIT_UNAVAILABLE
