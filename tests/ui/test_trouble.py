"""The page loses no user input while nodes fail, join and leave, or when a session expires."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftdoc import Client
from raftdoc.client.control import call
from raftdoc.testing import LocalCluster, LocalIssuer
from tests.cli.dev_process import wait_for_leader, wait_until
from tests.integration.processes import free_port
from tests.support.forked import QUICK_FAILOVER, ForkedCluster

from .conftest import PATIENCE_MS, BrowserTab, expect, open_tab
from .test_data import IMPORT, OF_A_NODE, import_one_document, result_of_import

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Locator, Page, Route

pytestmark = [pytest.mark.extended, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with ForkedCluster(nodes=3, settings=QUICK_FAILOVER) as cluster:
        yield cluster


def connected_peers(node: str) -> set[str]:
    """Return the nodes that a node is connected to."""
    return {member["id"] for member in call("GET", f"{node}/v1/cluster").json()["members"] if member["alive"]}


def fill_document_editor(page: Page, text: str) -> None:
    page.get_by_label("Document as JSON").fill(text)


def open_document(look: BrowserTab, address: str, shown: str) -> Page:
    page = look.open_page(address)
    expect(page.get_by_label("Document as JSON")).to_have_value(shown)
    return page


@pytest.mark.long
def test_save_succeeds_after_the_leader_is_killed(browser: Browser, cluster: LocalCluster) -> None:
    with Client(cluster.urls) as client:
        orders = client.create_database("shop").collection("orders")
        orders.put("a", {"n": 1})
        leader = wait_for_leader(cluster.urls[0], "shop")
        here = next(node for node in cluster.nodes if node != leader)
        look = open_tab(browser, cluster.url(here))
        page = open_document(look, 'data/shop/orders?id="a"', '{\n  "_id": "a",\n  "n": 1\n}')
        fill_document_editor(page, '{"n": 2}')
        cluster.kill(leader)
        page.get_by_role("button", name="Save").click()
        expect(page.get_by_text("Saved", exact=True)).to_be_visible()
        assert orders.get("a") == {"_id": "a", "n": 2}
        look.open_page("cluster")
        expect(page.get_by_text(f"{leader} does not answer").first).to_be_visible()
        cluster.start(leader)
        # Check only this finding: the page may also report slow disks or busy CPUs on the test machine.
        expect(page.get_by_text(f"{leader} does not answer")).to_have_count(0)
    page.context.close()
    assert look.faults == []


def test_save_waits_until_the_node_serving_the_page_is_back(browser: Browser, cluster: LocalCluster) -> None:
    with Client(cluster.urls) as client:
        orders = client.create_database("lone").collection("orders")
        orders.put("a", {"n": 1})
        here, there = cluster.nodes[:2]
        wait_until(lambda: there in connected_peers(cluster.url(here)), f"a link from {here} to {there}")
        look = open_tab(browser, cluster.url(here))
        page = open_document(look, 'data/lone/orders?id="a"', '{\n  "_id": "a",\n  "n": 1\n}')
        expect(page.locator(".cluster-name")).not_to_be_empty()
        fill_document_editor(page, '{"n": 2}')
        cluster.kill(here)
        page.get_by_role("button", name="Save").click()
        banner = page.locator(".banner")
        expect(banner).to_contain_text(f"{here} does not answer")
        other = banner.get_by_role("link", name=there)
        assert str(other.get_attribute("href")).startswith(f"{cluster.url(there)}/ui/#/data/lone/orders")
        cluster.start(here)
        expect(page.get_by_text("Saved", exact=True)).to_be_visible()
        expect(banner).to_be_empty()
        assert orders.get("a") == {"_id": "a", "n": 2}
    page.context.close()
    assert look.faults == []


def test_node_joins_with_the_displayed_command_and_can_be_removed(
    browser: Browser, cluster: LocalCluster, tmp_path: Path
) -> None:
    look = open_tab(browser, cluster.urls[0])
    look.speed_up_polling()
    page = look.open_page("members")
    page.get_by_role("button", name="Add a node").click()
    command = page.get_by_label("The command that starts the node").input_value()
    page.keyboard.press("Escape")
    for told, real in {
        "\\\n": "",
        "SECRET": str(cluster.secret_file),
        "/var/lib/raftdoc": str(tmp_path),
        "ADDRESS:8101": f"127.0.0.1:{free_port()}",
        "ADDRESS:7101": f"127.0.0.1:{free_port()}",
    }.items():
        assert told in command
        command = command.replace(told, real)
    with (tmp_path / "log").open("wb") as log:
        joined = subprocess.Popen([sys.executable, "-m", *shlex.split(command)], stdout=log, stderr=log)
    try:
        row = page.get_by_role("row", name="n4")
        expect(row.get_by_role("cell", name="member")).to_be_visible()
        row.get_by_role("button", name="Drain n4").click()
        page.get_by_role("dialog").get_by_role("button", name="Drain").click()
        row.get_by_role("button", name="End the drain").click()
        page.get_by_role("dialog").get_by_role("button", name="End the drain").click()
        expect(row.get_by_role("cell", name="member")).to_be_visible()
        row.get_by_role("button", name="Remove n4").click()
        page.get_by_label("to confirm").fill("n4")
        page.get_by_role("button", name="Remove the node").click()
        expect(page.get_by_text("remove-n4")).to_be_visible()
        expect(page.locator(".operations")).to_contain_text("done")
        assert joined.wait(PATIENCE_MS / 1000) == 78
        page.get_by_role("button", name="Add a node").click()
        expect(page.get_by_label("The command that starts the node")).to_have_value(re.compile("--node n5 "))
    finally:
        joined.kill()
        joined.wait()
    page.context.close()
    assert look.faults == []


def test_leadership_can_be_transferred_from_the_members_page(browser: Browser, cluster: LocalCluster) -> None:
    with Client(cluster.urls) as client:
        client.create_database("moved")
    look = open_tab(browser, cluster.urls[0])
    page = look.open_page("members")
    choice = page.get_by_label("Leader of moved")
    expect(choice).not_to_have_value("none")
    leader = choice.input_value()
    to = next(node for node in cluster.nodes if node != leader)
    choice.select_option(to)
    page.get_by_role("button", name="Transfer").click()
    # The key reflects the leader that the node reports, not the option that was selected.
    expect(page.locator(f'[aria-label="Leader of moved"][data-key$="-{to}"]')).to_be_visible()
    page.context.close()
    assert look.faults == []


@pytest.fixture(scope="module")
def locked() -> Iterator[LocalCluster]:
    with ForkedCluster(nodes=1) as cluster:
        with Client(cluster.urls) as client:
            client.create_database("shop").collection("orders").put("a", {"n": 1})
            client.create_user("ada", password="correct horse", roles=["root"])
        yield cluster


def log_in(page: Page | Locator, password: str, user: str = "ada") -> None:
    page.get_by_label("User").fill(user)
    page.get_by_label("Password").fill(password)
    page.get_by_role("button", name="Log in").click()


def test_cluster_with_authentication_requires_login_and_keeps_unsaved_edits(
    browser: Browser, locked: LocalCluster
) -> None:
    look = open_tab(browser, locked.urls[0])
    page = look.open_page('data/shop/orders?id="a"')
    log_in(page, "wrong")
    expect(page.get_by_text("User and password do not match")).to_be_visible()
    log_in(page, "correct horse")
    expect(page.get_by_label("Document as JSON")).to_have_value('{\n  "_id": "a",\n  "n": 1\n}')
    assert page.evaluate("document.cookie") == ""
    page.reload()
    expect(page.get_by_label("Document as JSON")).to_have_value('{\n  "_id": "a",\n  "n": 1\n}')
    fill_document_editor(page, '{"n": 2}')
    # Block the periodic polls, so that the save is the request that discovers the expired session.
    page.route(re.compile("/v1/(cluster|diagnostics)"), lambda _route: None)
    prompt = page.get_by_role("dialog", name="Your session has ended")
    page.route("**/v1/me", lambda route: route.continue_() if prompt.count() else route.abort())
    page.context.clear_cookies()
    page.get_by_role("button", name="Save").click()
    expect(prompt).to_be_visible()
    log_in(page, "correct horse")
    expect(page.get_by_text("Saved", exact=True)).to_be_visible()
    page.unroute("**/v1/me")
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_role("button", name="Log in")).to_be_visible()
    page.context.close()
    assert look.faults == []


def log_in_elsewhere(look: BrowserTab, user: str, password: str) -> None:
    """Replace the session cookie, as a login in another tab does."""
    headers = {"Raftdoc-Page": "1", "Authorization": f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"}
    assert look.page.request.post(f"{look.url}/v1/login", headers=headers).ok


def test_import_retried_as_another_user_is_not_reported_as_unwritten(browser: Browser, locked: LocalCluster) -> None:
    with Client(locked.urls, user="ada", password="correct horse") as client:

        def drop_response_and_change_user(route: Route) -> None:
            route.fetch()
            log_in_elsewhere(look, "ada", "correct horse")
            route.abort()

        client.create_user("bea", password="battery staple", roles=["owner@shop"])
        client["shop"].create_collection("caps")
        look = open_tab(browser, locked.urls[0])
        page = look.open_page("data/shop/caps")
        log_in(page, "battery staple", "bea")
        expect(page.get_by_text("No documents yet")).to_be_visible()
        # The retry comes before the page notices the other user.
        page.route("**/v1/me", lambda _route: None)
        page.route(IMPORT, lambda route: route.continue_())
        page.route(IMPORT, drop_response_and_change_user, times=1)
        import_one_document(page)
        told = result_of_import(page)
        page.context.close()
        count = client["shop"]["caps"].count_documents({})
        client["shop"].drop_collection("caps")
    assert (count, "may be there" in told, "not written" in told) == (1, True, False), told


def test_next_user_gets_nothing_of_the_previous_one(browser: Browser, locked: LocalCluster) -> None:
    with Client(locked.urls, user="ada", password="correct horse") as client:
        client.create_user("ben", password="battery staple", roles=["root"])
        client.create_user("nia", password="battery staple")
        look = open_tab(browser, locked.urls[0])
        page = look.open_page("query/shop/orders?filter=secret")
        log_in(page, "correct horse")
        expect(page.get_by_text("No document matches")).to_be_visible()
        look.open_page("operations/users")
        page.get_by_role("button", name="Delete the user nia").click()
        page.get_by_role("dialog").get_by_role("button", name="Delete").evaluate("button => { window.last = button }")
        page.context.clear_cookies()
        # A poll may have noticed the end of the session, and hidden the button.
        page.evaluate("last.click()")
        prompt = page.get_by_role("dialog", name="Your session has ended")
        expect(prompt).to_be_visible()
        page.keyboard.press("Escape")
        expect(prompt).to_be_visible()
        assert "nia" not in page.locator("body").inner_text()
        log_in(prompt, "battery staple", "ben")
        expect(page.locator(".user-name")).to_have_text("ben")
        assert "secret" not in page.evaluate("JSON.stringify([localStorage, sessionStorage])")
        # The deletion that waited for the login was not sent as the next user.
        assert client.user("nia")["name"] == "nia"
    expect(look.open_page("operations/users").get_by_role("region", name="Users")).to_be_visible()
    log_in_elsewhere(look, "nia", "battery staple")
    page.evaluate("dispatchEvent(new Event('focus'))")
    expect(page.locator(".user-name")).to_have_text("nia")
    assert "ada" not in page.locator("main").inner_text()
    page.context.close()
    assert look.faults == []


def test_issuers_and_visitors_are_shown_with_their_roles_and_changed(browser: Browser, locked: LocalCluster) -> None:
    def submit(button: str) -> None:
        page.get_by_role("dialog").get_by_role("button", name=button).click()
        expect(page.get_by_role("dialog")).to_have_count(0)

    with Client(locked.urls, user="ada", password="correct horse") as client:
        client.create_role("public", [{"database": "shop", "verbs": ["read"]}])
        client.create_role("member", [], roles=["public"])
        LocalIssuer(client, roles=["member"])
        look = open_tab(browser, locked.urls[0])
        page = look.open_page("operations/users")
        log_in(page, "correct horse")
        page.get_by_role("button", name="Admit visitors").click()
        page.get_by_role("dialog").get_by_label("Roles").fill("public")
        submit("Admit")
        expect(page.get_by_text("Visitors get in without a login, with these roles: public")).to_be_visible()
        expect(page.get_by_text("all visitors, all users of test (through member)")).to_be_visible()
        assert call("GET", f"{look.url}/v1/me").json()["user"] == "anonymous:visitor"
        page.get_by_role("button", name="Delete the issuer anonymous").click()
        submit("Delete")
        expect(page.get_by_text("everybody has to log in")).to_be_visible()
        # A change keeps the other settings, and a ban that the page has not seen.
        page.get_by_role("button", name="Change the issuer test").click()
        client.ban_user("test", "eve")
        (before,) = client.issuers()
        page.get_by_role("dialog").get_by_label("Roles").fill("public")
        submit("Change")
        assert client.issuers() == [before | {"roles": ["public"]}]
    page.context.close()
    assert look.faults == []


def test_read_only_user_sees_data_and_is_shown_the_missing_permission(browser: Browser, locked: LocalCluster) -> None:
    with Client(locked.urls, user="ada", password="correct horse") as client:
        client.create_user("eve", password="battery staple", roles=["read@shop"])
    look = open_tab(browser, locked.urls[0])
    page = look.open_page("")
    log_in(page, "battery staple", "eve")
    page.get_by_role("link", name="shop").click()
    page.get_by_role("link", name="orders").first.click()
    page.get_by_role("button", name="a", exact=True).click()
    fill_document_editor(page, '{"n": 3}')
    page.get_by_role("button", name="Save").click()
    expect(page.locator(".panel").get_by_text("Ask somebody with the role root")).to_be_visible()
    # Clicking a link does not discard unsaved input.
    page.get_by_role("link", name="Cluster").click()
    page.get_by_role("dialog", name="Leave without saving?").get_by_role("button", name="Cancel").click()
    expect(page.get_by_label("Document as JSON")).to_have_value('{"n": 3}')
    expect(page).to_have_url(re.compile("data/shop/orders"))
    page.get_by_role("link", name="Cluster").click()
    page.get_by_role("button", name="Leave").click()
    expect(page.get_by_role("heading", name="All nodes answer")).to_be_visible()
    page.context.close()
    assert look.faults == []


def test_export_warns_when_a_row_filter_limits_its_documents(browser: Browser, locked: LocalCluster) -> None:
    grant = {"database": "shop", "collection": "orders", "verbs": {"read": {"filter": {"customer": "$user.name"}}}}
    with Client(locked.urls, user="ada", password="correct horse") as client:
        client.create_user("uma", password="battery staple", grants=[grant])
    look = open_tab(browser, locked.urls[0])
    page = look.open_page("data/shop/orders")
    log_in(page, "battery staple", "uma")
    with page.expect_download() as download:
        page.get_by_role("button", name="Export").click()
    assert download.value.suggested_filename == "shop-orders-filtered.ndjson"
    assert "the filter of a grant" in page.get_by_role("dialog").inner_text()
    page.context.close()
    assert look.faults == []


def test_page_offers_only_once_to_rewrite_a_document_hidden_by_a_row_filter(
    browser: Browser, locked: LocalCluster
) -> None:
    grant = {"database": "shop", "verbs": {"read": {"filter": {"of": "$user.name"}}, "write": {}}}
    with Client(locked.urls, user="ada", password="correct horse") as client:
        client.create_user("wes", password="battery staple", grants=[grant])
        tasks = client["shop"]["tasks"]
        tasks.put("sweep", {"of": "wes"})
        page = open_tab(browser, locked.urls[0]).open_page("data/shop/tasks")
        log_in(page, "battery staple", "wes")
        page.get_by_role("button", name="sweep").click()
        page.get_by_label("Document as JSON").fill("{done: true}")
        tasks.put("sweep", {"of": "eve"})
        for name in ("Save", "Write it again"):
            page.get_by_role("button", name=name, exact=True).click()
        expect(page.get_by_text("exists, but you may not read it")).to_be_visible()
        assert tasks.get("sweep") == {"_id": "sweep", "of": "eve"}
        client["shop"].drop_collection("tasks")
    page.context.close()


def test_user_without_data_access_is_not_told_that_the_cluster_is_empty(browser: Browser, locked: LocalCluster) -> None:
    with Client(locked.urls, user="ada", password="correct horse") as client:
        client.create_user("mia", password="battery staple", roles=["monitor"])
    look = open_tab(browser, locked.urls[0])
    page = look.open_page("cluster")
    log_in(page, "battery staple", "mia")
    expect(page.get_by_text("0 databases that you may see")).to_be_visible()
    expect(page.get_by_role("rowheader", name="Group 1")).to_be_visible()
    expect(page.get_by_role("rowheader", name="Catalog")).to_have_count(1)
    look.open_page("data")
    expect(page.get_by_text("There is no database that you may see")).to_be_visible()
    look.open_page("operations/backups")
    expect(page.get_by_text("No database that you may see is backed up")).to_be_visible()
    page.get_by_role("button", name="Back up a database").click()
    expect(page.get_by_text("There is no database that you may see.")).to_be_visible()
    for address, things in ("query", "collection"), ("operations/indexes", "indexes"), ("operations/tokens", "tokens"):
        look.open_page(address)
        expect(page.get_by_text(f"no {things} that you may see")).to_be_visible()
    page.context.close()
    assert look.faults == []


def test_database_with_only_hidden_collections_is_not_shown_as_empty(browser: Browser, locked: LocalCluster) -> None:
    with Client(locked.urls, user="ada", password="correct horse") as client:
        grant = {"database": "shop", "collection": "reports", "verbs": ["read"]}
        client.create_user("rex", password="battery staple", grants=[grant])
    look = open_tab(browser, locked.urls[0])
    page = look.open_page("data/shop")
    log_in(page, "battery staple", "rex")
    expect(page.get_by_text("This database has no collection that you may see")).to_be_visible()
    page.context.close()
    assert look.faults == []


def test_editing_a_user_preserves_large_integers_in_grant_filters(browser: Browser, locked: LocalCluster) -> None:
    own = {"read": {"filter": {"customer": 2**53 + 1}}}
    with Client(locked.urls, user="ada", password="correct horse") as client:
        client.create_user("bob", grants=[{"database": "shop", "collection": "orders", "verbs": own}])
        look = open_tab(browser, locked.urls[0])
        page = look.open_page("operations/users")
        log_in(page, "correct horse")
        page.get_by_role("button", name="Change the user bob").click()
        page.get_by_role("dialog").get_by_label("Roles").fill("monitor")
        page.get_by_role("button", name="Change", exact=True).click()
        expect(page.locator("tr").filter(has_text="bob")).to_contain_text("monitor")
        assert client.user("bob")["grants"][0]["verbs"] == own
    page.context.close()
    assert look.faults == []


def test_adding_a_user_or_a_role_does_not_replace_one_that_exists(browser: Browser, locked: LocalCluster) -> None:
    with Client(locked.urls, user="ada", password="correct horse") as client:
        look = open_tab(browser, locked.urls[0])
        page = look.open_page("operations/users")
        log_in(page, "correct horse")
        page.get_by_role("button", name="Add a user").click()
        # The list on the page does not have this user.
        client.create_user("dan", roles=["read"])
        page.get_by_label("Name").fill("dan")
        page.get_by_role("button", name="Add", exact=True).click()
        expect(page.get_by_text("There is a user dan already")).to_be_visible()
        assert client.user("dan")["roles"] == ["read"]
        page.get_by_role("button", name="Cancel").click()
        for verb in ("read", "write"):
            page.get_by_role("button", name="Add a role").click()
            page.get_by_label("Name").fill("clerk")
            page.get_by_label("Rights (JSON)").fill(f'[{{"database": "shop", "verbs": ["{verb}"]}}]')
            page.get_by_role("button", name="Add", exact=True).click()
        expect(page.get_by_text("There is a role clerk already")).to_be_visible()
        assert "write" not in str(client.role("clerk")["grants"])
    page.context.close()
    assert look.faults == []


def test_changing_a_password_does_not_restore_concurrently_revoked_permissions(
    browser: Browser, locked: LocalCluster
) -> None:
    with Client(locked.urls, user="ada", password="correct horse") as client:
        client.create_user("cid", roles=["read"], grants=[{"database": "shop", "verbs": ["write"]}])
        look = open_tab(browser, locked.urls[0])
        page = look.open_page("operations/users")
        log_in(page, "correct horse")
        page.get_by_role("button", name="Change the user cid").click()
        client.change_user("cid", roles=[], grants=[])
        page.get_by_label("Password").fill("battery staple")
        page.get_by_role("button", name="Change", exact=True).click()
        expect(page.get_by_role("dialog")).to_have_count(0)
        user = client.user("cid")
        assert (user["has_password"], user["roles"], user["grants"]) == (True, [], [])
    page.context.close()
    assert look.faults == []


def test_rebalance_preview_describes_added_and_removed_replicas(look: BrowserTab) -> None:
    step = {"group": 1, "database": "shop", "kind": "replica", "why": "it must"}
    steps = [step | {"from": source, "to": target} for source, target in ((None, "n2"), ("n3", None), ("n1", "n2"))]
    page = look.open_page("members")
    page.route("**/v1/cluster/rebalance", lambda route: route.fulfill(headers=OF_A_NODE, json={"steps": steps}))
    page.get_by_role("button", name="Rebalance").click()
    told = ["n2 gets a copy", "n3 loses its copy", "a copy moves from n1 to n2"]
    expect(page.get_by_role("dialog").get_by_role("listitem")).to_contain_text(told)


def test_cluster_view_is_marked_stale_when_the_node_lags_behind_the_catalog(look: BrowserTab) -> None:
    cluster = look.page.request.get(f"{look.url}/v1/cluster").json()
    cluster["groups"][0]["commit_index"] = 0
    look.page.route("**/v1/cluster", lambda route: route.fulfill(headers=OF_A_NODE, json=cluster))
    expect(look.open_page("cluster").get_by_text("This view is old")).to_be_visible()
    look.page.unroute("**/v1/cluster")


def test_page_shows_a_stale_warning_while_refresh_fails(look: BrowserTab) -> None:
    look.speed_up_polling()
    page = look.open_page("members")
    expect(page.get_by_role("region", name="Nodes")).to_be_visible()
    problem = {"code": "no_leader", "status": 503, "detail": "the catalog has no leader"}
    page.route("**/cluster/members", lambda route: route.fulfill(status=503, json=problem))
    expect(page.get_by_text("This page shows an earlier state")).to_be_visible()
    page.unroute("**/cluster/members")
    expect(page.get_by_text("This page shows an earlier state")).to_have_count(0)
    page.route("**/v1/**", lambda route: route.abort())
    expect(page.locator("header .health")).to_have_text("No connection")


def test_stale_node_states_are_not_shown_as_current_after_quorum_loss(look: BrowserTab) -> None:
    """A node of a locked cluster that has lost the majority returns an error to every user."""
    look.page.clock.install()
    page = look.open_page("cluster")
    heading = page.get_by_role("heading", name="The state of the cluster is not known")
    nodes = page.get_by_role("region", name="Nodes and data")
    expect(nodes).to_be_visible()
    problem = {"code": "deadline_exceeded", "status": 504, "detail": "no quorum"}
    page.route("**/v1/**", lambda route: route.fulfill(status=504, json=problem))
    page.clock.fast_forward(10_000)
    expect(page.locator("header .health")).to_have_text("The state of the cluster is not known")
    expect(heading).to_be_visible()
    expect(page.locator(".state-now")).to_contain_text("no quorum")
    expect(nodes).to_have_count(0)
    page.unroute("**/v1/**")
    page.clock.fast_forward(10_000)
    expect(nodes).to_be_visible()
    expect(heading).to_have_count(0)
    page.route("**/v1/**", lambda route: route.abort())
    page.clock.fast_forward(10_000)
    expect(heading).to_be_visible()


def test_database_size_is_not_shown_as_a_partial_sum_when_a_shard_size_is_unknown(look: BrowserTab) -> None:
    cluster = look.page.request.get(f"{look.url}/v1/cluster").json()
    catalog = cluster["groups"][0]
    cluster["groups"][1:] = [
        catalog | {"id": id, "database": "wide", "part": part, "document_bytes": size}
        for id, part, size in ((1, None, 0), (2, 1, 500), (3, 2, None))
    ]
    look.page.route("**/v1/cluster", lambda route: route.fulfill(headers=OF_A_NODE, json=cluster))
    expect(look.open_page("cluster").locator(".map-data th").filter(has_text="500")).to_have_text(
        [re.compile("shard 1")]
    )
    look.page.unroute("**/v1/cluster")


def test_database_replica_list_includes_the_replicas_of_its_shards(look: BrowserTab) -> None:
    parts = [{"replicas": ["n3", "n1"]}, {"replicas": ["n2", "n4"]}]
    databases = [{"name": "wide", "created_ms": 0, "replicas": ["n1", "n2"], "parts": parts}]
    look.page.route("**/v1/dbs", lambda route: route.fulfill(headers=OF_A_NODE, json={"databases": databases}))
    expect(look.open_page("data").locator("tr[data-key=wide]")).to_contain_text("n1, n2, n3, n4")
    look.page.unroute("**/v1/dbs")
