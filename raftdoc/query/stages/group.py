"""`$group`, `$sortByCount`, `$bucket`: documents folded into groups.

A group takes one entry of a dict. The speed is limited by the evaluation of `_id` and of the operands. For several
nodes, call `Folder.partials` on each node, and `Folder.merge` on one (see `query.spread.groups`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from raftdoc.document.path import MISSING, is_object
from raftdoc.errors import escaped, shown
from raftdoc.limits import INTEGER_MAX
from raftdoc.query.accumulators.accumulator import Accumulator
from raftdoc.query.context import Context
from raftdoc.query.expressions.parsed import Expression
from raftdoc.query.expressions.scope import Value, fault
from raftdoc.query.sorter import Sorter
from raftdoc.query.stages.accumulators import SORTING, Field, parse_field
from raftdoc.query.stages.stage import (
    FIELD_BYTES,
    PAUSE_DOCUMENTS,
    Document,
    Items,
    Meter,
    Setting,
    StageBuilder,
    frame_of,
    paced,
)
from raftdoc.query.values.numbers import is_number
from raftdoc.query.values.order import identity_key, order_key
from raftdoc.query.values.type_names import type_name

_GROUP_BYTES: Final = 100
"""The size that is counted for a group besides its `_id`."""


class Group(NamedTuple):
    id: Value
    states: list[Accumulator]
    adds: list[Callable[[Value], bool | None]]
    """The method of each state, looked up only once."""


class Folder:
    """The groups of one run."""

    def __init__(self, fields: tuple[Field, ...], pointer: str, context: Context, *others: Expression) -> None:
        """`others` are expressions that the caller evaluates in the same frame."""
        self._fields = fields
        self._context = context
        self._groups: dict[Hashable, Group] = {}
        self._meter = Meter(pointer, context)
        self._runs = [field.expression.run for field in fields]
        self._holds = [self._hold_of(field) for field in fields]
        self._grows = any(field.grows for field in fields)
        self._full: list[Accumulator] = []
        self.frame = frame_of(context, *others, *(field.expression for field in fields))
        """The frame. Its slot 0 has the document for `add`."""

    def add(self, id: Value) -> None:
        """Add the document in the frame to the group with an id.

        Raises:
            InvalidQuery: an accumulator cannot take a value, or the groups hold too much.
        """
        group = self._groups.get(id if type(id) is str else identity_key(id)) or self.new_group(id)
        if self._grows:
            self._add_measured(group)
            return
        frame = self.frame
        for add, run in zip(group.adds, self._runs):  # noqa: B905 - as long as each other, and it is the hot loop
            add(run(frame))

    def _add_measured(self, group: Group) -> None:
        frame = self.frame
        for run, hold, state, add in zip(self._runs, self._holds, group.states, group.adds):  # noqa: B905 - as above
            value = run(frame)
            if hold is not None and value is not MISSING:
                hold(value)
            if add(value):
                self._full.append(state)

    def _hold_of(self, field: Field) -> Callable[[Value], None] | None:
        """Return a function that measures the values of a field. None: it keeps none, or counts them itself."""
        if not field.grows or field.measures_itself:
            return None
        if field.holds_numbers:
            return self._meter.hold_number
        # Not by a method of its own: in a circle, all that the groups hold would wait for the garbage collector.
        return self._meter.keep if field.keeps_all else self._meter.hold

    def settle(self) -> Iterator[None]:
        """Yield pauses while accumulators with many values sort them. Call this now and then."""
        while self._full:
            yield from _settled(self._full.pop())

    def new_group(self, id: Value) -> Group:
        """Add the group with an id.

        Raises:
            InvalidQuery: the groups hold too much.
        """
        self._meter.hold(id)
        self._meter.hold_bytes(_GROUP_BYTES + FIELD_BYTES * len(self._fields))
        states = [field.make(id, self._context, self._meter) for field in self._fields]
        group = Group(id, states, [state.add for state in states])
        self._groups[identity_key(id)] = group
        if self._context.held is not None:
            self._context.held.append(group)
        return group

    def partials(self) -> Iterator[list[Value]]:
        """Yield the groups as JSON values, for `merge` on another node."""
        for group in self._groups.values():
            yield [group.id, *(state.partial() for state in group.states)]

    def merge(self, partials: Iterable[list[Value]]) -> None:
        """Add the groups of another node.

        Raises:
            InvalidQuery: the groups hold too much.
        """
        for id, *states in partials:
            group = self._groups.get(identity_key(id)) or self.new_group(id)
            for state, partial, hold in zip(group.states, states, self._holds, strict=True):
                if hold is not None:
                    self._meter.hold(partial)
                state.merge(partial)

    def results(self) -> Items:
        """Yield one document for each group, in the order of the groups' first documents, with pauses."""
        names = [field.name for field in self._fields]
        for group in self._groups.values():
            document = {"_id": group.id}
            for name, state in zip(names, group.states, strict=True):
                if self._grows:
                    yield from _settled(state)
                document[name] = state.result()
            yield document


def _settled(state: Accumulator) -> Iterator[None]:
    return state.settle() if isinstance(state, SORTING) else iter(())


@dataclass(frozen=True, slots=True)
class GroupStage:
    key: Expression
    """The expression whose value is the `_id` of the document's group."""
    fields: tuple[Field, ...]
    pointer: str
    only_name: str | None = None
    """The only member of an `_id` that is an object. A missing value counts as null there, as it does alone."""
    by_count: bool = False
    """Whether the largest groups come first, as in `$sortByCount`."""

    def folder(self, context: Context) -> Folder:
        """Return an empty set of groups."""
        return Folder(self.fields, self.pointer, context, self.key)

    def run(self, documents: Iterable[Document | None], context: Context) -> Items:
        folder = self.folder(context)
        yield from self.fold(documents, folder)
        yield from self.results(folder, context)

    def fold(self, documents: Iterable[Document | None], folder: Folder) -> Iterator[None]:
        """Add documents to the groups. Yields only pauses."""
        run_id, add, frame = self.key.run, folder.add, folder.frame
        for document in documents:
            if document is None:
                yield from folder.settle()
                yield None
                continue
            frame[0] = document
            id = run_id(frame)
            if id is MISSING:
                id = None
            elif self.only_name is not None and not id:
                id = {self.only_name: None}
            add(id)

    def results(self, folder: Folder, context: Context) -> Items:
        """Return the output for the groups."""
        if self.by_count:
            yield from _largest_first(folder, self.pointer, context)
        else:
            yield from paced(folder.results(), context)


def _largest_first(folder: Folder, pointer: str, context: Context) -> Items:
    """Yield the groups by their counts. Equal ones are in the order of their first documents."""
    sorter = Sorter(None, pointer)
    for place, group in enumerate(folder.results(), 1):
        if group is None:
            yield None
            continue
        key = (INTEGER_MAX - group["count"]).to_bytes(8, "big") + place.to_bytes(8, "big")
        sorter.add(key, group, 0)
        if not place % PAUSE_DOCUMENTS:
            yield None
    yield from paced((group for _, group in sorter.rows()), context)


def build_group(spec: Value, pointer: str, setting: Setting) -> GroupStage:
    """Raise InvalidQuery unless it is an object with an `_id` and accumulated fields."""
    if not is_object(spec):
        raise fault(f"$group needs an object, not {type_name(spec)}", pointer, 15947)
    fields = []
    for name, value in spec.items():
        if name != "_id":
            fields.append(parse_field(name, value, f"{pointer}/{escaped(name)}", setting.variables, setting.reading))
    if "_id" not in spec:
        raise fault("$group needs the member _id", pointer, 15955)
    id = spec["_id"]
    _check_id(id, f"{pointer}/_id")
    only_name = next(iter(id)) if is_object(id) and len(id) == 1 else None
    if only_name is not None and only_name[:1] == "$":
        only_name = None
    return GroupStage(setting.expression(id, f"{pointer}/_id"), tuple(fields), pointer, only_name)


def _check_id(spec: Value, pointer: str) -> None:
    """Refuse a specification that looks like an inclusion: `{"_id": {"a": 1}}`."""
    if not is_object(spec) or not spec or next(iter(spec))[:1] == "$":
        return
    for name, member in spec.items():
        if isinstance(member, bool) or is_number(member):
            raise fault(
                f"a group cannot include or exclude fields: give an expression instead of {shown(member)}",
                f"{pointer}/{escaped(name)}",
                17390,
            )


def build_sort_by_count(spec: Value, pointer: str, setting: Setting) -> GroupStage:
    """Raise InvalidQuery unless it is a field path or an expression."""
    if is_object(spec):
        if len(spec) != 1 or next(iter(spec))[:1] != "$":
            raise fault("$sortByCount needs a field path or one expression", pointer, 40147)
    elif not isinstance(spec, str):
        raise fault(f"$sortByCount needs a field path or an expression, not {type_name(spec)}", pointer, 40149)
    elif spec[:1] != "$":
        raise fault("the field path of $sortByCount must begin with '$'", pointer, 40148)
    count = parse_field("count", {"$sum": 1}, pointer, setting.variables, setting.reading)
    return GroupStage(setting.expression(spec, pointer), (count,), pointer, by_count=True)


@dataclass(frozen=True, slots=True)
class Bucket:
    key: Expression
    """The expression whose value decides about the bucket."""
    boundaries: tuple[Value, ...]
    default: Value
    """MISSING: a value outside the boundaries is refused."""
    fields: tuple[Field, ...]
    pointer: str

    def folder(self, context: Context) -> Folder:
        """Return an empty set of buckets."""
        return Folder(self.fields, self.pointer, context, self.key)

    def run(self, documents: Iterable[Document | None], context: Context) -> Items:
        folder = self.folder(context)
        yield from self.fold(documents, folder)
        yield from self.results(folder, context)

    def fold(self, documents: Iterable[Document | None], folder: Folder) -> Iterator[None]:
        """Add documents to the buckets. Yields only pauses."""
        bucket_of, frame = self._finder(), folder.frame
        for document in documents:
            if document is None:
                yield from folder.settle()
                yield None
                continue
            frame[0] = document
            folder.add(bucket_of(self.key.run(frame)))

    def results(self, folder: Folder, context: Context) -> Items:
        """Return the output for the buckets, in the order of their boundaries."""
        buckets: list[Document] = []
        for bucket in folder.results():
            if bucket is None:
                yield None
            else:
                buckets.append(bucket)
        buckets.sort(key=lambda bucket: order_key(bucket["_id"]))
        yield from paced(buckets, context)

    def _finder(self) -> Callable[[Value], Value]:
        keys = [order_key(boundary) for boundary in self.boundaries]

        def find(value: Value) -> Value:
            place = bisect_right(keys, order_key(value))
            if 0 < place < len(keys):
                return self.boundaries[place - 1]
            if self.default is MISSING:
                raise fault("a value is outside the boundaries, and there is no default", self.pointer, 40066)
            return self.default

        return find


def build_bucket(spec: Value, pointer: str, setting: Setting) -> Bucket:
    """Raise InvalidQuery unless it is an object with groupBy, boundaries and related members."""
    if not is_object(spec):
        raise fault(f"$bucket needs an object, not {type_name(spec)}", pointer, 40201)
    boundaries: list[Value] = []
    default: Value = MISSING
    fields = output_fields({}, pointer, setting, not_object=40196)
    for name, value in spec.items():
        below = f"{pointer}/{escaped(name)}"
        if name == "groupBy":
            if not is_path_or_expression(value):
                raise fault(f"groupBy must be a field path or an expression, not {type_name(value)}", below, 40202)
        elif name == "boundaries":
            boundaries = _boundaries(value, below, setting)
        elif name == "default":
            default = _constant(value, below, setting, 40195)
        elif name == "output":
            fields = output_fields(spec, pointer, setting, not_object=40196)
        else:
            raise fault(f"$bucket has no member {shown(name)}", below, 40197)
    if "groupBy" not in spec or not boundaries:
        raise fault("$bucket needs groupBy and boundaries", pointer, 40198)
    if default is not MISSING and order_key(boundaries[0]) <= order_key(default) < order_key(boundaries[-1]):
        raise fault("default must be outside the boundaries", f"{pointer}/default", 40199)
    by = setting.expression(spec["groupBy"], f"{pointer}/groupBy")
    return Bucket(by, tuple(boundaries), default, fields, pointer)


def is_path_or_expression(spec: Value) -> bool:
    """Return whether a value is possible for groupBy."""
    if isinstance(spec, str):
        return spec[:1] == "$"
    return is_object(spec) and len(spec) == 1 and next(iter(spec))[:1] == "$"


def _constant(spec: Value, pointer: str, setting: Setting, mongo_code: int) -> Value:
    expression = setting.expression(spec, pointer)
    if not expression.is_constant:
        raise fault("this value must be a constant", pointer, mongo_code)
    return expression.constant


def _boundaries(spec: Value, pointer: str, setting: Setting) -> list[Value]:
    if not isinstance(spec, list):
        raise fault(f"boundaries must be an array, not {type_name(spec)}", pointer, 40200)
    if len(spec) < 2:
        raise fault(f"boundaries must have at least two values, not {len(spec)}", pointer, 40192)
    values = [_constant(element, f"{pointer}/{place}", setting, 40191) for place, element in enumerate(spec)]
    keys = [order_key(value) for value in values]
    for place, (low, high) in enumerate(pairwise(keys)):
        if low[0] != high[0]:
            detail = (
                f"the boundaries must have the same type, not {type_name(values[place])} and "
                f"{type_name(values[place + 1])}"
            )
            raise fault(detail, f"{pointer}/{place + 1}", 40193)
        if low >= high:
            raise fault("the boundaries must ascend", f"{pointer}/{place + 1}", 40194)
    return values


def output_fields(spec: Mapping[str, Value], pointer: str, setting: Setting, *, not_object: int) -> tuple[Field, ...]:
    """Return the accumulated fields of `output`. The default is the count.

    Raises:
        InvalidQuery: it is not an object of accumulated fields.
    """
    if "output" not in spec:
        at = f"{pointer}/output"
        return (parse_field("count", {"$sum": 1}, at, setting.variables, setting.reading, is_group=False),)
    output, below = spec["output"], f"{pointer}/output"
    if not is_object(output):
        raise fault(f"output must be an object, not {type_name(output)}", below, not_object)
    if "_id" in output:
        raise fault("output cannot have an _id: the _id of a bucket is its lower boundary", f"{below}/_id", 15948)
    return tuple(
        parse_field(name, value, f"{below}/{escaped(name)}", setting.variables, setting.reading, is_group=False)
        for name, value in output.items()
    )


BUILDERS: Final[Mapping[str, StageBuilder]] = {
    "$group": build_group,
    "$sortByCount": build_sort_by_count,
    "$bucket": build_bucket,
}
