"""Translation of PCRE patterns to RE2. Patterns that cannot run in linear time are rejected."""

from __future__ import annotations

import gc
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.errors import InvalidQuery
from raftdoc.query.values.regex import compile_pattern, literal_prefix


@pytest.mark.parametrize(
    ("pattern", "options", "text"),
    [
        ("hel lo # comment", "x", "hello"),
        (r"a\ b[ ]c", "x", "a b c"),
        ("c$", "", "abc\n"),
        ("^b$", "m", "a\nb\nc"),
        ("a.c", "s", "a\nc"),
        (r"^\p{Han}+$", "", "你好"),
        ("É", "i", "é"),
        (r"[\s\d]+x", "", "1\vx"),
        (r"\h\R\N", "", "\t\r\nx"),
        (r"\Qa.b\E+", "", "a.bbb"),
        ("a{,2}", "", "a{,2}"),
        ("[]a]+", "", "]a"),
        ("[[:alpha:]_]+", "", "_a"),
        ("(?<name>a)(?P<other>b)(?'third'c)", "", "abc"),
        ("(?#nothing)a(?i:B)", "", "ab"),
        (r"\x{61}\o{142}\cA", "", "ab\x01"),
        ("(*UTF8)(*UCP)^\\w+\\d$", "", "é٣"),
        (r"foo\Kbar", "", "foobar"),
        (r"^\N{2}$", "", "xy"),
        (r"(*UCP)^\s[\s]$", "", "\x85\u180e"),
        ("a\x85\u200e\u200f\u2028\u2029b", "x", "ab"),
        ("^[:a][:][::a]$", "", "a::"),
        (r"ab\Z", "", "ab\n"),
    ],
)
def test_translated_pattern_follows_pcre_semantics(pattern: str, options: str, text: str) -> None:
    assert compile_pattern(pattern, options, "", finds_spans=False).matches(text)


@pytest.mark.parametrize(
    "pattern",
    [
        "a(?=b)",
        "a(?!b)",
        "(?<=a)b",
        "(?<!a)b",
        r"(a)\1",
        r"(?<n>a)\k<n>",
        "a++",
        "a*+",
        "(?>a)",
        "(?(1)a)",
        "(?R)",
        r"\G",
        r"\X",
        r"\C",
        "a{1001}",
        "(",
        "[a",
        "a)",
        "*",
        "(?z)",
        "(?xx)[a b]",
        "[:digit:]",
        "[[=e=]]",
        "[[.a.]]",
        r"\N{U+e9}",
        r"\N{DIGIT ONE}",
        "(*FAIL)",
        r"(*UCP)\b",
        "(a{1000}){1000}",
    ],
)
def test_invalid_or_non_linear_pattern_is_rejected(pattern: str) -> None:
    with pytest.raises(InvalidQuery) as caught:
        compile_pattern(pattern, "", "/filter/a/$regex")
    assert (caught.value.mongo_code, caught.value.pointer) == (51091, "/filter/a/$regex")


def test_find_gives_spans_in_code_points_and_captures() -> None:
    pattern = compile_pattern("(é)(x)?", "", "")
    assert list(pattern.find_all("日é")) == [((1, 2), ("é", None))]
    assert list(pattern.find_all("éé"))[1:] == [((1, 2), ("é", None))]
    assert list(pattern.find_all("e")) == []


def test_pattern_prone_to_catastrophic_backtracking_finishes_quickly() -> None:
    assert not compile_pattern("^(a+)+$", "", "").matches("a" * 100_000 + "b")


def test_compiled_patterns_are_freed_with_their_query() -> None:
    """By default the library caches recent patterns, and each can retain megabytes of matching state."""
    kind = type(compile_pattern("a", "", "")._matcher)
    before = _count_instances(kind)
    held = [compile_pattern(f"a{number}", "", "", finds_spans=False) for number in range(20)]
    assert _count_instances(kind) == before + len(held)
    held.clear()
    assert _count_instances(kind) == before


def _count_instances(kind: type) -> int:
    gc.collect()
    return sum(type(found) is kind for found in gc.get_objects())


@pytest.mark.parametrize(
    ("pattern", "members"),
    [
        (r"[\s-_]", " -_"),
        (r"[^\w\s-.]", "é!€]"),
        (r"[\h-_]", " -_"),
        (r"(*UCP)[\w-€]", "aAé1-_€"),
        (r"[^\p{L&}]", "1 -_.!€]"),
        (r"[0-9\p{L&}]", "aAé1"),
        (r"[\é\€]", "é€"),
        (r"\€", "€"),
    ],
)
def test_character_class_matches_exactly_the_listed_characters(pattern: str, members: str) -> None:
    assert "".join(filter(compile_pattern(pattern, "", "").matches, "aAé1 -_.!€]")) == members


@pytest.mark.parametrize("pattern", ["[[:<:]]a", "a[[:>:]]"])
def test_posix_word_boundary_is_rejected_with_a_hint(pattern: str) -> None:
    with pytest.raises(InvalidQuery, match=r"use \\b"):
        compile_pattern(pattern, "", "")


@pytest.mark.parametrize(
    ("pattern", "options", "text", "is_found"),
    [
        ("((?x)a b) c", "", "ab c", True),
        ("((?x)a b) c", "", "abc", False),
        ("(?<n>(?-x)a b) c", "x", "a bc", True),
        ("(?x)(a)(?#(no group)(?i:b) c", "", "abc", True),
        ("(?x:a b) c", "", "ab c", True),
        ("((?m)a)$", "", "a\n", True),
        ("(?m:a$)", "", "a\nb", True),
        ("(?m:a)$", "", "a\nb", False),
        ("(?-m:a$)", "m", "a\n", True),
    ],
)
def test_inline_flag_applies_until_the_end_of_its_group(pattern: str, options: str, text: str, is_found: bool) -> None:
    compiled = compile_pattern(pattern, options, "")
    assert compiled.matches(text) is is_found
    assert any(compiled.find_all(text)) is is_found


def test_vertical_tab_is_white_space_in_a_class_too() -> None:
    assert "".join(filter(compile_pattern(r"[^\S\n]", "", "").matches, "aé \t\v\n")) == " \t\v"


@pytest.mark.parametrize(("count", "lengths"), [("{02}", [2]), ("{00,01}", [0, 1]), ("{010,100}", [10, 11])])
def test_repeat_count_may_have_leading_zeros(count: str, lengths: list[int]) -> None:
    pattern = compile_pattern(f"^a{count}$", "", "")
    assert [length for length in range(12) if pattern.matches("a" * length)] == lengths


@pytest.mark.parametrize("pattern", ["^$", r"^\s*$", "^[^é]*$"])
def test_no_line_begins_after_the_last_newline(pattern: str) -> None:
    texts = ["é", "é\n", "é\né\n", "", "\n", "é\n\n", "é\n\né"]
    assert list(filter(compile_pattern(pattern, "m", "", finds_spans=False).matches, texts)) == texts[3:]
    assert compile_pattern(pattern + r"|\z", "m", "").matches("é\n")


@given(
    st.lists(st.sampled_from([*"aé #-.$\n\t\\", "\U0010ffff", r"\.", r"\ ", r"\\", r"\_", r"\d", r"\<"]), max_size=4),
    st.sampled_from(["", "u", "i", "m", "x"]),
    st.sampled_from(["", "a", "\n"]),
    st.sampled_from(["", "a", "\n"]),
)
def test_literal_prefix_fast_path_matches_like_the_compiled_pattern(
    parts: list[str], options: str, head: str, tail: str
) -> None:
    source = "^" + "".join(parts)
    if literal_prefix(source, options) is not None:
        quick, compiled = (compile_pattern(source, options, "", finds_spans=spans) for spans in (False, True))
        for text in (head + "".join([part[-1] for part in parts]) + tail, source[1:], tail):
            assert quick.matches(text) == compiled.matches(text)


def test_each_character_of_a_literal_prefix_matches_only_itself() -> None:
    for char in map(chr, range(0x100)):
        for source in (f"^{char}", f"^\\{char}"):
            if literal_prefix(source, "") is not None:
                assert literal_prefix(source, "") == char
                assert [*filter(compile_pattern(source, "", "").matches, {char, "a", "\\", ""})] == [char]


def test_only_two_other_characters_equal_an_ascii_letter_if_case_is_ignored() -> None:
    """The planner's ranges for a case-insensitive prefix depend on it."""
    letters = compile_pattern("[a-z]", "i", "")
    others = "".join(chr(code) for code in range(0x80, 0x1F000) if not 0xD800 <= code <= 0xDFFF)
    found = [others[start:stop] for (start, stop), _ in letters.find_all(others)]
    assert found == ["\N{LATIN SMALL LETTER LONG S}", "\N{KELVIN SIGN}"]


@pytest.mark.parametrize("source", ["ask", "^Ask", r"a\.K", "^a k", "k\n"])
def test_the_fast_path_for_text_without_case_matches_as_re2_does(source: str) -> None:
    pattern = compile_pattern(source, "i", "")
    assert pattern.caseless is not None
    for text in "", "ASK", "task", "as", "A.k", "aXk", "A K\n", "x\nask", "as\N{KELVIN SIGN}", "äASK":
        assert pattern.matches(text) == replace(pattern, caseless=None).matches(text), text
