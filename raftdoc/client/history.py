"""The versions of a document, as `AsyncCollection.history` returns them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftdoc.client.options import CallOptions
from raftdoc.client.values import Document, decode


@dataclass(frozen=True, slots=True)
class Version:
    """One change of a document. The documents are dicts, because an old version may not fit today's class."""

    operation: str
    """`insert`, `update`, `replace` or `delete`; under a row filter also `enter` and `leave`."""
    time_ms: int
    """The time of the write, by the leader's clock."""
    user: str | None
    label: str | None
    expired: bool
    """Whether an index has deleted the document because it had expired."""
    revision: str | None
    document: Document | None
    """The document after the change, or None if it was deleted."""
    previous: Document | None
    """For a `delete` or a `leave`, the document as it was before the change."""
    difference: list[dict[str, Any]]
    """For an `update` or a `replace`, the changed fields. Each has its `path` as a list of names, its `old` and its
    `new` value.

    `old` is omitted for an added field, and `new` for a removed field.
    """
    write: dict[str, Any]
    """The write that made this change, in the same form as `Change.write` in a change feed."""


def parse_version(fields: dict[str, Any], options: CallOptions) -> Version:
    return Version(
        fields["op"],
        fields["time_ms"],
        fields.get("user"),
        fields.get("label"),
        fields.get("expired", False),
        fields.get("etag"),
        decode(fields.get("document"), options),
        decode(fields.get("previous"), options),
        decode(fields.get("difference", []), options),
        fields["write"],
    )
