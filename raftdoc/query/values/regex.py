"""Regular expressions in time linear in the text: MongoDB's patterns (PCRE) on RE2.

Constructs that RE2 writes differently are translated. Constructs that it cannot run in linear time, or would run with a
different result, are rejected by name: look-around, back references, atomic groups and possessive quantifiers,
conditions, recursion, `\\G`, `\\X`, `\\C`, `\\b` with `(*UCP)`, `\\K` if spans are needed, and repeats above 1,000.
`compile_query_pattern` falls back to `backtracking` for those.

Classes like `\\d` and `\\w` mean ASCII, `\\p{...}` means Unicode, and `i` ignores case by Unicode, as PCRE does in UTF
mode.

Source: pcre2pattern(3); https://github.com/google/re2/wiki/Syntax.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, TypeGuard

import re2

from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidQuery
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.primitives.type_tags import REGEX_TAG
from raftdoc.query.values.backtracking import BacktrackingPattern, compile_backtracker
from raftdoc.query.values.backtracking_syntax import UnsupportedRegexSyntax
from raftdoc.query.values.literals import invalid_query_error
from raftdoc.query.values.pattern_size import pattern_size, position_count

PATTERN_TAG: Final = REGEX_TAG
"""The name of a regular expression as a value: `{"$regularExpression": {"pattern": "^a", "options": "i"}}`."""
PATTERN_BYTES_MAX: Final = 32_764
PATTERN_MEMORY_BYTES_MAX: Final = 8 << 20
"""The maximum memory for the program and the automata of one pattern. Beyond it, RE2 either rejects the pattern or
matches more slowly, though still in linear time.
"""
AUTOMATA_BYTES: Final = 1 << 20
"""The memory for a pattern besides its program. A request may have some 400 patterns."""
INSTRUCTION_BYTES: Final = 64
"""RE2 allows a program one instruction per this many bytes of memory."""

BASE_COST_PER_CHARACTER: Final = 3
"""The approximate base cost per character of text for any pattern, in pattern positions."""
CACHED_POSITIONS_MAX: Final = 16
"""Up to this many positions, a pattern's automaton has so few states that all of them stay cached."""
MATCH_COST_PER_POSITION: Final = 3
"""The additional cost of each position beyond CACHED_POSITIONS_MAX."""
CAPTURE_COST_PER_POSITION: Final = 12
"""The cost of a position if captures are needed."""
SOURCE_CHARS_PER_POSITION: Final = 8
"""For a backtracking pattern, this many source characters cost as much as one position, because classes are tested
member by member.
"""
_UNBOUNDED_REPEAT: Final = re.compile(r"[*+]|\{\d*,\}")
_LITERAL_PREFIX: Final = re.compile(r"\^((?:[^\0\\^$.|?*+()\[\]{}\ud800-\udfff]|\\[ -/:-@\[-`{-~]){1,200})")
"""`^` and ordinary characters, or ASCII punctuation behind a backslash."""
_ESCAPED: Final = re.compile(r"\\(.)")
_OPTIONAL_OR_ALTERNATION: Final = re.compile(r"[|?*{]")

OPTIONS: Final = frozenset("imsxu")
_REGEX_FIELDS: Final = ("pattern", "options")

_HORIZONTAL_WHITESPACE: Final = r"\t \x{a0}\x{1680}\x{180e}\x{2000}-\x{200a}\x{202f}\x{205f}\x{3000}"
_VERTICAL_WHITESPACE: Final = r"\n\x0b\f\r\x{85}\x{2028}\x{2029}"
_CASED_LETTERS: Final = r"\p{Ll}\p{Lu}\p{Lt}"
_ESCAPES: Final = {
    "h": f"[{_HORIZONTAL_WHITESPACE}]",
    "H": f"[^{_HORIZONTAL_WHITESPACE}]",
    "v": f"[{_VERTICAL_WHITESPACE}]",
    "V": f"[^{_VERTICAL_WHITESPACE}]",
    "R": r"(?:\r\n|[" + _VERTICAL_WHITESPACE + "])",
    "N": r"[^\n]",
    "s": r"[\s\x0b]",
    "S": r"[^\s\x0b]",
    "e": r"\x1b",
}
_CLASS_SETS: Final = {"h": _HORIZONTAL_WHITESPACE, "v": _VERTICAL_WHITESPACE, "s": r"\s\x0b", "S": "[:^space:]"}
_CLASS_ESCAPES: Final = {"e": r"\x1b", "b": r"\x08"}
_UNSUPPORTED_ESCAPES: Final = frozenset("123456789kgGXC")
_FLAGS: Final = re.compile(r"\(\?([a-zA-Z]*)(?:-([a-zA-Z]+))?([:)])")
_NAMED_GROUP: Final = re.compile(r"\(\?(?:P?<([A-Za-z_]\w*)>|'([A-Za-z_]\w*)')")
_REPEAT: Final = re.compile(r"\{\d+(?:,\d*)?\}")
_LEADING_ZEROS: Final = re.compile(r"(?<=[{,])0+(?=[0-9])")
_PCRE_VERB: Final = re.compile(r"\(\*(UTF8?|UTF16|UTF32|UCP)\)")
_UNICODE_CLASSES: Final = {"d": r"\p{Nd}", "w": r"\p{L}\p{N}_", "s": r"\s\x0b\x{85}\x{180e}\p{Z}"}
_BRACED_ESCAPE: Final = re.compile(r"\\[pPx]\{[^{}]{0,64}\}")
_POSIX_CLASS: Final = re.compile(r"\[:\^?\w{1,16}:\]")
_POSIX_BRACKET_FORM: Final = re.compile(r"\[([:.=])\^?\w{1,16}\1\]")
"""PCRE rejects these, except `[:name:]` inside a class. RE2 would treat them as lists of characters."""
_EXTENDED_MODE_WHITESPACE: Final = " \t\n\r\f\v\x85\u200e\u200f\u2028\u2029"
"""The option `x` ignores them."""
_OCTAL_CODE_POINT: Final = re.compile(r"o\{([0-7]+)\}")


class _UntranslatablePattern(Exception):
    """The pattern cannot be translated; the message says why."""


@dataclass(frozen=True, slots=True)
class Pattern:
    """A compiled pattern. Two patterns are equal if they have the same source and options."""

    source: str
    options: str
    _matcher: Any = field(compare=False, repr=False)
    _finder: Any = field(compare=False, repr=False)
    """None if the pattern was compiled only to test for a match, without spans."""
    position_count: int = field(default=1, compare=False)
    """The maximal cost per character of a text; see `pattern_size`."""
    matching_cost: int = field(default=1, compare=False)
    """The maximum cost per character of testing for a match, in pattern positions."""
    finding_cost: int = field(default=1, compare=False)
    """The maximum cost per character of finding spans and captures."""
    reads_far: bool = field(default=False, compare=False)
    """Whether a search may read much further than the end of its match."""
    prefix: str | None = field(default=None, compare=False)
    """The literal prefix, if the pattern matches nothing but a prefix. There is no matcher in that case."""
    backtracker: BacktrackingPattern | None = field(default=None, compare=False, repr=False)
    """Set if RE2 rejects the pattern. The caller must then search with it instead of with the methods of this class."""
    caseless: tuple[str, bool] | None = field(default=None, compare=False)
    """If the pattern is only ASCII text whose case is ignored: that text in lower case, and whether it is anchored."""

    @property
    def re2_source(self) -> str | None:
        """The pattern in RE2 syntax, or None if RE2 is not used. It alone determines a match, unless the text ends with
        a newline.
        """
        return None if self._matcher is None else str(self._matcher.pattern)

    def estimate_scan_length(self, length: int) -> int:
        """Estimate how many of the remaining `length` characters a search for the next match may read."""
        return length if self.reads_far else min(length, self.position_count)

    def matches(self, text: str) -> bool:
        """Return whether the pattern is found anywhere in the text."""
        if self.prefix is not None:
            return text.startswith(self.prefix)
        if self.caseless is not None and text.isascii():
            # A call of RE2 costs ten times as much.
            needle, is_prefix = self.caseless
            return text[: len(needle)].lower() == needle if is_prefix else needle in text.lower()
        data = text.encode()
        found = self._matcher.search(data)
        return found is not None and (self._may_begin_at_end(text) or found.start() < len(data))

    def _may_begin_at_end(self, text: str) -> bool:
        """Return False if a match at the end of the text would need an empty line after the final newline. RE2 sees
        such a line, but MongoDB does not.
        """
        return not text.endswith("\n") or self._matcher.search(b" ", 1) is not None

    def find_all(
        self, text: str, *, searches_end: bool = False
    ) -> Iterator[tuple[tuple[int, int], tuple[str | None, ...]]]:
        """Yield the spans, in code points, and the captures of all matches.

        As in MongoDB, only the first search begins at the end of the text, but each one may find a match there.
        With `searches_end`, a later search may begin there too.
        """
        finder = self._finder
        assert finder is not None, self.source
        newlines = {number for name, number in finder.groupindex.items() if name.isdecimal()}
        captures = [number for number in range(1, finder.groups + 1) if number not in newlines]
        matches, start = finder.finditer(text), 0
        while (found := next(matches, None)) is not None:
            if found.start() < start:
                # The library finds an empty match again if its search began before it.
                continue
            if found.start() == len(text) and not self._may_begin_at_end(text):
                return
            end = len(text) - any(found.start(number) >= 0 for number in newlines)
            stop = min(found.end(), end)
            spans = [found.span(number) for number in captures]
            yield (found.start(), stop), tuple([None if at < 0 else text[at : min(to, end)] for at, to in spans])
            start = max(stop, found.start() + 1)
            if start >= len(text) + searches_end:
                return
            if stop < found.end():
                matches = finder.finditer(text, start)


def is_pattern(value: JsonValue) -> TypeGuard[dict[str, JsonValue]]:
    """Return whether a value is a regular expression. An object with `$regex` is a condition."""
    return isinstance(value, dict) and value.keys() == {PATTERN_TAG}


def split_regex_value(value: dict[str, JsonValue], pointer: str) -> tuple[str, str]:
    """Return the pattern and the options of a regular expression.

    Raises:
        InvalidQuery: the value does not consist of exactly these two strings.
    """
    content = value[PATTERN_TAG]
    if isinstance(content, dict) and content.keys() == set(_REGEX_FIELDS):
        source, options = (content[name] for name in _REGEX_FIELDS)
        if isinstance(source, str) and isinstance(options, str):
            return source, options
    raise invalid_query_error(f'{PATTERN_TAG} needs an object of the strings "pattern" and "options"', pointer, 2)


def literal_prefix(source: object, options: object) -> str | None:
    """Return the literal prefix of a pattern such as `^abc`, or None if the pattern is anything more than that."""
    found = _LITERAL_PREFIX.fullmatch(source) if type(source) is str and options in ("", "u") else None
    return None if found is None else _ESCAPED.sub(r"\1", found[1])


def compile_pattern(
    source: str, options: str, pointer: str, *, mongo_code: int = 51091, finds_spans: bool = True
) -> Pattern:
    """Return the pattern. `options` are letters of `imsxu`. Without finds_spans it has no `find_all`, and may contain
    `\\K`.

    Raises:
        InvalidQuery: an unknown option (51108), or a pattern that is not valid or not of linear time (mongo_code).
    """
    _check_source_and_options(source, options, pointer, mongo_code)
    # Fast path for plain prefixes: compiling a pattern takes longer than reading a page from an index.
    prefix = None if finds_spans else literal_prefix(source, options)
    matcher, finder = (
        (None, None) if prefix else _compile(source, options, pointer, mongo_code, finds_spans=finds_spans)
    )
    is_prefix = source.startswith("^")
    ignores_case = options in ("i", "iu", "ui") and source.isascii()
    text = literal_prefix(source if is_prefix else f"^{source}", "") if ignores_case else None
    caseless = None if text is None else (text.lower(), is_prefix)
    positions = position_count(source)
    many = max(0, positions - CACHED_POSITIONS_MAX)
    costs = (
        positions,
        positions + MATCH_COST_PER_POSITION * many,
        BASE_COST_PER_CHARACTER + CAPTURE_COST_PER_POSITION * many,
    )
    return Pattern(source, options, matcher, finder, *costs, _may_scan_past_match(source), prefix, None, caseless)


def compile_query_pattern(
    source: str, options: str, pointer: str, *, mongo_code: int = 51091, finds_spans: bool = True
) -> Pattern:
    """Like `compile_pattern`, but fall back to a `backtracker` if RE2 rejects the pattern. Must not be used at apply
    time.

    Raises:
        InvalidQuery: an unknown option (51108), or a pattern that is not valid or too large (mongo_code).
    """
    _check_source_and_options(source, options, pointer, mongo_code)
    try:
        return compile_pattern(source, options, pointer, mongo_code=mongo_code, finds_spans=finds_spans)
    except InvalidQuery:
        try:
            backtracker = compile_backtracker(source, options, pointer)
        except UnsupportedRegexSyntax as error:
            raise invalid_query_error(f"the pattern is not valid: {error}", pointer, mongo_code) from None
    cost = max(1, len(source) // SOURCE_CHARS_PER_POSITION)
    return Pattern(
        source, options, None, None, finding_cost=cost, reads_far=_may_scan_past_match(source), backtracker=backtracker
    )


def _may_scan_past_match(source: str) -> bool:
    return _UNBOUNDED_REPEAT.search(source) is not None and _OPTIONAL_OR_ALTERNATION.search(source) is not None


def _check_source_and_options(source: str, options: str, pointer: str, mongo_code: int) -> None:
    unknown = [letter for letter in options if letter not in OPTIONS]
    if unknown:
        raise invalid_query_error(f"there is no option {unknown[0]!r} for regular expressions", pointer, 51108)
    if len(source) > PATTERN_BYTES_MAX:
        raise invalid_query_error(
            f"a pattern can have at most {PATTERN_BYTES_MAX} characters, not {len(source)}", pointer, mongo_code
        )
    if "\0" in source:
        raise invalid_query_error("a pattern cannot contain a NUL character", pointer, BAD_VALUE)


def _compile(source: str, options: str, pointer: str, mongo_code: int, *, finds_spans: bool) -> tuple[Any, Any]:
    """Return the RE2 programs for testing a match and for finding spans. Raises as `compile_pattern` does."""
    flags = "".join(sorted(set(options) & set("ims")))
    prefix = f"(?{flags})" if flags else ""
    settings = re2.Options()
    settings.log_errors = False
    settings.max_mem = min(PATTERN_MEMORY_BYTES_MAX, AUTOMATA_BYTES + INSTRUCTION_BYTES * pattern_size(source))
    try:
        matcher = re2.compile(prefix + _Re2Translator(source, options, for_spans=False).run(), settings)
        finder = None
        if finds_spans:
            finder = re2.compile(prefix + _Re2Translator(source, options, for_spans=True).run(), settings)
    except (_UntranslatablePattern, re2.error, UnicodeEncodeError) as error:
        reason = error.args[0].decode() if error.args and isinstance(error.args[0], bytes) else str(error)
        raise invalid_query_error(
            f"the pattern is not valid, or cannot run in linear time: {reason}", pointer, mongo_code
        ) from None
    finally:
        # The module keeps the last 128 patterns, with their grown automata.
        re2.purge()
    return matcher, finder


class _Re2Translator:
    """One pass over a pattern. `run` may be called only once.

    PCRE's `$` also matches before a final newline, but RE2 has no assertion for that. So the newline becomes part of
    the match. If spans are needed, it is captured in a group with a numeric name, and `Pattern.find_all` removes it
    again.
    """

    def __init__(self, source: str, options: str, *, for_spans: bool) -> None:
        self._source = source
        self._is_extended = "x" in options
        self._is_multiline = "m" in options
        self._outer_flags: list[tuple[bool, bool]] = []
        """For each open group, `x` and `m` as they were before it: a flag ends with its group."""
        self._is_unicode = False
        self._for_spans = for_spans
        self._position = 0
        self._parts: list[str] = []

    def run(self) -> str:
        source = self._source
        while verb := _PCRE_VERB.match(source, self._position):
            self._position = verb.end()
            self._is_unicode = self._is_unicode or verb[1] == "UCP"
        while self._position < len(source):
            self._translate_token(source[self._position])
        return "".join(self._parts)

    def _translate_token(self, char: str) -> None:
        if char == "\\":
            self._translate_escape()
        elif char == "[":
            self._translate_class()
        elif char == "(":
            self._translate_group()
        elif char == ")" and self._outer_flags:
            self._is_extended, self._is_multiline = self._outer_flags.pop()
            self._emit(")", 1)
        elif char == "$":
            self._emit("$" if self._is_multiline else self._end_anchor(), 1)
        elif char in "*+?":
            self._translate_quantifier(1)
        elif char == "{":
            repeat = _REPEAT.match(self._source, self._position)
            if repeat is None:
                self._emit(r"\{", 1)
            else:
                self._translate_quantifier(repeat.end() - self._position)
        elif self._is_extended and char in _EXTENDED_MODE_WHITESPACE:
            self._position += 1
        elif self._is_extended and char == "#":
            self._skip_comment("\n")
        else:
            self._emit(char, 1)

    def _emit(self, text: str, length: int) -> None:
        self._parts.append(text)
        self._position += length

    def _end_anchor(self) -> str:
        """Return what matches at the end of the text, and before a last newline."""
        return rf"(?:\z|(?P<{self._position}>\n)\z)" if self._for_spans else r"(?:\n?\z)"

    def _skip_comment(self, end: str) -> None:
        stop = self._source.find(end, self._position)
        if stop < 0 and end == ")":
            raise _UntranslatablePattern("a comment without end")
        self._position = len(self._source) if stop < 0 else stop + 1

    def _translate_quantifier(self, length: int) -> None:
        # RE2 takes a count with a leading zero for plain text.
        self._emit(_LEADING_ZEROS.sub("", self._source[self._position : self._position + length]), length)
        following = self._source[self._position : self._position + 1]
        if following == "+":
            raise _UntranslatablePattern("a possessive quantifier")
        if following == "?":
            self._emit("?", 1)

    def _translate_escape(self) -> None:
        char = self._source[self._position + 1 : self._position + 2]
        if char in _UNSUPPORTED_ESCAPES and char:
            raise _UntranslatablePattern(f"\\{char}")
        if self._source.startswith(r"\N{", self._position) and not _REPEAT.match(self._source, self._position + 2):
            raise _UntranslatablePattern(r"\N{...}; write the character, or its number as \x{...}")
        if char == "Z":
            self._emit(self._end_anchor(), 2)
        elif char == "K":
            # `\K` moves the start of the match, which is irrelevant when only testing for a match.
            if self._for_spans:
                raise _UntranslatablePattern("\\K")
            self._position += 2
        elif self._is_unicode and char in ("b", "B"):
            raise _UntranslatablePattern("\\b with (*UCP)")
        elif self._is_unicode and char.lower() in _UNICODE_CLASSES and char:
            self._emit(("[^" if char.isupper() else "[") + _UNICODE_CLASSES[char.lower()] + "]", 2)
        elif char in _ESCAPES and char:
            self._emit(_ESCAPES[char], 2)
        elif self._source.startswith(r"\p{L&}", self._position):
            self._emit(f"[{_CASED_LETTERS}]", 6)
        elif char == "Q":
            self._translate_quoted()
        elif char == "E":
            self._position += 2
        else:
            self._translate_common_escape(char)

    def _translate_common_escape(self, char: str) -> None:
        """Escapes that mean the same inside and outside of a class."""
        if char == "c":
            control = self._source[self._position + 2 : self._position + 3]
            if not control.isascii() or not control:
                raise _UntranslatablePattern("\\c without an ASCII character")
            self._emit(f"\\x{ord(control.upper()) ^ 64:02x}", 3)
            return
        octal = _OCTAL_CODE_POINT.match(self._source, self._position + 1)
        if octal is not None:
            self._emit(f"\\x{{{int(octal[1], 8):x}}}", octal.end() - self._position)
            return
        braced = _BRACED_ESCAPE.match(self._source, self._position)
        if braced is not None:
            self._emit(braced[0], len(braced[0]))
        else:
            self._emit("\\" + char if char.isascii() else char, 2)

    def _translate_quoted(self) -> None:
        stop = self._source.find("\\E", self._position)
        text = self._source[self._position + 2 : stop if stop >= 0 else len(self._source)]
        self._parts.append(re2.escape(text))
        self._position = len(self._source) if stop < 0 else stop + 2

    def _translate_class(self) -> None:
        source = self._source
        if source.startswith(("[[:<:]]", "[[:>:]]"), self._position):
            raise _UntranslatablePattern(r"[[:<:]] or [[:>:]]; use \b")
        self._emit_bracket("[")
        if source.startswith("^", self._position):
            self._emit("^", 1)
        if source.startswith("]", self._position):
            self._emit(r"\]", 1)
        while self._position < len(source) and source[self._position] != "]":
            if source[self._position] == "\\":
                self._translate_class_escape(source[self._position + 1 : self._position + 2])
            elif posix := _POSIX_CLASS.match(source, self._position):
                self._emit(posix[0], len(posix[0]))
            elif source[self._position] == "[":
                self._emit_bracket(r"\[")
            else:
                self._emit(source[self._position], 1)
        if self._position >= len(source):
            raise _UntranslatablePattern("a character class without end")
        self._emit("]", 1)

    def _emit_bracket(self, text: str) -> None:
        if form := _POSIX_BRACKET_FORM.match(self._source, self._position):
            raise _UntranslatablePattern(
                f"{form[0]} outside of a class; write [{form[0]}]" if form[1] == ":" else form[0]
            )
        self._emit(text, 1)

    def _translate_class_escape(self, char: str) -> None:
        if self._is_unicode and char in _UNICODE_CLASSES:
            self._emit_set(_UNICODE_CLASSES[char], 2)
        elif char in _CLASS_SETS:
            self._emit_set(_CLASS_SETS[char], 2)
        elif self._source.startswith(r"\p{L&}", self._position):
            self._emit_set(_CASED_LETTERS, 6)
        elif char in _CLASS_ESCAPES:
            self._emit(_CLASS_ESCAPES[char], 2)
        else:
            self._translate_common_escape(char)

    def _emit_set(self, members: str, length: int) -> None:
        """Write several members of a class. A hyphen after them must not begin a range at the last one."""
        self._emit(members, length)
        if self._source.startswith("-", self._position):
            self._emit(r"\-", 1)

    def _translate_group(self) -> None:
        source, position = self._source, self._position
        if source.startswith("(*", position):
            raise _UntranslatablePattern("a verb (*...)")
        if not source.startswith("(?", position):
            self._open_group()
            self._emit("(", 1)
        elif source.startswith("(?#", position):
            self._skip_comment(")")
        elif named := _NAMED_GROUP.match(source, position):
            self._open_group()
            self._emit(f"(?P<{named[1] or named[2]}>", named.end() - position)
        elif flags := _FLAGS.match(source, position):
            self._translate_flags(flags)
        else:
            raise _UntranslatablePattern(f"the group {source[position : position + 4]!r}")

    def _open_group(self) -> None:
        self._outer_flags.append((self._is_extended, self._is_multiline))

    def _translate_flags(self, flags: re.Match[str]) -> None:
        on, off, end = flags[1], flags[2] or "", flags[3]
        if not set(on + off) <= set("imsx") or "xx" in on:
            raise _UntranslatablePattern(f"the flags {flags[0]!r}")
        if end == ":":
            self._open_group()
        self._is_extended = ("x" in on or self._is_extended) and "x" not in off
        self._is_multiline = ("m" in on or self._is_multiline) and "m" not in off
        on, off = on.replace("x", ""), off.replace("x", "")
        text = f"(?{on}-{off}{end}" if off else f"(?{on}{end}"
        self._emit("" if text in ("(?)", "(?-)") else text, flags.end() - self._position)
