"""Builds the command line for starting other raftdoc processes, such as nodes and backup writers.

A frozen program has no interpreter to start: `sys.executable` is the program itself. So the program is started with a
special first argument, and `freeze_support` runs the requested module before any of the program's own code.
"""

from __future__ import annotations

import os
import runpy
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

FROZEN_CHILD_FLAG: Final = "--raftdoc-child"
CHILD_MODULES: Final = ("raftdoc", "raftdoc.server.embedded")
"""The modules that a frozen program runs when it is started with that flag."""

RUNTIME_VARIABLES: Final = (
    *("PYTHONPATH", "PYTHONHOME", "PYTHONUSERBASE", "PYTHONNOUSERSITE", "PYTHONPLATLIBDIR", "PYTHONSAFEPATH"),
    *("PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE", "PYTHONUTF8", "PYTHONIOENCODING", "PYTHONTZPATH"),
    *("__PYVENV_LAUNCHER__", "VIRTUAL_ENV", "CONDA_PREFIX", "HOME", "USERPROFILE", "APPDATA", "SYSTEMROOT", "PATH"),
    *("_PYI_ARCHIVE_FILE", "_PYI_APPLICATION_HOME_DIR", "_PYI_PARENT_PROCESS_LEVEL", "_PYI_SPLASH_IPC", "_MEIPASS2"),
    *("LD_LIBRARY_PATH", "LD_PRELOAD", "DYLD_LIBRARY_PATH", "DYLD_FALLBACK_LIBRARY_PATH", "DYLD_FRAMEWORK_PATH"),
    *("LANG", "LC_ALL", "LC_CTYPE", "TZ", "TZDIR", "TMP", "TEMP", "TMPDIR", "SQLITE_TMPDIR"),
)
"""The environment variables that locate Python's packages, shared libraries, the locale and the temporary folder.

Safety: match whole names only. A prefix would also match secrets, such as `LANGSMITH_API_KEY` or `LD_SDK_KEY`.
"""

FORK_LOCK: Final = threading.RLock()
"""Delays a fork by another thread. Hold it while a child's end of a pipe or socket pair is open in this process.

A forked process would keep that end open, and this process would never see the child exit.
"""
_has_freeze_support = threading.Event()


def _release_fork_lock() -> None:
    # The lock is not held if this module was imported while another thread was already forking.
    with suppress(RuntimeError):
        FORK_LOCK.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=FORK_LOCK.acquire, after_in_parent=_release_fork_lock, after_in_child=_release_fork_lock)


def freeze_support() -> None:
    """Let a frozen program start raftdoc's processes. Call this before anything else in the program.

    In such a child process, it does not return. PyInstaller calls it automatically, and it has no effect in a program
    that is not frozen.
    """
    _has_freeze_support.set()
    if _is_frozen() and len(sys.argv) > 2 and sys.argv[1] == FROZEN_CHILD_FLAG and sys.argv[2] in CHILD_MODULES:
        module = sys.argv[2]
        del sys.argv[1:3]
        runpy.run_module(module, run_name="__main__")
        sys.exit()


def _is_frozen() -> bool:
    return bool(getattr(sys, "frozen", False))


def independent_environment() -> dict[str, str] | None:
    """Return the environment for a child that may outlive this process, or None if it can inherit this one.

    A single-file PyInstaller program deletes its unpacked libraries when it exits, so the child must unpack its own.
    """
    return {**os.environ, "PYINSTALLER_RESET_ENVIRONMENT": "1"} if _is_frozen() else None


def minimal_environment() -> dict[str, str]:
    """Return the environment for a child that parses untrusted input, and so must not have the node's secrets."""
    return {name: value for name, value in os.environ.items() if name in RUNTIME_VARIABLES}


def own_command(module: str = "") -> tuple[str, ...]:
    """Return the command that runs this same package, or one of its modules, with this same interpreter.

    `python -m` searches the current directory first, where a directory named like the package may be a checkout that
    contains the package instead of being it. `-P` skips the current directory. But it is omitted if the package itself
    is there, because an uninstalled package can be found nowhere else.

    Raises:
        OSError: the program is frozen, and has not called `freeze_support`.
    """
    package = Path(__file__).parents[1]
    name = f"{package.name}.{module}".rstrip(".")
    if _is_frozen():
        if not _has_freeze_support.is_set():
            raise OSError("a frozen program must call raftdoc.freeze_support() before anything else")
        assert name in CHILD_MODULES, name
        return (sys.executable, FROZEN_CHILD_FLAG, name)
    try:
        is_here = package.samefile(package.name)
    except OSError:
        # The current directory has no entry with this name, was deleted, or is not readable.
        is_here = False
    return (sys.executable, *(() if is_here else ("-P",)), "-m", name)
