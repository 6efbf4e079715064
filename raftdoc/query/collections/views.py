"""Views. A read of a view is a pipeline over the collection below it, with the stages of the view in front.

    collection, stages = expand_views("open_orders", [{"$count": "n"}], views)

A view that is joined is expanded in the same way. A pipeline here is JSON, so that it can be sent to the shards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from raftdoc.errors import InvalidQuery
from raftdoc.errors.mongo_codes import INVALID_NAMESPACE
from raftdoc.query.aggregate import parse_pipeline
from raftdoc.query.pipeline_specs import PRE_JOIN_STAGES_FIELD, WRITE_STAGES
from raftdoc.query.sort import NATURAL

VIEW_DEPTH_MAX: Final = 20
"""The maximum nesting depth of views, including nesting through joins."""
VIEW_EXPANSIONS_MAX: Final = 1000
"""The maximum number of view expansions in one read. A few views that each join the next one twice would otherwise need
millions.
"""
VIEW_CYCLE_CODE: Final = 5
VIEW_TOO_DEEP_CODE: Final = 165
UNSUPPORTED_ON_VIEW_CODE: Final = 167

_JOIN_SOURCE_FIELDS: Final = {"$lookup": "from", "$graphLookup": "from", "$unionWith": "coll"}


class ViewDefinition(NamedTuple):
    source: str
    """The collection or the view that it reads."""
    stages: list[Any]
    collation: Any = None

    @property
    def source_names(self) -> list[str]:
        """The names of the collections and views that this view reads directly."""
        return [self.source, *iter_joined_collections(self.stages)]


def view_from_options(options: Mapping[str, Any]) -> ViewDefinition | None:
    """Return the view that the options of a collection define, or None."""
    return (
        ViewDefinition(options["view_on"], options["pipeline"], options.get("collation"))
        if "view_on" in options
        else None
    )


def check_view_pipeline(stages: Any, pointer: str) -> None:
    """Reject a pipeline that is not allowed in a view.

    Raises:
        InvalidQuery: it is not valid, it writes, or it does not read its source.
    """
    for position, stage in enumerate(stages if isinstance(stages, list) else ()):
        if isinstance(stage, dict) and len(stage) == 1 and stage.keys() <= WRITE_STAGES:
            detail = f"the pipeline of a view cannot write: it has {next(iter(stage))}"
            raise InvalidQuery(detail, pointer=f"{pointer}/{position}", mongo_code=UNSUPPORTED_ON_VIEW_CODE)
    if parse_pipeline(stages, pointer).has_source_stage:
        detail = "the pipeline of a view cannot begin with $documents"
        raise InvalidQuery(detail, pointer=f"{pointer}/0", mongo_code=INVALID_NAMESPACE)


def check_view_graph(views: Mapping[str, ViewDefinition]) -> None:
    """Reject views that form a cycle or are nested too deeply. This runs inside apply.

    Raises:
        InvalidQuery: there is a cycle, or the nesting is too deep.
    """
    depths: dict[str, int] = {}

    def depth_of(name: str, path: tuple[str, ...]) -> int:
        if name in path:
            detail = f"a view cannot read itself: {' reads '.join([*path[path.index(name) :], name])}"
            raise InvalidQuery(detail, pointer="/view_on", mongo_code=VIEW_CYCLE_CODE)
        if name in views and name not in depths and len(path) <= VIEW_DEPTH_MAX:
            depths[name] = 1 + max([depth_of(each, (*path, name)) for each in views[name].source_names])
        if len(path) + depths.get(name, 0) > VIEW_DEPTH_MAX:
            raise _build_too_deep_error()
        return depths.get(name, 0)

    for name in sorted(views):
        depth_of(name, ())


def _build_too_deep_error() -> InvalidQuery:
    detail = f"views can lie at most {VIEW_DEPTH_MAX} deep, and a read can go through {VIEW_EXPANSIONS_MAX} of them"
    return InvalidQuery(detail, pointer="/view_on", mongo_code=VIEW_TOO_DEEP_CODE)


def iter_joined_collections(stages: list[Any]) -> Iterator[str]:
    """Yield the collections that a valid pipeline joins, also in the pipelines inside it."""
    for stage in stages:
        ((name, spec),) = stage.items()
        if name == "$facet":
            for inner in spec.values():
                yield from iter_joined_collections(inner)
        elif name in _JOIN_SOURCE_FIELDS:
            spec = _normalize_join_spec(spec)
            if _JOIN_SOURCE_FIELDS[name] in spec:
                yield spec[_JOIN_SOURCE_FIELDS[name]]
            yield from iter_joined_collections([*spec.get(PRE_JOIN_STAGES_FIELD, ()), *spec.get("pipeline", ())])


def _normalize_join_spec(spec: Any) -> dict[str, Any]:
    """Return the fields of a join specification. As in the stage's parser, null fields count as absent."""
    if isinstance(spec, str):
        return {"coll": spec}
    return {name: member for name, member in spec.items() if member is not None or name == "startWith"}


def expand_views(collection: str, stages: list[Any], views: Mapping[str, ViewDefinition]) -> tuple[str, list[Any]]:
    """Return an equivalent collection and pipeline in which every view is replaced by its definition.

    Raises:
        InvalidQuery: the views are nested too deeply, or too many must be expanded.
    """
    left = VIEW_EXPANSIONS_MAX

    def resolve_view(name: str, depth: int) -> tuple[str, list[Any]]:
        nonlocal left
        if name not in views:
            return name, []
        left -= 1
        # The definitions were not read atomically, so they may form a cycle that never existed in storage.
        if left < 0 or depth > VIEW_DEPTH_MAX:
            raise _build_too_deep_error()
        source, first = resolve_view(views[name].source, depth + 1)
        own = _expand_joined_views(views[name].stages, lambda joined: resolve_view(joined, depth + 1))
        return source, _prepend_view_stages(first, own)

    source, first = resolve_view(collection, 0)
    own = _expand_joined_views(stages, lambda joined: resolve_view(joined, 0))
    return source, own if own and "$documents" in own[0] else _prepend_view_stages(first, own)


def _prepend_view_stages(first: list[Any], stages: list[Any]) -> list[Any]:
    """Put a view's stages, `first`, before `stages`. If `stages` begins with `$rankFusion`, put them into its inputs.

    A leading sort by `$natural` stays in front, because it sets the direction of the collection scan, as in MongoDB.
    """
    if stages and NATURAL in stages[0].get("$sort", ()):
        return [stages[0], *first, *stages[1:]]
    if not first or not stages or "$rankFusion" not in stages[0]:
        return [*first, *stages]
    spec = stages[0]["$rankFusion"]
    pipelines = {name: [*first, *inner] for name, inner in spec["input"]["pipelines"].items()}
    return [{"$rankFusion": {**spec, "input": {"pipelines": pipelines}}}, *stages[1:]]


def _expand_joined_views(stages: list[Any], below: Callable[[str], tuple[str, list[Any]]]) -> list[Any]:
    """Return the stages with every joined view replaced by its underlying collection and stages."""
    made = []
    for stage in stages:
        ((name, spec),) = stage.items()
        if name == "$facet":
            spec = {field: _expand_joined_views(inner, below) for field, inner in spec.items()}
        elif name in _JOIN_SOURCE_FIELDS:
            spec = _normalize_join_spec(spec)
            spec |= {
                member: _expand_joined_views(spec[member], below)
                for member in (PRE_JOIN_STAGES_FIELD, "pipeline")
                if member in spec
            }
            if _JOIN_SOURCE_FIELDS[name] in spec:
                spec[_JOIN_SOURCE_FIELDS[name]], first = below(spec[_JOIN_SOURCE_FIELDS[name]])
                spec |= _prepend_stages_to_join(first, name, spec)
        made.append({name: spec})
    return made


def _prepend_stages_to_join(first: list[Any], name: str, spec: dict[str, Any]) -> dict[str, Any]:
    """Return the fields to set in a join so that the joined collection first passes through `first`."""
    if not first:
        return {}
    # Filters can equally run after the lookup by value, which can then use an index.
    only_filters = all("$match" in stage for stage in first) and PRE_JOIN_STAGES_FIELD not in spec
    if name == "$graphLookup" and only_filters:
        filters = [*[stage["$match"] for stage in first], spec.get("restrictSearchWithMatch", {})]
        return {"restrictSearchWithMatch": {"$and": filters}}
    if name != "$graphLookup" and (
        only_filters or (spec.get("localField") is None and PRE_JOIN_STAGES_FIELD not in spec)
    ):
        return {"pipeline": _prepend_view_stages(first, spec.get("pipeline", []))}
    return {PRE_JOIN_STAGES_FIELD: [*first, *spec.get(PRE_JOIN_STAGES_FIELD, ())]}
