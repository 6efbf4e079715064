"""The Python types of JSON values and of ids."""

from __future__ import annotations

from enum import Enum
from typing import Any, Final, TypeAlias, cast

JsonValue: TypeAlias = "bool | int | float | str | list[JsonValue] | dict[str, JsonValue] | None"
"""A tagged scalar (`{"$date": ...}` and its like, see `tagged`) is a dict with one member."""


class NullId(Enum):
    """The type of NULL_ID. JSON writers write it as null."""

    NULL = None


NULL_ID: Final = NullId.NULL
"""The id null. It is not None, which means that there is no id."""

DocumentId: TypeAlias = "bool | int | float | str | dict[str, JsonValue] | NullId"
"""Any scalar but a regular expression, or an object."""


def id_value(id: DocumentId) -> JsonValue:
    """Return an id as the value that a document or a filter has."""
    return None if id is NULL_ID else id


def stored_as_id(value: Any) -> DocumentId:
    """Return the `_id` of a stored document as an id. It was checked when it was written."""
    return NULL_ID if value is None else cast("DocumentId", value)
