"""How the page summarizes many values: charts, plots, groups of slow requests, and CSV."""

from __future__ import annotations

import csv
import io
import json
from typing import Any
from urllib.parse import quote

import pytest

from raftdoc.tools.transfer.files.table_output import write_table

from .conftest import BrowserTab, expect

pytestmark = [pytest.mark.extended, pytest.mark.processes]
NOON_MS = 4_102_488_000_000
"""In the future, because the page discards samples that are older than an hour."""


def stub_response(look: BrowserTab, route: str, body: dict[str, Any]) -> None:
    look.page.route(route, lambda route: route.fulfill(json=body, headers={"Raftdoc-Node": "n1"}))


def draw_chart(look: BrowserTab, database: Any, pipeline: list[Any]) -> Any:
    page = look.open_page(f"query/{database.name}/sales?pipeline={quote(json.dumps(pipeline))}")
    page.get_by_role("button", name="Draw a chart").click()
    return page.get_by_role("region", name="Chart")


def test_a_result_is_drawn_as_bars_in_its_order(look: BrowserTab, raftdoc_database: Any) -> None:
    sums = {"Ulm": {"$numberDecimal": "30.5"}, "Lyon": 10, "Porto": -10}
    raftdoc_database["sales"].insert_many([{"city": city, "sum": each} for city, each in sums.items()])
    group = {"$group": {"_id": "$city", "sum": {"$sum": "$sum"}, "count": {"$sum": 1}}}
    chart = draw_chart(look, raftdoc_database, [group, {"$sort": {"sum": -1}}])
    expect(chart.locator(".chart-across span")).to_have_text(["Ulm", "Lyon", "Porto"])
    expect(chart.locator(".chart-up span")).to_have_text(["-10", "0", "10", "20", "30", "40"])
    bars = chart.locator("rect")
    spans = [(float(bar.get_attribute("y")), float(bar.get_attribute("height"))) for bar in bars.all()]
    assert spans == [(19, 61), (60, 20), (80, 20)]
    chart.get_by_label("count", exact=True).check()
    expect(bars).to_have_count(6)
    bars.first.hover()
    expect(chart.get_by_role("status")).to_have_text("Ulmsum 30.5count 1")
    chart.get_by_role("img").press("ArrowRight")
    expect(chart.get_by_role("status")).to_have_text("Lyonsum 10count 1")


def test_dates_are_drawn_as_a_line_to_scale_and_truncation_is_reported(look: BrowserTab, raftdoc_database: Any) -> None:
    days = [{"_id": {"$date": {"$numberLong": str(day * 86_400_000)}}, "sum": day} for day in range(1001)]
    raftdoc_database["sales"].insert_many(days)
    chart = draw_chart(look, raftdoc_database, [{"$sort": {"_id": -1}}])
    expect(chart).to_contain_text("only the first 1,000 documents")
    expect(chart.locator(".chart-across span")).to_have_text(["1970-07", "1971-01", "1971-07", "1972-01", "1972-07"])
    line = chart.locator(".chart-line").get_attribute("d")
    assert (line[:7], line[-6:]) == ("M0 99.9", "L100 0")


def test_a_plot_has_a_time_axis_and_rare_latencies_are_points(look: BrowserTab) -> None:
    rare = [{3: 4.0, 4: 6.0, 20: 8.0}.get(step) for step in range(31)]
    series = {"read_p99_ms": rare, "reads_per_s": [5] * 31}
    node = {"node": "n1", "times_ms": [NOON_MS + 10_000 * step for step in range(31)], "series": series}
    stub_response(look, "**/diagnostics/history*", {"step_ms": 10_000, "nodes": [node], "unreachable": []})
    plots = look.open_page("cluster").locator(".plot")
    latency, reads = (plots.filter(has_text=title) for title in ("Read latency", "Reads per second"))
    expect(latency.locator(".chart-across span")).to_have_count(3)
    assert latency.locator(".chart-points").get_attribute("d").count("M") == 3
    assert latency.locator(".chart-line").get_attribute("d") == ""
    assert reads.locator(".chart-line").get_attribute("d").count("L") == 30
    latency.get_by_role("img").hover()
    expect(latency.get_by_role("status")).to_contain_text("n1 8 ms")
    expect(reads.locator(".plot-moment")).to_have_text(latency.locator(".chart-tip strong").inner_text())


def test_slow_requests_are_grouped_by_shape_and_sorted_by_total_time(look: BrowserTab) -> None:
    scan = {"access": "scan", "estimated_keys": 5000, "sort": "none"}
    common = {"node": "n1", "operation": "find", "database": "shop", "collection": "orders", "status": 200}
    asked = [
        (500, {"filter": {}}),
        (200, {"filter": {"city": {"$in": ["Ulm"]}, "at": {"$date": "2026-01-01T00:00:00Z"}}}),
        (400, {"filter": {"at": 7, "city": {"$in": ["Lyon", "$5"]}}}),
        (100, {"pipeline": [{"$group": {"_id": "$city"}}]}),
        (150, {"pipeline": [{"$group": {"_id": "$state"}}]}),
    ]
    requests = [
        {**common, "started_ms": 0, "took_ms": ms, "query": query, "plan": scan, "docs_examined": 5000}
        for ms, query in asked
    ]
    stub_response(look, "**/diagnostics/slow", {"slow_ms": 100, "requests": requests, "unreachable": []})
    shapes = look.open_page("operations/slow").locator(".slow > li")
    expect(shapes.locator(".slow-head strong")).to_have_text(["600 ms", "500 ms", "150 ms", "100 ms"])
    expect(shapes.first).to_contain_text("300 ms on average, 400 ms at most")
    expect(shapes.first).to_contain_text("An index on at, city may help.")
    expect(shapes.nth(1)).to_contain_text("an index cannot help")


def test_csv_export_matches_the_command_and_escapes_formulas(look: BrowserTab, raftdoc_database: Any) -> None:
    texts = ["=1+1", " @SUM(A1)", "'-2", "\tx", "\uff1dA1", "a;=1", 'say "hi",\nbye', "", "\\.", "é"]
    documents: list[dict[str, Any]] = [{"_id": number, "text": text} for number, text in enumerate(texts)]
    late = {"=name": -3, "at": {"$date": "2026-01-02T03:04:05Z"}, "in": {"big": 2**53 + 1}, "list": [1]}
    documents.append({"_id": 99, **late})
    raftdoc_database["sales"].insert_many(documents)
    page = look.open_page(f"data/{raftdoc_database.name}/sales")
    page.get_by_role("button", name="More").click()
    with page.expect_download() as download:
        page.get_by_role("menuitem", name="Export as CSV").click()
    written, wanted = download.value.path().read_bytes().decode("utf-8-sig"), io.BytesIO()
    write_table(wanted, documents, [["_id"], ["text"], ["=name"], ["at"], ["in", "big"], ["list"]], ",", plain=True)
    assert written == wanted.getvalue().decode()
    assert [row[1] for row in csv.reader(io.StringIO(written))][1:3] == ["'=1+1", "' @SUM(A1)"]
    assert download.value.suggested_filename.endswith("-sales.csv")


def test_no_axis_label_is_cut_off(look: BrowserTab, raftdoc_database: Any) -> None:
    cities = [f"A city with a very long name, number {n}" for n in range(8)]
    raftdoc_database["sales"].insert_many([{"city": city, "sum": 8_888_888} for city in cities])
    chart = draw_chart(look, raftdoc_database, [{"$group": {"_id": "$city", "sum": {"$sum": "$sum"}}}])
    expect(chart.locator(".chart-across span")).to_have_count(len(cities))
    list_cut_labels = """chart => [...chart.querySelectorAll(".chart-up span, .chart-across span")].filter((label) => {
        const [own, all] = [label.getBoundingClientRect(), chart.getBoundingClientRect()];
        const sticksOut = own.left < all.left - 1 || own.right > all.right + 1 || own.bottom > all.bottom + 1;
        return sticksOut || label.scrollWidth > label.clientWidth + 1;
    }).map((label) => label.textContent)"""
    assert chart.locator(".chart").evaluate(list_cut_labels) == []
