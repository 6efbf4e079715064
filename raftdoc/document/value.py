"""The Python types of JSON values and of ids."""

from __future__ import annotations

from typing import TypeAlias

JsonValue: TypeAlias = "bool | int | float | str | list[JsonValue] | dict[str, JsonValue] | None"
"""A tagged scalar (`{"$date": ...}` and its like, see `tagged`) is a dict with one member."""

DocumentId: TypeAlias = "bool | int | float | str | dict[str, JsonValue]"
"""Any scalar but null, or an object."""
