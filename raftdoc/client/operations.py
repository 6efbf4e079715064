"""The operations of `bulk_write`.

An operation that selects its document by `_id` becomes a line of a bulk. Any other needs its own request.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from raftdoc.client.errors import InvalidUse
from raftdoc.client.values import Json, as_dict, plain_document
from raftdoc.primitives.type_tags import TAGS

Update: TypeAlias = "Mapping[str, Any] | Sequence[Mapping[str, Any]]"
"""Operators (`{"$set": ...}`), or a pipeline."""


@dataclass(frozen=True, slots=True)
class WireOperation:
    """An operation in its wire format."""

    kind: str
    """insert, replace, update or delete."""
    members: Mapping[str, Json]
    is_line: bool
    """True for a line of a bulk request; False for the body of a separate `update` or `delete` request."""
    may_miss: bool = True
    """Whether the operation succeeds if no document matches."""


@dataclass(frozen=True, slots=True)
class InsertOne:
    """For `bulk_write`: create a document."""

    document: Any
    """A mapping, a dataclass or a pydantic model."""

    def request(self) -> WireOperation:
        return WireOperation("insert", as_dict(self.document), is_line=True)


@dataclass(frozen=True, slots=True)
class ReplaceOne:
    """For `bulk_write`: replace the first matching document."""

    filter: Mapping[str, Any]
    replacement: Any
    upsert: bool = False
    if_revision: str | None = None
    """Needs a filter that is `{"_id": ...}`."""

    def request(self) -> WireOperation:
        document = validate_replacement(self.replacement, "UpdateOne")
        if _selects_one_id(self.filter) and len(self.filter) == 1:
            line = {"_id": self.filter["_id"], "document": document, "if_match": self.if_revision}
            return WireOperation(
                "replace", _non_null_fields(line, self.upsert), is_line=True, may_miss=self.if_revision is None
            )
        if self.if_revision is not None:
            raise InvalidUse("if_revision needs a filter that names the document: {'_id': ...}")
        return WireOperation(
            "replace", _non_null_fields({"filter": self.filter, "update": document}, self.upsert), is_line=False
        )


@dataclass(frozen=True, slots=True)
class UpdateOne:
    """For `bulk_write`: update the first matching document."""

    filter: Mapping[str, Any]
    update: Update
    upsert: bool = False
    array_filters: Sequence[Mapping[str, Any]] | None = None

    def request(self) -> WireOperation:
        check_update(self.update, "ReplaceOne")
        members: dict[str, Json] = {"update": self.update, "array_filters": self.array_filters}
        if not _selects_one_id(self.filter):
            return WireOperation(
                "update", _non_null_fields({"filter": self.filter, **members}, self.upsert), is_line=False
            )
        guard = {name: value for name, value in self.filter.items() if name != "_id"}
        line = {"_id": self.filter["_id"], **members, "filter": guard or None}
        return WireOperation("update", _non_null_fields(line, self.upsert), is_line=True)


@dataclass(frozen=True, slots=True)
class UpdateMany:
    """For `bulk_write`: update all matching documents."""

    filter: Mapping[str, Any]
    update: Update
    upsert: bool = False
    array_filters: Sequence[Mapping[str, Any]] | None = None

    def request(self) -> WireOperation:
        check_update(self.update, "ReplaceOne")
        _check_filter(self.filter)
        members = {"filter": self.filter, "update": self.update, "array_filters": self.array_filters, "multi": True}
        return WireOperation("update", _non_null_fields(members, self.upsert), is_line=False)


@dataclass(frozen=True, slots=True)
class DeleteOne:
    """For `bulk_write`: delete the first matching document."""

    filter: Mapping[str, Any]

    def request(self) -> WireOperation:
        if _selects_one_id(self.filter) and len(self.filter) == 1:
            return WireOperation("delete", {"_id": self.filter["_id"]}, is_line=True)
        return WireOperation("delete", {"filter": self.filter}, is_line=False)


@dataclass(frozen=True, slots=True)
class DeleteMany:
    """For `bulk_write`: delete all matching documents."""

    filter: Mapping[str, Any]

    def request(self) -> WireOperation:
        _check_filter(self.filter)
        return WireOperation("delete", {"filter": self.filter, "multi": True}, is_line=False)


Operation: TypeAlias = InsertOne | ReplaceOne | UpdateOne | UpdateMany | DeleteOne | DeleteMany


def to_wire_operation(operation: Operation) -> WireOperation:
    """Convert an operation to its wire format.

    Raises:
        InvalidUse: the value is not an operation.
    """
    if not isinstance(operation, Operation):
        raise InvalidUse(
            f"an operation must be an InsertOne, UpdateOne or the like, imported from raftdoc, not {operation!r:.60}"
        )
    return operation.request()


def to_transaction_write(operation: Operation) -> WireOperation:
    """Like `to_wire_operation`, but a deletion by id keeps its other conditions in its line, as an update does."""
    if isinstance(operation, DeleteOne) and _selects_one_id(operation.filter) and len(operation.filter) > 1:
        guard = {name: value for name, value in operation.filter.items() if name != "_id"}
        return WireOperation("delete", {"_id": operation.filter["_id"], "filter": guard}, is_line=True)
    return to_wire_operation(operation)


def _selects_one_id(filter: Mapping[str, Any]) -> bool:
    """Return whether a filter selects a single document by its `_id`.

    Raises:
        InvalidUse: the value is not a filter.
    """
    _check_filter(filter)
    return "_id" in filter and not is_operator_condition(filter["_id"])


def is_operator_condition(value: object) -> bool:
    """Return whether a filter value is a set of operators (such as `{"$gt": 5}`) or a regex, rather than a literal."""
    if isinstance(value, re.Pattern):
        return True
    first = next(iter(value), None) if isinstance(value, Mapping) else None
    return (
        isinstance(first, str) and first.startswith("$") and first not in TAGS and first not in ("$ref", "$id", "$db")
    )


def _check_filter(filter: object) -> None:
    if not isinstance(filter, Mapping):
        raise InvalidUse(f"a filter must be a dict, such as {{'_id': '42'}}, not {filter!r:.60}")


def _non_null_fields(members: Mapping[str, Json], upsert: bool) -> dict[str, Json]:
    """Omit the options that are not set. An `_id` stays, because null is a valid id."""
    fields = {**members, "upsert": upsert or None}
    return {name: value for name, value in fields.items() if value is not None or name == "_id"}


def validate_replacement(replacement: object, instead: str) -> dict[str, Any]:
    """Validate a replacement and return it as a document. Errors suggest `instead`, which takes update operators.

    Raises:
        InvalidUse: the replacement has operators, or is not a document.
    """
    replacement = plain_document(replacement)
    if not isinstance(replacement, Mapping):
        raise InvalidUse(f"a replacement must be a dict, not {replacement!r:.60}")
    operator = next((name for name in replacement if isinstance(name, str) and name.startswith("$")), None)
    if operator is not None:
        raise InvalidUse(f"a replacement must be a document, without operators such as {operator}: use {instead}")
    return as_dict(replacement)


def check_update(update: object, instead: str = "replace_one") -> None:
    """Raise if an update is a plain document, which the API would treat as a replacement.

    The error message suggests `instead`, the method that replaces a document.

    Raises:
        InvalidUse: the update is neither operators nor a pipeline.
    """
    if isinstance(update, Mapping):
        plain = next((name for name in update if not (isinstance(name, str) and name.startswith("$"))), None)
        if update and plain is None:
            return
        came = f"but has the member {plain!r:.60}" if update else "not of an empty dict"
        raise InvalidUse(
            f"an update must consist of operators, as {{'$set': {{...}}}} does, {came}: {instead} replaces a document"
        )
    if isinstance(update, str | bytes) or not isinstance(update, Sequence):
        raise InvalidUse(f"an update must be a dict of operators, or a pipeline (a list), not {update!r:.60}")
