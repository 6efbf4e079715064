"""The Query and Live pages: queries, pipelines, their plans, and the stream of changes."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from .conftest import BrowserTab, expect

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.one_node]


@pytest.fixture
def orders(raftdoc_database: Any) -> Any:
    orders = raftdoc_database.collection("orders")
    cities = ["Porto", "Lyon", "Graz", "Oslo"]
    orders.insert_many([{"_id": n, "city": cities[n % 4], "total": n * 7 % 1000} for n in range(2000)])
    return orders


def test_a_filter_shows_documents_and_how_they_were_found(look: BrowserTab, raftdoc_database: Any, orders: Any) -> None:
    page = look.open_page(f"query/{raftdoc_database.name}/orders")
    expect(page.get_by_role("heading", name="The first 20 documents")).to_be_visible()
    page.get_by_role("combobox", name="Filter").fill("city = Oslo and total < 5")
    page.get_by_label("Sort by").fill("-total, nullable")
    page.get_by_label("Fields").fill("total")
    page.get_by_role("button", name="Run").click()
    expect(page.get_by_role("heading", name="2 documents")).to_be_visible()
    results = page.get_by_role("region", name="Documents")
    expect(results.locator("pre").first).to_have_text('{"_id": 143, "total": 1}')
    how = page.get_by_role("region", name="How it was run")
    expect(how.get_by_text("2,000 documents read for 2 results")).to_be_visible()
    expect(how.get_by_text("Reads the whole collection").first).to_be_visible()
    # A query can be run again from its link and from the history.
    asked = page.url
    look.open_page(f"query/{raftdoc_database.name}/orders")
    page.get_by_role("button", name="History").click()
    page.get_by_role("link", name="city = Oslo and total < 5").click()
    expect(page.get_by_role("heading", name="2 documents")).to_be_visible()
    expect(page.get_by_label("Sort by")).to_have_value("-total, nullable")
    assert page.url == asked
    # The slow log links to a sort in the form in which a program sent it.
    for sort in ('{"total":-1.0}', '"-total"'):
        look.open_page(f"query/{raftdoc_database.name}/orders?sort={sort}")
        assert page.get_by_label("Sort by").input_value() == "-total"


def test_a_pipeline_shows_the_documents_after_each_stage(look: BrowserTab, raftdoc_database: Any, orders: Any) -> None:
    page = look.open_page(f"query/{raftdoc_database.name}/orders")
    page.get_by_role("link", name="Pipeline").click()
    stages = page.locator(".stage")
    expect(stages.nth(0).get_by_text("2,000 documents")).to_be_visible()
    stages.nth(0).get_by_role("textbox").fill('{"city": {"$in": ["Oslo", "Graz"]}}')
    page.get_by_label("Add a stage").select_option("$group")
    stages.nth(1).get_by_role("textbox").fill('{"_id": "$city", "n": {"$sum": 1}}')
    page.get_by_label("Add a stage").select_option("$count")
    page.get_by_role("button", name="Run").click()
    expect(stages.nth(0).get_by_text("1,000 documents")).to_be_visible()
    expect(stages.nth(1).get_by_text("2 documents")).to_be_visible()
    expect(stages.nth(2).locator("pre").last).to_have_text('{"count": 2}')
    # A stage can be disabled, and an error is shown at the stage that causes it.
    stages.nth(1).get_by_role("checkbox").uncheck()
    page.get_by_role("button", name="Run").click()
    expect(stages.nth(2).locator("pre").last).to_have_text('{"count": 1000}')
    stages.nth(2).get_by_role("textbox").fill("5")
    page.get_by_role("button", name="Run").click()
    expect(stages.nth(2).locator(".problem")).to_be_visible()


def test_pipeline_result_is_whole_and_does_not_wait_for_its_stages(
    look: BrowserTab, raftdoc_database: Any, orders: Any
) -> None:
    timeout = {"code": "deadline_exceeded", "detail": "Too slow."}
    look.page.route("**/explain", lambda route: route.fulfill(status=504, json=timeout))
    group = {"$group": {"_id": {"$mod": ["$_id", 7]}, "n": {"$sum": 1}, "note": {"$first": "=<b>"}}}
    page = look.open_page(f"query/{raftdoc_database.name}/orders?pipeline={json.dumps([group, {'$sort': {'_id': 1}}])}")
    result = page.get_by_role("region", name="Result")
    expect(result.get_by_role("cell", name="=<b>")).to_have_count(7)
    expect(page.get_by_text("Not counted")).to_have_count(2)
    with page.expect_download() as download:
        result.get_by_role("button", name="Export as CSV").click()
    assert download.value.path().read_text().splitlines()[1:] == [f"{n},{285 + (n < 5)},'=<b>" for n in range(7)]


def test_pipeline_survives_a_reload_as_it_was_typed(look: BrowserTab, raftdoc_database: Any, orders: Any) -> None:
    page = look.open_page(f'query/{raftdoc_database.name}/orders?pipeline=[{{"$match":{{}}}},{{"$count":"n"}}]')
    page.get_by_role("button", name="Draw a chart").click()
    page.get_by_label("$match, as JSON").fill("{total: ")
    page.get_by_role("checkbox", name="$match").uncheck()
    page.get_by_label("Try it on").select_option("1000")
    expect(page).to_have_url(re.compile("sample=1000"))
    page.reload()
    expect(page.get_by_role("region", name="Chart")).to_contain_text("This is a sample")
    expect(page.get_by_role("cell", name="1000")).to_be_visible()
    expect(page.get_by_label("$match, as JSON")).to_have_value("{total: ")
    expect(page.get_by_role("checkbox", name="$match")).not_to_be_checked()
    with page.expect_download() as download:
        page.get_by_role("button", name="Export", exact=True).click()
    assert download.value.suggested_filename.endswith("-result-of-sample.ndjson")
    expect(page.get_by_role("dialog")).to_contain_text("has read only the first 1,000 documents")
    page.keyboard.press("Escape")
    # Opening a link runs its pipeline, so it must not write.
    look.open_page(f'query/{raftdoc_database.name}/orders?pipeline=[{{"$out":"copy"}}]')
    expect(page.get_by_text("The page does not run $out")).to_be_visible()
    assert raftdoc_database.list_collection_names() == ["orders"]


def test_suggested_index_is_created_from_the_query_page(look: BrowserTab, raftdoc_database: Any, orders: Any) -> None:
    page = look.open_page(f"query/{raftdoc_database.name}/orders?filter=total%20%3D%207")
    how = page.get_by_role("region", name="How it was run")
    expect(how.get_by_text("Reads the whole collection").first).to_be_visible()
    how.get_by_role("button", name="Create this index").click()
    how.get_by_role("link", name="See it being built").click()
    expect(page.get_by_role("row", name="total_1").get_by_text("ready")).to_be_visible()
    look.open_page(f"query/{raftdoc_database.name}/orders?filter=total%20%3D%207")
    expect(how.get_by_text("Reads the index total_1").first).to_be_visible()
    expect(how.get_by_text("2 documents read for 2 results")).to_be_visible()


def test_query_is_copied_to_the_clipboard_for_mongosh(look: BrowserTab, raftdoc_database: Any, orders: Any) -> None:
    page = look.open_page(f"query/{raftdoc_database.name}/orders?filter=city%20%3D%20Oslo")
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.get_by_role("button", name="Copy as").click()
    page.get_by_role("menuitem", name="mongosh").click()
    expect(page.get_by_text("Copied for mongosh")).to_be_visible()
    copied = page.evaluate("navigator.clipboard.readText()")
    assert copied.endswith('.getCollection("orders").find({"city": "Oslo"}).limit(20)')


def test_changes_are_shown_as_they_come(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"live/{raftdoc_database.name}/goods")
    # Following a database slows down its writes, so opening the page does not start the feed.
    page.get_by_role("button", name="Follow the changes").click()
    expect(page.get_by_text("Waiting for changes")).to_be_visible()
    changes = page.locator(".change")
    # Changes may be missed until the node has started the feed, so write until one appears.
    while changes.count() == 0:
        goods.update_one({"_id": "pen"}, {"$inc": {"stock": 1}})
        page.wait_for_timeout(50)
    # The page has never seen this document.
    goods.update_one({"_id": "ink"}, {"$set": {"barcode": 5}})
    expect(changes.first).to_contain_text("changedinkbarcode: 9007199254740993 → 5")
    goods.put("map", {"name": "Map"})
    expect(changes.first).to_contain_text("createdmapname: Map")
    goods.update_one({"_id": "map"}, {"$set": {"name": "Atlas"}})
    expect(changes.first).to_contain_text("changedmapname: Map → Atlas")
    page.get_by_role("button", name="Pause").click()
    goods.delete("map")
    expect(page.get_by_text("1 new since the pause")).to_be_visible()
    page.get_by_role("button", name="Continue").click()
    expect(changes.first).to_contain_text("deletedmap")
    # A change is counted even if the list is too full to show it.
    page.get_by_role("button", name="Pause").click()
    goods.put("pen", {"stock": 1})
    goods.insert_many([{"_id": n} for n in range(300)])
    expect(page.get_by_text("301 new since the pause")).to_be_visible()
    page.get_by_role("button", name="Continue").click()
    goods.put("pen", {"stock": 2})
    expect(changes.first).to_contain_text("changedpenstock: 1 → 2")
    goods.drop()
    goods.put("pen", {"stock": 2})
    expect(changes.first).to_contain_text("createdpenstock: 2")
    # Changes buffered during a pause are discarded when the filter changes.
    page.get_by_role("button", name="Pause").click()
    goods.delete("pen")
    expect(page.get_by_text("1 new since the pause")).to_be_visible()
    page.get_by_role("combobox", name="Only changes").fill("stock > 1000")
    page.get_by_role("button", name="Filter").click()
    expect(changes).to_have_count(0)
    expect(page.get_by_text("Waiting for changes")).to_be_visible()
    page.get_by_role("button", name="Continue").click()
    assert changes.count() == 0
    # The log is on now, so the page does not ask again.
    page.reload()
    expect(page.get_by_role("combobox", name="Only changes")).to_have_value("stock > 1000")


def test_an_unreadable_query_shows_no_earlier_results(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"query/{raftdoc_database.name}/goods?filter=cap")
    how = page.get_by_role("heading", name="How it was run")
    expect(how).to_be_visible()
    field = page.get_by_role("combobox", name="Filter")
    field.fill("stock is not null")
    field.press("Enter")
    expect(page.get_by_text("After stock must come")).to_be_visible()
    assert not page.get_by_text("No document matches").is_visible()
    assert not how.is_visible()


def test_a_changed_pipeline_shows_no_earlier_results(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f'query/{raftdoc_database.name}/goods?pipeline=[{{"$match":{{}}}},{{"$count":"n"}}]')
    how = page.get_by_role("heading", name="How it was run")
    expect(how).to_be_visible()
    page.get_by_label("$match, as JSON").fill("{stock: ")
    page.get_by_role("button", name="Run").click()
    assert page.locator(".stage-after").all_inner_texts() == ["", ""]
    assert not how.is_visible()
    page.get_by_role("checkbox", name="$match").uncheck()
    for change in (
        lambda: page.get_by_label("Try it on").select_option("1000"),
        page.get_by_role("checkbox", name="$match").check,
    ):
        page.get_by_role("button", name="Run").click()
        expect(how).to_be_visible()
        change()
        assert page.locator(".stage-after").all_inner_texts() == ["", ""]
