"""Checks the parts of a request against a model class, and converts them to what the class stores.

Field names must exist in the class, `id` becomes `_id`, and values are converted as in an insert. A serializer need
not be idempotent, so resolve each part only once.

Every public function takes the model class, or None, in which case it returns its argument unchanged. Values of the
wrong type are also returned unchanged, so that the usual validation reports them.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from decimal import Decimal
from functools import lru_cache, partial
from types import NoneType
from typing import Any, Final, TypeAlias

from raftdoc.client.copies import deep_copy
from raftdoc.client.errors import InvalidUse
from raftdoc.client.exchange import split_put_arguments
from raftdoc.client.model_checks import store_checked, validate_document
from raftdoc.client.model_fields import WITHOUT_CLASS, Field, FieldPath, find_field, store_constant
from raftdoc.client.model_types import ELEMENT, is_pydantic, type_of
from raftdoc.client.models import id_field_name, to_stored_key
from raftdoc.client.operations import Operation, ReplaceOne, is_operator_condition, validate_replacement
from raftdoc.client.string_forms import mark_ordered
from raftdoc.client.typed import Seconds, require_single_values
from raftdoc.client.unknown_fields import CLASS_CACHE_SIZE
from raftdoc.client.values import Document

Locate: TypeAlias = Callable[[str], FieldPath]
"""Returns the path in the document for a name in a filter, which may be relative to an array element."""

_RANGE_OPERATORS: Final = frozenset({"$gt", "$gte", "$lt", "$lte"})
_COMPARISONS: Final = _RANGE_OPERATORS | {"$eq", "$ne", "$cmp", "$in"}
_LIST_OPERATORS: Final = frozenset({"$in", "$nin", "$all"})
_LOGICAL_OPERATORS: Final = frozenset({"$and", "$or", "$nor"})
_SELECTING_STAGES: Final = frozenset({"$match", "$sort", "$limit", "$skip", "$sample"})
"""After these stages, the documents of a pipeline still have the fields of the model."""


@lru_cache(CLASS_CACHE_SIZE)
def _has_alias(kind: Any) -> bool:
    if kind is None:
        return False
    if id_field_name(kind) != "_id":
        return id_field_name(kind) == "id"
    attributes = type_of(kind).alternatives[0].attributes
    # Safety: if another field is stored as `id`, the name must keep selecting that field.
    return attributes.get("_id") == "id" and "id" not in attributes


def _rename_id(kind: type | None, path: Any) -> Any:
    return f"_{path}" if _has_alias(kind) and isinstance(path, str) and path.partition(".")[0] == "id" else path


def _split(parent: FieldPath, path: str) -> FieldPath:
    return (*parent, *str.split(path, ".")) if isinstance(path, str) else (*parent, ELEMENT)


@lru_cache(CLASS_CACHE_SIZE)
def _converted_fields(kind: type) -> dict[str, Field]:
    """Return the top-level fields that contain a custom serializer or a duration, and so need conversion.

    Each field is listed under both its attribute name and its stored name.
    """
    classes, id_name = type_of(kind).alternatives, id_field_name(kind)
    names = {own: stored for each in classes for stored, own in each.attributes.items() if stored != id_name}
    for name in {name for each in classes for name in each.parts} - {ELEMENT}:
        names |= {"_id": "_id"} if name == id_name else {name: name}
    names |= {"id": "_id"} if _has_alias(kind) else {}
    fields = {name: find_field(kind, (stored,)) for name, stored in names.items()}
    return {
        name: field
        for name, field in fields.items()
        for declared in field.declared
        if any(each.serialize or each.kind is datetime.timedelta for each in declared.iter_nested())
    }


def _has_serializer(field: Field) -> bool:
    """Return whether a field, or anything within it, has a serializer."""
    return any(each.serialize for declared in field.declared for each in declared.iter_nested())


def resolve_document(kind: type | None, document: Any) -> Any:
    """Convert the values of a dict to the form in which the model class stores them. Unknown fields are kept as is."""
    if kind is None or not (fields := _converted_fields(kind)) or not isinstance(document, Mapping):
        return document
    members = require_single_values(document).items()
    return {name: fields[name].store(each) if name in fields else each for name, each in members}


def resolve_id(kind: type | None, id: Any) -> Any:
    """Apply the serializer of the class's id, if it has one."""
    if kind is None or not (field := find_field(kind, ("_id",))).serialized:
        return id
    return field.store_for_comparison(id)


def resolve_put(kind: type | None, id: Any, document: object) -> tuple[Any, Document]:
    """Return the id and the document of `put(id, document)` or `put(document)`, converted to their stored forms."""
    if document is None:
        return split_put_arguments(resolve_document(kind, id), None)
    return split_put_arguments(resolve_id(kind, id), resolve_document(kind, document))


def resolve_replacement(kind: type | None, filter: Any, replacement: object, instead: str) -> Document:
    """Return a replacement as a valid document. `instead` is as in `validate_replacement`."""
    document = validate_replacement(resolve_document(kind, replacement), instead)
    if kind is not None:
        selected = resolve_filter(kind, filter) if isinstance(filter, Mapping) else {}
        has_id = "_id" in selected and not is_operator_condition(selected["_id"])
        validate_document(kind, {"_id": selected["_id"], **document} if has_id else document, replacement)
    return document


def resolve_path(kind: type | None, path: Any) -> Any:
    """Resolve a field path, such as `id` or `lines.item`."""
    if kind is not None:
        find_field(kind, _split((), path := _rename_id(kind, path)))
    return path


def resolve_fields(kind: type | None, fields: Any) -> Any:
    """Translate the field names of an index or a sort to stored names, except for `{"$meta": ...}` entries."""
    if kind is None or not isinstance(fields, Mapping):
        return fields
    return {path if isinstance(way, Mapping) else resolve_path(kind, path): way for path, way in fields.items()}


def resolve_sort(kind: type | None, sort: Any) -> Any:
    """Translate the field names of a sort to stored names, and check that each field can be sorted.

    Raises:
        InvalidUse: the stored values of a field would sort differently from its Python values.
    """
    if kind is None or not isinstance(sort, Mapping):
        return sort
    resolved = resolve_fields(kind, sort)
    return {
        path: way if isinstance(way, Mapping) else _resolve_direction(find_field(kind, _split((), path)), way)
        for path, way in resolved.items()
    }


def _resolve_direction(field: Field, direction: Any) -> Any:
    field.require_order()
    is_marked = datetime.timedelta in field.kinds and isinstance(direction, int)
    return mark_ordered(direction, field) if is_marked else direction


def _resolve_bound(field: Field, stored: Any) -> Any:
    """Check that the field supports range conditions such as `$gt`, and return the condition's bound, `stored`.

    If the bound is a duration, tag it with `mark_ordered`. Before the request is sent, the field is then checked for
    durations that are stored as strings.
    """
    field.require_order()
    is_duration = datetime.timedelta in field.kinds
    if is_duration and isinstance(stored, str) and str not in field.kinds:
        raise InvalidUse(f"{field} is a duration: compare it with a timedelta, not with a string")
    is_marked = isinstance(stored, Seconds) or (is_duration and isinstance(stored, int | float | Decimal))
    return mark_ordered(Decimal(str(stored)), field) if is_marked else stored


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
            condition = _resolve_comparisons(kind, _resolve_expression(value, partial(resolve_path, kind)))
        else:
            condition = _resolve_condition(kind, locate(path) if locate else _split((), path), value)
        if path != name and path in filter:
            # The filter has conditions under both names, and both must hold.
            rest = {other: each for other, each in filter.items() if other != name}
            return {"$and": [{path: condition}, resolve_filter(kind, rest)]}
        resolved[path] = condition
    return resolved


def _resolve_condition(kind: type, path: FieldPath, condition: Any) -> Any:
    field = find_field(kind, path)
    if not isinstance(condition, Mapping) or not is_operator_condition(condition):
        return _resolve_equality(field, condition)
    resolved: dict[str, Any] = {}
    for operator, operand in condition.items():
        if operator in _RANGE_OPERATORS:
            resolved[operator] = _resolve_bound(field, field.store(operand))
        elif operator in ("$eq", "$ne") and _is_whole_set(field, operand) and len(condition) == 1:
            equality = _resolve_equality(field, operand)
            return equality if operator == "$eq" else {"$not": equality}
        elif operator in ("$eq", "$ne"):
            resolved[operator] = _resolve_value(field, operand)
        elif operator == "$not":
            resolved[operator] = _resolve_condition(kind, path, operand)
        elif operator in _LIST_OPERATORS and isinstance(operand, list | tuple | set | frozenset):
            resolved[operator] = [
                _resolve_condition(kind, path, each) if isinstance(each, Mapping) else _resolve_value(field, each)
                for each in operand
            ]
        elif operator == "$elemMatch":
            resolved[operator] = _resolve_element_condition(kind, path, operand)
        else:
            if operator in ("$regex", "$mod") and field.serialized and not field.is_ordered:
                _reject_serialized(field, operator)
            resolved[operator] = _store_constant(kind, operand)
    return resolved


def _is_whole_set(field: Field, value: Any) -> bool:
    # Return whether `value` is a set that can be matched with `$all`, regardless of order. `$all` cannot be used if the
    # path ends in an array index, like `tags.0`, because it does not look into an array at such a path.
    is_plain = not field.path[-1].isdigit() and not any(each.serialize for each in field.types)
    return is_plain and isinstance(value, set | frozenset) and len(value) > 1


def _resolve_equality(field: Field, value: Any) -> Any:
    stored = _resolve_value(field, value)
    # Match a set regardless of order, because updates and earlier releases store its elements in any order.
    return {"$all": stored, "$size": len(stored)} if _is_whole_set(field, value) else stored


def _resolve_value(field: Field, value: Any) -> Any:
    is_only_duration = field.kinds - {NoneType, list} == {datetime.timedelta} and not field.serialized
    if is_only_duration and isinstance(value, str | int | float | Decimal):
        # A duration is stored as seconds, or as an ISO 8601 string if release 0.6.0 wrote it. A number or a string
        # would match only one of these forms, so require a timedelta, which matches both.
        raise InvalidUse(f"{field} is a duration: compare it with a timedelta, not with a string or a number")
    if not isinstance(value, re.Pattern):
        return field.store_for_comparison(value)
    if field.serialized and not field.is_ordered:
        _reject_serialized(field, "a pattern")
    return value


def _reject_serialized(field: Field, operation: str) -> None:
    raise InvalidUse(f"{operation} would bypass the serializer of {field}: pass the value itself, or {WITHOUT_CLASS}")


def _is_constant(expression: Any) -> bool:
    if isinstance(expression, Mapping):
        return all(_is_constant(name) and _is_constant(each) for name, each in expression.items())
    if isinstance(expression, list | tuple):
        return all(map(_is_constant, expression))
    return not (isinstance(expression, str) and expression.startswith("$"))


def _resolve_comparisons(kind: type, expression: Any, *, allows_unknown: bool = False) -> Any:
    """Convert the constants in an expression. A constant that is compared with a field gets the field's stored form."""
    resolve = partial(_resolve_comparisons, kind, allows_unknown=allows_unknown)
    if isinstance(expression, list | tuple):
        return [*map(resolve, expression)]
    if not isinstance(expression, Mapping) or "$literal" in expression:
        return _store_constant(kind, expression)
    resolved = {to_stored_key(name): resolve(each) for name, each in expression.items()}
    for name in expression.keys() & _COMPARISONS:
        operands, stored = expression[name], resolved[name]
        for position, path in enumerate(operands if isinstance(operands, list) and len(operands) == 2 else ()):
            if not isinstance(path, str) or not path.startswith("$") or path.startswith("$$"):
                continue
            try:
                field, other = find_field(kind, _split((), path[1:])), operands[1 - position]
            except InvalidUse:
                if allows_unknown:
                    continue
                raise
            if name not in ("$eq", "$ne", "$in"):
                field.require_order()
            if datetime.timedelta in field.kinds:
                stored[position] = mark_ordered(path, field)
            if field.serialized and _is_constant(other):
                store, is_list = field.store_for_comparison, (name, position) == ("$in", 0) and isinstance(other, list)
                stored[1 - position] = {"$literal": [*map(store, other)] if is_list else store(other)}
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
    field = find_field(kind, path)
    match operator, operand:
        case "$set" | "$setOnInsert", _:
            return store_checked(field, operand)
        case "$min" | "$max", _:
            return _resolve_bound(field, store_checked(field, operand))
        case "$push" | "$addToSet", {"$each": list() | tuple() | set() | frozenset() as values}:
            element = field.part(ELEMENT)
            resolved = {**operand, "$each": [store_checked(element, each) for each in values]}
            if isinstance(order := operand.get("$sort"), Mapping):
                find = partial(_split, element.path)
                resolved["$sort"] = {n: _resolve_direction(find_field(kind, find(n)), way) for n, way in order.items()}
            elif order is not None:
                resolved["$sort"] = _resolve_direction(element, order)
            return resolved
        case "$push" | "$addToSet", _:
            return store_checked(field.part(ELEMENT), operand)
        case "$pullAll", list() | tuple() | set() | frozenset():
            return [*map(field.part(ELEMENT).store_for_comparison, operand)]
        case "$pull", _:
            return _resolve_element_condition(kind, path, operand)
        case "$rename", _:
            _check_move(field, find_field(kind, _split((), target := resolve_path(kind, operand))), operator)
            return target
        case "$inc" | "$mul", _:
            _check_arithmetic(field, operator, operand)
        case "$currentDate" | "$bit", _ if field.serialized:
            _reject_serialized(field, operator)
    return _store_constant(kind, operand)


def _check_move(source: Field, target: Field, operation: str) -> None:
    """Reject moving or copying a stored value to a field that may store it in another form."""
    paths = {tuple(ELEMENT if name.isdigit() else name for name in each.path) for each in (source, target)}
    if len(paths) > 1 and source.declared != target.declared:
        for field in filter(_has_serializer, (target, source)):
            _reject_serialized(field, operation)


def _check_arithmetic(field: Field, operator: str, operand: Any) -> None:
    """Check an arithmetic operator against the field's type. The collection's schema, if any, checks the result."""
    if field.serialized and field.store(operand) != operand:
        _reject_serialized(field, operator)
    if operator == "$inc" and isinstance(operand, int | float | Decimal) and Decimal(str(operand)).is_finite():
        from fractions import Fraction

        places: list[Any] = [each.constraints.get("decimal_places") for each in field.types if each.kind is Decimal]
        if places and None not in places and Fraction(str(operand)) * 10 ** max(places) % 1:
            raise InvalidUse(f"{field} has at most {max(places)} decimal places, so {operand} cannot be added")


def _resolve_update_pipeline(kind: type, stages: Sequence[Any]) -> Any:
    """Convert the values that an update pipeline sets to their stored forms, and check that their fields exist.

    A field that a later stage unsets is temporary, so it need not exist in the model class.
    """
    resolved, root = _store_constant(kind, stages), find_field(kind, ())
    unset_later: list[Any] = []
    for given, stage in zip(reversed(stages), reversed(resolved), strict=True):
        for name, operand in stage.items() if isinstance(stage, dict) else ():
            if name == "$unset":
                unset_later += operand if isinstance(operand, list) else [operand]
            elif name in ("$set", "$addFields") and isinstance(operand, dict):
                # Allow unknown fields: an expression may read a temporary field, or a field that the class no longer
                # has.
                operand.update(_resolve_comparisons(kind, given[name], allows_unknown=True))
                for path in [each for each in given[name] if each not in unset_later]:
                    field = find_field(kind, _split((), _rename_id(kind, path)))
                    operand[path] = _resolve_assignment(field, given[name][path], operand[path])
            elif _rebuilds_document(name, operand) and _has_serializer(root):
                _reject_serialized(root, name)
    return resolved


def _rebuilds_document(stage: str, operand: Any) -> bool:
    """Return whether a stage replaces the document, or is a projection that does more than select fields."""
    if stage != "$project":
        return stage in ("$replaceWith", "$replaceRoot")
    if isinstance(operand, dict) and not is_operator_condition(operand):
        return any(_rebuilds_document(stage, each) for each in operand.values())
    return not isinstance(operand, int | float)


def _resolve_assignment(field: Field, expression: Any, unserialized: Any) -> Any:
    """Return the expression that an update pipeline assigns to a field, with the field's serializer applied.

    If the field has a serializer, `expression` must consist of constants, because the cluster cannot run Python code on
    a computed value. If the field has no serializer, return `unserialized`: the same expression, which the caller has
    already converted without serializers.
    """
    if not _has_serializer(field):
        return unserialized
    if expression == "$$REMOVE":
        return expression
    if isinstance(expression, Mapping) and not is_operator_condition(expression):
        return {
            name: _resolve_assignment(field.part(name), each, unserialized[name]) for name, each in expression.items()
        }
    is_literal = isinstance(expression, Mapping) and expression.keys() == {"$literal"}
    if not is_literal and not _is_constant(expression):
        _reject_serialized(field, "an expression")
    return {"$literal": store_checked(field, expression["$literal"] if is_literal else expression)}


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
        given = {resolve_path(kind, name): each for name, each in require_single_values(patch).items()}
        if _has_alias(kind) and patch.get("id", "") is None:
            del given["_id"]
        return _resolve_merge(find_field(kind, ()), given)
    resolved = deep_copy(patch)
    for step in resolved:
        if isinstance(step, dict) and isinstance(pointer := step.get("path"), str):
            field = _find_pointed_field(kind, pointer)
            if isinstance(source := step.get("from"), str) and _has_serializer(find_field(kind, ())):
                _check_move(_find_pointed_field(kind, source), field, str(step.get("op")))
            if "value" in step:
                store = field.store_for_comparison if step.get("op") == "test" else partial(store_checked, field)
                step["value"] = store(step["value"])
    return resolved


def _find_pointed_field(kind: type, pointer: str) -> Field:
    names = pointer.split("/")[1:]
    path = tuple([ELEMENT if each == "-" else each.replace("~1", "/").replace("~0", "~") for each in names])
    return find_field(kind, path)


def _resolve_merge(field: Field, patch: Any) -> Any:
    """Resolve a merge patch, in which a dict lists only the fields that change, and None removes a field."""
    if not isinstance(patch, Mapping) or is_operator_condition(patch):
        return None if patch is None else store_checked(field, patch)
    members = {to_stored_key(name): each for name, each in require_single_values(patch).items()}
    return {name: _resolve_merge(field.part(str(name)), each) for name, each in members.items()}


def resolve_request(kind: type | None, body: Mapping[str, Any]) -> Mapping[str, Any]:
    """Resolve the body of a query, an update or a delete, or the options of an index."""
    if kind is None:
        return body
    try:
        resolved = {name: _RESOLVERS[name](kind, each) if name in _RESOLVERS else each for name, each in body.items()}
    except RecursionError:
        raise InvalidUse("this cannot be sent as JSON: it contains itself, or is nested too deeply") from None
    seeds = body["filter"] if body.get("upsert") and isinstance(body.get("filter"), Mapping) else {}
    if sets := [path for path, each in seeds.items() if isinstance(each, set | frozenset) and len(each) > 1]:
        raise InvalidUse(
            f"an upsert cannot take the set {sets[0]!r} from its filter, because a set has no order: "
            "store it as a sorted list or tuple"
        )
    if "array_filters" in body:
        resolved["array_filters"] = _resolve_array_filters(kind, body["array_filters"], resolved.get("update"))
    return resolved


def resolve_operation(kind: type | None, operation: Operation) -> Operation:
    """Resolve an operation of a bulk or a transaction. An insert is validated later, when it has its id."""
    if kind is None or not isinstance(operation, Operation):
        return operation
    # `dataclasses.replace` would run the constructor of a subclass again.
    resolved = copy(operation)
    names = "filter", "update", "array_filters", "upsert"
    parts = {name: getattr(operation, name) for name in names if hasattr(operation, name)}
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
    **dict.fromkeys(("sort", "$sort"), resolve_sort),
    "weights": resolve_fields,
    "projection": resolve_projection,
    "field": resolve_path,
    "update": resolve_update,
    "pipeline": _resolve_pipeline,
}
