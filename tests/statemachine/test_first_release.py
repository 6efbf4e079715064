"""At cluster version 1, replicas of this release and of release 0.1.0 stay byte-identical for any update.

The outcomes of requests with an idempotency key are part of the state, so their error messages must match too.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest

from raftdoc.document import encode_json, id_key
from raftdoc.errors import InvalidRequest
from raftdoc.levels import CLUSTER_VERSION_MIN
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.updates.shapes import OPERATORS
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_changes import ParsedChange
from raftdoc.statemachine.documents.update_steps import ChangeKind
from raftdoc.statemachine.outcome import Idempotency
from tests.statemachine.old_entries import encode_batch_at
from tests.support.releases import ROOT, release_or_skip

from .played import replay_with_release

DATE = {"$date": "2020-01-01T00:00:00.000Z"}
DOCUMENT = {"_id": 1, "text": "x", "list": [1, 2, {"q": 1}], "large": (1 << 63) - 1, "o": {"p": {"q": 1}}, "date": DATE}
INDEXES = [{"name": "i", "fields": {"list": 1, "o.p": 1}}, {"name": "u", "fields": {"text": 1}, "unique": True}]
PATHS = ["text", "text.a", "large", "list", "list.9", "list.$[]", "o.p.q", "_id", "date.a", "none.x"]
ARGUMENTS: list[Any] = [1, 1.5, "o.x", True, [1], {"q": 1}, {"and": 1}, {"$each": [1, 2], "$slice": -1, "$sort": 1}]
VALUES: list[Any] = [
    {"$ref": "#/a"},
    {"$timestamp": {"t": 1, "i": 1}},
    {"$numberLong": "5"},
    {"$numberDecimal": "NaN"},
    {"$code": "f()"},
    {"$minKey": None},
    {"$other": 1},
    {"$date": "bad"},
    {"a": {**DATE, "x": 1}},
    {"": {"a.b": [None]}},
    "x" * 900,
]
LATER_VALUES: list[Any] = [{"$numberLong": "1"}, {"$maxKey": 1}, {"$timestamp": 5}]
"""Extended types that earlier releases compared as plain objects."""


def changes() -> Iterator[tuple[ChangeKind, Any]]:
    for operator, path, argument in product(sorted(OPERATORS), PATHS, ARGUMENTS):
        yield ChangeKind.UPDATE, {operator: {path: argument}}
    for verb, path in product(("add", "replace", "test", "remove"), PATHS):
        yield ChangeKind.JSON_PATCH, [{"op": verb, "path": "/" + path.replace(".", "/"), "value": 7}]
    for value in VALUES:
        yield ChangeKind.UPDATE, {"$set": {"o.p": value}}
        yield ChangeKind.JSON_PATCH, [{"op": "add", "path": "/list/-", "value": value}]
        yield ChangeKind.MERGE_PATCH, {"o": {"p": value}}
    for value in LATER_VALUES:
        yield ChangeKind.UPDATE, {"$max": {"large": value}}
        yield ChangeKind.UPDATE, {"$pullAll": {"list": [value]}}
        yield ChangeKind.UPDATE, {"$pull": {"list": {"$lte": value}}}
        yield ChangeKind.JSON_PATCH, [{"op": "test", "path": "/list/0", "value": value}]


def build_change_entries(level: int) -> tuple[bytes, list[tuple[str, bytes]]]:
    """Return a setup entry for this cluster version, and a description and an entry for each kind of change."""
    indexes = [commands.create_index("c", parse_index_definition(index)) for index in INDEXES]
    setup = encode_batch_at([*indexes, commands.put("c", 2, encode_json({"_id": 2, "text": "z"}))], level)
    put = commands.put("c", 1, encode_json(DOCUMENT))
    step = update_steps.update_step(id_key(1))
    asked = []
    for number, (kind, body) in enumerate(changes()):
        change = update_steps.encode_change(kind, body)
        try:
            ParsedChange(change, bytes_max=1_000, now_ms=0, level=level)
        except InvalidRequest:
            continue  # A node would reject this change before proposing it.
        key = Idempotency(f"k{number}", b"f" * 16, 1_000_000)
        modify = commands.modify("c", step, [change], bytes_max=1_000, idempotency=key)
        asked.append((f"{kind.name} {body}", encode_batch_at([put, modify], level)))
    return setup, asked


@pytest.mark.extended
def test_replicas_of_the_first_and_the_current_release_do_not_diverge() -> None:
    first_release = release_or_skip("0.1.0")
    setup, asked = build_change_entries(CLUSTER_VERSION_MIN)
    whats, payloads = zip(("the indexes", setup), *asked, strict=True)
    history = list(enumerate(payloads, start=1_001))
    before, after = (
        replay_with_release(first_release, [history], answers=False),
        replay_with_release(ROOT, [history], answers=False),
    )
    for what, then, now in zip(whats, before, after, strict=True):
        assert then == now, what
