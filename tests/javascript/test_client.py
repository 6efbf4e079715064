"""The JavaScript client and its package. The cases are in the files next to this one."""

from __future__ import annotations

import json
import shutil
import tomllib
from pathlib import Path

import pytest

from raftdoc.testing import LocalCluster

from .conftest import CLIENT, COMPILER, REPOSITORY, run

HERE = Path(__file__).parent
pytestmark = pytest.mark.one_node


def test_the_package_has_the_version_of_the_release_and_no_dependencies() -> None:
    package = json.loads((CLIENT / "package.json").read_text())
    assert package["version"] == tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["version"]
    assert "dependencies" not in package


def test_retries_tokens_and_live_queries_against_scripted_nodes(node: str) -> None:
    run(node, "scripted.mjs", cwd=HERE)


@pytest.mark.extended
@pytest.mark.processes
def test_the_installed_package_works_with_a_cluster(project: Path, raftdoc_cluster: LocalCluster) -> None:
    run("node", shutil.copy(HERE / "cluster.mjs", project), cwd=project, URLS=" ".join(raftdoc_cluster.urls))


@pytest.mark.extended
def test_typescript_gets_the_types_from_the_installed_package(project: Path) -> None:
    files = [shutil.copy(path, project) for path in (HERE / "usage.ts", REPOSITORY / "examples/javascript/stock.mjs")]
    options = [
        "--strict",
        "--noEmit",
        "--checkJs",
        "--skipDefaultLibCheck",
        "--target",
        "es2022",
        "--module",
        "nodenext",
    ]
    run(COMPILER, *options, *files, cwd=project)
