"""The files of a database are listed a page at a time and downloaded. Neither names nor contents run as scripts."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urljoin

import pytest

from .conftest import BrowserTab, expect

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Route

pytestmark = [pytest.mark.extended, pytest.mark.processes]

ODD_NAME = "b/<img src=x onerror=alert(1)> 100% #1?.html"
SCRIPT = "<script>localStorage.ran = 'yes'</script>"
SVG = f'<svg xmlns="http://www.w3.org/2000/svg" width="7" height="7">{SCRIPT}</svg>'
XHTML = f'<html xmlns="http://www.w3.org/1999/xhtml">{SCRIPT}</html>'
PAGES = {"text/html": SCRIPT, "image/svg+xml": SVG, "text/xml": XHTML, "image/png, text/html": SCRIPT}
"""Files that a browser would run, by media type."""


def test_files_are_listed_paged_and_downloaded(look: BrowserTab, raftdoc_database: Any) -> None:
    content = b"<script>alert(1)</script>\x00\xff"
    for name in ("a/1.txt", "a/2.txt", ODD_NAME):
        raftdoc_database.upload(name, content)

    def shorten_page(route: Route) -> None:
        route.continue_(url=route.request.url.replace("limit=100", "limit=2"))

    look.page.route("**/files?*", shorten_page)
    page = look.open_page(f"data/{raftdoc_database.name}")
    page.get_by_role("link", name="Files", exact=True).click()
    names = page.locator(".file-name")
    expect(names).to_have_text(["a/1.txt", "a/2.txt"])
    page.get_by_role("link", name="Next page").click()
    expect(names).to_have_text([ODD_NAME])
    expect(page.get_by_role("link", name="Next page")).to_have_count(0)
    with page.expect_download() as downloading:
        page.get_by_role("button", name="Download").click()
    assert Path(downloading.value.path()).read_bytes() == content
    page.get_by_role("searchbox").fill("a/2")
    page.get_by_role("button", name="Find").click()
    expect(names).to_have_text(["a/2.txt"])


def test_a_view_says_that_it_is_loading_until_its_data_arrives(look: BrowserTab) -> None:
    held: list[Route] = []
    look.page.route("**/files?*", lambda route: held.append(route))  # noqa: PLW0108  # Playwright rejects built-in methods
    page = look.open_page("data/shop?tab=files")
    expect(page.locator("main > .page").get_by_text("Loading…")).to_be_visible()
    held[0].fulfill(json={"files": [], "cursor": None}, headers={"Raftdoc-Node": "n1"})
    expect(page.get_by_text("This database has no file")).to_be_visible()
    expect(page.get_by_text("Loading…")).to_have_count(0)


def test_an_uploaded_page_is_saved_and_cannot_run_in_the_origin_of_the_node(
    browser: Browser, raftdoc_database: Any
) -> None:
    def remove(*names: str) -> Callable[[Route], None]:
        def respond(route: Route) -> None:
            response = route.fetch()
            route.fulfill(response=response, headers={k: v for k, v in response.headers.items() if k not in names})

        return respond

    signed = raftdoc_database.signed_url("page")
    with browser.new_context() as context:
        page = context.new_page()
        for media_type, content in PAGES.items():
            raftdoc_database.upload("page", content.encode(), content_type=media_type)
            for url in (signed, signed.partition("?")[0]):
                page.goto("about:blank")
                with page.expect_download():
                    page.evaluate("url => { location = url }", url)
                # Even if the browser showed the file, it would be sandboxed.
                with page.route(url, remove("content-disposition")):
                    page.goto(url)
                assert page.evaluate("origin") == "null", media_type
        page.goto(urljoin(signed, "/healthz"))
        assert page.evaluate("localStorage.ran") is None
        # Without both headers the script does run, so the assertions above can fail.
        with page.route(signed, remove("content-disposition", "content-security-policy")):
            page.goto(signed)
        assert page.evaluate("localStorage.ran") == "yes"


def test_a_signed_url_takes_an_upload_and_shows_it_as_an_image(look: BrowserTab, raftdoc_database: Any) -> None:
    upload = raftdoc_database.signed_url("logo", method="PUT", content_type="image/svg+xml")
    download = "/" + raftdoc_database.signed_url("logo").split("/", 3)[3]
    page = look.page
    look.url = urljoin(upload, "/")
    page.goto(urljoin(upload, "/healthz"))
    width = page.evaluate(
        """async ([upload, download, svg]) => {
            await fetch(upload, { method: "PUT", body: new Blob([svg]) });
            const image = Object.assign(new Image(), { src: download });
            await image.decode();
            return image.naturalWidth;
        }""",
        [upload, download, SVG],
    )
    assert (width, page.evaluate("localStorage.ran")) == (7, None)
