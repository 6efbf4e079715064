"""The README promises only versions of Python on which raftdoc can be installed."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
NEWEST_PYTHON_WITH_A_WHEEL = {"rocksdict==0.3.29": "3.14"}


def test_the_readme_and_the_metadata_name_the_pythons_for_which_rocksdict_has_wheels() -> None:
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    (rocksdict,) = (each for each in project["dependencies"] if each.startswith("rocksdict"))
    oldest, newest = "3.11", NEWEST_PYTHON_WITH_A_WHEEL[rocksdict]
    assert project["requires-python"] == f">={oldest},<3.{int(newest.removeprefix('3.')) + 1}"
    readme = " ".join((REPOSITORY / "README.md").read_text(encoding="utf-8").split())
    assert set(re.findall(r"Python (3\.\d+)(?: to (3\.\d+))?", readme)) == {(oldest, newest)}
