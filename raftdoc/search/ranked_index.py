"""`$search` over the segments of a search index. See `query.search_indexes.ranked`.

Rows are numbered consecutively across all segments, and only live rows count towards the statistics. So a score does
not depend on how the documents are divided into segments.

Source: Robertson and Zaragoza, "The Probabilistic Relevance Framework: BM25 and Beyond", 2009, in Lucene's form.
"""

from __future__ import annotations

import math
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from itertools import accumulate, pairwise, product
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, TypeAlias, cast

import numpy as np
from rapidfuzz import process
from rapidfuzz.distance import OSA

from raftdoc.document.key import ascending_key
from raftdoc.document.types import KEY_NUMBER, KEY_STRING
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.query.filters.ranked import (
    CompoundSearchOperator,
    FuzzyOptions,
    RangeSearchOperator,
    RankedSearch,
    ScoreModifier,
    SearchOperator,
    SearchPaths,
    StringFacet,
    TextSearchOperator,
)
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.ranked import EDGE_GRAM, KEYWORD_ANALYZER, RIGHT_EDGE_GRAM
from raftdoc.query.search_indexes.text import ScoredRows
from raftdoc.query.values.literals import invalid_query_error
from raftdoc.search import stems
from raftdoc.search.analysers import Analyser, Analysers
from raftdoc.search.arrays import Array, ArrayFile, encode_arrays
from raftdoc.search.facets import count_facet
from raftdoc.search.highlights import Highlighter, SoughtWords
from raftdoc.search.memo import MemoizingDict
from raftdoc.search.normalized import (
    ELIDED_LENGTH_MAX,
    STOP_WORD_MARK,
    NormalizedAnalyser,
    find_korean_noun,
    has_apostrophe,
    split_compound,
)
from raftdoc.search.postings import RowScores, sum_scores, union_row_mask
from raftdoc.search.ranked_fields import (
    GRAMS_NAMESPACE,
    LENGTH_NAMESPACE,
    OMITTED_NAMESPACE,
    TERMS_NAMESPACE,
    VALUES_NAMESPACE,
    WORDS_NAMESPACE,
    RankedFieldExtractor,
    namespace_prefix,
)
from raftdoc.search.ranked_segments import PREFIX_UPPER_BOUND, RankedSegment, RankedWriter, TermPattern
from raftdoc.search.synonyms import QueryPart, SynonymTable, join_parts
from raftdoc.search.unspaced import covering_grams, find_query_words, find_runs, fold_variants, is_run, positional_grams

ScoringSteps: TypeAlias = Generator[None, None, RowScores]
Phrase: TypeAlias = tuple[TermPattern | None, ...]
SynonymLookup: TypeAlias = Callable[[str, Analyser], SynonymTable]

POSTINGS_FILE: Final = "postings"
BM25_K1: Final = 1.2
BM25_B: Final = 0.75
"""The BM25 parameters: term frequency saturation (k1) and length normalisation (b)."""
VARIANT_WEIGHT: Final = 0.5
"""What a variant of a query's word counts, so that the spelling of the query ranks higher."""
FUZZY_TERMS_PER_STEP: Final = 8192
"""The number of terms to compare with a word between two yield points."""
SYNONYM_TABLES_MAX: Final = 8
"""The number of cached tables. Each combination of a collection, an analyser and a row filter needs its own."""
PHRASE_VARIANTS_MAX: Final = 256
"""Each combination of the synonyms in a phrase is a separate search."""
SLOP_POSITIONS_MAX: Final = 64
"""The time and memory of a search with a slop grow with the square of the phrase's length."""


class RankedIndexLibrary:
    """See `RankedLibrary`."""

    format_version = f"3, tantivy {stems.VERSION}, Unicode {unicodedata.unidata_version}"

    def __init__(self) -> None:
        self._analysers = [Analysers(is_segmented=each > 0, is_normalized=each > 1) for each in range(3)]
        self._get_synonyms = cast(SynonymLookup, lru_cache(SYNONYM_TABLES_MAX)(SynonymTable))
        """The key is the JSON of the source documents, so an entry is never stale."""

    def _fields_of(self, index: IndexDefinition) -> RankedFieldExtractor:
        return RankedFieldExtractor(index, self._analysers[index.analysis])

    def create_writer(self, index: IndexDefinition, folder: str) -> RankedWriter:
        return RankedWriter(self._fields_of(index), Path(folder, POSTINGS_FILE))

    def open_searcher(self, index: IndexDefinition, folder: str) -> RankedSegment:
        return RankedSegment(ArrayFile(Path(folder, POSTINGS_FILE)))

    def build_in_memory_searcher(self, index: IndexDefinition, documents: Iterable[dict[str, Any]]) -> RankedSegment:
        writer = self.create_writer(index, "")
        writer.add_documents(documents)
        return RankedSegment(ArrayFile(b"".join(encode_arrays(writer.arrays()))))

    def create_query(
        self, index: IndexDefinition, search: RankedSearch, segments: Sequence[tuple[object, bytes]]
    ) -> RankedQueryScorer:
        return RankedQueryScorer(self._fields_of(index), search, segments, self._get_synonyms)


class RankedQueryScorer:
    """See `RankedQuery`."""

    def __init__(
        self,
        fields: RankedFieldExtractor,
        search: RankedSearch,
        segments: Sequence[tuple[object, bytes]],
        get_synonyms: SynonymLookup,
    ) -> None:
        self._get_synonyms = get_synonyms
        self._fields = fields
        self._search = search
        self._segments = [cast(RankedSegment, searcher) for searcher, _ in segments]
        self._starts = [*accumulate([len(live) for _, live in segments], initial=0)]
        self._live = np.frombuffer(b"".join([live for _, live in segments]), np.bool_)
        self._lengths = MemoizingDict[str, RowScores](
            lambda path: self._term_counts(namespace_prefix(path, LENGTH_NAMESPACE)), is_bounded=False
        )
        self._sought: dict[str, SoughtWords] = defaultdict(SoughtWords)
        """What the query searched for, by path. It is used for highlighting."""

    def score_segments(self) -> Generator[None, None, list[ScoredRows]]:
        found = yield from self._score(self._search.operator)
        bounds = pairwise(found.rows.searchsorted(self._starts).tolist())
        return [
            RowScores(found.rows[first:stop] - start, found.values[first:stop])
            for start, (first, stop) in zip(self._starts, bounds, strict=False)
        ]

    def count_matches(self) -> Generator[None, None, tuple[int, list[Mapping[Any, int]]]]:
        found = yield from self._score(self._search.operator)
        is_match = union_row_mask([found], len(self._live))
        masks = np.split(is_match, self._starts[1:-1])
        facet_counts: list[Mapping[Any, int]] = []
        for facet in self._search.facets:
            key_type = KEY_STRING if isinstance(facet, StringFacet) else ascending_key(facet.boundaries[0])[0]
            self._check_values_indexed(facet.path, key_type, is_match)
            facet_counts.append((yield from count_facet(facet, [*zip(self._segments, masks, strict=True)])))
        return len(found), facet_counts

    def _score(self, operator: SearchOperator) -> ScoringSteps:
        yield None
        if isinstance(operator, CompoundSearchOperator):
            return (yield from self._score_compound(operator))
        if isinstance(operator, ScoreModifier):
            inner = yield from self._score(operator.inner)
            return RowScores(
                inner.rows, (np.ones(len(inner)) if operator.is_constant else inner.values) * operator.factor
            )
        total = self._sum_scores([])
        for path in self._matching_paths(operator.paths):
            if isinstance(operator, RangeSearchOperator):
                # A string that is too long for the index cannot equal one that a query may have.
                if operator.start[0] == KEY_NUMBER or operator.stop != operator.start + b"\0":
                    self._check_values_indexed(path, operator.start[0], self._live)
                space = namespace_prefix(path, VALUES_NAMESPACE)
                keys = [(space + key.hex()).encode() for key in (operator.start, operator.stop)]
                total = self._sum_scores([total, self._term_range_counts(*keys)])
                continue
            for text in operator.texts:
                total = self._sum_scores([total, (yield from self._score_text(operator, path, text))])
        return RowScores(total.rows, np.ones(len(total))) if isinstance(operator, RangeSearchOperator) else total

    def _check_values_indexed(self, path: str, key_type: int, is_relevant: Array) -> None:
        """Raise InvalidQuery if a relevant row has a value of this type that the index omits."""
        if is_relevant[self._term_counts(f"{namespace_prefix(path, OMITTED_NAMESPACE)}{key_type:02x}").rows].any():
            detail = f"{path} has a long value or array that the search index does not store: use $match or $group"
            raise invalid_query_error(detail, "/pipeline", BAD_VALUE)

    def _score_compound(self, operator: CompoundSearchOperator) -> ScoringSteps:
        is_kept, scores, should_counts = self._live.copy(), np.zeros(len(self._live)), np.zeros(len(self._live), int)
        for clause in operator.must:
            found = yield from self._score(clause)
            is_kept &= union_row_mask([found], len(is_kept))
            scores[found.rows] += found.values
        for clause in operator.should:
            found = yield from self._score(clause)
            should_counts[found.rows] += 1
            scores[found.rows] += found.values
        for clause in operator.filter:
            is_kept &= union_row_mask([(yield from self._score(clause))], len(is_kept))
        sought, self._sought = self._sought, defaultdict(SoughtWords)
        for clause in operator.must_not:
            is_kept[(yield from self._score(clause)).rows] = False
        self._sought = sought
        rows = np.flatnonzero(is_kept & (should_counts >= operator.should_count_min))
        return RowScores(rows, scores[rows])

    def _score_text(self, operator: TextSearchOperator, path: str, text: str) -> ScoringSteps:
        # Safety: only hidden documents may have this path. An error about the query would then reveal them.
        if (operator.synonyms is not None or operator.slop or operator.is_sequential) and not len(self._lengths[path]):
            return self._sum_scores([])
        if operator.operator == "phrase":
            variants = self._expand_phrase(operator, path, text)
            return self._score_bm25(path, (yield from self._phrase_counts(path, variants, operator.slop)))
        if operator.is_sequential:
            return (yield from self._score_exact_first(operator, path, partial(self._sequence_counts, text=text)))
        (words, plain), is_partial = self._fields.analysers_for(path), operator.operator == "autocomplete"
        text, synonym_groups = self._extract_synonyms(operator, path, text)
        substrings = find_query_words(text) if words.is_segmented else []
        analyser = plain if is_partial else words
        if isinstance(analyser, NormalizedAnalyser):
            if has_apostrophe(text) and not (substrings or synonym_groups or analyser.terms(text)):
                # A contraction such as `don't` is a stop word, but its parts are among the unstemmed words.
                return self._score_bm25(path, (yield from self._phrase_counts(path, [text], 0)))
            by_term = analyser.group_query_words(text)
            # Next to words with synonyms, stop words stay ignored.
            by_term = {term: spellings for term, spellings in by_term.items() if spellings or not synonym_groups}
        else:
            by_term = {term: set() for term in analyser.terms(text)}
        wanted: list[str | frozenset[str]] = [*sorted({*by_term, *substrings}), *synonym_groups]
        total, counts = self._sum_scores([]), self._sum_scores([])
        for each in wanted:
            yield None
            if isinstance(each, frozenset):
                found = self._score_bm25(path, (yield from self._phrase_counts(path, sorted(each), 0)))
            elif words.is_segmented and is_run(each):
                found = self._score_bm25(path, self._run_counts(path, each, operator.fuzzy))
            else:
                is_required = operator.needs_all or len(wanted) == 1
                count = partial(
                    self._spelling_counts, term=each, spellings=sorted(by_term[each]), is_required=is_required
                )
                found = yield from self._score_exact_first(operator, path, count)
            total = self._sum_scores([total, found])
            if operator.needs_all:
                counts = self._sum_scores([counts, RowScores(found.rows, np.ones(len(found)))])
        total = total.where(counts.values == len(wanted)) if operator.needs_all else total
        return (yield from self._add_bridging_scores(path, text, substrings, total)) if substrings else total

    def _score_exact_first(
        self, operator: TextSearchOperator, path: str, count: Callable[[TextSearchOperator, str], ScoringSteps]
    ) -> ScoringSteps:
        """Score the rows that `count` finds. In a normalized index, an exact match ranks above every fuzzy one."""
        found = yield from count(operator, path)
        if operator.fuzzy is None or not self._fields.is_normalized:
            return self._score_bm25(path, found)
        exact = yield from count(operator._replace(fuzzy=None), path)
        # BM25 stays below the rarity, however often a row has the word.
        bonus = RowScores(exact.rows, np.full(len(exact), self._rarity(path, len(found))))
        return self._sum_scores([self._score_bm25(path, found), bonus])

    def _spelling_counts(
        self, operator: TextSearchOperator, path: str, term: str, spellings: list[str], *, is_required: bool
    ) -> ScoringSteps:
        """Return how often each row has a term, a variant of its spellings in the query, or their parts in a row."""
        (words, plain), is_partial = self._fields.analysers_for(path), operator.operator == "autocomplete"
        analyser, others = plain if is_partial else words, list[RowScores]()
        is_stop_word = self._fields.is_normalized and term.endswith(STOP_WORD_MARK)
        found = yield from self._word_counts(operator._replace(fuzzy=None) if is_stop_word else operator, path, term)
        if isinstance(analyser, NormalizedAnalyser):
            for variant in sorted(set[str]().union(*map(analyser.find_variants, spellings))):
                others.append(self._pattern_counts(self._build_pattern(operator, path, variant)))
            # A short word can be a part such as the `s` of `baker's`. That alone is no reason to return a document.
            if is_required and analyser is not plain:
                short = [each.lower() for each in spellings if each.isascii() and len(each) <= ELIDED_LENGTH_MAX]
                others += [self._term_counts(namespace_prefix(path, WORDS_NAMESPACE) + each) for each in short]
            for compound in filter(split_compound, spellings):
                if is_partial:
                    others.append((yield from self._sequence_counts(operator, path, compound)))
                else:
                    others.append((yield from self._phrase_counts(path, [compound], 0)))
        return self._add_variant_counts(found, others)

    def _run_counts(self, path: str, word: str, fuzzy: FuzzyOptions | None) -> RowScores:
        """Return how often each row has a word of a script without spaces, or its Korean noun."""
        found = self._substring_counts(path, word, fuzzy)
        if not self._fields.is_normalized or (noun := find_korean_noun(word)) is None:
            return found
        self._sought[path].substrings.add(noun)
        if len(noun) == 1:
            return self._add_variant_counts(found, [self._term_counts(namespace_prefix(path, TERMS_NAMESPACE) + noun)])
        return self._add_variant_counts(found, [self._substring_counts(path, noun, None)])

    def _add_variant_counts(self, found: RowScores, variants: list[RowScores]) -> RowScores:
        """Add the rows that only have a variant. In the other rows, the variants are mostly the same words."""
        for each in variants:
            new = each.where(~np.isin(each.rows, found.rows))
            found = self._sum_scores([found, RowScores(new.rows, new.values * VARIANT_WEIGHT)])
        return found

    def _build_pattern(self, operator: TextSearchOperator, path: str, term: str) -> TermPattern:
        """Return the pattern for a term of `text` or `autocomplete`, and record the term for highlighting."""
        words, plain = self._fields.analysers_for(path)
        tokenization = self._fields.tokenization(path) if operator.operator == "autocomplete" else None
        self._sought[path].add(term, tokenization)
        space = WORDS_NAMESPACE if tokenization is not None and words is not plain else TERMS_NAMESPACE
        return TermPattern(namespace_prefix(path, space), term, tokenization)

    def _word_counts(self, operator: TextSearchOperator, path: str, term: str) -> ScoringSteps:
        """Return how often each row has a term. The weight of a similar term drops with its edit distance."""
        pattern = self._build_pattern(operator, path, term)
        if operator.fuzzy is None:
            return self._pattern_counts(pattern)
        parts = [*(yield from self._find_similar_terms(path, pattern, operator.fuzzy)).values()]
        # Fuzzy matching only compares the beginnings of words, so it misses a match further inside.
        return self._sum_scores(
            parts if pattern.tokenization in (None, EDGE_GRAM) else [*parts, self._pattern_counts(pattern)]
        )

    def _sequence_counts(self, operator: TextSearchOperator, path: str, text: str) -> ScoringSteps:
        """Return how often each row has adjacent words that complete those of the query."""
        parts: list[RowScores] = []
        for tokens in _tokenize_query(self._fields.analysers_for(path)[1], text):
            parts.append((yield from self._completion_counts(operator, path, tokens)))
        return self._add_variant_counts(parts[0], parts[1:])

    def _completion_counts(self, operator: TextSearchOperator, path: str, tokens: list[str]) -> ScoringSteps:
        (words, plain), patterns = self._fields.analysers_for(path), list[TermPattern]()
        for word in tokens:
            yield None
            if plain.is_segmented and is_run(word):
                patterns += self._build_run_patterns(path, word)
                patterns[-1] = patterns[-1]._replace(tokenization=EDGE_GRAM)
            elif term := plain.term_of(word):
                pattern = self._build_pattern(operator, path, term)
                if operator.fuzzy is not None:
                    similar = yield from self._find_similar_terms(path, pattern, operator.fuzzy)
                    pattern = pattern._replace(similar=tuple(similar))
                patterns.append(pattern)
        if len(patterns) <= 1:
            return self._sum_scores([*map(self._pattern_counts, patterns)])
        if words is not plain and not self._fields.is_segmented:
            detail = "tokenOrder sequential works on a field with a language once finish-upgrade has rebuilt its index"
            raise invalid_query_error(detail, "/pipeline", BAD_VALUE)
        return self._gather_postings(lambda each: each.find_phrase(patterns, is_unstemmed=words is not plain))

    def _split_at_synonyms(self, name: str, path: str, text: str) -> list[QueryPart]:
        analyser, _ = self._fields.analysers_for(path)
        return self._get_synonyms(self._search.synonym_documents[name], analyser).split_query(text)

    def _extract_synonyms(self, operator: TextSearchOperator, path: str, text: str) -> tuple[str, list[frozenset[str]]]:
        """Return a query without the words that have synonyms, and their synonyms. Each group counts as one term."""
        parts = [] if operator.synonyms is None else self._split_at_synonyms(operator.synonyms, path, text)
        groups = [*dict.fromkeys([frozenset(part.synonyms) for part in parts if part.synonyms])]
        return join_parts(parts, ["" if part.synonyms else part.text for part in parts]) if groups else text, groups

    def _expand_phrase(self, operator: TextSearchOperator, path: str, text: str) -> list[str]:
        """Return a phrase with each combination of the synonyms of its words."""
        if operator.synonyms is None:
            return [text]
        parts = self._split_at_synonyms(operator.synonyms, path, text)
        choices = [part.synonyms or (part.text,) for part in parts]
        if math.prod(map(len, choices)) > PHRASE_VARIANTS_MAX:
            detail = f"a phrase can have at most {PHRASE_VARIANTS_MAX} combinations of synonyms: use fewer words"
            raise invalid_query_error(detail, "/pipeline", BAD_VALUE)
        return [join_parts(parts, texts) for texts in product(*choices)]

    def _phrase_counts(self, path: str, texts: Sequence[str], slop: int) -> ScoringSteps:
        """Return how often each row has any of the phrases."""
        words, plain = self._fields.analysers_for(path)
        found = yield from self._sequence_phrase_counts(path, texts, slop, is_unstemmed=False)
        if words is plain or not isinstance(words, NormalizedAnalyser):
            return found
        # The token sequence has no variants, so search the unstemmed words too, which have no accents.
        texts = [text for text in texts if words.terms(text) or has_apostrophe(text)]
        unstemmed = yield from self._sequence_phrase_counts(path, texts, slop, is_unstemmed=True)
        return self._add_variant_counts(found, [unstemmed])

    def _sequence_phrase_counts(
        self, path: str, texts: Sequence[str], slop: int, *, is_unstemmed: bool
    ) -> ScoringSteps:
        parts: list[RowScores] = []
        build = partial(self._build_phrase, path, has_slop=slop > 0, is_unstemmed=is_unstemmed)
        analyser = self._fields.analysers_for(path)[is_unstemmed]
        for phrase in dict.fromkeys([build(tokens) for text in texts for tokens in _tokenize_query(analyser, text)]):
            yield None
            if len(phrase) > 1:
                find = partial(RankedSegment.find_phrase, patterns=phrase, slop=slop, is_unstemmed=is_unstemmed)
                parts.append(self._gather_postings(find))
            else:
                parts += map(self._pattern_counts, filter(None, phrase))
        return parts[0] if len(parts) == 1 else self._sum_scores(parts)

    def _build_phrase(self, path: str, tokens: list[str], *, has_slop: bool, is_unstemmed: bool) -> Phrase:
        words = self._fields.analysers_for(path)[is_unstemmed]
        space = namespace_prefix(path, WORDS_NAMESPACE if is_unstemmed else TERMS_NAMESPACE)
        patterns: list[TermPattern | None] = []
        for word in tokens:
            if words.is_segmented and is_run(word):
                grams = self._build_run_patterns(path, word)
                # With a slop, any character may follow, so only the first character of each pair has to match.
                patterns += [TermPattern(each.space, each.text[0], EDGE_GRAM) for each in grams] if has_slop else grams
            elif term := words.term_of(word):
                variants = sorted(words.find_variants(word)) if isinstance(words, NormalizedAnalyser) else []
                patterns.append(TermPattern(space, term, similar=tuple(variants)))
                self._sought[path].terms.update([term], variants)
            elif patterns:
                patterns.append(None)
        while patterns and patterns[-1] is None:
            patterns.pop()
        if has_slop and len(patterns) > SLOP_POSITIONS_MAX:
            detail = f"a phrase with a slop can have at most {SLOP_POSITIONS_MAX} words, not {len(patterns)}"
            raise invalid_query_error(detail, "/pipeline", BAD_VALUE)
        if patterns and (last := patterns[-1]) is not None and last.space != space:
            # The document's run can go on after the phrase, so the last character can be the first of a pair.
            patterns[-1] = last._replace(tokenization=EDGE_GRAM)
        return tuple(patterns)

    def _build_run_patterns(self, path: str, run: str) -> list[TermPattern]:
        """Return one pattern per character of a run, and record the run for highlighting."""
        self._sought[path].substrings.add(run)
        space = namespace_prefix(path, GRAMS_NAMESPACE)
        return [TermPattern(space, gram) for gram in positional_grams(run)]

    def _substring_counts(self, path: str, word: str, fuzzy: FuzzyOptions | None) -> RowScores:
        """Return how often each row contains a word of a script without spaces."""
        space, grams = namespace_prefix(path, GRAMS_NAMESPACE), covering_grams(word)
        self._sought[path].substrings.update([word] if fuzzy is None else grams)
        if len(grams) == 1:
            return self._pattern_counts(TermPattern(space, word, EDGE_GRAM))
        if fuzzy is None:
            return self._gather_postings(lambda each: each.find_phrase([TermPattern(space, gram) for gram in grams]))
        # One edit changes at most two pairs. A row counts with the fraction of the pairs that it has.
        parts = [self._term_counts(space + gram).rows for gram in grams]
        found = self._sum_scores([RowScores(rows, np.ones(len(rows))) for rows in parts])
        found = found.where(found.values >= len(grams) - 2 * fuzzy.edits_max)
        return RowScores(found.rows, found.values / len(grams))

    def _add_bridging_scores(self, path: str, text: str, words: list[str], matches: RowScores) -> ScoringSteps:
        """Add the scores of the query's pairs that are in none of its words, without adding rows.

        So a document that has the words side by side, as the query does, ranks higher.
        """
        runs, space = find_runs(fold_variants(text)), namespace_prefix(path, GRAMS_NAMESPACE)
        self._sought[path].substrings.update(runs)
        bridging = {gram for run in runs for gram in covering_grams(run)}.difference(*map(covering_grams, words))
        is_match = union_row_mask([matches], len(self._live))
        for gram in sorted(bridging):
            yield None
            scores = self._score_bm25(path, self._term_counts(space + gram))
            matches = self._sum_scores([matches, scores.where(is_match[scores.rows])])
        return matches

    def _find_similar_terms(
        self, path: str, pattern: TermPattern, fuzzy: FuzzyOptions
    ) -> Generator[None, None, dict[str, RowScores]]:
        """Return the live terms that are most similar to a pattern, with their counts weighted by the edit distance."""
        space, term, tokenization, _ = pattern
        is_prefix, distances = tokenization not in (None, RIGHT_EDGE_GRAM), dict[str, int]()
        start = (space + term[: fuzzy.prefix_length]).encode()
        for segment in self._segments:
            numbers, terms = segment.term_numbers_between(start, start + PREFIX_UPPER_BOUND), segment.postings.terms
            for at in range(0, len(numbers), FUZZY_TERMS_PER_STEP):
                known = [terms[number][len(space) :].decode() for number in numbers[at : at + FUZZY_TERMS_PER_STEP]]
                distances |= find_similar_words(term, known, fuzzy.edits_max, is_prefix=is_prefix)
                yield None
        similar: dict[str, RowScores] = {}
        for other, distance in sorted(distances.items(), key=itemgetter(1, 0)):
            if len(similar) == fuzzy.expansions_max:
                break
            if len(counts := self._term_counts(space + other)):
                similar[other] = RowScores(counts.rows, counts.values / (1 + distance))
                self._sought[path].add(other, tokenization)
            yield None
        return similar

    def _score_bm25(self, path: str, counts: RowScores) -> RowScores:
        if not len(counts):
            return counts
        lengths = self._lengths[path]
        relative = lengths.values[lengths.rows.searchsorted(counts.rows)] / lengths.values.mean()
        damping = BM25_K1 * (1 - BM25_B + BM25_B * relative)
        return RowScores(counts.rows, self._rarity(path, len(counts)) * counts.values / (counts.values + damping))

    def _rarity(self, path: str, row_count: int) -> float:
        return math.log(1 + (len(self._lengths[path]) - row_count + 0.5) / (row_count + 0.5))

    def _matching_paths(self, paths: SearchPaths) -> list[str]:
        return sorted(filter(paths.includes, {path for segment in self._segments for path in segment.paths}))

    def _term_counts(self, term: str) -> RowScores:
        # This range holds only the term itself: a NUL after it makes the next possible term.
        return self._term_range_counts(term.encode(), term.encode() + b"\0")

    def _pattern_counts(self, pattern: TermPattern) -> RowScores:
        return self._gather_postings(lambda segment: segment.postings_of(pattern))

    def _term_range_counts(self, start: bytes, stop: bytes) -> RowScores:
        return self._gather_postings(lambda segment: segment.postings_between(start, stop))

    def _gather_postings(self, postings_of: Callable[[RankedSegment], RowScores]) -> RowScores:
        """Collect postings from all segments, and return their sum for each live row."""
        parts = [postings_of(segment) for segment in self._segments]
        rows = np.concatenate([part.rows + np.int64(start) for part, start in zip(parts, self._starts, strict=False)])
        found = RowScores(rows, np.concatenate([part.values for part in parts]))
        # The postings of a single term already have each row once, in order.
        if not (rows[1:] > rows[:-1]).all():
            found = self._sum_scores([found])
        return found.where(self._live[found.rows])

    def _sum_scores(self, parts: list[RowScores]) -> RowScores:
        # Add an empty part to bypass the single-part shortcut, so that duplicate rows within one part are summed too.
        return sum_scores([*parts, RowScores(np.empty(0, np.int64), np.empty(0))], len(self._live))

    def highlights(self, document: dict[str, Any]) -> list[Any]:
        wanted, passages = self._search.highlight, list[dict[str, Any]]()
        assert wanted is not None, self._search
        for path, value in self._fields.iter_indexed_values(document):
            if type(value) is str and wanted.paths.includes(path):
                highlighter = Highlighter(path, self._sought[path], *self._fields.analysers_for(path))
                is_keyword = self._fields.analyzer_name(path) == KEYWORD_ANALYZER
                passages += highlighter.find_passages(value[: wanted.length_max], is_one_passage=is_keyword)
        return sorted(passages, key=itemgetter("score"), reverse=True)[: wanted.passages_max]


def _tokenize_query(analyser: Analyser, text: str) -> list[list[str]]:
    """Return the words of a query. If it has compounds, also return the words with each compound split."""
    words = [word for piece in analyser.iter_word_batches(text) for word in piece]
    if not isinstance(analyser, NormalizedAnalyser) or not any(map(split_compound, words)):
        return [words]
    return [words, [part for word in words for part in split_compound(word) or [word]]]


def find_similar_words(word: str, known: Sequence[str], edits_max: int, *, is_prefix: bool) -> dict[str, int]:
    """Return the words in `known` within `edits_max` edits, with their distances. A transposition is one edit.

    With `is_prefix`, `word` is compared with prefixes of the known words.
    """
    found: dict[str, int] = {}
    lengths = range(max(1, len(word) - edits_max), len(word) + edits_max + 1)
    for compared in ([each[:length] for each in known] for length in lengths) if is_prefix else [known]:
        for _, distance, at in process.extract(word, compared, scorer=OSA.distance, score_cutoff=edits_max, limit=None):
            found[known[at]] = min(int(distance), found.get(known[at], edits_max))
    return found
