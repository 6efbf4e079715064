"""Stages that change documents: `$set`, `$unset`, `$replaceRoot`, `$replaceWith`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from raftdoc.document.field_names import is_operator_name
from raftdoc.document.path import MISSING, is_object, parse_path
from raftdoc.errors import format_for_message
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.computed import ElementFieldEvaluator, evaluate_computed_field
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.expressions.scope import Value
from raftdoc.query.metadata import METADATA_FIELD, with_metadata
from raftdoc.query.stages.plain import Project, parse_stage_projection
from raftdoc.query.stages.stage import Document, DocumentStream, StageBuilder, StageParseContext, create_frame
from raftdoc.query.values.literals import check_members, child_pointer, invalid_query_error, wrong_type_error
from raftdoc.query.values.type_names import type_name


@dataclass(slots=True)
class FieldExpressionTree:
    """A tree of names with expressions at its leaves."""

    members: dict[str, FieldExpressionTree | Expression] = field(default_factory=dict)

    def put(self, path: tuple[str, ...], leaf: Expression, pointer: str) -> None:
        """Add an expression at a path. Raises InvalidQuery if the path overlaps with another one."""
        node = self
        for name in path[:-1]:
            below = node.members.setdefault(name, FieldExpressionTree())
            if not isinstance(below, FieldExpressionTree):
                raise invalid_query_error("the stage sets this path and also a field that contains it", pointer, 40176)
            node = below
        if path[-1] in node.members:
            raise invalid_query_error("the stage sets this path and also a field in it", pointer, 40176)
        node.members[path[-1]] = leaf

    def compile(self) -> SetFieldsPlan:
        """Return the tree as lists, which are faster to go through."""
        return [
            (name, member.compile() if isinstance(member, FieldExpressionTree) else member)
            for name, member in self.members.items()
        ]


SetFieldsPlan = list[tuple[str, "Expression | SetFieldsPlan"]]


def _set_fields(
    value: Value,
    plan: SetFieldsPlan,
    document: Document,
    context: EvaluationContext,
    elements: ElementFieldEvaluator | None,
) -> Value:
    """Return `value` with the fields of `plan` set. In an array, they are set in each element. A scalar is replaced by
    an object.
    """
    if isinstance(value, list):
        return _set_fields_in_elements(
            value, plan, document, context, elements or ElementFieldEvaluator(document, context)
        )
    made = dict(value) if is_object(value) else {}
    for name, member in plan:
        if isinstance(member, list):
            result = _set_fields(made.get(name, MISSING), member, document, context, elements)
        else:
            result = (
                evaluate_computed_field(member, document, context)
                if elements is None
                else elements.evaluate_field(member)
            )
        if elements is not None:
            elements.charge_field(name)
        if result is MISSING:
            made.pop(name, None)
        else:
            made[name] = result
    return made


def _set_fields_in_elements(
    array: list[Value],
    plan: SetFieldsPlan,
    document: Document,
    context: EvaluationContext,
    elements: ElementFieldEvaluator,
) -> Value:
    return [_set_fields(element, plan, document, context, elements) for element in array]


@dataclass(frozen=True, slots=True)
class SetStage:
    plan: SetFieldsPlan

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        plan = self.plan

        def transform(document: Document | None) -> Document | None:
            return None if document is None else _set_fields(document, plan, document, context, None)

        # Unlike a generator, a map does not hold the document while its result passes through other stages.
        return map(transform, documents)


def build_set(spec: Value, pointer: str, setting: StageParseContext) -> SetStage:
    """Parse `$set`: an object that maps paths to expressions. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$set needs an object, not {type_name(spec)}", pointer, 40272)
    root = FieldExpressionTree()
    for name, value in spec.items():
        below = child_pointer(pointer, name)
        _add_expression(root, parse_path(name, below), value, below, setting)
    # Object mappers set a field to itself before they sort by it. Leaving that out lets an index serve the sort.
    unchanged = set() if "CURRENT" in setting.variables else {name for name in spec if spec[name] == f"${name}"}
    return SetStage([each for each in root.compile() if each[0] not in unchanged])


def _add_expression(
    root: FieldExpressionTree, path: tuple[str, ...], value: Value, pointer: str, setting: StageParseContext
) -> None:
    """Add an expression. If an object is not an expression, add its fields: `{"a": {"b": 1}}` is `{"a.b": 1}`."""
    if not is_object(value) or not value or is_operator_name(next(iter(value))):
        root.put(path, setting.compile_expression(value, pointer), pointer)
        return
    for name, member in value.items():
        below = child_pointer(pointer, name)
        if "." in name:
            raise invalid_query_error(
                f"the name {format_for_message(name)} in an object cannot contain a '.'", below, 40183
            )
        _add_expression(root, (*path, *parse_path(name, below)), member, below, setting)


def build_unset(spec: Value, pointer: str, setting: StageParseContext) -> Project:
    """Parse `$unset`: a path or an array of paths. Raises InvalidQuery if it is invalid."""
    if isinstance(spec, str):
        spec = [spec]
    elif not isinstance(spec, list):
        raise invalid_query_error(f"$unset needs a path or an array of paths, not {type_name(spec)}", pointer, 31002)
    if not spec:
        raise invalid_query_error("$unset needs at least one path", pointer, 31119)
    for position, name in enumerate(spec):
        if not isinstance(name, str):
            raise wrong_type_error("a path", "a string", name, f"{pointer}/{position}", 31120)
    for position, name in enumerate(spec):
        if "\0" in name:
            raise invalid_query_error("a path cannot contain a NUL character", f"{pointer}/{position}", 9527900)
    if len(set(spec)) < len(spec):
        raise invalid_query_error("$unset names a path twice", pointer, 31250)
    return Project(parse_stage_projection(dict.fromkeys(spec, 0), pointer, setting))


@dataclass(frozen=True, slots=True)
class ReplaceRootStage:
    expression: Expression
    pointer: str
    keeps_metadata: bool = False

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        run, frame = self.expression.run, create_frame(context, self.expression)

        def transform(document: Document | None) -> Document | None:
            if document is None:
                return None
            frame[0] = document
            made: Document = run(frame)
            frame[0] = None
            if not is_object(made):
                raise wrong_type_error("a document", "an object", made, self.pointer, 40228)
            return (
                with_metadata(made, document[METADATA_FIELD])
                if self.keeps_metadata and METADATA_FIELD in document
                else made
            )

        return map(transform, documents)


def build_replace_with(spec: Value, pointer: str, setting: StageParseContext) -> ReplaceRootStage:
    """Parse `$replaceWith`: an expression that can yield an object. Raises InvalidQuery if it is invalid."""
    expression = setting.compile_expression(spec, pointer)
    if expression.is_constant and not is_object(expression.constant):
        raise wrong_type_error("a document", "an object", expression.constant, pointer, 40228)
    return ReplaceRootStage(expression, pointer, bool(setting.reading.metadata))


def build_replace_root(spec: Value, pointer: str, setting: StageParseContext) -> ReplaceRootStage:
    """Parse `$replaceRoot`: an object with newRoot. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$replaceRoot needs an object, not {type_name(spec)}", pointer, 40229)
    check_members("$replaceRoot", spec, ("newRoot",), pointer, 40415)
    if "newRoot" not in spec:
        raise invalid_query_error("$replaceRoot needs the member newRoot", pointer, 40414)
    return build_replace_with(spec["newRoot"], f"{pointer}/newRoot", setting)


BUILDERS: Final[Mapping[str, StageBuilder]] = {
    "$set": build_set,
    "$addFields": build_set,
    "$unset": build_unset,
    "$replaceWith": build_replace_with,
    "$replaceRoot": build_replace_root,
}
