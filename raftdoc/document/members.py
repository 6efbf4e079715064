"""Decodes only one end of documents, if that has the members which the caller needs.

The documents of a collection mostly have their members in one order, so the first document shows where to cut all. The
guess is then proved for each. In normal bytes, `,"name":` always begins a member, at some depth. The text on either
side of it becomes a valid object by one more brace only if that member belongs to the document itself.
"""

from __future__ import annotations

import re
from collections.abc import Set
from typing import Any, Final

import orjson

from raftdoc.document.member_search import decode_named
from raftdoc.document.pieces import AT_ONCE_BYTES_MAX

SHARE_MAX: Final = 0.6
"""A share of the bytes of a document. Cutting off less saves no time."""
_PLAIN_NAME = re.compile(r"\w+", re.ASCII)
"""JSON has such a name as it is, and its first character cannot follow the end of a string."""


def decode_members(documents: list[bytes], names: Set[str]) -> list[dict[str, Any]]:
    """Return documents (normal JSON) as objects. They may lack members, but none with one of these names."""
    if max(map(len, documents), default=0) > AT_ONCE_BYTES_MAX:
        return [decode_named(document, names) for document in documents]
    try:
        ends = _decode_ends(documents, names) if documents else None
    except orjson.JSONDecodeError:
        # An inner object has a member with the name at which the documents were cut.
        ends = None
    if ends is None:
        return [*map(orjson.loads, documents)]
    for at in {at for name in names for at, end in enumerate(ends) if name not in end}:
        ends[at] = orjson.loads(documents[at])
    return ends


def _decode_ends(documents: list[bytes], names: Set[str]) -> list[dict[str, Any]] | None:
    """Return the shorter end of each document that has the names in the first one. None: both ends are long."""
    first = documents[0]
    order = [*orjson.loads(first)]
    positions = [position for position, name in enumerate(order) if name in names]
    if not positions or len(positions) < len(names):
        return None
    stop = _beginning(order[positions[-1] + 1]) if positions[-1] + 1 < len(order) else None
    start = _beginning(order[positions[0]]) if positions[0] else None
    head_bytes = len(first) if stop is None else first.find(stop)
    tail_bytes = len(first) if start is None else len(first) - first.rfind(start)
    if min(head_bytes, tail_bytes) > SHARE_MAX * len(first):
        return None
    # A document without the member is decoded as a whole.
    if stop is not None and head_bytes <= tail_bytes:
        return [orjson.loads(document[: document.find(stop)] + b"}") for document in documents]
    assert start is not None, (head_bytes, tail_bytes)
    return [orjson.loads(b"{" + document[max(0, document.rfind(start)) + 1 :]) for document in documents]


def _beginning(name: str) -> bytes | None:
    """Return the text with which a member begins, behind another one. None: other text may look the same."""
    return b',"%b":' % name.encode() if _PLAIN_NAME.fullmatch(name) else None
