"""Detects durations and UUIDs that are stored as strings, where they would cause a wrong result.

A model class stores a duration as a number and a UUID as binary data. But release 0.6.0 stored durations as ISO 8601
strings, and a collection that is opened without a class stores UUIDs as strings. Equality filters match both forms (see
`uuids`). A range, a sort or a unique index would treat the two forms as different values, so a call that relies on one
of these is rejected until the stored strings are converted.
"""

from __future__ import annotations

import datetime
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final, TypeAlias
from uuid import UUID

from raftdoc.client.call import Response
from raftdoc.client.errors import AccessDenied, InvalidUse, NotFound
from raftdoc.client.model_fields import Field, find_field
from raftdoc.client.model_types import type_of
from raftdoc.client.options import CallOptions
from raftdoc.client.typed import SCALAR_TYPES, UUID_PATTERN
from raftdoc.client.values import encode

SendRequest: TypeAlias = Callable[..., Awaitable[Response]]
"""The `call` method of a `RequestSender`."""
_PATTERNS: Final = {datetime.timedelta: r"^-?P[0-9T]", UUID: f"^{UUID_PATTERN}$"}


class _Ordered:
    """A mixin that tags a value in a request, to record that the request sorts by or compares the duration `field`."""

    field: Field


_MARKED_CLASSES: Final = {kind: type("Ordered", (_Ordered, kind), {}) for kind in (Decimal, int, str)}


def mark_ordered(value: Decimal | int | str, field: Field) -> Any:
    """Return a copy of `value` that is tagged with `field`, a duration field that the request sorts by or compares.

    Before the request is sent, `iter_ordered_durations` finds the tags, and each tagged field is checked for durations
    that are stored as strings.
    """
    marked = next(marked for kind, marked in _MARKED_CLASSES.items() if isinstance(value, kind))(value)
    marked.field = field
    return marked


def iter_ordered_durations(value: Any) -> Iterator[Field]:
    if isinstance(value, _Ordered):
        yield value.field
    elif isinstance(value, dict | list | tuple):
        for each in value.values() if isinstance(value, dict) else value:
            yield from () if type(each) in SCALAR_TYPES else iter_ordered_durations(each)


async def check_order(send: SendRequest, database: str, path: str, options: CallOptions, body: Any) -> None:
    """Check that every duration field that a request sorts by or compares is stored as a number, not as a string.

    The result is not cached, because a program that uses release 0.6.0 may still be writing strings.

    Raises:
        InvalidUse: a document that the request could select has a string in such a field.
    """
    for field in dict.fromkeys(iter_ordered_durations(body)):
        filter = body.get("filter") or (body.get("pipeline") or [{}])[0].get("$match") or {}
        # Include the request's other conditions, so that the search for strings can use the same index as the request.
        others = {name: each for name, each in filter.items() if not any(iter_ordered_durations(each))}
        others |= {"_id": body["_id"]} if "_id" in body else {}
        query = {name: body[name] for name in ("collation", "at") if name in body}
        if await _has_string(send, database, path, options, field, datetime.timedelta, {"filter": others, **query}):
            raise InvalidUse(
                f"{field} has durations that an earlier release stored as strings, which cannot be ordered: "
                "read the documents with {'$type': 'string'} in that field through the class, and save them again"
            )


async def check_unique_indexes(send: SendRequest, database: str, path: str, options: CallOptions, kind: type) -> None:
    """Check that no field of a unique index holds strings where the model class stores UUIDs or durations.

    Raises:
        InvalidUse: such a field holds a string. The index would not recognize a new UUID or duration as a duplicate of
            the same value stored as a string.
    """
    if not any(each.kind in _PATTERNS for each in type_of(kind).iter_nested()):
        return
    indexes = (await send("GET", f"{path}/indexes", options, database=database)).member("indexes", list)
    for index, name in [(each["name"], name) for each in indexes if each.get("unique") for name in each["fields"]]:
        try:
            field = find_field(kind, tuple(name.split(".")))
        except InvalidUse:
            continue
        # `_id` needs no check here, because before each write the client looks up whether the id is already stored as a
        # string.
        for each in () if name == "_id" or str in field.kinds else field.kinds & _PATTERNS.keys():
            if await _has_string(send, database, path, options, field, each, {"filter": {}}):
                raise InvalidUse(
                    f"the unique index {index!r} has values of {field} as strings, so it would accept each again as "
                    f"a {each.__name__}: convert the stored values first. Nothing was written"
                )


async def _has_string(
    send: SendRequest,
    database: str,
    path: str,
    options: CallOptions,
    field: Field,
    kind: type,
    query: Mapping[str, Any],
) -> bool:
    condition = {".".join(each for each in field.path if not each.startswith("$")): {"$regex": _PATTERNS[kind]}}
    body = {**query, "filter": {"$and": [query["filter"], condition]}, "projection": {"_id": 1}, "limit": 1}
    # Skip the check if the collection is missing, or if the user may write but not read.
    with suppress(NotFound, AccessDenied):
        own = options.changed({"idempotency_key": None})
        response = await send("POST", f"{path}/query", own, database=database, body=encode(body, typed=True))
        return bool(response.member("documents", list))
    return False
