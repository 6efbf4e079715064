"""`$rankFusion`: several pipelines rank the documents of one collection, and each rank adds to a document's score.

The stage takes no input. It reads its collection like a join, so each pipeline has its own plan, even across shards.

Source: Cormack, Clarke and Büttcher, "Reciprocal rank fusion outperforms Condorcet and individual rank learning
methods", SIGIR 2009.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.document import encode_key
from raftdoc.document.path import is_object
from raftdoc.document.tagged import double_value
from raftdoc.errors import escape_pointer_token, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.compile import check_field_name
from raftdoc.query.expressions.scope import Value
from raftdoc.query.external_sort import ExternalSorter
from raftdoc.query.metadata import METADATA_FIELD, SCORE, SCORE_DETAILS, with_metadata
from raftdoc.query.sort import Sort
from raftdoc.query.stages.join_source import run_on_collection
from raftdoc.query.stages.members import check_stage_fields, get_typed_field
from raftdoc.query.stages.sort import SortStage, add_document
from raftdoc.query.stages.stage import (
    OWN_COLLECTION,
    CompositeStage,
    Document,
    DocumentStream,
    RunnablePipeline,
    StageParseContext,
)
from raftdoc.query.stages.vector_search import SORT_BY_SCORE, check_stage_position
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error, wrong_value_error
from raftdoc.query.values.numbers import as_float, is_number

RANK_FUSION: Final = "$rankFusion"
RANK_OFFSET: Final = 60
SCORE_DESCRIPTION: Final = f"the sum of weight / ({RANK_OFFSET} + rank) over the input pipelines that have the document"
NOT_FIRST_STAGE_CODE: Final = 10170100
_FUSION_STAGES: Final = (RANK_FUSION, "$scoreFusion")
_SELECTION_STAGES: Final = ("$match", "$sort", "$skip", "$limit", "$sample", "$search", "$vectorSearch", "$geoNear")
_MODIFIES_DOCUMENTS_CODE: Final = 9191103


class RankFusionInput(NamedTuple):
    name: str
    pipeline: RunnablePipeline
    sort: Sort
    """The pipeline's last sort. Documents that tie in it have the same rank."""
    weight: float


@dataclass(frozen=True, slots=True)
class RankFusion:
    """Computes the fused score of each document, and yields the documents in id order."""

    collection: str
    inputs: tuple[RankFusionInput, ...]
    has_details: bool
    pointer: str

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        sorter = ExternalSorter(None, self.pointer, context)
        for number, each in enumerate(self.inputs):
            for ranked in _assign_ranks(self._run_input_pipeline(each.pipeline, context), each.sort):
                if ranked is None:
                    yield None
                elif add_document(sorter, encode_key(ranked[1]["_id"]), [number, *ranked]):
                    yield from sorter.trim_or_spill()
        last_key = b""
        found: dict[int, tuple[int, Document]] = {}
        for entry in sorter.iter_sorted_rows():
            if entry is None:
                yield None
                continue
            if found and entry[0] != last_key:
                yield self._fuse_ranks(found)
                found = {}
            number, rank, document = orjson.loads(entry[1])
            last_key, found[number] = entry[0], (rank, document)
        if found:
            yield self._fuse_ranks(found)

    def _run_input_pipeline(self, pipeline: RunnablePipeline, context: EvaluationContext) -> DocumentStream:
        if self.collection != OWN_COLLECTION:
            return run_on_collection(self.collection, pipeline, context)
        return pipeline.run((), context) if context.own is None else context.own.run(pipeline, context)

    def _fuse_ranks(self, found: dict[int, tuple[int, Document]]) -> Document:
        """Return a document with its fused score. `found` maps each input that contains it, in order, to its rank and
        document there.
        """
        parts = [self.inputs[number].weight / (RANK_OFFSET + rank) for number, (rank, _) in found.items()]
        metadata: dict[str, Any] = {SCORE: double_value(sum(parts, 0.0))}
        if self.has_details:
            details = [_build_score_detail(each, found.get(number)) for number, each in enumerate(self.inputs)]
            metadata[SCORE_DETAILS] = {"value": metadata[SCORE], "description": SCORE_DESCRIPTION, "details": details}
        return with_metadata(next(iter(found.values()))[1], metadata)


def _assign_ranks(documents: DocumentStream, sort: Sort) -> Iterator[tuple[int, Document] | None]:
    count, rank, last_key = 0, 0, None
    for document in documents:
        if document is None:
            yield None
            continue
        count, key = count + 1, sort.key(document)
        if key != last_key:
            rank, last_key = count, key
        yield rank, document


def _build_score_detail(source: RankFusionInput, ranked: tuple[int, Document] | None) -> Document:
    if ranked is None:
        return {"inputPipelineName": source.name, "rank": "NA"}
    rank, document = ranked
    score = document.get(METADATA_FIELD, {}).get(SCORE)
    detail = {"inputPipelineName": source.name, "rank": rank, "weight": double_value(source.weight)}
    return {**detail, **({} if score is None else {"value": score}), "details": []}


def build_rank_fusion(spec: Value, pointer: str, setting: StageParseContext) -> CompositeStage:
    """Parse `$rankFusion`. It must be the first stage, and its pipelines may only select and order documents."""
    members = check_stage_fields(
        RANK_FUSION, spec, pointer, required=("input",), optional=("combination", "scoreDetails")
    )
    pipelines = _get_sole_nested_field(members, "input", "pipelines", pointer)
    weights = _get_sole_nested_field(members, "combination", "weights", pointer) if "combination" in members else {}
    has_details = "scoreDetails" in members and get_typed_field(
        members, "scoreDetails", pointer, lambda value: type(value) is bool, "true or false"
    )
    check_stage_position(RANK_FUSION, pointer, setting, not_first=NOT_FIRST_STAGE_CODE)
    if setting.collection is None:
        raise invalid_query_error(f"{RANK_FUSION} needs a collection", pointer, FAILED_TO_PARSE)
    if not pipelines:
        raise invalid_query_error(f"{RANK_FUSION} needs at least one pipeline", f"{pointer}/input/pipelines", BAD_VALUE)
    parsed = {
        name: _parse_input(name, stages, f"{pointer}/input/pipelines/{escape_pointer_token(name)}", setting)
        for name, stages in sorted(pipelines.items())
    }
    factors = _parse_weights(weights, pipelines, f"{pointer}/combination/weights")
    inputs = tuple([RankFusionInput(name, *each, factors.get(name, 1.0)) for name, each in parsed.items()])
    setting.reading.metadata = frozenset({SCORE, SCORE_DETAILS} if has_details else {SCORE})
    return CompositeStage(
        (RankFusion(setting.collection, inputs, has_details, pointer), SortStage(SORT_BY_SCORE, pointer))
    )


def _get_sole_nested_field(members: dict[str, Value], name: str, inner: str, pointer: str) -> dict[str, Value]:
    """Return `members[name][inner]`, checking that both are objects and that `inner` is the only field."""
    outer, at = get_typed_field(members, name, pointer, is_object, "an object"), f"{pointer}/{name}"
    found: dict[str, Value] = get_typed_field(
        check_stage_fields(name, outer, at, required=(inner,)), inner, at, is_object, "an object"
    )
    return found


def _parse_input(name: str, stages: Value, pointer: str, setting: StageParseContext) -> tuple[RunnablePipeline, Sort]:
    check_field_name(name, pointer)
    for position, stage in enumerate(stages if isinstance(stages, list) else ()):
        if is_object(stage) and len(stage) == 1:
            _check_selection_stage(stage, f"{pointer}/{position}", is_first=not position)
    pipeline = setting.parse(stages, pointer, setting.for_subpipeline(RANK_FUSION, pointer))
    sorts = [stage.sort for stage in pipeline.stages if isinstance(stage, SortStage)]
    if not sorts:
        detail = f"a pipeline of {RANK_FUSION} must rank its documents: by $sort, $vectorSearch or another search"
        raise invalid_query_error(detail, pointer, 9191100 if stages else 9834300)
    return pipeline, sorts[-1]


def _check_selection_stage(stage: dict[str, Value], pointer: str, *, is_first: bool) -> None:
    ((name, spec),) = stage.items()
    if name in _FUSION_STAGES:
        raise invalid_query_error(
            f"a {RANK_FUSION} cannot contain {name}", pointer, 10473002 if is_first else NOT_FIRST_STAGE_CODE
        )
    if name == "$geoNear" and is_object(spec) and not spec.keys().isdisjoint(("distanceField", "includeLocs")):
        detail = f"in a {RANK_FUSION}, $geoNear cannot have distanceField or includeLocs"
        raise invalid_query_error(detail, pointer, _MODIFIES_DOCUMENTS_CODE)
    if name.startswith("$") and name not in _SELECTION_STAGES:
        detail = (
            f"a pipeline of {RANK_FUSION} can only have {', '.join(_SELECTION_STAGES)}, not {format_for_message(name)}"
        )
        raise invalid_query_error(detail, pointer, _MODIFIES_DOCUMENTS_CODE)


def _parse_weights(given: dict[str, Value], pipelines: dict[str, Value], pointer: str) -> dict[str, float]:
    for name, weight in given.items():
        at = f"{pointer}/{escape_pointer_token(name)}"
        if name not in pipelines:
            code = 9460301 if len(given) > len(pipelines) else 9967500
            raise invalid_query_error(
                f"a weight must belong to a pipeline, and none is named {format_for_message(name)}", at, code
            )
        if not is_number(weight):
            raise wrong_type_error("a weight", "a number", weight, at, 13118)
        if not as_float(weight) >= 0:
            raise wrong_value_error("a weight", "0 or more", weight, at, 9460300)
    return {name: as_float(weight) for name, weight in given.items()}
