"""The list of hot documents shows a user only the names and ids that it may read."""

from __future__ import annotations

from .conftest import SendHttpRequest
from .test_usage import add_user

CONTENTION = "/v1/diagnostics/contention"


async def test_hot_documents_are_redacted_by_the_rights_of_the_viewer(locked: SendHttpRequest) -> None:
    assert (await locked("PUT", "/v1/dbs/crm", {}, by="ada")).status == 201
    await locked("PUT", "/v1/dbs/crm/collections/leads/docs/secret", {}, by="ada")
    body = {"checks": [{"collection": "leads", "id": "secret", "absent": True}]}
    assert (await locked("POST", "/v1/dbs/crm/txn", body, by="ada")).status == 409
    await add_user(locked, "bob", roles=["monitor"])
    await add_user(locked, "eve", roles=["read@crm"])
    counts = {"waits": 0, "conflicts": 1}
    shown = {"database": "crm", "collection": "leads", "document": "secret"}
    assert (await locked("GET", CONTENTION, by="ada")).json()["documents"] == [shown | counts]
    assert (await locked("GET", CONTENTION, by="bob")).json()["documents"] == [dict.fromkeys(shown) | counts]
    assert (await locked("GET", CONTENTION, by="eve")).status == 403
