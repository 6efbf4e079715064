"""`$group`, `$sortByCount` and `$bucket`: stages that aggregate documents into groups.

A group takes one entry of a dict. The speed is limited by the evaluation of `_id` and of the operands. For several
nodes, call `GroupTable.partial_results` on each node, and `GroupTable.merge` on one (see `query.sharded.groups`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from raftdoc.document import encode_key
from raftdoc.document.path import MISSING, is_object
from raftdoc.errors import escape_pointer_token, format_for_message
from raftdoc.limits import INTEGER_MAX
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.expressions.scope import Value
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.stages.accumulators import AccumulatedField, parse_accumulated_field
from raftdoc.query.stages.group_table import GroupTable
from raftdoc.query.stages.sort import add_document, sorted_documents
from raftdoc.query.stages.stage import (
    Document,
    DocumentStream,
    StageBuilder,
    StageParseContext,
    with_periodic_pauses,
)
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.literals import child_pointer, invalid_query_error, wrong_type_error
from raftdoc.query.values.numbers import is_number
from raftdoc.query.values.order import order_key
from raftdoc.query.values.type_names import type_name


@dataclass(frozen=True, slots=True)
class GroupStage:
    key: Expression
    """The expression whose value is the `_id` of the document's group."""
    fields: tuple[AccumulatedField, ...]
    pointer: str
    only_name: str | None = None
    """The field name, if `_id` is an object with a single field. A missing value counts as null there, just as in a
    scalar `_id`.
    """
    by_count: bool = False
    """Whether the largest groups come first, as in `$sortByCount`."""
    spec: Value = None
    """The specification of a `$group`, for the planner."""
    collation: Collation | None = None

    def create_group_table(self, context: EvaluationContext) -> GroupTable:
        """Return an empty set of groups."""
        return GroupTable(self.fields, self.pointer, context, self.key, collation=self.collation)

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        folder = self.create_group_table(context)
        yield from self.accumulate(documents, folder)
        yield from self.results(folder, context)

    def accumulate(self, documents: Iterable[Document | None], folder: GroupTable) -> Iterator[None]:
        """Add documents to the groups. Yields only pauses."""
        run_id, add, frame = self.key.run, folder.add, folder.frame
        for document in documents:
            if document is None:
                yield from folder.run_pending_work()
                yield None
                continue
            frame[0] = document
            id = run_id(frame)
            if id is MISSING:
                id = None
            elif self.only_name is not None and not id:
                id = {self.only_name: None}
            if add(id):
                yield from folder.run_pending_work()

    def results(self, folder: GroupTable, context: EvaluationContext) -> DocumentStream:
        """Return the output for the groups."""
        if self.by_count:
            yield from _sort_groups(folder, _count_descending_key, self.pointer, context)
        else:
            yield from with_periodic_pauses(folder.results(), context)


def _sort_groups(
    folder: GroupTable, key_of: Callable[[Document], bytes], pointer: str, context: EvaluationContext
) -> DocumentStream:
    """Yield the groups sorted by a key. Ties are in the order of the groups' first documents."""
    sorter = ExternalSorter(None, pointer, context)
    for group in with_periodic_pauses(folder.results(), context):
        if group is None:
            yield None
        elif add_document(sorter, key_of(group), group):
            yield from sorter.trim_or_spill()
    yield from sorted_documents(sorter, context)


def _count_descending_key(group: Document) -> bytes:
    count: int = group["count"]
    return (INTEGER_MAX - count).to_bytes(8, "big")


def build_group(spec: Value, pointer: str, setting: StageParseContext) -> GroupStage:
    """Parse `$group`: an object with an `_id` and accumulated fields. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$group needs an object, not {type_name(spec)}", pointer, 15947)
    fields = [
        parse_accumulated_field(name, value, child_pointer(pointer, name), setting)
        for name, value in spec.items()
        if name != "_id"
    ]
    if "_id" not in spec:
        raise invalid_query_error("$group needs the member _id", pointer, 15955)
    id = spec["_id"]
    _check_id(id, f"{pointer}/_id")
    only_name = next(iter(id)) if is_object(id) and len(id) == 1 else None
    if only_name is not None and only_name[:1] == "$":
        only_name = None
    return GroupStage(
        setting.compile_expression(id, f"{pointer}/_id"),
        tuple(fields),
        pointer,
        only_name,
        spec=spec,
        collation=setting.collation,
    )


def _check_id(spec: Value, pointer: str) -> None:
    """Reject an `_id` that looks like an inclusion projection: `{"_id": {"a": 1}}`."""
    if not is_object(spec) or not spec or next(iter(spec))[:1] == "$":
        return
    for name, member in spec.items():
        if isinstance(member, bool) or is_number(member):
            raise invalid_query_error(
                f"a group cannot include or exclude fields: give an expression instead of {format_for_message(member)}",
                f"{pointer}/{escape_pointer_token(name)}",
                17390,
            )


def build_sort_by_count(spec: Value, pointer: str, setting: StageParseContext) -> GroupStage:
    """Parse `$sortByCount`: a field path or an expression. Raises InvalidQuery if it is invalid."""
    if is_object(spec):
        if len(spec) != 1 or next(iter(spec))[:1] != "$":
            raise invalid_query_error("$sortByCount needs a field path or one expression", pointer, 40147)
    elif not isinstance(spec, str):
        raise invalid_query_error(
            f"$sortByCount needs a field path or an expression, not {type_name(spec)}", pointer, 40149
        )
    elif spec[:1] != "$":
        raise invalid_query_error("the field path of $sortByCount must begin with '$'", pointer, 40148)
    count = parse_accumulated_field("count", {"$sum": 1}, pointer, setting)
    return GroupStage(
        setting.compile_expression(spec, pointer), (count,), pointer, by_count=True, collation=setting.collation
    )


@dataclass(frozen=True, slots=True)
class BucketStage:
    key: Expression
    """The expression whose value selects the bucket."""
    boundaries: tuple[Value, ...]
    default: Value
    """The bucket for values outside the boundaries. If MISSING, such a value is an error."""
    fields: tuple[AccumulatedField, ...]
    pointer: str
    collation: Collation | None = None

    def create_group_table(self, context: EvaluationContext) -> GroupTable:
        """Return an empty set of buckets."""
        return GroupTable(self.fields, self.pointer, context, self.key)

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        folder = self.create_group_table(context)
        yield from self.accumulate(documents, folder)
        yield from self.results(folder, context)

    def accumulate(self, documents: Iterable[Document | None], folder: GroupTable) -> Iterator[None]:
        """Add documents to the buckets. Yields only pauses."""
        bucket_of, frame = self.build_bucket_finder(), folder.frame
        for document in documents:
            if document is None:
                yield from folder.run_pending_work()
                yield None
                continue
            frame[0] = document
            if folder.add(bucket_of(self.key.run(frame))):
                yield from folder.run_pending_work()

    def results(self, folder: GroupTable, context: EvaluationContext) -> DocumentStream:
        """Return the output for the buckets, in the order of their boundaries."""
        key_of = with_collation(self.collation, encode_key)
        return _sort_groups(folder, lambda bucket: key_of(bucket["_id"]), self.pointer, context)

    def build_bucket_finder(self) -> Callable[[Value], Value]:
        """Return the function that gives the `_id` of the bucket for a value."""
        key_of = with_collation(self.collation, order_key)
        keys = [key_of(boundary) for boundary in self.boundaries]

        def find(value: Value) -> Value:
            position = bisect_right(keys, key_of(value))
            if 0 < position < len(keys):
                return self.boundaries[position - 1]
            if self.default is MISSING:
                raise invalid_query_error(
                    "a value is outside the boundaries, and there is no default", self.pointer, 40066
                )
            return self.default

        return find


def build_bucket(spec: Value, pointer: str, setting: StageParseContext) -> BucketStage:
    """Parse `$bucket`: an object with groupBy, boundaries and options. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$bucket needs an object, not {type_name(spec)}", pointer, 40201)
    boundaries: list[Value] = []
    default: Value = MISSING
    fields = parse_output_fields({}, pointer, setting, not_object=40196)
    for name, value in spec.items():
        below = f"{pointer}/{escape_pointer_token(name)}"
        if name == "groupBy":
            if not is_path_or_expression(value):
                raise wrong_type_error("groupBy", "a field path or an expression", value, below, 40202)
        elif name == "boundaries":
            boundaries = _parse_boundaries(value, below, setting)
        elif name == "default":
            default = _parse_constant(value, below, setting, 40195)
        elif name == "output":
            fields = parse_output_fields(spec, pointer, setting, not_object=40196)
        else:
            raise invalid_query_error(f"$bucket has no member {format_for_message(name)}", below, 40197)
    if "groupBy" not in spec or not boundaries:
        raise invalid_query_error("$bucket needs groupBy and boundaries", pointer, 40198)
    key_of = with_collation(setting.collation, order_key)
    if default is not MISSING and key_of(boundaries[0]) <= key_of(default) < key_of(boundaries[-1]):
        raise invalid_query_error("default must be outside the boundaries", f"{pointer}/default", 40199)
    by = setting.compile_expression(spec["groupBy"], f"{pointer}/groupBy")
    return BucketStage(by, tuple(boundaries), default, fields, pointer, setting.collation)


def is_path_or_expression(spec: Value) -> bool:
    """Return whether a value is allowed as `groupBy`."""
    if isinstance(spec, str):
        return spec[:1] == "$"
    return is_object(spec) and len(spec) == 1 and next(iter(spec))[:1] == "$"


def _parse_constant(spec: Value, pointer: str, setting: StageParseContext, mongo_code: int) -> Value:
    expression = setting.compile_expression(spec, pointer)
    if not expression.is_constant:
        raise invalid_query_error("this value must be a constant", pointer, mongo_code)
    return expression.constant


def _parse_boundaries(spec: Value, pointer: str, setting: StageParseContext) -> list[Value]:
    if not isinstance(spec, list):
        raise wrong_type_error("boundaries", "an array", spec, pointer, 40200)
    if len(spec) < 2:
        raise invalid_query_error(f"boundaries must have at least two values, not {len(spec)}", pointer, 40192)
    values = [
        _parse_constant(element, f"{pointer}/{position}", setting, 40191) for position, element in enumerate(spec)
    ]
    keys = [*map(with_collation(setting.collation, order_key), values)]
    for position, (low, high) in enumerate(pairwise(keys)):
        if low[0] != high[0]:
            detail = (
                f"the boundaries must have the same type, not {type_name(values[position])} and "
                f"{type_name(values[position + 1])}"
            )
            raise invalid_query_error(detail, f"{pointer}/{position + 1}", 40193)
        if low >= high:
            raise invalid_query_error("the boundaries must ascend", f"{pointer}/{position + 1}", 40194)
    return values


def parse_output_fields(
    spec: Mapping[str, Value], pointer: str, setting: StageParseContext, *, not_object: int
) -> tuple[AccumulatedField, ...]:
    """Return the accumulated fields of `output`. The default is the count.

    Raises:
        InvalidQuery: it is not an object of accumulated fields.
    """
    if "output" not in spec:
        at = f"{pointer}/output"
        return (parse_accumulated_field("count", {"$sum": 1}, at, setting, is_group=False),)
    output, below = spec["output"], f"{pointer}/output"
    if not is_object(output):
        raise wrong_type_error("output", "an object", output, below, not_object)
    if "_id" in output:
        raise invalid_query_error(
            "output cannot have an _id: the _id of a bucket is its lower boundary", f"{below}/_id", 15948
        )
    return tuple(
        parse_accumulated_field(name, value, child_pointer(below, name), setting, is_group=False)
        for name, value in output.items()
    )


BUILDERS: Final[Mapping[str, StageBuilder]] = {
    "$group": build_group,
    "$sortByCount": build_sort_by_count,
    "$bucket": build_bucket,
}
