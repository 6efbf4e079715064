"""Converts the arguments of collection methods to requests, and responses to results."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias, TypeVar

import orjson

from raftdoc.client.call import JSON_PATCH, MERGE_PATCH, Response, is_replay, segment_of
from raftdoc.client.copies import copied
from raftdoc.client.errors import BulkWriteError, InvalidUse
from raftdoc.client.values import DocumentId, Json, OperationResult, WriteResult
from raftdoc.http.codings import CODINGS
from raftdoc.http.urls import NO_SEGMENTS

Projection: TypeAlias = "Mapping[str, Any] | Sequence[str]"
"""A projection, or the names of the fields to return."""
Read: TypeAlias = Callable[[Any], Any]
"""Converts a value of a response to the form that the caller wants."""
T = TypeVar("T")
_CODING_OF_TAG: Final = re.compile(rf'-(?:{"|".join(CODINGS)})"$')
KEY_REUSED: Final = "key_reused"
"""The code for a key under which another request was decided."""
_UNDECIDED_CODES: Final = ("cancelled", "database_not_found", "upgrade_unfinished", KEY_REUSED)
"""The cluster does not remember these under a key, unlike others with their statuses.

A retry gets KEY_REUSED if the first user has locked the cluster since the attempt that did the write."""


def path_end(text: str, parameter: str) -> str:
    """Return an id, or the name of an index, as the end of a path. `parameter` tells the node that it is JSON.

    Raises:
        InvalidUse: it is not a string of valid Unicode.
    """
    segment = segment_of(text)
    return f"%22{segment}%22?{parameter}=json" if segment in NO_SEGMENTS else segment


def results_of(
    response: Response, count: int | None = None, read: Read = lambda value: value
) -> tuple[OperationResult, ...]:
    """Return the results of a response with one JSON line for each of `count` operations; None: of any number.

    It may end early with an operation that failed: those after it were not tried. But an attempt that was lost may have
    come further, so what this one has left undecided is `unknown` then.

    Raises:
        InvalidAnswer: the response has other lines.
    """
    try:
        results = tuple([_result_of(orjson.loads(line), read) for line in response.body.splitlines() if line])
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise response.invalid(f"the answer is not a list of results: {error!r}") from None
    ends_early = count is not None and 0 < len(results) < count and results[-1].error is not None
    if count is not None and len(results) != count and not ends_early:
        raise response.invalid(f"the answer says what became of {len(results)} of {count} operations")
    if not response.has_lost_attempt:
        return results
    if count is not None and ends_early and is_undecided(results[-1]):
        results += (OperationResult(results[-1].status, error=results[-1].error),) * (count - len(results))
    return tuple([_in_doubt(result) if is_undecided(result) else result for result in results])


def is_undecided(result: OperationResult) -> bool:
    """Return whether an operation failed with an error that says nothing of earlier attempts."""
    error = result.error
    if error is None:
        return False
    return result.status >= 500 or result.status in (401, 429) or error.get("code") in _UNDECIDED_CODES


def _in_doubt(result: OperationResult) -> OperationResult:
    return OperationResult(result.status, result.id, error={**(result.error or {}), "outcome": "unknown"})


def _result_of(line: Mapping[str, Any], read: Read) -> OperationResult:
    get = line.get
    error = get("error")
    if error is not None and not isinstance(error, Mapping):
        raise TypeError(f"an error must be an object, not {error!r:.60}")
    return OperationResult(line["status"], read(get("_id")), get("etag"), bool(get("modified")), error)


def bulk_error(
    detail: str, results: Sequence[OperationResult], response: Response | None, *, has_own_key: bool
) -> BulkWriteError:
    """Return the error for a write of many operations of which some failed; `response` is the last that came.

    `has_own_key`: the caller chose the key, so that the same call again does what is left.
    """
    failures = [result.error for result in results if result.error is not None]
    outcome = _outcome_of(failures, is_begun=len(results) > len(failures))
    if unknown_count := sum(failure.get("outcome") == "unknown" for failure in failures):
        detail += f", but the outcome of {unknown_count} is unknown"
    if causes := sorted({str(failure.get("code")) for failure in failures if failure.get("retryable") is True}):
        detail += f" ({', '.join(causes)})"
    origin: dict[str, Any] = {}
    if response is not None:
        origin = {"status": response.status, "idempotency_key": response.idempotency_key}
        origin["node"] = response.fields.get("Raftdoc-Node")
    error = BulkWriteError(
        detail,
        results=tuple(results),
        outcome=outcome,
        # Once an operation is done, or may be, the same call with another key would do it again.
        retryable=(has_own_key or outcome == "not_applied")
        and all(failure.get("retryable") is True for failure in failures),
        **origin,
    )
    for position, result in enumerate(results):
        if result.error is not None:
            # A traceback shows the note. Tools that list all failures themselves print only the message.
            cause = result.error.get("detail") or result.error.get("title") or result.error.get("code")
            error.add_note(f"The first failure is results[{position}]: {cause}")
            break
    return error


def _outcome_of(failures: Sequence[Mapping[str, Any]], *, is_begun: bool) -> str:
    """Return the outcome of a write of many operations: it is `not_applied` only if none had an effect."""
    outcomes = {failure.get("outcome") for failure in failures}
    if not outcomes <= {"applied", "not_applied"}:
        return "unknown"
    return "applied" if is_begun or "applied" in outcomes else "not_applied"


def if_match(revision: str | None) -> list[tuple[str, str]]:
    return [] if revision is None else [("If-Match", revision)]


def revision_of(response: Response) -> str:
    """Return the revision of a document that was read, the same whether a node or a proxy compressed it."""
    return _CODING_OF_TAG.sub('"', response.fields.get("ETag", "")).removeprefix("W/")


def written(response: Response, id: DocumentId, read: Read) -> WriteResult:
    body = response.object()
    is_replayed = is_replay(response.fields)
    revision = response.checked(body, "etag", str)
    return WriteResult(read(body.get("_id", id)), revision, response.status == 201, is_replayed, violation_of(response))


def violation_of(response: Response) -> str | None:
    """Return how a written document violates its schema, or None."""
    return response.fields.get("Raftdoc-Violation")


def projection_document(projection: Projection | None) -> dict[str, Any] | None:
    """Return a projection in the form of the API.

    Raises:
        InvalidUse: the value is not valid.
    """
    if projection is None or isinstance(projection, Mapping):
        return None if projection is None else dict(projection)
    return dict.fromkeys(list_of(projection, "a projection must be a document, or a list of names of fields"), 1)


def list_of(values: Iterable[T], rule: str) -> list[T]:
    """Return an iterable as a list. A string or a document is refused: it would yield its letters or its names.

    Raises:
        InvalidUse: they are not valid; the message states the rule.
    """
    if isinstance(values, (list, tuple)):
        return list(values)
    if isinstance(values, str | bytes | Mapping) or not isinstance(values, Iterable):
        raise InvalidUse(f"{rule}, not {values!r:.60}")
    # A generator may yield one dict again and again.
    return list(map(copied, values))


def patch_content(patch: Mapping[str, Any] | Sequence[Mapping[str, Any]]) -> tuple[str, Json]:
    """Return the media type and the value of a patch.

    Raises:
        InvalidUse: the value is not valid.
    """
    if isinstance(patch, Mapping):
        return MERGE_PATCH, dict(patch)
    return JSON_PATCH, list_of(patch, "a patch must be a dict, or a list of operations")


def filter_document(filter: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a filter in the form of the API; None matches all documents.

    Raises:
        InvalidUse: the value is not valid.
    """
    return {} if filter is None else chosen_by(filter)


def chosen_by(filter: Mapping[str, Any]) -> dict[str, Any]:
    """Return the filter of a write. It is required, so that a forgotten filter cannot match all documents.

    Raises:
        InvalidUse: the value is not valid.
    """
    if not isinstance(filter, Mapping):
        raise InvalidUse(f"a filter must be a dict, such as {{'_id': '42'}}, not {filter!r:.60}")
    return dict(filter)
