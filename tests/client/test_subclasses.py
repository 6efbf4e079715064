"""Instances of subclasses and Enum members are encoded as the values that they represent."""

from __future__ import annotations

from collections import OrderedDict, UserList
from datetime import datetime, tzinfo
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import bson
import pytest
from multidict import MultiDict

from raftdoc.client.copies import deep_copy
from raftdoc.client.errors import InvalidUse
from raftdoc.client.values import as_dict, encode


@pytest.mark.parametrize("typed", [False, True])
def test_ordered_dict_is_encoded_in_its_own_order(typed: bool) -> None:
    order = OrderedDict(a=1, b=1)
    order.move_to_end("a")
    assert encode([{"$sort": order}], typed=typed) == b'[{"$sort":{"b":1,"a":1}}]'


def test_list_subclass_with_separate_storage_is_not_encoded_as_empty() -> None:
    kind = type("Errors", (UserList, list), {})
    assert encode({"errors": kind(["required"])}) == b'{"errors":["required"]}'


def test_subclasses_of_str_and_int_are_sent_as_their_values() -> None:
    assert encode([type("Text", (str,), {})("a"), type("Number", (int,), {})(1)]) == b'["a",1]'


def test_int_enum_member_is_encoded_as_its_integer() -> None:
    class Size(int, Enum):
        SMALL = 1, "small"

        def __new__(cls, number: int, label: str) -> Size:
            member = int.__new__(cls, number)
            member._value_ = label
            return member

    assert encode([Size.SMALL]) == b"[1]"


@pytest.mark.parametrize("value", [float("inf"), float("nan"), (0, float("inf"))])
def test_non_finite_float_in_enum_is_not_encoded_as_null(value: object) -> None:
    class Limit(Enum):
        NONE = value

    assert b'{"$numberDouble":' in encode({"limit": Limit.NONE})


@pytest.mark.parametrize("typed", [False, True])
def test_uuid_subclass_is_encoded_like_uuid(typed: bool) -> None:
    assert encode(type("Id", (UUID,), {})(int=5), typed=typed) == encode(UUID(int=5), typed=typed)


@pytest.mark.parametrize("typed", [False, True])
def test_enum_member_is_encoded_like_its_value(typed: bool) -> None:
    order = OrderedDict(a=1, b=1)
    order.move_to_end("a")

    class Known(Enum):
        ID = UUID(int=5)
        ORDER = order

    for member in Known:
        assert encode(member, typed=typed) == encode(member.value, typed=typed)


def test_decimal_subclass_with_rounding_str_keeps_all_digits() -> None:
    money = type("Money", (Decimal,), {"__str__": lambda self: f"{self:.2f}"})
    assert encode(money("1.005")) == b'{"$numberDecimal":"1.005"}'


def test_datetime_whose_tzinfo_has_no_offset_is_rejected() -> None:
    unknown = type("Unknown", (tzinfo,), {"utcoffset": lambda *_: None})
    with pytest.raises(InvalidUse, match="has no time zone"):
        encode(datetime(2020, 1, 1, tzinfo=unknown()))


@pytest.mark.parametrize(
    "write",
    [
        lambda form: encode(as_dict(form), is_document=True),
        lambda form: encode({"a": form}),
        lambda f: encode(deep_copy(f)),
    ],
)
def test_name_with_several_values_is_rejected(write: Any) -> None:
    class Form(dict[str, Any]):
        """Has the layout of Werkzeug's and Django's forms."""

        def getlist(self, name: str) -> Any:
            return super().__getitem__(name)

        def items(self) -> Any:
            return [(name, self.getlist(name)[0]) for name in self]

    for form in (MultiDict([("tag", "a")]), Form(tag=["a"])):
        assert b'{"tag":"a"}' in write(form)
    for form in (MultiDict([("tag", "a"), ("tag", "b")]), Form(tag=["a", "b"])):
        with pytest.raises(InvalidUse, match="'tag' has several values"):
            write(form)


def test_pymongo_subclasses_do_not_lose_their_type() -> None:
    assert encode([bson.Int64(5)]) == b'[{"$numberLong":"5"}]'
    with pytest.raises(InvalidUse, match="scope"):
        encode([bson.Code("x", {"x": 1})])
