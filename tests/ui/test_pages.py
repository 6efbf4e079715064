"""Every page is small, accessible, and usable with the keyboard alone."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from raftdoc.testing import LocalCluster

from .conftest import BrowserTab, expect, open_tab

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytestmark = [pytest.mark.extended, pytest.mark.processes]
AXE = Path(__file__).parent / "node_modules" / "axe-core" / "axe.min.js"
RULES = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"]
OF_COLOURS = ["color-contrast", "link-in-text-block"]
"""The rules whose result can differ between the light and dark colour schemes."""
VIOLATIONS = "async runOnly => (await axe.run({runOnly, resultTypes: ['violations']})).violations"
"""Collect only violations: reporting everything that passes takes much longer than the checks."""
FIRST_VIEW_BYTES_MAX = 100 * 1024
PAGES = {
    "cluster": "Nodes and data",
    "data": "Documents take",
    "data/{}": "goods",
    "data/{}/goods": "2 found",
    "data/{}/goods?view=json": "2 found",
    'data/{}/goods?id="ink"': "Changed",
    "data/{}/goods?tab=rules": "Suggest a schema",
    "data/{}/goods?tab=indexes": "No index yet",
    "query/{}/goods": "documents read for",
    "query/{}/goods?pipeline=[]": "documents read for",
    "live/{}/goods": "Follow the changes",
    "members": "Leaders",
    "operations/requests": "Operations",
    "operations/contention": "have competed for",
    "operations/usage": "Summed over all nodes",
    "data/{}?tab=files": "This database has no file",
    "operations/slow": "or longer, grouped by shape",
    "operations/indexes": "indexes",
    "operations/backups": "No database is backed up",
    "operations/users": "Create the first user",
    "operations/tokens": "There are no tokens",
}
"""Every page, with a string that appears once it has loaded."""


@pytest.mark.skipif(not AXE.exists(), reason="needs axe-core: npm ci --prefix tests/ui")
@pytest.mark.parametrize("width", [1600, 390])
@pytest.mark.extended_cases(1)
def test_every_page_is_accessible(
    browser: Browser, raftdoc_cluster: LocalCluster, raftdoc_database: Any, goods: Any, width: int
) -> None:
    # Bypass the content security policy, which would block the injected checker.
    size = {"width": width, "height": 900}
    # Disable animations, so that colours are not checked halfway between two schemes.
    still = {"reduced_motion": "reduce", "bypass_csp": True}
    look = open_tab(browser, raftdoc_cluster.urls[0], color_scheme="light", viewport=size, **still)
    broken = []
    for address, text in PAGES.items():
        page = look.open_page(address.format(raftdoc_database.name))
        expect(page.locator("main").get_by_text(text).first).to_be_visible()
        if page.evaluate("typeof axe") == "undefined":
            page.add_script_tag(path=AXE)
        page.emulate_media(color_scheme="light")
        found = page.evaluate(VIOLATIONS, {"type": "tag", "values": RULES})
        page.emulate_media(color_scheme="dark")
        found += page.evaluate(VIOLATIONS, {"type": "rule", "values": OF_COLOURS})
        broken += [
            f"{address}: {rule['id']}: {rule['help']}: {node['html'][:160]} {node['failureSummary'][:300]}"
            for rule in found
            for node in rule["nodes"]
        ]
        is_too_wide = page.evaluate("document.documentElement.scrollWidth > innerWidth")
        broken += [f"{address}: wider than the screen"] if is_too_wide else []
    look.page.context.close()
    assert "\n".join(broken) == ""
    assert look.faults == []


def test_the_first_view_is_small(look: BrowserTab) -> None:
    files: list[Any] = []
    look.page.on("request", lambda request: "/ui/" in request.url and files.append(request))
    page = look.open_page("cluster")
    expect(page.get_by_text("Nodes and data")).to_be_visible()
    assert len(files) > 10
    # `sizes` waits until each response is complete.
    assert sum(file.sizes()["responseBodySize"] for file in files) < FIRST_VIEW_BYTES_MAX


def test_a_document_is_found_and_opened_with_the_keyboard_alone(
    look: BrowserTab, raftdoc_database: Any, goods: Any
) -> None:
    page = look.open_page(f"data/{raftdoc_database.name}/goods")
    expect(page.get_by_role("button", name="ink")).to_be_visible()
    page.keyboard.press("Tab")
    expect(page.get_by_role("button", name="Skip to the content")).to_be_focused()
    page.keyboard.press("Enter")
    field = page.get_by_role("combobox", name="Filter")
    focused = "document.activeElement.className"
    while page.evaluate(focused) != "filter-input":
        page.keyboard.press("Tab")
    page.keyboard.type("stock > 100")
    page.keyboard.press("Enter")
    expect(page.get_by_text("1 found")).to_be_visible()
    expect(field).to_be_focused()
    while page.evaluate(focused) != "endless":
        page.keyboard.press("Tab")
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="ink")).to_be_focused()
    page.keyboard.press("Escape")
    expect(page.get_by_role("heading", name="ink")).not_to_be_visible()
    assert page.evaluate(focused) == "endless"


def test_the_colours_can_be_chosen(look: BrowserTab) -> None:
    page = look.open_page("cluster")
    button = page.get_by_role("button", name="Colours")
    ground = "getComputedStyle(document.documentElement).backgroundColor"
    light = page.evaluate(ground)
    button.click()
    button.click()
    expect(page.get_by_role("button", name="Colours: dark")).to_be_visible()
    assert page.evaluate(ground) != light
    page.reload()
    expect(page.get_by_role("button", name="Colours: dark")).to_be_visible()
