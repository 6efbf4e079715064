"""The page when a user leaves too early or clicks twice, and when the browser repeats a request."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from .conftest import BrowserTab, expect
from .test_data import stub_import_preview

if TYPE_CHECKING:
    from playwright.sync_api import Page, Route

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.one_node, pytest.mark.usefixtures("goods")]


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).last.click()


def choose_menu_item(page: Page, name: str) -> None:
    press(page, "More")
    page.get_by_role("menuitem", name=name).click()


def press_and_hold(page: Page, name: str, method: str, path: str) -> Route:
    """Press a button, and return its request, which is held. Later requests pass through."""
    held: list[Route] = []
    page.route(path, lambda route: route.continue_() if held or route.request.method != method else held.append(route))
    with page.expect_request(lambda request: request.method == method):
        press(page, name)
    while not held:
        page.wait_for_timeout(10)
    return held[0]


def test_a_repeated_deletion_leaves_what_was_written_since(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    choose_menu_item(page, "Delete the collection")
    page.get_by_label("to confirm").fill("goods")
    request = press_and_hold(page, "Delete the collection", "DELETE", "**/goods")
    assert request.fetch().ok
    goods.put("later", {})
    request.continue_()
    expect(page.get_by_text("goods is deleted.")).to_be_visible()
    assert goods.find().to_list() == [{"_id": "later"}]


def test_write_that_races_with_a_rename_does_not_recreate_the_collection(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    press(page, "New document")
    page.get_by_label("Document as JSON").fill("{n: 1}")
    request = press_and_hold(page, "Create", "POST", "**/docs")
    goods.rename("wares")
    with page.expect_response("**/docs") as response:
        request.continue_()
    assert (response.value.status, raftdoc_database.list_collection_names()) == (404, ["wares"])


def test_repeated_rename_request_is_reported_as_successful(look: BrowserTab, raftdoc_database: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    choose_menu_item(page, "Rename the collection")
    page.get_by_label("New name").fill("wares")
    request = press_and_hold(page, "Rename", "POST", "**/rename")
    assert request.fetch().ok
    request.continue_()
    expect(page.get_by_role("heading", name="wares")).to_be_visible()


@pytest.mark.parametrize(("button", "method"), [("Create", "POST"), ("Delete", "DELETE")])
def test_leaving_before_the_response_warns_that_the_change_may_be_applied(
    look: BrowserTab, raftdoc_database: Any, button: str, method: str
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    press(page, "pen")
    if button == "Create":
        press(page, "New document")
        page.get_by_label("Document as JSON").fill("{n: 1}")
    else:
        press(page, "Delete")
    request = press_and_hold(page, button, method, "**/docs" if button == "Create" else "**/docs/pen")
    page.get_by_role("link", name="Schema").click()
    expect(page.get_by_role("dialog")).to_contain_text("may be done")
    press(page, "Cancel")
    request.continue_()
    expect(page.get_by_text("3 found" if button == "Create" else "1 found")).to_be_visible()


def test_closed_form_still_reports_its_error(look: BrowserTab, raftdoc_database: Any) -> None:
    raftdoc_database.create_collection("wares")
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    choose_menu_item(page, "Rename the collection")
    page.get_by_label("New name").fill("wares")
    request = press_and_hold(page, "Rename", "POST", "**/rename")
    press(page, "Close")
    request.continue_()
    expect(page.locator(".note")).to_contain_text("wares")


@pytest.mark.parametrize("button", ["Delete name_1", "New index"])
def test_back_button_closes_an_open_dialog(look: BrowserTab, raftdoc_database: Any, goods: Any, button: str) -> None:
    goods.create_index({"name": 1})
    raftdoc_database.create_collection("wares")
    page = look.open_page(f"data/{raftdoc_database.name}/wares?tab=indexes")
    expect(page.get_by_role("heading", name="wares")).to_be_visible()
    look.open_page(f"data/{raftdoc_database.name}/goods?tab=indexes")
    press(page, button)
    expect(page.get_by_role("dialog")).to_be_visible()
    page.go_back()
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_undo_keeps_the_open_document_selected(look: BrowserTab, raftdoc_database: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    for name in ("pen", "Delete", "Delete"):
        press(page, name)
    expect(page.get_by_text("1 found")).to_be_visible()
    for name in ("ink", "Undo"):
        press(page, name)
    expect(page.get_by_text("2 found")).to_be_visible()
    assert page.locator("tr[aria-selected=true]").get_attribute("data-id") == '"ink"'


def test_undo_on_another_page_does_not_navigate_away(look: BrowserTab, raftdoc_database: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    for name in ("pen", "Delete", "Delete"):
        press(page, name)
    page.get_by_role("button", name="Undo").hover()
    look.open_page("members")
    press(page, "Undo")
    expect(page.get_by_text(f"pen is back in {raftdoc_database.name} / goods.")).to_be_visible()
    assert page.evaluate("location.hash") == "#/members"


def test_unsaved_schema_is_not_discarded_without_confirmation(look: BrowserTab, raftdoc_database: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods?tab=rules")
    page.get_by_label("JSON Schema").fill("{}")
    page.get_by_role("button", name="Suggest a schema").click()
    press(page, "Cancel")
    expect(page.get_by_label("JSON Schema")).to_have_value("{}")
    page.get_by_role("link", name="Documents").click()
    expect(page.get_by_role("dialog")).to_contain_text("is not saved")
    press(page, "Leave")
    expect(page.get_by_text("2 found")).to_be_visible()


def test_a_schema_that_is_being_saved_cannot_be_saved_again(look: BrowserTab, raftdoc_database: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods?tab=rules")
    page.get_by_label("JSON Schema").fill("{}")
    request = press_and_hold(page, "Save the schema", "PATCH", "**/goods")
    expect(page.get_by_role("button", name="Save the schema")).to_be_disabled()
    request.continue_()
    expect(page.get_by_role("button", name="Save the schema")).to_be_enabled()


def test_leaving_a_conflict_warns_that_the_change_is_not_saved(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    expect(look.open_page("members").get_by_role("heading", name="Members", exact=True)).to_be_visible()
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    press(page, "pen")
    page.get_by_label("Document as JSON").fill("{stock: 1}")
    goods.put("pen", {"stock": 2})
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("Somebody else")
    page.go_back()
    assert "is not saved" in page.get_by_role("dialog", name="Leave").inner_text()


@pytest.mark.parametrize("button", ["Save", "Delete"])
def test_document_list_shows_the_newer_version_after_a_conflict(
    look: BrowserTab, raftdoc_database: Any, goods: Any, button: str
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    press(page, "pen")
    page.get_by_label("Document as JSON").fill('{_id: "pen", name: "Quill"}')
    goods.put("pen", {"name": "Quill"})
    press(page, button)
    if button == "Delete":
        press(page, "Delete")
    expect(page.get_by_text("Somebody else")).to_be_visible()
    assert "Quill" in page.get_by_role("row", name="pen").inner_text()


def test_document_of_a_renamed_collection_is_not_reported_as_deleted(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    press(page, "pen")
    text = page.get_by_label("Document as JSON")
    text.fill("{stock: 1}")
    goods.rename("wares")
    press(page, "Save")
    assert "renamed or deleted the collection goods" in page.get_by_text("Somebody else").inner_text()
    assert page.get_by_role("dialog").count() == 0
    assert text.input_value() == "{stock: 1}"


def test_deleted_document_can_be_restored_after_renames(look: BrowserTab, raftdoc_database: Any) -> None:
    def rename(to: str) -> None:
        page.get_by_label("New name").fill(to)
        press(page, "Rename")
        expect(page.get_by_role("heading", name=to, exact=True)).to_be_visible()

    def rename_database(name: str, to: str) -> None:
        press(look.open_page(f"data/{name}"), "Rename")
        rename(to)

    name = raftdoc_database.name
    page = look.open_page(f"data/{name}/goods")
    for button in ("pen", "Delete", "Delete"):
        press(page, button)
    expect(page.get_by_role("button", name="pen")).to_have_count(0)
    choose_menu_item(page, "Rename the collection")
    rename("wares")
    rename_database(name, f"{name}-b")
    press(look.open_page(f"data/{name}-b/wares"), "More")
    assert "Bring back pen" in page.get_by_role("menu").inner_text()
    page.get_by_role("menuitem", name="Bring back pen").click()
    expect(page.get_by_role("button", name="pen")).to_be_visible()
    rename_database(f"{name}-b", name)
    assert raftdoc_database.collection("wares").get("pen")["stock"] == 7


def test_a_document_that_is_not_found_may_only_be_hidden(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    """The page gets the same responses for a document that no longer matches the filter of a grant."""
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    press(page, "pen")
    page.get_by_label("Document as JSON").fill("{stock: 1}")
    goods.delete("pen")
    press(page, "Save")
    assert "you may not read it" in page.get_by_role("dialog").inner_text()
    press(page, "Write it again")
    expect(page.get_by_text("Saved", exact=True)).to_be_visible()
    assert goods.get("pen") == {"_id": "pen", "stock": 1}


def choose_import_file(page: Page, text: str) -> None:
    stub_import_preview(page)
    with page.expect_file_chooser() as chooser:
        press(page, "Import")
    chooser.value.set_files({"name": "a.ndjson", "mimeType": "application/x-ndjson", "buffer": text.encode()})
    expect(page.get_by_role("dialog")).to_be_visible()


@pytest.mark.parametrize("act", ["Undo", "Create", "Import", "Write it again", "index"])
@pytest.mark.extended_cases(2)
def test_the_page_does_not_create_a_renamed_collection_again(
    look: BrowserTab, raftdoc_database: Any, goods: Any, act: str
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods" + ("?tab=indexes" if act == "index" else ""))
    expect(page.get_by_text("2 documents, ")).to_be_visible()
    if act == "Undo":
        for name in ("pen", "Delete", "Delete"):
            press(page, name)
    elif act == "Create":
        press(page, "New document")
        page.get_by_label("Document as JSON").fill("{stock: 1}")
    elif act == "Import":
        choose_import_file(page, "{}")
    elif act == "index":
        press(page, "New index")
        page.get_by_label("Fields").fill("stock")
    else:
        press(page, "pen")
        page.get_by_label("Document as JSON").fill("{stock: 1}")
        goods.delete("pen")
        press(page, "Save")
    button = page.get_by_role("button", name="Create" if act == "index" else act, exact=True).last
    expect(button).to_be_visible()
    goods.rename("wares")
    button.click()
    expect(page.get_by_text("goods was renamed or deleted")).to_be_visible()
    assert "goods" not in [info.name for info in raftdoc_database.collections()]


def test_import_rejects_an_id_that_the_collection_has_with_another_type(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    goods.insert_one({"_id": {"$binary": {"base64": "A" * 22 + "==", "subType": "04"}}})
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    choose_import_file(page, '{"_id": "00000000-0000-0000-0000-000000000000"}')
    page.get_by_role("dialog").get_by_role("button", name="Import").click()
    expect(page.get_by_text("with another type")).to_be_visible()
    assert goods.count_documents({}) == 3
