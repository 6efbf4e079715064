"""A page that is filled in batches has the same documents, end and counts as one that is filled row by row."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES
from raftdoc.query.context import EvaluationContext
from raftdoc.query.reads import find
from raftdoc.query.reads.prepared import READ_KINDS
from raftdoc.query.reads.requests import resume_query_after
from tests.conformance.database import InProcessDatabase

FILTERS = [
    {},
    {"_id": {"$gt": 7, "$lte": 66}},
    {"_id": {"$in": [*range(-5, 120, 2)]}},
    {"$or": [{"_id": {"$lt": 20}}, {"_id": {"$gt": 45}}]},
    {"odd": True},
    {"rank": {"$gt": 3}},
    {"rank": {"$in": [1, 5, 6]}},
]


def read_pages(database: InProcessDatabase, body: dict[str, Any], bytes_max: int) -> list[Any]:
    query, pages = replace(READ_KINDS["find"][0](body).query, bytes_max=bytes_max), []
    while True:
        page = database.read("find", query, body, "c", EvaluationContext())
        pages.append((page.documents, page.stats))
        if page.after is None:
            return [each for each in pages if each[0]]
        query = resume_query_after(query, page.after)


@pytest.mark.parametrize("filter_", FILTERS)
def test_filling_pages_in_batches_changes_no_page(monkeypatch: pytest.MonkeyPatch, filter_: Any) -> None:
    documents = [
        {"_id": number, "odd": number % 2 == 1, "rank": number % 9, "text": "x" * number, "in": [{"a": 1, "b": 2}]}
        for number in range(80)
    ]
    documents[51]["text"] = "x" * WIDE_DOCUMENT_BYTES
    database = InProcessDatabase()
    database.insert("c", documents)
    database.add_index("c", {"fields": {"rank": 1}})
    projections = ({}, {"projection": {"odd": 1, "in.b": 1}}, {"projection": {"_id": 0, "in.a": 0}, "skip": 3})
    for projection, direction, limit, bytes_max in product(projections, (1, -1), (2, 17, 100), (900, 10**6)):
        body = {"filter": filter_, "sort": {"_id": direction}, "limit": limit, **projection}
        with monkeypatch.context() as patch:
            patch.setattr(find.PageBuilder, "capacity", 0)
            expected = read_pages(database, body, bytes_max)
        assert read_pages(database, body, bytes_max) == expected, (body, bytes_max)
