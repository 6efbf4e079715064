"""Commands in a locale that is not UTF-8, or with PYTHONIOENCODING."""

from __future__ import annotations

import argparse
import io
import json
import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raftdoc.cli.access.passwords import read_line
from raftdoc.cli.export_documents import _fault
from raftdoc.cli.main import _run, main
from raftdoc.cli.watch import as_json
from raftdoc.tools.console import CannotRun, tell
from raftdoc.tools.shell.session import _id
from raftdoc.tools.shell.words import Word
from raftdoc.tools.transfer.files.outputs import beside
from tests.cli.test_watch import PAID

TEXT = "é€\U0001f600"


@pytest.fixture
def latin_locale(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsencode", lambda name: str(name).encode("latin-1"))
    monkeypatch.setattr(sys, "getfilesystemencoding", lambda: "iso8859-1")


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_json_stays_valid_in_any_encoding_of_the_output(monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, encoding))
    main([])
    tell(f'"{TEXT}"')
    tell(as_json(replace(PAID, id=TEXT)))
    *_, for_people, for_programs = output.getvalue().splitlines()
    assert json.loads(for_people.decode(encoding)) == TEXT
    assert json.loads(for_programs.decode())["_id"] == TEXT


@pytest.mark.usefixtures("latin_locale")
def test_typed_json_may_have_the_letters_of_the_locale() -> None:
    assert _id(Word('="é"')) == "é"
    arguments = argparse.Namespace(plain=False, verbatim=False, filter='{"a": "é"}')
    assert _fault(arguments, "json", None, is_folder=False) is None


@pytest.mark.usefixtures("latin_locale")
def test_unfinished_files_keep_the_letters_of_the_locale() -> None:
    assert beside(Path("né"), ".part") == Path("né.part")


def test_a_name_that_the_locale_cannot_spell_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "getfilesystemencoding", lambda: "ascii")
    with pytest.raises(CannotRun, match=r"out/é.*PYTHONUTF8=1"):
        _run(argparse.Namespace(command="files", run=lambda _: "out/é".encode("ascii")), [])


def test_a_file_has_the_same_password_in_any_locale(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(TEXT.encode()), "latin-1"))
    assert read_line() == TEXT
