"""A wrapper around tantivy, which provides the Snowball stemmers and their stop word lists."""

from __future__ import annotations

from importlib.metadata import version
from threading import Lock
from typing import Final

import tantivy

from raftdoc.query.values.languages import ENGLISH, NO_LANGUAGE

VERSION: Final = version("tantivy")
LANGUAGES_WITHOUT_STOP_WORDS: Final = frozenset({NO_LANGUAGE, "arabic", "romanian", "turkish"})

# Tantivy's English stop word list is much shorter than MongoDB's, so English uses this list instead.
_PRONOUNS: Final = """i me my myself we our ours ourselves you your yours yourself yourselves he him his himself she her
    hers herself it its itself they them their theirs themselves what which who whom this that these those"""
_VERBS: Final = "am be been being having doing ought cannot can't shan't won't mustn't let's"
_NEGATED_VERBS: Final = "is are was were have has had do does did would should could"
_PARTICLES: Final = """a an the and but if or because as until while of at by for with about against between into
    through during before after above below to from up down in out on off over under again further then once here there
    when where why how all any both each few more most other some such no nor not only own same so than too very"""
_CONTRACTIONS: Final = {
    "'m": "i",
    "'re": "you we they",
    "'ve": "i you we they",
    "'d": "i you he she we they",
    "'ll": "i you he she we they",
    "'s": "he she it that who what here there when where why how",
    "n't": _NEGATED_VERBS,
}
ENGLISH_STOP_WORDS: Final = frozenset(
    f"{_PRONOUNS} {_VERBS} {_NEGATED_VERBS} {_PARTICLES}".split()
    + [word + ending for ending, words in _CONTRACTIONS.items() for word in words.split()]
)


class Stemmer:
    """The stemmer and stop words of one language. Thread-safe."""

    def __init__(self, language: str) -> None:
        self._language = language
        self._lock = Lock()
        self._stems = None if language == NO_LANGUAGE else _build_analyzer(tantivy.Filter.stemmer(language))
        has_list = language not in LANGUAGES_WITHOUT_STOP_WORDS and language != ENGLISH
        self._stops = _build_analyzer(tantivy.Filter.stopword(language)) if has_list else None

    def is_stop_word(self, lower_case: str) -> bool:
        if self._stops is None:
            return self._language == ENGLISH and lower_case in ENGLISH_STOP_WORDS
        with self._lock:
            return not self._stops.analyze(lower_case)

    def stem(self, word: str) -> str:
        if self._stems is None:
            return word
        with self._lock:
            return "".join(self._stems.analyze(word))


def _build_analyzer(filter: tantivy.Filter) -> tantivy.TextAnalyzer:
    return tantivy.TextAnalyzerBuilder(tantivy.Tokenizer.raw()).filter(filter).build()
