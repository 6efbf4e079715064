"""`$vectorSearch`. It expands to three ordinary stages, so planning and sharding need no special handling.

[$match with a Nearest, $sort by the score, $limit]
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, cast

from raftdoc.document.path import is_object
from raftdoc.query.expressions.scope import SpecParseState, Value
from raftdoc.query.filters.ast import Always, And, VectorSearchMatch
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.nearest import VECTOR_METADATA, NeededDocumentParts, VectorSearch, parse_vector_search
from raftdoc.query.metadata import METADATA_FIELD, SCORE
from raftdoc.query.sort import Sort, SortField
from raftdoc.query.stages.facet import NOT_ALLOWED_IN_FACET_CODE
from raftdoc.query.stages.members import check_stage_fields, get_typed_field
from raftdoc.query.stages.plain import Limit, Match
from raftdoc.query.stages.sort import SortStage
from raftdoc.query.stages.stage import CompositeStage, Stage, StageParseContext
from raftdoc.query.values.literals import invalid_query_error

NOT_FIRST_STAGE_CODE: Final = 40602
NOT_ALLOWED_IN_LOOKUP_CODE: Final = 51047
SORT_BY_SCORE: Final = Sort((SortField((METADATA_FIELD, SCORE), is_descending=True),))
EXPANDED_STAGE_COUNT: Final = 3


def build_vector_search(spec: Value, pointer: str, setting: StageParseContext) -> CompositeStage:
    """Parse `$vectorSearch`. Raises InvalidQuery if it is invalid or not the first stage."""
    check_stage_position("$vectorSearch", pointer, setting, not_first=NOT_FIRST_STAGE_CODE)
    members = check_stage_fields(
        "$vectorSearch",
        spec,
        pointer,
        required=("path", "queryVector", "limit"),
        optional=("index", "numCandidates", "exact", "filter"),
    )
    search = parse_vector_search(members, pointer)
    match = build_vector_match(search, setting.variables, setting.reading)
    setting.reading.metadata = VECTOR_METADATA
    return CompositeStage((match, SortStage(SORT_BY_SCORE, pointer), Limit(search.limit)))


def build_vector_match(search: VectorSearch, variables: frozenset[str], reading: SpecParseState) -> Match:
    """Return the `$match` stage of a `$vectorSearch`. Raises InvalidQuery if the filter is invalid."""
    pointer = search.pointer
    if "filter" not in search.spec:
        return Match(Filter(And((VectorSearchMatch(search), Always(True)))), {}, pointer, None)
    conditions = get_typed_field(search.spec, "filter", pointer, is_object, "an object")
    own = parse_filter(conditions, f"{pointer}/filter", variables=variables, reading=reading).validate_for_request()
    return Match(Filter(And((VectorSearchMatch(search), own.root))), conditions, pointer, None)


def annotate_needed_fields(stage: Stage, later: Sequence[Value]) -> Stage:
    """Return the first stage of a `$vectorSearch`, annotated with the fields that the later stages need."""
    match = cast(Match, stage)
    nearest, own = cast(And, match.filter.root).children
    search = cast(VectorSearchMatch, nearest).search
    if (needs := _find_needed_fields(later, search.path)) == "all":
        return stage
    return match._replace(filter=Filter(And((VectorSearchMatch(search._replace(needs=needs)), own))))


def _find_needed_fields(specs: Sequence[Value], name: str) -> NeededDocumentParts:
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


def check_stage_position(name: str, pointer: str, setting: StageParseContext, *, not_first: int) -> None:
    """Raise InvalidQuery unless a stage gets a whole collection as its input."""
    if setting.inside == "$facet":
        raise invalid_query_error(f"{name} cannot be used in a $facet", pointer, NOT_ALLOWED_IN_FACET_CODE)
    if setting.inside == "$lookup":
        raise invalid_query_error(f"{name} cannot be used in a $lookup", pointer, NOT_ALLOWED_IN_LOOKUP_CODE)
    if not setting.is_first:
        raise invalid_query_error(f"{name} must be the first stage of a pipeline", pointer, not_first)
