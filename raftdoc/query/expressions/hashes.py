"""`$hash`, `$hexHash` and `$toHashedIndexKey`."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import xxhash

from raftdoc.document.path import MISSING
from raftdoc.document.tagged import (
    binary_value,
    code_of,
    date_ms_of,
    long_value,
    object_id_of,
    regex_of,
    timestamp_of,
)
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE
from raftdoc.limits import INTEGER_MAX, INTEGER_MIN
from raftdoc.query.expressions.binaries import binary_subtype_and_bytes
from raftdoc.query.expressions.charges import charge_comparison
from raftdoc.query.expressions.compile import compile_operand
from raftdoc.query.expressions.operands import is_nullish, named_arguments_operator
from raftdoc.query.expressions.scope import (
    CONTEXT_SLOT,
    CompiledExpression,
    ExpressionScope,
    Frame,
    OperatorBuilder,
    Value,
    fold_constants,
)
from raftdoc.query.values.literals import wrong_type_error, wrong_value_error
from raftdoc.query.values.numbers import Number, clamp_to_long, is_number
from raftdoc.query.values.type_names import type_name

_ALGORITHMS: Final[Mapping[str, Callable[[bytes], bytes]]] = {
    "md5": lambda data: hashlib.md5(data, usedforsecurity=False).digest(),
    "sha256": lambda data: hashlib.sha256(data).digest(),
    "xxh64": xxhash.xxh64_digest,
}

_TYPE_CODES: Final = {
    "minKey": -1, "null": 5, "int": 10, "long": 10, "double": 10, "decimal": 10, "string": 15, "object": 20,
    "array": 25, "binData": 30, "objectId": 35, "bool": 40, "date": 45, "timestamp": 47, "regex": 50, "javascript": 60,
    "maxKey": 127,
}  # fmt: skip
"""The numbers by which MongoDB orders types. They are part of its hash."""
_INT32: Final = struct.Struct("<i")
_INT64: Final = struct.Struct("<q")


def _hash_operator(written: Callable[[bytes], Value]) -> OperatorBuilder:
    def digest(members: dict[str, Value], pointer: str) -> Value:
        value, algorithm = members["input"], members["algorithm"]
        if is_nullish(value):
            return None
        if type_name(value) not in ("string", "binData"):
            raise wrong_type_error("input", "a string or a binary value", value, f"{pointer}/input", 10754000)
        below = f"{pointer}/algorithm"
        if not isinstance(algorithm, str):
            raise wrong_type_error("algorithm", "a string", algorithm, below, 10754001)
        if algorithm not in _ALGORITHMS:
            raise wrong_value_error("algorithm", f"one of {', '.join(_ALGORITHMS)}", algorithm, below, 10754002)
        return written(
            _ALGORITHMS[algorithm](value.encode() if isinstance(value, str) else binary_subtype_and_bytes(value)[1])
        )

    names = dict.fromkeys(("input", "algorithm"), FAILED_TO_PARSE)
    return named_arguments_operator(digest, names=names, not_object=FAILED_TO_PARSE, unknown=FAILED_TO_PARSE)


def _build_to_hashed_index_key(spec: Value, scope: ExpressionScope, pointer: str) -> CompiledExpression:
    """Build `$toHashedIndexKey`: the hash of MongoDB's hashed indexes. raftdoc's own indexes use a different hash."""
    operand = compile_operand(spec, scope, pointer)

    def run(frame: Frame) -> Value:
        value = operand.run(frame)
        charge_comparison(value, frame[CONTEXT_SLOT], pointer)
        data = b"".join([_INT32.pack(0), *_iter_hash_input(None if value is MISSING else value, b"")])
        return long_value(_INT64.unpack_from(_ALGORITHMS["md5"](data))[0])

    return fold_constants(run, [operand], scope)


def _iter_hash_input(value: Value, name: bytes) -> Iterator[bytes]:
    kind = type_name(value)
    yield _INT32.pack(_TYPE_CODES[kind]) + name
    if kind not in ("object", "array"):
        yield _INT64.pack(_number_to_hash_input(value)) if is_number(value) else _encode_bson_scalar(value, kind)
        return
    for step, member in value.items() if kind == "object" else enumerate(value):
        yield from _iter_hash_input(member, f"{step}\0".encode())
    yield _INT32.pack(0)


def _number_to_hash_input(value: Number) -> int:
    # For compatibility, MongoDB still hashes the double 2^63 as the value that an overflow once produced.
    return INTEGER_MIN if value == INTEGER_MAX + 1 else clamp_to_long(value)


def _encode_bson_scalar(value: Value, kind: str) -> bytes:
    """Return the BSON encoding of a non-numeric scalar."""
    match kind:
        case "string" | "javascript":
            text = (value if kind == "string" else code_of(value)).encode() + b"\0"
            return _INT32.pack(len(text)) + text
        case "binData":
            subtype, data = binary_subtype_and_bytes(value)
            return _INT32.pack(len(data)) + bytes([subtype]) + data
        case "objectId":
            return object_id_of(value)
        case "bool":
            return bytes([value])
        case "date":
            return _INT64.pack(date_ms_of(value))
        case "timestamp":
            return struct.pack("<II", *reversed(timestamp_of(value)))
        case "regex":
            return "{}\0{}\0".format(*regex_of(value)).encode()
    return b""


OPERATORS: Final[Mapping[str, OperatorBuilder]] = {
    "$hash": _hash_operator(lambda digest: binary_value(digest, 0)),
    "$hexHash": _hash_operator(lambda digest: digest.hex().upper()),
    "$toHashedIndexKey": _build_to_hashed_index_key,
}
