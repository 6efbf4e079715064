"""The shop example stays consistent when a node and a worker are killed under load, and its page works in a browser."""

from __future__ import annotations

import importlib
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils

from raftdoc import AsyncClient, Client, migrate_async
from raftdoc.testing import LocalCluster
from tests.support.chromium import CHROMIUM

pytestmark = [pytest.mark.processes, pytest.mark.one_node]
RUN = Path(__file__).parents[2] / "examples" / "shop" / "run.py"


@pytest.mark.extended
def test_no_order_is_lost_doubled_or_oversold_and_each_is_packed_once() -> None:
    command = [sys.executable, str(RUN), "--seconds", "6", "--port", "0"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert "killed n" in done.stdout
    assert "killed a worker" in done.stdout
    assert "prices, and undo restored them" in done.stdout
    assert "the books agree: no order lost, none doubled, nothing oversold, all packed and mailed once" in done.stdout
    assert "50 carts that were left standing are forgotten" in done.stdout
    confirmed = re.search(r"^(\d+) orders confirmed", done.stdout, re.MULTILINE)
    assert confirmed is not None
    assert int(confirmed.group(1)) > 0


@contextmanager
def open_shop() -> Iterator[str]:
    """Run the shop for the duration of the context, and yield the URL of its page."""
    command = [sys.executable, str(RUN), "--seconds", "3", "--buyers", "2", "--port", "0", "--keep"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as shop:
        try:
            assert shop.stdout is not None
            url = ""
            for line in shop.stdout:
                if line.startswith("the page: "):
                    url = line.removeprefix("the page: ").strip()
                if line.startswith("serving the page"):
                    break
            assert url, "the shop ended before it had a page"
            yield url
        finally:
            shop.terminate()


def run_chromium(*flags: str, url: str) -> str:
    assert CHROMIUM is not None
    base = [CHROMIUM, "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run"]
    command = [*base, "--virtual-time-budget=4000", *flags, url]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium: apt-get install chromium")
def test_the_page_shows_goods_stock_and_nodes_in_a_browser(tmp_path: Path) -> None:
    with open_shop() as url:
        page = run_chromium("--dump-dom", url=url)
        shot = tmp_path / "page.png"
        run_chromium(f"--screenshot={shot}", "--window-size=1000,900", url=url)
    assert page.count("Order one</button>") == 20
    assert page.count("Similar</button>") == 20
    assert page.count('<img src="/picture/p') == 20
    assert "Amber ink<" in page
    assert "Ada's inks<" in page
    assert page.count('class="node"') == 3
    assert re.search(r">n[123] leads<", page)
    assert re.search(r">[1-9]\d* orders, [1-9]\d* goods sold<", page)
    assert shot.stat().st_size > 10_000


@pytest.fixture(scope="module")
def urls(raftdoc_cluster: LocalCluster) -> Iterator[list[str]]:
    """The tests share the shop's database, so that it is migrated only once."""
    yield raftdoc_cluster.urls
    with Client(raftdoc_cluster.urls) as client:
        client.drop_database("shop")


@pytest.fixture
async def shop(urls: list[str], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    monkeypatch.syspath_prepend(str(RUN.parent))
    model = importlib.import_module("model")
    async with AsyncClient(urls) as client:
        shop = model.Shop(client)
        await shop.set_up()
        await shop.offer("p", merchant="m", name="P", price_cents=1, stock=5)
        yield shop
        for name in await shop.database.list_collection_names():
            if not name.startswith("_"):
                await shop.database[name].delete_many({})


async def test_a_retried_checkout_returns_the_original_order(shop: Any) -> None:
    line = importlib.import_module("model").Line
    await shop.put_in_cart("m", "u", line("p", 2))
    assert await shop.check_out("m", "first", "u") == "confirmed"
    # Retry as if the response was lost, after the user has filled a new cart.
    await shop.put_in_cart("m", "u", line("p", 4))
    assert await shop.check_out("m", "first", "u") == "confirmed"
    assert (await shop.products.get("p"))["stock"] == 3
    assert await shop.check_out("m", "second", "u") == "sold out"
    assert (await shop.carts.get("m/u"))["lines"] == {"p": 4}
    assert await shop.check_out("m", "third", "nobody") == "empty"


@pytest.mark.extended
async def test_workers_whose_leases_have_expired_add_no_parcel_and_no_mail(shop: Any, tmp_path: Path) -> None:
    worker = importlib.import_module("worker")
    await shop.place("m", "o", "u", [importlib.import_module("model").Line("p", 1)])
    first, second, last = [await shop.packing.lease(timedelta(hours=hours)) for hours in (-1, -1, 1)]
    assert await shop.packing.lease(timedelta(hours=1)) is None
    for job, parcel_count in ((first, 0), (last, 1), (last, 1), (second, 1)):
        await worker.pack(shop, job)
        assert await shop.parcels.count_documents({}) == await shop.outbox.jobs.count_documents({}) == parcel_count
    for job in [await shop.outbox.lease(timedelta(hours=-1)) for _ in range(2)]:
        await worker.send_mail(shop, tmp_path, job)
    assert await shop.packing.jobs.count_documents({}) == await shop.outbox.jobs.count_documents({}) == 0
    assert [path.read_text() for path in tmp_path.glob("*.txt")] == ["m/o is on its way"]


@pytest.mark.extended
async def test_an_order_of_another_tenant_takes_no_goods(shop: Any) -> None:
    lines = [importlib.import_module("model").Line("p", 1)]
    assert await shop.place("m", "o", "u", lines) == "confirmed"
    assert await shop.place("other", "o", "u", lines) == "sold out"


@pytest.mark.extended
async def test_the_second_migration_makes_existing_addresses_unique(shop: Any, tmp_path: Path) -> None:
    await shop.database.drop_collection("_migrations")
    await shop.users.drop()
    shutil.copy(RUN.with_name("migrations") / "0001_collections.py", tmp_path)
    await migrate_async(shop.database, tmp_path)
    await shop.users.put("ada", {"email": "Ada@example.org"})
    await shop.set_up()
    assert not await shop.register("eve", "ADA@example.org")


async def test_the_counts_of_a_product_that_is_listed_twice_are_added(shop: Any) -> None:
    line = importlib.import_module("model").Line
    assert await shop.place("m", "o", "u", [line("p", 2), line("p", 1)]) == "confirmed"
    assert (await shop.orders.get("m/o")).lines == {"p": 3}
    assert await shop.place("m", "more", "u", [line("p", 2), line("p", 1)]) == "sold out"


async def test_an_order_with_a_negative_quantity_is_rejected(shop: Any) -> None:
    with pytest.raises(ValueError, match="at least 1"):
        await shop.place("m", "o", "u", [importlib.import_module("model").Line("p", -3)])


async def test_an_order_that_the_page_sends_again_is_placed_once(shop: Any) -> None:
    app = importlib.import_module("page").make_app(shop)
    async with test_utils.TestClient(test_utils.TestServer(app)) as browser:
        for _ in range(2):
            answer = await browser.post("/order", json={"product": "p", "order": "7"})
            assert (await answer.json())["state"] == "confirmed"
    assert (await shop.products.get("p"))["stock"] == 4


async def test_the_page_finds_a_new_product_by_its_words_and_similar_ones_in_stock(shop: Any) -> None:
    await shop.open_stall("m", "M")
    for name, hue, stock in (("Red ink", 0, 1), ("Rose ink", 1, 0), ("Blue paper", 9, 1), ("Amber paper", 2, 1)):
        await shop.offer(name.split()[0], merchant="m", name=name, price_cents=1, stock=stock, look=[hue, 0, 0])
    async with test_utils.TestClient(test_utils.TestServer(importlib.import_module("page").make_app(shop))) as browser:

        async def listed_product_ids(**query: str) -> list[str]:
            return [each["_id"] for each in (await (await browser.get("/state", params=query)).json())["products"]]

        assert await listed_product_ids(search="rose inks") == ["Rose", "Red"]
        assert await listed_product_ids(like="Red") == ["Amber", "Blue"]
        assert await listed_product_ids(like="p") == await listed_product_ids(like="missing") == []


async def test_the_facets_of_a_search_count_its_products_and_narrow_it_down(shop: Any) -> None:
    await shop.open_stall("ada", "Ada's inks")
    for id_, merchant, price in (("a", "ada", 100), ("b", "ada", 250), ("c", "bob", 149)):
        await shop.offer(id_, merchant=merchant, name="Ink", price_cents=price, stock=1)
    async with test_utils.TestClient(test_utils.TestServer(importlib.import_module("page").make_app(shop))) as browser:

        async def search(**chosen: str) -> tuple[list[str], dict[str, int]]:
            state = await (await browser.get("/state", params={"search": "ink", **chosen})).json()
            return sorted(each["_id"] for each in state["products"]), {
                each["label"]: each["count"] for each in state["facets"]
            }

        assert await search() == (["a", "b", "c"], {"Ada's inks": 2, "bob": 1, "0.00 to 1.49": 2, "from 2.50": 1})
        assert await search(merchant="ada", price="0") == (["a"], {"Ada's inks": 1, "0.00 to 1.49": 1})
        assert await search(merchant="nobody") == ([], {})


@pytest.mark.extended
def test_a_run_stopped_before_its_audit_does_not_report_success_or_leave_a_worker() -> None:
    command = [sys.executable, str(RUN), "--seconds", "100", "--buyers", "1", "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as shop:
        assert shop.stdout is not None
        assert any(line.startswith("the page: ") for line in shop.stdout)
        shop.terminate()
        # The workers share the output, so it ends only if none of them is left running.
        shop.communicate(timeout=120)
    assert shop.returncode == 130
