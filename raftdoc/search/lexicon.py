"""Finds the terms of many words at once, with numpy. Python code runs only for a word that is new to the node.

A `dict` takes several times as long, and holds the GIL: each word becomes an object, and each look-up waits for the
memory. Here the bytes of a word are a row of four numbers, and all rows probe one hash table together.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

import numpy as np

from raftdoc.limits import MIB
from raftdoc.search.arrays import Array
from raftdoc.search.postings import SEPARATOR
from raftdoc.search.words import Words, folded

NO_TERM: Final = 0
"""The hash of the empty term, which a stop word has."""
KEY_BYTES: Final = 32
"""The key of a word is its bytes, zeros, and the number of its language. A longer word is analysed each time."""
SLOT_BITS: Final = 19
PROBES_MAX: Final = 8
"""With this bound, words that were chosen to collide cannot make a lookup slow."""
ENTRIES_MAX: Final = 1 << 17
LETTERS_MAX: Final = 4 * MIB
"""With more words or letters, the lexicon begins anew. So it takes some tens of MiB at most."""
CALL_WORDS_MAX: Final = 1 << 17

_MASKS: Final = (np.tri(KEY_BYTES + 1, KEY_BYTES, -1, np.uint8) * 0xFF).view(np.uint64)
"""For each length, the bits of a key that belong to the word."""
_MIXERS: Final = np.array([0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB, 0xD6E8FEB86659FD93], np.uint64)
_FOUR_TRUE: Final = 0x01010101


def hash_of(term: str) -> int:
    """Return the 64 bits that stand for a term. Two of a segment's 100,000 are equal once in four billion segments."""
    return int.from_bytes(blake2b(term.encode(), digest_size=8).digest()) or 1 if term else NO_TERM


class Forms(NamedTuple):
    """Words as they are written, folded."""

    text: Array
    """The bytes of all forms, each followed by SEPARATOR."""
    terms: Array
    hashes: Array
    """Of each form together with its term."""


class Analysed(NamedTuple):
    word_counts: Array
    """For each text."""
    terms: Array
    """The hash for each word."""
    forms: Forms
    """At least those that the same writer has not had before."""


class Lexicon:
    """The words that this node has seen recently, as numbered *entries*. One thread uses it."""

    def __init__(self) -> None:
        self._languages: dict[Words, int] = {}
        self._clear()

    def _clear(self) -> None:
        size = ENTRIES_MAX + CALL_WORDS_MAX + 1
        self._slots = np.zeros((1 << SLOT_BITS) + PROBES_MAX, np.int32)
        """Entry 0 marks an empty slot."""
        self._keys = np.zeros((size, len(_MIXERS)), np.uint64)
        self._terms, self._hashes = np.zeros(size, np.uint64), np.zeros(size, np.uint64)
        self._writers = np.zeros(size, np.int64)
        """The writer that has had the form last."""
        self._forms = [""]
        self._letter_count = 0

    def analyse(self, words: Words, texts: Sequence[bytes], writer: int) -> Analysed:
        """Analyse texts of one language, whose only delimiter is the space. `writer` is a number above 0."""
        if len(self._forms) > ENTRIES_MAX or self._letter_count > LETTERS_MAX:
            self._clear()
        joined = b" ".join([b"", *texts, b" " * KEY_BYTES])
        is_letter = np.frombuffer(joined, np.uint8) != ord(" ")
        edges = np.flatnonzero(is_letter[1:] != is_letter[:-1]) + 1
        starts, stops = edges[::2], edges[1::2]
        assert len(starts) <= CALL_WORDS_MAX, len(starts)
        entries = self._entries(words, joined, starts, stops)
        ends = starts.searchsorted(np.cumsum([len(text) + 1 for text in texts]))
        return Analysed(np.diff(ends, prepend=0), self._terms[entries], self._new_forms(entries, writer))

    def _entries(self, words: Words, joined: bytes, starts: Array, stops: Array) -> Array:
        """Return the entry of each word."""
        windows: Array = np.ndarray(len(joined) - KEY_BYTES + 1, f"V{KEY_BYTES}", joined, strides=(1,))
        keys = windows[starts].view(np.uint64).reshape(-1, len(_MIXERS))
        keys &= _MASKS.take(stops - starts, axis=0, mode="clip")
        keys.view(np.uint8)[:, -1] = self._languages.setdefault(words, len(self._languages) + 1)
        slots = (keys @ _MIXERS >> 64 - SLOT_BITS).astype(np.intp)
        is_short = stops - starts < KEY_BYTES
        entries = self._find(keys, slots) * is_short
        if len(missing := np.flatnonzero(entries == 0)):
            count, numbers = len(self._forms), dict[bytes, int]()
            bounds = zip(starts[missing].tolist(), stops[missing].tolist(), strict=True)
            entries[missing] = [numbers.setdefault(joined[start:stop], count + len(numbers)) for start, stop in bounds]
            self._keys[entries[missing]] = keys[missing]
            self._add(words, [*map(bytes.decode, numbers)])
            missing = missing[is_short[missing]]
            self._link(entries[missing], slots[missing])
        return entries

    def _find(self, keys: Array, slots: Array) -> Array:
        """Return the entry of each key. 0: it has none."""
        entries, left = np.zeros(len(keys), np.intp), np.arange(len(keys))
        for _ in range(PROBES_MAX):
            found = self._slots.take(slots)
            is_same = (self._keys.take(found, axis=0) == keys).view(np.uint32)[:, 0] == _FOUR_TRUE
            entries[left] = found * is_same
            others = np.flatnonzero((found != 0) & ~is_same)
            if not len(others):
                break
            left, keys, slots = left[others], keys[others], slots[others] + 1
        return entries

    def _link(self, entries: Array, slots: Array) -> None:
        """Put new entries into the first empty slot from theirs on. Of several that want one slot, one gets it."""
        for _ in range(PROBES_MAX):
            is_empty = self._slots[slots] == 0
            self._slots[slots[is_empty]] = entries[is_empty]
            is_left = self._slots[slots] != entries
            entries, slots = entries[is_left], slots[is_left] + 1

    def _add(self, words: Words, new: list[str]) -> None:
        terms, forms = [*map(words.analysed, new)], [folded(word) + SEPARATOR for word in new]
        place = slice(len(self._forms), len(self._forms) + len(new))
        self._terms[place] = [*map(hash_of, terms)]
        self._hashes[place] = [hash_of(form + term) for form, term in zip(forms, terms, strict=True)]
        self._forms += forms
        self._letter_count += sum(map(len, forms))

    def _new_forms(self, entries: Array, writer: int) -> Forms:
        new = np.sort(entries[self._writers[entries] != writer])
        new = new[np.diff(new, prepend=0) > 0]
        self._writers[new] = writer
        text = "".join(map(self._forms.__getitem__, new.tolist())).encode()
        return Forms(np.frombuffer(text, np.uint8), self._terms[new], self._hashes[new])
