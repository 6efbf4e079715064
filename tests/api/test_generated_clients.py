"""Clients generated from `/openapi.json` run the scripts in `tours/`, which exercise the API."""

from __future__ import annotations

import importlib.util
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from raftdoc.testing import LocalCluster

pytestmark = [pytest.mark.long, pytest.mark.processes]

TOURS = Path(__file__).parent / "tours"
# The generator does not support NDJSON. Its post hooks only format the code, so they are disabled.
PYTHON_CLIENT_CONFIG = "content_type_overrides: {application/x-ndjson: application/octet-stream}\npost_hooks: []\n"


@pytest.fixture
def folder(raftdoc_cluster: LocalCluster, tmp_path: Path) -> Path:
    """A directory with the tour scripts and the `openapi.json` that a node serves."""
    with urllib.request.urlopen(f"{raftdoc_cluster.urls[0]}/openapi.json") as answer:
        (tmp_path / "openapi.json").write_bytes(answer.read())
    return shutil.copytree(TOURS, tmp_path, dirs_exist_ok=True)


def run(folder: Path, *command: str | Path) -> str:
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.skipif(not importlib.util.find_spec("openapi_python_client"), reason="needs openapi-python-client")
def test_client_generated_by_openapi_python_client_works(raftdoc_cluster: LocalCluster, folder: Path) -> None:
    (folder / "config.yaml").write_text(PYTHON_CLIENT_CONFIG)
    options = [
        "--path=openapi.json",
        "--config=config.yaml",
        "--meta=none",
        "--fail-on-warning",
        "--output-path=generated",
    ]
    run(folder, sys.executable, "-m", "openapi_python_client", "generate", *options)
    run(folder, sys.executable, "openapi_python_client_tour.py", "tour_python_client", *raftdoc_cluster.urls)


@pytest.mark.skipif(
    not (shutil.which("openapi-generator-cli") and shutil.which("java")),
    reason="needs Java, and openapi-generator-cli on the PATH",
)
def test_client_generated_by_openapi_generator_works(raftdoc_cluster: LocalCluster, folder: Path) -> None:
    options = ["-i", "openapi.json", "-g", "python", "--additional-properties=generateSourceCodeOnly=true"]
    # The generator continues after an error and omits what it could not parse, so check its log.
    assert " ERROR " not in run(folder, "openapi-generator-cli", "generate", *options)
    run(folder, sys.executable, "openapi_generator_tour.py", "tour_generator", *raftdoc_cluster.urls)


def test_client_typed_by_openapi_typescript_compiles_and_works(raftdoc_cluster: LocalCluster, folder: Path) -> None:
    generator = shutil.which("openapi-typescript")
    if generator is None:
        pytest.skip("needs node_modules/.bin on the PATH, with openapi-typescript openapi-fetch typescript @types/node")
    (folder / "node_modules").symlink_to(Path(generator).parent.parent)
    run(folder, generator, "openapi.json", "-o", "generated.ts")
    run(folder, "tsc", "--strict", "--skipLibCheck", "--module", "nodenext", "openapi_typescript_tour.mts")
    run(folder, "node", "openapi_typescript_tour.mjs", "tour_typescript", *raftdoc_cluster.urls)
