"""The settings of a change log as JSON: `{"keep": "7d", "old": true}`."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftdoc.errors import InvalidRequest, UnknownOption, escaped
from raftdoc.limits import CHANGES_KEEP_MS_MAX, CHANGES_KEEP_MS_MIN
from raftdoc.periods import parse_period, shown_period
from raftdoc.statemachine.outcome import ChangesInfo

KEEP: Final = "/changes/keep"


class ChangeLogOptions(NamedTuple):
    """None: as it is."""

    is_on: bool
    keep_ms: int | None = None
    old: bool | None = None


def parse_changes(body: dict[str, Any]) -> ChangeLogOptions | None:
    """Return what the settings of a database say of its change log; None: nothing.

    Raises:
        UnknownOption, InvalidRequest: they cannot be so.
    """
    for name in body:
        if name != "changes":
            raise UnknownOption(f"a database has no setting {name[:100]!r}", pointer=f"/{escaped(name)}")
    if not body:
        return None
    wanted = body["changes"]
    if isinstance(wanted, bool):
        return ChangeLogOptions(wanted)
    if not isinstance(wanted, dict):
        raise InvalidRequest("changes must be true, false or an object", pointer="/changes")
    for name in wanted:
        if name not in ("keep", "old"):
            raise UnknownOption(f"changes has no member {name[:100]!r}", pointer=f"/changes/{escaped(name)}")
    old = wanted.get("old")
    if "old" in wanted and not isinstance(old, bool):
        raise InvalidRequest("old must be true or false", pointer="/changes/old")
    keep_ms = None
    if "keep" in wanted:
        keep_ms = parse_period(wanted["keep"], KEEP, least_ms=CHANGES_KEEP_MS_MIN, most_ms=CHANGES_KEEP_MS_MAX)
    return ChangeLogOptions(True, keep_ms, old)


def shown_changes(info: ChangesInfo) -> dict[str, Any] | bool:
    if not info.is_on:
        return False
    return {"keep": shown_period(info.keep_ms), "old": info.old, "always": info.always, "bytes": info.byte_count}
