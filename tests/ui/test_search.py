"""The page creates search indexes, shows their progress, and searches with them."""

from __future__ import annotations

import re
from typing import Any

import pytest

from .conftest import BrowserTab, expect

pytestmark = [pytest.mark.processes, pytest.mark.extended, pytest.mark.one_node]


def test_each_kind_of_search_index_is_made_and_searched(look: BrowserTab, raftdoc_database: Any) -> None:
    places = raftdoc_database["places"]
    places.insert_many([{"_id": "a", "t": "cafe beside shops", "at": [0, 1]}, {"_id": "b", "t": "Cafés", "at": [1, 0]}])
    address = f"data/{raftdoc_database.name}/places?tab="
    look.speed_up_polling()
    expect(look.open_page(f"{address}search").get_by_text("A search needs an index")).to_be_visible()
    page = look.open_page(f"{address}indexes")
    for kind, field in (("text", "t"), ("search", "t"), ("vector", "at"), ("2dsphere", "at"), ("2d", "at")):
        page.get_by_role("button", name="New index").click()
        page.get_by_label("Kind").select_option(kind)
        expect(page.get_by_label("No two documents")).to_be_hidden()
        page.get_by_label("Fields").fill(field)
        if kind == "vector":
            page.get_by_label("Numbers in a vector").fill("2")
        page.get_by_role("button", name="Create", exact=True).click()
        expect(page.locator(f'tr[data-key="{field}_{kind}"]')).to_contain_text(re.compile(r"ready–[1-9][\d.]* (Ki)?B"))

    page = look.open_page(f"{address}search")
    for index, text, ids in (
        ("t_text", "cafe", "ba"),
        ("t_search", "shopz", "a"),
        ("at_vector", "[1, 0.1]", "ba"),
        ("at_2d", "0 2", "ab"),
        ("at_2dsphere", "1, 0", "ba"),
    ):
        page.get_by_label("Index", exact=True).select_option(index)
        page.get_by_label("Search for").fill(text)
        page.get_by_role("button", name="Search", exact=True).click()
        expect(page.locator("main tbody a")).to_have_text([*ids])
    page.reload()
    expect(page.locator("main tbody a")).to_have_text(["b", "a"])
    page.get_by_label("Search for").fill("north")
    page.get_by_label("Search for").press("Enter")
    expect(page.get_by_text("north is not a number")).to_be_visible()
