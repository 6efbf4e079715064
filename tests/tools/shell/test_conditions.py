"""The shell takes the admin page's short form of filters wherever a command takes a filter."""

from __future__ import annotations

import re
from typing import Any

import pytest

from raftdoc.client.blocking import Client
from raftdoc.client.errors import NotFound
from raftdoc.testing import LocalCluster
from raftdoc.tools.shell.conditions import read_condition, usual_type
from raftdoc.tools.shell.literals import BadLine
from raftdoc.tools.shell.session import ShellSession, run_line, split_command
from raftdoc.tools.shell.words import Condition, Json, has_open_bracket

pytestmark = pytest.mark.one_node

OID = "65f000000000000000000001"
TYPES = {"zip": "string", "qty": "number", "price": "$numberDecimal", "at": "$date", "ref": "$oid", "key": "$binary"}
FILTERS: dict[str, dict[str, Any]] = {
    "state=paid": {"state": "paid"},
    "zip = 42 AND qty >= 42": {"zip": "42", "qty": {"$gte": 42}},
    "qty > 1, qty < 5": {"$and": [{"qty": {"$gt": 1}}, {"qty": {"$lt": 5}}]},
    "a = x or b = y c != 'z'": {"$or": [{"a": "x"}, {"b": "y", "c": {"$ne": "z"}}]},
    "not (a exists or b missing)": {"$nor": [{"$or": [{"a": {"$exists": True}}, {"b": {"$exists": False}}]}]},
    "\"Order City\" in ('New York', Lyon,)": {"Order City": {"$in": ["New York", "Lyon"]}},
    "at >= 2026-05-01": {"at": {"$gte": {"$date": "2026-05-01T00:00:00Z"}}},
    "price = .50": {"price": {"$numberDecimal": "0.50"}},
    "qty in (+5, 007, -.5, 5., '5')": {"qty": {"$in": [5, 7, -0.5, 5, "5"]}},
    "a in (007, NULL, True, 9007199254740993)": {"a": {"$in": ["007", None, True, 9007199254740993]}},
    "zip in (NULL, null, true)": {"zip": {"$in": ["NULL", None, "true"]}},
    f"ref = {OID} a = {OID} b = ObjectId('{OID}')": {"ref": {"$oid": OID}, "a": OID, "b": {"$oid": OID}},
    "key = 00000000-0000-0000-0000-000000000000": {"key": {"$binary": {"base64": "A" * 22 + "==", "subType": "04"}}},
    "a contains '{a.b' b begins 5": {"a": {"$regex": r"\{a\.b", "$options": "i"}, "b": {"$regex": "^5"}},
}


def test_condition_is_read_as_the_intended_filter() -> None:
    for text, filter in FILTERS.items():
        assert read_condition(text, 0, TYPES.get) == (filter, len(text)), text
        assert not has_open_bracket(f"find c {text}"), text


def test_incomplete_or_ambiguous_condition_is_rejected() -> None:
    for text, message in {
        "state": "must be followed by one of",
        "state containz a": "did you mean contains",
        "state =": "a value for state is missing",
        "state == a": "a value for state is missing",
        "state = a and": "the name of a field is missing",
        "city = New York": "a string with spaces needs quotes",
        "city in (New York)": "a string with spaces needs quotes",
        "(a = 1": "without a",
        "a = 1) or b = 2": "without a",
        "state != paid;": "without a semicolon",
        "qty > 5k": "qty has numbers",
        "at > 2026": "at has dates",
        "at = 2026-02-30": "not a valid date",
        "(" * 10_000: "nested too deeply",
    }.items():
        with pytest.raises(BadLine, match=message):
            read_condition(text, 0, TYPES.get)


def test_condition_ends_at_the_next_argument() -> None:
    assert split_command("find c a = 1 {a: -1} 5")[2:] == [Condition("a = 1"), Json({"a": -1}), "5"]
    assert split_command("find c a = 1 5")[2:] == [Condition("a = 1"), "5"]
    assert split_command("update c a exists [] upsert")[2:] == [Condition("a exists"), Json([]), "upsert"]
    assert split_command("distinct c a b=1")[2:] == ["a", Condition("b=1")]


def test_single_argument_of_delete_is_an_id_whatever_it_contains() -> None:
    assert split_command("delete c a!=b")[2:] == ["a!=b"]
    assert split_command('delete c "a != b"')[2:] == [Json("a != b")]
    assert split_command("delete c a != b")[2:] == [Condition("a != b")]


def test_type_of_a_field_is_that_of_most_values_and_elements() -> None:
    documents = [{"a": None, "lines": [{"sku": "7"}], "pair": ["ink", 3]}, {"a": None}, {"a": [1, 2]}, {"a": "x"}]
    expected = {"a": "number", "lines.sku": "string", "lines.0.sku": "string", "pair.1": "number", "b": None}
    assert {path: usual_type(documents, path) for path in expected} == expected


@pytest.mark.processes
@pytest.mark.extended
def test_commands_filter_by_conditions_with_the_stored_types(raftdoc_cluster: LocalCluster) -> None:
    with Client(raftdoc_cluster.urls) as client:
        session = ShellSession(client)
        for line, output in {
            "create conditions": "created conditions, and selected it",
            "update orders _id = 1 {$set: {state: 'paid', zip: '10115'}} upsert": (
                "matched 0, modified 0, created the id 1"
            ),
            f"insert orders [{{_id: ObjectId('{OID}'), zip: '20095', at: ISODate('2026-05-02')}}]": "inserted 1",
            "count orders state = paid": "1",
            "count orders {state: /^p/}": "1",
            "distinct orders zip at > 2026-05-01": '"20095"',
            "delete orders zip != 10115": "deleted 1",
            "find orders zip = 10115 5": '{"_id":1,"state":"paid","zip":"10115"}',
        }.items():
            assert run_line(session, split_command(line)) == output, line
        with pytest.raises(NotFound) as error:
            run_line(session, split_command("find ordres zip = 1"))
        assert error.value.detail.endswith("did you mean orders?")
        client.drop_database("conditions")


@pytest.mark.processes
@pytest.mark.extended
def test_rejected_condition_lists_the_values_that_match_every_type(raftdoc_cluster: LocalCluster) -> None:
    tenant = "0b1e3a52-6f0c-4d0e-9a51-3c2f5d7e8a90"
    with Client(raftdoc_cluster.urls) as client:
        session = ShellSession(client)
        run_line(session, split_command("create erased"))
        for value in (f"UUID('{tenant}')", f"'{tenant}'", "'other'"):
            run_line(session, split_command(f"insert orders {{tenant: {value}}}"))
        with pytest.raises(BadLine) as error:
            run_line(session, split_command(f"delete orders tenant = {tenant}"))
        (values,) = re.findall(r"\[.*\]", str(error.value))
        run_line(session, split_command(f"delete orders {{tenant: {{$in: {values}}}}}"))
        assert [each["tenant"] for each in client["erased"]["orders"].find()] == ["other"]
        client.drop_database("erased")


@pytest.mark.processes
@pytest.mark.extended
def test_condition_that_the_data_makes_ambiguous_is_rejected(raftdoc_cluster: LocalCluster) -> None:
    with Client(raftdoc_cluster.urls) as client:
        session = ShellSession(client)
        run_line(session, split_command("create ambiguous"))
        usual = "{zip: '10115', price: 19.99, ref: 'none', at: ISODate('2026-05-02')}"
        late = f"{{zip: 10115, price: NumberDecimal('19.99'), ref: ObjectId('{OID}'), at: ISODate('2026-05-01T12:00')}}"
        for document in (usual, usual, late):
            run_line(session, split_command(f"insert orders {document}"))
        for condition, message in {
            "zip != 10115": "in another type",
            "zip in (1, 10115)": "in another type",
            "price = 19.99": "in another type",
            f"ref != {OID}": "in another type",
            **{f"at {sign} 2026-05-01": "later on that day" for sign in ("=", "!=", "<=", ">")},
        }.items():
            with pytest.raises(BadLine, match=message):
                run_line(session, split_command(f"delete orders {condition}"))
        for condition, count in {
            "zip = '10115'": "2",
            "zip != 20095": "3",
            "ref = NULL": "0",
            "at = 2026-05-02": "2",
            "at >= 2026-05-01": "3",
            "at > 2026-05-01T00:00": "3",
        }.items():
            assert run_line(session, split_command(f"count orders {condition}")) == count, condition
        client.drop_database("ambiguous")
