"""Parses the operand of `$search` and `$searchMeta`, as in Atlas Search: a tree of operators, and what to count.

Query strings have no special syntax.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.document.key import ascending_key
from raftdoc.document.path import is_object
from raftdoc.document.types import KEY_DATE, KEY_NUMBER
from raftdoc.errors import InvalidDocument, InvalidQuery, format_for_message
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.query.expressions.compile import check_field_name
from raftdoc.query.filters.text import SEARCH_LENGTH_MAX
from raftdoc.query.values.literals import child_pointer, invalid_query_error
from raftdoc.query.values.numbers import as_exact_integer, as_float, is_number

SEARCH_STAGE: Final = "$search"
SEARCH_META_STAGE: Final = "$searchMeta"
SYNONYM_SOURCES_STAGE: Final = "$synonymSources"
"""An internal stage, which outputs the `synonyms` option of a search index. The merge of shards has no indexes."""
SYNONYM_DOCUMENTS_FIELD: Final = "_synonyms"
"""An internal field of a search, with the source documents of each synonym mapping: see `reads.search_inputs`."""
SEARCH_META_VARIABLE: Final = "SEARCH_META"
SEARCH_SCORE: Final = "searchScore"
HIGHLIGHTS: Final = "searchHighlights"
SEARCH_DEPTH_MAX: Final = 16
INDEXED_VALUE_BYTES_MAX: Final = 256
"""A longer value is not indexed as a whole; only its words are."""
SCORE_FACTOR_MAX: Final = 1e6
FACET_BUCKETS_MAX: Final = 1000
"""The limit of Atlas, for `numBuckets` and for `boundaries`."""
_BOUNDARY_KEY_TYPES: Final = {"number": KEY_NUMBER, "date": KEY_DATE}
_CLAUSES: Final = ("must", "should", "filter", "mustNot")


class SearchPaths(NamedTuple):
    exact: tuple[str, ...]
    prefixes: tuple[str, ...]

    def includes(self, path: str) -> bool:
        return path in self.exact or path.startswith(self.prefixes)


class FuzzyOptions(NamedTuple):
    edits_max: int
    prefix_length: int
    expansions_max: int


class TextSearchOperator(NamedTuple):
    operator: str
    """`text`, `phrase` or `autocomplete`."""
    texts: tuple[str, ...]
    paths: SearchPaths
    fuzzy: FuzzyOptions | None
    needs_all: bool
    slop: int
    """By how many positions the words of a phrase may be moved."""
    is_sequential: bool
    """Whether the words that `autocomplete` finds must be adjacent, and in the order of the query."""
    synonyms: str | None
    """The name of a synonym mapping of the index."""


class RangeSearchOperator(NamedTuple):
    """`equals` or `range`: matches values whose key satisfies start <= key < stop."""

    paths: SearchPaths
    start: bytes
    stop: bytes


class CompoundSearchOperator(NamedTuple):
    must: tuple[SearchOperator, ...]
    should: tuple[SearchOperator, ...]
    filter: tuple[SearchOperator, ...]
    must_not: tuple[SearchOperator, ...]
    should_count_min: int


class ScoreModifier(NamedTuple):
    inner: SearchOperator
    factor: float
    is_constant: bool


SearchOperator: TypeAlias = TextSearchOperator | RangeSearchOperator | CompoundSearchOperator | ScoreModifier


class HighlightOptions(NamedTuple):
    paths: SearchPaths
    length_max: int
    passages_max: int


class StringFacet(NamedTuple):
    """Counts the matches that have each string."""

    name: str
    path: str
    buckets_max: int


class RangeFacet(NamedTuple):
    """Counts the matches that have a number or a date from each boundary up to, but excluding, the next boundary."""

    name: str
    path: str
    boundaries: tuple[Any, ...]
    default: str | None
    """The name of an additional bucket, for the matches that are in no other bucket."""


SearchFacet: TypeAlias = StringFacet | RangeFacet

_MATCH_ALL_OPERATOR: Final = CompoundSearchOperator((), (), (), (), 0)


class RankedSearch(NamedTuple):
    stage: str
    """The name of the stage. It determines what the search returns: documents, counts or synonym sources."""
    index_name: str | None
    """If None, use the index named `default`, or else the only index."""
    operator: SearchOperator
    highlight: HighlightOptions | None
    spec: dict[str, Any]
    """The original specification, which a join sends to the shards."""
    count_name: str = "lowerBound"
    """The name under which the number of matches is reported. The number is always exact."""
    facets: tuple[SearchFacet, ...] = ()
    synonym_documents: Mapping[str, str] = MappingProxyType({})
    """The source documents of each synonym mapping that has been read, as a JSON array."""
    needs_meta: bool = False
    """Whether later stages read `$$SEARCH_META`, which has not been computed yet: see `reads.search_inputs`."""

    @property
    def unread_synonyms(self) -> list[str]:
        """The names of the synonym mappings that the search uses, and that have not been read yet."""
        return sorted({*_iter_synonym_names(self.operator)}.difference(self.synonym_documents))


def _iter_synonym_names(operator: SearchOperator) -> Iterator[str]:
    if isinstance(operator, CompoundSearchOperator):
        for clause in (*operator.must, *operator.should, *operator.filter, *operator.must_not):
            yield from _iter_synonym_names(clause)
    elif isinstance(operator, ScoreModifier):
        yield from _iter_synonym_names(operator.inner)
    elif isinstance(operator, TextSearchOperator) and operator.synonyms is not None:
        yield operator.synonyms


def parse_ranked_search(stage: str, spec: Any, pointer: str) -> RankedSearch:
    """Parse the operand of `$search` or `$searchMeta`. Raises InvalidQuery if it is invalid."""
    members = dict(spec) if is_object(spec) else spec
    synonyms = members.pop(SYNONYM_DOCUMENTS_FIELD, {}) if is_object(spec) else {}
    if not isinstance(synonyms, dict) or not all(isinstance(each, str) for each in synonyms.values()):
        raise _build_value_error("an object of strings", synonyms, f"{pointer}/{SYNONYM_DOCUMENTS_FIELD}")
    _check_fields(members, pointer, (), ("index", "highlight", "count", "facet", *_OPERATOR_FIELDS))
    name = _parse_name(members.pop("index", None), "an index", f"{pointer}/index")
    highlight = _parse_highlight(members.pop("highlight"), f"{pointer}/highlight") if "highlight" in members else None
    count_name = _parse_count_option(members.pop("count", {}), f"{pointer}/count")
    if "facet" not in members:
        operator, facets = _parse_operator(members, pointer, 0), tuple[SearchFacet, ...]()
    elif len(members) == 1:
        operator, facets = _parse_facet_collector(members["facet"], f"{pointer}/facet")
    else:
        raise invalid_query_error("a search with facet must have its operator in facet.operator", pointer, BAD_VALUE)
    return RankedSearch(stage, name, operator, highlight, spec, count_name, facets, synonyms)


def parse_synonym_sources(spec: Any, pointer: str) -> RankedSearch:
    """Parse the operand of SYNONYM_SOURCES_STAGE. Raises InvalidQuery if it is invalid."""
    name = _parse_name(_check_fields(spec, pointer, ("index",), ())["index"], "an index", f"{pointer}/index")
    return RankedSearch(SYNONYM_SOURCES_STAGE, name, _MATCH_ALL_OPERATOR, None, spec)


def _parse_count_option(spec: Any, pointer: str) -> str:
    members = _check_fields(spec, pointer, (), ("type", "threshold"))
    _parse_count(members, "threshold", range(1 << 31), 0, pointer)
    return _parse_choice(members, "type", ("lowerBound", "total"), pointer)


def _parse_facet_collector(spec: Any, pointer: str) -> tuple[SearchOperator, tuple[SearchFacet, ...]]:
    members = _check_fields(spec, pointer, ("facets",), ("operator",))
    facets, at = members["facets"], f"{pointer}/facets"
    if not is_object(facets) or not facets:
        raise _build_value_error("an object with at least one facet", facets, at)
    has_operator = "operator" in members
    return (
        _parse_operator(members["operator"], f"{pointer}/operator", 0) if has_operator else _MATCH_ALL_OPERATOR,
        tuple([_parse_facet(name, each, child_pointer(at, name)) for name, each in facets.items()]),
    )


def _parse_facet(name: str, spec: Any, pointer: str) -> SearchFacet:
    check_field_name(name, pointer)
    members = _check_fields(spec, pointer, ("type", "path"), ("numBuckets", "boundaries", "default"))
    kind, path = _parse_choice(members, "type", ("string", *_BOUNDARY_KEY_TYPES), pointer), members["path"]
    if not isinstance(path, str):
        raise _build_value_error("a path", path, f"{pointer}/path")
    if kind == "string":
        _check_fields(spec, pointer, ("type", "path"), ("numBuckets",))
        return StringFacet(
            name, path, _parse_count(members, "numBuckets", range(1, FACET_BUCKETS_MAX + 1), 10, pointer)
        )
    _check_fields(spec, pointer, ("type", "path", "boundaries"), ("default",))
    boundaries = _as_list(members["boundaries"])
    keys = [_parse_value_key(each, f"{pointer}/boundaries/{at}") for at, each in enumerate(boundaries)]
    is_ascending = 2 <= len(keys) <= FACET_BUCKETS_MAX and all(low < high for low, high in pairwise(keys))
    if not is_ascending or any(key[0] != _BOUNDARY_KEY_TYPES[kind] for key in keys):
        wanted = f"an array of 2 to {FACET_BUCKETS_MAX} {kind}s in ascending order"
        raise _build_value_error(wanted, members["boundaries"], f"{pointer}/boundaries")
    return RangeFacet(
        name, path, tuple(boundaries), _parse_name(members.get("default"), "a bucket", f"{pointer}/default")
    )


_OPERATOR_FIELDS: Final = {
    "text": (("query", "path"), ("fuzzy", "matchCriteria", "synonyms")),
    "phrase": (("query", "path"), ("slop", "synonyms")),
    "autocomplete": (("query", "path"), ("fuzzy", "tokenOrder")),
    "equals": (("path", "value"), ()),
    "range": (("path",), ("gt", "gte", "lt", "lte")),
    "compound": ((), (*_CLAUSES, "minimumShouldMatch")),
}
"""The required and optional fields of each operator, apart from `score`."""


def _parse_operator(spec: Any, pointer: str, depth: int) -> SearchOperator:
    if len(_check_fields(spec, pointer, (), _OPERATOR_FIELDS)) != 1:
        raise invalid_query_error(
            f"there must be one operator here, of {', '.join(_OPERATOR_FIELDS)}", pointer, BAD_VALUE
        )
    if depth > SEARCH_DEPTH_MAX:
        raise invalid_query_error(f"a search can have at most {SEARCH_DEPTH_MAX} levels", pointer, BAD_VALUE)
    ((name, given),) = spec.items()
    at, (required, optional) = f"{pointer}/{name}", _OPERATOR_FIELDS[name]
    members = _check_fields(given, at, required, (*optional, "score"))
    operator: SearchOperator
    if name == "compound":
        operator = _parse_compound(members, at, depth)
    else:
        operator = (
            _parse_range_operator(members, at)
            if name in ("equals", "range")
            else _parse_text_operator(name, members, at)
        )
    return _parse_score_modifier(operator, members["score"], f"{at}/score") if "score" in members else operator


def _parse_text_operator(name: str, members: dict[str, Any], pointer: str) -> TextSearchOperator:
    texts = _as_list(members["query"])
    if not texts or not all(isinstance(text, str) for text in texts) or sum(map(len, texts)) > SEARCH_LENGTH_MAX:
        raise _build_value_error(
            f"strings of at most {SEARCH_LENGTH_MAX} characters", members["query"], f"{pointer}/query"
        )
    criteria = _parse_choice(members, "matchCriteria", ("any", "all"), pointer)
    fuzzy, at = None, f"{pointer}/fuzzy"
    if "fuzzy" in members:
        given = _check_fields(members["fuzzy"], at, (), ("maxEdits", "prefixLength", "maxExpansions"))
        fuzzy = FuzzyOptions(
            _parse_count(given, "maxEdits", range(1, 3), 2, at),
            _parse_count(given, "prefixLength", range(256), 0, at),
            _parse_count(given, "maxExpansions", range(1, 1001), 50, at),
        )
    synonyms = _parse_name(members.get("synonyms"), "a synonym mapping", f"{pointer}/synonyms")
    if fuzzy is not None and synonyms is not None:
        raise invalid_query_error("an operator cannot have both fuzzy and synonyms", at, BAD_VALUE)
    return TextSearchOperator(
        name,
        tuple(texts),
        _parse_paths(members["path"], f"{pointer}/path"),
        fuzzy,
        needs_all=criteria == "all",
        slop=_parse_count(members, "slop", range(1 << 31), 0, pointer),
        is_sequential=_parse_choice(members, "tokenOrder", ("any", "sequential"), pointer) == "sequential",
        synonyms=synonyms,
    )


def _parse_range_operator(members: dict[str, Any], pointer: str) -> RangeSearchOperator:
    keys = {name: _parse_value_key(members[name], f"{pointer}/{name}") for name in members.keys() - {"path", "score"}}
    types = {key[0] for key in keys.values()}
    if len(types) != 1:
        raise invalid_query_error("a range needs bounds, and they must have one type", pointer, BAD_VALUE)
    # No key is a prefix of another, so a key followed by a zero byte sorts directly after that key.
    behind = {name: key + b"\0" if name in ("gt", "lte") else key for name, key in keys.items()}
    starts = [bytes([min(types)]), *[behind[name] for name in keys.keys() & {"gt", "gte", "value"}]]
    stops = [bytes([min(types) + 1]), *[behind[name] for name in keys.keys() & {"lt", "lte"}]]
    stop = keys["value"] + b"\0" if "value" in keys else min(stops)
    return RangeSearchOperator(_parse_paths(members["path"], f"{pointer}/path"), max(starts), stop)


def _parse_value_key(value: Any, pointer: str) -> bytes:
    try:
        key = None if isinstance(value, list) or is_object(value) else ascending_key(value)
    except InvalidDocument as error:
        raise invalid_query_error(error.detail, pointer, BAD_VALUE) from None
    if key is None or len(key) > INDEXED_VALUE_BYTES_MAX:
        raise _build_value_error(f"a single value of at most {INDEXED_VALUE_BYTES_MAX} bytes", value, pointer)
    return key


def _parse_compound(members: dict[str, Any], pointer: str, depth: int) -> CompoundSearchOperator:
    must, should, filter, must_not = [
        tuple(
            [
                _parse_operator(each, f"{pointer}/{name}/{at}", depth + 1)
                for at, each in enumerate(_as_list(members.get(name, [])))
            ]
        )
        for name in _CLAUSES
    ]
    if not (must or should or filter or must_not):
        raise invalid_query_error(f"compound needs one of {', '.join(_CLAUSES)}", pointer, BAD_VALUE)
    count_min = _parse_count(members, "minimumShouldMatch", range(len(should) + 1), 0, pointer)
    return CompoundSearchOperator(
        must, should, filter, must_not, max(count_min, bool(should) and not must and not filter)
    )


def _parse_score_modifier(inner: SearchOperator, spec: Any, pointer: str) -> ScoreModifier:
    if len(_check_fields(spec, pointer, (), ("boost", "constant"))) != 1:
        raise _build_value_error("an object with boost or constant", spec, pointer)
    ((name, given),) = spec.items()
    value = _check_fields(given, f"{pointer}/{name}", ("value",), ())["value"]
    if not is_number(value) or not 0 <= as_float(value) <= SCORE_FACTOR_MAX:
        raise _build_value_error(f"a number from 0 to {SCORE_FACTOR_MAX:.0f}", value, f"{pointer}/{name}/value")
    return ScoreModifier(inner, as_float(value), name == "constant")


def _parse_highlight(spec: Any, pointer: str) -> HighlightOptions:
    members = _check_fields(spec, pointer, ("path",), ("maxCharsToExamine", "maxNumPassages"))
    return HighlightOptions(
        _parse_paths(members["path"], f"{pointer}/path"),
        _parse_count(members, "maxCharsToExamine", range(1, 1 << 31), 500_000, pointer),
        _parse_count(members, "maxNumPassages", range(1, 1 << 31), 5, pointer),
    )


def _parse_paths(spec: Any, pointer: str) -> SearchPaths:
    exact, prefixes = [], []
    for each in _as_list(spec) or [None]:
        pattern = each.get("wildcard") if isinstance(each, dict) and len(each) == 1 else None
        if isinstance(each, str):
            exact.append(each)
        elif isinstance(pattern, str) and pattern.endswith("*") and pattern.count("*") == 1:
            prefixes.append(pattern[:-1])
        else:
            raise _build_value_error(
                'a path, a {"wildcard": ...} that ends with its only *, or an array of these', spec, pointer
            )
    return SearchPaths(tuple(exact), tuple(prefixes))


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _parse_count(members: dict[str, Any], name: str, allowed: range, default: int, pointer: str) -> int:
    value = members.get(name, default)
    count = as_exact_integer(value)
    if count is None or count not in allowed:
        raise _build_value_error(f"an integer from {allowed[0]} to {allowed[-1]}", value, f"{pointer}/{name}")
    return count


def _parse_name(value: Any, what: str, pointer: str) -> str | None:
    if value is not None and not isinstance(value, str):
        raise _build_value_error(f"the name of {what}", value, pointer)
    return value


def _parse_choice(members: dict[str, Any], name: str, choices: tuple[str, ...], pointer: str) -> str:
    """Return the value of a field that must be one of `choices`. The first choice is the default."""
    value: str = members.get(name, choices[0])
    if value not in choices:
        raise _build_value_error(" or ".join(choices), value, f"{pointer}/{name}")
    return value


def _check_fields(spec: Any, pointer: str, required: Collection[str], optional: Collection[str]) -> dict[str, Any]:
    if not is_object(spec):
        raise _build_value_error("an object", spec, pointer)
    for name in spec:
        if name not in required and name not in optional:
            detail = f"this object can have {', '.join([*required, *optional])}, but not {format_for_message(name)}"
            raise invalid_query_error(detail, child_pointer(pointer, name), BAD_VALUE)
    for name in required:
        if name not in spec:
            raise invalid_query_error(f"this object needs the member {name}", pointer, BAD_VALUE)
    return dict(spec)


def _build_value_error(wanted: str, value: Any, pointer: str) -> InvalidQuery:
    return invalid_query_error(f"this must be {wanted}, not {format_for_message(value)}", pointer, BAD_VALUE)
