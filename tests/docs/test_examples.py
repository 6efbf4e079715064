"""The examples of the README, the guide and the pages for operators work as they are written.

Every `python` or `sh` block is run, unless `<!-- not run: why -->` precedes it. The Python blocks of a page form one
program, which runs first. A `text` block after an example is its expected output. `console` blocks need machines or
passwords that a test does not have, so only the arguments of their commands are checked.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import pytest

from raftdoc import Client
from raftdoc.cli.main import build_parser
from raftdoc.server.config import SettingsLayer, parse_settings
from raftdoc.testing import LocalCluster
from tests.support.long import extended_case, long_case

from .manual import REPOSITORY, read_page

pytestmark = pytest.mark.one_node

BLOCK = re.compile(
    r"^(?P<skip><!-- not run: .* -->\n)? *```(?P<language>\w+)\n(?P<code>(?s:.*?))^ *```\n"
    r"(?:\n```text\n(?P<output>(?s:.*?))^```\n)?",
    re.MULTILINE,
)
DEV_URL = re.compile(r"http://127\.0\.0\.1:810[123]")
SHELL_PRELUDE = f"""
set -euo pipefail
raftdoc() {{ {shlex.quote(sys.executable)} -m raftdoc "$@"; }}
curl() {{ command curl --silent --show-error --fail-with-body --noproxy '*' "$@"; }}
"""
SLOW_PAGES = (
    "docs/guide/files.md",
    "docs/guide/import-export.md",
    "docs/guide/shell.md",
    "docs/operate/backup.md",
    "docs/operate/copy.md",
)
"""These pages are slow because their examples start a process for each command."""
LONG_PAGES = ("docs/guide/one-customer.md",)
PAGES = sorted(
    path.relative_to(REPOSITORY).as_posix()
    for folder in ("guide", "operate")
    for path in (REPOSITORY / "docs" / folder).glob("*.md")
    # This page's example needs the MongoDB port, so `tests/gateway/test_manual.py` runs it.
    if path.name != "from-mongodb.md"
)


class DocExample(NamedTuple):
    code: str
    output: str


def find_examples(page: str, language: str) -> list[DocExample]:
    found = [
        DocExample(block["code"], block["output"] or "")
        for block in BLOCK.finditer(read_page(page))
        if block["language"] == language and not block["skip"]
    ]
    # Skip the README's two setup commands, which install the project and run these tests. test_readme.py checks them.
    return [example for example in found if not example.code.startswith("python3 -m venv")]


@pytest.fixture
def client(raftdoc_cluster: LocalCluster) -> Iterator[Client]:
    with Client(raftdoc_cluster.urls) as client:
        before = set(client.list_database_names())
        yield client
        for name in set(client.list_database_names()) - before:
            client.drop_database(name)


def run_example(command: list[str], example: DocExample, url: str, folder: Path) -> None:
    environment = os.environ | {"RAFTDOC_URL": url, "XDG_CONFIG_HOME": str(folder)}
    code = DEV_URL.sub(url, example.code)
    ended = subprocess.run(
        [*command, code], cwd=folder, env=environment, capture_output=True, text=True, check=False, timeout=240
    )
    assert ended.returncode == 0, code + ended.stdout + ended.stderr
    if example.output:
        assert ended.stdout == example.output


@pytest.mark.usual_cases(1)
@pytest.mark.processes
@pytest.mark.parametrize(
    "page",
    [
        long_case(page) if page in LONG_PAGES else extended_case(page) if page in SLOW_PAGES else page
        for page in ("README.md", *PAGES)
        if find_examples(page, "python") or find_examples(page, "sh")
    ],
)
def test_examples_run_and_print_what_the_page_shows(
    page: str, raftdoc_cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    url = raftdoc_cluster.urls[0]
    if page.startswith("docs/operate/"):
        client.create_database("shop").collection("orders").put("42", {"qty": 3})
    if blocks := find_examples(page, "python"):
        program = DocExample("\n".join(block.code for block in blocks), "".join(block.output for block in blocks))
        run_example([sys.executable, "-c"], program, url, tmp_path)
    for block in find_examples(page, "sh"):
        run_example(["bash", "-c"], block._replace(code=SHELL_PRELUDE + block.code), url, tmp_path)


def test_commands_that_are_not_run_have_valid_arguments() -> None:
    parser = build_parser()
    commands = [
        command
        for page in PAGES
        for block in find_examples(page, "console")
        for command in re.findall(r"^ *\$ raftdoc (.*)$", block.code.replace("\\\n", ""), re.MULTILINE)
    ]
    assert len(commands) > 30
    for command in commands:
        parser.parse_args(list(takewhile(lambda word: word not in ("|", ">"), shlex.split(command, comments=True))))


@pytest.mark.parametrize("page", ["docs/operate/cluster.md", "docs/operate/security.md"])
def test_configuration_file_is_complete_and_valid(page: str) -> None:
    (block,) = find_examples(page, "toml")
    settings = parse_settings([SettingsLayer(page, tomllib.loads(block.code))])
    assert set(settings.peers) == {"n1", "n2", "n3"}
