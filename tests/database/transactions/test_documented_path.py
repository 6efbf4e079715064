"""The path of a sharded transaction in docs/internals/architecture.md is the one that the code takes."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import FrameType

import pytest

import raftdoc
from tests.database.transactions.test_turns import Shop, shop

__all__ = ["shop"]

DOCUMENT = Path(__file__).parents[3] / "docs" / "internals" / "architecture.md"
PACKAGE = Path(raftdoc.__file__).parent
FILES_MAX = 12


def read_documented_steps() -> list[tuple[str, str]]:
    """Return the file and the first function or class of each row of the table."""
    section = DOCUMENT.read_text().partition("## A transaction with shards")[2].partition("\n## ")[0]
    return [(str(PACKAGE / file), name) for file, name in re.findall(r"^\| `(.+?)`: `(\w+)`", section, re.MULTILINE)]


@pytest.mark.parametrize("shop", [3], indirect=True)
async def test_sharded_update_in_a_transaction_reaches_the_documented_functions_in_order(shop: Shop) -> None:
    def record_call(frame: FrameType, event: str, _: object) -> None:
        for name in frame.f_code.co_qualname.split(".") if event == "call" else ():
            reached.setdefault((frame.f_code.co_filename, name))

    steps, driver, reached = read_documented_steps(), shop.connect(), dict[tuple[str, str], None]()
    sys.setprofile(record_call)
    try:
        await driver.run(update="stock", updates=[{"q": {"n": 0}, "u": {"$inc": {"n": 1}}, "multi": True}])
        await driver.commit()
    finally:
        sys.setprofile(None)
    assert 0 < len(steps) == len(dict(steps)) <= FILES_MAX
    assert [each for each in reached if each in steps] == steps
