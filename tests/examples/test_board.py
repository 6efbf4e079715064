"""The task board, run by its own command, with users in a real browser. With `--long`, it runs from a built wheel."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qs, urlsplit
from zipfile import ZipFile

import pytest

from raftdoc import AccessDenied, Client
from tests.cli.dev_process import wait_until
from tests.ui.conftest import PATIENCE_MS, browser, expect  # noqa: F401

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Locator, Page, Route

    from raftdoc.client.blocking import Database

pytestmark = [
    pytest.mark.extended,
    pytest.mark.processes,
    pytest.mark.skipif(find_spec("oidc_provider_mock") is None, reason="needs the extra test"),
]
REPOSITORY = Path(__file__).resolve().parents[2]
PICTURE = REPOSITORY / "docs" / "guide" / "admin-page.png"
MARKUP = '<img src=x onerror="alert(1)"> & <b>ink</b>'
DRAFT = "Order paper"
ANSWERS = {"What": "Research", "Whom": "grace"}
"""The answers to the prompts for a team and for a member, by their first word."""


class Board(NamedTuple):
    url: str
    nodes: dict[str, tuple[str, int]]
    """The URL and the process id of each node."""
    password: str

    @property
    def urls(self) -> list[str]:
        return [url for url, _ in self.nodes.values()]


def unpack_wheel(folder: Path) -> Path:
    """Build the wheel, and return a folder with its contents."""
    shutil.copytree(REPOSITORY / "raftdoc", folder / "raftdoc", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("README.md", "LICENSE", "pyproject.toml"):
        shutil.copy(REPOSITORY / name, folder)
    build = "from setuptools import build_meta; build_meta.build_wheel('.')"
    subprocess.run([sys.executable, "-c", build], cwd=folder, check=True, capture_output=True)
    with ZipFile(*folder.glob("*.whl")) as wheel:
        wheel.extractall(folder / "installed")
    return folder / "installed"


@pytest.fixture(scope="module")
def board(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[Board]:
    installed = unpack_wheel(tmp_path_factory.mktemp("wheel")) if pytestconfig.getoption("--long") else REPOSITORY
    command = [sys.executable, REPOSITORY / "examples" / "board" / "run.py", "--port", "0"]
    path = os.pathsep.join([str(installed), *sys.path])
    environment = os.environ | {"PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": ""}
    with subprocess.Popen(command, cwd=installed, env=environment, stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout is not None
            printed = ""
            while not (url := re.search(r"the board: (\S+)", printed)):
                printed += (line := program.stdout.readline())
                assert line, printed
            found = re.findall(r"node (\w+): (\S+)/ui/, process (\d+)", printed)
            nodes = {name: (address, int(pid)) for name, address, pid in found}
            yield Board(url[1], nodes, re.findall(r"root: (\S+)", printed)[0])
        finally:
            program.terminate()
    assert program.returncode == 0


@pytest.fixture
def root(board: Board) -> Iterator[Client]:
    with Client(board.urls, user="root", password=board.password) as client:
        yield client


@pytest.fixture
def data(root: Client) -> Database:
    """The board's database, without tasks and files."""
    root["board"]["tasks"].delete_many({})
    for file in [*root["board"].files()]:
        root["board"].delete_file(file.name)
    return root["board"]


@pytest.fixture
def log_in(browser: Browser, board: Board, data: Database) -> Iterator[Callable[[str], Page]]:  # noqa: F811
    errors: list[str] = []

    def open_board(user: str) -> Page:
        page = browser.new_context().new_page()
        page.set_default_timeout(PATIENCE_MS)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("dialog", lambda dialog: dialog.accept(ANSWERS.get(dialog.message[:4], "")))
        # The provider's login page links to a style sheet on the internet.
        page.route(re.compile(r"^https?://(?!127\.0\.0\.1:)"), lambda route: route.abort())
        page.goto(board.url)
        visit_provider(page, user)
        return page

    yield open_board
    for context in browser.contexts:
        context.close()
    assert errors == []


def visit_provider(page: Page, user: str) -> None:
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url("**/authorize?*")
    (challenge,) = parse_qs(urlsplit(page.url).query)["code_challenge"]
    with page.expect_request("**/token") as exchange:
        page.get_by_role("button", name=user).click()
    # The mock provider does not check PKCE.
    (verifier,) = parse_qs(exchange.value.post_data)["code_verifier"]
    assert urlsafe_b64encode(sha256(verifier.encode()).digest()).decode().rstrip("=") == challenge
    expect(page.get_by_role("status")).to_have_text("Live")


def add_task(page: Page, title: str) -> None:
    page.get_by_label("New task").fill(title)
    page.get_by_role("button", name="Add task").click()


def wait_until_saved(page: Page) -> None:
    """Wait until no edit is pending. A card is shown before it is saved."""
    expect(page.get_by_role("status")).to_have_text("Live")


def column(page: Page, name: str) -> Locator:
    return page.get_by_role("region", name=name)


def move_leader(root: Client, node: str) -> bool:
    """Return whether a node leads the board's database. If another one does, start a transfer."""
    (group,) = (group for group in root.cluster()["groups"] if group["database"] == "board")
    if group["leader"] not in (node, None):
        root.transfer_leader(group["id"], node)
    return bool(group["leader"] == node)


def expire_token(route: Route) -> None:
    """Send a write with a token that the node rejects."""
    route.continue_(headers=route.request.headers | {"authorization": "Bearer expired"})


def new_task(title: str, second: int = 0) -> dict[str, object]:
    moved_at = datetime.fromtimestamp(second, UTC)
    fields = {"status": "todo", "previousStatus": "todo", "assignee": None, "attachments": [], "movedAt": moved_at}
    return {"team": "design", "title": title, **fields}


def connect_as(page: Page, board: Board) -> Client:
    """Return a client with the page's token, as a user who bypasses the page has."""
    return Client(board.urls, token=page.evaluate("sessionStorage.getItem('token')"))


def choose_file(page: Page, path: Path = PICTURE, meanwhile: Callable[[], object] = lambda: None) -> None:
    with page.expect_file_chooser() as chooser:
        # A second click at the same place could count as a double click.
        column(page, "To do").get_by_role("button", name="Attach").press("Enter")
    meanwhile()
    chooser.value.set_files(path)


def wait_for_picture(page: Page) -> None:
    page.wait_for_function("document.querySelector('.card img')?.naturalWidth > 0")


def press(page: Page, title: str, button: str) -> None:
    page.get_by_role("listitem").filter(has_text=title).get_by_role("button", name=button).press("Enter")


def test_offline_edits_are_shown_survive_a_reload_and_are_applied_or_reported(
    log_in: Callable[[str], Page], board: Board, data: Database
) -> None:
    data["tasks"].insert_many([new_task("Mine"), new_task("Contested")])
    page = log_in("grace")
    nodes = re.compile("|".join(f"{url}/" for url in board.urls))

    def go_offline() -> None:
        page.route(nodes, lambda route: route.abort())
        page.reload()

    expect(page.locator("h3")).to_have_count(2)
    go_offline()
    add_task(page, "New")
    for title, button in ("Mine", "Start"), ("Mine", "Delete"), ("Contested", "Delete"), ("New", "Start"):
        press(page, title, button)
    expect(page.get_by_role("status")).to_have_text("Offline, 5 unsaved")
    data["tasks"].update_one({"title": "Contested"}, {"$set": {"status": "doing", "movedAt": datetime.now(UTC)}})
    page.reload()
    expect(page.get_by_role("status")).to_have_text("Offline, 5 unsaved")
    expect(page.get_by_role("button", name="Log out")).to_be_visible()
    expect(column(page, "In progress").locator(".unsaved")).to_have_text(["Unsaved: Add, Start"])
    expect(column(page, "Deleted").locator(".unsaved")).to_have_text(["Unsaved: Delete", "Unsaved: Start, Delete"])

    page.unroute(nodes)
    expect(page.get_by_role("status")).to_have_text("Live")
    expect(page.get_by_role("log")).to_contain_text('Delete "Contested" was not saved. Someone else has changed')
    expect(page.locator(".count")).to_have_text(["0", "2", "0", "1"])
    statuses = {task["title"]: task["status"] for task in data["tasks"].find({})}
    assert statuses == {"Mine": "deleted", "Contested": "doing", "New": "doing"}

    go_offline()
    add_task(page, "Too late")
    membership = data["members"].get("grace")
    data["members"].delete("grace")
    try:
        page.unroute(nodes)
        expect(page.get_by_role("log")).to_contain_text(re.compile('Add "Too late" .* removed from the team'))
        expect(page.get_by_role("alert")).to_contain_text("You are no longer in the team Design")
    finally:
        data["members"].put("grace", membership)


def test_mistakes_are_explained_and_nothing_grants_access_after_a_logout(
    log_in: Callable[[str], Page], board: Board, data: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    upload = {"file": "design/x/plan.pdf", "name": "plan.pdf", "type": "", "uploader": "board:grace", "uploaded": False}
    data["tasks"].insert_one(new_task("a") | {"attachments": [upload]})
    data["people"].delete(ada := sha256(b"board:ada").hexdigest())
    page = log_in("ada")
    wait_until(lambda: data["people"].count_documents({"_id": ada}) == 1, "the record of a new user")
    expect(page.locator(".attachments")).to_contain_text("plan.pdf (waiting for the upload by grace)")
    add_task(page, "  ")
    expect(page.get_by_role("alert")).to_contain_text("needs a title")
    for button, question, answer, role, message in [
        ("Invite", "Whom", "Grace", "log", 'Invite "Grace" was not saved. Nobody with this id'),
        ("Invite", "Whom", "ada", "alert", "You cannot invite yourself"),
        ("New team", "What", "x" * 201, "alert", "at most 200 characters"),
    ]:
        monkeypatch.setitem(ANSWERS, question, answer)
        page.get_by_role("button", name=button).click()
        expect(page.get_by_role(role)).to_contain_text(message)
    with page.expect_event("dialog", lambda dialog: dialog.default_value == "x" * 201):
        page.get_by_role("button", name="New team").click()

    choose_file(page)
    wait_for_picture(page)
    data["tasks"].insert_one(new_task("b", 1))
    expect(page.locator("h3")).to_have_text(["b", "a"])
    expect(page.get_by_role("button", name="Attach").last).to_be_focused()
    with page.expect_download() as download:
        page.locator(".card img").click()
    assert download.value.path().read_bytes() == PICTURE.read_bytes()
    for url in download.value.url, page.locator(".card img").get_attribute("src"):
        assert not page.evaluate("(url) => fetch(url).then(() => true, () => false)", url)

    with page.expect_popup() as popup:
        page.evaluate("open(location.href)")
    away = popup.value
    expect(away.locator("h3")).to_have_count(2)
    away.goto(f"{board.urls[1]}/livez")
    page.get_by_role("button", name="Log out").click()
    page.wait_for_url("**/end_session")
    page.get_by_role("button", name="End session").click()
    visit_provider(page, "linus")
    away.go_back()
    expect(away.get_by_role("button", name="Log in")).to_be_visible()
    assert (away.evaluate("sessionStorage.length"), away.locator("h3").count()) == (0, 0)


@pytest.mark.long
def test_an_owner_invites_and_removes_a_member(log_in: Callable[[str], Page], board: Board, data: Database) -> None:
    linus, grace = log_in("linus"), log_in("grace")
    expect(linus.get_by_text("You are not in a team yet")).to_be_visible()
    linus.get_by_role("button", name="New team").click()
    add_task(linus, "Fold proteins")
    expect(linus.get_by_text("You are not in a team yet")).to_be_hidden()
    linus.get_by_role("button", name="Invite").click()
    expect(grace.locator("#invitations")).to_contain_text("linus invites you to Research")
    with connect_as(grace, board) as client:
        assert client["board"]["tasks"].count_documents({}) == 0
        grace.get_by_role("button", name="Accept").click()
        grace.get_by_label("Team", exact=True).select_option(label="Research")
        expect(grace.locator("h3")).to_have_text(["Fold proteins"])
        expect(grace.get_by_role("button", name="Invite")).to_be_hidden()

        linus.get_by_role("button", name="Remove grace").click()
        expect(grace.locator("option")).to_have_text(["Design"])
        expect(grace.locator("h3")).to_have_count(0)
        assert client["board"]["tasks"].count_documents({}) == 0
    data["teams"].delete_many({"name": "Research"})


@pytest.mark.long
def test_a_double_click_changes_one_card_and_a_delete_can_be_undone(
    log_in: Callable[[str], Page], data: Database
) -> None:
    data["tasks"].insert_many([new_task(title, -second) for second, title in enumerate("abcd")])
    page = log_in("ada")
    for button, target, title in [("Start", "In progress", "a"), ("Delete", "Deleted", "b")]:
        column(page, "To do").get_by_role("button", name=button).first.hover()
        for click_count in (1, 2):
            page.mouse.down(click_count=click_count)
            page.mouse.up(click_count=click_count)
            expect(column(page, target).locator("h3")).to_have_text([title])
    # Writes keep their order, so this one follows any that a second click has made.
    page.get_by_role("button", name="Undo").first.click()
    wait_until_saved(page)
    expect(column(page, "To do").locator("h3")).to_have_text(["b", "c", "d"])
    expect(page.locator(".count")).to_have_text(["3", "1", "0", "0"])


@pytest.mark.long
def test_every_task_of_a_long_column_can_be_reached(log_in: Callable[[str], Page], data: Database) -> None:
    titles = [str(number) for number in range(55)]
    data["tasks"].insert_many([new_task(title, -int(title)) for title in titles])
    page = log_in("ada")
    expect(page.locator("h3")).to_have_text(titles[:50])
    page.get_by_role("button", name="Older").click()
    expect(page.locator("h3")).to_have_text(titles[50:])
    data["tasks"].delete_many({"title": {"$in": titles[:5]}})
    expect(page.locator("h3")).to_have_text(titles[5:])
    expect(page.locator("nav button:visible")).to_have_count(0)


@pytest.mark.long
def test_a_renewed_login_loses_nothing_and_the_next_user_inherits_nothing(
    log_in: Callable[[str], Page], data: Database
) -> None:
    page = log_in("ada")

    def type_draft_and_expire(route: Route) -> None:
        page.get_by_label("New task").fill(DRAFT)
        expire_token(route)

    def let_login_expire(title: str) -> None:
        # Unlike real providers, the mock returns no ID token for a refresh token.
        page.route("**/tasks/docs", type_draft_and_expire, times=1)
        add_task(page, title)
        expect(page.get_by_role("alert")).to_contain_text("Your login has expired")
        assert "Ada" not in page.content()

    let_login_expire("First")
    visit_provider(page, "ada")
    expect(page.locator("h3")).to_have_text(["First"])
    wait_until_saved(page)
    expect(page.get_by_label("New task")).to_have_value(DRAFT)

    id_token = page.evaluate("sessionStorage.getItem('token')")

    def add_id_token(route: Route) -> None:
        response = route.fetch()
        assert response.ok, response.text()
        route.fulfill(response=response, json=response.json() | {"id_token": id_token})

    page.route("**/token", add_id_token, times=1)
    page.route("**/token", lambda route: route.fulfill(status=503), times=1)
    page.route("**/tasks/docs", expire_token, times=1)
    add_task(page, "Second")
    expect(page.locator("h3")).to_have_text(["Second", "First"])
    wait_until_saved(page)

    let_login_expire("Not as grace")
    visit_provider(page, "grace")
    expect(page.get_by_label("New task")).to_have_value("")
    assert DRAFT not in page.evaluate("JSON.stringify(sessionStorage)")
    add_task(page, "Third")
    expect(page.locator("h3")).to_have_text(["Third", "Second", "First"])
    wait_until_saved(page)

    with page.expect_popup() as popup:
        page.evaluate("open(location.href)")
    expect(popup.value.locator("h3")).to_have_count(3)
    page.get_by_role("button", name="Log out").click()
    page.wait_for_url("**/end_session")
    page.get_by_role("button", name="End session").click()
    for tab in (page, popup.value):
        expect(tab.get_by_role("button", name="Log in")).to_be_visible()
        assert (tab.evaluate("sessionStorage.length"), tab.locator("h3").count()) == (0, 0)
    with page.expect_request("**/authorize?*prompt=login*"):
        visit_provider(page, "ada")
    expect(page.locator("h3")).to_have_text(["Third", "Not as grace", "Second", "First"])


@pytest.mark.long
def test_an_upload_shows_progress_can_be_repeated_and_leaves_no_orphan(
    log_in: Callable[[str], Page], data: Database, tmp_path: Path
) -> None:
    data["tasks"].insert_many([new_task("a")])
    page = log_in("ada")
    (large := tmp_path / "large.bin").write_bytes(bytes(8 * 2**20))
    network = page.context.new_cdp_session(page)
    conditions = {"offline": False, "latency": 0, "downloadThroughput": -1}
    network.send("Network.enable")
    network.send("Network.emulateNetworkConditions", conditions | {"uploadThroughput": 2**16})
    choose_file(page, large)
    page.wait_for_function("document.querySelector('.card progress')?.position > 0")
    with page.expect_event("dialog", lambda dialog: dialog.type == "beforeunload"):
        page.reload()
    network.send("Network.emulateNetworkConditions", conditions | {"uploadThroughput": -1})
    expect(page.locator(".attachments")).to_contain_text("large.bin (incomplete)")
    page.get_by_role("button", name="Remove large.bin").click()
    expect(page.get_by_role("status")).to_have_text("Live")

    cors = {"Access-Control-Allow-Origin": "*"}
    page.route("**/files/*", lambda route: route.fulfill(status=413, headers=cors), times=1)
    choose_file(page)
    expect(page.get_by_role("alert")).to_contain_text("could not be attached")
    choose_file(page)
    wait_for_picture(page)
    expect(page.get_by_role("alert")).to_be_empty()
    expect(page.locator(".attachments .remove")).to_have_count(1)

    choose_file(page, meanwhile=lambda: data["tasks"].update_many({}, {"$set": {"status": "deleted"}}))
    expect(page.get_by_role("alert")).to_contain_text("its task has been deleted")
    assert len([*data.files()]) == 1
    with page.expect_response(lambda response: response.request.method == "DELETE"):
        column(page, "Deleted").get_by_role("button", name="Delete").click()
    assert [*data.files()] == []

    def delete_task(route: Route) -> None:
        data["tasks"].delete_many({})
        route.continue_()

    add_task(page, "Deleted during the upload")
    page.route("**/files/*", delete_task, times=1)
    with page.expect_response(lambda response: response.request.method == "DELETE"):
        choose_file(page)
    assert [*data.files()] == []


@pytest.mark.long
def test_messages_about_the_connection_disappear_when_it_returns(log_in: Callable[[str], Page], board: Board) -> None:
    page = log_in("ada")
    nodes = re.compile("|".join(f"{url}/" for url in board.urls))
    page.route(nodes, lambda route: route.abort())
    page.reload()
    expect(page.get_by_role("status")).to_have_text("Offline")
    page.unroute(nodes)
    expect(page.get_by_role("status")).to_have_text("Live")
    expect(page.get_by_role("alert")).to_be_empty()

    page.context.set_offline(True)
    # Chromium's emulation leaves open streams alone. Another page needs a new one.
    page.evaluate("document.querySelector('.older').click()")
    add_task(page, "First")
    add_task(page, "Second")
    expect(page.get_by_role("status")).to_have_text("Offline, 2 unsaved")
    expect(page.get_by_role("alert")).to_have_text(
        "There is no connection. Your changes will be saved when it returns."
    )
    page.context.set_offline(False)
    expect(page.locator("h3")).to_have_text(["Second", "First"])
    expect(page.get_by_role("status")).to_have_text("Live")
    expect(page.get_by_role("alert")).to_be_empty()


@pytest.mark.long
def test_a_team_shares_its_board_through_a_failover_and_a_stranger_sees_nothing(
    log_in: Callable[[str], Page], board: Board, root: Client
) -> None:
    ada, grace, linus = (log_in(user) for user in ("ada", "grace", "linus"))
    add_task(ada, MARKUP)
    expect(column(grace, "To do").locator("h3")).to_have_text([MARKUP])
    choose_file(grace)
    wait_for_picture(ada)

    with connect_as(linus, board) as stranger, connect_as(grace, board) as member:
        outside, inside = stranger["board"], member["board"]
        for name in ("teams", "members", "tasks", "fs.files", "fs.chunks"):
            assert outside[name].count_documents({}) == 0
        invitation = {"team": "design", "user": "board:linus", "joined": False}
        for write in (
            lambda: outside["tasks"].put("mine", new_task("Mine")),
            lambda: outside.upload("design/a.txt", b"Mine"),
            lambda: outside["members"].put("mine", invitation),
            lambda: outside["teams"].put("design", {"name": "Mine", "owner": "board:linus"}),
            lambda: inside["members"].put("friend", invitation),
            lambda: inside["members"].update_one({"_id": "grace"}, {"$set": {"team": "legal"}}),
            lambda: inside["teams"].update_one({"_id": "design"}, {"$set": {"owner": "board:grace"}}),
        ):
            with pytest.raises(AccessDenied):
                write()

    # Every page uses the first node. Make it the leader, so that its loss ends the streams and needs an election.
    wait_until(lambda: move_leader(root, "n1"), "n1 as the leader")
    os.kill(board.nodes["n1"][1], signal.SIGKILL)
    add_task(grace, "After the crash")
    ada.get_by_role("listitem").filter(has_text="ink").get_by_role("button", name="Start").click()
    for page in (ada, grace):
        expect(column(page, "To do").locator("h3")).to_have_text(["After the crash"])
        expect(column(page, "In progress").get_by_role("listitem")).to_contain_text(["Ada Lovelace"])
        expect(page.locator(".count")).to_have_text(["1", "1", "0", "0"])
    expect(linus.locator("h3")).to_have_count(0)
    grace.reload()
    wait_for_picture(grace)
