"""The versions of a document, as `AsyncCollection.history` returns them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftdoc.client.options import CallOptions
from raftdoc.client.values import Document, decode


@dataclass(frozen=True, slots=True)
class Version:
    """One change of a document. It holds plain dicts, because an old version may not fit the current model class."""

    operation: str
    """`insert`, `update`, `replace` or `delete`. A user who may read only some documents can also get `enter` or
    `leave`, when a change made the document visible or invisible to that user.
    """
    time_ms: int
    """The commit time, by the leader's clock. This is the earliest `at` for which a read sees this version."""
    user: str | None
    label: str | None
    expired: bool
    """Whether a TTL index deleted the document because it had expired."""
    revision: str | None
    document: Document | None
    """The document after the change, or None if it was deleted."""
    previous: Document | None
    """The document as it was before the change, if the change deleted it or hid it from the user (`leave`)."""
    difference: list[dict[str, Any]]
    """For an `update` or a `replace`, the changed fields. Each has its `path` as a list of names, its `old` and its
    `new` value.

    `old` is omitted for an added field, and `new` for a removed field.
    """
    write: dict[str, Any]
    """The `id` and `time_ms` of the write that made this change, and whether that write was `atomic`."""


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
