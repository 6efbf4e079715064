"""The *shape* of an update with operators: its paths as a tree, without the operands. It is parsed once.

    {"$set": {"a.b": 1}, "$inc": {"n": 2}}    has the shape    $set a.b, $inc n    and the operands 1 and 2

A request turns its operands into actions (`update`), to which the leaves refer by position. Only a valid shape is
cached, and the operands are always checked, so an invalid update gets the same error every time.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any, Final, NamedTuple

from raftdoc.document.path import Path
from raftdoc.document.tagged import tag_of
from raftdoc.errors import InvalidQuery, escape_pointer_token, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, IMMUTABLE_FIELD
from raftdoc.levels import Feature
from raftdoc.query.prepared_cache import SHAPE_BYTES_MAX, SHAPE_PARTS_MAX, get_slot
from raftdoc.query.updates.paths import has_dollar_name, is_dynamic, parse_update_path
from raftdoc.query.updates.tree import POSITIONAL, MissingPathEffect, ObjectNode, UpdateLeaf, add_leaf
from raftdoc.query.values.type_names import type_name

OPERATORS: Final = frozenset(
    {
        "$set", "$setOnInsert", "$unset", "$rename", "$inc", "$mul", "$min", "$max", "$bit", "$currentDate",
        "$push", "$addToSet", "$pop", "$pull", "$pullAll",
    }
)  # fmt: skip
_MISSING_PATH_EFFECTS: Final = {
    "$pop": MissingPathEffect.EXPECTS,
    "$pull": MissingPathEffect.EXPECTS,
    "$pullAll": MissingPathEffect.EXPECTS,
    "$unset": MissingPathEffect.LENIENT,
}


class Operand(NamedTuple):
    """The place of one operand in an update: `update[operator][text]`."""

    operator: str
    text: str
    path: Path
    pointer: str


class UpdateShape:
    """Each operand has one slot, in order. A `$rename` has two: the first sets its target, and the second removes."""

    def __init__(self, spec: dict[str, Any], identifiers: Set[str], pointer: str, level: int) -> None:
        self._identifiers = frozenset(identifiers)
        self._slot_count = 0
        self.root = ObjectNode()
        self.operands: list[Operand] = []
        self.used: set[str] = set()
        """The array filter identifiers that the paths use."""
        self.has_dollar_name = False
        """Whether a path has a field name that starts with `$`, which older releases reject at apply time."""
        self.uses_position = False
        self.fault: InvalidQuery | None = None
        """The error that ended the parsing. Raise it after binding the operands, because theirs come first."""
        try:
            self._parse(spec, pointer, level)
        except InvalidQuery as error:
            self.fault = error

    def _parse(self, spec: dict[str, Any], pointer: str, level: int) -> None:
        for operator, arguments in spec.items():
            operator_pointer = f"{pointer}/{escape_pointer_token(operator)}"
            _check_operator(operator, arguments, operator_pointer)
            for text, argument in arguments.items():
                at = f"{operator_pointer}/{escape_pointer_token(text)}"
                may_begin_with_dollar = operator in ("$unset", "$rename") or level >= Feature.EXTENDED_NAMES
                path = self._parse_path(text, at, may_begin_with_dollar=may_begin_with_dollar)
                self.operands.append(Operand(operator, text, path, at))
                if operator == "$rename":
                    self._add_rename(path, argument, at)
                else:
                    self._add_leaf(path, operator, at, _MISSING_PATH_EFFECTS.get(operator, MissingPathEffect.CREATES))

    def _parse_path(self, text: str, pointer: str, *, may_begin_with_dollar: bool = False) -> Path:
        path = parse_update_path(text, pointer, self._identifiers, may_begin_with_dollar=may_begin_with_dollar)
        if "$" in text:
            self.has_dollar_name |= has_dollar_name(path)
            self.uses_position |= POSITIONAL in path
            self.used |= {name[2:-1] for name in path if name.startswith("$[")}
        return path

    def _add_leaf(
        self, path: Path, operator: str, pointer: str, effect: MissingPathEffect, source: Path | None = None
    ) -> None:
        add_leaf(self.root, path, UpdateLeaf(operator, pointer, self._slot_count, effect, source))
        self._slot_count += 1

    def _add_rename(self, source: Path, argument: object, pointer: str) -> None:
        if not isinstance(argument, str):
            raise InvalidQuery(
                f"$rename needs the new path, not {format_for_message(argument)}", pointer=pointer, mongo_code=BAD_VALUE
            )
        target = self._parse_path(argument, pointer)
        if is_dynamic(source) or is_dynamic(target):
            raise InvalidQuery("the paths of $rename cannot contain '$'", pointer=pointer, mongo_code=BAD_VALUE)
        if "_id" in (source[0], target[0]):
            raise InvalidQuery("$rename cannot change _id", pointer=pointer, mongo_code=IMMUTABLE_FIELD)
        shorter = min(len(source), len(target))
        if source[:shorter] == target[:shorter]:
            detail = "one path of $rename cannot be inside the other"
            raise InvalidQuery(detail, pointer=pointer, mongo_code=BAD_VALUE)
        self._add_leaf(target, "$rename", pointer, MissingPathEffect.CREATES, source)
        self._add_leaf(source, "$rename", pointer, MissingPathEffect.LENIENT)


def prepare_shape(spec: dict[str, Any], identifiers: Set[str], pointer: str, level: int) -> UpdateShape:
    """Return the shape of an update whose array filters have these identifiers. It may have a `fault`."""
    names = [*identifiers]
    for operator, arguments in spec.items():
        if not isinstance(arguments, dict) or operator not in OPERATORS:
            return UpdateShape(spec, identifiers, pointer, level)
        # The count tells an operator from a path with the same name.
        names += operator, str(len(arguments)), *arguments
        if operator == "$rename":
            names += map(repr, arguments.values())
    joined = ".".join(names)
    if len(joined) > SHAPE_BYTES_MAX or joined.count(".") > SHAPE_PARTS_MAX:
        return UpdateShape(spec, identifiers, pointer, level)
    slot = get_slot("update", level, pointer, *names)
    shape: UpdateShape = slot.entry or UpdateShape(spec, identifiers, pointer, level)
    if shape.fault is None:
        slot.entry = shape
    return shape


def _check_operator(operator: str, arguments: Any, pointer: str) -> None:
    if operator not in OPERATORS:
        detail = f"there is no update operator {format_for_message(operator)}; there are {', '.join(sorted(OPERATORS))}"
        raise InvalidQuery(detail, pointer=pointer, mongo_code=FAILED_TO_PARSE)
    if not isinstance(arguments, dict) or tag_of(arguments) is not None:
        came = type_name(arguments) if isinstance(arguments, dict) else format_for_message(arguments)
        detail = f"{operator} needs an object of paths, not {came}"
        raise InvalidQuery(detail, pointer=pointer, mongo_code=FAILED_TO_PARSE)
