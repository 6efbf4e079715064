"""The OpenAPI description is valid and complete, and the server serves it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
from openapi_core import OpenAPI

from raftdoc.api.openapi import REQUEST_HEADERS, RESPONSE_HEADERS, SCHEMAS, describe_api
from raftdoc.api.operation import BodyKind
from raftdoc.api.protocol.origin_checks import ALLOWED_HEADERS, EXPOSED_HEADERS
from raftdoc.api.routes.table import OPERATIONS, QUERY_PARAMETERS

from .conftest import Api


@pytest.mark.extended
def test_the_description_is_valid_openapi_3_1() -> None:
    """`from_dict` validates the description, which takes seconds."""
    assert OpenAPI.from_dict(describe_api()).spec["openapi"] == "3.1.0"


async def test_server_serves_its_openapi_description(api: Api) -> None:
    assert (await api("GET", "/openapi.json")).json() == describe_api()


def test_every_operation_is_described_once() -> None:
    described = [
        operation["operationId"]
        for path in describe_api()["paths"].values()
        for method, operation in path.items()
        if method != "parameters"
    ]
    expected = [o.id for o in OPERATIONS] + [f"{o.id}_head" for o in OPERATIONS if o.method == "GET"]
    assert sorted(described) == sorted(expected)


def test_cors_allows_and_exposes_the_documented_headers() -> None:
    """Browsers block all other headers. The exceptions are meant for the browser, proxies or CLI commands."""
    allowed, shown = (set(names.split(", ")) for names in (ALLOWED_HEADERS, EXPOSED_HEADERS))
    assert REQUEST_HEADERS.keys() - allowed == {"Raftdoc-Page", "Raftdoc-Restore"}
    assert RESPONSE_HEADERS.keys() - shown == {
        *("Accept-Patch", "Allow", "Cache-Control", "Content-Security-Policy", "Last-Modified", "Referrer-Policy"),
        *("Set-Cookie", "X-Accel-Buffering", "X-Content-Type-Options"),
    }


def test_every_schema_and_parameter_is_used_and_every_reference_resolves() -> None:
    description = describe_api()
    used = set(re.findall(r"#/components/schemas/(\w+)", str(description)))
    assert used == set(SCHEMAS)
    assert set(QUERY_PARAMETERS) == {"pretty"} | {name for o in OPERATIONS for name in o.query}
    headers = set(re.findall(r"#/components/headers/([\w-]+)", str(description)))
    assert headers == set(description["components"]["headers"])


def test_every_response_documents_the_node_and_request_id_headers() -> None:
    description = describe_api()
    responses: list[dict[str, Any]] = list(description["components"]["responses"].values())
    for path in description["paths"].values():
        for method, operation in path.items():
            if method != "parameters":
                responses += [answer for answer in operation["responses"].values() if "$ref" not in answer]
    assert all({"Raftdoc-Node", "X-Request-Id"} <= set(answer["headers"]) for answer in responses)


def test_every_operation_with_a_body_describes_it() -> None:
    paths = describe_api()["paths"]
    for operation in OPERATIONS:
        described = paths[operation.path][operation.method.lower()]
        assert ("requestBody" in described) == (operation.body is not BodyKind.NONE)
        assert ("413" in described["responses"]) == (operation.body is not BodyKind.NONE)


def _walk_objects(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
    if isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _walk_objects(inner)


def test_schemas_avoid_constructs_that_client_generators_mishandle() -> None:
    for schema in _walk_objects(describe_api()):
        assert "const" not in schema
        types = schema.get("type")
        types = [types] if isinstance(types, str) else types if isinstance(types, list) else []
        assert len(set(types) - {"null"}) <= 1, schema
        assert "array" not in types or "items" in schema, schema
        assert "object" not in types or "additionalProperties" in schema, schema
        assert not any("default" in member for member in schema.get("properties", {}).values()), schema


def test_a_document_takes_any_id_without_a_separate_alternative_for_null() -> None:
    """With such an alternative, openapi-generator gives every new document the id null."""
    types = [each["type"] for each in SCHEMAS["Document"]["properties"]["_id"]["anyOf"]]
    assert "null" not in types
    names = [name for each in types for name in ([each] if isinstance(each, str) else each)]
    assert sorted(names) == sorted(SCHEMAS["Id"]["type"])
