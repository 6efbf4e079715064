"""Wherever a request fails, `not_applied` means that nothing changed, and `applied` means that all of it is done."""

from __future__ import annotations

import pytest

from raftdoc.api.operation import AccessKind
from raftdoc.api.routes.table import OPERATIONS
from raftdoc.levels import CLUSTER_VERSION_MAX
from tests.auth.provider import Provider
from tests.database.broken_requests import (
    IMPLIED,
    ORDERS,
    PASSWORD,
    SHOP,
    Case,
    HttpCall,
    Layout,
    find_wrong_outcomes,
    run_trial,
)
from tests.support.long import long_case

NEW = f"{SHOP}/collections/new"
INCREASE = {"filter": {}, "update": {"$inc": {"n": 1}}}
DOCUMENTS = [{"_id": id} for id in "uvwxyz"]
INSERTS = [{"insert": document} for document in DOCUMENTS]
WRITES = [{"collection": "orders", **insert} for insert in INSERTS]
JOINING = {"id": "n9", "store_id": "s9", "cluster_id": "test", "http": "http://n9", "peer": "n9:1", "host": "n9"}
ADA = HttpCall("PUT", "/v1/users/ada", {"password": PASSWORD, "roles": ["root"]})
BOB = HttpCall("PUT", "/v1/users/bob", {"password": PASSWORD, "roles": ["monitor"]})
PROVIDER = HttpCall("PUT", "/v1/issuers/web", Provider().fixed_settings("read@public"))
BAN = HttpCall("PUT", "/v1/issuers/web/bans/eve")
ISSUER = HttpCall("PUT", "/v1/issuers/anonymous", {"roles": ["read@public"]})
ROLE = HttpCall("PUT", "/v1/roles/clerk", {"grants": []})
TOKEN = HttpCall("PUT", "/v1/tokens/web", {"user": "ada"})
INDEX = HttpCall("POST", f"{ORDERS}/indexes", {"name": "by_n", "fields": {"n": 1}})
DISTINCT = INDEX._replace(body={"name": "by_id", "fields": {"n": 1, "_id": 1}})
FILE = HttpCall("PUT", f"{SHOP}/files/note", b"text", "text/plain")
BACKUP = HttpCall("PUT", f"{SHOP}/backup", {"to": "/backups/shop"})
OLD = HttpCall("PUT", f"{NEW}/docs/old", {})
COPY = HttpCall("PUT", "/v1/dbs/copy", {"parts": 2})
RESTORE = HttpCall("PUT", "/v1/dbs/copy/restore", {"above": "4096", "note": {"of": "shop", "attempt": "1" * 16}})

OF_DATA = {
    "set_database": Case(HttpCall("PATCH", SHOP, {"changes": {"keep": "7d"}})),
    "delete_database": Case(HttpCall("DELETE", SHOP)),
    "rename_database": Case(HttpCall("POST", f"{SHOP}/rename", {"to": "store"})),
    "create_collection": Case(HttpCall("PUT", NEW, {})),
    "set_collection": Case(HttpCall("PATCH", ORDERS, {"schema": {"type": "object"}})),
    "delete_collection": Case(HttpCall("DELETE", ORDERS)),
    "create_documents": Case(HttpCall("POST", f"{ORDERS}/docs", DOCUMENTS)),
    "create_documents atomic": Case(HttpCall("POST", f"{ORDERS}/docs?atomic=true", DOCUMENTS)),
    "aggregate_documents out": Case(HttpCall("POST", f"{ORDERS}/aggregate", {"pipeline": [{"$out": "new"}]}), (OLD,)),
    "aggregate_documents merge": Case(
        HttpCall("POST", f"{ORDERS}/aggregate", {"pipeline": [{"$merge": "new"}]}), (OLD,)
    ),
    "put_document": Case(HttpCall("PUT", f"{ORDERS}/docs/a", {})),
    "put_document first": Case(HttpCall("PUT", f"{IMPLIED}/docs/a", {})),
    "delete_document": Case(HttpCall("DELETE", f"{ORDERS}/docs/a")),
    "patch_document": Case(HttpCall("PATCH", f"{ORDERS}/docs/a", {"n": 2}, "application/merge-patch+json")),
    "update_documents one": Case(HttpCall("POST", f"{ORDERS}/update", INCREASE)),
    "update_documents many": Case(HttpCall("POST", f"{ORDERS}/update", INCREASE | {"multi": True})),
    "delete_documents": Case(HttpCall("POST", f"{ORDERS}/delete", {"filter": {}, "multi": True})),
    "find_and_modify": Case(HttpCall("POST", f"{ORDERS}/find-and-modify", INCREASE)),
    "write_bulk": Case(HttpCall("POST", f"{ORDERS}/bulk", INSERTS)),
    "write_bulk unordered": Case(HttpCall("POST", f"{ORDERS}/bulk?ordered=false", INSERTS)),
    "do_batch": Case(HttpCall("POST", f"{SHOP}/batch", WRITES)),
    "commit_transaction": Case(HttpCall("POST", f"{SHOP}/txn", {"writes": WRITES})),
    "create_index": Case(INDEX),
    "create_indexes": Case(HttpCall("POST", f"{ORDERS}/create-indexes", {"indexes": [{"fields": {"n": 1}}]})),
    "change_index": Case(HttpCall("PATCH", f"{ORDERS}/indexes/by_n", {"hidden": True}), (INDEX,)),
    "change_index unique": Case(HttpCall("PATCH", f"{ORDERS}/indexes/by_id", {"unique": True}), (DISTINCT,)),
    "delete_index": Case(HttpCall("DELETE", f"{ORDERS}/indexes/by_n"), (INDEX,)),
    "put_file": Case(FILE),
    "put_file again": Case(FILE._replace(body=b"other text"), (FILE,)),
    "delete_file": Case(HttpCall("DELETE", FILE.path), (FILE,)),
    "put_backup": Case(BACKUP),
    "delete_backup": Case(HttpCall("DELETE", BACKUP.path), (BACKUP,)),
}
"""Cases by operation id. These run both with and without shards."""
CASES = OF_DATA | {
    "set_database placement": Case(HttpCall("PATCH", SHOP, {"placement": {"replicas": 1}})),
    "set_database quota": Case(HttpCall("PATCH", SHOP, {"quota": {"bytes": 1 << 30}})),
    "set_default_placement": Case(HttpCall("PATCH", "/v1/cluster/placement", {"replicas": 1})),
    "create_database": Case(COPY._replace(body={})),
    "create_database parts": Case(COPY),
    "note_restore": Case(RESTORE, (COPY._replace(body={}),)),
    "note_restore parts": Case(RESTORE, (COPY,)),
    "cap_collection": Case(HttpCall("POST", f"{ORDERS}/cap", {"cap_bytes": 1000, "to": "new"})),
    "rename_collection": Case(HttpCall("POST", f"{ORDERS}/rename", {"to": "new"})),
    "update_documents atomic": Case(HttpCall("POST", f"{ORDERS}/update?atomic=true", INCREASE | {"multi": True})),
    "add_member": Case(HttpCall("POST", "/v1/cluster/members", JOINING | {"level_max": CLUSTER_VERSION_MAX})),
    "remove_member": Case(HttpCall("DELETE", "/v1/cluster/members/n3"), nodes_min=3),
    "drain_member": Case(HttpCall("POST", "/v1/cluster/drain", {"node": "n3"}), nodes_min=3),
    "transfer_leader": Case(
        HttpCall("POST", "/v1/cluster/transfer-leader", {"group": 1}), nodes_min=2, shows_leader=True
    ),
    "put_user": Case(ADA),
    "patch_user": Case(HttpCall("PATCH", BOB.path, {"roles": []}), (ADA, BOB)),
    "delete_user": Case(HttpCall("DELETE", BOB.path), (ADA, BOB)),
    "put_issuer": Case(ISSUER, (ADA,)),
    "ban_user": Case(BAN, (ADA, PROVIDER)),
    "unban_user": Case(HttpCall("DELETE", BAN.path), (ADA, PROVIDER, BAN)),
    "delete_issuer": Case(HttpCall("DELETE", ISSUER.path), (ADA, ISSUER)),
    "put_role": Case(ROLE, (ADA,)),
    "delete_role": Case(HttpCall("DELETE", ROLE.path), (ADA, ROLE)),
    "create_token": Case(TOKEN, (ADA,)),
    "delete_token": Case(HttpCall("DELETE", TOKEN.path), (ADA, TOKEN)),
}
NOT_SWEPT = {"cancel_request", "set_slow", "rebalance", "finish_upgrade", "set_order", "cancel_split", "import_file"}
NOT_SWEPT |= {"write_sequence"}
"""Operations without a case. The first two change only in-memory state. The others write once, as their last step.

That step of an import is "write_bulk unordered". Its child process cannot run in virtual time.
A sequence only passes on the responses of the operations above.
"""
ALWAYS = {"note_restore", "add_member", "transfer_leader"}
"""The other cases run with `--long`."""


def test_every_operation_that_changes_something_has_a_case() -> None:
    changing = {
        operation.id for operation in OPERATIONS if operation.access in (AccessKind.WRITE, AccessKind.MEMBERSHIP)
    }
    assert changing - {name.split()[0] for name in CASES} == NOT_SWEPT


@pytest.mark.extended
@pytest.mark.parametrize("name", [name if name in ALWAYS else long_case(name) for name in CASES])
def test_request_failing_at_any_step_reports_its_true_outcome(name: str) -> None:
    assert list(find_wrong_outcomes(CASES[name], Layout(), "lost", "unavailable")) == []


@pytest.mark.long
@pytest.mark.parametrize("name", OF_DATA)
def test_request_failing_between_shards_reports_its_true_outcome(name: str) -> None:
    takes_key = name not in ("do_batch", "put_backup", "delete_backup")
    assert list(find_wrong_outcomes(CASES[name], Layout(parts=2, has_key=takes_key), "late")) == []


@pytest.mark.parametrize("parts", [1, 2])
def test_non_empty_database_stays_usable_after_rejecting_a_restore(parts: int) -> None:
    answer, state, _ = run_trial(Case(RESTORE._replace(path=f"{SHOP}/restore")), Layout(parts=parts))
    assert (answer.status, answer.json()["outcome"]) == (409, "not_applied")
    assert f"{ORDERS}/docs/a" in state


def test_restore_has_an_unknown_outcome_if_its_groups_were_not_notified() -> None:
    case = CASES["note_restore"]
    trials = [run_trial(case, Layout(), "late", step + 1) for step in range(run_trial(case, Layout()).step_count)]
    assert {answer.json()["outcome"] for answer, state, _ in trials if state[COPY.path] == "unfinished"} == {"unknown"}


def test_internal_error_after_a_membership_change_reports_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.api.routes.members._build_change_response", None)
    answer, state, _ = run_trial(CASES["add_member"], Layout())
    assert "n9" in state["nodes"]
    assert (answer.status, answer.json()["outcome"]) == (500, "unknown")


def test_cancel_request_without_a_response_has_an_unknown_outcome() -> None:
    answer = run_trial(Case(HttpCall("DELETE", "/v1/diagnostics/requests/n2-1")), Layout(nodes=2), "late", 1).answer
    assert (answer.status, answer.json()["outcome"]) == (503, "unknown")
