"""Browser fixtures for the admin page of real nodes.

In every test, the page must log no errors and contact no other host.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.chromium import CHROMIUM, QUIET

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

    from raftdoc.client.blocking import Collection, Database
    from raftdoc.testing import LocalCluster

HAS_PLAYWRIGHT = find_spec("playwright") is not None
if HAS_PLAYWRIGHT:
    from playwright.sync_api import expect, sync_playwright
else:
    expect = sync_playwright = None
PATIENCE_MS = 120_000
"""The timeout for anything that a test waits for. It is generous, because the machine may be heavily loaded."""
CONTEXT: dict[str, Any] = {"viewport": {"width": 1600, "height": 900}, "reduced_motion": "reduce"}
"""Animations are disabled, so that tests see final colours instead of transitions."""
FAST_POLLING = r"""{
    const original = setTimeout;
    const isPolling = () => /\b(poll|loadAndPoll) \(/.test(new Error().stack);
    window.setTimeout = (run, ms, ...rest) => original(run, isPolling() ? ms / 10 : ms, ...rest);
}"""
"""Shortens only the timers that `poll` and `loadAndPoll` set, so that no request times out earlier."""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    if not HAS_PLAYWRIGHT:
        pytest.skip("needs Playwright: pip install playwright")
    if CHROMIUM is None:
        pytest.skip("needs Chromium: apt-get install chromium")
    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=list(QUIET))
        yield browser
        browser.close()


class BrowserTab:
    """A browser tab that shows the admin page of one node."""

    def __init__(self, page: Page, url: str) -> None:
        self.page = page
        self.url = url
        self.faults: list[str] = []
        """Violations that fail the test: script errors, content security policy violations, requests to other hosts."""
        page.set_default_timeout(PATIENCE_MS)
        page.on("pageerror", lambda error: self.faults.append(f"{error}"))
        page.on("console", self._on_console_message)
        page.on("request", self._on_request)

    def _on_console_message(self, message: Any) -> None:
        # Ignore failed requests: the page displays them itself, but Chromium also logs them.
        if message.type == "error" and "Failed to load resource" not in message.text:
            self.faults.append(message.text)

    def _on_request(self, request: Any) -> None:
        if not request.url.startswith((self.url, "blob:", "data:")):
            self.faults.append(f"asked {request.url}")

    def speed_up_polling(self) -> None:
        """Make the page refresh ten times as often. Call this before the first `open_page`."""
        self.page.add_init_script(FAST_POLLING)

    def open_page(self, address: str) -> Page:
        """Open an address such as `data/shop/orders`, and wait until the previous page is gone."""
        url = f"{self.url}/ui/#/{address}"
        before = self.page.locator("main > .page")
        if self.page.url != url and before.count():
            before.evaluate("page => page.dataset.before = ''")
        self.page.goto(url)
        expect(self.page.locator("[data-before]")).to_have_count(0)
        return self.page


def open_tab(browser: Browser, url: str, **context: Any) -> BrowserTab:
    return BrowserTab(browser.new_context(**{**CONTEXT, **context}).new_page(), url)


@pytest.fixture
def look(browser: Browser, raftdoc_cluster: LocalCluster) -> Iterator[BrowserTab]:
    look = open_tab(browser, raftdoc_cluster.urls[0])
    yield look
    look.page.context.close()
    assert look.faults == []


@pytest.fixture
def goods(raftdoc_database: Database) -> Collection[Any]:
    """A small collection, with numbers that JavaScript would change."""
    goods = raftdoc_database.collection("goods")
    goods.put("ink", {"name": "Ink", "stock": 180, "barcode": 2**53 + 1})
    goods.put("pen", {"name": "Pen", "stock": 7, "barcode": 12})
    return goods
