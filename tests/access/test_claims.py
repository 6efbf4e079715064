"""Claims in row filters, compared with a model in three-valued logic."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.access.claims import NO_DOCUMENTS, bind_claims, look_up_claim
from raftdoc.access.grants import Grant, Verb, check_variables, list_claim_variables
from raftdoc.access.rights import Rights
from raftdoc.auth.accounts import check_filters
from raftdoc.errors import InvalidRequest
from raftdoc.query.filters.filter import parse_filter

Truth = bool | None
"""None is unknown."""

SCALARS = st.sampled_from([0, 1, True, "a", "$user.name", "$user.claims.y"])
HOSTILE = st.sampled_from(
    [None, {"$ne": None}, {"$regularExpression": {"pattern": "", "options": ""}}, {"$minKey": 1}, [[1]], 1e30]
)
CLAIMS = st.dictionaries(st.sampled_from("xy"), SCALARS | HOSTILE | st.lists(SCALARS | HOSTILE, max_size=2))
FIELD_VALUES = SCALARS | st.none() | st.lists(SCALARS | st.fixed_dictionaries({"f": SCALARS}), max_size=2)
DOCUMENTS = st.dictionaries(st.sampled_from("fg"), FIELD_VALUES)

VARIABLES = st.sampled_from(["$user.claims.x", "$user.claims.y"])
OPERANDS = VARIABLES | st.sampled_from([0, 1, "a", None])


def objects_of(*entries: st.SearchStrategy[tuple[str, Any]]) -> st.SearchStrategy[dict[str, Any]]:
    return st.lists(st.one_of(entries), min_size=1, max_size=2).map(dict)


COMPARISONS = st.tuples(st.sampled_from(["$eq", "$ne", "$gt", "$lte"]), OPERANDS)
LISTS = st.tuples(st.sampled_from(["$in", "$nin", "$all"]), VARIABLES | st.lists(OPERANDS, max_size=2))
OPERATORS = st.recursive(
    objects_of(COMPARISONS, LISTS),
    lambda inner: objects_of(st.tuples(st.just("$not"), inner), COMPARISONS),
    max_leaves=3,
)
ELEMENT_MATCHES = st.fixed_dictionaries({"$elemMatch": st.fixed_dictionaries({"f": OPERATORS})})
FIELDS = st.tuples(st.sampled_from("fg"), OPERANDS | OPERATORS | ELEMENT_MATCHES)
FILTERS = st.recursive(
    objects_of(FIELDS),
    lambda inner: objects_of(
        st.tuples(st.sampled_from(["$and", "$or", "$nor"]), st.lists(inner, min_size=1, max_size=2)), FIELDS
    ),
    max_leaves=4,
)


def all_of(truths: Iterable[Truth]) -> Truth:
    found = set(truths)
    return False if False in found else None if None in found else True


def any_of(truths: Iterable[Truth]) -> Truth:
    return negate(all_of(map(negate, truths)))


def negate(truth: Truth) -> Truth:
    return None if truth is None else not truth


def is_scalar(value: Any) -> bool:
    return isinstance(value, str | int)


def evaluate(filter: dict[str, Any], document: dict[str, Any], claims: dict[str, Any]) -> Truth:
    def evaluate_entry(name: str, operand: Any) -> Truth:
        if not name.startswith("$"):
            return evaluate_field(name, operand if isinstance(operand, dict) else {"$eq": operand})
        branches = [evaluate(branch, document, claims) for branch in operand]
        return all_of(branches) if name == "$and" else any_of(branches) if name == "$or" else negate(any_of(branches))

    def evaluate_field(field: str, operators: dict[str, Any]) -> Truth:
        return all_of(evaluate_operator(field, *each) for each in operators.items())

    def evaluate_operator(field: str, name: str, operand: Any) -> Truth:
        if name == "$not":
            return negate(evaluate_field(field, operand))
        if name == "$elemMatch":
            array = document.get(field)
            elements = [each for each in array if isinstance(each, dict)] if isinstance(array, list) else []
            return any_of(evaluate(operand, element, claims) for element in elements)
        if isinstance(operand, list):
            truths = [evaluate_operator(field, "$eq", item) for item in operand]
            found = bool(truths) and all_of(truths) if name == "$all" else any_of(truths)
            return negate(found) if name == "$nin" else found
        if isinstance(operand, str) and operand.startswith("$"):
            operand = claims.get(operand[-1])
            takes_list = name in ("$in", "$nin", "$all")
            operand = [operand] if takes_list and not isinstance(operand, list) else operand
            if not (all(map(is_scalar, operand)) if takes_list else is_scalar(operand)):
                return None
        return parse_filter({field: {name: operand}}).matches(document)

    return all_of(evaluate_entry(*entry) for entry in filter.items())


def build_grants(*filters: dict[str, Any]) -> list[Grant]:
    return [Grant("shop", "*", {Verb.READ: filter}) for filter in filters]


def build_rights(grants: list[Grant], claims: dict[str, Any]) -> Rights:
    return Rights(
        "web:bob", grants, claims={name: look_up_claim(claims, name) for name in list_claim_variables(grants)}
    )


@given(st.lists(FILTERS, min_size=1, max_size=2), CLAIMS, st.lists(DOCUMENTS, min_size=4, max_size=4))
def test_grants_admit_a_document_only_if_a_filter_is_true_in_three_valued_logic(
    filters: list[dict[str, Any]], claims: dict[str, Any], documents: list[dict[str, Any]]
) -> None:
    grants = build_grants(*filters)
    check_filters(grants)
    check_variables(grants)
    permit: Any = build_rights(grants, claims).get_permit(Verb.READ, "shop", "tasks")
    bound = parse_filter(permit).validate_for_request()
    for document in documents:
        is_admitted = bound.matches({"_id": 1, **document})
        is_true = any_of(evaluate(filter, document, claims) for filter in filters) is True
        # An `$elemMatch` on a missing claim is unknown even for a document without elements, which grants less.
        assert is_admitted <= is_true if "$elemMatch" in str(filters) else is_admitted == is_true


@pytest.mark.parametrize(
    ("name", "value"),
    [("a.b", 1), ("a.c.d", 2), ("https://example.com/app.teams", ["red"]), ("a", None), ("a.b.c", None), ("e", None)],
)
def test_dots_lead_into_objects_unless_they_are_part_of_a_name(name: str, value: Any) -> None:
    claims = {"a": {"b": 1, "c.d": 2}, "https://example.com/app": {"teams": ["red"]}}
    assert look_up_claim(claims, f"$user.claims.{name}") == value


@pytest.mark.parametrize(
    "condition",
    [
        "$user.claims",
        "$user.claims.",
        "$user.claim.x",
        "of $user.claims.x",
        ["$user.claims.x"],
        {"id": "$user.claims.x"},
        {"$oid": "$user.claims.x"},
        {"$size": "$user.claims.x"},
        {"$exists": "$user.claims.x"},
        {"$type": "$user.claims.x"},
        {"$regex": "$user.claims.x"},
        {"$not": "$user.claims.x"},
        {"$in": "$user.name"},
    ],
    ids=str,
)
def test_a_misplaced_variable_is_rejected(condition: Any) -> None:
    def validate(grants: list[Grant]) -> None:
        check_filters(grants)
        check_variables(grants)

    with pytest.raises(InvalidRequest):
        validate(build_grants({"f": condition}))


def test_a_comment_does_not_grant_what_a_missing_claim_withholds() -> None:
    grants = build_grants({"$nor": [{"f": {"$eq": "$user.claims.x", "$comment": "why"}, "$comment": "why"}]})
    permit: Any = build_rights(grants, {}).get_permit(Verb.READ, "shop", "tasks")
    assert not parse_filter(permit).matches({"_id": 1})


def test_rights_of_two_tokens_differ_only_by_the_claims_that_grants_use() -> None:
    grants = build_grants({"team": "$user.claims.team"})
    first = build_rights(grants, {"team": 1, "exp": 1})
    assert first.is_same_as(build_rights(grants, {"team": 1, "exp": 2}))
    assert not first.is_same_as(build_rights(grants, {"team": True, "exp": 1}))


def test_a_stored_condition_on_the_time_grants_nothing() -> None:
    current = {"until": {"$not": {"$lt": "$$NOW"}}}
    assert bind_claims({"$or": [current, {"public": True}]}, {}) == {"$or": [{"public": True}]}


@pytest.mark.parametrize(
    "condition", [{"$ne": "$author"}, {"$nin": ["$author"]}, {"$not": {"$eq": "$author"}}, {"$gt": "$_from"}]
)
def test_a_stored_comparison_with_another_field_grants_nothing(condition: Any) -> None:
    assert bind_claims({"$or": [{"reviewer": condition}, {"public": True}]}, {}) == {"$or": [{"public": True}]}
    assert bind_claims({"$nor": [{"reviewer": "$author"}]}, {}) == NO_DOCUMENTS


@pytest.mark.parametrize("condition", ["$pageview", {"$eq": "$pageview"}, {"$in": ["$pageview", "click"]}])
def test_a_stored_filter_still_grants_the_documents_with_a_literal_dollar_string(condition: Any) -> None:
    assert bind_claims({"event": condition}, {}) == {"event": condition}
