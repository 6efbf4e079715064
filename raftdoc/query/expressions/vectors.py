"""Vectors, as arrays and as binary values of subtype 9, and the operators for their similarity.

Source: the specification of the BSON binary subtype 9: a byte for the type of the elements, one for the number of
unused bits, and the elements.
"""

from __future__ import annotations

import array
import math
import operator
import sys
from collections.abc import Callable, Mapping
from typing import Final, TypeAlias

from raftdoc.document.tagged import binary_of, binary_value, double_value
from raftdoc.errors import InvalidQuery
from raftdoc.errors.mongo_codes import CONVERSION_FAILURE
from raftdoc.primitives.type_tags import BINARY_TAG
from raftdoc.query.expressions.charges import charge_array_scan
from raftdoc.query.expressions.operands import check_named_arguments, compile_operands, is_nullish
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.values.extent import TOO_LARGE_CODE, VALUES_MAX
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import as_float, is_number, untag_number
from raftdoc.query.values.type_names import type_name

VECTOR_SUBTYPE: Final = 9
_DTYPE_PACKED_BIT: Final = 0x10
_DTYPE_INT8: Final = 0x03
_DTYPE_FLOAT32: Final = 0x27
_FLOAT32_HEADER: Final = bytes([_DTYPE_FLOAT32, 0])
_BITS_PER_ELEMENT: Final = {_DTYPE_PACKED_BIT: 1, _DTYPE_INT8: 8, _DTYPE_FLOAT32: 32}

Vector: TypeAlias = list[float]


def vector_as_array(value: Value, pointer: str, *, is_big: bool = False) -> list[Value]:
    """Return the booleans, ints or doubles of a binary value.

    Raises:
        InvalidQuery: it is not a valid vector.
    """
    subtype, data = binary_of(value)
    if subtype != VECTOR_SUBTYPE:
        raise invalid_query_error(
            f"a vector must have the subtype {VECTOR_SUBTYPE}, not {subtype}", pointer, CONVERSION_FAILURE
        )
    if not data:
        return []
    if data[0] not in _BITS_PER_ELEMENT:
        raise invalid_query_error(f"there is no type {data[0]:#04x} for the elements of a vector", pointer, 10506600)
    if len(data) == 1:
        raise invalid_query_error("a vector must begin with two bytes", pointer, 10506601)
    kind, padding, content = data[0], data[1], data[2:]
    if padding > (7 if kind == _DTYPE_PACKED_BIT else 0):
        raise invalid_query_error(f"this vector cannot have {padding} unused bits", pointer, 10506606)
    count, rest = divmod(max(0, 8 * len(content) - padding), _BITS_PER_ELEMENT[kind])
    if rest:
        raise invalid_query_error("the last element of the vector is incomplete", pointer, 10506602)
    if count > VALUES_MAX:
        raise invalid_query_error(f"a value can have at most {VALUES_MAX} parts", pointer, TOO_LARGE_CODE)
    if kind == _DTYPE_PACKED_BIT:
        return [bit == "1" for bit in f"{int.from_bytes(content):0{8 * len(content)}b}"[:count]]
    if kind == _DTYPE_INT8:
        return array.array("b", content).tolist()
    return [*map(double_value, _convert_byte_order(array.array("f", content), is_big=is_big))]


def to_float32_array(value: Value) -> array.array[float] | None:
    """Convert an array of numbers or a binary vector to single-precision floats. Return None for any other value."""
    if type(value) is list:
        try:
            return array.array("f", value)
        except TypeError:
            return array.array("f", map(as_float, value)) if all(map(is_number, value)) else None
    if not isinstance(value, dict) or len(value) != 1 or BINARY_TAG not in value:
        return None
    subtype, data = binary_of(value)
    if subtype == VECTOR_SUBTYPE and data[:2] == _FLOAT32_HEADER and len(data) % 4 == 2:
        return _convert_byte_order(array.array("f", data[2:]), is_big=False)
    try:
        return array.array("f", vector_as_array(value, ""))
    except InvalidQuery:
        return None


def array_as_vector(elements: list[Value], pointer: str, *, is_big: bool) -> Value:
    """Return an array as a binary value, with the narrowest type of elements that holds them.

    Raises:
        InvalidQuery: an element is not a boolean, an int of 8 bits or a double.
    """
    for element in elements:
        if type_name(element) not in ("bool", "int", "double"):
            raise invalid_query_error(
                f"a vector cannot have {type_name(element)} elements", pointer, CONVERSION_FAILURE
            )
    numbers = [*map(untag_number, elements)]
    if all(type(number) is not float and number in (0, 1) for number in numbers):
        padding = -len(numbers) % 8
        bits = int("0" + "".join(["1" if number else "0" for number in numbers]), 2) << padding
        data = bytes([_DTYPE_PACKED_BIT, padding]) + bits.to_bytes((len(numbers) + padding) // 8)
    elif all(-128 <= number < 128 and number == int(number) for number in numbers):
        data = bytes([_DTYPE_INT8, 0]) + array.array("b", map(int, numbers)).tobytes()
    elif any(type(number) is float for number in numbers):
        data = bytes([_DTYPE_FLOAT32, 0]) + _convert_byte_order(array.array("f", numbers), is_big=is_big).tobytes()
    else:
        raise invalid_query_error("the integers of a vector must be from -128 to 127", pointer, CONVERSION_FAILURE)
    return binary_value(data, VECTOR_SUBTYPE)


def _convert_byte_order(floats: array.array[float], *, is_big: bool) -> array.array[float]:
    if is_big != (sys.byteorder == "big"):
        floats.byteswap()
    return floats


def _dot_product(left: Vector, right: Vector) -> float:
    return sum(map(operator.mul, left, right), 0.0)


def _cosine_similarity(left: Vector, right: Vector) -> float:
    lengths = math.sqrt(_dot_product(left, left)) * math.sqrt(_dot_product(right, right))
    return _dot_product(left, right) / lengths if lengths else 0.0


def _euclidean_distance(left: Vector, right: Vector) -> float:
    differences = [*map(operator.sub, left, right)]
    return math.sqrt(_dot_product(differences, differences))


def _require_vector(value: Value, frame: Frame, pointer: str, not_number: int) -> Vector:
    if type_name(value) == "binData" and binary_of(value)[0] == VECTOR_SUBTYPE:
        value = vector_as_array(value, pointer)
    if not isinstance(value, list):
        raise wrong_type_error("a vector", "an array or a binary value of subtype 9", value, pointer, 10413200)
    charge_array_scan(value, frame[CONTEXT_SLOT], pointer)
    if not all(is_number(element) or type(element) is bool for element in value):
        raise invalid_query_error("the elements of a vector must be numbers or booleans", pointer, not_number)
    return [*map(as_float, value)]


def _similarity_operator(
    measure: Callable[[Vector, Vector], float], score_of: Callable[[float], float]
) -> OperatorBuilder:
    def build(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
        vectors, is_score = spec, False
        if not isinstance(spec, list):
            check_named_arguments(
                spec, pointer, names={"vectors": 10413209, "score": None}, not_object=10413208, unknown=10413207
            )
            vectors, is_score = spec["vectors"], spec.get("score", False)
        if not isinstance(vectors, list):
            raise wrong_type_error("vectors", "an array", vectors, f"{pointer}/vectors", 10413205)
        if not isinstance(is_score, bool):
            raise wrong_type_error("score", "true or false", is_score, f"{pointer}/score", 10413206)
        if len(vectors) != 2:
            raise invalid_query_error(f"this operator needs exactly two vectors, not {len(vectors)}", pointer, 10413209)
        codes = compile_operands(vectors, scope, pointer if vectors is spec else f"{pointer}/vectors")

        def run(frame: Frame) -> Value:
            first, second = [code.run(frame) for code in codes]
            if is_nullish(first) or is_nullish(second):
                return None
            left, right = (
                _require_vector(first, frame, pointer, 10413203),
                _require_vector(second, frame, pointer, 10413204),
            )
            if len(left) != len(right):
                raise invalid_query_error(
                    f"the vectors must have one length, not {len(left)} and {len(right)}", pointer, 10413202
                )
            similarity = measure(left, right)
            return double_value(score_of(similarity) if is_score else similarity)

        return fold_constants(run, codes, scope)

    return build


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$similarityCosine": _similarity_operator(_cosine_similarity, lambda cosine: (1 + cosine) / 2),
    "$similarityDotProduct": _similarity_operator(_dot_product, lambda product: (1 + product) / 2),
    "$similarityEuclidean": _similarity_operator(_euclidean_distance, lambda distance: 1 / (1 + distance)),
}
