"""Validates the fields of `$setWindowFields`, `$fill` and `$densify`, which share their error codes."""

from __future__ import annotations

from collections.abc import Callable

from raftdoc.document.path import Path, is_object, parse_path
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE, TYPE_MISMATCH
from raftdoc.query.expressions.scope import Value
from raftdoc.query.values.literals import check_members, invalid_query_error, wrong_type_error
from raftdoc.query.values.type_names import type_name


def check_stage_fields(
    owner: str, spec: Value, pointer: str, *, required: tuple[str, ...] = (), optional: tuple[str, ...] = ()
) -> dict[str, Value]:
    """Validate the field names of a stage, and return the fields that are not null.

    Raises:
        InvalidQuery: it is not an object, has an unknown member, or lacks a required one.
    """
    if not is_object(spec):
        raise invalid_query_error(f"{owner} needs an object, not {type_name(spec)}", pointer, FAILED_TO_PARSE)
    check_members(owner, spec, required + optional, pointer, 40415)
    for name in required:
        if spec.get(name) is None:
            raise invalid_query_error(f"{owner} needs the member {name}", pointer, 40414)
    return {name: member for name, member in spec.items() if member is not None}


def get_typed_field(spec: dict[str, Value], name: str, pointer: str, test: Callable[[Value], bool], kind: str) -> Value:
    """Return a field's value after checking its type.

    Raises:
        InvalidQuery: the value fails `test`. `kind` names the expected type in the message.
    """
    if not test(spec[name]):
        raise wrong_type_error(name, kind, spec[name], f"{pointer}/{name}", TYPE_MISMATCH)
    return spec[name]


def is_string(value: Value) -> bool:
    """Return whether a value is a string."""
    return isinstance(value, str)


def parse_partition_paths(spec: dict[str, Value], pointer: str) -> tuple[Path, ...]:
    """Return the paths of `partitionByFields`, if the stage has it.

    Raises:
        InvalidQuery: it is not an array of paths.
    """
    names, below = spec.get("partitionByFields", []), f"{pointer}/partitionByFields"
    if not isinstance(names, list) or not all(map(is_string, names)):
        raise invalid_query_error("partitionByFields must be an array of paths", below, TYPE_MISMATCH)
    return tuple([parse_path(name, f"{below}/{place}") for place, name in enumerate(names)])
