"""The preview of an import: the types of the columns, and the options for reading a file."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from .conftest import BrowserTab, expect

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

pytestmark = [pytest.mark.processes, pytest.mark.one_node, pytest.mark.extended]


def choose_file(page: Page, data: bytes, name: str = "goods.csv") -> Locator:
    with page.expect_file_chooser() as chooser:
        page.get_by_role("button", name="Import", exact=True).click()
    chooser.value.set_files({"name": name, "mimeType": "text/csv", "buffer": data})
    return page.get_by_role("dialog")


def finish(dialog: Locator) -> None:
    dialog.get_by_role("button", name="Import", exact=True).click()
    expect(dialog.get_by_role("button", name="Done")).to_be_visible()


def test_user_answers_a_question_and_changes_a_type(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    dialog = choose_file(page, b"_id;day;amount\nbag;06/08/2026;15,67\n")
    expect(dialog.get_by_role("button", name="Import", exact=True)).to_be_disabled()
    dialog.get_by_role("button", name="--dates dmy").click()
    expect(dialog.get_by_label("Type of amount")).to_have_value("number")
    dialog.get_by_label("Type of day").select_option("date")
    finish(dialog)
    assert goods.count_documents({"amount": 15.67, "day": {"$date": "2026-08-06T00:00:00Z"}}) == 1


def test_chosen_types_outlast_other_options_while_their_columns_exist(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    dialog = choose_file(page, b"Invoice,day,amount\n7,2026-08-06,1234.50\n")
    expect(dialog).to_contain_text("Choose decimal for exact amounts")
    start = dialog.get_by_role("button", name="Import", exact=True)
    for column, type in ("Invoice", "text"), ("day", "date"), ("amount", "decimal"):
        dialog.get_by_label(f"Type of {column}").select_option(type)
        expect(start).to_be_enabled()
    for options in "--no-such-option", "--id Invoice":
        with page.expect_response("**/import?*"):
            dialog.get_by_label("Options of raftdoc import").fill(options)
            page.keyboard.press("Enter")
    finish(dialog)
    assert goods.count_documents({"_id": "7", "day": {"$type": "date"}, "amount": {"$type": "decimal"}}) == 1


def test_exported_table_is_imported_with_the_same_types(look: BrowserTab, raftdoc_database: Any) -> None:
    goods = raftdoc_database["goods"]
    typed = {"at": {"$date": "2026-08-06T00:00:00Z"}, "price": {"$numberDecimal": "19.90"}, "tags": ["a", 1]}
    goods.put("7", typed | {"address": {"zip": "75001"}})
    before = goods.get("7")
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    page.get_by_role("button", name="More").click()
    with page.expect_download() as download:
        page.get_by_role("menuitem", name="Export as CSV").click()
    expect(page.get_by_role("dialog")).to_contain_text("CSV has no types")
    with page.expect_download() as typed_download:
        page.get_by_role("button", name="Export as NDJSON").click()
    assert '"$numberDecimal":"19.90"' in typed_download.value.path().read_text()
    page.keyboard.press("Escape")
    dialog = choose_file(page, download.value.path().read_bytes())
    dialog.get_by_label("Replace documents that have the same _id").check()
    finish(dialog)
    expect(dialog.get_by_text("0 documents created, 1 replaced")).to_be_visible()
    assert repr(goods.get("7")) == repr(before)


def test_column_that_cannot_take_the_stored_type_gets_a_warning(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    dialog = choose_file(look.open_page(f"data/{raftdoc_database.name}/goods"), b"name,stock\n1984,few\n")
    expect(dialog.get_by_role("row", name="stock")).to_contain_text("The collection has number here")
    expect(dialog.get_by_label("Type of name")).to_have_value("text")


def test_column_takes_the_type_of_a_field_that_the_first_documents_lack(
    look: BrowserTab, raftdoc_database: Any
) -> None:
    raftdoc_database["towns"].insert_many([*({"_id": n} for n in range(250)), {"_id": 250, "zip": "01067"}])
    dialog = choose_file(look.open_page(f"data/{raftdoc_database.name}/towns"), b"zip,No.,new\n75001,1,2\n")
    expect(dialog.get_by_label("Type of zip")).to_have_value("text")
    expect(dialog.get_by_label("Type of new")).to_have_value("number")


def test_typed_options_choose_the_encoding_and_the_id(look: BrowserTab, raftdoc_database: Any, goods: Any) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    dialog = choose_file(page, "item no,name\nbag,서울\n".encode("euc_kr"))
    dialog.get_by_label("Options of raftdoc import").fill("--encoding euc-kr --id 'item no'")
    page.keyboard.press("Enter")
    finish(dialog)
    assert goods.get("bag")["name"] == "서울"


def test_malformed_file_names_its_line_and_cannot_be_imported(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    dialog = choose_file(look.open_page(f"data/{raftdoc_database.name}/goods"), b"a,b\n1,2\n1,2,3\n")
    expect(dialog.get_by_role("alert")).to_contain_text("line 3 has 3 cells")
    expect(dialog.get_by_role("button", name="Import", exact=True)).to_be_disabled()
