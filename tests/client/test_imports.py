"""The client loads a module only when the program needs it."""

from __future__ import annotations

import subprocess
import sys

OWN_MODULES_MAX = 40
"""Of raftdoc's modules that importing `Client` loads. Each costs about a millisecond at the start of a program."""


def list_loaded_modules(code: str) -> set[str]:
    program = f"import sys; before = set(sys.modules); {code}; print(*sys.modules.keys() - before)"
    return set(subprocess.check_output([sys.executable, "-c", program], text=True).split())


def test_importing_the_client_loads_few_modules_and_no_networking() -> None:
    loaded = list_loaded_modules("from raftdoc import Client")
    own = sorted(name for name in loaded if name.startswith("raftdoc"))
    assert len(own) <= OWN_MODULES_MAX, own
    assert loaded & {"asyncio", "hashlib", "logging", "socket", "ssl", "subprocess"} == set()


def test_collection_handle_loads_no_modules_of_unused_features() -> None:
    loaded = list_loaded_modules("from raftdoc import Client; Client(['http://127.0.0.1:1'])['shop']['orders']")
    assert loaded & {"fractions", "html", "raftdoc.client.migrations", "raftdoc.document", "tempfile"} == set()
