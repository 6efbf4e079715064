"""The languages of text indexes. Apply refuses a document that names another one, so the list cannot change."""

from __future__ import annotations

from typing import Final

ENGLISH: Final = "english"
NO_LANGUAGE: Final = "none"
"""It has no stems and no stop words."""

_CODES: Final = {
    "da": "danish", "de": "german", "en": ENGLISH, "es": "spanish", "fi": "finnish", "fr": "french",
    "hu": "hungarian", "it": "italian", "nb": "norwegian", "nl": "dutch", "pt": "portuguese", "ro": "romanian",
    "ru": "russian", "sv": "swedish", "tr": "turkish",
}  # fmt: skip
LANGUAGES: Final = (*sorted(_CODES.values()), NO_LANGUAGE)
_BY_NAME: Final = {**_CODES, **{name: name for name in LANGUAGES}}


def language_of(name: str) -> str | None:
    """Return the language with a name or a two-letter code, in any case. None: there is none."""
    return _BY_NAME.get(name.lower()) if name.isascii() else None
