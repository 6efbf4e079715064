"""Databases, collections and documents on the page: every action, against real nodes."""

from __future__ import annotations

import re
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from raftdoc.client.errors import MigrationFailed
from raftdoc.client.migrations.runner import migrate
from tests.document.later_values import LATER

from .conftest import PATIENCE_MS, BrowserTab, expect

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = [pytest.mark.processes, pytest.mark.one_node]
IMPORT = re.compile(r"/import\?(?!.*dry_run)")
"""Matches the request that writes an import."""
OF_A_NODE = {"Raftdoc-Node": "n1"}
SUGGESTED = """{
  "type": "object",
  "required": ["name", "stock", "barcode"],
  "properties": {
    "name": {"type": "string"},
    "stock": {"type": "number"},
    "barcode": {"type": "number"}
  }
}"""


def document_editor(page: Page) -> Any:
    return page.get_by_label("Document as JSON")


def delete_document(page: Page) -> None:
    page.get_by_role("button", name="Delete", exact=True).click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()


def stub_import_preview(page: Page) -> None:
    """Respond to the dry run of an import with a fixed summary. The node would start a process to parse the file."""
    summary = {"documents": 1, "notes": [], "columns": [], "first": {}}
    page.route(re.compile(r"/import\?.*dry_run"), lambda route: route.fulfill(headers=OF_A_NODE, json=summary))


def hold_first_request(page: Page, pattern: str | re.Pattern[str]) -> list[Any]:
    """Hold the first matching request and append it to the returned list. Later requests pass through."""
    held: list[Any] = []
    page.route(pattern, lambda route: route.continue_() if held else held.append(route))
    return held


@pytest.mark.extended
def test_a_database_is_created_renamed_filled_and_deleted(look: BrowserTab, raftdoc_database: Any) -> None:
    page = look.open_page("data")
    name = f"{raftdoc_database.name}-two"
    page.get_by_role("button", name="New database").click()
    page.get_by_label("Name").fill(name)
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("heading", name=name)).to_be_visible()
    page.get_by_role("button", name="New collection").click()
    page.get_by_label("Name").fill("orders")
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("heading", name="No documents yet")).to_be_visible()
    page.get_by_role("button", name="New document").first.click()
    document_editor(page).fill('{"_id": "a", "n": 9007199254740993}')
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("cell", name="9007199254740993")).to_be_visible()
    look.open_page(f"data/{name}")
    page.get_by_role("button", name="Rename").click()
    page.get_by_label("New name").fill(f"{name}-b")
    page.get_by_role("dialog").get_by_role("button", name="Rename").click()
    expect(page.get_by_role("heading", name=f"{name}-b")).to_be_visible()
    page.get_by_role("button", name="Delete").click()
    page.get_by_label("to confirm").fill(f"{name}-b")
    page.get_by_role("button", name="Delete the database").click()
    expect(page.get_by_role("heading", name="Data")).to_be_visible()
    expect(page.get_by_role("link", name=f"{name}-b")).to_have_count(0)


@pytest.mark.extended
def test_edit_preserves_the_types_of_unchanged_fields(look: BrowserTab, raftdoc_database: Any) -> None:
    kinds = raftdoc_database["kinds"].with_options(exact=True)
    kinds.insert_one({"_id": {"$numberLong": "77"}, "stock": 180, **LATER})
    page = look.open_page(f"data/{raftdoc_database.name}/kinds")
    page.get_by_role("button", name="77").click()
    text = document_editor(page)
    expect(text).to_have_value(re.compile("180"))
    text.fill(text.input_value().replace("180", "181"))
    text.press("Control+s")
    expect(page.get_by_text("Saved", exact=True)).to_be_visible()
    assert kinds.get(77) == {"_id": {"$numberLong": "77"}, "stock": 181, **LATER}


@pytest.mark.extended
def test_edit_preserves_every_digit_of_unchanged_numbers(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.get_by_role("button", name="ink").click()
    text = document_editor(page)
    expect(text).to_have_value(
        '{\n  "_id": "ink",\n  "name": "Ink",\n  "stock": 180,\n  "barcode": 9007199254740993\n}'
    )
    text.fill(text.input_value().replace("180", "181.0"))
    text.press("Control+s")
    expect(page.get_by_text("Saved", exact=True)).to_be_visible()
    assert goods.get("ink") == {"_id": "ink", "name": "Ink", "stock": 181.0, "barcode": 2**53 + 1}
    expect(page.get_by_role("cell", name="181.0")).to_be_visible()


def test_concurrent_edits_never_overwrite_each_other(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.get_by_role("button", name="ink").click()
    text = document_editor(page)
    expect(text).to_have_value(
        '{\n  "_id": "ink",\n  "name": "Ink",\n  "stock": 180,\n  "barcode": 9007199254740993\n}'
    )
    text.fill('{"_id": "ink", "name": "Blue ink", "stock": 180, "barcode": 9007199254740993}')
    goods.update_one({"_id": "ink"}, {"$set": {"stock": 5}})
    page.get_by_role("button", name="Save").click()
    dialog = page.get_by_role("dialog", name="Somebody else has changed this document")
    expect(dialog.get_by_role("row", name="stock 180 5 as before")).to_be_visible()
    dialog.get_by_role("button", name="Save both changes").click()
    expect(page.get_by_text("Saved", exact=True)).to_be_visible()
    assert goods.get("ink") == {"_id": "ink", "name": "Blue ink", "stock": 5, "barcode": 2**53 + 1}
    # Both sides change the same field, so nothing is written until the user decides.
    text.fill('{"_id": "ink", "name": "Blue ink", "stock": 6}')
    goods.update_one({"_id": "ink"}, {"$set": {"stock": 7}})
    page.get_by_role("button", name="Save").click()
    expect(dialog.get_by_text("You both changed the same members")).to_be_visible()
    dialog.get_by_role("button", name="Take theirs").click()
    expect(text).to_have_value(
        '{\n  "_id": "ink",\n  "name": "Blue ink",\n  "stock": 7,\n  "barcode": 9007199254740993\n}'
    )
    assert goods.get("ink")["stock"] == 7


@pytest.mark.extended
def test_deletion_needs_a_confirmation_and_can_be_undone(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.get_by_role("button", name="pen").click()
    page.get_by_role("button", name="Delete", exact=True).click()
    expect(page.get_by_role("dialog", name="Delete pen?")).to_contain_text("only until you reload")
    page.get_by_role("button", name="Cancel").click()
    assert goods.exists("pen")
    delete_document(page)
    expect(page.get_by_role("button", name="pen")).to_have_count(0)
    assert [each["_id"] for each in goods.find()] == ["ink"]
    page.get_by_role("button", name="Undo").click()
    expect(page.get_by_role("button", name="pen")).to_be_visible()
    assert goods.get("pen") == {"_id": "pen", "name": "Pen", "stock": 7, "barcode": 12}


@pytest.mark.extended
def test_every_deleted_document_can_be_restored_from_the_menu(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    remember = """async (database) => {
        const { rememberDeleted } = await import("/ui/pages/data/undo.js");
        for (let n = 0; n < 60; n++) rememberDeleted({ database, name: "goods" }, `old${n}`, "{}");
    }"""
    page.evaluate(remember, raftdoc_database.name)
    page.get_by_role("button", name="More").click()
    assert page.get_by_role("menuitem", name="Bring back").count() == 60
    page.get_by_role("menuitem", name="Bring back old0").click()
    expect(page.get_by_role("button", name="old0")).to_be_visible()


@pytest.mark.extended
def test_undo_restores_the_saved_version_even_if_reloading_it_failed(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods?id=%22pen%22")
    expect(document_editor(page)).to_have_value(re.compile("Pen"))
    page.route("**/docs/pen", lambda route: route.abort() if route.request.method == "GET" else route.continue_())
    document_editor(page).fill('{"name": "Quill"}')
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_text("Saving…")).to_have_count(0)
    told = page.locator(".panel-status").inner_text()
    delete_document(page)
    expect(page.get_by_role("button", name="pen")).to_have_count(0)
    page.get_by_role("button", name="Undo").click()
    expect(page.get_by_role("button", name="pen")).to_be_visible()
    assert goods.get("pen") == {"_id": "pen", "name": "Quill"}
    assert told == "Saved"


@pytest.mark.extended
def test_stored_html_is_rendered_as_text(look: BrowserTab, raftdoc_database: Any) -> None:
    evil = '<img src="x" onerror="document.title=\'taken\'">'
    things = raftdoc_database.collection("things")
    things.put(evil, {evil: evil, "list": [evil], "inner": {"<b>": evil}})
    page = look.open_page(f"data/{raftdoc_database.name}/things")
    page.locator("tbody").get_by_role("button", name=evil).click()
    expect(page.get_by_role("heading", name=evil)).to_be_visible()
    for address in ("data/{}/things?view=json", "query/{}/things", "live/{}/things", "data/{}/things?tab=rules"):
        look.open_page(address.format(raftdoc_database.name))
        page.wait_for_load_state("networkidle") if "live" not in address else None
        expect(page.get_by_role("heading", level=1)).to_be_visible()
    assert page.locator("img").count() == 0
    assert "taken" not in page.title()


@pytest.mark.extended
def test_completion_offers_the_fields_and_values_that_are_there(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    expect(page.get_by_role("button", name="ink")).to_be_visible()
    field = page.get_by_role("combobox", name="Filter")
    field.press_sequentially("na")
    expect(page.get_by_role("option", name="name text")).to_be_visible()
    for key in ("ArrowDown", "Enter", "=", "ArrowDown", "Enter", "Enter"):
        field.press(key)
    expect(field).to_have_value("name = Ink ")
    expect(page.get_by_text("1 found")).to_be_visible()
    expect(page.get_by_role("button", name="pen")).to_have_count(0)
    expect(page).to_have_url(re.compile(re.escape("filter=name+%3D+Ink")))


@pytest.mark.extended
def test_rejected_filter_shows_no_count(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    expect(page.get_by_text("2 found")).to_be_visible()
    field = page.get_by_role("combobox", name="Filter")
    field.fill('{"stock": {"$in": 1}}')
    field.press("Enter")
    expect(page.get_by_text("need an array")).to_be_visible()
    assert page.locator(".found").text_content() == ""


@pytest.mark.extended
def test_unparsable_filter_is_not_shown_as_matching_nothing(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods?filter=cap")
    expect(page.get_by_text("0 found")).to_be_visible()
    field = page.get_by_role("combobox", name="Filter")
    field.fill("stock is not null")
    field.press("Enter")
    expect(page.get_by_text("After stock must come")).to_be_visible()
    assert not page.get_by_text("0 found").is_visible()
    assert not page.get_by_text("No document fits").is_visible()


@pytest.mark.extended
def test_files_are_imported_and_exported(look: BrowserTab, raftdoc_database: Any, goods: Any, tmp_path: Path) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    expect(page.get_by_role("button", name="ink")).to_be_visible()
    lines = '{"_id":"ink","stock":1}\n{"_id":"cap","n":9007199254740993}\n'
    drop = """text => { const data = new DataTransfer(); data.items.add(new File([text], "goods.ndjson"));
        document.querySelector("main").dispatchEvent(new DragEvent("drop", {dataTransfer: data, bubbles: true})); }"""
    page.evaluate(drop, lines)
    dialog = page.get_by_role("dialog", name="Import goods.ndjson")
    expect(dialog.get_by_text("2 documents for goods")).to_be_visible()
    dialog.get_by_role("button", name="Import").click()
    expect(dialog.get_by_text("1 document created, 1 not written")).to_be_visible()
    expect(dialog.get_by_text(re.compile("Line 1: .*ink"))).to_be_visible()
    dialog.get_by_role("button", name="Done").click()
    expect(page.get_by_role("button", name="cap")).to_be_visible()
    expect(page.get_by_text("3 documents, ")).to_be_visible()
    assert goods.get("ink")["stock"] == 180
    table = tmp_path / "more.csv"
    table.write_text("_id,stock\nink,2\nmap,3\n")
    with page.expect_file_chooser() as chooser:
        page.get_by_role("button", name="Import", exact=True).click()
    chooser.value.set_files(table)
    page.get_by_label("Replace documents that have the same _id").check()
    page.get_by_role("dialog").get_by_role("button", name="Import").click()
    expect(page.get_by_text("1 document created, 1 replaced")).to_be_visible()
    page.get_by_role("button", name="Done").click()
    assert goods.get("ink") == {"_id": "ink", "stock": 2}
    with page.expect_download() as download:
        page.get_by_role("button", name="Export").click()
    assert download.value.path().read_text().splitlines() == [
        '{"_id":"cap","n":9007199254740993}',
        '{"_id":"ink","stock":2}',
        '{"_id":"map","stock":3}',
        '{"_id":"pen","name":"Pen","stock":7,"barcode":12}',
    ]


@pytest.mark.extended
def test_text_typed_during_a_save_is_kept(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods?id=%22pen%22")
    text = document_editor(page)
    expect(text).to_have_value(re.compile("Pen"))
    text.fill('{"_id": "pen", "n": 1}')
    held: list[Any] = []
    page.route("**/docs/pen", lambda route: held.append(route) if route.request.method == "PUT" else route.continue_())
    page.get_by_role("button", name="Save").click()
    while not held:
        page.wait_for_timeout(10)
    text.fill('{"_id": "pen", "n": 12}')
    assert page.get_by_role("button", name="Delete", exact=True).is_disabled()
    held.pop().continue_()
    expect(page.get_by_text("Saved", exact=True)).to_be_visible()
    expect(text).to_have_value('{"_id": "pen", "n": 12}')
    page.unroute("**/docs/pen")
    # Wait for the response itself: the button is disabled from the click on, so it does not show when it arrives.
    with page.expect_response(lambda response: response.request.method == "PUT"):
        page.get_by_role("button", name="Save").click()
    assert goods.get("pen") == {"_id": "pen", "n": 12}


@pytest.mark.extended
def test_text_typed_during_a_save_is_kept_after_a_conflict(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods?id=%22pen%22")
    text = document_editor(page)
    expect(text).to_have_value(re.compile("Pen"))
    goods.update_one({"_id": "pen"}, {"$set": {"stock": 5}})
    text.fill(text.input_value().replace("Pen", "Red"))
    held = hold_first_request(page, "**/docs/pen")
    page.get_by_role("button", name="Save").click()
    while not held:
        page.wait_for_timeout(10)
    text.fill(text.input_value().replace("Red", "Red pen"))
    held[0].continue_()
    expect(page.get_by_text("Save again to compare")).to_be_visible()
    page.get_by_role("button", name="Save").click()
    page.get_by_role("button", name="Save both changes").click()
    expect(page.get_by_text("Saved", exact=True)).to_be_visible()
    assert goods.get("pen") == {"_id": "pen", "name": "Red pen", "stock": 5, "barcode": 12}


@pytest.mark.extended
def test_document_is_editable_only_after_it_has_loaded(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    held: list[Any] = []
    page.route("**/docs/pen", held.append)
    page.get_by_role("button", name="pen").click()
    expect(document_editor(page)).not_to_be_editable()
    expect(page.get_by_role("button", name="Delete", exact=True)).to_be_disabled()
    # Open another document meanwhile, so that the response for the first arrives too late.
    page.get_by_role("button", name="ink").click()
    expect(document_editor(page)).to_have_value(re.compile("Ink"))
    with page.expect_response("**/docs/pen") as answer:
        held.pop().continue_()
    answer.value.finished()
    expect(document_editor(page)).to_be_editable()
    expect(document_editor(page)).to_have_value(re.compile("Ink"))


@pytest.mark.extended
def test_document_stays_open_until_its_write_gets_a_response(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods?id=%22pen%22")
    expect(document_editor(page)).to_have_value(re.compile("Pen"))
    held = hold_first_request(page, "**/docs/pen")
    delete_document(page)
    page.get_by_role("button", name="ink").click()
    while not held:
        page.wait_for_timeout(10)
    held[0].continue_()
    assert page.get_by_text("is deleted.").inner_text() == "pen is deleted."
    page.get_by_role("button", name="Undo").click()
    expect(page.get_by_role("button", name="pen")).to_be_visible()
    assert goods.get("pen") == {"_id": "pen", "name": "Pen", "stock": 7, "barcode": 12}


@pytest.mark.extended
def test_after_a_split_the_spread_of_the_database_and_of_each_collection_is_shown(
    look: BrowserTab, raftdoc_database: Any
) -> None:
    raftdoc_database["events"].insert_many([{"_id": number} for number in range(30)])
    tickets = raftdoc_database.create_collection("tickets", {"shard_key": "tenant"})
    tickets.insert_many([{"tenant": "acme"} for _ in range(50)])
    page = look.open_page(f"data/{raftdoc_database.name}")
    page.get_by_role("button", name="Split").click()
    page.get_by_label("Shards", exact=False).first.fill("3")
    page.get_by_role("dialog").get_by_role("button", name="Split").click()
    expect(page.get_by_text(f"{raftdoc_database.name} has 3 shards.")).to_be_visible()
    shards = page.get_by_role("table", name="Shards")
    expect(shards.locator("tbody tr")).to_have_count(3)
    expect(page.get_by_role("cell", name="tenant")).to_be_visible()

    page.get_by_role("link", name="tickets").click()
    expect(page.get_by_text("shard key tenant")).to_be_visible()
    page.get_by_role("link", name="Shards").click()
    expect(shards).to_contain_text("100%")
    assert sorted(shards.locator("td:nth-child(3)").all_inner_texts()) == ["0", "0", "50"]

    for limit, scope in (20, "the first"), (100, "all"):
        page = look.open_page(f"query/{raftdoc_database.name}/tickets?limit={limit}")
        expect(page.get_by_text(f"Reads {scope} documents of 3 shards")).to_be_visible()


@pytest.mark.extended
def test_an_edited_row_leaves_and_enters_the_filter(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f'data/{raftdoc_database.name}/goods?filter=stock > 0&id="pen"')
    for stock, count in (0, 1), (5, 2):
        page.get_by_label("Document as JSON").fill(f'{{"_id": "pen", "stock": {stock}}}')
        page.get_by_role("button", name="Save").click()
        expect(page.get_by_text(f"{count} found")).to_be_visible()
        expect(page.locator("tr[data-id]")).to_have_count(count)


@pytest.mark.extended
def test_finished_and_failed_migrations_are_listed(look: BrowserTab, raftdoc_database: Any, tmp_path: Path) -> None:
    (tmp_path / "1_seed.py").write_text("def up(db): db['goods'].put('ink', {})")
    (tmp_path / "2_broken.py").write_text("def up(db): raise ValueError('no price')")
    with pytest.raises(MigrationFailed):
        migrate(raftdoc_database, tmp_path)
    rows = look.open_page(f"data/{raftdoc_database.name}").get_by_role("region", name="Migrations").locator("tbody tr")
    expect(rows).to_have_text([re.compile("2_broken.*failed: .*no price"), re.compile("1_seed.*done after")])


@pytest.mark.extended
def test_address_keeps_the_meaning_of_its_filter(look: BrowserTab, raftdoc_database: Any) -> None:
    towns = raftdoc_database["towns"]
    towns.insert_many([{"_id": n, "zip": "75001"} if n >= 60 else {"_id": n} for n in range(130)])
    page = look.open_page(f"data/{raftdoc_database.name}/towns")
    expect(page.get_by_text("130 found")).to_be_visible()
    page.get_by_role("combobox", name="Filter").fill("zip >= 75001")
    page.keyboard.press("Enter")
    expect(page.get_by_text("70 found")).to_be_visible()
    # From now on, the first documents suggest a number.
    towns.insert_many([{"_id": -n, "zip": 80000} for n in range(1, 201)])
    page.reload()
    expect(page.locator(".found")).to_contain_text("found")
    assert page.locator(".found").inner_text() == "70 found"
    expect(page.get_by_role("combobox", name="Filter")).to_have_value("zip >= 75001")


@pytest.mark.extended
def test_filter_rows_address_and_export_agree(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    goods.put("cap", {"name": "Cap", "stock": 50})
    page = look.open_page(f"data/{raftdoc_database.name}/goods?filter=name = Pen")
    field, ids = page.get_by_role("combobox", name="Filter"), page.locator(".row-button")
    expect(ids).to_have_text(["pen"])
    field.fill("stock > 10")
    ids.click()
    expect(page.get_by_text("Not applied yet")).to_be_visible()
    expect(page).to_have_url(re.compile(r"filter=name.*&id="))
    page.get_by_role("button", name="stock").click()
    expect(ids).to_have_text(["cap", "ink"])
    assert "filter=stock" in page.url
    field.fill("stock > 5")
    with page.expect_download() as download:
        page.get_by_role("button", name="Export").click()
    assert re.findall(r'"_id":"(\w+)"', download.value.path().read_text()) == ["pen", "cap", "ink"]
    expect(ids).to_have_text(["pen", "cap", "ink"])


@pytest.mark.extended
def test_table_stays_if_it_cannot_be_sorted(look: BrowserTab, raftdoc_database: Any) -> None:
    raftdoc_database["rows"].insert_many([{"_id": "a", "No.": 2}, {"_id": "b", "No.": 1}])
    page = look.open_page(f'data/{raftdoc_database.name}/rows?sort={{"No.":1}}')
    expect(page.get_by_text("The documents are not sorted by No.")).to_be_visible()
    page.get_by_role("button", name="No.").click()
    expect(page.get_by_text("because its name has a dot")).to_be_visible()
    expect(page.locator(".row-button")).to_have_text(["a", "b"])
    assert "sort" not in page.url


@pytest.mark.extended
def test_placement_form_shows_a_rejection_and_saves_a_change(look: BrowserTab, raftdoc_database: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}")
    page.get_by_role("button", name="Placement").click()
    page.get_by_label("Replicas").fill("7")
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("dialog")).to_contain_text("replicas is 7, but the cluster has only")
    page.get_by_label("Replicas").fill("1")
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_text("is saved")).to_be_visible()
    assert raftdoc_database.info()["placement"] == {"replicas": 1}


@pytest.mark.extended
def test_a_quota_is_set_and_removed(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}")
    page.get_by_role("button", name="Quota").click()
    page.get_by_label("Size in MiB").fill("2.5")
    page.get_by_role("dialog").get_by_role("button", name="Set").click()
    expect(page.get_by_text("Quota: 2.5 MiB. It has")).to_be_visible()
    assert raftdoc_database.info()["quota"] == {"bytes": 2_621_440}
    page.get_by_role("button", name="Quota").click()
    page.get_by_label("Size in MiB").fill("")
    page.get_by_role("dialog").get_by_role("button", name="Set").click()
    expect(page.get_by_text("Quota: ")).to_be_hidden()


@pytest.mark.extended
def test_a_collection_is_renamed(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.get_by_role("button", name="More").click()
    page.get_by_role("menuitem", name="Rename the collection").click()
    page.get_by_label("New name").fill("wares")
    page.get_by_role("dialog").get_by_role("button", name="Rename").click()
    expect(page.get_by_role("heading", name="wares")).to_be_visible()
    expect(page.get_by_role("button", name="pen")).to_be_visible()


@pytest.mark.extended
def test_stopped_import_warns_that_its_documents_may_be_there(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    stub_import_preview(page)
    expect(page.get_by_role("button", name="ink")).to_be_visible()
    drop = """() => { const lines = Array.from({length: 3000}, (_, n) => `{"_id":${n}}`).join("\\n");
        const data = new DataTransfer(); data.items.add(new File([lines], "many.ndjson"));
        document.querySelector("main").dispatchEvent(new DragEvent("drop", {dataTransfer: data, bubbles: true})); }"""
    # The request never gets a response.
    page.route(IMPORT, lambda route: None)
    page.evaluate(drop)
    dialog = page.get_by_role("dialog", name="Import many.ndjson")
    dialog.get_by_role("button", name="Import").click()
    expect(dialog.get_by_text("Importing…")).to_be_visible()
    dialog.get_by_role("button", name="Cancel").click()
    expect(page.get_by_text("The import was stopped. Its documents may be there")).to_be_visible()


@pytest.mark.extended
@pytest.mark.parametrize("was_lost", [False, True])
def test_a_write_that_an_administrator_has_cancelled_is_not_sent_again(
    look: BrowserTab, raftdoc_database: Any, goods: Any, was_lost: bool
) -> None:
    cancelled = {"code": "cancelled", "outcome": "not_applied" if was_lost else "unknown", "detail": "Not wanted."}
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    stub_import_preview(page)
    page.route(IMPORT, lambda route: route.fulfill(status=409, json=cancelled), times=1)
    if was_lost:
        page.route(IMPORT, lambda route: route.fulfill(status=502), times=1)
    with page.expect_file_chooser() as chooser:
        page.get_by_role("button", name="Import").click()
    chooser.value.set_files({"name": "a.ndjson", "mimeType": "application/x-ndjson", "buffer": b'{"_id": "new"}'})
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("button", name="Import").click()
    expect(dialog.get_by_text("Not wanted.")).to_be_visible()
    expect(dialog.get_by_text("may be there")).to_be_visible()
    assert goods.get("new") is None


@pytest.mark.extended
def test_import_reports_documents_with_an_unknown_outcome(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    """A user who imported them again would create duplicates."""
    unknown = {"code": "key_expired", "outcome": "unknown", "detail": "Nobody knows."}
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    stub_import_preview(page)
    page.route(IMPORT, lambda route: route.fulfill(status=422, json=unknown))
    with page.expect_file_chooser() as chooser:
        page.get_by_role("button", name="Import").click()
    data = b'{"name": "Cap"}\n' * 3_000
    chooser.value.set_files({"name": "caps.ndjson", "mimeType": "application/x-ndjson", "buffer": data})
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("button", name="Import").click()
    expect(dialog.get_by_text("The documents may be there, or some of them")).to_be_visible()
    expect(dialog.get_by_role("button", name="Import")).to_have_count(0)


def drop_response_and_reject_retry(page: Page, url: str | re.Pattern[str] = "**/goods/docs") -> None:
    """Let the node apply the next write, but drop its response and reject the page's retry."""

    def drop_response(route: Any) -> None:
        route.fetch()
        route.abort()

    refusal = {"code": "access_denied", "outcome": "not_applied", "detail": "Not any more."}
    # The newest route matches first. Keep one route installed: without any, Playwright releases a pending request.
    page.route(url, lambda route: route.continue_())
    page.route(url, lambda route: route.fulfill(status=403, json=refusal), times=1)
    page.route(url, drop_response, times=1)


def build_failed_import(status: int, error: dict[str, Any], lines: list[int], created: int = 0) -> dict[str, Any]:
    return {"created": created, "replaced": 0, "failures": [{"lines": lines, "status": status, "error": error}]}


def import_one_document(page: Page) -> None:
    stub_import_preview(page)
    with page.expect_file_chooser() as chooser:
        page.get_by_role("button", name="Import").click()
    chooser.value.set_files({"name": "cap.ndjson", "mimeType": "application/x-ndjson", "buffer": b'{"name": "Cap"}'})
    page.get_by_role("dialog").get_by_role("button", name="Import").click()


def result_of_import(page: Page) -> str:
    expect(page.get_by_role("button", name="Done")).to_be_visible()
    return page.get_by_role("dialog").inner_text()


def import_a_table(page: Page, text: str) -> str:
    stub_import_preview(page)
    with page.expect_file_chooser() as chooser:
        page.get_by_role("button", name="Import").click()
    chooser.value.set_files({"name": "goods.csv", "mimeType": "text/csv", "buffer": text.encode()})
    page.get_by_label("Replace documents that have the same _id").check()
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("button", name="Import").click()
    expect(dialog.get_by_text(re.compile("created|Nothing was imported"))).to_be_visible()
    return dialog.inner_text()


@pytest.mark.extended
def test_an_import_that_is_in_progress_cannot_be_started_again(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    held = hold_first_request(page, IMPORT)
    with page.expect_file_chooser() as chooser:
        page.get_by_role("button", name="Import").click()
    chooser.value.set_files({"name": "cap.csv", "mimeType": "text/csv", "buffer": b"name\nCap\n"})
    start = page.get_by_role("dialog").get_by_role("button", name="Import")
    start.click()
    while not held:
        page.wait_for_timeout(10)
    assert page.get_by_label("Type of name").is_disabled()
    assert start.is_disabled()
    held[0].continue_()
    assert "1 document created" in result_of_import(page)


@pytest.mark.extended
def test_an_export_takes_a_filter_that_is_too_long_for_a_url(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    stocks = ",".join(map(str, range(100, 2100)))
    page = look.open_page(f"data/{raftdoc_database.name}/goods?filter=stock+in+({stocks})")
    expect(page.get_by_text("1 found")).to_be_visible()
    page.get_by_role("button", name="Export").click()
    told = page.get_by_role("dialog").get_by_text(re.compile("are in|limit")).inner_text()
    assert "goods-filtered.ndjson" in told


@pytest.mark.extended
def test_rejected_retry_is_not_reported_as_nothing_imported(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    drop_response_and_reject_retry(page, IMPORT)
    import_one_document(page)
    told = result_of_import(page)
    assert goods.count_documents({"name": "Cap"}) == 1
    assert "may be there" in told
    assert "not written" not in told


@pytest.mark.extended
def test_line_with_an_unknown_outcome_is_not_reported_as_not_written(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    result = build_failed_import(504, {"title": "The deadline passed", "outcome": "unknown"}, [1])
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.route(IMPORT, lambda route: route.fulfill(status=207, headers=OF_A_NODE, json=result))
    import_one_document(page)
    told = result_of_import(page)
    assert "0 documents created, 1 may be there\n" in told
    assert "Line 1: The deadline passed" in told


@pytest.mark.extended
def test_an_import_stops_at_a_request_that_was_cancelled_halfway(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    """The browser may have sent the request twice, and the first attempt may have applied what the second did not."""
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    result = build_failed_import(409, {"code": "cancelled", "outcome": "not_applied"}, [3, 4], created=1)
    page.route(IMPORT, lambda route: route.continue_())
    page.route(IMPORT, lambda route: route.fulfill(status=207, headers=OF_A_NODE, json=result), times=1)
    told = import_a_table(page, "name\n" + "Cap\n" * 3)
    assert goods.count_documents({"name": "Cap"}) == 0
    assert "1 document created, 2 may be there" in told


@pytest.mark.extended
@pytest.mark.parametrize("status", [401, 503])
def test_import_retries_a_request_whose_lines_failed_transiently(
    look: BrowserTab, raftdoc_database: Any, goods: Any, status: int
) -> None:
    def fail(route: Any) -> None:
        route.fetch()
        error = {"retryable": status == 503, "outcome": "not_applied"}
        route.fulfill(status=207, headers=OF_A_NODE, json=build_failed_import(status, error, [1]))

    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.route(IMPORT, lambda route: route.continue_())
    page.route(IMPORT, fail, times=1)
    import_one_document(page)
    assert "1 document created\n" in result_of_import(page)
    assert goods.count_documents({"name": "Cap"}) == 1


@pytest.mark.extended
@pytest.mark.parametrize("body", ["", "<html>Log in</html>"])
def test_proxy_page_is_not_mistaken_for_a_successful_write(
    look: BrowserTab, raftdoc_database: Any, goods: Any, body: str
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.route("**/docs/new", lambda route: route.continue_())
    page.route("**/docs/new", lambda route: route.fulfill(body=body), times=1)
    save = """async (path) => { await (await import("/ui/core/api.js")).send("PUT", path, {body: {}, once: true}) }"""
    page.evaluate(save, f"/v1/dbs/{raftdoc_database.name}/collections/goods/docs/new")
    assert goods.exists("new")


@pytest.mark.extended
def test_import_is_retried_after_a_proxy_timeout(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    def respond_gateway_timeout(route: Any) -> None:
        route.fetch()
        route.fulfill(status=504, body="Gateway Time-out")

    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.route(IMPORT, lambda route: route.continue_())
    page.route(IMPORT, respond_gateway_timeout, times=1)
    import_one_document(page)
    assert "1 document created" in result_of_import(page)
    assert goods.count_documents({"name": "Cap"}) == 1


@pytest.mark.extended
def test_import_is_retried_after_a_truncated_response(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    held = hold_first_request(page, IMPORT)
    import_one_document(page)
    while not held:
        page.wait_for_timeout(10)
    held[0].fetch()
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_MS / 1000)
        held[0].continue_(url=f"http://127.0.0.1:{server.getsockname()[1]}/")
        with server.accept()[0] as connection:
            connection.recv(65536)
            connection.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n{\r\n")
            connection.shutdown(socket.SHUT_WR)
            assert "1 document created" in result_of_import(page)
    assert goods.count_documents({"name": "Cap"}) == 1


@pytest.mark.extended
def test_document_with_an_unknown_outcome_is_not_created_twice(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    drop_response_and_reject_retry(page)
    page.get_by_role("button", name="New document").click()
    document_editor(page).fill('{"name": "Cap"}')
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_text("Not any more.")).to_be_visible()
    told = page.locator(".panel").inner_text()
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_text("Saved", exact=True)).to_be_visible()
    assert goods.count_documents({"name": "Cap"}) == 1
    assert "may have been done" in told


@pytest.mark.extended
def test_a_schema_is_suggested_and_older_documents_checked(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods?tab=rules")
    page.get_by_role("button", name="Suggest a schema").click()
    rules = page.get_by_label("JSON Schema")
    expect(rules).to_have_value(SUGGESTED)
    rules.fill('{"properties": {"stock": {"minimum": 100}}}')
    page.get_by_role("button", name="Save the schema").click()
    page.get_by_role("button", name="Check the documents").click()
    expect(page.get_by_text("1 of 2 documents violate the schema")).to_be_visible()
    page.get_by_role("link", name="pen").click()
    text = document_editor(page)
    expect(text).to_have_value('{\n  "_id": "pen",\n  "name": "Pen",\n  "stock": 7,\n  "barcode": 12\n}')
    text.fill('{"_id": "pen", "name": "Pen", "stock": 8}')
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_text("/stock must be at least 100")).to_be_visible()
    assert text.evaluate("field => field.value.slice(field.selectionStart, field.selectionEnd)") == "8"


@pytest.mark.extended
def test_a_schema_is_removed_when_its_field_is_emptied(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods?tab=rules")
    rules = page.get_by_label("JSON Schema")
    save = page.get_by_role("button", name="Save the schema")
    rules.fill('{"required": ["price"]}')
    save.click()
    expect(page.get_by_text("The schema applies to all writes")).to_be_visible()
    rules.fill("")
    save.click()
    expect(page.get_by_text("The collection has no schema any more")).to_be_visible()
    goods.put("cap", {"name": "Cap"})


@pytest.mark.extended
def test_an_index_is_created_and_deleted(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    look.speed_up_polling()
    page = look.open_page(f"data/{raftdoc_database.name}/goods?tab=indexes")
    page.get_by_role("button", name="New index").click()
    page.get_by_label("Fields").fill("name, -stock")
    page.get_by_role("button", name="Create", exact=True).click()
    row = page.get_by_role("row", name="name_1_stock_-1")
    expect(row.get_by_text("ready")).to_be_visible()
    expect(row.get_by_text("name, stock ↓")).to_be_visible()
    row.get_by_role("button", name="Delete").click()
    page.get_by_role("button", name="Delete the index").click()
    expect(page.get_by_text("No index yet")).to_be_visible()


@pytest.mark.extended
def test_field_that_first_appears_on_a_later_page_gets_a_column_header(look: BrowserTab, raftdoc_database: Any) -> None:
    raftdoc_database.collection("orders").insert_many([*({"_id": n} for n in range(200)), {"_id": 200, "refund": 7}])
    page = look.open_page(f"data/{raftdoc_database.name}/orders")
    scrolled = "area => { area.scrollTop = area.scrollHeight; return area.querySelector('[data-id=\"200\"]') }"
    page.wait_for_function(scrolled, arg=page.locator(".endless").element_handle())
    assert page.locator(".endless thead th").all_inner_texts() == ["_id", "refund"]


@pytest.mark.extended
def test_long_collection_scrolls_by_cursor_with_few_dom_elements(look: BrowserTab, raftdoc_database: Any) -> None:
    numbers = raftdoc_database.collection("numbers")
    numbers.insert_many([{"_id": n, "square": n * n} for n in range(3000)])
    page = look.open_page(f"data/{raftdoc_database.name}/numbers")
    expect(page.get_by_text("3,000 found")).to_be_visible()
    area = page.locator(".endless")
    row = page.get_by_role("button", name="2999", exact=True)
    # Each page that loads adds more to scroll through.
    while row.count() == 0:
        area.evaluate("area => { area.scrollTop = area.scrollHeight }")
        page.wait_for_function("() => !document.querySelector('.endless[aria-busy=true], .endless-waiting')")
    assert page.locator(".endless tbody tr").count() < 100
    # The first page is reloaded, and a new document pushes its last row into the next page.
    numbers.insert_many([{"_id": -1}])
    area.evaluate("area => { area.scrollTop = 0 }")
    expect(page.get_by_role("button", name="0", exact=True)).to_be_visible()
    area.evaluate("area => { area.scrollTop = 190 * 30 }")
    expect(page.get_by_role("button", name="200", exact=True)).to_have_count(1)
    assert page.get_by_role("button", name="199", exact=True).count() == 1
    # Wait after each click: the headers are redrawn with the documents, and an early click could be lost.
    for order in ("ascending", "descending"):
        page.get_by_role("button", name="square").click()
        expect(page.get_by_role("columnheader", name="square")).to_have_attribute("aria-sort", order)
    expect(page.locator(".endless").get_by_role("button", name="2999", exact=True)).to_be_visible()


def test_history_of_a_document_shows_its_label_as_text(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    raftdoc_database.keep_changes(history=True)
    for stock in range(21):
        goods.with_options(label="<b>fix</b>").patch("ink", {"stock": stock})
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.get_by_role("button", name="ink").click()
    page.get_by_role("button", name="History").click()
    expect(page.get_by_role("heading", name='labelled "<b>fix</b>"')).to_have_count(20)
    page.get_by_role("button", name="Older versions").click()
    expect(page.get_by_text("stock: 180 → 0")).to_be_visible()
