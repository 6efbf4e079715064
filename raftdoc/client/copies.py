"""Copies arguments that are encoded later, because the caller may modify the originals in the meantime."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy, deepcopy
from dataclasses import fields
from typing import Any, TypeVar

from raftdoc.client.errors import InvalidUse
from raftdoc.client.model_types import is_model
from raftdoc.client.operations import Operation
from raftdoc.client.typed import SCALAR_TYPES, is_numpy, require_single_values

T = TypeVar("T")


def deep_copy(value: T) -> T:
    """Return a deep copy of a document, operation or value. Every mapping becomes a dict.

    `copy.deepcopy` is slower, and fails on some mappings.

    Raises:
        InvalidUse: the value contains itself.
    """
    try:
        result: T = _copy_value(value)
    except RecursionError:
        raise InvalidUse("this cannot be sent as JSON: it contains itself, or is nested too deeply") from None
    return result


def _copy_value(value: Any) -> Any:
    if type(value) in SCALAR_TYPES:
        return value
    if isinstance(value, Mapping):
        return {name: _copy_value(member) for name, member in require_single_values(value).items()}
    if isinstance(value, list) or type(value) is tuple:
        return [_copy_value(element) for element in value]
    if isinstance(value, Operation):
        # `dataclasses.replace` would run the constructor of a subclass again.
        operation = copy(value)
        for field in fields(value):
            object.__setattr__(operation, field.name, _copy_value(getattr(value, field.name)))
        return operation
    if is_model(type(value)):
        return deepcopy(value)
    if is_numpy(value):
        return deepcopy(value)
    return bytes(value) if isinstance(value, bytearray) else value
