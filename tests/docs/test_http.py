"""The reference of the HTTP API names every endpoint, query parameter and header that the server has."""

from __future__ import annotations

import re

from raftdoc.api.openapi import REQUEST_HEADERS, RESPONSE_HEADERS
from raftdoc.api.routes.table import OPERATIONS, QUERY_PARAMETERS

from .manual import list_pages, read_page, read_section

COLLECTION = "/v1/dbs/{db}/collections/{collection}"


def documented_endpoints() -> set[tuple[str, str]]:
    rows = [
        line.split("|")
        for line in read_section("docs/reference/http.md", "Endpoints").splitlines()
        if line[:3] == "| `"
    ]
    return {
        (method, re.sub("^C", COLLECTION, path))
        for row in rows
        for method in re.findall(r"`(\w+)`", row[1])
        for path in re.findall(r"`([^`]+)`", row[2])
    }


def test_the_documented_endpoints_match_the_real_ones() -> None:
    assert documented_endpoints() == {(operation.method, operation.path) for operation in OPERATIONS}


def test_every_header_and_parameter_is_documented() -> None:
    text = "".join(read_page(page) for page in list_pages() if re.match(r"docs/reference/(http|schemas)", page))
    names = (*QUERY_PARAMETERS, *REQUEST_HEADERS, *RESPONSE_HEADERS)
    assert [name for name in names if not re.search(f"`{name}[`:=]", text)] == []
