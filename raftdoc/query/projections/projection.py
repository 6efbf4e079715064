"""Projections: the part of a document that is returned.

    projection = parse_projection({"name": 1, "tags": {"$slice": 3}}, "/projection")
    projection.apply(document, filter, context)

Included fields are in the order of the document, with `_id` first. Computed ones and those of `$elemMatch` follow in
the order of the projection. The document itself never changes, but the result may share its parts.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES, decode_around_bulky_fields
from raftdoc.document.json_writer import encode_each
from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.members import (
    DECODED_TOGETHER_MIN,
    can_build_decoder,
    choose_fields_decoder,
    copy_without_fields,
    try_copy_paths,
)
from raftdoc.document.path import MISSING, Path, ValueOrMissing
from raftdoc.document.tagged import tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.computed import ElementFieldEvaluator, evaluate_computed_field
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.filter import Filter
from raftdoc.query.metadata import METADATA_FIELD
from raftdoc.query.projections.parser import ProjectionParser
from raftdoc.query.projections.tree import (
    ComputedLeaf,
    ElemMatchLeaf,
    ExcludeLeaf,
    IncludeLeaf,
    PositionalLeaf,
    ProjectionBranch,
    ProjectionMode,
    SliceLeaf,
)
from raftdoc.query.spec_size import check_spec_size
from raftdoc.query.values.literals import invalid_query_error

Document = dict[str, JsonValue]
_ValueSelector = Callable[[JsonValue], ValueOrMissing]
_CONTAINER_TYPES: Final = (dict, list)


def parse_projection(
    spec: JsonValue,
    pointer: str,
    *,
    variables: frozenset[str] = frozenset(),
    is_stage: bool = False,
    reading: SpecParseState | None = None,
) -> Projection:
    """Parse a projection. With `is_stage`, use the syntax of the `$project` stage.

    `reading` is the parse state of the pipeline that contains the projection.

    Raises:
        InvalidQuery: it is not a valid projection. The pointer is below `pointer`.
    """
    check_spec_size(spec, pointer)
    mode, root = ProjectionParser(variables, reading or SpecParseState(), is_stage=is_stage).parse(spec, pointer)
    return Projection(mode, root, pointer)


class _PositionalElement(NamedTuple):
    offset: int
    value: JsonValue


class Projection:
    __slots__ = (
        "_copied_paths",
        "_dropped_fields",
        "_fields_read",
        "_is_flat",
        "_last",
        "_pointer",
        "_positional",
        "_projected_count",
        "_root",
        "_select",
        "included_paths",
        "may_raise",
        "mode",
    )

    def __init__(self, mode: ProjectionMode, root: ProjectionBranch, pointer: str) -> None:
        self.mode: ProjectionMode = mode
        self._root = root
        self._pointer = pointer
        root.precompute_flags()
        leaves = root.leaves()
        if mode == "include" and "_id" not in root.members:
            root.members = {"_id": IncludeLeaf(), **root.members}
        self._positional: Path | None = next((path for path, leaf in leaves if isinstance(leaf, PositionalLeaf)), None)
        self._last: list[str] = []
        """The names that move to the end of a result."""
        if mode == "include" and any(isinstance(leaf, ElemMatchLeaf) for _, leaf in leaves):
            self._last = [
                name for name, member in root.members.items() if isinstance(member, ElemMatchLeaf | ComputedLeaf)
            ]
        self._select = _compile_object_selector(root, mode)
        self.may_raise = self._positional is not None or root.computes
        """Whether applying the projection can raise an error for some document."""
        self._is_flat = all(isinstance(member, IncludeLeaf | ExcludeLeaf) for member in root.members.values())
        kept = (name for name, member in root.members.items() if not isinstance(member, ExcludeLeaf))
        self._fields_read = None if mode == "exclude" or self.may_raise else frozenset(kept)
        """The top-level fields that `apply` needs, or None if it may need any."""
        is_whole = mode != "exclude" and all(isinstance(leaf, IncludeLeaf | ExcludeLeaf) for _, leaf in leaves)
        included = tuple([path for path, leaf in root.leaves() if isinstance(leaf, IncludeLeaf)])
        self.included_paths = included if is_whole else None
        """The included paths if the projection only includes whole fields, and None otherwise."""
        can_copy = is_whole and can_build_decoder([name for path in included for name in path])
        self._copied_paths = included if can_copy else ()
        """The included paths if their values can be copied without being decoded."""
        dropped = {name for name, member in root.members.items() if isinstance(member, ExcludeLeaf)}
        self._dropped_fields = dropped if mode == "exclude" and self._is_flat else None
        """The excluded fields if the projection only excludes top-level fields, and None otherwise."""
        self._projected_count = 0
        """The number of documents given to `apply_to_each`, by all requests that share this projection."""

    @property
    def is_identity(self) -> bool:
        """Whether documents are returned as they are."""
        return self.mode == "exclude" and not self._root.members

    @property
    def root(self) -> ProjectionBranch:
        """The parsed tree of field names. The caller must not modify it."""
        return self._root

    def without_metadata(self) -> Projection:
        """Return a projection that also removes the metadata field, for a find whose documents have metadata."""
        if self.mode == "include":
            return self
        return Projection(
            self.mode, ProjectionBranch({**self._root.members, METADATA_FIELD: ExcludeLeaf()}), self._pointer
        )

    def is_field_unchanged(self, name: str) -> bool:
        """Return whether a top-level field is returned unchanged."""
        member = self._root.members.get(name)
        return isinstance(member, IncludeLeaf) or (member is None and self.mode == "exclude")

    def check_filter(self, filter: Filter) -> None:
        """Check that the query's filter can find a position if the projection needs one.

        Raises:
            InvalidQuery: the filter has `$expr`.
        """
        if self._positional is not None and filter.uses_expressions:
            raise invalid_query_error(
                "a positional projection cannot be used with a filter that has $expr", self._pointer, 224
            )

    def check_same_element(self, before: Document, after: Document, filter: Filter, context: EvaluationContext) -> None:
        """Check that the positional `$` still refers to the same element after an update.

        Raises:
            InvalidQuery: both the position and the value of the element differ.
        """
        if self._positional is None:
            return
        old, new = (self._apply_positional(dict(each), each, filter, context) for each in (before, after))
        if old is not None and new is not None and old.offset != new.offset and old.value != new.value:
            detail = "after the update, the filter matches another element: ask for the document before the update"
            raise self._build_positional_error(detail, BAD_VALUE)

    def decode_input(self, body: bytes) -> Document:
        """Decode as much of a stored document as `apply` needs, if its result is only going to be encoded."""
        if len(body) <= WIDE_DOCUMENT_BYTES:
            return decode_named_fields(body, None)
        # Whole top-level fields are kept or dropped without a look at their values.
        around = decode_around_bulky_fields(body) if self._is_flat else None
        return decode_named_fields(body, self._fields_read) if around is None else around

    def apply_to_each(self, bodies: list[bytes]) -> list[bytes]:
        """Project short stored documents, and return their JSON, which is no longer. `may_raise` must be false."""
        if self._dropped_fields is not None:
            return copy_without_fields(bodies, self._dropped_fields)
        self._projected_count += len(bodies)
        has_decoder = self._projected_count >= DECODED_TOGETHER_MIN
        if has_decoder and self._copied_paths and (copied := try_copy_paths(bodies, self._copied_paths)) is not None:
            return copied
        selected = map(self._select, choose_fields_decoder(self._fields_read if has_decoder else None)(bodies))
        return encode_each(map(self._move_to_end, selected) if self._last else selected)

    def included_fields(self) -> frozenset[str] | None:
        """Return the top-level fields of `included_paths`."""
        paths = self.included_paths
        return None if paths is None else frozenset([path[0] for path in paths])

    def apply(self, document: Document, filter: Filter | None, context: EvaluationContext) -> Document:
        """Return the projected document. The document has matched `filter`.

        Raises:
            InvalidQuery: an expression cannot take a value, or no element is known for the positional `$`.
        """
        projected = self._select(document)
        if self._root.computes:
            _set_computed_fields(projected, self._root, document, context, None)
        if self._last:
            self._move_to_end(projected)
        if self._positional is not None:
            self._apply_positional(projected, document, filter, context)
        return projected

    def bind(self, context: EvaluationContext) -> Callable[[Document | None], Document | None]:
        """Return `apply` as a function of a document, without a filter. None (a pause) is passed through."""
        return lambda document: None if document is None else self.apply(document, None, context)

    def _move_to_end(self, projected: Document) -> Document:
        for name in self._last:
            if name in projected:
                projected[name] = projected.pop(name)
        return projected

    def _apply_positional(
        self, projected: Document, document: Document, filter: Filter | None, context: EvaluationContext
    ) -> _PositionalElement | None:
        """Reduce the first array on the path to the element that made the filter match, and return that element."""
        path = self._positional
        assert path is not None
        parent = projected
        for depth, name in enumerate(path):
            value = parent.get(name)
            if isinstance(value, list):
                offset = None if filter is None else filter.matched_position(document, path[: depth + 1], context)
                if offset is None:
                    raise self._build_positional_error(
                        "no condition of the filter names an element of the array", 51246
                    )
                if offset >= len(value):
                    raise self._build_positional_error("the element that matched is not in this array", 51247)
                parent[name] = [value[offset]]
                return _PositionalElement(offset, value[offset])
            if not isinstance(value, dict) or tag_of(value) is not None:
                break
            parent[name] = parent = dict(value)
        return None

    def _build_positional_error(self, detail: str, mongo_code: int) -> InvalidQuery:
        return invalid_query_error(f"positional projection: {detail}", self._pointer, mongo_code)


def _compile_object_selector(branch: ProjectionBranch, mode: ProjectionMode) -> Callable[[Document], Document]:
    """Return a function that copies the stored parts of an object that a branch keeps. It computes no fields."""
    # None stands for the whole value, which an inclusion keeps and an exclusion drops.
    selectors: dict[str, _ValueSelector | None] = {}
    for name, member in branch.members.items():
        if isinstance(member, ProjectionBranch):
            selectors[name] = _compile_value_selector(member, mode)
        elif isinstance(member, SliceLeaf):
            selectors[name] = partial(_apply_slice, member)
        elif isinstance(member, ElemMatchLeaf):
            selectors[name] = partial(_apply_elem_match, member.condition)
        elif isinstance(member, IncludeLeaf | PositionalLeaf) == (mode == "include"):
            selectors[name] = None

    def include(document: Document) -> Document:
        selected = {}
        for name in document:
            if name in selectors:
                select = selectors[name]
                if (value := document[name] if select is None else select(document[name])) is not MISSING:
                    selected[name] = value
        return selected

    def exclude(document: Document) -> Document:
        selected = document.copy()
        for name in selectors if len(selectors) < len(document) else document:
            if name in document and name in selectors:
                if (select := selectors[name]) is None or (value := select(document[name])) is MISSING:
                    del selected[name]
                else:
                    selected[name] = value
        return selected

    return include if mode == "include" else exclude


def _compile_value_selector(branch: ProjectionBranch, mode: ProjectionMode) -> _ValueSelector:
    select_object = _compile_object_selector(branch, mode)
    keeps_scalars = mode == "exclude" or branch.only_slices
    drops_scalars = not keeps_scalars and not branch.computes

    def select(value: Any) -> ValueOrMissing:
        if type(value) is dict and (len(value) != 1 or tag_of(value) is None):
            return select_object(value)
        if type(value) is list:
            if {*map(type, value)} == {dict} and 1 not in map(len, value):
                return [*map(select_object, value)]
            # Skip scalars without a call: they contribute nothing, and there may be very many.
            return [
                selected
                for each in value
                if (not drops_scalars or type(each) in _CONTAINER_TYPES) and (selected := select(each)) is not MISSING
            ]
        # If a field is computed within a value that is not an object, an object replaces the value.
        return value if keeps_scalars else MISSING if drops_scalars else {}

    return select


def _apply_slice(leaf: SliceLeaf, value: JsonValue) -> JsonValue:
    if not isinstance(value, list):
        return value
    if leaf.skip is None:
        return value[-leaf.limit :]
    start = leaf.skip if leaf.skip >= 0 else max(0, len(value) + leaf.skip)
    return value[start : start + leaf.limit]


def _apply_elem_match(condition: Filter, value: JsonValue) -> ValueOrMissing:
    offset = condition.matched_position({"e": value}, ("e",)) if condition.matches({"e": value}) else None
    return MISSING if offset is None or not isinstance(value, list) else [value[offset]]


METADATA_REMOVING_PROJECTION: Final = Projection("exclude", ProjectionBranch({METADATA_FIELD: ExcludeLeaf()}), "")


def _set_computed_fields(
    projected: Document,
    branch: ProjectionBranch,
    document: Document,
    context: EvaluationContext,
    elements: ElementFieldEvaluator | None,
) -> None:
    """Evaluate a branch's expressions and store the values in `projected`, in place."""
    for name, member in branch.members.items():
        if isinstance(member, ComputedLeaf):
            expression = member.expression
            value = (
                evaluate_computed_field(expression, document, context)
                if elements is None
                else elements.evaluate_field(expression)
            )
        elif isinstance(member, ProjectionBranch) and member.computes:
            value = _compute_nested_fields(projected.get(name, MISSING), member, document, context, elements)
        else:
            continue
        if elements is not None:
            elements.charge_field(name)
        if value is not MISSING:
            projected[name] = value


def _compute_nested_fields(
    value: ValueOrMissing,
    branch: ProjectionBranch,
    document: Document,
    context: EvaluationContext,
    elements: ElementFieldEvaluator | None,
) -> JsonValue:
    if isinstance(value, list):
        elements = elements or ElementFieldEvaluator(document, context)
        return [_compute_nested_fields(element, branch, document, context, elements) for element in value]
    inner: Document = dict(value) if isinstance(value, dict) and tag_of(value) is None else {}
    _set_computed_fields(inner, branch, document, context, elements)
    return inner
