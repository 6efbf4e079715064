"""Validates the tests' requests and responses against the server's own OpenAPI description."""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import parse_qsl, unquote

from jsonschema import Draft202012Validator
from referencing import Registry, Resource
from referencing.jsonschema import DRAFT202012

from .wire import WireResponse

STANDARD_HTTP_HEADERS = {
    "Accept-Encoding",
    "Connection",
    "Content-Encoding",
    "Content-Length",
    "Content-Type",
    "Date",
    "Transfer-Encoding",
    "Vary",
}

ANY = "*/*"


class Contract:
    def __init__(self, description: dict[str, Any]) -> None:
        self.description = description
        resource = Resource(contents=description, specification=DRAFT202012)
        self._registry = Registry().with_resource("urn:api", resource)
        self._paths = {path: path.split("/") for path in sorted(description["paths"], key=lambda path: path.count("{"))}
        self._validators: dict[int, Draft202012Validator] = {}
        """Cached validators, keyed by the `id()` of their schema object within the description."""

    def check(
        self, method: str, target: str, body: bytes | None, headers: dict[str, str], answer: WireResponse
    ) -> None:
        """Validate the response, and also the request if the response status is below 400."""
        path, operation, values = self._find_operation(method, target)
        if operation is None:
            assert method == "OPTIONS" or answer.code in ("path_not_found", "method_not_allowed", "invalid_request"), (
                answer
            )
            return
        if answer.status < 400:
            self._check_parameters(path, operation, values, target, headers)
            self._check_request_body(operation, body, headers)
        self._check_response(operation, method, answer)

    def _find_operation(self, method: str, target: str) -> tuple[str, dict[str, Any] | None, dict[str, str]]:
        """Return the path template that matches a request target, its operation, and the path parameters."""
        segments = [unquote(part) for part in target.partition("?")[0].split("/")]
        for path, expected in self._paths.items():
            if (values := _match_path(expected, segments)) is not None:
                return path, self.description["paths"][path].get(method.lower()), values
        return "", None, {}

    def _check_parameters(
        self, path: str, operation: dict[str, Any], values: dict[str, str], target: str, headers: dict[str, str]
    ) -> None:
        query = target.partition("?")[2]
        sent = {("query", name): value for name, value in parse_qsl(query, keep_blank_values=True)}
        sent |= {("header", name.lower()): value for name, value in headers.items()}
        sent |= {("path", name): value for name, value in values.items()}
        described = self.description["paths"][path]["parameters"] + operation["parameters"]
        known = {(p["in"], p["name"].lower() if p["in"] == "header" else p["name"]): p for p in described}
        for place, name in sent:
            if place != "header":
                assert (place, name) in known, f"{name} in the {place} of {path} is not described"
        for key, parameter in known.items():
            assert key in sent or not parameter.get("required"), f"{key} is required"
            if key in sent:
                self._validate(_coerce(parameter["schema"], sent[key]), parameter["schema"])

    def _check_request_body(self, operation: dict[str, Any], body: bytes | None, headers: dict[str, str]) -> None:
        described = operation.get("requestBody")
        if described is None:
            assert not body, "a body that is not described"
            return
        if not body:
            assert not described["required"]
            return
        if "application/octet-stream" in described["content"]:
            return
        media = headers["Content-Type"].partition(";")[0].strip().lower()
        self._check_body(described["content"][media], media, body)

    def _check_response(self, operation: dict[str, Any], method: str, answer: WireResponse) -> None:
        described = operation["responses"].get(str(answer.status))
        assert described is not None, f"{answer.status} of {operation['operationId']} is not described"
        described = self._resolve(described)
        for name, value in answer.headers:
            if name not in STANDARD_HTTP_HEADERS:
                assert name in described["headers"], f"{name} of {answer.status} is not described"
                schema = self._resolve(described["headers"][name])["schema"]
                self._validate(_coerce(schema, value), schema)
        content = described.get("content", {})
        if method == "HEAD" or not content:
            assert answer.body == b"", answer
            return
        if ANY in content:
            return
        media = answer["Content-Type"].partition(";")[0]
        assert media in content, f"{media} of {answer.status} is not described"
        self._check_body(content[media], media, answer.body)

    def _check_body(self, described: dict[str, Any], media: str, body: bytes) -> None:
        if media == "application/x-ndjson":
            for line in body.splitlines():
                if line.strip():
                    self._validate(json.loads(line), described["x-line"])
        elif media == "application/vnd.apache.arrow.stream":
            assert body.endswith(b"\xff\xff\xff\xff\0\0\0\0"), "the stream has no end"
        else:
            self._validate(json.loads(body) if media.endswith("json") else body.decode(), described["schema"])

    def _resolve(self, value: dict[str, Any]) -> dict[str, Any]:
        found: Any = self.description
        if "$ref" in value:
            for step in value["$ref"].removeprefix("#/").split("/"):
                found = found[step]
            resolved: dict[str, Any] = found  # not a copy: validators are cached by object identity
            return resolved
        return value

    def _validate(self, value: Any, schema: dict[str, Any]) -> None:
        validator = self._validators.get(id(schema))
        if validator is None:
            absolute = json.loads(json.dumps(schema).replace('"#/', '"urn:api#/'))
            validator = self._validators[id(schema)] = Draft202012Validator(absolute, registry=self._registry)
        validator.validate(value)


def _match_path(expected: list[str], segments: list[str]) -> dict[str, str] | None:
    """Return the path parameters by name, or None if the segments do not match the path template."""
    if expected == segments:
        return {}
    if expected[-1] == "{file}" and len(segments) > len(expected):
        # The `{file}` parameter matches the rest of the path, including slashes.
        segments = [*segments[: len(expected) - 1], "/".join(segments[len(expected) - 1 :])]
    if len(expected) != len(segments) or "" in segments[1:]:
        return None
    pairs = list(zip(expected, segments, strict=True))
    if any(name != segment for name, segment in pairs if not name.startswith("{")):
        return None
    return {name.strip("{}"): segment for name, segment in pairs if name.startswith("{")}


def _coerce(schema: dict[str, Any], text: str) -> Any:
    """Convert a parameter's string value to the type that its schema declares."""
    return int(text) if schema.get("type") == "integer" else text
