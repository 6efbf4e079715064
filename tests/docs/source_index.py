"""An index of the repository's files and of the names in its code, for checking what prose refers to.

The source is split with regular expressions, because parsing all of it would take several times as long.
"""

from __future__ import annotations

import builtins
import re
from collections import defaultdict
from pathlib import Path

from .manual import REPOSITORY

PACKAGE = REPOSITORY / "raftdoc"
TREES = ("raftdoc", "tests", "jepsen-lite", "examples", "docs", ".ci")
CODE_SUFFIXES = {".py", ".js", ".mjs", ".c", ".yaml", ".toml", ".json", ".service"}
PYTHON_TOKEN = re.compile(r'''("""(?s:.*?)"""|#.*)|("[^"\\\n]*(?:\\.[^"\\\n]*)*"|'[^'\\\n]*(?:\\.[^'\\\n]*)*')''')
WORD = re.compile(r"[A-Za-z_]\w*")
CLASS = re.compile(r"^ *class (\w+)(?:\(([^)]*)\))?", re.M)


class SourceIndex:
    def __init__(self) -> None:
        self.prose: dict[Path, str] = {}
        """The docstrings and comments of each Python file of the package."""
        self.words: dict[Path, set[str]] = {}
        """The words of each file's code, including its string literals."""
        self.identifiers = set(dir(builtins))
        """The words of the package's Python code outside string literals."""
        self.classes: dict[str, list[tuple[Path, list[str]]]] = defaultdict(list)
        """For each class name, the file and the base classes of each definition."""
        self.paths: dict[str, list[Path]] = defaultdict(list)
        """Files and folders by each tail of their path: `c.py`, `b/c.py` and `a/b/c.py`."""
        for path in [*REPOSITORY.iterdir(), *(path for tree in TREES for path in _walk(REPOSITORY / tree))]:
            self._add(path)
        self.package_words = self.identifiers.union(*(self.words[path] for path in self.prose))
        self.all_words = self.identifiers.union(*self.words.values())

    def _add(self, path: Path) -> None:
        parts = path.relative_to(REPOSITORY).parts
        for start in range(len(parts)):
            self.paths["/".join(parts[start:])].append(path)
        if path.suffix not in CODE_SUFFIXES:
            return
        text = path.read_text(encoding="utf-8")
        if path.suffix != ".py":
            self.words[path] = set(WORD.findall(text))
            return
        pieces = PYTHON_TOKEN.split(text)
        code = " ".join(pieces[::3])
        identifiers = set(WORD.findall(code))
        self.words[path] = identifiers.union(WORD.findall(" ".join(filter(None, pieces[2::3]))))
        if parts[0] == "raftdoc":
            self.prose[path] = "\n".join(filter(None, pieces[1::3]))
            self.identifiers |= identifiers
        for name, bases in CLASS.findall(code):
            self.classes[name].append((path, WORD.findall(bases)))

    def has_member(self, class_name: str, member: str) -> bool:
        """Return whether the member occurs in a file that defines the class or one of its base classes."""
        return any(
            member in self.words[path] or any(self.has_member(base, member) for base in bases if base != class_name)
            for path, bases in self.classes.get(class_name, ())
        )

    def is_in_module(self, folder: Path, names: list[str]) -> bool:
        """Return whether a dotted name leads from a package to a module, or to a word of a module's code."""
        if not names:
            return True
        name, *rest = names
        if (folder / name).is_dir():
            return self.is_in_module(folder / name, rest)
        if (module := folder / f"{name}.py") in self.words:
            return self.words[module].issuperset(rest)
        # In `client.create_user`, the package's name is also the usual name of a variable.
        return any(name in words for path, words in self.words.items() if path.parent == folder)


def _walk(folder: Path) -> list[Path]:
    found = []
    for path in folder.iterdir():
        if path.name not in ("__pycache__", "node_modules") and not path.name.startswith("."):
            found += [path, *(_walk(path) if path.is_dir() else ())]
    return found
