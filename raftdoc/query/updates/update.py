"""Updates: operators, a replacement, or a pipeline, from one version of a document to the next. Pure and deterministic.

    update = parse_update({"$inc": {"n": 1}}, None, "/update")
    changed = update.apply(document, filter=filter, context=context, is_insert=False)
    changed is document                           # nothing changed

The time comes from the context, and nothing else is nondeterministic. `is_portable` says whether an update may run
inside apply. Parsing an invalid update raises InvalidQuery. Applying an update that does not fit a document raises
UpdateRefused.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

import orjson

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES, SplitDocument, split_off_bulky_fields
from raftdoc.document.document import encode_value
from raftdoc.document.field_names import RESERVED_TYPE_NAMES
from raftdoc.document.json_writer import encode_json
from raftdoc.document.order import compare
from raftdoc.document.path import MISSING, ValueOrMissing, get_path
from raftdoc.document.tagged import tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery, UpdateRefused, format_for_message
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE, IMMUTABLE_FIELD
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.limits import DOCUMENT_BYTES_MAX
from raftdoc.query.aggregate import Pipeline
from raftdoc.query.context import EvaluationContext
from raftdoc.query.filters.allowance import value_count
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.portable import is_portable
from raftdoc.query.spec_size import LONG_QUERY_LIMITS, PORTABLE_QUERY_LIMITS, SizeLimits, SpecSizeBudget
from raftdoc.query.updates.arrays import (
    has_decimal_option,
    parse_add_to_set,
    parse_pop,
    parse_pull,
    parse_pull_all,
    parse_push,
)
from raftdoc.query.updates.context import UpdateAction, UpdateContext
from raftdoc.query.updates.numbers import (
    TIMESTAMP_TYPE_SPEC,
    is_identical,
    keep_old_if_identical,
    parse_arithmetic,
    parse_bit,
    parse_current_date,
    parse_min_max,
)
from raftdoc.query.updates.paths import (
    check_all_filters_used,
    parse_array_filters,
)
from raftdoc.query.updates.pipeline import find_written_fields, parse_update_pipeline, run_update_pipeline
from raftdoc.query.updates.shapes import Operand, prepare_shape
from raftdoc.query.updates.tree import (
    DOLLAR_PREFIXED_FIELD_CODE,
    ObjectNode,
    apply_to_fields,
)
from raftdoc.query.values.collation import Collation, contains_string

CACHED_UPDATES_MAX: Final = 256
CACHED_UPDATE_BYTES_MAX: Final = 256
"""The longest JSON of an update that is cached in parsed form."""
_SET_OPERATORS: Final = frozenset({"$set", "$setOnInsert"})
_ARITHMETIC_OPERATORS: Final = frozenset({"$inc", "$mul"})
_MIN_MAX_OPERATORS: Final = frozenset({"$min", "$max"})
_CONDITION_OPERATORS: Final = frozenset({"$pull", "$pullAll"})
"""Operators whose arguments are conditions to evaluate, not just values to store."""
_COMPARING_OPERATORS: Final = _MIN_MAX_OPERATORS | {"$push", "$addToSet"}
"""Operators that examine their whole argument for every value."""
APPENDING_OPERATORS: Final = frozenset({"$push", "$addToSet"})
_REARRANGING: Final = frozenset({"$position", "$sort"})


class Update:
    """A parsed update. It has no state, so it can be applied to any number of documents."""

    __slots__ = (
        "_content",
        "_level",
        "_operands",
        "is_portable",
        "is_replacement",
        "paths",
        "reads_time",
        "uses_position",
        "written_fields",
    )

    def __init__(
        self,
        content: ObjectNode | dict[str, JsonValue] | Pipeline,
        *,
        portable: bool,
        operands: _BoundOperands | None = None,
        has_current_date: bool = False,
        uses_position: bool = False,
        level: int = CLUSTER_VERSION_MAX,
    ) -> None:
        self._content = content
        self._operands = operands
        self.paths = b"" if operands is None else encode_json(operands.paths)
        """The paths that the operators name, as a JSON array. Empty for a replacement or a pipeline.

        An operator of `APPENDING_OPERATORS` adds its own name to its path, unless it may rearrange the array.
        """
        self._level = level
        self.is_replacement = isinstance(content, dict)
        self.is_portable = portable
        """Whether it may run inside apply."""
        self.reads_time = has_current_date or not portable
        """Whether it may read the context's time. A portable update has no expressions, and so no `$$NOW`."""
        self.uses_position = uses_position
        """Whether a path has `$`. Then the filter is needed to apply the update."""
        self.written_fields = (
            frozenset(content.children) if isinstance(content, ObjectNode) and content.positional is None else None
        )
        """The top-level fields that the update may change, or None if it may change any."""

    def split_document(self, body: bytes, guard: Filter | None) -> SplitDocument | None:
        """Set aside the bulky fields of a stored document that neither this update nor its guard uses, if any."""
        if len(body) <= WIDE_DOCUMENT_BYTES or not isinstance(self._content, ObjectNode):
            return None
        tested = frozenset() if guard is None else guard.fields
        return None if tested is None else split_off_bulky_fields(body, {"_id", *self._content.children, *tested})

    def apply(
        self,
        document: dict[str, JsonValue],
        *,
        filter: Filter | None,
        context: EvaluationContext,
        is_insert: bool,
        bytes_max: int = DOCUMENT_BYTES_MAX,
    ) -> dict[str, JsonValue]:
        """Return the new document, with `_id` first, or the same object if nothing changes.

        `document` either matches the filter, or is the initial document of an upsert, which may have no `_id`.
        `bytes_max` limits only the changed array elements, so the new document as a whole may still exceed it.

        Raises:
            UpdateRefused: the update cannot be applied to this document.
            TooLarge: the elements alone exceed bytes_max.
        """
        content = self._content
        if isinstance(content, ObjectNode):
            bound, filter = self._operands, None if is_insert else filter
            assert bound is not None
            application = UpdateContext(
                document,
                is_insert,
                context,
                filter,
                bytes_max,
                self._level,
                bound.actions,
                bound.weights,
                bound.filters,
            )
            result = apply_to_fields(content, document, (), application)
            assert isinstance(result, dict), type(result)
            if "_id" not in content.children and content.positional is None and next(iter(document), "") == "_id":
                return result
            changed = result
        elif isinstance(content, dict):
            changed = _apply_replacement(document, content)
        else:
            made = run_update_pipeline(content, document, context)
            # Check the depth: expressions can build values nested too deeply to be serialized.
            encode_value(made)
            changed = _apply_replacement(document, made)
        return _preserve_id(document, changed)


def parse_update(
    spec: JsonValue,
    array_filters: JsonValue = None,
    pointer: str = "",
    level: int = CLUSTER_VERSION_MAX,
    *,
    limits: SizeLimits = LONG_QUERY_LIMITS,
    collation: Collation | None = None,
) -> Update:
    """Parse an update for cluster version `level`. An update that is too large for apply is marked as not portable.

    Raises:
        InvalidQuery: the update is invalid. Errors in `array_filters` point to that sibling field of the update.
    """
    beside = pointer.rpartition("/")[0] + "/array_filters"
    if isinstance(spec, list):
        _check_no_array_filters(array_filters, beside, "a pipeline")
        update = Update(parse_update_pipeline(spec, pointer, collation=collation), portable=False)
        update.written_fields = find_written_fields(spec)
        return update
    if not isinstance(spec, dict):
        detail = f"an update must be an object of operators, a document, or a pipeline, not {format_for_message(spec)}"
        raise InvalidQuery(detail, pointer=pointer, mongo_code=FAILED_TO_PARSE)
    if not next(iter(spec), "").startswith("$"):
        _check_no_array_filters(array_filters, beside, "a replacement")
        has_dollar = check_storable(spec, pointer, level)
        if name := next((name for name in spec if name[:1] == "$"), None):
            detail = (
                f"a replacement cannot have a name that begins with '$' at its top level, as {format_for_message(name)}"
            )
            raise InvalidQuery(detail, pointer=pointer, mongo_code=DOLLAR_PREFIXED_FIELD_CODE)
        return Update(spec, portable=not has_dollar)
    if _is_within_apply_limits(spec, array_filters):
        limits = PORTABLE_QUERY_LIMITS
    else:
        _measure_spec(spec, array_filters, pointer, limits)
    filters = parse_array_filters(array_filters, beside, limits, collation)
    return _parse_operators(spec, filters, pointer, beside, level, limits, collation)


def parse_encoded_update(
    spec: JsonValue,
    text: bytes,
    array_filters: JsonValue,
    level: int = CLUSTER_VERSION_MAX,
    limits: SizeLimits = LONG_QUERY_LIMITS,
) -> Update:
    """Return the update at `/update` as `parse_update` does. `text` is its JSON.

    Short updates are cached: programs send the same few repeatedly, and each replica parses them for each document.
    """
    if len(text) <= CACHED_UPDATE_BYTES_MAX and array_filters is None and isinstance(spec, dict):
        return _parse_cached(text, level, limits)
    return parse_update(spec, array_filters, "/update", level, limits=limits)


@lru_cache(maxsize=CACHED_UPDATES_MAX)
def _parse_cached(text: bytes, level: int, limits: SizeLimits) -> Update:
    return parse_update(orjson.loads(text), None, "/update", level, limits=limits)


def _is_within_apply_limits(spec: dict[str, JsonValue], array_filters: JsonValue) -> bool:
    try:
        return not _measure_spec(spec, array_filters, "", PORTABLE_QUERY_LIMITS).has_long_list
    except InvalidQuery:
        return False


def _measure_spec(
    spec: dict[str, JsonValue], array_filters: JsonValue, pointer: str, limits: SizeLimits
) -> SpecSizeBudget:
    """Count the paths and conditions. Each name of a path counts, but values that are only stored do not.

    Raises:
        InvalidQuery: there are too many.
    """
    count = SpecSizeBudget(pointer, limits)
    count.charge(array_filters)
    for operator, arguments in spec.items():
        if isinstance(arguments, dict):
            paths = [*arguments, *_rename_targets(arguments)] if operator == "$rename" else list(arguments)
            count.charge_parts(sum([path.count(".") for path in paths]))
        if operator in _CONDITION_OPERATORS:
            count.charge(arguments)
        else:
            count.charge_parts(len(arguments) if isinstance(arguments, dict) else 1)
    return count


def _rename_targets(arguments: dict[str, JsonValue]) -> list[str]:
    return [target for target in arguments.values() if isinstance(target, str)]


def _check_no_array_filters(array_filters: JsonValue, pointer: str, what: str) -> None:
    if array_filters is not None:
        raise InvalidQuery(f"{what} cannot have array filters", pointer=pointer, mongo_code=FAILED_TO_PARSE)


def _parse_operators(
    spec: dict[str, Any],
    filters: dict[str, Filter],
    pointer: str,
    filters_pointer: str,
    level: int,
    limits: SizeLimits,
    collation: Collation | None,
) -> Update:
    shape = prepare_shape(spec, filters.keys(), pointer, level)
    bound = _BoundOperands(filters, limits, level, collation)
    for operand in shape.operands:
        bound.add(operand, spec[operand.operator][operand.text])
    if shape.fault is not None:
        raise shape.fault
    check_all_filters_used(filters, shape.used, filters_pointer)
    conditions = [*filters.values(), *bound.conditions]
    if level >= Feature.CHECKED_OPERANDS:
        for condition in conditions:
            condition.validate_for_request()
    portable = limits is PORTABLE_QUERY_LIMITS and not bound.has_later_form and not shape.has_dollar_name
    portable = portable and all(is_portable(condition.root) for condition in conditions)
    portable = portable and not (collation and may_compare_strings(spec))
    return Update(
        shape.root,
        portable=portable,
        operands=bound,
        has_current_date="$currentDate" in spec,
        uses_position=shape.uses_position,
        level=level,
    )


def may_compare_strings(spec: dict[str, Any]) -> bool:
    """Return whether valid operators may compare strings. Then their result depends on the collation."""
    sorts = any(isinstance(each, dict) and "$sort" in each for each in spec.get("$push", {}).values())
    return sorts or any(
        contains_string([*spec[name].values()])
        for name in spec.keys() & {*_MIN_MAX_OPERATORS, *_CONDITION_OPERATORS, "$addToSet"}
    )


class _BoundOperands:
    """The operands of one request, as the actions for the slots of its `UpdateShape`."""

    def __init__(self, filters: dict[str, Filter], limits: SizeLimits, level: int, collation: Collation | None) -> None:
        self._collation = collation
        self._limits = limits
        self._level = level
        self.filters = filters
        self.actions: list[UpdateAction] = []
        self.weights: list[int] = []
        self.paths: list[JsonValue] = []
        self.conditions: list[Filter] = []
        self.has_later_form = False
        """Whether an argument has a form that older releases reject at apply time."""

    def add(self, operand: Operand, argument: JsonValue) -> None:
        operator, text, path, pointer = operand
        if operator == "$rename":
            # `UpdateLeaf.is_active` checks that the source exists.
            self.actions += lambda _, application: get_path(application.root, path), _remove_value
            self.weights += 1, 1
            self.paths += text, argument
            return
        appends = operator in APPENDING_OPERATORS and not (
            isinstance(argument, dict) and _REARRANGING & argument.keys()
        )
        self.paths.append(f"{text}.{operator}" if appends else text)
        if isinstance(argument, dict):
            self.has_later_form |= has_decimal_option(operator, argument)
            self.has_later_form |= operator == "$currentDate" and argument == TIMESTAMP_TYPE_SPEC
        act = self._build_action(operator, argument, pointer)
        is_restricted = text[0] == "$" and operator != "$unset"
        self.actions.append(_restrict_to_inserts(act, path[0], pointer) if is_restricted else act)
        self.weights.append(value_count(argument) if operator in _COMPARING_OPERATORS else 1)
        is_compared = operator in _MIN_MAX_OPERATORS or (operator in _CONDITION_OPERATORS and type(argument) is list)
        if is_compared and self._level >= Feature.CHECKED_OPERANDS:
            # A value such as `{"$numberInt": "5"}` would be compared as an object, and silently change nothing.
            self.check_value(argument, pointer)

    def check_value(self, value: JsonValue, pointer: str) -> None:
        """Check a value that is stored, or compared with stored ones."""
        if type(value) is dict or type(value) is list:
            self.has_later_form |= check_storable(value, pointer, self._level)

    def _build_action(self, operator: str, argument: JsonValue, pointer: str) -> UpdateAction:
        if operator in _SET_OPERATORS:
            self.check_value(argument, pointer)
            return lambda value, application: keep_old_if_identical(value, argument)
        if operator in _ARITHMETIC_OPERATORS:
            return parse_arithmetic(operator, argument, pointer)
        if operator in _MIN_MAX_OPERATORS:
            return parse_min_max(operator, argument, pointer, self.check_value, self._collation)
        match operator:
            case "$unset":
                return _remove_value
            case "$push":
                return parse_push(argument, pointer, self.check_value, self._collation)
            case "$addToSet":
                return parse_add_to_set(argument, pointer, self.check_value, self._collation)
            case "$pop":
                return parse_pop(argument, pointer)
            case "$pullAll":
                return parse_pull_all(argument, pointer, self._collation)
            case "$bit":
                return parse_bit(argument, pointer)
            case "$currentDate":
                return parse_current_date(argument, pointer)
        assert operator == "$pull", operator
        act, condition = parse_pull(argument, pointer, self._limits, self._collation)
        if condition is not None:
            self.conditions.append(condition)
        return act


def _restrict_to_inserts(act: UpdateAction, name: str, pointer: str) -> UpdateAction:
    """Wrap the action on a top-level name that begins with `$`. As in MongoDB, only an upsert's insert may write it."""

    def act_on_insert(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
        changed = act(value, application)
        if changed is not value and not application.is_insert:
            detail = f"The dollar ($) prefixed field {format_for_message(name)} can only be set in a new document"
            raise UpdateRefused(detail, pointer=pointer, mongo_code=DOLLAR_PREFIXED_FIELD_CODE)
        return changed

    return act_on_insert


def _remove_value(value: ValueOrMissing, application: UpdateContext) -> ValueOrMissing:
    return MISSING


def _apply_replacement(document: dict[str, JsonValue], replacement: dict[str, JsonValue]) -> dict[str, JsonValue]:
    changed = dict(replacement)
    if "_id" in document and "_id" not in replacement:
        changed = {"_id": document["_id"], **changed}
    return document if is_identical(document, changed) else changed


def _preserve_id(before: dict[str, JsonValue], after: dict[str, JsonValue]) -> dict[str, JsonValue]:
    """Return the document with its `_id` first and in its original representation.

    Raises:
        UpdateRefused: the `_id` has changed or is gone.
    """
    if after is before or "_id" not in before:
        return after
    id_ = before["_id"]
    if after.get("_id", MISSING) is not id_ and ("_id" not in after or compare(after["_id"], id_)):
        raise UpdateRefused("an update cannot change _id", pointer="/update", mongo_code=IMMUTABLE_FIELD)
    if next(iter(after)) == "_id" and after["_id"] is id_:
        return after
    return {"_id": id_, **{name: value for name, value in after.items() if name != "_id"}}


def check_storable(value: JsonValue, pointer: str, level: int) -> bool:
    """Reject type tags as field names, except in tagged scalars. Return whether any other field name starts with `$`.

    The content of a tagged scalar is validated later, with the document. Below cluster version 3, all names that start
    with `$` are rejected.

    Raises:
        InvalidQuery: a name cannot be stored (error code 52).
    """
    has_dollar = False
    if isinstance(value, list):
        for element in value:
            has_dollar |= check_storable(element, pointer, level)
    elif isinstance(value, dict) and tag_of(value) is None:
        for name, member in value.items():
            if level < Feature.EXTENDED_NAMES and name.startswith("$"):
                detail = f"the name {name!r} begins with '$' and cannot be stored"
                raise InvalidQuery(detail, pointer=pointer, mongo_code=DOLLAR_PREFIXED_FIELD_CODE)
            if name in RESERVED_TYPE_NAMES:
                detail = f"the name {name!r} is reserved for a type of value, and cannot be stored"
                raise InvalidQuery(detail, pointer=pointer, mongo_code=DOLLAR_PREFIXED_FIELD_CODE)
            has_dollar |= check_storable(member, pointer, level) or name.startswith("$")
    return has_dollar
