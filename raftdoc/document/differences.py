"""The fields in which two versions of a document differ."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from raftdoc.document.json_writer import encode_json
from raftdoc.document.path import is_object


def compare_fields(old: dict[str, Any], new: dict[str, Any], path: Sequence[str] = ()) -> Iterator[dict[str, Any]]:
    """Yield a dict for each field that differs, with the keys `path`, `old` and `new`.

    `old` or `new` is omitted if that version lacks the field. Arrays are compared as a whole, and the order of fields
    is ignored.
    """
    for name in {**old, **new}:
        values = {side: document[name] for side, document in (("old", old), ("new", new)) if name in document}
        if is_object(values.get("old")) and is_object(values.get("new")):
            yield from compare_fields(old[name], new[name], [*path, name])
        # Compare the encodings, because 1 == 1.0 == True in Python.
        elif len(values) == 1 or encode_json(old[name]) != encode_json(new[name]):
            yield {"path": [*path, name], **values}
