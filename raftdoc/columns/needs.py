"""Computes the paths that stages read, as a tree. Arrays add no level: their elements share the array's node."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, Final

from raftdoc.columns.loops import BODY_OPERANDS, is_variable_reference, is_vectorisable, loop_variable, walk_expression
from raftdoc.columns.steps import ColumnarUnsupported
from raftdoc.document.path import Path, is_array_index, is_object
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.expressions.fields_read import find_fields_read, is_field_path
from raftdoc.query.expressions.scope import NOT_CONSTANT
from raftdoc.query.filters import ast
from raftdoc.query.projections.tree import ComputedLeaf, IncludeLeaf, ProjectionBranch
from raftdoc.query.sort import Sort
from raftdoc.query.stages.accumulators import AccumulatedField
from raftdoc.query.stages.facet import Facet
from raftdoc.query.stages.fields import SetFieldsPlan, SetStage
from raftdoc.query.stages.group import BucketStage, GroupStage
from raftdoc.query.stages.joins import Lookup
from raftdoc.query.stages.plain import Count, Limit, Match, Project, Skip
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import Stage
from raftdoc.query.stages.unwind import Unwind

GROUPING_STAGES: Final = (GroupStage, BucketStage, Count, Facet)
"""Stages that build new documents. Later stages cannot read any other path of the collection."""
PASS_THROUGH_STAGES: Final = (Match, SortStage, Skip, Limit)
"""Stages that pass documents through unchanged."""
TYPE_ONLY_OPERATORS: Final = frozenset({"$type", "$isNumber", "$isArray"})
"""Operators whose result depends only on the type of their operand."""
FACET_DOCUMENTS_MAX: Final = 5000
PATHS_MAX: Final = 100
DEPTH_MAX: Final = 16


@dataclass(slots=True)
class NeededPaths:
    members: dict[str, NeededPaths] = field(default_factory=dict)
    is_whole: bool = False
    """Whether the object is needed with all its fields. If not, only the fields in `members` are read.

    At the root, it means that a stage fetches some whole documents. The columns still cover only `members`.
    """

    def add_path(self, path: Path) -> NeededPaths:
        """Add a path to the tree, and return the node at its end.

        Raises:
            ColumnarUnsupported: the path is too deep, or has a name that the decoder does not support.
        """
        if len(path) > DEPTH_MAX or not all(map(_is_plain_name, path)):
            raise ColumnarUnsupported("a path is very long, or has a name with a special character")
        need = self
        for name in path:
            need = need.members.setdefault(name, NeededPaths())
        return need

    def add_whole(self, path: Path) -> None:
        self.add_path(path).is_whole = True

    def merge(self, other: NeededPaths) -> NeededPaths:
        """Merge another tree into this one, and return this one."""
        self.is_whole |= other.is_whole
        for name, member in other.members.items():
            self.members.setdefault(name, NeededPaths()).merge(member)
        return self

    def covers(self, other: NeededPaths) -> bool:
        is_below = all(name in self.members and self.members[name].covers(each) for name, each in other.members.items())
        return is_below and self.is_whole >= other.is_whole

    @property
    def path_count(self) -> int:
        return sum([1 + member.path_count for member in self.members.values()])


def _is_plain_name(name: str) -> bool:
    return bool(name) and name[0] != "$" and name.isprintable() and '"' not in name and "\\" not in name


def stages_through_grouping(stages: Sequence[Stage]) -> Sequence[Stage]:
    """Return the stages up to and including the first one that groups or counts.

    Raises:
        ColumnarUnsupported: there is no such stage, or a `$limit` would let the row engine stop scanning early.
    """
    for position, stage in enumerate(stages):
        if isinstance(stage, GROUPING_STAGES):
            before = [type(each) for each in stages[:position]]
            if Limit in before and SortStage not in before[: before.index(Limit)]:
                raise ColumnarUnsupported("a $limit ends the scan early")
            return stages[: position + 1]
    raise ColumnarUnsupported("the result has whole documents")


def paging_stages(stages: Sequence[Stage]) -> Sequence[Stage]:
    """Return the leading stages of a non-grouping `$facet` pipeline that select a small page of stored documents.

    Return an empty sequence if the pipeline does not have this form.
    """
    if not any(isinstance(stage, GROUPING_STAGES) for stage in stages):
        for position, stage in enumerate(takewhile(lambda each: isinstance(each, PASS_THROUGH_STAGES), stages)):
            if isinstance(stage, Limit) and stage.count <= FACET_DOCUMENTS_MAX:
                return stages[: position + 1]
    return ()


def keeps_whole_documents(field: AccumulatedField) -> bool:
    """Return whether an accumulator keeps a few whole documents of each group."""
    return field.expression.spec == "$$ROOT" and (field.operator in ("$first", "$last") or field.ranking is not None)


def find_needed_paths(stages: Sequence[Stage]) -> tuple[NeededPaths, dict[int, NeededPaths]]:
    """Return the paths that the stages read from their input, and those that each `$lookup` reads (by position).

    The output of the last stage is assumed not to be read.

    Raises:
        ColumnarUnsupported: the paths that a stage reads cannot be determined.
    """
    need, joined = NeededPaths(), {}
    for position, stage in reversed(list(enumerate(stages))):
        if need.is_whole and not isinstance(stage, PASS_THROUGH_STAGES):
            raise ColumnarUnsupported("a stage reads whole documents that an earlier one has changed")
        if isinstance(stage, Lookup):
            joined[position] = _add_lookup(need, stage)
        elif isinstance(stage, Project):
            need = _paths_before_projection(need, stage)
        else:
            _add_stage(need, stage)
    return need, joined


def _add_stage(need: NeededPaths, stage: Stage) -> None:
    match stage:
        case Match():
            add_filter(need, stage.filter.root)
        case SortStage():
            add_sort(need, stage.sort)
        case Unwind():
            need.add_path(stage.path)
        case SetStage():
            _add_set_stage(need, stage)
        case GroupStage() | BucketStage():
            _add_grouping(need, stage)
        case Facet():
            for _, pipeline in stage.pipelines:
                page = paging_stages(pipeline.stages)
                need.merge(find_needed_paths(page or stages_through_grouping(pipeline.stages))[0]).is_whole |= bool(
                    page
                )
        case Limit() | Skip() | Count():
            pass
        case _:
            raise ColumnarUnsupported("a stage may read whole documents")


def _add_grouping(need: NeededPaths, stage: GroupStage | BucketStage) -> None:
    add_expression(need, stage.key.spec)
    for each in stage.fields:
        if keeps_whole_documents(each):
            need.is_whole = True
        else:
            add_expression(need, each.expression.spec)
        if each.ranking is not None:
            add_sort(need, each.ranking.sort)


def _add_set_stage(need: NeededPaths, stage: SetStage) -> None:
    wanted = {
        name: need.members.pop(name, NeededPaths()) for name, member in stage.plan if isinstance(member, Expression)
    }
    for name, member in stage.plan:
        for expression in _iter_expressions([(name, member)]):
            add_expression(need, expression.spec, wanted.get(name))


def _iter_expressions(plan: SetFieldsPlan) -> Iterator[Expression]:
    for _, member in plan:
        yield from [member] if isinstance(member, Expression) else _iter_expressions(member)


def _paths_before_projection(after: NeededPaths, stage: Project) -> NeededPaths:
    projection = stage.projection
    need = after
    if projection.mode == "include":
        kept = [
            name
            for name, member in projection.root.members.items()
            if isinstance(member, IncludeLeaf | ProjectionBranch)
        ]
        need = NeededPaths({name: after.members[name] for name in kept if name in after.members})
    for path, leaf in projection.root.leaves():
        if isinstance(leaf, ComputedLeaf):
            is_new = projection.mode == "include" and len(path) == 1
            add_expression(need, leaf.expression.spec, after.members.get(path[0], NeededPaths()) if is_new else None)
    return need


def _add_lookup(need: NeededPaths, stage: Lookup) -> NeededPaths:
    join = stage.join
    if join.fields is None or join.pipeline is not None or join.own is not None or len(stage.target) > 1:
        raise ColumnarUnsupported("$lookup has a pipeline, or a nested field as its target")
    if any(map(may_have_array_index, join.fields)):
        raise ColumnarUnsupported("a field of $lookup names an element of an array")
    joined = need.members.pop(stage.target[0], NeededPaths())
    need.add_whole(join.fields[0])
    joined.add_whole(join.fields[1])
    return joined


def add_sort(need: NeededPaths, sort: Sort) -> None:
    if sort.is_natural or sort.first_id is not None or not sort.fields:
        raise ColumnarUnsupported("the order is that of the collection")
    for path, _ in sort.fields:
        _add_query_path(need, path).is_whole = True


def may_have_array_index(path: Path) -> bool:
    """Return whether a filter or sort path may contain an array index."""
    return any(map(is_array_index, path[1:]))


def _add_query_path(need: NeededPaths, path: Path) -> NeededPaths:
    """Add a filter or sort path, and return the node at its end. An array index requires the whole array."""
    if not may_have_array_index(path):
        return need.add_path(path)
    need.add_whole(path[: next(depth for depth in range(1, len(path)) if is_array_index(path[depth]))])
    return NeededPaths()


def add_filter(need: NeededPaths, node: ast.FilterNode) -> None:
    """Add the paths that a filter reads. Raises ColumnarUnsupported if they cannot be determined."""
    match node:
        case ast.Always():
            pass
        case ast.And(children) | ast.Or(children) | ast.Nor(children) | ast.All(_, children):
            for child in children:
                add_filter(need, child)
        case ast.Not(child):
            add_filter(need, child)
        case ast.ExprMatch(expression):
            add_expression(need, expression.spec)
        case ast.ElemMatch(path, child, _):
            inner = NeededPaths()
            add_filter(inner, child)
            # If an element is itself an array, a numeric name is an index into it.
            inner.is_whole |= any(map(is_array_index, inner.members))
            _add_query_path(need, path).merge(inner)
        case ast.Compare(path, _, value):
            _add_query_path(need, path).is_whole |= _may_equal_objects(value)
        case ast.In(path, values):
            _add_query_path(need, path).is_whole |= any(map(_may_equal_objects, values))
        case ast.CollatedComparison(path) | ast.InRegion(path):
            _add_query_path(need, path).is_whole = True
        case (
            ast.Exists(path)
            | ast.TypeIs(path)
            | ast.Regex(path)
            | ast.ArraySize(path)
            | ast.Mod(path)
            | ast.BitTest(path)
        ):
            _add_query_path(need, path)
        case _:
            raise ColumnarUnsupported("the filter reads whole documents")


def _may_equal_objects(value: Any) -> bool:
    return bool(value) if type(value) is list else is_object(value)


def add_expression(need: NeededPaths, spec: Any, wanted: NeededPaths | None = None) -> None:
    """Add the paths that an expression reads. Raises ColumnarUnsupported if they cannot be determined.

    `wanted` is the part of the expression's value that is needed. By default, all of it is.
    """
    if spec is NOT_CONSTANT or find_fields_read(spec) is None:
        raise ColumnarUnsupported("an expression reads whole documents, or depends on chance")
    # Each stage that sets a field can double the number of paths.
    if wanted is not None and wanted.path_count > PATHS_MAX:
        raise ColumnarUnsupported(f"the query reads more than {PATHS_MAX} fields")
    _add_operand(need, spec, NeededPaths(is_whole=True) if wanted is None else wanted)


def _add_operand(need: NeededPaths, spec: Any, wanted: NeededPaths) -> None:
    """Add the paths that an expression reads, given that only the `wanted` part of its value is needed."""
    match spec:
        case {"$literal": _}:
            pass
        case {"$size": operand} | {"$type": operand} | {"$isNumber": operand} | {"$isArray": operand}:
            _add_operand(need, _unwrap_single_operand(operand), NeededPaths())
        case {"$first": operand} | {"$last": operand}:
            _add_operand(need, _unwrap_single_operand(operand), wanted)
        case {"$arrayElemAt": [array, position]}:
            _add_operand(need, array, wanted)
            _add_operand(need, position, NeededPaths(is_whole=True))
        case {"$ifNull": operands}:
            for operand in operands:
                _add_operand(need, operand, wanted)
        case {"$map": loop} | {"$filter": loop} | {"$reduce": loop}:
            _add_loop(need, next(iter(spec)), loop, wanted)
        case dict() | list():
            for operand in spec.values() if isinstance(spec, dict) else spec:
                _add_operand(need, operand, NeededPaths(is_whole=True))
        case _ if is_field_path(spec):
            need.add_path(split_field_path(spec)).merge(wanted)


def _unwrap_single_operand(operands: Any) -> Any:
    return operands[0] if isinstance(operands, list) and len(operands) == 1 else operands


def _add_loop(need: NeededPaths, name: str, loop: Any, wanted: NeededPaths) -> None:
    of_elements = NeededPaths().merge(wanted) if name == "$filter" else NeededPaths()
    of_elements.is_whole |= not is_vectorisable(name, loop)
    for part in walk_expression(loop[BODY_OPERANDS[name]]):
        if is_variable_reference(part, loop_variable(loop)):
            of_elements.add_whole(tuple(part.split(".")[1:]))
    for member, operand in loop.items():
        _add_operand(need, operand, of_elements if member == "input" else NeededPaths(is_whole=True))


def split_field_path(field_path: str) -> Path:
    """Split a field path such as `"$a.b"` into its names."""
    return tuple(field_path[1:].split("."))
