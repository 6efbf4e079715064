"""The README's commands match those of CI, and its links and the package metadata are valid."""

from __future__ import annotations

import re
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest

from .manual import REPOSITORY, read_page

SET_UP = re.compile(r"^python3 -m venv \.venv && .*$", re.MULTILINE)
COMMAND_CHARACTERS_MAX = 130


def test_the_readme_has_two_short_commands_and_installs_before_its_first_example() -> None:
    readme = read_page("README.md")
    start, test = SET_UP.findall(readme)
    assert start.endswith(" && .venv/bin/raftdoc dev")
    assert " && .venv/bin/python -m pytest" in test
    assert max(len(start), len(test)) <= COMMAND_CHARACTERS_MAX
    assert readme.index(start) < readme.index("```python")


def test_ci_installs_the_pinned_versions_and_then_runs_the_test_command_of_the_readme() -> None:
    ci = read_page(".ci/run")
    _, test = SET_UP.findall(read_page("README.md"))
    assert "\nset -euo pipefail\n" in ci
    assert "--require-hashes -r requirements.lock\n" in ci.partition(test)[0]
    extended = f'exec {test.rpartition(" && ")[2]} --extended -m "extended or hypothesis"'
    assert ci.splitlines()[-3:] == [f"{test} || exit", 'wait "$type_checker" || true', extended]


def test_no_relative_link_in_the_docs_is_broken() -> None:
    broken = []
    for path in [REPOSITORY / "README.md", *(REPOSITORY / "docs").rglob("*.md")]:
        for target in re.findall(r"\]\(([^)#:]+)(?:#[^)]*)?\)", path.read_text(encoding="utf-8")):
            if not (path.parent / target).exists():
                broken.append(f"{path.name}: {target}")
    assert broken == []


@pytest.mark.extended
def test_source_distribution_has_what_the_readme_links_to(tmp_path: Path) -> None:
    build = "import sys; from setuptools import build_meta; build_meta.build_sdist(sys.argv[1])"
    subprocess.run([sys.executable, "-c", build, tmp_path], cwd=REPOSITORY, check=True, capture_output=True)
    (archive,) = tmp_path.glob("*.tar.gz")
    with tarfile.open(archive) as files:
        names = {name.partition("/")[2] for name in files.getnames()}
    linked = re.findall(r"\]\(([^)#:]+)(?:#[^)]*)?\)", read_page("README.md"))
    assert len(linked) > 10
    assert [target for target in linked if target not in names] == []


def test_nothing_tells_users_to_pip_install_raftdoc_from_pypi() -> None:
    """The project is not on PyPI, so pip would fetch somebody else's package."""
    files = [REPOSITORY / "README.md", REPOSITORY / "CHANGELOG.md"]
    for folder, suffixes in (("docs", "md"), ("raftdoc", "py js"), ("examples", "md py mjs")):
        files += [path for suffix in suffixes.split() for path in (REPOSITORY / folder).rglob(f"*.{suffix}")]
    by_name = re.compile(r"""pip install (?:--?[\w-]+ )*["']?raftdoc\b(?!(?:-client)?(?:\[[\w,]+])? @ )""")
    assert [path.name for path in files if by_name.search(path.read_text(encoding="utf-8"))] == []


def test_the_lock_file_pins_every_dependency_with_hashes_and_no_index_url() -> None:
    lock = read_page("requirements.lock")
    pinned = {
        name.lower().replace("_", "-"): version
        for name, version in re.findall(r"^([\w.-]+)==(\S+) (?:; .* )?\\$", lock, re.M)
    }
    project = tomllib.loads(read_page("pyproject.toml"))["project"]
    wanted = project["dependencies"] + [
        need for extra, needs in project["optional-dependencies"].items() if extra != "all" for need in needs
    ]
    # The lock is for Linux.
    on_linux = [need for need in wanted if "== 'win32'" not in need]
    missing = [need for need in on_linux if re.split(r"[<>=!]", need)[0] not in pinned]
    assert missing == []
    assert f"rocksdict=={pinned['rocksdict']}" in project["dependencies"]
    assert lock.count("==") <= lock.count("--hash=sha256:")
    assert not re.search(r"https?://|--index-url|--find-links|--trusted-host", lock)
