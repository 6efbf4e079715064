"""Classifies a response as a success, an error from a node, or a response from something other than a node."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

import orjson

from raftdoc.client.call import Response, is_replay
from raftdoc.client.connection import ResponseHead
from raftdoc.client.errors import InvalidAnswer, RaftdocError, error_of_problem
from raftdoc.client.nodes import NodeState

NODE_HEADER: Final = "Raftdoc-Node"
"""Every response of a node has this header. Without it, the response comes from a proxy or another server."""
RETRYABLE_STATUSES: Final = frozenset({429, 503})
CALLER_ERROR_STATUSES: Final = frozenset({401, 403, 429})
"""The statuses that depend on the caller's identity, so that another node would respond the same."""
PROBLEM_JSON: Final = "application/problem+json"


def check_is_from_node(head: ResponseHead, node: NodeState) -> None:
    """Raise an error if the response did not come from a raftdoc node.

    Raises:
        InvalidAnswer: the response came from another server, so it says nothing about the request's outcome.
    """
    if head.get_header(NODE_HEADER) is None:
        kind = head.get_header("Content-Type") or "nothing"
        detail = f"a proxy or another server answered at {node.url}, not a raftdoc node: {head.status} with {kind[:60]}"
        if head.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            detail += "; raise its limit for the size of a request"
        raise InvalidAnswer(detail, status=head.status)


def error_from_response(response: Response, node: NodeState, *, is_bare: bool = False) -> RaftdocError:
    """Return the exception for an error response. `is_bare` means that it has no body, as for a HEAD request."""
    status, fields = response.status, response.fields
    if is_bare:
        bare = {"code": f"status_{status}", "outcome": "not_applied", "retryable": status in RETRYABLE_STATUSES}
        return error_of_problem(status, bare, retry_after_s=_retry_after_s(fields))
    if fields.get("Content-Type", "").startswith(PROBLEM_JSON):
        try:
            problem = orjson.loads(response.body)
        except ValueError:
            problem = None
        if isinstance(problem, dict):
            replayed = is_replay(fields)
            state = {"as_of": fields.get("Raftdoc-Index"), "snapshot_verdict": fields.get("Raftdoc-Snapshot")}
            return error_of_problem(status, problem, retry_after_s=_retry_after_s(fields), replayed=replayed, **state)
    return InvalidAnswer(f"{node.url} answered {status}, and no problem document with it", status=status)


def _retry_after_s(fields: Mapping[str, str]) -> float:
    text = fields.get("Retry-After", "")
    return float(text) if text.isdecimal() else 0.0
