"""Checks the parts of a request against a model class, and converts them to what the class stores.

Field names must exist in the class, `id` becomes `_id`, and values are converted as in an insert. A serializer need
not be idempotent, so resolve each part only once.

Every public function takes the model class, or None, in which case it returns its argument unchanged. Values of the
wrong type are also returned unchanged, so that the usual validation reports them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import lru_cache, partial
from types import NoneType
from typing import Any, Final, TypeAlias

import orjson

from raftdoc.client.copies import deep_copy
from raftdoc.client.errors import DocumentMismatch, InvalidUse
from raftdoc.client.model_fields import ELEMENT, FieldPath, find_field, store_constant, store_value
from raftdoc.client.models import document_to_model, id_field_name, is_pydantic
from raftdoc.client.operations import Operation, ReplaceOne, is_operator_condition, validate_replacement
from raftdoc.client.typed import decode_typed
from raftdoc.client.unknown_fields import CLASS_CACHE_SIZE
from raftdoc.client.values import Document, encode

Locate: TypeAlias = Callable[[str], FieldPath]
"""Returns the path in the document for a name in a filter, which may be relative to an array element."""

_COMPARISONS: Final = frozenset({"$eq", "$ne", "$gt", "$gte", "$lt", "$lte"})
_LIST_OPERATORS: Final = frozenset({"$in", "$nin", "$all"})
_STORING_OPERATORS: Final = frozenset({"$set", "$setOnInsert", "$min", "$max", "$pullAll"})
_SAMPLE_ID: Final = "00000000-0000-7000-8000-000000000000"
_LOGICAL_OPERATORS: Final = frozenset({"$and", "$or", "$nor"})
_SELECTING_STAGES: Final = frozenset({"$match", "$sort", "$limit", "$skip", "$sample"})
"""After these stages, the documents of a pipeline still have the fields of the model."""


@lru_cache(CLASS_CACHE_SIZE)
def _has_alias(kind: Any) -> bool:
    if kind is None:
        return False
    if not is_pydantic(kind) or id_field_name(kind) != "_id":
        return id_field_name(kind) == "id"
    stored_names = {name: field.serialization_alias or name for name, field in kind.model_fields.items()}
    # Safety: if another field is stored as `id`, the name must keep selecting that field.
    return stored_names.get("id") == "_id" and "id" not in stored_names.values()


def _rename_id(kind: type | None, path: Any) -> Any:
    return f"_{path}" if _has_alias(kind) and isinstance(path, str) and path.partition(".")[0] == "id" else path


def _split(parent: FieldPath, path: str) -> FieldPath:
    return (*parent, *str.split(path, ".")) if isinstance(path, str) else (*parent, ELEMENT)


def validate_document(kind: type | None, document: Document) -> Document:
    """Return a document that is about to be written, after `validate_encoded`."""
    if kind is not None:
        validate_encoded(kind, encode(document, typed=True, is_document=True))
    return document


def validate_encoded(kind: type | None, text: bytes, id: Any = None) -> bytes:
    """Return the JSON of a document, after checking that the class could read it back. `id` is its id, if known.

    Raises:
        InvalidUse: it does not fit the class.
    """
    if kind is None:
        return text
    stored = decode_typed(orjson.loads(text))
    if "_id" not in stored and id is not None:
        stored["_id"] = decode_typed(orjson.loads(encode(id, typed=True)))
    elif "_id" not in stored:
        # The document will keep its id, or get a generated one.
        hints = find_field(kind, ("_id",)).hints
        stored["_id"] = None if NoneType in hints else 1 if int in hints else _SAMPLE_ID
    try:
        document_to_model(kind, stored, is_check=True)
    except DocumentMismatch as error:
        raise InvalidUse(f"this is not a valid {kind.__name__}, so it was not written: {error.__cause__}") from None
    return text


def resolve_replacement(kind: type | None, filter: Any, replacement: object, instead: str) -> Document:
    """Return a replacement as a valid document. `instead` is as in `validate_replacement`."""
    document = validate_replacement(replacement, instead)
    if kind is not None:
        selected = resolve_filter(kind, filter) if isinstance(filter, Mapping) else {}
        has_id = "_id" in selected and not is_operator_condition(selected["_id"])
        validate_document(kind, {"_id": selected["_id"], **document} if has_id else document)
    return document


def resolve_path(kind: type | None, path: Any) -> Any:
    """Resolve a field path, such as `id` or `lines.item`."""
    if kind is not None:
        find_field(kind, _split((), path := _rename_id(kind, path)))
    return path


def resolve_fields(kind: type | None, fields: Any) -> Any:
    """Resolve a sort, or the fields of an index. The name of a `$meta` score is not a field."""
    if kind is None or not isinstance(fields, Mapping):
        return fields
    return {path if isinstance(way, Mapping) else resolve_path(kind, path): way for path, way in fields.items()}


def resolve_projection(kind: type | None, fields: Any) -> Any:
    """Resolve `id`. The results are dicts, so a projection may name any field."""
    if not _has_alias(kind) or not isinstance(fields, Mapping):
        return fields
    rename = partial(_rename_id, kind)
    return {rename(path): _resolve_expression(value, rename) for path, value in fields.items()}


def resolve_filter(kind: type | None, filter: Any, locate: Locate | None = None) -> Any:
    """Resolve a filter for documents, or with `locate` for array elements."""
    if kind is None or not isinstance(filter, Mapping):
        return filter
    resolved: dict[str, Any] = {}
    for name, value in filter.items():
        path = name if locate else _rename_id(kind, name)
        if name in _LOGICAL_OPERATORS and isinstance(value, list | tuple):
            condition = [resolve_filter(kind, each, locate) for each in value]
        elif name == "$expr":
            condition = _resolve_expression(_store_constant(kind, value), partial(resolve_path, kind))
        else:
            condition = _resolve_condition(kind, locate(path) if locate else _split((), path), value)
        if path != name and path in filter:
            # The filter has conditions under both names, and both must hold.
            rest = {other: each for other, each in filter.items() if other != name}
            return {"$and": [{path: condition}, resolve_filter(kind, rest)]}
        resolved[path] = condition
    return resolved


def _resolve_condition(kind: type, path: FieldPath, condition: Any) -> Any:
    if not isinstance(condition, Mapping) or not is_operator_condition(condition):
        return store_value(kind, path, condition)
    find_field(kind, path)
    resolved = {}
    for operator, operand in condition.items():
        if operator in _COMPARISONS or operator == "$not":
            resolved[operator] = _resolve_condition(kind, path, operand)
        elif operator in _LIST_OPERATORS and isinstance(operand, list | tuple | set | frozenset):
            resolved[operator] = [_resolve_condition(kind, path, each) for each in operand]
        elif operator == "$elemMatch":
            resolved[operator] = _resolve_element_condition(kind, path, operand)
        else:
            resolved[operator] = _store_constant(kind, operand)
    return resolved


def _resolve_element_condition(kind: type, array: FieldPath, condition: Any) -> Any:
    """Resolve the operand of `$elemMatch` or `$pull`: a value, operators, or a filter for the element's fields."""
    if isinstance(condition, Mapping) and (
        condition.keys() & _LOGICAL_OPERATORS or not is_operator_condition(condition)
    ):
        return resolve_filter(kind, condition, partial(_split, (*array, ELEMENT)))
    return _resolve_condition(kind, (*array, ELEMENT), condition)


def resolve_update(kind: type | None, update: Any) -> Any:
    """Resolve update operators or a pipeline. A replacement is returned unchanged."""
    if kind is not None and isinstance(update, list | tuple):
        return _resolve_update_pipeline(kind, update)
    if kind is None or not is_operator_condition(update):
        return update
    resolved = dict(update)
    for operator, fields in update.items():
        if isinstance(fields, Mapping):
            # An id of None is omitted, as in `{"$set": note.model_dump()}`.
            given = {resolve_path(kind, path): each for path, each in fields.items()}
            if _has_alias(kind) and fields.get("id", "") is None:
                del given["_id"]
            resolved[operator] = {
                path: _resolve_operand(kind, operator, _split((), path), each) for path, each in given.items()
            }
    return resolved


def _resolve_operand(kind: type, operator: str, path: FieldPath, operand: Any) -> Any:
    if operator in _STORING_OPERATORS:
        return store_value(kind, path, operand)
    if operator in ("$push", "$addToSet"):
        if isinstance(operand, Mapping) and "$each" in operand:
            return {**operand, "$each": store_value(kind, path, operand["$each"])}
        return store_value(kind, (*path, ELEMENT), operand)
    if operator == "$pull":
        return _resolve_element_condition(kind, path, operand)
    return resolve_path(kind, operand) if operator == "$rename" else _store_constant(kind, operand)


def _resolve_update_pipeline(kind: type, stages: Sequence[Any]) -> Any:
    """Check the fields that a pipeline sets, except the temporary ones that it also unsets."""
    stages = _store_constant(kind, stages)
    parts = [part for stage in stages if isinstance(stage, dict) for part in stage.items()]
    unset = [each if isinstance(each, list) else [each] for name, each in parts if name == "$unset"]
    for name, fields in parts:
        for path in fields if name in ("$set", "$addFields") and isinstance(fields, dict) else ():
            if not any(path in paths for paths in unset):
                resolve_path(kind, path)
    return stages


def _resolve_array_filters(kind: type, filters: Any, update: Any) -> Any:
    """Each name in these filters starts with an identifier that the update binds, as in `lines.$[line].qty`."""
    if not isinstance(filters, list | tuple) or not isinstance(update, Mapping):
        return filters
    paths = [_split((), path) for fields in update.values() if isinstance(fields, Mapping) for path in fields]
    elements = {name: path[: depth + 1] for path in paths for depth, name in enumerate(path)}

    def locate(name: str) -> FieldPath:
        identifier, *rest = _split((), name)
        return (*elements.get(f"$[{identifier}]", (ELEMENT,)), *rest)

    return [resolve_filter(kind, each, locate) for each in filters]


def resolve_patch(kind: type | None, patch: Any) -> Any:
    """Resolve a merge patch, which is a dict, or the operations of a JSON patch."""
    if kind is None:
        return patch
    if isinstance(patch, Mapping):
        return resolve_update(kind, {"$set": patch})["$set"]
    resolved = deep_copy(patch)
    for step in resolved:
        if isinstance(step, dict) and isinstance(pointer := step.get("path"), str):
            names = pointer.split("/")[1:]
            path = tuple([ELEMENT if each == "-" else each.replace("~1", "/").replace("~0", "~") for each in names])
            value = store_value(kind, path, step.get("value"))
            if "value" in step:
                step["value"] = value
    return resolved


def resolve_request(kind: type | None, body: Mapping[str, Any]) -> Mapping[str, Any]:
    """Resolve the body of a query, an update or a delete, or the options of an index."""
    if kind is None:
        return body
    try:
        resolved = {name: _RESOLVERS[name](kind, each) if name in _RESOLVERS else each for name, each in body.items()}
    except RecursionError:
        raise InvalidUse("this cannot be sent as JSON: it contains itself, or is nested too deeply") from None
    if "array_filters" in body:
        resolved["array_filters"] = _resolve_array_filters(kind, body["array_filters"], resolved.get("update"))
    return resolved


def resolve_operation(kind: type | None, operation: Operation) -> Operation:
    """Resolve an operation of a bulk or a transaction. An insert is validated later, when it has its id."""
    if kind is None or not isinstance(operation, Operation):
        return operation
    # `dataclasses.replace` would run the constructor of a subclass again.
    resolved = copy(operation)
    parts = {
        name: getattr(operation, name) for name in ("filter", "update", "array_filters") if hasattr(operation, name)
    }
    if isinstance(operation, ReplaceOne):
        parts["replacement"] = resolve_replacement(kind, operation.filter, operation.replacement, "UpdateOne")
    for name, value in resolve_request(kind, parts).items():
        object.__setattr__(resolved, name, value)
    return resolved


def _store_constant(kind: type, value: Any) -> Any:
    return store_constant(value, is_in_pydantic=is_pydantic(kind))


def _resolve_expression(expression: Any, resolve: Callable[[str], str]) -> Any:
    if isinstance(expression, str) and expression.startswith("$"):
        return f"${resolve(expression[1:])}"
    if isinstance(expression, Mapping) and "$literal" not in expression:
        return {name: _resolve_expression(value, resolve) for name, value in expression.items()}
    if isinstance(expression, list | tuple):
        return [_resolve_expression(each, resolve) for each in expression]
    return expression


def _resolve_pipeline(kind: type | None, stages: Sequence[Any]) -> list[Any]:
    """Resolve the filters and sorts before the first stage that reshapes documents, which may define other fields."""
    resolved = list(stages)
    for position, stage in enumerate(stages):
        if not isinstance(stage, Mapping) or not stage.keys() <= _SELECTING_STAGES:
            break
        resolved[position] = resolve_request(kind, stage)
    return resolved


_RESOLVERS: Final[dict[str, Callable[[type | None, Any], Any]]] = {
    **dict.fromkeys(("filter", "$match", "partial"), resolve_filter),
    **dict.fromkeys(("sort", "$sort", "weights"), resolve_fields),
    "projection": resolve_projection,
    "field": resolve_path,
    "update": resolve_update,
    "pipeline": _resolve_pipeline,
}
