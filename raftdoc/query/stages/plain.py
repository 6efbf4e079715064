"""Stages that pass documents on: `$match`, `$project`, `$limit`, `$skip`, `$count`, `$sample`, `$documents`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from raftdoc.document.path import MISSING, is_object
from raftdoc.errors import format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.limits import INTEGER_MAX
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression, evaluate
from raftdoc.query.expressions.scope import Value
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.filters.fields import fields_of_filter
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.text import TEXT_METADATA
from raftdoc.query.projections.projection import Projection, parse_projection
from raftdoc.query.stages.sort import add_document, sorted_documents
from raftdoc.query.stages.stage import Document, DocumentStream, StageBuilder, StageParseContext, with_periodic_pauses
from raftdoc.query.values.literals import invalid_query_error, unknown_member_error, wrong_type_error
from raftdoc.query.values.numbers import as_exact_integer, clamp_to_long, is_number, untag_number
from raftdoc.query.values.type_names import type_name

FIND_PROJECT_STAGE: Final = "$_findProject"
"""An internal stage, which only `reads.viewed` is meant to write."""


class Match(FrozenRecord, frozen=True):
    filter: Filter
    spec: Value
    pointer: str
    fields: frozenset[str] | None
    """See `fields_of_filter`."""
    bound: Callable[[Document], bool] | None = None
    """The compiled filter, if the stage runs many times in one context, as in a join."""

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        matches = self.bound or self.filter.bind(context)
        for document in documents:
            if document is None or matches(document):
                yield document


def build_match(spec: Value, pointer: str, setting: StageParseContext) -> Match:
    """Parse `$match`: a filter. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$match needs a filter (an object), not {type_name(spec)}", pointer, 15959)
    matches = parse_filter(
        spec, pointer, variables=setting.variables, reading=setting.reading, may_search=True, may_sort=False
    )
    if matches.text is not None:
        if setting.inside == "$facet":
            raise invalid_query_error("$text cannot be used in a $facet", pointer, 40218)
        if not setting.is_first:
            raise invalid_query_error("a $match with $text must be the first stage of a pipeline", pointer, 17313)
        setting.reading.metadata = TEXT_METADATA
    return Match(matches.validate_for_request(), spec, pointer, fields_of_filter(matches.root))


@dataclass(frozen=True, slots=True)
class Project:
    projection: Projection

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        # Unlike a generator, a map does not hold the document while its result passes through other stages.
        return map(self.projection.bind(context), documents)


def parse_stage_projection(spec: Value, pointer: str, setting: StageParseContext) -> Projection:
    """Return a projection as `$project` takes it.

    Raises:
        InvalidQuery: the specification is not a valid projection.
    """
    return parse_projection(spec, pointer, variables=setting.variables, is_stage=True, reading=setting.reading)


def build_project(spec: Value, pointer: str, setting: StageParseContext) -> Project:
    """Parse `$project`: a projection with at least one field. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$project needs an object, not {type_name(spec)}", pointer, 15969)
    if not spec:
        raise invalid_query_error("$project needs at least one field", pointer, 51272)
    return Project(parse_stage_projection(spec, pointer, setting))


@dataclass(frozen=True, slots=True)
class FindProject:
    """The projection of a find on a view. Unlike `$project`, it has `$slice`, `$elemMatch` and the positional `$`."""

    projection: Projection
    filter: Filter
    """The filter of the find, which determines the element for `$`."""

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        for document in documents:
            yield None if document is None else self.projection.apply(document, self.filter, context)


def build_find_project(spec: Value, pointer: str, setting: StageParseContext) -> FindProject:
    """Parse `[projection, filter]`. Raises InvalidQuery if it is invalid."""
    if not isinstance(spec, list) or len(spec) != 2:
        raise invalid_query_error(f"{FIND_PROJECT_STAGE} needs a projection and a filter", pointer, BAD_VALUE)
    projection = parse_projection(spec[0], f"{pointer}/0", variables=setting.variables, reading=setting.reading)
    filter_ = build_match(spec[1], f"{pointer}/1", setting).filter
    projection.check_filter(filter_)
    return FindProject(projection, filter_)


@dataclass(frozen=True, slots=True)
class Limit:
    count: int

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        left = self.count
        for document in documents:
            yield document
            left -= document is not None
            if not left:
                return


def build_limit(spec: Value, pointer: str, setting: StageParseContext) -> Limit:
    """Parse `$limit`: a positive integer. Raises InvalidQuery if it is invalid."""
    count = _parse_whole_number(spec, pointer, 5107201)
    if count == 0:
        raise invalid_query_error("$limit must be above 0", pointer, 15958)
    return Limit(count)


@dataclass(frozen=True, slots=True)
class Skip:
    count: int

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        left = self.count
        for document in documents:
            if document is None or not left:
                yield document
            else:
                left -= 1


def build_skip(spec: Value, pointer: str, setting: StageParseContext) -> Skip:
    """Parse `$skip`: a non-negative integer. Raises InvalidQuery if it is invalid."""
    return Skip(_parse_whole_number(spec, pointer, 5107200))


def _parse_whole_number(value: Value, pointer: str, mongo_code: int) -> int:
    whole = as_exact_integer(value)
    if whole is None or not 0 <= whole <= INTEGER_MAX:
        raise invalid_query_error(
            f"this stage needs a whole number of at least 0, not {format_for_message(value)}", pointer, mongo_code
        )
    return whole


@dataclass(frozen=True, slots=True)
class Count:
    name: str

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        count = 0
        for document in documents:
            if document is None:
                yield None
            else:
                count += 1
        if count:
            yield {self.name: count}


def build_count(spec: Value, pointer: str, setting: StageParseContext) -> Count:
    """Parse `$count`: a field name. Raises InvalidQuery if it is invalid."""
    if not isinstance(spec, str):
        raise invalid_query_error(f"$count needs the name of a field, not {type_name(spec)}", pointer, 40156)
    if not spec:
        raise invalid_query_error("the field of $count needs a name", pointer, 40157)
    if spec[0] == "$":
        raise invalid_query_error("the field of $count cannot begin with '$'", pointer, 40158)
    if "\0" in spec:
        raise invalid_query_error("the field of $count cannot contain a NUL character", pointer, 40159)
    if "." in spec:
        raise invalid_query_error("the field of $count cannot contain a '.'", pointer, 40160)
    if spec == "_id":
        raise invalid_query_error("the field of $count cannot be _id", pointer, 9039800)
    return Count(spec)


@dataclass(frozen=True, slots=True)
class Sample:
    """A uniform sample: the first `size` documents in a random order, drawn from the Context's seed."""

    size: int
    pointer: str

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        sorter = ExternalSorter(self.size, self.pointer, context)
        for document in documents:
            if document is None:
                yield None
                continue
            key = context.next_random_bits().to_bytes(8, "big")
            if sorter.takes(key) and add_document(sorter, key, document):
                yield from sorter.trim_or_spill()
        yield from sorted_documents(sorter, context)


def build_sample(spec: Value, pointer: str, setting: StageParseContext) -> Sample:
    """Parse `$sample`: an object with a positive size. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$sample needs an object, not {type_name(spec)}", pointer, 28745)
    size = None
    for name, value in spec.items():
        if name != "size":
            raise unknown_member_error("$sample", name, pointer, 28748)
        size = _parse_sample_size(value, f"{pointer}/size")
    if size is None:
        raise invalid_query_error("$sample needs the member size", pointer, 28749)
    setting.reading.draw_count += 1
    return Sample(size, pointer)


def _parse_sample_size(value: Value, pointer: str) -> int:
    if not is_number(value):
        raise wrong_type_error("size", "a number", value, pointer, 28746)
    size = clamp_to_long(value)
    if size < 1:
        raise invalid_query_error(f"size must be above 0, not {untag_number(value)}", pointer, 28747)
    return size


@dataclass(frozen=True, slots=True)
class DocumentsStage:
    expression: Expression
    pointer: str

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        array = evaluate(self.expression, {}, context)
        if not isinstance(array, list):
            raise invalid_query_error(
                f"$documents needs an array of objects, not {type_name(array)}", self.pointer, 5858203
            )
        yield from with_periodic_pauses(self._validate_elements(array), context)

    def _validate_elements(self, array: list[Value]) -> Iterator[Document]:
        for element in array:
            if not is_object(element):
                raise wrong_type_error("a document", "an object", element, self.pointer, 40228)
            yield element


def build_documents(spec: Value, pointer: str, setting: StageParseContext) -> DocumentsStage:
    """Parse `$documents`: an expression. Raises InvalidQuery if it is invalid or not the first stage."""
    if setting.inside == "$facet":
        raise invalid_query_error("$documents cannot be used in a $facet", pointer, 40600)
    if not setting.is_first:
        raise invalid_query_error("$documents must be the first stage of a pipeline", pointer, 40602)
    expression = setting.compile_expression(spec, pointer)
    if expression.is_constant and (expression.constant is MISSING or not isinstance(expression.constant, list)):
        raise invalid_query_error(
            f"$documents needs an array of objects, not {type_name(expression.constant)}", pointer, 5858203
        )
    return DocumentsStage(expression, pointer)


BUILDERS: Final[Mapping[str, StageBuilder]] = {
    "$match": build_match,
    "$project": build_project,
    FIND_PROJECT_STAGE: build_find_project,
    "$limit": build_limit,
    "$skip": build_skip,
    "$count": build_count,
    "$sample": build_sample,
    "$documents": build_documents,
}
