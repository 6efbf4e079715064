"""Starts and ends the span of a driver's command. MongoDB's protocol has no headers, so the parent is in `comment`."""

from __future__ import annotations

import re
from typing import Final

from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import ConnectionSession, MongoCommand
from raftdoc.telemetry.tracing import Tracer

COMMENT_CHARS_MAX: Final = 4096
"""Only the start of a longer comment is searched."""
_TRACEPARENT_PATTERN: Final = re.compile(r"""(?:^|\btraceparent["']? ?[=:] ?["']?)([0-9a-f]{2}-[\w-]+)""", re.ASCII)


def find_traceparent(body: Body) -> bytes:
    """Return the traceparent in a command's comment, or b"" if there is none. The value is not validated.

    The comment is the value itself, a document with the field `traceparent`, or a string with `traceparent='...'`.
    """
    comment = body.get("comment")
    if isinstance(comment, dict):
        comment = comment.get("traceparent")
    match = _TRACEPARENT_PATTERN.search(comment, 0, COMMENT_CHARS_MAX) if isinstance(comment, str) else None
    return b"" if match is None else match[1].encode()


def start_command_span(tracer: Tracer, command: MongoCommand, *, may_be_root: bool) -> None:
    """Give a command a span if it is sampled."""
    parent = tracer.sample(
        find_traceparent(command.body) if "comment" in command.body else b"", may_be_root=may_be_root
    )
    if parent is not None:
        span = tracer.start_request(parent, command.name, command.database, command.diagnostic_collection_name)
        command.request, command.session.span = command.request._replace(span=span), span


def end_command_span(session: ConnectionSession, answer: Body | None) -> None:
    """End the span of a connection's command, if it has one. `answer` is None if the client gets no response."""
    span, session.span = session.span, None
    if span is None:
        return
    if answer is None:
        span.end("aborted")
        return
    failure = next(iter(answer.get("writeErrors", ())), None) if answer.get("ok") else answer
    code = None if failure is None else str(failure.get("code"))
    if code is not None:
        span.attributes["db.response.status_code"] = code
    span.end(code)
