"""Measure how smoothly a large collection scrolls in the admin UI, and at what cost. Run it by hand:

    python -m tests.benchmarks.measure_scroll [--documents 1000000]

The script fills a node and scrolls through the table in a headless Chromium: first at reading speed (two screens per
second), then as fast as rows load down to the last document, and then back up through rows that the page has evicted.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from statistics import quantiles
from typing import Any

from playwright.sync_api import CDPSession, Page, sync_playwright

from raftdoc.client.blocking import Client
from raftdoc.testing import LocalCluster
from tests.support.chromium import CHROMIUM, QUIET

BATCH = 20_000
TO_END = "() => Infinity"
STAGES = (
    ("read downwards", "(top, height) => top + height / 30", 10),
    ("to the end", TO_END, 1200),
    ("read upwards", "(top, height) => top - height / 30", 10),
    ("fling upwards", "(top, height) => top - 4 * height", 10),
)
"""Each stage's name, a JavaScript function for the next frame's scroll position, and a time limit in seconds."""
SCROLL = """async ([isToEnd, seconds]) => {
  const area = document.querySelector(".endless"), step = STEP, frames = [], tasks = [];
  const observer = new PerformanceObserver((list) => tasks.push(...list.getEntries().map((entry) => entry.duration)));
  observer.observe({ type: "longtask" });
  const begun = performance.now();
  const last = document.querySelector(".found").textContent.replace(/\\D/g, "");
  let before = await new Promise(requestAnimationFrame), waiting = 0, still = 0;
  while (performance.now() - begun < 1000 * seconds) {
    area.scrollTop = Math.min(step(area.scrollTop, area.clientHeight), area.scrollHeight);
    const now = await new Promise(requestAnimationFrame);
    frames.push(now - before);
    before = now;
    if (area.querySelector(".endless-waiting")) waiting++;
    const row = area.querySelector("tbody tr[data-row]:last-of-type");
    if (isToEnd && row?.getAttribute("aria-rowindex") - 1 >= last && ++still > 30) break;
  }
  observer.disconnect();
  return { frames, tasks, waiting, seconds: (performance.now() - begun) / 1000 };
}"""


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / 100


def fill(client: Client, count: int) -> None:
    documents = client.create_database("shop").collection("orders")
    begun = time.monotonic()
    for first in range(0, count, BATCH):
        documents.insert_many(
            [
                {"_id": f"o{n:08}", "customer": f"c{n % 9973}", "total": n % 500 / 4, "state": "sent"}
                for n in range(first, min(count, first + BATCH))
            ]
        )
    print(f"{count:,} documents written in {time.monotonic() - begun:.0f} s")


def browser_metrics(cdp: CDPSession) -> dict[str, float]:
    """Return the browser's performance metrics. Task durations are CPU time, so other load does not affect them."""
    return {each["name"]: each["value"] for each in cdp.send("Performance.getMetrics")["metrics"]}


def measure(page: Page, cdp: CDPSession, pid: int) -> None:
    titles = ("frames/s", "p50 ms", "p99 ms", "most ms", "long tasks", "work ms", "waiting", "heap MB", "node")
    print(f"{'':16}" + "".join(f"{title:>11}" for title in titles))
    for name, step, seconds in STAGES:
        used_s, worked_s = cpu_s(pid), browser_metrics(cdp)["TaskDuration"]
        told: dict[str, Any] = page.evaluate(SCROLL.replace("STEP", step), [step == TO_END, seconds])
        used, frames = (cpu_s(pid) - used_s) / told["seconds"], sorted(told["frames"])
        cuts = quantiles(frames, n=100)
        work_ms = 1000 * (browser_metrics(cdp)["TaskDuration"] - worked_s) / len(frames)
        cdp.send("HeapProfiler.collectGarbage")
        heap_mb = browser_metrics(cdp)["JSHeapUsedSize"] / 1e6
        print(
            f"{name:16}{len(frames) / told['seconds']:11.0f}{cuts[49]:11.1f}{cuts[98]:11.1f}{frames[-1]:11.0f}"
            f"{len(told['tasks']):11}{work_ms:11.1f}{told['waiting']:11}{heap_mb:11.1f}{used:11.0%}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--documents", type=int, default=1_000_000)
    arguments = parser.parse_args()
    with LocalCluster(nodes=1) as cluster, Client(cluster.urls) as client, sync_playwright() as playwright:
        fill(client, arguments.documents)
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=list(QUIET))
        page = browser.new_page(viewport={"width": 1600, "height": 900})
        cdp = page.context.new_cdp_session(page)
        cdp.send("Performance.enable", {"timeDomain": "threadTicks"})
        page.goto(f"{cluster.urls[0]}/ui/#/data/shop/orders")
        page.get_by_text(f"{arguments.documents:,} found").wait_for(timeout=60_000)
        measure(page, cdp, cluster.pid("n1"))
        print(page.locator(".endless tbody tr[data-row]").last.inner_text())
        browser.close()


if __name__ == "__main__":
    main()
