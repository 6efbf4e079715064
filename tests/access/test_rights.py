"""Rights against a plain model: a token may do with a document what both its own grants and its user's allow."""

from __future__ import annotations

from itertools import combinations, product
from typing import Any

from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Everything, Permit, Rights

DOCUMENTS = [{"customer": customer, "state": state} for customer in ("bob", "eve") for state in ("open", "paid")]
GRANTS = [
    Grant("shop", "orders", {Verb.READ: None}),
    Grant("shop", "*", {Verb.READ: {"customer": "$user.name"}, Verb.WRITE: {"customer": "$user.name"}}),
    Grant("*", "ord*", {Verb.READ: {"state": "open"}, Verb.WRITE: None}),
    Grant("blog", "*", {Verb.READ: None, Verb.WRITE: {"state": "paid"}}),
]
CHOICES = [choice for count in range(3) for choice in combinations(GRANTS, count)]
PLACES = list(product([Verb.READ, Verb.WRITE], ["shop", "blog"], ["orders", "stock"]))


def is_granted(grants: tuple[Grant, ...], verb: Verb, database: str, collection: str, document: dict[str, str]) -> bool:
    def fits(name: str, pattern: str) -> bool:
        return name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern

    return any(
        all(document[field] == value.replace("$user.name", "bob") for field, value in (grant.verbs[verb] or {}).items())
        for grant in grants
        if verb in grant.verbs and fits(database, grant.database) and fits(collection, grant.collection)
    )


def is_permitted(permit: Permit, document: dict[str, Any]) -> bool:
    if permit is None or isinstance(permit, Everything):
        return permit is not None
    ((name, value),) = permit.items()
    if name in ("$and", "$or"):
        return (all if name == "$and" else any)(is_permitted(each, document) for each in value)
    return bool(document[name] == value)


def test_a_token_may_do_what_both_its_grants_and_those_of_its_user_allow() -> None:
    for of_user, of_token in product(CHOICES, repeat=2):
        user = Rights("bob", of_user)
        token = Rights("bob", of_token, within=user)
        for place, document in product(PLACES, DOCUMENTS):
            user_may = is_granted(of_user, *place, document)
            assert is_permitted(user.permit(*place), document) == user_may
            token_may = user_may and is_granted(of_token, *place, document)
            assert is_permitted(token.permit(*place), document) == token_may, (of_user, of_token, place, document)
            assert token.has_filters or not isinstance(token.permit(*place), dict)
