"""`$lookup` and `$unionWith`: documents of other collections of the same database. `join_source` finds them."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from dataclasses import dataclass, replace
from typing import Final

from raftdoc.document.path import Path, is_object, parse_path
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE, INVALID_NAMESPACE, TYPE_MISMATCH
from raftdoc.query.context import DOCUMENT_STEPS_MAX, JOINED_BYTES_MAX, EvaluationContext
from raftdoc.query.expressions.compile import check_outer_variable_name
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.expressions.scope import Value
from raftdoc.query.pipeline_specs import PRE_JOIN_STAGES_FIELD
from raftdoc.query.stages.correlation import filters_use_let, find_correlation
from raftdoc.query.stages.join_source import JoinSpec, join_documents, run_on_collection
from raftdoc.query.stages.stage import (
    Document,
    DocumentStream,
    RunnablePipeline,
    StageMemoryMeter,
    StageParseContext,
    with_yield_points,
)
from raftdoc.query.stages.unwind import Unwind, with_value
from raftdoc.query.values.extent import estimate_json_bytes
from raftdoc.query.values.literals import check_members, child_pointer, invalid_query_error, wrong_type_error
from raftdoc.query.values.type_names import type_name

_REFERENCE_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class Lookup:
    target: Path
    join: JoinSpec
    unwind: Unwind | None = None
    """A following `$unwind` that is fused into this stage."""

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        made = self._produce_documents(documents, context)
        return made if self.unwind is None else with_yield_points(made, context)

    def _produce_documents(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        budget, unwind, target = context.budget, self.unwind, self.target
        for joined in join_documents(self.join, documents, context):
            if joined is None:
                yield None
                continue
            pairs, are_measured = joined
            for document, others in pairs:
                if unwind is not None:
                    yield from unwind.unwind_elements(document, others)
                else:
                    if not are_measured or type(others) is not list:
                        others = yield from self._collect(others, are_measured, context)  # noqa: PLW2901
                    yield with_value(document, target, others)
                if budget.burst_left < DOCUMENT_STEPS_MAX and budget.start_next_document():
                    yield None

    def _collect(
        self, others: Iterable[Document | None], are_measured: bool, context: EvaluationContext
    ) -> Generator[None, None, list[Document]]:
        found: list[Document] = []
        meter = StageMemoryMeter(self.join.pointer)
        # Nested joins can repeat a few documents many times.
        meter.set_soft_limit(JOINED_BYTES_MAX)
        for other in others:
            if other is None:
                yield
                continue
            meter.charge_bytes(_REFERENCE_BYTES if are_measured else estimate_json_bytes(other))
            found.append(other)
            if meter.is_full and context.budget.on_loop:
                yield from context.budget.leave_event_loop()
        return found


_LOOKUP_FIELDS: Final = frozenset(
    {"from", "localField", "foreignField", "as", "let", "pipeline", PRE_JOIN_STAGES_FIELD}
)


def build_lookup(spec: Value, pointer: str, setting: StageParseContext) -> Lookup:
    """Parse `$lookup`. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$lookup needs an object, not {type_name(spec)}", pointer, FAILED_TO_PARSE)
    if "from" not in spec and not _has_documents_stage_first(spec.get("pipeline")):
        raise invalid_query_error(
            "$lookup needs the member from, or a pipeline that begins with $documents", pointer, FAILED_TO_PARSE
        )
    check_members("$lookup", spec, _LOOKUP_FIELDS, pointer, 40415)
    spec = {name: member for name, member in spec.items() if member is not None or name in ("from", "pipeline")}
    target = _parse_string_field(spec, "as", pointer, absent=40414)
    local, foreign = (_parse_string_field(spec, name, pointer) for name in ("localField", "foreignField"))
    collection = parse_collection_name(spec, "from", pointer) if "from" in spec else None
    stages = _get_pipeline_stages(spec, pointer)
    let = _parse_let(spec, pointer, setting)
    if (local is None) != (foreign is None):
        raise invalid_query_error("localField and foreignField must be used together", pointer, FAILED_TO_PARSE)
    if local is None and stages is None:
        raise invalid_query_error("$lookup needs a pipeline, or localField and foreignField", pointer, FAILED_TO_PARSE)
    if let and stages is None:
        raise invalid_query_error("let can only be used with a pipeline", f"{pointer}/let", FAILED_TO_PARSE)
    fields = None
    if local is not None and foreign is not None:
        fields = parse_path(local, f"{pointer}/localField"), parse_path(foreign, f"{pointer}/foreignField")
    pipeline, own, draw_count = None, None, setting.reading.draw_count
    if stages is not None:
        pipeline = _parse_inner_pipeline(stages, f"{pointer}/pipeline", setting, {name for name, _ in let}, collection)
        if fields is not None and pipeline.has_source_stage:
            own, pipeline = pipeline.split_first_stage()
    if PRE_JOIN_STAGES_FIELD in spec:
        own = parse_collection_pipeline(
            None if fields is None else collection, spec[PRE_JOIN_STAGES_FIELD], pointer, setting
        )
    assert target is not None
    draws = setting.reading.draw_count > draw_count
    correlation = None
    if let and fields is None and pipeline is not None:
        correlation = find_correlation(pipeline, setting.variables | {name for name, _ in let}, setting.collation)
    is_narrowed = correlation is not None and not correlation.is_alone
    needs_few = is_narrowed or (pipeline is not None and pipeline.needed_row_count is not None)
    first = None if pipeline is None else pipeline.filter
    is_search = first is not None and (first.text or first.near_node) is not None
    rest = pipeline if correlation is None else correlation.rest
    may_seek = rest is not None and not is_search and setting.collation is None and not filters_use_let(rest, let)
    strategy = needs_few, is_search, rest if may_seek else None
    join = JoinSpec(collection, fields, let, pipeline, own, pointer, draws, correlation, setting.collation, *strategy)
    return Lookup(parse_path(target, f"{pointer}/as"), join)


def parse_collection_pipeline(
    collection: str | None, stages: Value, pointer: str, setting: StageParseContext
) -> RunnablePipeline:
    """Return a source pipeline that yields the output of `stages` over a collection."""
    below = f"{pointer}/{PRE_JOIN_STAGES_FIELD}"
    if collection is None:
        raise invalid_query_error(
            f"{PRE_JOIN_STAGES_FIELD} needs from, localField and foreignField", below, FAILED_TO_PARSE
        )
    return setting.parse(
        [{"$unionWith": {"coll": collection, "pipeline": stages}}], below, setting.for_subpipeline("$lookup", below)
    )


def _parse_inner_pipeline(
    stages: list[Value], pointer: str, setting: StageParseContext, names: set[str], collection: str | None
) -> RunnablePipeline:
    variables = setting.variables | names
    pipeline = setting.parse(stages, pointer, setting.for_subpipeline("$lookup", pointer, variables))
    if collection is not None and pipeline.has_source_stage:
        raise invalid_query_error(
            "$documents cannot be used on a collection: leave the collection out", pointer, INVALID_NAMESPACE
        )
    return pipeline


def _has_documents_stage_first(stages: Value) -> bool:
    return isinstance(stages, list) and bool(stages) and isinstance(stages[0], dict) and "$documents" in stages[0]


def _parse_string_field(spec: dict[str, Value], name: str, pointer: str, *, absent: int | None = None) -> str | None:
    if name not in spec:
        if absent is not None:
            raise invalid_query_error(f"$lookup needs the member {name}", pointer, absent)
        return None
    if not isinstance(spec[name], str):
        raise wrong_type_error(name, "a string", spec[name], f"{pointer}/{name}", TYPE_MISMATCH)
    if not spec[name] and absent is None:
        raise invalid_query_error(f"{name} cannot be empty", f"{pointer}/{name}", FAILED_TO_PARSE)
    return spec[name]  # type: ignore[no-any-return]


def parse_collection_name(spec: dict[str, Value], name: str, pointer: str) -> str:
    """Return the collection that a member names.

    Raises:
        InvalidQuery: it is not the name of a collection in the same database.
    """
    value, below = spec[name], f"{pointer}/{name}"
    if is_object(value):
        raise invalid_query_error(
            "the collection must be a string, and in the same database", below, _error_code_for_object(value)
        )
    if not isinstance(value, str):
        raise wrong_type_error("the collection", "a string", value, below, FAILED_TO_PARSE)
    if not value:
        raise invalid_query_error("the name of the collection cannot be empty", below, INVALID_NAMESPACE)
    return value


def _error_code_for_object(value: dict[str, Value]) -> int:
    if any(name not in ("db", "coll") for name in value):
        return 40415
    return TYPE_MISMATCH if any(not isinstance(member, str) for member in value.values()) else FAILED_TO_PARSE


def _get_pipeline_stages(spec: dict[str, Value], pointer: str) -> list[Value] | None:
    if "pipeline" not in spec:
        return None
    if not isinstance(spec["pipeline"], list):
        raise wrong_type_error("pipeline", "an array", spec["pipeline"], f"{pointer}/pipeline", TYPE_MISMATCH)
    return spec["pipeline"]


def _parse_let(spec: dict[str, Value], pointer: str, setting: StageParseContext) -> tuple[tuple[str, Expression], ...]:
    variables, below = spec.get("let", {}), f"{pointer}/let"
    if not is_object(variables):
        raise wrong_type_error("let", "an object", variables, below, TYPE_MISMATCH)
    made = []
    for name, value in variables.items():
        at = child_pointer(below, name)
        made.append((check_outer_variable_name(name, at), setting.compile_expression(value, at)))
    return tuple(made)


@dataclass(frozen=True, slots=True)
class UnionWith:
    collection: str | None
    pipeline: RunnablePipeline

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        yield from documents
        yield from run_on_collection(self.collection, self.pipeline, context)


def build_union_with(spec: Value, pointer: str, setting: StageParseContext) -> UnionWith:
    """Parse `$unionWith`: a collection name, or an object with a collection and a pipeline. Raises InvalidQuery if it
    is invalid.
    """
    if isinstance(spec, str):
        spec = {"coll": spec}
    if not is_object(spec):
        raise invalid_query_error(
            f"$unionWith needs the name of a collection or an object, not {type_name(spec)}", pointer, FAILED_TO_PARSE
        )
    check_members("$unionWith", spec, ("coll", "pipeline"), pointer, 40415)
    if "coll" not in spec and "pipeline" not in spec:
        raise invalid_query_error("$unionWith needs a collection", pointer, FAILED_TO_PARSE)
    collection = parse_collection_name(spec, "coll", pointer) if "coll" in spec else None
    below = f"{pointer}/pipeline"
    pipeline = setting.parse(
        spec.get("pipeline", []), below, replace(setting.for_subpipeline("$unionWith", below), collection=collection)
    )
    if collection is None and not pipeline.has_source_stage:
        raise invalid_query_error("a pipeline without a collection must begin with $documents", below, FAILED_TO_PARSE)
    return UnionWith(collection, pipeline)
