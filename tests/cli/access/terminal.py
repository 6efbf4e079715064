"""Run `raftdoc` on a pseudo-terminal, with an isolated home directory."""

from __future__ import annotations

import multiprocessing
import os
import pty
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

from raftdoc.cli.main import main
from tests.support.forked import PRELOADED

TIMEOUT_S = 60

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(list(PRELOADED))


@dataclass(frozen=True, slots=True)
class CommandResult:
    code: int
    output: str
    errors: str
    """Standard error, including the prompts."""


@dataclass(frozen=True, slots=True)
class Terminal:
    home: Path
    url: str

    @property
    def logins_file(self) -> Path:
        return self.home / ".config" / "raftdoc" / "credentials"

    def run(
        self, *arguments: str, typed: tuple[str, ...] = (), token: str = "", given: str | None = None
    ) -> CommandResult:
        """Run a command and wait for it to exit.

        `typed` holds one line of input for each prompt. If `given` is set, it is piped to standard input, and the
        command has no terminal. A command without input is forked, with the limits that `tests.support.forked` lists.
        """
        if given is None and not typed:
            return self._run_forked(arguments, token)
        if given is not None:
            with self.start(*arguments, token=token, stdin=subprocess.PIPE) as process:
                output, errors = process.communicate(given.encode(), timeout=TIMEOUT_S)
            return CommandResult(process.returncode, output.decode(), errors.decode())
        keyboard, stdin = pty.openpty()
        try:
            with self.start(*arguments, token=token, stdin=stdin) as process:
                os.close(stdin)
                asked = b"".join([self._answer_prompt(process, keyboard, line) for line in typed])
                output, errors = process.communicate(timeout=TIMEOUT_S)
            return CommandResult(process.returncode, output.decode(), (asked + errors).decode())
        finally:
            os.close(keyboard)

    def start(self, *arguments: str, token: str = "", stdin: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [sys.executable, "-m", "raftdoc", *arguments],
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=self.home,
            env=self._build_environment(token),
            # If the tests run on a terminal, the command must not prompt on it. A new session has no controlling
            # terminal.
            start_new_session=_has_terminal(),
        )

    def _build_environment(self, token: str) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTDOC_", "XDG_"))}
        return inherited | {"HOME": str(self.home), "RAFTDOC_URL": self.url, "RAFTDOC_TOKEN": token}

    def _run_forked(self, arguments: tuple[str, ...], token: str) -> CommandResult:
        keyboard, terminal = pty.openpty()
        # The `Connection` only carries the descriptor to the child.
        with open(keyboard, "wb"), Connection(terminal) as stdin, tempfile.TemporaryDirectory() as folder:
            outputs = Path(folder, "stdout"), Path(folder, "stderr")
            process = _context.Process(
                target=_run_in_child, args=(arguments, self._build_environment(token), stdin, outputs), daemon=True
            )
            process.start()
            process.join(TIMEOUT_S)
            if process.exitcode is None:
                process.kill()
                raise subprocess.TimeoutExpired(arguments, TIMEOUT_S)
            return CommandResult(process.exitcode, outputs[0].read_text(), outputs[1].read_text())

    @staticmethod
    def _answer_prompt(process: subprocess.Popen[bytes], keyboard: int, line: str) -> bytes:
        """Wait for a prompt, type a line, and return the prompt. Input typed before the prompt would be discarded."""
        assert process.stderr is not None
        asked = b""
        while not asked.endswith(b": ") and (byte := os.read(process.stderr.fileno(), 1)):
            asked += byte
        os.write(keyboard, f"{line}\n".encode())
        return asked


def _run_in_child(
    arguments: tuple[str, ...], environment: dict[str, str], stdin: Connection, outputs: tuple[Path, Path]
) -> None:
    if _has_terminal():
        os.setsid()
    os.chdir(environment["HOME"])
    os.environ.clear()
    os.environ.update(environment)
    for descriptor, path in enumerate(outputs, start=1):
        with path.open("wb") as file:
            os.dup2(file.fileno(), descriptor)
    os.dup2(stdin.fileno(), 0)
    with open(0, closefd=False) as sys.stdin:
        sys.argv = ["-m", *arguments]
        sys.exit(main())


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR))
    except OSError:
        return False
    return True
