"""In a real browser, neither a cross-origin page nor a DNS rebinding attack can access a node."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
import pytest_asyncio
from aiohttp import web

from raftdoc.api.server import HttpServer
from tests.database.world import InProcessCluster
from tests.support.chromium import CHROMIUM, QUIET

from .conftest import SendHttpRequest

PAGE = """<!doctype html><body><script>
const tries = [
  fetch("%(node)s/v1/dbs").then(answer => answer.text()),
  fetch("%(node)s/v1/dbs/shop/collections/orders/docs/1", {mode: "no-cors"}).then(answer => answer.text()),
  fetch("%(node)s/v1/dbs/taken", {method: "POST", mode: "no-cors"}).then(answer => answer.text()),
  fetch("%(node)s/v1/cluster/rebalance", {method: "POST", mode: "no-cors"}).then(answer => answer.text()),
  fetch("%(node)s/v1/dbs/taken", {method: "PUT"}).then(answer => answer.text()),
];
Promise.allSettled(tries).then(results => {
  document.body.textContent = "seen: " + results.map(result => result.value || "nothing").join(", ");
});
</script></body>"""


@pytest_asyncio.fixture
async def page(serve: Callable[[str], Awaitable[HttpServer]]) -> AsyncIterator[tuple[str, int]]:
    """Serve the cross-origin page on its own port. Yield the page's URL and the node's port."""
    node = await serve("n1")

    async def serve_page(_request: web.Request) -> web.Response:
        return web.Response(text=PAGE % {"node": f"http://127.0.0.1:{node.port}"}, content_type="text/html")

    app = web.Application()
    app.router.add_get("/", serve_page)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    assert site._server is not None
    port = site._server.sockets[0].getsockname()[1]  # type: ignore[attr-defined]
    yield f"http://127.0.0.1:{port}/", node.port
    await runner.cleanup()


async def render_in_browser(url: str, folder: Path, *flags: str) -> str:
    """Load a page in headless Chromium, and return its DOM after the scripts have finished."""
    assert CHROMIUM is not None
    as_root = ("--no-sandbox",) if os.geteuid() == 0 else ()
    browser = await asyncio.create_subprocess_exec(
        CHROMIUM,
        "--headless",
        *QUIET,
        *as_root,
        *flags,
        f"--user-data-dir={folder}",
        "--virtual-time-budget=5000",
        "--dump-dom",
        url,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
    )
    shown, _ = await browser.communicate()
    return shown.decode()


@pytest.mark.extended
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine")
async def test_a_foreign_web_page_cannot_access_a_node(
    ask: SendHttpRequest, world: InProcessCluster, page: tuple[str, int], tmp_path: Path
) -> None:
    assert (await ask("PUT", "/v1/dbs/shop", {})).status == 201
    assert (await ask("PUT", "/v1/dbs/shop/collections/orders/docs/1", {"secret": "ink"})).status == 201
    url, port = page
    shown = await render_in_browser(url, tmp_path / "a")
    assert "seen: nothing, nothing, nothing, nothing, nothing" in shown, shown
    names = [database["name"] for database in (await ask("GET", "/v1/dbs")).json()["databases"]]
    assert names == ["shop"]
    rebound = f"http://evil.example:{port}/v1/dbs/shop/collections/orders/docs/1"
    shown = await render_in_browser(rebound, tmp_path / "b", "--host-resolver-rules=MAP evil.example 127.0.0.1")
    assert "this node is not called evil.example" in shown, shown
    assert "ink" not in shown
