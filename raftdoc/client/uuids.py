"""Makes a UUID in a request stand for both of its stored forms.

The client stores a UUID as binary data if it uses a model class or `typed=True`, and as a string otherwise. The client
cannot switch to a single form: existing fields would then hold a mix of both forms, which would break unique indexes,
joins and older clients.

So a filter is rewritten to match both forms. An operation by id can name only one form, so `StoredIds` first looks up
which form the document's id has.

A duration has two forms as well: seconds, and the ISO 8601 string that release 0.6.0 stored.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final
from uuid import UUID

from raftdoc.client.call import build_path
from raftdoc.client.caller import RequestSender
from raftdoc.client.errors import AccessDenied, InvalidUse, NotFound
from raftdoc.client.exchange import to_list_checked
from raftdoc.client.models import serialize_like_pydantic
from raftdoc.client.operations import WireOperation, is_operator_condition
from raftdoc.client.options import CallOptions
from raftdoc.client.string_forms import check_order, iter_ordered_durations
from raftdoc.client.typed import (
    SCALAR_TYPES,
    UUID_PATTERN,
    Seconds,
    encode_uuid,
    seconds_to_duration,
    to_binary_uuid,
    uuid_to_string,
)
from raftdoc.client.values import encode, to_builtin_types

LOOKUP_IDS_MAX: Final = 1000
"""The number of ids that one query looks up, so that the response is a single page."""
DEPTH_MAX: Final = 255
"""orjson writes nothing deeper."""
_LOGICAL_OPERATORS: Final = frozenset({"$and", "$or", "$nor"})
_RANGE_OPERATORS: Final = frozenset({"$gt", "$gte", "$lt", "$lte"})
_LIST_OPERATORS: Final = {"$eq": "$in", "$in": "$in", "$ne": "$nin", "$nin": "$nin"}
_NESTED_FILTERS: Final = frozenset(
    {("$vectorSearch", "filter"), ("$geoNear", "query"), ("$graphLookup", "restrictSearchWithMatch")}
    | {("read", "filter"), ("write", "filter")}
)
"""The filters in stages and in grants, each with the name of its parent."""
_PARTS_WITH_ID: Final = ("filter", "document", "update", "$set", "$setOnInsert")


def encode_request(body: Mapping[str, Any], options: CallOptions) -> bytes:
    return encode(widen_request(body), typed=options.typed)


async def reject_unordered(caller: RequestSender, database: str, path: str, options: CallOptions, body: Any) -> None:
    """Raise InvalidUse if a request sorts by or compares a duration field that has values stored as strings.

    The query that looks for such strings runs outside any transaction, so that it cannot cause a conflict.
    """
    if any(iter_ordered_durations(body)):
        await check_order(getattr(caller, "outside", caller).call, database, path, options, widen_request(body))


def mark_uuids(value: Any, *, typed: bool) -> Any:
    """Return a value whose UUIDs are encoded as `typed` says, even if they are later encoded without it."""
    return to_builtin_types(value, to_binary_uuid) if typed and has_uuid(value) else value


def widen_request(body: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a request body, or a line of a bulk, whose conditions match each UUID as binary data and as a string.

    Raises:
        InvalidUse: a condition has no such form.
    """
    if not has_uuid(body):
        return body
    widened = dict(body)
    for name, value in body.items():
        if name in ("filter", "array_filters", "partial", "validator"):
            widened[name] = _widen_filter(value)
        elif name in ("pipeline", "grants"):
            widened[name] = _widen_expression(value)
        elif name == "indexes" and isinstance(value, list | tuple):
            widened[name] = [widen_request(each) if isinstance(each, Mapping) else each for each in value]
        elif name == "update":
            widened[name] = _widen_update(
                value, dict(_iter_equalities(body.get("filter") if body.get("upsert") else {}))
            )
    return widened


def widen_operation(operation: WireOperation, members: Mapping[str, Any]) -> WireOperation:
    """Return an operation of a bulk or a transaction with these members, widened unless they are a new document."""
    members = members if operation.kind == "insert" else widen_request(members)
    return operation if members is operation.members else replace(operation, members=members)


def widen_text_filter(filter: dict[str, Any]) -> dict[str, Any]:
    """Widen a filter that was typed as JSON, in which a UUID can only be a string."""
    widened: dict[str, Any] = _widen_filter(_parse_compared_uuids(filter))
    return widened


def _parse_compared_uuids(value: Any) -> Any:
    if isinstance(value, list):
        return [*map(_parse_compared_uuids, value)]
    if isinstance(value, dict):
        compared = {name for name in value if name[:1] != "$" or name in _LOGICAL_OPERATORS or name in _LIST_OPERATORS}
        return value | {name: _parse_compared_uuids(value[name]) for name in compared}
    return UUID(value) if isinstance(value, str) and re.fullmatch(UUID_PATTERN, value) else value


def has_uuid(value: Any, depth: int = 0) -> bool:
    """Return whether a value contains a UUID or a duration. Both types have two stored forms."""
    if depth > DEPTH_MAX:
        raise InvalidUse("this cannot be sent as JSON: it contains itself, or is nested too deeply")
    if not isinstance(value, dict | list | tuple | Mapping):
        return isinstance(value, UUID | Seconds)
    parts = value if isinstance(value, list | tuple) else value.values()
    return not SCALAR_TYPES.issuperset(map(type, parts)) and any(has_uuid(part, depth + 1) for part in parts)


def _both_forms(values: Iterable[Any]) -> list[Any]:
    values = to_list_checked(values, "this operator takes a list")
    return [form for value in values for form in (_forms_of(value) if has_uuid(value) else [value])]


def _forms_of(value: Any) -> list[Any]:
    forms = [to_builtin_types(value, encode_uuid), to_builtin_types(value, uuid_to_string)]
    if has_uuid(forms[0]):
        # `has_uuid` is true for durations as well as UUIDs. The UUIDs in `forms[0]` are already encoded, so it must
        # have found a duration. Add the forms in which durations are ISO 8601 strings.
        forms += [*map(_with_iso_durations, forms)]
    return [*{encode(form): form for form in forms}.values()]


def _with_iso_durations(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _with_iso_durations(each) for name, each in value.items()}
    if isinstance(value, list):
        return [*map(_with_iso_durations, value)]
    if not isinstance(value, Seconds):
        return value
    # Only pydantic models ever stored durations as ISO 8601 strings (in release 0.6.0). So if this program has not
    # imported pydantic, don't produce the string form.
    return serialize_like_pydantic(seconds_to_duration(value)) if sys.modules.get("pydantic_core") else value


def _widen_filter(filter: Any) -> Any:
    if isinstance(filter, list | tuple):
        return [*map(_widen_filter, filter)]
    if not isinstance(filter, Mapping):
        return filter
    widened, clauses = {}, list[Any]()
    for path, condition in filter.items():
        if path in _LOGICAL_OPERATORS:
            widened[path] = _widen_filter(condition)
        elif str(path).startswith("$") or not has_uuid(condition):
            widened[path] = _widen_expression(condition) if path == "$expr" else condition
        else:
            operators = dict(condition) if is_operator_condition(condition) else {"$eq": condition}
            if bounds := {name: operators.pop(name) for name in [*operators] if name in _RANGE_OPERATORS}:
                clauses.append({"$or": [{path: form} for form in _both_forms([bounds])]})
            if has_uuid(operators.get("$all")):
                clauses += [_widen_filter({path: each}) for each in operators.pop("$all")]
            if operators:
                widened[path] = _widen_condition(operators)
    return {**widened, "$and": [*widened.get("$and", ()), *clauses]} if clauses else widened


def _widen_condition(condition: Any) -> Any:
    """Widen the operators for one value, or the filter for an array element."""
    if not has_uuid(condition):
        return condition
    if not isinstance(condition, Mapping):
        return {"$in": _both_forms([condition])}
    if not is_operator_condition(condition) or condition.keys() & _LOGICAL_OPERATORS:
        return _widen_filter(condition)
    widened = {name: operand for name, operand in condition.items() if not has_uuid(operand)}
    for name in [name for name in condition if name not in widened]:
        operand, listed = condition[name], _LIST_OPERATORS.get(name)
        if name in ("$not", "$elemMatch") and isinstance(operand, Mapping):
            widened[name] = _widen_condition(operand)
        elif listed == "$nin" or (listed == "$in" and listed not in widened):
            widened[listed] = [*widened.get(listed, ()), *_both_forms(operand if name == listed else [operand])]
        else:
            raise InvalidUse(
                f"a UUID or a duration can also be stored as a string, and {name} cannot match both here: "
                "use $in, or name one form with str(value) or {'$binary': ...}"
            )
    return widened


def _widen_expression(value: Any, parent: str = "") -> Any:
    """Widen the filters and the tests for equality in a pipeline, an expression or a grant."""
    match value:
        case {"$literal": _}:
            return value
        case {"$match": filter}:
            return {**value, "$match": _widen_filter(filter)}
        case {"$eq": [UUID() as uuid, other]} | {"$eq": [other, UUID() as uuid]} if not isinstance(other, UUID):
            return {"$in": [_widen_expression(other), _both_forms([uuid])]}
        case {"$ne": operands} if has_uuid(operands):
            return {"$not": [_widen_expression({"$eq": operands})]}
        case {"$in": [UUID() as uuid, array]}:
            return {"$or": [{"$in": [form, _widen_expression(array)]} for form in _both_forms([uuid])]}
        case {"$in": [other, [*choices]]}:
            return {"$in": [_widen_expression(other), _both_forms(choices)]}
        case Mapping():
            return {
                name: _widen_filter(each) if (parent, name) in _NESTED_FILTERS else _widen_expression(each, name)
                for name, each in value.items()
            }
        case list() | tuple():
            return [*map(_widen_expression, value)]
    return value


def _widen_update(update: Any, equalities: dict[str, Any]) -> Any:
    """`equalities` are the values that an upsert would have taken from its filter before that was widened."""
    if isinstance(update, list | tuple):
        if any("." in path for path in equalities):
            raise InvalidUse("an upsert with a pipeline cannot take a UUID from a dotted path: use update operators")
        seeds = {path: {"$ifNull": [f"${path}", {"$literal": value}]} for path, value in equalities.items()}
        return [*([{"$set": seeds}] if seeds else []), *_widen_expression(update)]
    if isinstance(update, Mapping) and not is_operator_condition(update):
        return {"_id": equalities["_id"], **update} if "_id" in equalities else update
    if not isinstance(update, Mapping) or not all(isinstance(fields, Mapping) for fields in update.values()):
        return update
    widened = dict(update)
    for operator, widen in (("$pull", _widen_condition), ("$pullAll", _both_forms)):
        if has_uuid(update.get(operator)):
            widened[operator] = {path: widen(operand) for path, operand in update[operator].items()}
    written = [f"{path}." for fields in update.values() for path in fields]
    for path, value in equalities.items():
        if not any(other.startswith(f"{path}.") or f"{path}.".startswith(other) for other in written):
            widened["$setOnInsert"] = {path: value, **widened.get("$setOnInsert", {})}
    return widened


def _iter_equalities(filter: Any) -> Iterator[tuple[str, Any]]:
    for path, condition in filter.items() if isinstance(filter, Mapping) else ():
        if path == "$and":
            yield from (pair for part in condition for pair in _iter_equalities(part))
        elif not path.startswith("$") and has_uuid(condition):
            value = condition.get("$eq") if is_operator_condition(condition) else condition
            yield from [(path, value)] if has_uuid(value) else []


def list_uuid_ids(members: Any) -> list[Any]:
    """Return the ids with a UUID that a document or the body of a write names."""
    if not isinstance(members, dict | Mapping):
        return []
    nested = [id for name in _PARTS_WITH_ID if name in members for id in list_uuid_ids(members[name])]
    return [members["_id"], *nested] if _is_uuid_id(members.get("_id")) else nested


def _is_uuid_id(value: Any) -> bool:
    return type(value) is not str and has_uuid(value) and not is_operator_condition(value)


class StoredIds:
    """The forms in which one collection stores the ids of a call or a transaction.

    An id keeps its own form unless only the other one exists. For a typed handle, pass ids through `mark_uuids`.
    """

    def __init__(self, caller: RequestSender, database: str, collection: str) -> None:
        self._caller = caller
        self._database = database
        self._collection = collection
        self._is_binary = caller.schemas.requires_binary_ids(database, collection)
        self._searched: set[bytes] = set()
        """The ids that have been looked up, encoded as binary data."""
        self._found: set[bytes] = set()
        self._guessed: dict[bytes, Any] = {}
        """The ids that were used in their own form because no document was known, by their encoding as binary data."""

    async def look_up(self, ids: Iterable[Any], options: CallOptions) -> None:
        if self._is_binary:
            return
        new = {key: id for id in filter(_is_uuid_id, ids) if (key := encode(id, typed=True)) not in self._searched}
        forms = _both_forms(new.values())
        for start in range(0, len(forms), LOOKUP_IDS_MAX):
            path = build_path("dbs", self._database, "collections", self._collection, "query")
            batch = {"_id": {"$in": forms[start : start + LOOKUP_IDS_MAX]}}
            body = encode({"filter": batch, "projection": {"_id": 1}, "limit": LOOKUP_IDS_MAX})
            # A user who may only write cannot find out, and neither needs to in a new collection.
            with suppress(NotFound, AccessDenied):
                response = await self._caller.call(
                    "POST", path, options.never_stale(), database=self._database, body=body
                )
                self._found.update(encode(each["_id"]) for each in response.member("documents", list))
        self._searched.update(new)

    async def has_wrong_guess(self, options: CallOptions) -> bool:
        """Return whether `stored_form` has returned one form for an id that is stored in the other."""
        guessed, self._guessed = self._guessed.values(), {}
        await self.look_up(guessed, options)
        return any(encode(id) not in self._found and self._find(id) is not None for id in guessed)

    def stored_form(self, id: Any) -> Any:
        """Return an id without UUID objects, so that it names exactly one key."""
        if not _is_uuid_id(id):
            return id
        if self._is_binary:
            return to_builtin_types(id, encode_uuid)
        return self._find(id) or to_builtin_types(self._guessed.setdefault(encode(id, typed=True), id))

    def _find(self, id: Any) -> Any:
        return next((form for form in (to_builtin_types(id), *_forms_of(id)) if encode(form) in self._found), None)

    def with_stored_forms(self, members: Any) -> Any:
        """Return a document or the body of a write with the stored form of each of its `list_uuid_ids`."""
        if not list_uuid_ids(members):
            return members
        changed = {name: self.with_stored_forms(members[name]) for name in _PARTS_WITH_ID if name in members}
        return {**members, **changed, **({"_id": self.stored_form(members["_id"])} if "_id" in members else {})}
