"""The compiled function of a spelling binds a filter exactly as the general path does, or declines it."""

from __future__ import annotations

from collections import Counter
from random import Random

import bson
import pytest

from raftdoc.errors import InvalidQuery, RaftdocError
from raftdoc.gateway.codec.references import decode_documents
from raftdoc.gateway.codec.values import BSON_SCALARS, bson_to_json, json_to_bson
from raftdoc.gateway.protocol.framing import LOSSLESS_CODEC_OPTIONS
from raftdoc.query.filters import spellings
from raftdoc.query.filters.normal import is_ordinary_scalar, normalize_filter
from raftdoc.query.filters.shapes import prepare_filter, try_bind_spelling, try_parse_by_shape, try_prepare_by_shape
from raftdoc.query.filters.spellings import JSON_SCALARS
from tests.statemachine.drawn import ArrayQueryGenerator, RandomQueryGenerator
from tests.support.long import scale_example_count

from .test_caches import describe_tree
from .test_normal_filters import respell

POINTER = "/filter"
ORDINARY = [
    *[0, 1, -7, 2**40, 1.0, 2.5, True, False, "", "x", "$a", "a" * 2000],
    *[{"$oid": "a" * 24}, {"$date": "2026-03-01T00:00:00Z"}, {"$numberLong": "5"}, {"$numberDecimal": "1.50"}],
    *[{"$binary": {"base64": "AAE=", "subType": "00"}}, {"$timestamp": {"t": 1, "i": 2}}],
]
UNUSUAL = [
    *[None, [], [1], [1, None], [[1], 2], {}, {"x": 1}, {"$gt": 1}, {"$literal": 1}, {"$minKey": 1}],
    *[{"$numberDouble": "NaN"}, {"$numberDouble": "Infinity"}, {"$numberDecimal": "NaN"}, {"$oid": "short"}],
    {"$regularExpression": {"pattern": "a", "options": ""}},
]
HANDWRITTEN = [
    {"$expr": {"$and": [{"$eq": ["$a", {"$literal": "$b"}]}, {"$eq": [4, "$b"]}, {"$in": ["$c", [1, "x"]]}]}},
    {"$expr": {"$eq": ["$_id", "x"]}, "a": {"$in": [1]}, "b": {"$nin": [2]}, "c": {"$nin": [1, 2]}},
    {"$and": [{"a": {"$gte": 1}}, {"a": {"$lt": 5}}, {"b": {"$exists": True}}, {"c": {"$mod": [4, 0]}}]},
    {"$and": [{"a": 1}, {"a": 2}, {"b": None}, {"c": {"$type": ["int", "string"]}}], "$comment": {"id": [7, 8]}},
    {"a": {"$all": [1, 2], "$size": 2}, "d": {"$elemMatch": {"e": {"$in": [1, 2]}, "f": {"$not": {"$gt": 3}}}}},
]


@pytest.fixture(autouse=True)
def _forget_spellings():
    spellings._get_group.cache_clear()


def learn(spec, pointer=POINTER, is_stored=True):
    for _ in range(spellings.MISSES_BEFORE_COMPILING_MIN):
        try_prepare_by_shape(spec, None, pointer, is_stored)


def vary(value, random):
    """Return a filter with mostly the same structure and other values."""
    if random.random() < 0.02:
        return random.choice(UNUSUAL)
    if is_ordinary_scalar(value):
        return value if random.random() < 0.6 else random.choice(ORDINARY)
    if type(value) is list:
        grown = value * random.choice([1] * 12 + [0, 2, 40])
        return [vary(each, random) for each in (grown[:1] if random.random() < 0.05 else grown)]
    if type(value) is not dict:
        return value
    fields = [(name, vary(each, random)) for name, each in value.items()]
    return dict(random.choice([fields] * 20 + [fields[::-1], fields[1:], [*fields, ("other", 1)]]))


def through_bson(spec):
    try:
        return decode_documents(bson.encode({"": json_to_bson(spec)}), LOSSLESS_CODEC_OPTIONS)[0][""]
    except RaftdocError:
        return None


def describe(written, filter):
    # Compare reprs, because `==` equates 1, 1.0 and True, and ignores the order of fields.
    return repr((written, filter.spec, filter.shape, filter.values, filter.is_brief)), describe_tree(filter)


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_known_spelling_gives_the_filter_of_the_general_path(is_stored):
    counts = Counter()
    for seed in range(max(150, scale_example_count(600))):
        generator = (RandomQueryGenerator if seed % 2 else ArrayQueryGenerator)(seed)
        random, drawn = generator.random, generator.filter()
        sample = random.choice([drawn, respell(drawn, random), random.choice(HANDWRITTEN)])
        spellings._get_group.cache_clear()
        learn(sample, is_stored=is_stored)
        if try_bind_spelling(sample, POINTER, JSON_SCALARS) is None:
            continue
        for spec in [sample, *[vary(sample, random) for _ in range(12)]]:
            for name, given, scalars in ("json", spec, JSON_SCALARS), ("bson", through_bson(spec), BSON_SCALARS):
                known = try_bind_spelling(given, POINTER, scalars)
                counts[name, known is not None] += spec != sample
                if known is not None:
                    written = given if name == "json" else bson_to_json(given)
                    expected = try_parse_by_shape(normalize_filter(written, is_stored))
                    assert describe(*known) == describe(written, expected), (seed, sample, spec)
    assert len(counts) == 4
    assert min(counts.values()) > 100, counts


@pytest.mark.parametrize("spec", HANDWRITTEN)
def test_a_repeated_spelling_is_compiled(spec):
    assert try_bind_spelling(spec, POINTER, JSON_SCALARS) is None
    learn(spec)
    assert try_bind_spelling(spec, POINTER, JSON_SCALARS) is not None
    assert try_bind_spelling(spec, "/pipeline/1/$match", JSON_SCALARS) is None


def test_an_invalid_value_in_a_known_spelling_is_reported_where_it_is_written():
    learn({"$and": [{"a": {"$eq": 1}}]})
    with pytest.raises(InvalidQuery) as raised:
        prepare_filter({"$and": [{"a": {"$eq": {"$oid": "short"}}}]})
    assert raised.value.pointer == "/filter/$and/0/a/$eq"


def test_no_text_of_a_filter_gets_into_the_source(monkeypatch):
    sources, compile_function = [], spellings.compile_function
    monkeypatch.setattr(
        spellings, "compile_function", lambda *given: sources.extend(given[0]) or compile_function(*given)
    )
    learn({"secret": "secret", "$expr": {"$eq": ["$secret2", "secret"]}, "b": {"$type": "string"}})
    assert sources
    assert not [line for line in sources if "secret" in line or "string" in line]


@pytest.mark.parametrize(
    "spec", [{"a": 1, "$comment": {"k" * 10_000: 1}}, {"$expr": {"$eq": ["$a", {"$literal": "$" + "x" * 10_000}]}}]
)
def test_a_spelling_with_long_constants_is_not_retained(spec):
    learn(spec)
    assert spellings.find_group(spec, POINTER).binders == ()


def test_spellings_that_never_repeat_are_rarely_compiled(monkeypatch):
    compiled, compile_function, random = [], spellings.compile_function, Random(0)
    monkeypatch.setattr(spellings, "compile_function", lambda *given: compiled.append(1) or compile_function(*given))
    for _ in range(2000):
        filter = prepare_filter({"a": {"$mod": [random.randrange(2, 10**9), 1]}})
    assert len(compiled) < 12
    assert len(spellings.find_group(filter.spec, POINTER).binders) == spellings.GROUP_SPELLINGS_MAX
