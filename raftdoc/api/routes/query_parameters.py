"""Translates the URL query parameters of a list into the fields of a query body.

    ?filter={"qty":{"$gte":5}}&sort=-created,name&fields=name,qty&limit=20

`sort` and `fields` are comma-separated names, or JSON objects as in the body. `search` becomes `$text`, with the best
matches first unless there is a `sort`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from raftdoc.document import parse_json
from raftdoc.errors import InvalidRequest, MalformedJson, format_for_message
from raftdoc.limits import LIST_LIMIT_MAX, SKIP_MAX

EPOCH: Final = datetime.fromtimestamp(0, UTC)
TEXT_SCORE_SORT: Final = {"score": {"$meta": "textScore"}}


def build_find_body(query: Mapping[str, str]) -> dict[str, Any]:
    """Return the equivalent body of a POST to a collection's `/query`.

    Raises:
        InvalidRequest: a parameter is not valid.
    """
    body: dict[str, Any] = {}
    if "filter" in query:
        body["filter"] = _parse_json_parameter("filter", query["filter"])
    if "search" in query:
        text = {"$text": {"$search": query["search"]}}
        body |= {"filter": {"$and": [text, body["filter"]]} if "filter" in body else text, "sort": TEXT_SCORE_SORT}
    if "sort" in query:
        body["sort"] = _parse_object_or_names("sort", query["sort"], _parse_sort)
    if "fields" in query:
        body["projection"] = _parse_object_or_names("fields", query["fields"], _parse_projection)
    if "limit" in query:
        body["limit"] = read_number("limit", query["limit"], 1, LIST_LIMIT_MAX)
    if "skip" in query:
        body["skip"] = read_number("skip", query["skip"], 0, SKIP_MAX)
    if "cursor" in query:
        body["cursor"] = query["cursor"]
    return body


def _parse_json_parameter(name: str, text: str) -> Any:
    try:
        return parse_json(text.encode(errors="surrogatepass"))
    except MalformedJson as error:
        raise MalformedJson(f"the query parameter {name}: {error.detail}", pointer=f"/{name}") from None


def _parse_object_or_names(name: str, text: str, read: Callable[[list[str]], dict[str, int]]) -> Any:
    """Parse a parameter that is either a JSON object, or comma-separated names that are passed to `read`.

    Raises:
        InvalidRequest: a name is empty or repeated, and so would be ignored, or the parameter is a JSON array
            of names.
    """
    if text.lstrip().startswith("{"):
        return _parse_json_parameter(name, text)
    if _is_array(text):
        # Its brackets and quotes would become part of the names, and no document has such fields.
        raise InvalidRequest(
            f"{name} must be names with commas between them, or a JSON object, not {format_for_message(text)}"
        )
    parts = text.split(",")
    names = read(parts)
    if "" in names or len(names) < len(parts):
        raise InvalidRequest(f"{name} must be different names with commas between them, not {format_for_message(text)}")
    return names


def _is_array(text: str) -> bool:
    """Return whether a string is a JSON array of names, pairs or objects. A name such as `[kg]` is not."""
    try:
        value = _parse_json_parameter("", text) if text.lstrip().startswith("[") else []
    except MalformedJson:
        return False
    return any(isinstance(element, str | list | dict) for element in value)


def _parse_sort(parts: list[str]) -> dict[str, int]:
    """Parse the names in a sort such as `-created,name`. A leading minus means descending."""
    return {part.removeprefix("-"): -1 if part.startswith("-") else 1 for part in parts}


def _parse_projection(parts: list[str]) -> dict[str, int]:
    return dict.fromkeys(parts, 1)


def parse_time(text: str) -> timedelta | None:
    """Parse a timestamp such as `2026-12-19T22:15:00Z` as the time since 1970. Return None if it is invalid."""
    with suppress(ValueError):
        if (time := datetime.fromisoformat(text)).tzinfo is not None and time >= EPOCH:
            return time - EPOCH
    return None


def read_number(name: str, text: str, least: int, most: int) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 9 and least <= int(text) <= most):
        raise InvalidRequest(f"{name} must be an integer from {least} to {most}, not {format_for_message(text)}")
    return int(text)
