"""The quota of a database or a user, and changes to it. `database.quotas` enforces quotas."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias

from raftdoc.errors import InvalidRequest, UnknownOption, escape_pointer_token, format_for_message, invalid_field_error

DATABASE_LIMITS: Final = ("bytes", "requests_per_s")
USER_LIMITS: Final = ("requests_per_s", "connections")
LIMIT_MAX: Final = (1 << 53) - 1
"""The largest integer that every JSON parser reads exactly."""

QuotaChange: TypeAlias = Mapping[str, int | None]
"""New values for some limits, by name. None removes a limit."""


class Quota(NamedTuple):
    """None means unlimited."""

    bytes: int | None = None
    requests_per_s: int | None = None
    connections: int | None = None

    def with_change(self, change: QuotaChange) -> Quota:
        return self._replace(**change)

    def intersect(self, other: Quota) -> Quota:
        """Return the stricter of each limit."""
        return Quota(*[min(filter(None, pair), default=None) for pair in zip(self, other, strict=True)])

    def describe(self) -> dict[str, int]:
        """Return the limits that are set, as JSON."""
        return {name: limit for name, limit in self._asdict().items() if limit is not None}


NO_QUOTA: Final = Quota()


def parse_quota_change(value: object, names: tuple[str, ...], field: str = "quota") -> QuotaChange:
    """Parse a quota in a field of a request, which may set the limits in `names`. `null` removes all of them.

    Raises:
        InvalidRequest, UnknownOption: the value is not valid.
    """
    if value is None:
        return dict.fromkeys(names)
    if not isinstance(value, dict):
        raise invalid_field_error(field, "an object or null", value)
    for name, limit in value.items():
        pointer = f"/{field}/{escape_pointer_token(name)}"
        if name not in names:
            raise UnknownOption(f"this quota has {' and '.join(names)}, but no {name[:100]!r}", pointer=pointer)
        if limit is not None and (type(limit) is not int or not 1 <= limit <= LIMIT_MAX):
            raise InvalidRequest(
                f"{name} must be a whole number from 1 to {LIMIT_MAX}, or null for no limit, "
                f"not {format_for_message(limit)}",
                pointer=pointer,
            )
    return value
