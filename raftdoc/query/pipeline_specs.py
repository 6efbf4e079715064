"""What the JSON of a pipeline tells before it is parsed. This needs none of the stages."""

from __future__ import annotations

from typing import Any, Final

WRITING: Final = frozenset({"$out", "$merge"})
"""The stages that write what comes to them. `aggregate` does not do them: see `split_writing`."""
THROUGH: Final = "through"
"""The member of a join with stages that the other collection passes before its values are compared, as in a view."""


def split_writing(spec: Any) -> tuple[Any, dict[str, Any] | None]:
    """Return a pipeline without its last stage, and that stage, if it writes; otherwise all of it, and None."""
    last = spec[-1] if isinstance(spec, list) and spec else None
    if isinstance(spec, list) and isinstance(last, dict) and len(last) == 1 and last.keys() <= WRITING:
        return spec[:-1], last
    return spec, None


def is_writing(spec: Any) -> bool:
    """Return whether the last stage of a pipeline writes."""
    return split_writing(spec)[1] is not None
