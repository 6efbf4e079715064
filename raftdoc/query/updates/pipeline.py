"""Updates that are pipelines, with stages that turn one document into one document."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery, format_for_message
from raftdoc.errors.mongo_codes import INVALID_OPTIONS
from raftdoc.query.aggregate import SPECIAL_STAGES, Pipeline, parse_pipeline
from raftdoc.query.aggregate import STAGE_BUILDERS as AGGREGATE_STAGES
from raftdoc.query.context import EvaluationContext
from raftdoc.query.values.collation import Collation

ALLOWED_STAGES: Final = frozenset({"$set", "$addFields", "$unset", "$project", "$replaceWith", "$replaceRoot"})


def parse_update_pipeline(
    spec: list[JsonValue], pointer: str, *, variables: frozenset[str] = frozenset(), collation: Collation | None = None
) -> Pipeline:
    """Return the pipeline of an update. `variables` are the names that its expressions may use.

    Raises:
        InvalidQuery: it is not a pipeline, or has a stage that does not turn one document into one.
    """
    _check_stages(spec, pointer, SPECIAL_STAGES)
    pipeline = parse_pipeline(spec, pointer, variables=variables, collation=collation)
    _check_stages(spec, pointer, frozenset(AGGREGATE_STAGES) - ALLOWED_STAGES)
    return pipeline


def find_written_fields(spec: list[Any]) -> frozenset[str] | None:
    """Return the top-level fields that a valid pipeline may change, or None if it may change any."""
    paths: list[str] = []
    for stage in spec:
        ((name, argument),) = stage.items()
        if name not in ("$set", "$addFields", "$unset"):
            return None
        paths += [argument] if isinstance(argument, str) else argument
    return frozenset([path.partition(".")[0] for path in paths])


def _check_stages(spec: list[JsonValue], pointer: str, refused: frozenset[str]) -> None:
    for position, stage in enumerate(spec):
        name = next(iter(stage), "") if isinstance(stage, dict) and len(stage) == 1 else ""
        if name in refused:
            detail = (
                f"an update cannot have the stage {format_for_message(name)}, only {', '.join(sorted(ALLOWED_STAGES))}"
            )
            raise InvalidQuery(detail, pointer=f"{pointer}/{position}", mongo_code=INVALID_OPTIONS)


def run_update_pipeline(
    pipeline: Pipeline, document: dict[str, JsonValue], context: EvaluationContext
) -> dict[str, JsonValue]:
    """Return the result of the pipeline for a document.

    Raises:
        InvalidQuery: an expression cannot take a value of the document.
    """
    (made,) = [each for each in pipeline.run([document], context) if each is not None]
    return made
