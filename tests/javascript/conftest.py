"""A project that has installed the JavaScript client from the package that `npm pack` makes."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
CLIENT = REPOSITORY / "raftdoc" / "ui" / "client"
MODULES = REPOSITORY / "tests" / "ui" / "node_modules"
COMPILER = MODULES / ".bin" / "tsc"


def run(*command: str | Path, cwd: Path, **environment: str) -> str:
    ended = subprocess.run(command, cwd=cwd, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.fixture(scope="session")
def node() -> str:
    found = shutil.which("node")
    if found is None or int(run(found, "-p", "parseInt(process.versions.node)", cwd=REPOSITORY)) < 20:
        pytest.skip("needs Node.js 20")
    return found


@pytest.fixture(scope="session")
def project(node: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not COMPILER.exists():
        pytest.skip("needs TypeScript: npm ci --prefix tests/ui")
    source, project = tmp_path_factory.mktemp("client"), tmp_path_factory.mktemp("project")
    shutil.copytree(CLIENT, source, dirs_exist_ok=True)
    # With this link, `npx` finds the compiler without a registry.
    (source / "node_modules").symlink_to(MODULES)
    package = run("npm", "pack", "--silent", cwd=source, npm_config_offline="true").strip()
    (project / "package.json").write_text('{"type": "module"}')
    run("npm", "install", "--offline", "--no-audit", source / package, cwd=project)
    return project
