"""Take the screenshot of the admin page for the README and the manual. Run this after the page's look has changed:

    python -m tests.ui.screenshot

It needs Playwright and Chromium, like the other UI tests.
"""

from __future__ import annotations

import random
from pathlib import Path

from playwright.sync_api import sync_playwright

from raftdoc import Client
from raftdoc.testing import LocalCluster
from tests.support.chromium import CHROMIUM, QUIET

PICTURE = Path(__file__).resolve().parents[2] / "docs" / "guide" / "admin-page.png"


def fill(client: Client) -> None:
    chance = random.Random(1)
    shop = client.create_database("shop")
    shop["stock"].insert_many([{"_id": item, "qty": 100} for item in ("ink", "pad", "pen")])
    shop["orders"].insert_many(
        [
            {
                "_id": f"o{number:04}",
                "customer": chance.choice(["ada", "bob", "eve", "ines", "noor"]),
                "city": chance.choice(["Lyon", "Porto", "Turku", "Ulm"]),
                "state": chance.choice(["open", "paid", "sent"]),
                "total": chance.randrange(500, 20_000) / 100,
            }
            for number in range(1200)
        ]
    )


def main() -> None:
    with LocalCluster(1) as cluster, Client(cluster.urls) as client, sync_playwright() as playwright:
        fill(client)
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=list(QUIET))
        page = browser.new_page(viewport={"width": 1000, "height": 440}, reduced_motion="reduce")
        page.goto(f"{cluster.urls[0]}/ui/#/data/shop/orders")
        page.get_by_text("o0003").wait_for()
        page.screenshot(path=PICTURE)
        browser.close()


if __name__ == "__main__":
    main()
