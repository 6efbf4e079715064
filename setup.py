"""Makes the page on PyPI of README.md. All else about the build is in pyproject.toml.

PyPI does not know the files that the README links to. So the links lead to the repository, at the tag of this version;
`Repository` in `[project.urls]` is its address. Where there is none, their text stays. The picture and the diagram
are left out, because PyPI could show neither.
"""

import re
import tomllib
from pathlib import Path

from setuptools import setup

LINK = re.compile(r"\[([^]]+)\]\((?!https?://|#)([^)]+)\)")
FIGURE = re.compile(r"^!\[.*\n\n|^.*:\n\n```mermaid\n[^`]*```\n\n", re.MULTILINE)

project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
repository = project.get("urls", {}).get("Repository")
target = rf"[\1]({repository.rstrip('/')}/blob/v{project['version']}/\2)" if repository else r"\1"
page = LINK.sub(target, FIGURE.sub("", Path("README.md").read_text(encoding="utf-8")))

setup(long_description=page, long_description_content_type="text/markdown")
