"""Pipes and terminals as the standard streams of a command."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from raftdoc.cli.main import main
from raftdoc.tools.transfer.stored_files import _standard_input


def test_the_shell_waits_for_a_slow_reader_in_whatever_mode_the_pipe_was(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with open(reading, "rb"), open(writing, "wb") as pipe:
        monkeypatch.setattr(sys, "__stdout__", pipe)
        assert main(["shell", "-c", "help count"]) == 0
        assert os.get_blocking(writing)


def test_an_interrupted_watch_does_not_print_the_change_that_comes_again(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def interrupted(*_: object) -> None:
        print("taken", file=output, flush=True)
        print("waits for the reader", file=output)
        raise KeyboardInterrupt

    monkeypatch.setattr("raftdoc.cli.watch.print_changes", interrupted)
    with (tmp_path / "output").open("w") as output:
        monkeypatch.setattr(sys, "stdout", output)
        assert main(["watch", "shop"]) == 130
    assert (tmp_path / "output").read_text() == "taken\n"


def test_a_file_from_a_terminal_ends_at_the_first_ctrl_d(monkeypatch: pytest.MonkeyPatch) -> None:
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, encoding="utf-8") as typed:
        monkeypatch.setattr(sys, "stdin", typed)
        keys.write(b"file\n\4next command\n\4\4")
        assert b"".join(_standard_input()) == b"file\n"
