"""`raftdoc-client` has everything that the client imports, and a client without a server says what to install."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
from importlib.util import find_spec
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from raftdoc.errors import InvalidSettings
from raftdoc.platform.distributions import reject_mixed_versions

from .source_tree import PACKAGE, REPOSITORY, imports, read_source

CLIENT, SERVER = (
    tomllib.loads((REPOSITORY / folder / "pyproject.toml").read_text(encoding="utf-8"))
    for folder in ("distributions/client", ".")
)
PACKAGES: list[str] = CLIENT["tool"]["setuptools"]["packages"]
REQUIRED = {Requirement(each).name for each in CLIENT["project"]["dependencies"]}
OPTIONAL_LIBRARIES = {"opentelemetry", "pyarrow"}
SERVER_LIBRARIES = {"uvloop", "winloop"}
"""Imported by methods of `platform` that only a node calls."""

USE_CLIENT = """
import raftdoc
for name in {*raftdoc.__all__, *raftdoc._EXPORT_MODULES} - {"undo"}:
    getattr(raftdoc, name)
try:
    from raftdoc import undo
except ImportError as error:
    print(error)
raftdoc.Client(["http://127.0.0.1:1"])["shop"]["orders"]
try:
    raftdoc.open("data")
except raftdoc.CannotOpen as error:
    print(error)
"""


def test_client_imports_only_its_own_packages_and_dependencies() -> None:
    """Imports inside functions count too. The modules of these packages that the client never reaches do not."""
    files = (PACKAGE / "client").rglob("*.py")
    pending = [".".join(file.relative_to(REPOSITORY).with_suffix("").parts) for file in files]
    reached: set[str] = set()
    packages: set[str] = set()
    while pending:
        if not (name := pending.pop()) or name in reached:
            continue
        reached.add(name)
        pending.append(name.rpartition(".")[0])
        path = REPOSITORY.joinpath(*name.split("."))
        file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
        if name.startswith("raftdoc") and file.exists():
            packages.add(".".join(file.parent.relative_to(REPOSITORY).parts))
            pending += [imported for imported, _ in imports(read_source(file))]
    assert packages == set(PACKAGES)
    libraries = {name for name in reached if "." not in name} - sys.stdlib_module_names - {"raftdoc"}
    assert libraries - OPTIONAL_LIBRARIES - SERVER_LIBRARIES == REQUIRED


def test_client_requires_the_same_versions_as_the_server() -> None:
    client, server = (
        {(each.name, each.specifier) for each in map(Requirement, project["project"]["dependencies"])}
        for project in (CLIENT, SERVER)
    )
    assert client < server
    assert CLIENT["project"]["optional-dependencies"].items() <= SERVER["project"]["optional-dependencies"].items()


def test_client_without_the_server_loads_and_says_what_to_install(tmp_path: Path) -> None:
    for package in PACKAGES:
        (folder := tmp_path / package.replace(".", "/")).mkdir()
        for file in (REPOSITORY / package.replace(".", "/")).glob("*.py"):
            shutil.copy(file, folder)
    for library in filter(None, map(find_spec, REQUIRED)):
        (tmp_path / library.name).symlink_to(Path(str(library.origin)).parent)
    # -S hides the installed packages.
    printed = subprocess.check_output([sys.executable, "-S", "-c", USE_CLIENT], cwd=tmp_path, text=True)
    assert printed.count("Install raftdoc from the same repository") == 2
    assert not (tmp_path / "data").exists()
    command = subprocess.run([sys.executable, "-S", "-m", "raftdoc"], cwd=tmp_path, capture_output=True, check=False)
    assert (command.returncode, b"Install raftdoc from" in command.stderr) == (1, True)


def test_node_rejects_a_client_of_another_version_among_its_files(tmp_path: Path) -> None:
    for name in ("raftdoc-0.7.0", "raftdoc_client-0.7.0", "raftdoc_plugin-1.0"):
        (tmp_path / f"{name}.dist-info").mkdir()
    reject_mixed_versions(tmp_path)
    (tmp_path / "raftdoc_client-0.7.0.dist-info").rename(tmp_path / "raftdoc_client-0.8.0.dist-info")
    with pytest.raises(InvalidSettings, match=r"0\.7\.0 and 0\.8\.0"):
        reject_mixed_versions(tmp_path)
