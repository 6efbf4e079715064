"""Compare `Rights` with a simple reference model.

A token may access a document only if both its own grants and its user's grants allow the access.
"""

from __future__ import annotations

import gc
from itertools import combinations, product
from typing import Any

import pytest

from raftdoc.access.caller import Caller, Identity, check_same_rights, has_same_rights
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import LOOKUPS_BEFORE_INDEXING, PERMIT_CACHE_SIZE, AllDocuments, Permit, Rights
from raftdoc.access.staging import StagingName, is_temporary_staging
from raftdoc.errors import AccessDenied

DOCUMENTS = [{"customer": customer, "state": state} for customer in ("bob", "eve") for state in ("open", "paid")]
GRANTS = [
    Grant("shop", "orders", {Verb.READ: None}),
    Grant("shop", "*", {Verb.READ: {"customer": "$user.name"}, Verb.WRITE: {"customer": "$user.name"}}),
    Grant("*", "ord*", {Verb.READ: {"state": "open"}, Verb.WRITE: None}),
    Grant("blog", "*", {Verb.READ: None, Verb.WRITE: {"state": "paid"}}),
]
MONITOR = Grant("", "", {Verb.MONITOR: None})
CHOICES = [choice for count in range(3) for choice in combinations(GRANTS, count)]
PLACES = list(product([Verb.READ, Verb.WRITE], ["shop", "blog"], ["orders", "stock"]))


def is_granted(grants: tuple[Grant, ...], verb: Verb, database: str, collection: str, document: dict[str, str]) -> bool:
    def matches(name: str, pattern: str) -> bool:
        return name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern

    return any(
        all(document[field] == value.replace("$user.name", "bob") for field, value in (grant.verbs[verb] or {}).items())
        for grant in grants
        if verb in grant.verbs and matches(database, grant.database) and matches(collection, grant.collection)
    )


def is_permitted(permit: Permit, document: dict[str, Any]) -> bool:
    if permit is None or isinstance(permit, AllDocuments):
        return permit is not None
    ((name, value),) = permit.items()
    if name in ("$and", "$or"):
        return (all if name == "$and" else any)(is_permitted(each, document) for each in value)
    return bool(document[name] == value)


def test_token_is_permitted_only_what_both_it_and_its_user_are_granted() -> None:
    for of_user, of_token in product(CHOICES, repeat=2):
        user = Rights("bob", of_user)
        token = Rights("bob", of_token, within=user)
        for place, document in product(PLACES, DOCUMENTS):
            user_may = is_granted(of_user, *place, document)
            assert is_permitted(user.get_permit(*place), document) == user_may
            token_may = user_may and is_granted(of_token, *place, document)
            assert is_permitted(token.get_permit(*place), document) == token_may, (of_user, of_token, place, document)
            assert token.has_filters or not isinstance(token.get_permit(*place), dict)


def test_namespace_is_visible_only_if_both_token_and_user_have_a_grant_on_it() -> None:
    seen_by = {
        ("shop", None): GRANTS[:3],
        ("shop", "stock"): GRANTS[1:2],
        ("blog", "orders"): GRANTS[2:],
        ("", None): [],
    }
    for of_user, of_token in product(CHOICES, repeat=2):
        token = Rights("bob", [*of_token, MONITOR], within=Rights("bob", [*of_user, MONITOR]))
        for place, grants in seen_by.items():
            if place[0] or GRANTS[2] not in of_token:
                assert token.can_see(*place) == all(any(each in grants for each in own) for own in (of_user, of_token))


def test_cluster_wide_right_applies_to_every_collection() -> None:
    rights = Rights("bob", [*GRANTS, MONITOR])
    for number in range(2 * LOOKUPS_BEFORE_INDEXING):
        assert rights.is_allowed(Verb.MONITOR, "shop", f"c{number}")
        assert not rights.is_allowed(Verb.ADMIN, "shop", f"c{number}")


def test_a_permit_does_not_depend_on_the_order_of_grants_or_on_repeated_ones() -> None:
    """The permit must be canonical, because change feed tokens contain its digest."""
    own, others = GRANTS[1], Grant("shop", "*", {Verb.READ: {"seller": {"$in": ["$user.name", 7]}}})
    both = {"$or": [{"customer": "bob"}, {"seller": {"$in": ["bob", 7]}}]}
    for grants in ([own, others], [others, own], [others, own, others]):
        assert Rights("bob", grants).get_permit(Verb.READ, "shop", "orders") == both
    assert Rights("bob", [own, own]).get_permit(Verb.READ, "shop", "orders") == {"customer": "bob"}


def test_has_filters_is_true_only_if_the_token_or_its_user_has_a_row_filter() -> None:
    for of_user, of_token in product(CHOICES, repeat=2):
        token = Rights("bob", of_token, within=Rights("bob", of_user))
        assert token.has_filters == any(grant != GRANTS[0] for grant in (*of_user, *of_token))


def test_callers_have_the_same_rights_only_if_name_and_grants_are_equal() -> None:
    def caller(name: str, grants: tuple[Grant, ...], of_user: tuple[Grant, ...] | None) -> Caller:
        within = None if of_user is None else Rights(name, of_user)
        return Caller(Identity(name, "token"), Rights(name, grants, within), 1)

    for one, other in product(product(["bob", "eve"], CHOICES[1:3], [None, *CHOICES[1:3]]), repeat=2):
        assert has_same_rights(caller(*one), caller(*other)) == (one == other)
    bob = caller("bob", (), None)
    for later, earlier in ((bob, bob), (None, bob), (None, None)):
        check_same_rights(later, earlier)
    with pytest.raises(AccessDenied):
        check_same_rights(bob, None)


@pytest.mark.parametrize(
    ("place", "lack"),
    [
        ((Verb.READ, "shop", "orders"), "read in shop.orders"),
        ((Verb.READ, "shop"), "read in shop"),
        ((Verb.READ,), "read"),
        ((Verb.ADMIN, "shop"), "admin of the cluster"),
    ],
)
def test_access_denied_error_names_the_caller_and_the_missing_right(place: tuple[Any, ...], lack: str) -> None:
    user = Rights("bob", [])
    for rights, who in ((user, "bob"), (Rights("bob", [], user), "this token of bob")):
        with pytest.raises(AccessDenied, match=f"^{who} needs the right {lack} for this"):
            rights.require(*place)


def test_permit_cache_is_bounded() -> None:
    """The cache needs a bound because the caller chooses the collection names that are looked up."""
    rights = Rights("bob", GRANTS[1:2])
    first = rights.get_permit(Verb.READ, "shop", "orders")
    for number in range(PERMIT_CACHE_SIZE):
        assert rights.get_permit(Verb.READ, "shop", "orders") is first
        rights.get_permit(Verb.READ, "shop", f"c{number}")
    assert rights.get_permit(Verb.READ, "shop", "orders") is not first


def test_visibility_cache_is_bounded_and_does_not_change_results() -> None:
    rights = Rights("bob", GRANTS[:1])
    for number in range(2 * PERMIT_CACHE_SIZE):
        assert not rights.can_see("shop", f"c{number}")
        assert max(len(each) for each in gc.get_referents(rights) if isinstance(each, dict)) <= PERMIT_CACHE_SIZE
    rights = Rights("bob", GRANTS[:1])
    for number in range(LOOKUPS_BEFORE_INDEXING):
        assert not rights.can_see(f"d{number}")
    assert rights.can_see("shop")
    assert rights.can_see("shop", StagingName("orders", 1, "0" * 8).format_name(1))


def test_token_permit_is_the_intersection_of_its_own_and_its_users_permits() -> None:
    for of_user, of_token, place in product(CHOICES, CHOICES, PLACES):
        permits = [Rights("bob", grants).get_permit(*place) for grants in (of_token, of_user)]
        filters = [each for each in permits if isinstance(each, dict)]
        expected = {"$and": filters} if len(filters) == 2 else next(iter(filters), AllDocuments())
        assert Rights("bob", of_token, Rights("bob", of_user)).get_permit(*place) == (
            None if None in permits else expected
        )


@pytest.mark.parametrize("database", ["shop", "blog", "wiki"])
def test_token_can_read_in_a_database_only_if_its_user_can(database: str) -> None:
    def can_read(grants: tuple[Grant, ...]) -> bool:
        return any(Verb.READ in grant.verbs and grant.database in ("*", database) for grant in grants)

    for own, users in product(CHOICES, repeat=2):
        assert Rights("bob", own).can_read_in(database) == can_read(own)
        token = Rights("bob", own, within=Rights("bob", users))
        assert token.can_read_in(database) == (can_read(own) and can_read(users))


def test_token_for_the_chunks_alone_does_not_escape_the_file_filter_of_its_user() -> None:
    chunks = Grant("shop", "fs.chunks", {Verb.READ: None})
    user = Rights("bob", [chunks, Grant("shop", "fs.files", {Verb.READ: {"owner": "$user.name"}})])
    whole = Grant("shop", "*", {Verb.READ: None})
    for grants in ([chunks], [whole]):
        assert Rights("bob", grants, within=user).follows_files(Verb.READ, "shop", "fs.chunks")
    assert not Rights("bob", [whole]).follows_files(Verb.READ, "shop", "fs.chunks")


def test_only_a_staging_name_with_an_epoch_is_temporary() -> None:
    """A saved result may be the only complete one, so it must never be discarded as temporary."""
    names = [StagingName("orders", 5, "0" * 8, epoch).format_name(7) for epoch in (0, 1)]
    assert [*map(is_temporary_staging, [*names, "orders"])] == [False, True, False]


def test_chunks_of_no_file_are_permitted_until_the_permitted_files_are_known() -> None:
    grants = [Grant("shop", "fs.files", {Verb.READ: {"owner": "bob"}}), Grant("shop", "fs.chunks", {Verb.READ: None})]
    permit = Rights("bob", grants).get_permit(Verb.READ, "shop", "fs.chunks")
    assert permit == {"$or": [{"files_id": {"$exists": False}}]}
