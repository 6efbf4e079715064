"""Whether a message may repeat the path of a file with a secret. A user may give the secret in place of the path."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

KEY_SUFFIXES: Final = frozenset({".key", ".pem", ".crt"})


def is_surely_path(given: Path) -> bool:
    """Return whether the file or one of its folders exists. The root and the current folder do not count."""
    return os.path.lexists(given) or any(os.path.isdir(folder) for folder in given.parents if folder.name)


def is_surely_key_path(given: Path) -> bool:
    """Return the same for the file of a key. A key as base64 or PEM cannot end like the name of such a file."""
    return given.suffix in KEY_SUFFIXES or is_surely_path(given)
