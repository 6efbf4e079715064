"""References to the variables of a command become their values, and nothing else changes."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo.errors import OperationFailure

from raftdoc.database.outputs.spec import split_output
from raftdoc.errors import RaftdocError
from raftdoc.gateway.options.variables import Variables
from raftdoc.query.context import EPOCH, Context

LET = {"x": {"$add": [1, 2]}, "y": {"a": {"b": 7}}, "this": 1}


def literal(value: Any) -> dict[str, Any]:
    return {"$literal": value}


@pytest.fixture
def variables() -> Variables:
    return Variables(LET, Context(now=EPOCH))


@pytest.mark.parametrize(
    ("filter", "becomes"),
    [
        ({"a": "$$x"}, {"a": "$$x"}),
        ({"$expr": {"$eq": ["$a", "$$x"]}}, {"$expr": {"$eq": ["$a", literal(3)]}}),
        ({"$or": [{"$expr": "$$x"}, {"a": 1}]}, {"$or": [{"$expr": literal(3)}, {"a": 1}]}),
        ({"$expr": "$$y.a.b"}, {"$expr": literal(7)}),
        ({"$expr": "$$y.c"}, {"$expr": "$$REMOVE"}),
        ({"$expr": "$$x.a"}, {"$expr": "$$REMOVE"}),
        ({"$expr": {"$literal": "$$x"}}, {"$expr": {"$literal": "$$x"}}),
        ({"$expr": ["$$ROOT", "$$z"]}, {"$expr": ["$$ROOT", "$$z"]}),
    ],
)
def test_a_filter_refers_to_them_in_expressions(variables: Variables, filter: Any, becomes: Any) -> None:
    assert variables.in_filter(filter) == becomes


@pytest.mark.parametrize(
    ("expression", "becomes"),
    [
        ({"$let": {"vars": {"x": "$$x"}, "in": "$$x"}}, {"$let": {"vars": {"x": literal(3)}, "in": "$$x"}}),
        ({"$map": {"input": "$$this", "in": "$$this"}}, {"$map": {"input": literal(1), "in": "$$this"}}),
        (
            {"$filter": {"input": "$$x", "as": "x", "cond": ["$$x", "$$this"]}},
            {"$filter": {"input": literal(3), "as": "x", "cond": ["$$x", literal(1)]}},
        ),
        # It is refused as a name when the pipeline is parsed.
        ({"$map": {"input": "$a", "as": ["x"], "in": 1}}, {"$map": {"input": "$a", "as": ["x"], "in": 1}}),
        (
            {"$reduce": {"input": "$a", "initialValue": "$$this", "in": "$$this"}},
            {"$reduce": {"input": "$a", "initialValue": literal(1), "in": "$$this"}},
        ),
    ],
)
def test_a_name_that_is_bound_inside_hides_them(variables: Variables, expression: Any, becomes: Any) -> None:
    assert variables.in_pipeline([{"$set": {"a": expression}}]) == [{"$set": {"a": becomes}}]


def test_a_graph_search_has_them_in_expressions_only(variables: Variables) -> None:
    def search(value: Any) -> Any:
        return [{"$graphLookup": {"startWith": value, "restrictSearchWithMatch": {"a": "$$x", "$expr": value}}}]

    assert variables.in_pipeline(search("$$x")) == search(literal(3))


def test_pipelines_inside_have_them_too(variables: Variables) -> None:
    inner = [{"$match": {"$expr": ["$$x", "$$this"]}}]
    pipeline = [{"$lookup": {"from": "c", "let": {"x": "$$x"}, "pipeline": inner}}, {"$facet": {"f": inner}}]
    assert variables.in_pipeline(pipeline) == [
        {"$lookup": {"from": "c", "let": {"x": literal(3)}, "pipeline": [{"$match": {"$expr": ["$$x", literal(1)]}}]}},
        {"$facet": {"f": [{"$match": {"$expr": [literal(3), literal(1)]}}]}},
    ]


@pytest.mark.parametrize("let", [1, {"X": 1}, {"x": {"$nonsense": 1}}, {"x": {"$divide": [1, 0]}}])
def test_what_is_no_constant_is_refused(let: Any) -> None:
    with pytest.raises(RaftdocError):
        Variables(let, Context(now=EPOCH))


async def test_a_projection_has_them_too(orders: Any) -> None:
    await orders.insert_one({"_id": 1, "qty": 2, "tags": ["a", "$$x"]})
    shown = {"_id": 0, "total": {"$multiply": ["$qty", "$$x"]}, "tags": {"$elemMatch": {"$eq": "$$x"}}}
    expected = {"total": 6, "tags": ["$$x"]}
    assert await orders.find_one({}, shown, let=LET) == expected
    assert await orders.find_one_and_delete({}, shown, let=LET) == expected


async def test_the_variables_of_a_merge_hide_them(orders: Any) -> None:
    await orders.insert_one({"_id": 1, "qty": 2})
    update = [{"$set": {"own": "$$x", "outer": "$$this"}}]
    merge = {"into": "orders", "let": {"x": {"$add": ["$qty", "$$x"]}}, "whenMatched": update}
    await orders.aggregate([{"$merge": merge}], let=LET)
    assert await orders.find_one({}) == {"_id": 1, "qty": 2, "own": 5, "outer": 1}


@pytest.mark.parametrize("value", ["$5", "$$ROOT", "$$CURRENT.a", {"a": ["$b.c"]}, {"$getField": "a"}])
def test_a_variable_cannot_read_a_field(value: Any) -> None:
    """It would have no value, so a `$set` would remove its field."""
    with pytest.raises(RaftdocError, match="cannot read a field"):
        Variables({"x": value}, Context(now=EPOCH))


@pytest.mark.parametrize("value", [literal("$5"), {"$let": {"vars": {"v": {"a": literal("$5")}}, "in": "$$v.a"}}])
def test_a_variable_can_be_a_text_with_a_dollar(value: Any) -> None:
    assert Variables({"x": value}, Context(now=EPOCH)).in_projection({"a": "$$x"}) == {"a": literal("$5")}


def test_a_constant_does_not_refer_to_them(variables: Variables) -> None:
    assert variables.in_projection({"a": {"$const": "$$x"}}) == {"a": {"$const": "$$x"}}


async def test_the_new_document_of_a_merge_hides_a_variable_of_its_name(orders: Any) -> None:
    await orders.insert_one({"_id": 1, "qty": 2})
    merge = {"into": "orders", "whenMatched": [{"$set": {"qty": "$$new.qty"}}]}
    await orders.aggregate([{"$set": {"qty": "$$new"}}, {"$merge": merge}], let={"new": 7})
    assert await orders.find_one({}) == {"_id": 1, "qty": 7}


def test_the_element_of_a_filter_hides_no_variable_in_its_limit(variables: Variables) -> None:
    spec = {"input": "$a", "as": "x", "cond": "$$x", "limit": "$$x"}
    assert variables.in_projection({"a": {"$filter": spec}}) == {"a": {"$filter": spec | {"limit": literal(3)}}}


def test_neither_a_command_nor_a_merge_can_define_current() -> None:
    with pytest.raises(RaftdocError, match="cannot define CURRENT"):
        Variables({"CURRENT": {}}, Context(now=EPOCH))
    with pytest.raises(RaftdocError, match="cannot define CURRENT"):
        split_output([{"$merge": {"into": "c", "let": {"CURRENT": {}}, "whenMatched": []}}], "shop")


def test_a_pattern_does_not_refer_to_them(variables: Variables) -> None:
    pattern = {"$regularExpression": {"pattern": "$$x.|a", "options": ""}}
    projection = {"a": {"$regexMatch": {"input": "$a", "regex": pattern}}}
    assert variables.in_projection(projection) == projection


@pytest.mark.parametrize("method", ["update_one", "find_one_and_update"])
@pytest.mark.parametrize("logic", [None, "$and", "$or", "$nor"])
async def test_an_upsert_by_an_expression_is_refused(client: Any, method: str, logic: str | None) -> None:
    stock, filter = client.shop.stock, {"$expr": {"$eq": ["$sku", "$$sku"]}}
    change = getattr(stock, method)
    with pytest.raises(OperationFailure) as refused:
        await change({logic: [filter]} if logic else filter, {"$inc": {"qty": 1}}, upsert=True, let={"sku": "ink"})
    assert (refused.value.code, await stock.count_documents({})) == (224, 0)


async def test_the_constants_of_a_statement_hide_the_variables_of_its_command(orders: Any) -> None:
    await orders.insert_one({"_id": 1})
    statement = {"q": {}, "u": [{"$set": {"a": "$$a", "b": "$$b"}}], "c": {"a": "$not a path"}}
    await orders.database.command({"update": orders.name, "updates": [statement], "let": {"a": 1, "b": 2}})
    assert await orders.find_one() == {"_id": 1, "a": "$not a path", "b": 2}
