"""Managing the users, roles and tokens of a real cluster with the blocking client."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from uuid import UUID

import pytest

from raftdoc.client import errors
from raftdoc.client.blocking import Client
from raftdoc.testing import LocalCluster
from tests.support.forked import ForkedCluster

pytestmark = pytest.mark.processes
PASSWORD = "correct hörse"


@pytest.fixture(scope="module")
def locked() -> Iterator[LocalCluster]:
    """A one-node cluster that requires authentication. Its administrator is ada."""
    with ForkedCluster(nodes=1) as cluster:
        with Client(cluster.urls) as client:
            assert client.whoami()["locked"] is False
            client.create_database("shop")
            assert client.create_user("ada", PASSWORD, roles=["root"]).created
        yield cluster


@pytest.fixture
def ada(locked: LocalCluster) -> Iterator[Client]:
    with Client(locked.urls, user="ada", password=PASSWORD) as client:
        yield client


@pytest.mark.extended
def test_locked_cluster_requires_valid_credentials(locked: LocalCluster, ada: Client) -> None:
    with Client(locked.urls) as nobody, pytest.raises(errors.LoginRequired, match="locked"):
        nobody.databases()
    with Client(locked.urls, user="ada", password="wrong") as thief, pytest.raises(errors.LoginRequired, match="wrong"):
        thief.databases()
    assert ada.whoami()["user"] == "ada"
    assert ada.list_database_names() == ["shop"]


def test_users_are_created_changed_and_dropped(locked: LocalCluster, ada: Client) -> None:
    change = ada.create_user("bob", PASSWORD, roles=["read@shop"])
    assert (change.created, change.pending) == (True, ())
    assert ada.user("bob")["roles"] == ["read@shop"]
    with Client(locked.urls, user="bob", password=PASSWORD) as bob:
        with pytest.raises(errors.AccessDenied, match="bob needs the right write in shop"):
            bob["shop"]["orders"].put("1", {})
        assert not ada.change_user("bob", roles=["write@shop"]).created
        assert bob["shop"]["orders"].put("1", {}).created
        assert ada.drop_user("bob") is not None
        with pytest.raises(errors.LoginRequired):
            bob["shop"]["orders"].get("1")
    assert ada.drop_user("bob") is None
    assert [user["name"] for user in ada.users()] == ["ada"]


def test_last_administrator_cannot_be_dropped(ada: Client) -> None:
    with pytest.raises(errors.Conflict, match="administrate"):
        ada.drop_user("ada")


def test_roles_are_created_and_dropped(ada: Client) -> None:
    grants = [{"database": "shop", "collection": "orders*", "verbs": ["read"]}]
    assert ada.create_role("clerk", grants).created
    assert ada.role("clerk")["grants"] == grants
    assert {"clerk", "root"} <= {role["name"] for role in ada.roles()}
    assert ada.drop_role("clerk") is not None
    assert ada.drop_role("clerk") is None


def test_token_works_until_dropped_and_is_hidden_from_repr(locked: LocalCluster, ada: Client) -> None:
    token = ada.create_token("ci", roles=["read@shop"], ttl_s=3600)
    assert token.token not in repr(token)
    with Client(locked.urls, token=token.token) as program:
        assert program.whoami()["expires_ms"] == token.expires_ms
        assert program.list_database_names() == ["shop"]
        with pytest.raises(errors.Conflict, match="ci"):
            ada.create_token("ci")
        assert [known["name"] for known in ada.tokens()] == ["ci"]
        assert ada.drop_token("ci") is not None
        with pytest.raises(errors.LoginRequired, match="expired"):
            program.databases()
    assert ada.drop_token("ci") is None
    forever = ada.create_token("forever", ttl_s=None)
    assert forever.expires_ms is None
    assert ada.drop_token("forever") is not None


def test_roles_given_as_string_instead_of_list_are_rejected(ada: Client) -> None:
    with pytest.raises(errors.InvalidUse, match="roles must be a list of names"):
        ada.create_user("bob", PASSWORD, roles="root")


@pytest.mark.parametrize("typed", [False, True])
def test_uuid_in_grant_filter_matches_uuid_in_document(locked: LocalCluster, typed: bool) -> None:
    tenant = UUID(int=7)
    grants = [{"database": "shop", "verbs": {"read": {"filter": {"tenant": tenant}}}}]
    with Client(locked.urls, user="ada", password=PASSWORD, typed=typed) as ada:
        ada["shop"]["bills"].put("1", {"tenant": tenant})
        ada.create_user("eve", PASSWORD, grants=grants)
        with Client(locked.urls, user="eve", password=PASSWORD) as eve:
            count = eve["shop"]["bills"].count_documents({})
        ada.drop_user("eve")
    assert count == 1


@pytest.mark.parametrize("typed", [False, True])
def test_uuid_in_collection_schema_matches_uuid_in_document(ada: Client, typed: bool) -> None:
    tenant = UUID(int=7)
    options = {"schema": {"properties": {"tenant": {"enum": [tenant]}}}}
    rents = ada["shop"].with_options(typed=typed).create_collection("rents", options)
    assert rents.put("1", {"tenant": tenant}).created
    rents.drop()


def test_typed_commit_returns_ids_with_their_original_type(ada: Client) -> None:
    id = UUID(int=7)
    (result,) = ada["shop"].with_options(typed=True).commit([{"collection": "leases", "insert": {"_id": id}}])
    assert result["_id"] == id


def test_create_fails_if_the_name_is_taken_unless_it_is_to_replace(ada: Client) -> None:
    for create, drop in (
        (partial(ada.create_user, "kim", roles=["read@shop"]), partial(ada.drop_user, "kim")),
        (partial(ada.create_role, "teller", []), partial(ada.drop_role, "teller")),
        (partial(ada.create_issuer, "anonymous", roles=["read@shop"]), partial(ada.drop_issuer, "anonymous")),
    ):
        assert create().created
        with pytest.raises(errors.PreconditionFailed, match="already"):
            create()
        assert not create(replace=True).created
        drop()
