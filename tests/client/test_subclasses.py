"""A subclass of dict or list is sent as its user sees it."""

from __future__ import annotations

from collections import OrderedDict, UserList
from enum import Enum

import pytest

from raftdoc.client.errors import InvalidUse
from raftdoc.client.values import encode


@pytest.mark.parametrize("typed", [False, True])
def test_an_ordered_dict_is_sent_in_its_order(typed: bool) -> None:
    order = OrderedDict(a=1, b=1)
    order.move_to_end("a")
    assert encode([{"$sort": order}], typed=typed) == b'[{"$sort":{"b":1,"a":1}}]'


def test_a_list_that_keeps_its_elements_elsewhere_is_not_sent_empty() -> None:
    kind = type("Errors", (UserList, list), {})
    assert encode({"errors": kind(["required"])}) == b'{"errors":["required"]}'


def test_subclasses_of_str_and_int_are_sent_as_their_values() -> None:
    assert encode([type("Text", (str,), {})("a"), type("Number", (int,), {})(1)]) == b'["a",1]'


def test_a_member_of_an_enum_that_is_a_number_is_sent_as_that_number() -> None:
    class Size(int, Enum):
        SMALL = 1, "small"

        def __new__(cls, number: int, label: str) -> Size:
            member = int.__new__(cls, number)
            member._value_ = label
            return member

    assert encode([Size.SMALL]) == b"[1]"


@pytest.mark.parametrize("value", [float("inf"), float("nan"), (0, float("inf"))])
def test_an_infinite_number_in_an_enum_does_not_become_null(value: object) -> None:
    class Limit(Enum):
        NONE = value

    with pytest.raises(InvalidUse, match="is not a JSON number"):
        encode({"limit": Limit.NONE})
