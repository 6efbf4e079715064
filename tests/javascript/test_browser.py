"""The JavaScript client in a real browser, whose tabs share six connections, one IndexedDB and their locks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson
import pytest

from raftdoc import Client
from tests.auth.provider import Provider
from tests.support.forked import ForkedCluster
from tests.ui.conftest import PATIENCE_MS, browser  # noqa: F401

from .conftest import CLIENT

if TYPE_CHECKING:
    from playwright.sync_api import Browser, BrowserContext, Page

pytestmark = [pytest.mark.extended, pytest.mark.processes]

PROVIDER = Provider()
OWN = {"filter": {"$or": [{"readers": "$user.name"}, {"readers": "both"}]}}
GRANT = {"database": "app", "collection": "notes", "verbs": {"read": OWN, "write": OWN}}
START = """async ([node, token]) => {
    const { Client } = await import("/raftdoc.js");
    Object.assign(window, { token, shown: null, failures: [] });
    const onWriteError = (error, { body }) => failures.push([error.code, JSON.parse(body)]);
    const send = (...request) => (window.send ?? fetch)(...request);
    window.client = new Client(node, { token: () => window.token, writeStore: "app", onWriteError, fetch: send });
    window.notes = client.database("app").collection("notes");
    window.add = (id, text) =>
        notes.update(id, { $push: { texts: text } }, { context: text }).then(() => "applied", ({ code }) => code);
    window.live = notes.live({}, (found) => (window.shown = found.flatMap(({ texts }) => texts).join(" ")));
}"""
FOLLOW = """void (async () => {
    window.changed = null;
    for await (const { document } of notes.changes()) changed = document?.texts.at(-1) ?? changed ?? "nothing";
})()"""
IS_STORED = """async (count) => {
    const result = (request) => new Promise((resolve) => (request.onsuccess = () => resolve(request.result)));
    const database = await result(indexedDB.open("raftdoc writes app"));
    while ((await result(database.transaction("writes").objectStore("writes").count())) !== count);
    database.close();
}"""
SUSPEND_AT = """([owner, method]) => {
    const object = owner.split(".").reduce((parent, name) => parent[name], window);
    const original = object[method];
    // Stop in a task of its own, as a browser does, before the result of the call is delivered.
    const suspend = () => scheduler.postTask(() => { debugger; }, { priority: "user-blocking" });
    object[method] = function (...parts) {
        object[method] = original;
        suspend();
        return original.apply(this, parts);
    };
}"""
STEPS_OF_AN_ATTEMPT = [
    ("IDBIndex.prototype", "getAll"),
    ("navigator.locks", "query"),
    ("IDBObjectStore.prototype", "put"),
    ("window", "fetch"),
    ("IDBObjectStore.prototype", "delete"),
]
HOLD_REQUEST = """() => {
    window.send = (url, init) => {
        window.send = null;
        window.deliver = async () => (await fetch(url, { ...init, signal: null })).status;
        return new Promise((_, reject) => (init.signal.onabort = () => reject(init.signal.reason)));
    };
}"""


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_: Any) -> None:
        pass


class Site(NamedTuple):
    url: str
    node: str
    root: Client


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    """A locked node, and a page of another origin that has the client."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(QuietHandler, directory=str(CLIENT))) as pages:
        Thread(target=pages.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{pages.server_port}"
        with ForkedCluster(1, settings={"cors-origins": url}) as cluster:
            with Client(cluster.urls) as first:
                first.create_database("app")
                first.create_user("root", password="correct horse", roles=["root"])
            with Client(cluster.urls, user="root", password="correct horse") as root:
                root.create_role("member", grants=[GRANT])
                root.create_issuer("web", **PROVIDER.fixed_settings("member"))
                yield Site(url, cluster.urls[0], root)
        pages.shutdown()


@pytest.fixture
def profile(browser: Browser, site: Site) -> Iterator[BrowserContext]:  # noqa: F811
    for name in ("ada", "bob"):
        site.root["app"]["notes"].put(name, {"readers": f"web:{name}", "texts": [name]})
    errors: list[str] = []
    context = browser.new_context()
    context.set_default_timeout(PATIENCE_MS)
    context.on("weberror", lambda error: errors.append(str(error.error)))
    yield context
    context.close()
    assert errors == []


def load(page: Page, site: Site, user: str) -> Page:
    page.goto(site.url)
    page.evaluate(START, [site.node, PROVIDER.token(user)])
    return page


def wait_until(page: Page, expression: str, value: Any) -> None:
    page.wait_for_function(f"JSON.stringify({expression}) === {orjson.dumps(value).decode()!r}", polling=20)


def go_offline(profile: BrowserContext, site: Site) -> Callable[[], None]:
    """Make the node unreachable, and return the function that ends that. The page still loads, as from a cache."""
    profile.route(f"{site.node}/**", lambda route: route.abort("internetdisconnected"))
    return lambda: profile.unroute(f"{site.node}/**")


def change_user(page: Page, user: str) -> None:
    page.evaluate("(next) => { token = next; client.userChanged(); }", PROVIDER.token(user))


def test_eight_tabs_of_two_users_all_write_and_stay_current(profile: BrowserContext, site: Site) -> None:
    users = ["ada", "bob"] * 4
    tabs = [load(profile.new_page(), site, user) for user in users]
    for number, (tab, user) in enumerate(zip(tabs, users, strict=True)):
        tab.evaluate(FOLLOW)
        wait_until(tab, "shown !== null && changed !== null", True)
        assert tab.evaluate(f"add('{user}', {number})") == "applied"
    for tab, user in zip(tabs, users, strict=True):
        wait_until(tab, "shown", {"ada": "ada 0 2 4 6", "bob": "bob 1 3 5 7"}[user])
        wait_until(tab, "changed", {"ada": 6, "bob": 7}[user])


def test_offline_writes_of_two_tabs_survive_a_reload_and_apply_once_in_order(
    profile: BrowserContext, site: Site
) -> None:
    first, second = (load(profile.new_page(), site, "ada") for _ in range(2))
    for tab in (first, second):
        wait_until(tab, "shown", "ada")
    go_online = go_offline(profile, site)
    # The first write reaches the node, but no response reaches the page.
    with first.expect_event("requestfailed", lambda request: request.method == "PATCH"):
        profile.route(f"{site.node}/**/docs/ada", lambda route: (route.fetch(), route.abort()), times=1)
        first.evaluate("void add('ada', 1)")
    assert site.root["app"]["notes"].get("ada")["texts"] == ["ada", 1]
    second.evaluate("window.results = Promise.all([add('ada', 2), notes.insert({}).catch(({ code }) => code)]); 0")
    second.evaluate(IS_STORED, 3)
    first.evaluate("add('ada', 3); notes.insert({ readers: 'web:bob' }).catch(() => {}); void add('ada', 4)")
    first.evaluate(IS_STORED, 6)

    load(first, site, "ada")
    wait_until(first, "client.listPendingWrites().map(({ context }) => context)", [1, 2, None, 3, None, 4])
    go_online()
    assert second.evaluate("results") == ["applied", "access_denied"]
    for tab in (first, second):
        wait_until(tab, "[shown, client.pendingWrites]", ["ada 1 2 3 4", 0])
    assert first.evaluate("failures") + second.evaluate("failures") == [["access_denied", {"readers": "web:bob"}]]


@pytest.mark.parametrize("leave", ["location.assign('about:blank')", "token = null; client.userChanged()"])
def test_another_tab_sends_the_stored_writes_of_a_tab_that_leaves(
    profile: BrowserContext, site: Site, leave: str
) -> None:
    first, second = (load(profile.new_page(), site, "ada") for _ in range(2))
    for tab in (first, second):
        wait_until(tab, "shown", "ada")
    # The request neither arrives nor fails, as on a slow network.
    first.route(f"{site.node}/**/docs/ada", lambda route: None)
    with first.expect_request("**/docs/ada"):
        first.evaluate("void add('ada', 1)")
    first.evaluate(leave)
    wait_until(second, "shown", "ada 1")


def test_a_suspended_tab_blocks_no_other_tab_and_repeats_nothing_when_it_wakes(
    profile: BrowserContext, site: Site
) -> None:
    suspended, active = (profile.new_page() for _ in range(2))
    active.add_init_script("{ const { setInterval: every } = window; setInterval = (run, ms) => every(run, ms / 20); }")
    for tab in (suspended, active):
        wait_until(load(tab, site, "ada"), "shown", "ada")
    debugger, pauses = profile.new_cdp_session(suspended), []
    debugger.on("Debugger.paused", pauses.append)
    debugger.send("Debugger.enable")
    texts: list[str] = ["ada"]

    def write_while_suspended(name: str) -> None:
        while not pauses:
            active.evaluate("0")
        pauses.clear()
        assert active.evaluate(f"add('ada', 'after-{name}')") == "applied"
        debugger.send("Debugger.resume")
        assert suspended.evaluate(f"Promise.all([result, add('ada', 'awake-{name}')])") == ["applied"] * 2
        texts.extend([name, f"after-{name}", f"awake-{name}"])

    for step in STEPS_OF_AN_ATTEMPT:
        # Reload, so that no step of an earlier attempt is counted.
        load(suspended, site, "ada")
        wait_until(suspended, "shown !== null", True)
        suspended.evaluate(SUSPEND_AT, step)
        suspended.evaluate(f"void (window.result = add('ada', '{step[1]}'))")
        write_while_suspended(step[1])

    # A request that the network delivers only after all later writes.
    suspended.evaluate(HOLD_REQUEST)
    suspended.evaluate("void (window.result = add('ada', 'late'))")
    wait_until(suspended, "send", None)
    suspended.evaluate("void setTimeout(() => { debugger; })")
    write_while_suspended("late")
    assert suspended.evaluate("deliver()") == 200
    assert site.root["app"]["notes"].get("ada")["texts"] == texts


def test_a_store_that_has_failed_to_open_or_was_closed_is_opened_again(profile: BrowserContext, site: Site) -> None:
    tab = profile.new_page()
    tab.add_init_script("indexedDB.open = () => { throw new DOMException('The disk is busy.'); }")
    load(tab, site, "ada")
    assert tab.evaluate("add('ada', 1)") == "storage_failed"
    tab.evaluate("indexedDB.open = (name) => (window.opening = IDBFactory.prototype.open.call(indexedDB, name)); 0")
    assert tab.evaluate("add('ada', 2)") == "applied"
    # No `close` event reports this.
    tab.evaluate("opening.result.close()")
    assert tab.evaluate("Promise.all([3, 4, 5].map((text) => add('ada', text)))") == ["applied"] * 3
    wait_until(tab, "shown", "ada 2 3 4 5")


def test_stored_writes_wait_for_their_user_while_another_is_logged_in(profile: BrowserContext, site: Site) -> None:
    site.root["app"]["notes"].put("both", {"readers": "both", "texts": []})
    tab = load(profile.new_page(), site, "ada")
    wait_until(tab, "shown", "ada")
    go_online = go_offline(profile, site)
    tab.evaluate("void (window.result = add('both', 'from-ada'))")
    tab.evaluate(IS_STORED, 1)

    change_user(tab, "bob")
    assert tab.evaluate("async () => [await result, shown, client.pendingWrites]") == ["user_changed", "", 0]
    go_online()
    assert tab.evaluate("add('both', 'from-bob')") == "applied"
    wait_until(tab, "shown", "bob from-bob")

    change_user(tab, "ada")
    wait_until(tab, "[shown, client.pendingWrites]", ["ada from-bob from-ada", 0])
    site.root["app"]["notes"].delete("both")

    tab.evaluate("new Promise((resolve) => (indexedDB.deleteDatabase('raftdoc writes app').onsuccess = resolve))")
    assert tab.evaluate("add('ada', 'after-deletion')") == "applied"
