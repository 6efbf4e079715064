"""The manual names all options of the client."""

from __future__ import annotations

import dataclasses
import re

import pytest

from raftdoc import CallOptions, ClientOptions

from .manual import read_page


@pytest.mark.parametrize("options", [ClientOptions, CallOptions])
def test_the_reference_lists_exactly_the_client_options(options: type) -> None:
    table = read_page("docs/reference/python-client.md").split(f"| `{options.__name__}` |")[1].partition("\n\n")[0]
    named = {name for row in table.splitlines()[2:] for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    # `Client` fills in the credentials from its own arguments.
    assert named == {field.name for field in dataclasses.fields(options)} - {"credentials"}
