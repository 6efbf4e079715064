"""`$graphLookup`: a breadth-first search in another collection, for each document.

Each level of a search is a single lookup of all its values. The matches of a value are cached for later documents,
because their searches often overlap. Once the lookups have cost as much as reading the whole collection, it is read
into memory if it fits.
"""

from __future__ import annotations

from collections.abc import Generator, Hashable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from raftdoc.document.path import MISSING, Path, elements_at, is_object, parse_path, values_at
from raftdoc.document.tagged import long_value
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE
from raftdoc.limits import KIB
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.expression import Expression
from raftdoc.query.expressions.scope import Value
from raftdoc.query.pipeline_specs import PRE_JOIN_STAGES_FIELD
from raftdoc.query.stages.join_notes import record_join_read
from raftdoc.query.stages.join_source import EVENT_LOOP_VALUES_MAX, TABLE_BYTES_MAX, get_finder, scan_collection
from raftdoc.query.stages.joins import parse_collection_name, parse_collection_pipeline
from raftdoc.query.stages.plain import Match, build_match
from raftdoc.query.stages.stage import (
    DOCUMENTS_PER_PAUSE,
    FIELD_BYTES,
    Document,
    DocumentStream,
    JoinEquality,
    RunnablePipeline,
    StageMemoryMeter,
    StageParseContext,
    build_evaluator,
)
from raftdoc.query.stages.unwind import with_value
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.extent import estimate_json_bytes
from raftdoc.query.values.literals import invalid_query_error, unknown_member_error, wrong_type_error
from raftdoc.query.values.numbers import as_comparable, as_exact_integer, is_number
from raftdoc.query.values.order import identity_key
from raftdoc.query.values.type_names import type_name

_PATH_FIELDS: Final = ("as", "connectFromField", "connectToField")
_ALLOWED_FIELDS: Final = frozenset(
    {*_PATH_FIELDS, "from", "startWith", "maxDepth", "depthField", "restrictSearchWithMatch", PRE_JOIN_STAGES_FIELD}
)
_SMALLER_SEARCH_HINT: Final = "use maxDepth or restrictSearchWithMatch"


@dataclass(frozen=True, slots=True)
class GraphLookup:
    collection: str
    start: Expression
    target: Path
    from_path: Path
    to_path: Path
    depth_max: int | None
    depth_path: Path | None
    restriction: Match | None
    pointer: str
    collation: Collation | None
    source: RunnablePipeline | None = None
    """A pipeline that reads the collection through the stages of `through`, if there are any."""

    def run(self, documents: Iterable[Document | None], context: EvaluationContext) -> DocumentStream:
        start_of, graph = build_evaluator(self.start, context), None
        for document in documents:
            if document is None:
                yield None
                continue
            # The other collection is not touched before the first document.
            graph = graph or _Graph(self, context)
            start = start_of(document)
            found = yield from graph.search(start if isinstance(start, list) else [] if start is MISSING else [start])
            yield with_value(document, self.target, found)


class _GraphNode(NamedTuple):
    id_key: Hashable
    document: Document
    byte_count: int


class _Graph:
    """The other collection, for one run of the stage."""

    def __init__(self, stage: GraphLookup, context: EvaluationContext) -> None:
        self._stage = stage
        self._key_of = with_collation(stage.collation, identity_key)
        self._context = context
        self._restrictions = () if stage.restriction is None else (stage.restriction,)
        self._record_join_read([])
        self._finder = get_finder(stage.collection, context) if stage.source is None else None
        self._nodes: dict[Hashable, list[_GraphNode]] = {}
        """All documents that have a value in `connectToField`, by the key of the value."""
        self._meter = StageMemoryMeter(stage.pointer, help=_SMALLER_SEARCH_HINT)
        self._meter.set_soft_limit(TABLE_BYTES_MAX)
        self._is_whole = False
        """Whether `_nodes` has all values of the collection."""
        self._may_read_whole = True
        self._step_count = 0

    def search(self, values: list[Value]) -> Generator[None, None, list[Document]]:
        """Return the documents that can be reached from some values, the nearest ones first.

        Raises:
            QueryOverBudget: they need too much memory.
        """
        stage, meter = self._stage, StageMemoryMeter(self._stage.pointer, help=_SMALLER_SEARCH_HINT)
        found: dict[Hashable, Document] = {}
        asked: set[Hashable] = set()
        depth = 0
        while values and (stage.depth_max is None or depth <= stage.depth_max):
            level, values = values, []
            self._record_join_read(level)
            for node in self._find_new_matches(level, asked):
                if node is None:
                    yield None
                elif node.id_key not in found:
                    meter.charge_bytes(node.byte_count)
                    document = node.document
                    found[node.id_key] = (
                        with_value(document, stage.depth_path, long_value(depth)) if stage.depth_path else document
                    )
                    values += elements_at(document, stage.from_path)
            depth += 1
        return list(found.values())

    def _record_join_read(self, values: list[Value]) -> None:
        equality = JoinEquality(self._stage.to_path, values, self._stage.collation)
        record_join_read(self._stage.collection, self._restrictions, self._context, equality)

    def _find_new_matches(self, values: list[Value], asked: set[Hashable]) -> Iterator[_GraphNode | None]:
        """Yield the documents for the values that this search has not looked up yet, and pauses."""
        unknown: dict[Hashable, Value] = {}
        for value in values:
            key = self._key_of(value)
            if key not in asked:
                asked.add(key)
                if self._is_whole or key in self._nodes:
                    yield from self._iter_cached_nodes([key])
                else:
                    unknown[key] = value
            if self._is_pause_due():
                yield None
        left = iter(unknown.items())
        while batch := dict(islice(left, None if self._finder is None else self._finder.values_max)):
            yield from self._load_into_cache(batch)
            yield from self._iter_cached_nodes(batch)

    def _iter_cached_nodes(self, keys: Iterable[Hashable]) -> Iterator[_GraphNode | None]:
        for key in keys:
            for node in self._nodes.get(key, ()):
                yield node
                if self._is_pause_due(node.byte_count):
                    yield None

    def _load_into_cache(self, values: dict[Hashable, Value]) -> Iterator[None]:
        """Load the documents for values that are not cached yet into the cache."""
        finder = self._finder
        if self._may_read_whole and (finder is None or finder.prefers_full_scan):
            self._may_read_whole = False
            yield from self._clear_cache()
            source = self._stage.source
            documents = (
                scan_collection(self._context, self._stage.collection)
                if source is None
                else source.run((), self._context)
            )
            self._is_whole = yield from self._fill_cache(documents, None)
        if self._is_whole:
            return
        assert finder is not None, self._stage.pointer
        if self._meter.is_full:
            yield from self._clear_cache()
        self._context.budget.on_loop &= len(values) <= EVENT_LOOP_VALUES_MAX
        yield None
        self._nodes.update({key: [] for key in values})
        self._meter.charge_bytes(sum([FIELD_BYTES + estimate_json_bytes(value) for value in values.values()]))
        equality = JoinEquality(self._stage.to_path, [*values.values()], self._stage.collation)
        yield from self._fill_cache(finder.find_equal(equality, self._context), values)

    def _fill_cache(
        self, documents: DocumentStream, wanted: dict[Hashable, Value] | None
    ) -> Generator[None, None, bool]:
        """Cache documents under the wanted values, or under all their values if `wanted` is None. Return whether all
        documents fit.
        """
        stage = self._stage
        for document in documents if stage.restriction is None else stage.restriction.run(documents, self._context):
            if document is None:
                yield None
                continue
            # Unlike in `$lookup`, null does not find a document that lacks the field.
            keys = {self._key_of(value) for value in values_at(document, stage.to_path) if value is not MISSING}
            if keys := keys if wanted is None else keys & wanted.keys():
                node = _GraphNode(identity_key(document.get("_id")), document, estimate_json_bytes(document))
                self._meter.charge_bytes(node.byte_count)
                for key in keys:
                    self._nodes.setdefault(key, []).append(node)
            if wanted is None and self._finder is not None and self._meter.is_full:
                return False
        return True

    def _clear_cache(self) -> Iterator[None]:
        """Empty the cache in steps."""
        while self._nodes:
            _, nodes = self._nodes.popitem()
            while nodes:
                if self._is_pause_due(nodes.pop().byte_count):
                    yield None
        self._meter.reset()
        self._meter.set_soft_limit(TABLE_BYTES_MAX)

    def _is_pause_due(self, byte_count: int = 0) -> bool:
        self._step_count += 1 + byte_count // KIB
        if self._step_count < DOCUMENTS_PER_PAUSE:
            return False
        self._step_count = 0
        return True


def build_graph_lookup(spec: Value, pointer: str, setting: StageParseContext) -> GraphLookup:
    """Parse `$graphLookup`. Raises InvalidQuery if it is invalid."""
    if not is_object(spec):
        raise invalid_query_error(f"$graphLookup needs an object, not {type_name(spec)}", pointer, FAILED_TO_PARSE)
    if "from" not in spec:
        raise invalid_query_error("$graphLookup needs the member from", pointer, FAILED_TO_PARSE)
    collection = parse_collection_name(spec, "from", pointer)
    for name, member in spec.items():
        if name not in _ALLOWED_FIELDS:
            raise unknown_member_error("$graphLookup", name, pointer, 40104)
        if name in (*_PATH_FIELDS, "depthField") and not isinstance(member, str):
            raise wrong_type_error(name, "a string", member, f"{pointer}/{name}", 40103)
    for name in (*_PATH_FIELDS, "startWith"):
        if name not in spec or (name in _PATH_FIELDS and not spec[name]):
            raise invalid_query_error(f"$graphLookup needs the member {name}", pointer, 40105)
    target, from_path, to_path = [parse_path(spec[name], f"{pointer}/{name}") for name in _PATH_FIELDS]
    return GraphLookup(
        collection=collection,
        start=setting.compile_expression(spec["startWith"], f"{pointer}/startWith"),
        target=target,
        from_path=from_path,
        to_path=to_path,
        depth_max=_parse_max_depth(spec["maxDepth"], f"{pointer}/maxDepth") if "maxDepth" in spec else None,
        depth_path=parse_path(spec["depthField"], f"{pointer}/depthField") if "depthField" in spec else None,
        restriction=_parse_restriction(spec, pointer, setting),
        pointer=pointer,
        source=parse_collection_pipeline(collection, spec[PRE_JOIN_STAGES_FIELD], pointer, setting)
        if PRE_JOIN_STAGES_FIELD in spec
        else None,
        collation=setting.collation,
    )


def _parse_max_depth(value: Value, pointer: str) -> int:
    if not is_number(value):
        raise wrong_type_error("maxDepth", "a number", value, pointer, 40100)
    if as_comparable(value) < 0:
        raise invalid_query_error("maxDepth cannot be negative", pointer, 40101)
    whole = as_exact_integer(value)
    if whole is None:
        raise invalid_query_error("maxDepth must be a whole number", pointer, 40102)
    return whole


def _parse_restriction(spec: dict[str, Value], pointer: str, setting: StageParseContext) -> Match | None:
    if "restrictSearchWithMatch" not in spec:
        return None
    filter, below = spec["restrictSearchWithMatch"], f"{pointer}/restrictSearchWithMatch"
    if not is_object(filter):
        raise wrong_type_error("restrictSearchWithMatch", "a filter", filter, below, 40185)
    return build_match(filter, below, setting)
