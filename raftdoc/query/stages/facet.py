"""`$facet`: several pipelines over the same documents.

The input is not buffered. It arrives in small batches, and each pipeline runs until it has consumed the batch. Its
source then pauses, and the stages pass that on like any other pause.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from raftdoc.document.path import is_object
from raftdoc.errors import escape_pointer_token
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.compile import check_field_name
from raftdoc.query.expressions.scope import Value
from raftdoc.query.stages.stage import (
    DOCUMENTS_PER_PAUSE,
    Document,
    DocumentStream,
    RunnablePipeline,
    StageMemoryMeter,
    StageParseContext,
)
from raftdoc.query.values.literals import invalid_query_error, wrong_type_error

NOT_ALLOWED_IN_FACET_CODE: Final = 40600


class _FacetBranch:
    """One run of one pipeline."""

    def __init__(self, pipeline: RunnablePipeline, meter: StageMemoryMeter, context: EvaluationContext) -> None:
        self.found: list[Document] = []
        self.is_done = False
        self._meter = meter
        self._batch: list[Document] | None = []
        """The documents that the pipeline has not consumed yet, or None if the input has ended."""
        self._is_waiting = False
        self._output = pipeline.run(self._source(), context)

    def feed(self, batch: list[Document] | None) -> Iterator[None]:
        """Run until the pipeline asks for more than a batch, or to its end if the batch is None. Yields pauses."""
        self._batch, self._is_waiting = batch, False
        for document in self._output:
            if document is not None:
                self._meter.charge_and_retain(document)
                self.found.append(document)
            elif self._is_waiting:
                return
            else:
                yield None
        self.is_done = True

    def _source(self) -> DocumentStream:
        while self._batch is not None:
            batch, self._batch = self._batch, []
            yield from batch
            self._is_waiting = True
            yield None


@dataclass(frozen=True, slots=True)
class Facet:
    pipelines: tuple[tuple[str, RunnablePipeline], ...]
    pointer: str

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        meter = StageMemoryMeter(
            self.pointer, context, "the results of all its pipelines are one document, so use $limit in them"
        )
        branches = {name: _FacetBranch(pipeline, meter, context) for name, pipeline in self.pipelines}
        running = list(branches.values())
        batch: list[Document] = []
        for document in documents:
            if document is not None:
                batch.append(document)
                if len(batch) < DOCUMENTS_PER_PAUSE:
                    continue
            if batch:
                yield from _feed_all(running, batch)
                running, batch = [branch for branch in running if not branch.is_done], []
            yield None
            if not running:
                break
        if batch:
            yield from _feed_all(running, batch)
        yield from _feed_all(running, None)
        yield {name: branch.found for name, branch in branches.items()}


def _feed_all(branches: list[_FacetBranch], batch: list[Document] | None) -> Iterator[None]:
    for position, branch in enumerate(branches):
        if position:
            # The previous pipeline may already have used up the work allowed between two pauses.
            yield None
        yield from branch.feed(batch)


def build_facet(spec: Value, pointer: str, setting: StageParseContext) -> Facet:
    """Parse `$facet`: an object that maps names to pipelines. Raises InvalidQuery if it is invalid."""
    if setting.is_in_facet:
        raise invalid_query_error("a $facet cannot contain another $facet", pointer, NOT_ALLOWED_IN_FACET_CODE)
    if not is_object(spec) or not spec:
        raise invalid_query_error("$facet needs an object of names and pipelines", pointer, 40169)
    pipelines = []
    for name, stages in spec.items():
        below = f"{pointer}/{escape_pointer_token(name)}"
        check_field_name(name, below)
        if not isinstance(stages, list):
            raise wrong_type_error("a pipeline", "an array", stages, below, 40170)
        for position, stage in enumerate(stages):
            if not isinstance(stage, dict):
                raise wrong_type_error("a stage", "an object", stage, f"{below}/{position}", 40171)
        pipelines.append((name, setting.parse(stages, below, setting.for_subpipeline("$facet", below))))
    return Facet(tuple(pipelines), pointer)
