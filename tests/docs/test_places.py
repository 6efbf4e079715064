"""The files and symbols that the manual, the docstrings and the comments mention exist."""

from __future__ import annotations

import builtins
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from .manual import REPOSITORY, list_pages, read_page
from .source_index import PACKAGE, SourceIndex

ROOTS = (REPOSITORY / "raftdoc", REPOSITORY, REPOSITORY / "jepsen-lite")
PLACE = re.compile(r"`((?:[\w-]+/)+\w+\.\w+|\w+\.py)`(?:: ((?:`\w+`(?:, )?)+))?")
SOURCE_PATH = re.compile(r"`((?:[\w.-]+/)*[\w-]+\.(?:py|md|js)|(?:raftdoc|tests|docs|examples)/[\w./-]+?)/?`")
QUOTED_NAME = re.compile(r"`([A-Za-z_]\w*(?:\.\w+)*)(?:\([^`\n]*\))?`", re.ASCII)
CALLED_NAME = re.compile(r"(?<![\w$])([A-Za-z_]\w*)\((?!\d\))", re.ASCII)
"""A call in an example. `proc(5)` is a manual page."""
CLASS_NAME = re.compile(r"_?[A-Z][a-z]\w*")
RAISES_SECTION = re.compile(r"^( *)Raises:\n((?:\1 +.*\n)*)", re.M)
RAISES_PHRASE = re.compile(r"\b[Rr]aises?:? `?(_?[A-Z][a-z]\w+)")

FOREIGN_NAMES = {
    # Databases, drivers and libraries
    "system.js", "json_build_object", "row_to_json", "_all_docs", "Model.init", "save_changes", "database.collection",
    "BSONError", "ISODate", "set_iterate_lower_bound", "sock_read", "wait_for", "Entry._make",
    # Operating systems, proxies and standards
    "tcpi_bytes_acked", "tcpi_state", "fstore_t", "vm.max_map_count", "ProtectHome", "PrivateTmp", "PrivateDevices",
    "http_proxy", "proxy_pass", "proxy_buffering", "proxy_ssl_name", "proxy_ssl_trusted_certificate",
    "parentbased_always_off", "base64url", "HMAC",
    # Names that the code builds from parts
    "raftdoc_database_cpu_seconds_total", "node_joining", "read_p50_ms", "get_indexes",
    # Examples
    "buy", "SoldOut", "tax_return", "tax_return.pdf", "refuse_other", "Vote", "cluster.nodes_in",
}  # fmt: skip
"""Names that are correct although they do not occur in the code."""


@pytest.fixture(scope="module")
def index() -> SourceIndex:
    return SourceIndex()


def test_files_and_symbols_named_in_the_manual_exist() -> None:
    # A bare file name refers to a folder that the page mentioned earlier, so accept it in any folder.
    anywhere = {path.name for folder in ("raftdoc", "tests") for path in (REPOSITORY / folder).rglob("*.py")}
    missing = []
    for page in list_pages():
        for path, words in PLACE.findall(read_page(page)):
            text = next((file.read_text() for root in ROOTS if (file := root / path).is_file()), None)
            if text is None and path not in anywhere:
                missing.append((page, path))
            missing += [
                (page, path, word)
                for word in re.findall(r"\w+", words)
                if not re.search(
                    rf"^\s*(?:async def |def |class |self\.|export const |const )?{word}\b", text or "", re.M
                )
            ]
    assert missing == []


def test_names_and_paths_in_the_manual_exist(index: SourceIndex) -> None:
    missing = []
    for page in list_pages():
        text = re.sub(r"^```.*?^```", "", read_page(page), flags=re.M | re.S)
        # The pages for users name many classes of drivers and other programs.
        names = _find_unknown_names(index, text, index.all_words, checks_classes=page.startswith("docs/internals/"))
        missing += [(page, name) for name in names]
    assert missing == []


def test_names_and_paths_in_docstrings_and_comments_exist(index: SourceIndex) -> None:
    missing = []
    for path, text in index.prose.items():
        names = [*_find_unknown_names(index, text, index.package_words, checks_classes=True)]
        names += [name for name in CALLED_NAME.findall(text) if name not in index.identifiers]
        missing += [(path.relative_to(PACKAGE).as_posix(), name) for name in names if name not in FOREIGN_NAMES]
    assert missing == []


def test_docstrings_say_that_they_raise_only_exceptions_that_exist(index: SourceIndex) -> None:
    missing = []
    for path, text in index.prose.items():
        names = RAISES_PHRASE.findall(text)
        for indent, section in RAISES_SECTION.findall(text):
            for classes in re.findall(rf"^{indent}    (\w[\w., ]*)(?::|$)", section, re.M):
                names += re.findall(r"\b_?[A-Z]\w+", classes)
        missing += [
            (path.relative_to(PACKAGE).as_posix(), name)
            for name in names
            if not (name in FOREIGN_NAMES or _can_raise(index, path, name))
        ]
    assert missing == []


@pytest.mark.parametrize(
    "name", ["Vanished", "Replica.vanished", "no_such_function", "raft.vanished", "raft/vanished.py"]
)
def test_a_stale_name_is_found(index: SourceIndex, name: str) -> None:
    text = f"See `{name}`, `Replica.propose`, `raft.log.EntryReader` and `raft/log.py`."
    assert [*_find_unknown_names(index, text, index.package_words, checks_classes=True)] == [name]


def _find_unknown_names(index: SourceIndex, text: str, words: set[str], *, checks_classes: bool) -> Iterator[str]:
    yield from (path for path in SOURCE_PATH.findall(text) if path not in index.paths and path not in FOREIGN_NAMES)
    for name in QUOTED_NAME.findall(text):
        if name in FOREIGN_NAMES or name in index.paths:
            continue
        first, *members = name.split(".")
        if members and first in index.classes:
            exists = index.has_member(first, members[0])
        elif members and (PACKAGE / first).is_dir():
            exists = index.is_in_module(PACKAGE / first, members)
        elif CLASS_NAME.fullmatch(first):
            exists = not checks_classes or first in index.classes or first in (index.identifiers if members else words)
        else:
            # A word without an underscore can be anything: a program, a value or a variable of an example.
            parts = [part for part in (first, *members) if "_" in part.strip("_") and part.islower()]
            exists = all(part in words or part in index.paths or f"{part}.py" in index.paths for part in parts)
        if not exists:
            yield name


def _can_raise(index: SourceIndex, path: Path, name: str) -> bool:
    """Return whether the file's code uses the name, or it is a built-in or a derived class of the package.

    The exceptions of the Python client count only in files that use the client.
    """
    if name in index.words[path] or hasattr(builtins, name):
        return True
    client = PACKAGE / "client"
    may_use_client = path.is_relative_to(client) or "client" in index.words[path]
    return any(
        bases and file.is_relative_to(PACKAGE) and (may_use_client or not file.is_relative_to(client))
        for file, bases in index.classes.get(name, ())
    )
