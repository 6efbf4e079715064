"""Checks the literal values of a query, and makes the errors that point at them."""

from __future__ import annotations

from collections.abc import Container, Iterable
from decimal import Decimal

from raftdoc.document.path import MissingType
from raftdoc.document.tagged import tag_of, tagged_number_of
from raftdoc.document.types import check_tagged
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidDocument, InvalidQuery, escape_pointer_token, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.query.values.type_names import type_name


def invalid_query_error(detail: str, pointer: str, mongo_code: int = BAD_VALUE) -> InvalidQuery:
    """Return an InvalidQuery for the part of the request at `pointer`."""
    return InvalidQuery(detail, pointer=pointer, mongo_code=mongo_code)


def wrong_type_error(
    subject: str, wanted: str, value: JsonValue | MissingType, pointer: str, mongo_code: int
) -> InvalidQuery:
    """Return an error that names the type of the value, such as "input must be an array, not string"."""
    return invalid_query_error(f"{subject} must be {wanted}, not {type_name(value)}", pointer, mongo_code)


def wrong_value_error(
    subject: str, wanted: str, value: object, pointer: str, mongo_code: int = BAD_VALUE
) -> InvalidQuery:
    """Return an error that shows the value, such as "strength must be from 1 to 5, not 7"."""
    return invalid_query_error(f"{subject} must be {wanted}, not {format_for_message(value)}", pointer, mongo_code)


def child_pointer(pointer: str, name: str) -> str:
    """Return the JSON Pointer of a member or, by its position, of an element (RFC 6901)."""
    return f"{pointer}/{escape_pointer_token(name)}"


def unknown_member_error(owner: str, name: str, pointer: str, mongo_code: int) -> InvalidQuery:
    """Return the error for an unknown field of `owner`, such as `$lookup`, whose specification is at `pointer`."""
    detail = f"{owner} has no member {format_for_message(name)}"
    return invalid_query_error(detail, child_pointer(pointer, name), mongo_code)


def check_members(owner: str, spec: Iterable[str], known: Container[str], pointer: str, mongo_code: int) -> None:
    """Raise `unknown_member_error` for the first field of `spec` that is not in `known`."""
    for name in spec:
        if name not in known:
            raise unknown_member_error(owner, name, pointer, mongo_code)


def check_literal(value: JsonValue, pointer: str) -> None:
    """Check the tagged scalars within a value.

    Raises:
        InvalidQuery: one of them does not fit its tag.
    """
    if isinstance(value, list):
        for position, element in enumerate(value):
            if isinstance(element, list | dict):
                check_literal(element, child_pointer(pointer, str(position)))
    elif isinstance(value, dict):
        if tag_of(value) is not None:
            try:
                check_tagged(value)
            except InvalidDocument as error:
                raise InvalidQuery(error.detail, pointer=pointer, mongo_code=BAD_VALUE) from None
            return
        for name, member in value.items():
            if isinstance(member, list | dict):
                check_literal(member, child_pointer(pointer, name))


def to_python_number(value: JsonValue) -> int | float | Decimal:
    """Return a number as one that Python can compare. Each NaN is a float."""
    if isinstance(value, dict):
        return tagged_number_of(value)
    assert isinstance(value, int | float), type(value)
    return value


def exact_number(value: JsonValue) -> Decimal | int:
    """Return a number as it is written: 0.1 is exactly a tenth."""
    number = to_python_number(value)
    return Decimal(repr(number)) if isinstance(number, float) else number


def is_nan(number: Decimal | int) -> bool:
    """Return whether an exact number is NaN. Check this first, because ordering comparisons
    with a decimal NaN raise.
    """
    return isinstance(number, Decimal) and number.is_nan()


def is_multiple(number: Decimal | int, divisor: Decimal | int) -> bool:
    """Return whether one number is a multiple of the other. Uses integers: the quotient may have too many digits."""
    if not Decimal(number).is_finite():
        return False
    top, bottom = number.as_integer_ratio(), divisor.as_integer_ratio()
    return (top[0] * bottom[1]) % (top[1] * bottom[0]) == 0
