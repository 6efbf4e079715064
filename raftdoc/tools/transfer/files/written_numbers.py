"""Numbers as people and programs write them: 1,234.5 and 1.234,5, (8.50) and 8.50-, 12 kg and $12."""

from __future__ import annotations

import math
import re
import unicodedata
from decimal import Decimal, InvalidOperation
from sys import float_info
from typing import Final

from raftdoc.limits import INTEGER_MAX, INTEGER_MIN

PLAIN: Final = "plain"
"""Without a mark that could be misread: 7, 1'234, 1E+16."""
POINT: Final = "point"
"""With a decimal point: 1.5, 0.125, 1,234.5."""
COMMA: Final = "comma"
"""With a decimal comma: 1,5 and 1.234,5; also 1.234.567, whose points can only stand between thousands."""
POINT_OR_THOUSAND: Final = "point or thousand"
"""1.234"""
COMMA_OR_THOUSAND: Final = "comma or thousand"
"""1,234"""
SPACED: Final = "spaced"
"""1 234, which may be a telephone number as well."""
CODE: Final = "code"
"""What would lose digits as a number: 007, 9400110200881234567890; and 12E4, as shelves and articles are called."""
EXACT_CHARACTERS: Final = 16
"""A point and 15 digits."""
CURRENCIES: Final = "$€£¥₹₽₩₺₴₪฿₫₱₦"

_FORMS: Final = re.compile(
    r"""(-?(?:0|[1-9][0-9]{0,17}|[1-9][0-9]{0,2}(?:'[0-9]{3})+|[1-9][0-9]*[eE][+-][0-9]{1,3}))
    |(-?0[0-9]+|-?[0-9]{19,}|[0-9]+[eE][0-9]+)
    |(-?[1-9][0-9]{0,2}\.[0-9]{3})
    |(-?[1-9][0-9]{0,2},[0-9]{3})
    |(-?[1-9][0-9]{0,2}(?:[ ][0-9]{3})+)
    |(-?(?:0|[1-9][0-9]*)?\.[0-9]+(?:[eE][+-]?[0-9]{1,3})?
        |-?[1-9][0-9]{0,2}(?:[, '][0-9]{3})+\.[0-9]+|-?[1-9][0-9]{0,2}(?:,[0-9]{3}){2,})
    |(-?(?:0|[1-9][0-9]*),[0-9]+|-?[1-9][0-9]{0,2}(?:[. '][0-9]{3})+,[0-9]+|-?[1-9][0-9]{0,2}(?:\.[0-9]{3}){2,})""",
    re.VERBOSE | re.ASCII,
)
_NAMES: Final = (None, PLAIN, CODE, POINT_OR_THOUSAND, COMMA_OR_THOUSAND, SPACED, POINT, COMMA)
"""Of the groups above, which stand in the order of what is most usual."""
_SIMPLE: Final = re.compile(r"-?[0-9]+\.[0-9]+", re.ASCII)
"""Most numbers with a fraction."""
_IP_ADDRESS: Final = re.compile(r"(?:(?:25[0-5]|2[0-4][0-9]|1?[0-9]{1,2})(?:\.|$)){4}", re.ASCII)
_IN_BRACKETS: Final = re.compile(r"\(([^()-]*)\)")
_AMOUNT: Final = r"-?[0-9](?:[0-9., ']*[0-9])?-?"
_UNIT_BEHIND: Final = re.compile(rf"({_AMOUNT}) ?([^\s0-9.,:;/'()+-][^\s0-9]{{0,9}})")
_UNIT_BEFORE: Final = re.compile(rf"(-?)([A-Z]{{0,3}}[{CURRENCIES}]|[A-Z]{{3}}) ?({_AMOUNT})")
_TYPED: Final = {
    **{code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)},
    ord("−"): "-",  # the minus sign of typography
    ord("’"): "'",
    **dict.fromkeys(map(ord, "\u00a0\u2007\u2009\u202f"), " "),
}
"""Digits as wide as Chinese characters, signs and blanks as word processors put them."""


def as_typed(text: str) -> str:
    """Return a text with the characters of a keyboard in place of their finer variants."""
    return text if text.isascii() else text.translate(_TYPED)


def number_form(text: str) -> str | None:
    """Return how a number is written: one of the names above; None: it is not a number. The text is `as_typed`."""
    match = _FORMS.fullmatch(text)
    if match is None:
        return None
    form = _NAMES[match.lastindex or 0]
    if form == CODE and text.lstrip("-")[0] != "0" and text.lstrip("-").isdecimal():
        return PLAIN if INTEGER_MIN <= int(text) <= INTEGER_MAX else CODE
    has_exponent = "e" in text or "E" in text
    if form in {POINT, COMMA} or (form == PLAIN and has_exponent):
        is_exact = len(text) <= EXACT_CHARACTERS and not has_exponent
        if not is_exact and number_of(text, "," if form == COMMA else ".") is None:
            return CODE
        if form == COMMA and _IP_ADDRESS.fullmatch(text):
            return None
    return form


def amount_of(text: str) -> tuple[str, str]:
    """Return a number without its unit, and with its sign in front; and the unit, which may be empty.

    Where there is no unit, or no number, this is the very text.
    """
    unit = ""
    if match := _IN_BRACKETS.fullmatch(text):
        text = f"-{match[1]}"
    if (match := _UNIT_BEHIND.fullmatch(text)) and _is_unit(match[2]):
        text, unit = match[1], match[2]
    elif match := _UNIT_BEFORE.fullmatch(text):
        text, unit = match[1] + match[3], match[2]
    if text.endswith("-") and not text.startswith("-"):
        text = f"-{text[:-1]}"
    return text, unit


def _is_unit(text: str) -> bool:
    """Return whether a number keeps its value without this text behind it. 1½, 10² and 5 kg- do not."""
    is_digit, is_minus = unicodedata.category(text[0]) == "No", unicodedata.category(text[-1]) == "Pd"
    return not is_digit and not is_minus


def plain_number(text: str, decimal: str) -> str | None:
    """Return a number with a point and without marks between thousands; None: it is not written like that."""
    group = "." if decimal == "," else ","
    whole, mark, fraction = text.partition(decimal)
    groups = re.split(f"[{group}' ]", whole)
    first = groups[0].lstrip("+-")
    if any(len(each) != 3 or not each.isdecimal() for each in groups[1:]):
        return None
    # A number has one kind of mark between its thousands: 1 234,567 has a fraction.
    if group in whole and whole.count(group) != len(groups) - 1:
        return None
    # Thousands do not begin with a zero: 012,500 is a padded 12.5.
    if len(groups) > 1 and (len(first) not in {1, 2, 3} or first[0] == "0"):
        return None
    return "".join(groups) + (f".{fraction}" if mark else "")


def number_of(text: str, decimal: str) -> int | float | None:
    """Return the number that has every digit of the text; None: no number has, or it is not written like that."""
    if decimal == "." and len(text) <= EXACT_CHARACTERS and _SIMPLE.fullmatch(text):
        return float(text)
    normal = plain_number(text, decimal)
    if normal is None:
        return None
    try:
        if normal.lstrip("+-").isdigit():
            return value if INTEGER_MIN <= (value := int(normal)) <= INTEGER_MAX else None
        number = float(normal)
    except ValueError:
        return None
    if math.isinf(number):
        return None
    # A float that is not next to 0 always keeps this many digits, and the comparison takes longer than everything else.
    is_exact = len(normal) <= EXACT_CHARACTERS and abs(number) >= float_info.min
    try:
        return number if is_exact or Decimal(repr(number)) == Decimal(normal) or _is_printed(number, normal) else None
    except InvalidOperation:
        # The exponent is too long even for a decimal.
        return None


def _is_printed(number: float, text: str) -> bool:
    """Return whether a text is a double with an exponent and more digits than it needs, as NumPy writes one."""
    exact = Decimal(text)
    return "e" in text.lower() and Decimal(f"{number:.{len(exact.as_tuple().digits) - 1}e}") == exact
