"""The Operations page, driven by clicks: the slow log and its explanations, and access control."""

from __future__ import annotations

import json
import re
from http.client import HTTPConnection
from typing import TYPE_CHECKING, Any

import pytest

from raftdoc.testing import LocalCluster
from tests.support.forked import ForkedCluster

from .conftest import BrowserTab, expect, open_tab
from .test_slips import press_and_hold

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytestmark = [pytest.mark.extended, pytest.mark.processes]


def test_missing_index_of_a_slow_query_is_suggested_and_created(look: BrowserTab, raftdoc_database: Any) -> None:
    things = raftdoc_database.collection("things")
    things.insert_many([{"_id": f"{n:05}", "kind": f"k{n % 500}"} for n in range(5000)])
    page = look.open_page("operations/slow")
    page.get_by_role("button", name="Change").click()
    page.get_by_role("spinbutton").fill("1")
    page.get_by_role("button", name="Set").click()
    expect(page.get_by_text("Requests that took 1 ms or longer")).to_be_visible()
    list(things.find({"kind": "k7"}))
    page.reload()  # Faster than waiting for the next poll.
    slow = page.locator(".slow > li").filter(has_text='"k7"').first
    expect(slow).to_contain_text("It read the whole collection: 5,000 documents")
    slow.get_by_role("button", name="Why, and what helps").click()
    expect(slow.get_by_text("With an index on kind")).to_be_visible()
    slow.get_by_role("button", name="Create this index").click()
    expect(page.get_by_role("link", name="See it being built")).to_be_visible()
    page = look.open_page("operations/indexes")
    expect(page.locator("tr").filter(has_text=raftdoc_database.name)).to_contain_text("kind_1")


def test_a_slow_query_is_not_run_again_without_its_variables(look: BrowserTab) -> None:
    query = {"filter": {"city": "PORTO"}, "let": {"least": 5}}
    request = {"id": "n1-1", "node": "n1", "operation": "find", "database": "shop", "collection": "orders"}
    requests = [{**request, "started_ms": 0, "took_ms": 200, "status": 200, "query": query}]
    answer = {"slow_ms": 100, "requests": requests, "unreachable": []}
    look.page.route("**/diagnostics/slow", lambda route: route.fulfill(json=answer, headers={"Raftdoc-Node": "n1"}))
    slow = look.open_page("operations/slow").locator(".slow > li")
    expect(slow).to_contain_text("PORTO")
    assert "The page cannot run it again: only MongoDB clients can send let." in slow.inner_text()
    expect(slow.get_by_role("button")).to_have_count(0)


def test_a_request_in_progress_is_cancelled(
    look: BrowserTab, raftdoc_cluster: LocalCluster, raftdoc_database: Any
) -> None:
    upload = HTTPConnection(raftdoc_cluster.urls[1].removeprefix("http://"), timeout=60)
    upload.putrequest("PUT", f"/v1/dbs/{raftdoc_database.name}/files/film")
    upload.putheader("Content-Length", "10")
    upload.endheaders(b"begin")
    look.speed_up_polling()
    page = look.open_page("operations/requests")
    row = page.locator("tr").filter(has_text=raftdoc_database.name)
    expect(row).to_contain_text("put file")
    row.get_by_role("button", name="Cancel").click()
    page.get_by_role("button", name="Cancel the request").click()
    expect(page.get_by_text("The request is cancelled.")).to_be_visible()
    upload.send(b"-end.")
    answer = upload.getresponse()
    assert (answer.status, json.loads(answer.read())["code"]) == (409, "cancelled")
    upload.close()
    expect(row).to_have_count(0)


def test_the_first_user_locks_the_cluster_and_makes_a_token(browser: Browser) -> None:
    with ForkedCluster(nodes=1) as cluster:
        look = open_tab(browser, cluster.urls[0])
        page = look.open_page("operations/users")
        page.get_by_role("button", name="Create the first user").click()
        page.get_by_label("Name").fill("ada")
        page.get_by_label("Password").fill("correct horse")
        page.get_by_role("button", name="Add", exact=True).click()
        # From now on the page itself has to log in.
        expect(page.get_by_role("dialog", name="The cluster is locked now")).to_be_visible()
        page.get_by_label("User", exact=True).fill("ada")
        page.get_by_label("Password", exact=True).fill("correct horse")
        page.get_by_role("button", name="Log in").click()
        expect(page.get_by_text("The cluster is locked")).to_be_visible()
        page = look.open_page("operations/tokens")
        page.get_by_role("button", name="Create a token").click()
        page.get_by_label("Name").fill("web")
        # The browser resends the request, as it does after a broken connection.
        request = press_and_hold(page, "Create", "PUT", "**/tokens/web")
        token = request.fetch().json()["token"]
        request.continue_()
        expect(page.get_by_role("textbox", name="The token web")).to_have_value(token)
        look.page.context.close()
        assert look.faults == []


def test_the_slow_log_claims_no_full_scan_and_no_shards_without_evidence(look: BrowserTab) -> None:
    request = {"id": "n1-1", "node": "n1", "database": "shop", "collection": "orders", "started_ms": 0, "status": 200}
    scans = [{"access": "scan", "estimated_keys": count} for count in (0, 1200)]
    requests = [
        {
            **request,
            "operation": f"op{n}",
            "took_ms": 200 - n,
            "query": {"limit": 50},
            "docs_examined": 51,
            "plan": plan,
        }
        for n, plan in enumerate([*scans, None])
    ]
    answer = {"slow_ms": 100, "requests": requests, "unreachable": []}
    look.page.route("**/diagnostics/slow", lambda route: route.fulfill(json=answer, headers={"Raftdoc-Node": "n1"}))
    slow = look.open_page("operations/slow").locator(".slow")
    expect(slow.get_by_text("It read without an index: 51 documents")).to_have_count(2)
    assert not re.search("whole collection|shard", slow.inner_text())


def test_the_usage_of_a_database_is_shown(look: BrowserTab, raftdoc_database: Any) -> None:
    raftdoc_database.collection("things").insert_many([{} for _ in range(1234)])
    look.speed_up_polling()
    page = look.open_page("operations/usage")
    page.get_by_role("button", name="Total").click()
    expect(page.locator("tr").filter(has_text=raftdoc_database.name).locator("td").nth(3)).to_have_text("1,234")


def test_a_search_index_is_not_shown_as_having_no_entries(look: BrowserTab, raftdoc_database: Any) -> None:
    products = raftdoc_database.collection("products")
    products.insert_many([{"name": f"product {n}"} for n in range(400)])
    products.create_index({"name": "text"})
    look.speed_up_polling()
    row = look.open_page("operations/indexes").locator("tr").filter(has_text=raftdoc_database.name)
    expect(row.locator("td").nth(1)).to_have_text("–")


def test_live_changes_show_the_end_of_a_generated_id(look: BrowserTab, raftdoc_database: Any) -> None:
    things = raftdoc_database.collection("things")
    things.put("first", {})
    page = look.open_page(f"live/{raftdoc_database.name}/things")
    page.get_by_role("button", name="Follow the changes").click()
    id = "01a2d947-6f3d-7000-8000-0123456789ab"
    # Changes may be missed until the node has started the feed, so write until one appears.
    while not page.locator(".change a").count():
        things.put(id, {})
        page.wait_for_timeout(100)
    link = page.locator(".change a").first
    expect(link).to_have_text(id)
    end, whole = link.get_by_text(id[-17:]).bounding_box(), link.bounding_box()
    assert end is not None
    assert whole is not None
    assert end["x"] + end["width"] <= whole["x"] + whole["width"] + 1
