"""Segmented indexes find words inside text without spaces, and fold the variants of characters."""

from __future__ import annotations

from random import Random

import pytest

from raftdoc.errors import InvalidQuery
from raftdoc.gateway.options.search_indexes import parse_search_index_model
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.query.filters.text import parse_text_search
from raftdoc.query.indexes.kinds import parse_index_definition
from tests.search.lagging import LaggingIndexMachine
from tests.support.long import long_case

TEXT_INDEX = {"fields": {"t": "text"}, "segmented": True}
SEARCH_INDEX = {"fields": {"t": "search"}, "segmented": True}
SCORE = {"$meta": "textScore"}

FOLDED = {"鐵": "铁", "壓": "压", "ｶ": "カ", "ｶﾞ": "ガ", "カ\u3099": "ガ", "⾼": "高", "葛\U000e0100": "葛"}
"""The model of folding. It is written out, so that it is independent of the implementation."""
LETTERS = [*FOLDED, *"铁压高血葛カガのー々𠮷"]
SEPARATORS = ["，", "。", " ", "・", "a", "Ｂ2", "\n"]


def _random_letters(random, alphabet, length_min, length_max):
    """Return a text, and its folded form."""
    letters = random.choices(alphabet, k=random.randint(length_min, length_max))
    return "".join(letters), "".join([FOLDED.get(each, each) for each in letters])


def _text_ids(world, search, **options):
    return [each["_id"] for each in world.find({"filter": {"$text": {"$search": search, **options}}})]


def _search_ids(world, operator, query, **options):
    return [each["_id"] for each in world.aggregate({"$search": {operator: {"query": query, "path": "t", **options}}})]


def _index_titles(folder, specification, titles):
    return LaggingIndexMachine(folder, specification, [{"_id": id_, "t": title} for id_, title in enumerate(titles)])


@pytest.mark.parametrize("seed", [0, 1, *map(long_case, range(2, 10))])
def test_phrase_search_finds_exactly_the_documents_with_the_folded_substring(tmp_path, seed):
    random, folded, hit_count = Random(seed), {}, 0
    language = {"languages": {"t": "english"}} if seed % 2 else {}
    text, search = (
        LaggingIndexMachine(tmp_path / "a", TEXT_INDEX),
        LaggingIndexMachine(tmp_path / "b", SEARCH_INDEX | language),
    )
    alphabet = random.sample(LETTERS, 6)
    for _ in range(12):
        for id_ in random.sample(range(40), 6):
            strings = [_random_letters(random, alphabet * 4 + SEPARATORS, 0, 25) for _ in range(random.randint(1, 2))]
            folded[id_] = [each for _, each in strings]
            for world in (text, search):
                assert world.put({"_id": id_, "t": [each for each, _ in strings]}).is_ok
        if random.random() < 0.7:
            text.build()
            search.build()
        for _ in range(6):
            query, wanted = _random_letters(random, alphabet, 1, 5)
            expected = sorted([id_ for id_, strings in folded.items() if any(wanted in each for each in strings)])
            hit_count += len(expected)
            assert sorted(_search_ids(search, "phrase", query)) == expected
            assert _text_ids(text, f'"{query}"') == expected
            for found in (
                _search_ids(search, "text", query),
                _search_ids(search, "autocomplete", query),
                _text_ids(text, query),
            ):
                assert set(found) >= set(expected) if len(wanted) > 3 else sorted(found) == expected
            others = _text_ids(text, "a b2")
            assert _text_ids(text, f"a b2 -{query}") == [id_ for id_ in others if id_ not in expected]
    assert hit_count > 100


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.extended_cases(1)
def test_segments_and_unindexed_documents_have_the_same_text_scores(tmp_path, seed):
    pieces = [
        "高血压",
        "血壓",
        "治疗",
        "的",
        "猫",
        "iPhone",
        "ｓｈｏｐｓ",
        "shop",
        "Łódź",
        "the",
        " ",
        "，",
        "서울",
        "에서",
        "ภาษา",
        "ไทย",
    ]
    random, world, stored = Random(seed), LaggingIndexMachine(tmp_path, TEXT_INDEX), {}
    for _ in range(20):
        for id_ in random.sample(range(40), 5):
            stored[id_] = {"_id": id_, "t": [_random_letters(random, pieces, 1, 6)[0] for _ in range(2)]}
            world.put(stored[id_])
        world.build()
        forms = random.choices(["{}", "{}", "{}", "-{}", '"{}"', '-"{}"'], k=random.randint(1, 3))
        search = {
            "$search": " ".join([form.format(_random_letters(random, pieces, 1, 3)[0]) for form in forms]),
            "$caseSensitive": random.random() < 0.2,
        }
        query = world.library.create_query(world.definition, parse_text_search(search, ""))
        expected = [{"_id": id_, "s": query.score(each)} for id_, each in sorted(stored.items()) if query.score(each)]
        assert world.find({"filter": {"$text": search}, "projection": {"_id": 1, "s": SCORE}}) == expected
        assert world.run_query("count", {"filter": {"$text": search}}).members == {"count": len(expected)}


WORDS_BY_TITLE = {
    "仓库已经发货了": "发货",
    "新款iPhone手机壳": "iphone 壳 iPhone手机",
    "本地商家推荐": "商家",
    "本田汽车配件": "本田",
    "東京タワーの夜景": "タワー 东京",
    "鐵道 公司": "铁道",
    "ＡＢＣ１２３ 型号": "abc123",
    "ｶﾒﾗ": "カメラ",
    "đường phố": "duong",
    "Łódź": "lodz",
    "Søren": "soren",
    "서울에서 맛집을 찾다": "서울 맛집",
    "ฉันชอบกินข้าวผัดกุ้ง": "ข้าว ข้าวผัด",
    "ຂ້ອຍຮັກພາສາລາວ": "ພາສາ",
    "ខ្ញុំស្រឡាញ់\u200bភាសាខ្មែរ": "ស្រឡាញ់ភាសា",
    "バス停": "バス",
    "ハスの花": "ハス",
    "ข่าววันนี้": "ข่าว",
}
TITLES = [*WORDS_BY_TITLE]
WORDS = {word: id_ for id_, words in enumerate(WORDS_BY_TITLE.values()) for word in words.split()}


def test_every_operator_finds_the_one_document_with_a_word(tmp_path):
    text, search = (
        _index_titles(tmp_path / "a", TEXT_INDEX, TITLES),
        _index_titles(tmp_path / "b", SEARCH_INDEX, TITLES),
    )
    expected = {word: [id_] for word, id_ in WORDS.items()}
    for form in ("{}", '"{}"'):
        assert {word: _text_ids(text, form.format(word)) for word in WORDS} == expected
    for operator in ("text", "phrase", "autocomplete"):
        assert {word: _search_ids(search, operator, word) for word in WORDS} == expected


def test_index_that_is_not_segmented_matches_only_whole_runs(tmp_path):
    text = _index_titles(tmp_path / "a", {"fields": {"t": "text"}}, TITLES)
    search = _index_titles(tmp_path / "b", {"fields": {"t": "search"}}, TITLES)
    for word, ids in {
        "发货": [],
        "iphone": [],
        "铁道": [],
        "lodz": [],
        "鐵道": [5],
        "仓库已经发货了": [0],
        "ハス停": [15],
    }.items():
        assert _text_ids(text, word) == _search_ids(search, "text", word) == ids


CLINIC = ["低血压的饮食", "高血压的治疗", "糖尿病的治疗", "高山的风景", "治疗高血压", "2型糖尿病", "서울의 병원"]


@pytest.mark.parametrize(
    ("search", "ids"),
    [
        ("高血压", [1, 4]),
        ("高血压的治疗", [1, 2, 4]),
        ("血压 -高血压", [0]),
        ("血压\u3000－治疗", [0]),
        ("糖尿病 -2型", [2]),
        ('治疗 "高血壓"', [1, 4]),
        ("서울에서", [6]),
    ],
)
def test_text_search_matches_words_of_the_query_and_not_single_pairs(tmp_path, search, ids):
    assert _text_ids(_index_titles(tmp_path, TEXT_INDEX, CLINIC), search) == ids


def test_document_with_the_whole_query_ranks_first(tmp_path):
    text, search = (
        _index_titles(tmp_path / "a", TEXT_INDEX, CLINIC),
        _index_titles(tmp_path / "b", SEARCH_INDEX, CLINIC),
    )
    best = text.find({"filter": {"$text": {"$search": "高血压的治疗"}}, "sort": {"s": SCORE}})
    assert [each["_id"] for each in best][:2] == _search_ids(search, "text", "高血压的治疗")[:2] == [1, 4]


def test_match_criteria_and_fuzzy_apply_to_words_in_runs(tmp_path):
    world = _index_titles(tmp_path, SEARCH_INDEX, CLINIC)
    assert sorted(_search_ids(world, "text", "高血压治疗", matchCriteria="all")) == [1, 4]
    assert sorted(_search_ids(world, "text", "唐尿病", fuzzy={"maxEdits": 1})) == [2, 5]
    assert _search_ids(world, "text", "xyz", fuzzy={"maxEdits": 2}) == []


@pytest.mark.parametrize(
    ("title", "operator", "query", "passages"),
    [
        ("天气好。高血壓的治療！", "text", "高血压", ["[高血壓]的治療！"]),
        ("新ｶﾞｲﾄﾞとＡＢＣ㈱の本", "text", "ガイド abc 株", ["新[ｶﾞｲﾄﾞ]と[ＡＢＣ㈱]の本"]),
        ("新款iPhone手机壳", "autocomplete", "iph", ["新款[iPhone]手机壳"]),
        ("哈哈哈，好", "phrase", "哈哈", ["[哈哈哈]，好"]),
    ],
)
def test_highlights_mark_the_original_spelling_of_each_hit(tmp_path, title, operator, query, passages):
    search = {operator: {"query": query, "path": "t"}, "highlight": {"path": "t"}}
    (found,) = _index_titles(tmp_path, SEARCH_INDEX, [title]).aggregate(
        {"$search": search}, {"$project": {"h": {"$meta": "searchHighlights"}}}
    )
    forms = {"hit": "[{}]", "text": "{}"}
    assert [
        "".join([forms[part["type"]].format(part["value"]) for part in each["texts"]]) for each in found["h"]
    ] == passages


def test_run_longer_than_a_piece_is_searchable_throughout(tmp_path):
    title = "天地" * 32_767 + "人ｶﾞ高血壓 end"
    assert _text_ids(_index_titles(tmp_path / "a", TEXT_INDEX, [title]), '"人ガ高血压"') == [0]
    assert _search_ids(_index_titles(tmp_path / "b", SEARCH_INDEX, [title]), "phrase", "人ガ高血压 end") == [0]


def test_only_a_segmented_text_index_accepts_languages_without_spaces(tmp_path):
    document = {"_id": 1, "t": "新款iPhones手机", "language": "zh"}
    assert not LaggingIndexMachine(tmp_path / "a", {"fields": {"t": "text"}}).put(document).is_ok
    world = LaggingIndexMachine(tmp_path / "b", TEXT_INDEX, [document])
    assert _text_ids(world, "iphone") == _text_ids(world, "手机", **{"$language": "chinese"}) == [1]
    with pytest.raises(InvalidQuery, match="must be segmented"):
        parse_index_definition({"fields": {"t": "text"}, "default_language": "ja"})


def _index_with_analyzer(name):
    definition = {"analyzer": name, "searchAnalyzer": name, "mappings": {"dynamic": True}}
    return parse_search_index_model({"definition": definition})


@pytest.mark.parametrize("name", ["cjk", "chinese", "smartcn", "kuromoji", "japanese", "nori", "korean", "thai"])
def test_analyzers_of_languages_without_spaces_find_words_in_runs(tmp_path, name):
    world = _index_titles(tmp_path, _index_with_analyzer(f"lucene.{name}"), TITLES)
    assert sorted(_search_ids(world, "text", "发货 タワー 서울 ข้าว")) == [0, 4, 11, 12]


@pytest.mark.parametrize(
    ("name", "operator", "matches"),
    [
        ("keyword", "text", {"New York": [0], "new york": [], "New": [], "a\nb": [3], "a": [], "": []}),
        ("keyword", "phrase", {"New York": [0], "York": []}),
        ("keyword", "autocomplete", {"new y": [0, 1], "york": []}),
        ("whitespace", "text", {"AB-12": [2], "ab-12": [], "AB": [], "York": [0], "发货": []}),
        ("whitespace", "autocomplete", {"ab-": [2]}),
        ("simple", "text", {"ab": [2], "12": [], "YORK": [0, 1], "cafe": [], "café": [2]}),
        ("simple", "phrase", {"ab café": [2]}),
    ],
)
def test_literal_analyzers_split_and_fold_as_in_lucene(tmp_path, name, operator, matches):
    titles = ["New York", "new york, pizza", "AB-12 Café 已经发货", "a\nb", ""]
    world = _index_titles(tmp_path, _index_with_analyzer(f"lucene.{name}"), titles)
    assert {query: sorted(_search_ids(world, operator, query)) for query in matches} == matches


def test_sequential_autocomplete_on_stems_is_rejected_until_the_index_is_segmented(tmp_path):
    world = _index_titles(tmp_path, {"fields": {"t": "search"}, "languages": {"t": "english"}}, ["New York"])
    with pytest.raises(InvalidQuery, match="finish-upgrade"):
        _search_ids(world, "autocomplete", "new yo", tokenOrder="sequential")


def test_literal_analyzer_is_not_applied_to_another_mapping_of_its_field():
    def parse_analyzer(*mappings, **options):
        definition = {"mappings": {"fields": {"t": [*mappings]}}, **options}
        return parse_search_index_model({"definition": definition})["languages"]["t"]

    keyword = {"analyzer": "lucene.keyword"}
    assert parse_analyzer({"type": "token"}, {"type": "string", **keyword}) == "keyword"
    assert parse_analyzer({"type": "token"}, {"type": "string", "analyzer": "lucene.standard"}, **keyword) == "none"
    assert parse_analyzer({"type": "autocomplete"}, **keyword) == "none"
    with pytest.raises(CommandRefused, match="second search index"):
        parse_analyzer({"type": "string"}, {"type": "autocomplete", **keyword})


def test_unknown_analyzer_is_named_in_the_error():
    with pytest.raises(CommandRefused, match=r"lucene\.klingon"):
        _index_with_analyzer("lucene.klingon")
    with pytest.raises(InvalidQuery, match=r"not .klingon"):
        parse_index_definition(SEARCH_INDEX | {"languages": {"t": "klingon"}})
