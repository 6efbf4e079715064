"""`$vectorSearch`. It is three ordinary stages, so plans and shards treat it as they treat those.

[$match with a Nearest, $sort by the score, $limit]

A program sends the same pipeline again and again, with another vector and filter. The rest is its *shape*, which is
parsed once: see `shape_of` and `with_arguments`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, cast

import orjson

from raftdoc.document.json_writer import encode_to_keep
from raftdoc.document.path import is_object
from raftdoc.query.expressions.scope import Value
from raftdoc.query.filters.ast import Always, And, Nearest
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.nearest import VECTOR_METADATA, Needs, VectorSearch, parse_query_vector, parse_vector_search
from raftdoc.query.metadata import METADATA, SCORE
from raftdoc.query.sort import Sort, SortField
from raftdoc.query.stages.facet import NOT_IN_FACET
from raftdoc.query.stages.members import check_stage, typed_member
from raftdoc.query.stages.plain import Limit, Match
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import Setting, Several, Stage
from raftdoc.query.values.literals import fault

NOT_FIRST: Final = 40602
NOT_IN_LOOKUP: Final = 51047
BY_SCORE: Final = Sort((SortField((METADATA, SCORE), is_descending=True),))
SHAPE_BYTES_MAX: Final = 1024
_IN_SHAPES: Final = frozenset({"$project", "$set", "$addFields", "$unset", "$limit"})
"""The stages that seldom differ between the requests of a program."""


def build_vector_search(spec: Value, pointer: str, setting: Setting) -> Several:
    """Raise InvalidQuery unless it is the first stage, and its members are valid."""
    check_place("$vectorSearch", pointer, setting, not_first=NOT_FIRST)
    members = check_stage(
        "$vectorSearch",
        spec,
        pointer,
        required=("path", "queryVector", "limit"),
        optional=("index", "numCandidates", "exact", "filter"),
    )
    search = parse_vector_search(members, pointer)
    match = _match(search, setting)
    setting.reading.metadata = VECTOR_METADATA
    return Several((match, SortStage(BY_SCORE, pointer), Limit(search.limit)))


def _match(search: VectorSearch, setting: Setting) -> Match:
    pointer = search.pointer
    if "filter" not in search.spec:
        return Match(Filter(And((Nearest(search), Always(True)))), {}, pointer, None)
    conditions = typed_member(search.spec, "filter", pointer, is_object, "an object")
    own = parse_filter(conditions, f"{pointer}/filter", variables=setting.variables, reading=setting.reading).checked()
    return Match(Filter(And((Nearest(search), own.root))), conditions, pointer, None)


def shape_of(specs: Value) -> bytes | None:
    """Return the JSON of a short pipeline with an empty vector and no filter. None: it has no such shape."""
    match specs:
        case [{"$vectorSearch": {"queryVector": _} as members} as first, *later] if len(first) == 1:
            if not all(map(_fits_shape, later)):
                return None
            emptied = {**members, "queryVector": []}
            emptied.pop("filter", None)
            try:
                shape = encode_to_keep([{"$vectorSearch": emptied}, *later])
            except orjson.JSONEncodeError:
                return None
            return shape if len(shape) <= SHAPE_BYTES_MAX else None
    return None


def _fits_shape(spec: Value) -> bool:
    """Return whether a stage may stay parsed. One with operators may hold much memory, such as automata of patterns."""
    if type(spec) is not dict or not spec.keys() <= _IN_SHAPES:
        return False
    values = [value for operand in spec.values() if type(operand) is dict for value in operand.values()]
    return all(value.keys() == {"$meta"} if type(value) is dict else type(value) is not list for value in values)


def with_arguments(stages: Sequence[Stage], specs: Sequence[Value], setting: Setting) -> tuple[Stage, ...]:
    """Return the stages of a shape with the vector and the filter of a pipeline. Raises if these are not valid."""
    nearest, _ = cast(And, cast(Match, stages[0]).filter.root).children
    search, members = cast(Nearest, nearest).search, specs[0]["$vectorSearch"]
    vector = parse_query_vector(members, search.pointer)
    return _match(search._replace(vector=vector, spec=members), setting), *stages[1:]


def before_stages(stage: Stage, later: Sequence[Value]) -> Stage:
    """Return the first stage of a `$vectorSearch`, annotated with the fields that the later stages need."""
    match = cast(Match, stage)
    nearest, own = cast(And, match.filter.root).children
    search = cast(Nearest, nearest).search
    if (needs := _needs(later, search.path)) == "all":
        return stage
    return replace(match, filter=Filter(And((Nearest(search._replace(needs=needs)), own))))


def _needs(specs: Sequence[Value], name: str) -> Needs:
    """Return what the later stages need.

    It is "all" unless they read only metadata before a `$project` drops the rest.
    """
    for spec in specs:
        ((stage, members),) = spec.items()
        if stage not in ("$project", "$set", "$addFields") or any(path.startswith(f"{name}.") for path in members):
            return "all"
        flags = {path: value for path, value in members.items() if not (is_object(value) and "$meta" in value)}
        if any(type(value) not in (int, bool) for value in flags.values()):
            return "all"
        if stage != "$project":
            continue
        if flags.keys() <= {"_id"} and all(flags.values()) and not any("." in path for path in members):
            return "id"
        includes = any(flags.values()) if flags.keys() == {"_id"} else any(map(flags.get, flags.keys() - {"_id"}))
        is_dropped = not flags[name] if name in flags else includes or not flags
        return "all but the vector" if is_dropped and "." not in name else "all"
    return "all"


def check_place(name: str, pointer: str, setting: Setting, *, not_first: int) -> None:
    """Raise InvalidQuery unless a stage gets a whole collection as its input."""
    if setting.inside == "$facet":
        raise fault(f"{name} cannot be used in a $facet", pointer, NOT_IN_FACET)
    if setting.inside == "$lookup":
        raise fault(f"{name} cannot be used in a $lookup", pointer, NOT_IN_LOOKUP)
    if not setting.is_first:
        raise fault(f"{name} must be the first stage of a pipeline", pointer, not_first)
