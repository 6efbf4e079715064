"""Builds the command that installs an optional dependency into the environment that raftdoc runs in.

The command names the packages of an extra, and never raftdoc itself. So it needs neither the clone, the wheel nor the
URL that raftdoc came from, and it cannot replace the code of a running node with another version.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from functools import cache
from importlib.util import find_spec
from pathlib import Path

from raftdoc.platform.distributions import has_server


@cache
def format_extra_hint(extra: str) -> str:
    """Return a phrase that says how to install an extra. It ends with the command, so put it last in a message."""
    requirements = read_extra_requirements(extra)
    if not requirements or getattr(sys, "frozen", False):
        # This copy was not installed as a package: it runs from its sources, or is bundled into a program.
        return f"install raftdoc with the extra `{extra}`"
    return f"install the extra `{extra}` with: {format_install_command(requirements)}"


def read_extra_requirements(extra: str) -> list[str]:
    """Return the requirements of an extra, or an empty list if raftdoc's package metadata is missing."""
    from importlib import metadata  # slow to import, and needed only for error messages

    try:
        lines = metadata.requires("raftdoc" if has_server() else "raftdoc-client") or []
    except metadata.PackageNotFoundError:
        return []
    marker = re.compile(rf"""extra == ["']{extra}["']""")
    return [line.partition(";")[0].strip() for line in lines if marker.search(line)]


def format_install_command(requirements: Sequence[str]) -> str:
    """Return the shell command that installs packages for this interpreter, with the tool that manages it."""
    environment = Path(sys.prefix)
    if (environment / "pipx_metadata.json").exists():
        command = ["pipx", "inject", environment.name]
    elif find_spec("pip") is None:
        # uv creates environments without pip.
        command = ["uv", "pip", "install", "--python", sys.executable]
    else:
        command = [sys.executable, "-m", "pip", "install"]
    # Double quotes, because cmd.exe does not understand single ones.
    return " ".join(word if re.fullmatch(r"[\w./\\:-]+", word) else f'"{word}"' for word in [*command, *requirements])
