"""The roles with row filters that the manual and the examples print keep users apart, exactly as they are printed."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import orjson
import pytest

from raftdoc.cli.access.grants import parse_grant
from tests.auth.conftest import SendHttpRequest
from tests.auth.provider import Provider
from tests.docs.manual import code_blocks

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md")), *sorted(ROOT.glob("examples/*/README.md"))]
VALUES = {"$user.name": ("web:eve", "web:ada"), "$user.claims.teams": ("Design", "Legal")}
"""The value of each variable for Eve, and for Ada."""


def iter_printed_roles() -> Iterator[tuple[str, list[Any]]]:
    for page in PAGES:
        text = page.read_text()
        roles = [orjson.loads(block)["grants"] for block in code_blocks(text, "json") if block.startswith('{"grants"')]
        for command in re.findall(r"^\$ raftdoc role add .*", text, re.MULTILINE):
            roles.append([parse_grant(each.strip("'")) for each in re.findall(r"--grant ('.*?'|\S+)", command)])
        assert text.count('"verbs": {') == orjson.dumps(roles).count(b'"verbs":{'), f"{page} has other roles"
        yield from [(f"{page.name}-{number}", role) for number, role in enumerate(roles)]


FILTERED_GRANTS = {
    f"{name}-{grant['collection']}": (role, grant)
    for name, role in iter_printed_roles()
    for grant in role
    if isinstance(grant["verbs"], dict)
}


def find_variables(spec: Any, path: str = "") -> dict[str, str]:
    """Return the variable with which the filters in `spec` compare each path."""
    if isinstance(spec, str):
        return {path: spec} if spec.startswith("$user") else {}
    pairs = spec.items() if isinstance(spec, dict) else [("$", each) for each in spec]
    found = [find_variables(each, path if name.startswith("$") else name) for name, each in pairs]
    return {path: variable for each in found for path, variable in each.items()}


def iter_documents(grant: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the fields of documents that belong to Eve, to Ada, or to both in every possible way."""
    choices: dict[str, list[Any]] = {}
    for path, variable in find_variables(grant["verbs"]).items():
        eves, adas = VALUES[variable]
        choices[path] = [eves, adas, [eves, adas], [[eves], adas]]
        if path == "metadata.folder":
            choices["filename"] = [f"{eves}/a", f"{adas}/a", "a", [f"{eves}/a", f"{adas}/a"]]
    for values in product(*choices.values()):
        yield dict(zip(choices, values, strict=True))


@pytest.mark.parametrize("name", FILTERED_GRANTS)
async def test_a_printed_role_lets_nobody_write_among_the_documents_of_another(
    locked: SendHttpRequest, name: str
) -> None:
    (role, grant), provider = FILTERED_GRANTS[name], Provider()
    await locked("PUT", f"/v1/dbs/{grant['database']}", {}, by="ada")
    assert (await locked("PUT", "/v1/roles/printed", {"grants": role}, by="ada")).status == 201
    assert (await locked("PUT", "/v1/issuers/web", provider.fixed_settings("printed"), by="ada")).status == 201
    eve, ada = provider.token("eve", teams=["Design"]), provider.token("ada", teams=["Legal"])
    path, written = f"/v1/dbs/{grant['database']}/collections/{grant['collection']}", []
    assert (await locked("PUT", path, {}, by="ada")).status in (200, 201)
    documents = [*iter_documents(grant)]
    for number, fields in enumerate(documents):
        # Create the document, and also try to turn the first one, which is Eve's own, into it.
        for id in (number, 0):
            upsert = {"filter": {"_id": id}, "update": {"$set": fields}, "upsert": True}
            if (await locked("POST", f"{path}/update", upsert, by=eve)).status < 300:
                written.append(fields)
    assert written == ([documents[0]] * 2 if "write" in grant["verbs"] else [])
    assert (await locked("POST", f"{path}/count", {}, by=ada)).json()["count"] == 0
