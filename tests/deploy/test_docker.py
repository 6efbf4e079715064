"""The Docker image builds from its build context, and the Compose containers form one cluster."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from typing import Any

import pytest

from raftdoc.server.settings import Settings

from .deployment import DEPLOY, REPOSITORY, load_yaml_documents, settings_of

DOCKERFILE = (DEPLOY / "docker" / "Dockerfile").read_text(encoding="utf-8")
SECRET = "${RAFTDOC_SECRET:?see the top of this file}"


def dockerfile_instructions(name: str) -> list[str]:
    """Return the arguments of each instruction with this name in the last stage of the Dockerfile."""
    stage = DOCKERFILE.replace("\\\n", " ").rsplit("\nFROM ", 1)[1]
    return re.findall(rf"^{name} +(.*)", stage, re.MULTILINE)


@pytest.fixture(scope="module")
def context(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the Docker build context: the files that `COPY . .` copies."""
    lines = (DEPLOY / "docker" / "Dockerfile.dockerignore").read_text(encoding="utf-8").splitlines()
    assert "*" in lines
    root = tmp_path_factory.mktemp("context")
    for name in [line[1:] for line in lines if line.startswith("!")]:
        source = REPOSITORY / name
        if source.is_dir():
            shutil.copytree(source, root / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, root)
    return root


@pytest.mark.extended
def test_the_docker_build_context_builds_a_complete_wheel(context: Path, tmp_path: Path) -> None:
    # The image uses build isolation. Here the build requirements are already installed.
    command = [
        sys.executable,
        "-m",
        "pip",
        "wheel",
        "--no-deps",
        "--no-build-isolation",
        "--no-index",
        "-w",
        str(tmp_path),
    ]
    done = subprocess.run([*command, "."], cwd=context, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    (wheel,) = tmp_path.glob("raftdoc-*.whl")
    with zipfile.ZipFile(wheel) as archive:
        packed = {name for name in archive.namelist() if name.startswith("raftdoc/")}
    assert packed == {
        str(path.relative_to(REPOSITORY)) for path in (REPOSITORY / "raftdoc").rglob("*") if is_source(path)
    }


def is_source(path: Path) -> bool:
    return (
        path.suffix in (".py", ".service", ".dat", ".js", ".json", ".md")
        or path.name == "py.typed"
        or (path.is_file() and "static" in path.parts)
    )


def test_the_image_pins_the_locked_dependency_versions(context: Path) -> None:
    found = re.search(r"sed -n '(.+?)' requirements.lock", DOCKERFILE)
    assert found is not None
    done = subprocess.run(
        ["sed", "-n", found[1], "requirements.lock"],
        cwd=context,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    pinned = {line.partition("==")[0] for line in done.stdout.splitlines()}
    project = tomllib.loads((context / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    on_linux = [text for text in project["dependencies"] if "== 'win32'" not in text]
    assert {re.split(r"[<>=~!]", text)[0] for text in on_linux} <= pinned


def test_a_container_is_not_root_and_keeps_its_data_in_a_volume() -> None:
    (user,) = dockerfile_instructions("USER")
    assert int(user) > 0
    (volume,) = dockerfile_instructions("VOLUME")
    assert f"RAFTDOC_DATA={volume}" in dockerfile_instructions("ENV")[0].split()


@pytest.fixture(scope="module")
def services() -> dict[str, Any]:
    (compose,) = load_yaml_documents("docker/compose.yaml")
    found: dict[str, Any] = compose["services"]
    return found


def test_the_compose_containers_form_one_cluster(services: dict[str, Any]) -> None:
    nodes: dict[str, Settings] = {}
    for name, service in services.items():
        environment = service["environment"]
        assert environment["RAFTDOC_SECRET"] == SECRET
        nodes[name] = settings_of({"RAFTDOC_DATA": "/var/lib/raftdoc", **environment})
    assert {name: node.node for name, node in nodes.items()} == {name: name for name in services}
    for name, node in nodes.items():
        assert node.peers == {other: f"{other}:{node.peer.port}" for other in services}
        # The published port is the address that the node advertises to outside clients.
        assert services[name]["ports"] == [f"{node.http_advertise.removeprefix('http://')}:{node.http.port}"]
        assert services[name]["volumes"] == [f"{name}:/var/lib/raftdoc"]


def test_the_image_has_the_extras_that_settings_of_a_node_need() -> None:
    (extras,) = re.findall(r'pip install .*"\.\[(.+)\]"', DOCKERFILE)
    assert {"backup", "mongo", "search"} <= set(extras.split(","))


def test_the_image_is_built_once_and_never_pulled(services: dict[str, Any]) -> None:
    assert ["build" in service for service in services.values()] == [True, False, False]
    assert {(service["image"], service["pull_policy"]) for service in services.values()} == {("raftdoc", "never")}
