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
from raftdoc.cli.export_documents import _find_argument_error
from raftdoc.cli.main import _run, main
from raftdoc.cli.watch import format_change_json
from raftdoc.tools.console import CannotRun, print_best_effort
from raftdoc.tools.shell.session import _parse_id
from raftdoc.tools.shell.words import Word
from raftdoc.tools.transfer.files.outputs import sibling_path
from tests.cli.test_watch import PAID

TEXT = "é€\U0001f600"


@pytest.fixture
def latin_locale(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsencode", lambda name: str(name).encode("latin-1"))
    monkeypatch.setattr(sys, "getfilesystemencoding", lambda: "iso8859-1")


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_json_output_is_valid_in_any_stdout_encoding(monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, encoding))
    main([])
    print_best_effort(f'"{TEXT}"')
    print_best_effort(format_change_json(replace(PAID, id=TEXT)))
    *_, for_people, for_programs = output.getvalue().splitlines()
    assert json.loads(for_people.decode(encoding)) == TEXT
    assert json.loads(for_programs.decode())["_id"] == TEXT


@pytest.mark.usefixtures("latin_locale")
def test_typed_json_may_have_the_letters_of_the_locale() -> None:
    assert _parse_id(Word('="é"')) == "é"
    arguments = argparse.Namespace(plain=False, verbatim=False, since=None, filter='{"a": "é"}')
    assert _find_argument_error(arguments, "json", None, is_folder=False) is None


@pytest.mark.usefixtures("latin_locale")
def test_unfinished_files_keep_the_letters_of_the_locale() -> None:
    assert sibling_path(Path("né"), ".part") == Path("né.part")


def test_name_not_encodable_in_locale_is_reported_with_utf8_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "getfilesystemencoding", lambda: "ascii")
    with pytest.raises(CannotRun, match=r"out/é.*PYTHONUTF8=1"):
        _run(argparse.Namespace(command="files", run=lambda _: "out/é".encode("ascii")), [])


def test_piped_password_is_decoded_as_utf8_in_any_locale(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(TEXT.encode()), "latin-1"))
    assert read_line() == TEXT
