"""`$text` finds the same documents as a full scan, however far the index lags."""

from __future__ import annotations

from random import Random

import orjson
import pytest

from raftdoc.errors import InvalidQuery
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.text import SEARCH_LENGTH_MAX, parse_text_search
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.search import postings
from raftdoc.search.lexicon import hash_term
from raftdoc.search.text_index import TextIndexLibrary
from raftdoc.statemachine import commands
from raftdoc.statemachine.outcome import OK
from raftdoc.storage import segments
from tests.search.lagging import LaggingIndexMachine
from tests.support.long import long_case

SCORE = {"$meta": "textScore"}
WORDS = ["run", "Running", "runner", "café", "CAFE", "the", "it's", "John's", "l'eau", "shop", "shops", "Häuser", "und"]
INDEXES = [
    {"fields": {"t": "text", "o.p": "text"}, "weights": {"t": 7}},
    {"fields": {"k": 1, "$**": "text"}, "default_language": "de", "partial": {"k": {"$gt": 0}}},
]
TITLES = {"fields": {"t": "text"}}


def text_filter(search, **options):
    return {"$text": {"$search": search, **options}}


def _random_string(random):
    return "".join(random.choice(WORDS) + random.choice(["", " ", " ", " ", ", "]) for _ in range(random.randint(1, 6)))


def _random_document(random, id_):
    inner = {"p": _random_string(random), "language": random.choice(["en", "de", "none"])}
    return {
        "_id": id_,
        "k": random.randrange(3),
        "t": _random_string(random).strip(),
        "o": [inner, {"p": _random_string(random)}],
    }


def _random_search(random):
    forms = ["{}", "{}", "{}", "-{}", '"{}"', '-"{}"', '"{} {}"']
    parts = [random.choice(forms).format(*random.sample(WORDS, 2)) for _ in range(random.randint(1, 3))]
    flags = {name: random.random() < 0.2 for name in ("$caseSensitive", "$diacriticSensitive")}
    return {"$search": " ".join(parts), **flags}


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("seed", [*range(6), *map(long_case, range(6, 12))])
def test_text_search_matches_a_full_scan_while_the_index_lags(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(postings, "FIRST_CHUNK_ROWS", 2)
    monkeypatch.setattr(postings, "DENSE_ROWS_PER_POSTING", seed % 3)
    monkeypatch.setattr(segments, "MAPPED_BYTES_MIN", 2000)
    random, world, stored = Random(seed), LaggingIndexMachine(tmp_path, INDEXES[seed % 2]), {}
    for _ in range(25):
        for id_ in random.sample(range(60), 6):
            stored[id_] = _random_document(random, id_)
            assert world.put(stored[id_]).is_ok
        world.delete(stored.pop(random.choice([*stored]))["_id"])
        if random.random() < 0.6:
            world.build()
        search = _random_search(random)
        plain = world.library.create_query(world.definition, parse_text_search(search, ""))
        filter = {"$text": search, **({"k": 1} if seed % 2 else {})}
        scores = {
            id_: plain.score(each) for id_, each in sorted(stored.items()) if each["k"] == filter.get("k", each["k"])
        }
        expected = [{"_id": id_, "s": score} for id_, score in scores.items() if score is not None]
        body = {"filter": filter, "projection": {"_id": 1, "s": SCORE}, "limit": 7}
        assert world.find(body) == expected
        assert world.find(body | {"sort": {"s": SCORE}}) == sorted(expected, key=lambda each: -each["s"])
        backwards = sorted(expected, key=lambda each: (-each["s"], -each["_id"]))
        assert world.find(body | {"sort": {"s": SCORE, "_id": -1}}) == backwards
        assert world.run_query("count", {"filter": filter}).members == {"count": len(expected)}


@pytest.mark.parametrize(
    ("search", "scores"),
    [
        (text_filter("shop"), {1: 0.75, 3: 1.1}),
        (text_filter('"coffee shop"'), {1: 0.75}),
        (text_filter("shops -xcoffee"), {3: 1.1}),
        (text_filter("Shop", **{"$caseSensitive": True}), {3: 1.1}),
        (text_filter("john EAU"), {4: 4 / 3}),
        (text_filter("tea cafe"), {2: 1.1, 5: 1.5}),
        (text_filter("café", **{"$diacriticSensitive": True}), {}),
        (text_filter("the"), {}),
        (text_filter("t:* OR (shop~2 AND [a TO z])^3"), {1: 0.75, 3: 1.1}),
    ],
)
def test_text_matches_and_scores_agree_with_mongodb(tmp_path, search, scores):
    titles = ["xcoffee shops", [["shop"], "tea"], "Shop", "l’eau John's", "the cafe, the cafe"]
    world = LaggingIndexMachine(tmp_path, TITLES, [{"_id": id_, "t": title} for id_, title in enumerate(titles, 1)])
    found = world.find({"filter": search, "projection": {"s": SCORE}})
    assert {each["_id"]: each["s"] for each in found} == scores


@pytest.fixture
def shops(tmp_path):
    documents = [{"_id": n, "k": n % 2, "t": "shop " + "sign " * (n % 50)} for n in range(300)]
    return LaggingIndexMachine(tmp_path, TITLES, documents)


def test_top_ranked_text_search_and_count_fetch_no_extra_documents(shops):
    stages = [
        {"$match": text_filter("shop")},
        {"$project": {"s": SCORE}},
        {"$sort": {"s": -1, "_id": 1}},
        {"$limit": 3},
    ]
    answer = shops.run_query("aggregate", {"pipeline": stages})
    assert [*map(orjson.loads, answer.documents)] == [{"_id": n, "s": 1.0} for n in (0, 50, 100)]
    assert answer.stats.documents_examined == 3
    count = shops.run_query("count", {"filter": text_filter("shop -sign")})
    assert (count.members, count.stats.documents_examined) == ({"count": 6}, 0)


def test_a_row_filter_applies_before_ranks_limits_and_counts(shops):
    odd = parse_filter({"k": 1})
    best = shops.aggregate({"$match": text_filter("shop")}, {"$sort": {"s": SCORE}}, {"$limit": 2}, row_filter=odd)
    assert [each["_id"] for each in best] == [1, 51]
    assert shops.run_query("count", {"filter": text_filter("shop")}, row_filter=odd).members == {"count": 150}


def test_text_can_be_a_branch_of_an_or_whose_other_branches_have_indexes(shops):
    found = shops.find(
        {"filter": {"$or": [text_filter("shop -sign"), {"_id": 7}]}, "projection": {"_id": 1, "s": SCORE}}
    )
    assert found[:3] == [{"_id": 0, "s": 1.0}, {"_id": 7}, {"_id": 50, "s": 1.0}]


FIRST = {"_id": 0, "k": 0, "t": "shop "}


@pytest.mark.parametrize(
    ("stages", "expected"),
    [
        ([{"$sort": {"s": SCORE}}], FIRST),
        ([{"$project": {"all": "$$ROOT", "s": SCORE}}], {"_id": 0, "all": FIRST, "s": 1.0}),
        ([{"$replaceWith": {"a": [1]}}, {"$unwind": "$a"}, {"$set": {"s": SCORE}}], {"a": 1, "s": 1.0}),
        ([{"$redact": {"$cond": ["$t", "$$DESCEND", "$$PRUNE"]}}, {"$project": {"_id": SCORE}}], {"_id": 1.0}),
        ([{"$match": {"$jsonSchema": {"maxProperties": 3}}}, {"$project": {"_id": SCORE}}], {"_id": 1.0}),
        ([{"$facet": {"a": [], "b": [{"$project": {"_id": SCORE}}]}}], {"a": [FIRST], "b": [{"_id": 1.0}]}),
        ([{"$group": {"_id": SCORE, "all": {"$push": "$$ROOT"}}}], {"_id": 1.0, "all": [FIRST]}),
    ],
)
def test_text_score_survives_later_stages_and_is_not_a_document_field(tmp_path, stages, expected):
    assert LaggingIndexMachine(tmp_path, TITLES, [FIRST]).aggregate({"$match": text_filter("shop")}, *stages) == [
        expected
    ]


@pytest.mark.parametrize(
    ("language", "title", "scores"),
    [
        ("french", "très chat s", {"très": None, "chat": 0.75, "s": 0.75}),
        ("russian", "и человек", {"и": None, "человек": 1.0}),
        ("romanian", "despre ceai", {"despre": None, "ceai": 1.0}),
    ],
)
def test_stop_words_agree_with_mongodb(tmp_path, language, title, scores):
    world = LaggingIndexMachine(tmp_path, TITLES | {"default_language": language}, [{"_id": 1, "t": title}])
    for word, score in scores.items():
        found = world.find({"filter": text_filter(word), "projection": {"s": SCORE}})
        assert [each["s"] for each in found] == ([score] if score else [])


@pytest.mark.parametrize(
    ("stages", "code"),
    [
        ([{"$match": text_filter("x" * (SEARCH_LENGTH_MAX + 1))}], 2),
        ([{"$match": text_filter('"a" ' * 101)}], 2),
        ([{"$match": {"$nor": [text_filter("a")]}}], 2),
        ([{"$match": {"$or": [text_filter("a"), {"k": 1}]}}], 291),
        ([{"$limit": 1}, {"$match": text_filter("a")}], 17313),
        ([{"$match": text_filter("a")}, {"$count": "n"}, {"$set": {"s": SCORE}}], 40218),
    ],
)
def test_unsupported_text_search_is_rejected_with_the_mongodb_error_code(tmp_path, stages, code):
    with pytest.raises(InvalidQuery) as refusal:
        LaggingIndexMachine(tmp_path, TITLES).aggregate(*stages)
    assert refusal.value.mongo_code == code


@pytest.mark.parametrize("beside", [{}, {"k": 0}])
def test_text_search_needs_the_prefix_fields_and_partial_filter_of_its_index(tmp_path, beside):
    with pytest.raises(InvalidQuery) as refusal:
        LaggingIndexMachine(tmp_path, INDEXES[1]).find({"filter": text_filter("a") | beside})
    assert refusal.value.mongo_code == 291


def test_unknown_languages_array_prefix_fields_and_a_second_text_index_are_rejected(tmp_path):
    world = LaggingIndexMachine(tmp_path, {"fields": {"k": 1, "o.p": "text"}})
    for members in ({"language": "xx"}, {"language": None}, {"o": [{"language": "xx"}]}, {"k": [1]}):
        assert not world.put({"_id": 1, **members}).is_ok
    assert world.put({"_id": 1, "language": "DE", "other": {"language": "xx"}}).is_ok
    assert world.runner.run_one(commands.create_index("c", parse_index_definition(TITLES))).code == "conflict"


def test_unindexable_document_does_not_stop_the_index_builder(tmp_path):
    # The builder runs concurrently with the replicated index build, which may not have rejected the document yet.
    index = parse_index_definition({"fields": {"k": 1, "t": "text"}})
    library = TextIndexLibrary()
    writer = library.create_writer(index, str(tmp_path))
    refused = [{"k": [1], "t": "cafe"}, {"k": 1, "t": "cafe", "language": "other"}]
    writer.add([*map(orjson.dumps, [*refused, {"k": 1, "t": "cafe"}])])
    writer.finish()
    (found,) = library.open_searcher(index, str(tmp_path)).postings([hash_term("cafe")])
    assert found.rows.tolist() == [2]


@pytest.mark.parametrize("count", [1, 8])
def test_unknown_language_field_is_rejected_at_any_depth_but_the_word_language_is_not(tmp_path, count):
    world = LaggingIndexMachine(tmp_path, {"fields": {"o.t": "text"}})

    def insert_for_result_codes(first_id, last):
        documents = [*[{"t": "a"}] * (count - 1), last]
        items = [(id_, orjson.dumps({"_id": id_, "o": each})) for id_, each in enumerate(documents, first_id)]
        return [code for code, *_ in world.runner.run_one(commands.create_many("c", items, atomic=False)).data]

    assert insert_for_result_codes(0, {"t": "language"}) == [OK] * count
    assert insert_for_result_codes(10, {"t": "a", "language": "other"}) == [*[OK] * (count - 1), "not_indexable"]
