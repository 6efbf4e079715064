"""Joins the responses to the attempts at one bulk, and decides whether another attempt can help. Pure.

A bulk is many commands. So a leader that is busy or changes can refuse some lines of a request that succeeds. The same
request under the same key does only those.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import zip_longest
from typing import Any, NamedTuple

import orjson

from raftdoc.client.call import Response, is_replay
from raftdoc.client.errors import RaftdocError
from raftdoc.client.exchange import is_undecided, results_of
from raftdoc.client.values import OperationResult


class _Line(NamedTuple):
    result: OperationResult
    text: bytes


class BulkAttempts:
    """What is known of each line of a bulk."""

    def __init__(self, first: Response, line_count: int) -> None:
        self._last = first
        self._line_count = line_count
        self._lines: list[_Line] = []
        self._is_in_doubt = False
        self._is_ended = False
        self.take(first)

    def may_go_on(self) -> bool:
        """Return whether the same request may decide further lines."""
        return not self._is_ended and any(is_undecided(line.result) for line in self._lines)

    def take(self, response: Response) -> None:
        """Take the response to an attempt.

        Raises:
            InvalidAnswer: it is not valid.
        """
        results = results_of(response, self._line_count)
        lines = map(_Line, results, filter(None, response.body.splitlines()))
        # A later attempt may not come as far as an earlier one. Of two equally certain lines, the later one counts.
        self._lines = [max(filter(None, both), key=_certainty) for both in zip_longest(lines, self._lines)]
        self._drop_untried(len(results))
        self._last = response
        problems = [result.error for result in results if result.error is not None and is_undecided(result)]
        self._is_in_doubt |= any(problem.get("outcome") != "not_applied" for problem in problems)
        # At cluster version 1, the cluster remembers `over_budget` for lines that did not fit into their command.
        is_remembered = is_replay(response.fields)
        self._is_ended = is_remembered or not problems or not all(map(_is_passing, problems))
        if cancellation := next(filter(_is_cancellation, problems), None):
            self._cancel(cancellation)

    def end(self, error: RaftdocError) -> None:
        """Take the error of an attempt that has no results. What the others have done stays done."""
        self._is_in_doubt |= error.outcome != "not_applied"
        self._is_ended = True
        if error.problem is not None and _is_cancellation(error.problem):
            self._cancel(error.problem)

    def joined(self) -> Response:
        """Return one response for all attempts."""
        body = b"\n".join([line.text for line in self._lines])
        status = 207 if any(line.result.error is not None for line in self._lines) else 200
        return self._last._replace(status=status, body=body, has_lost_attempt=self._is_in_doubt)

    def _drop_untried(self, count: int) -> None:
        """Keep only `count` lines if the last of them stops an ordered bulk in every attempt.

        An earlier attempt has given its error to all lines of a command, also to those behind that one.
        """
        last, *behind = [line.result for line in self._lines[count - 1 :]]
        is_refused = last.error is not None and last.error.get("outcome") == "not_applied" and not is_undecided(last)
        if is_refused and all(map(is_undecided, behind)):
            del self._lines[count:]

    def _cancel(self, problem: Mapping[str, Any]) -> None:
        """Show a cancellation in the lines that are left, so that the caller does not send the rest of its call."""
        for position, line in enumerate(self._lines):
            if is_undecided(line.result):
                text = orjson.dumps({**orjson.loads(line.text), "status": 409, "error": problem})
                self._lines[position] = _Line(OperationResult(409, line.result.id, error=problem), text)


def _certainty(line: _Line) -> tuple[bool, bool]:
    # The cluster forgets some refusals of an upsert, so a later attempt can still do it.
    return line.result.error is None, not is_undecided(line.result)


def _is_passing(problem: Mapping[str, Any]) -> bool:
    # The deadline that the server saw was the deadline of the call.
    return problem.get("retryable") is True and problem.get("code") != "deadline_exceeded"


def _is_cancellation(problem: Mapping[str, Any]) -> bool:
    return problem.get("code") == "cancelled"
