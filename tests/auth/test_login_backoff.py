"""Guessing a password is slow on every way to log in, and does not lock out the user's own programs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from inspect import isawaitable

import pytest
from aiohttp import encode_basic_auth

from raftdoc.api.server import HttpServer
from raftdoc.auth.authenticator import Credential
from raftdoc.auth.login_backoff import DELAY_MS_MAX, FAILURES_BEFORE_BACKOFF, LoginBackoff, LoginSource
from raftdoc.errors import LoginRequired, LoginSlowed, RaftdocError
from raftdoc.limits import NS_PER_MS
from tests.api.wire import Wire
from tests.database.world import InProcessCluster

from .conftest import PASSWORD, SendHttpRequest

HERE, ELSEWHERE = "192.0.2.1", "192.0.2.2"
GUESSES = [f"guess {number}" for number in range(FAILURES_BEFORE_BACKOFF)]

LogIn = Callable[..., Awaitable[str]]


@pytest.fixture
def log_in(locked: SendHttpRequest, world: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> LogIn:
    """Return a function that logs in as Basic and PLAIN do, and returns the code. No backoff expires in a test."""
    monkeypatch.setattr("raftdoc.auth.login_backoff.DELAY_MS_MIN", DELAY_MS_MAX)

    async def log_in(password: str, address: str = HERE, user: str = "ada") -> str:
        try:
            result = world.database("n1").access.authenticate(
                Credential(user, password), address, world.request().deadline_ns
            )
            if isawaitable(result):
                await result
        except RaftdocError as error:
            return error.code
        return "ok"

    return log_in


async def test_a_cached_password_is_throttled_only_at_the_address_of_the_guesses(log_in: LogIn) -> None:
    for guess in GUESSES:
        assert [await log_in(PASSWORD), await log_in(guess)] == ["ok", "login_required"]
    assert [await log_in(PASSWORD), await log_in(PASSWORD, ELSEWHERE)] == ["login_slowed", "ok"]


async def test_guesses_count_before_they_are_hashed(log_in: LogIn) -> None:
    assert await log_in(PASSWORD) == "ok"
    assert (await asyncio.gather(*map(log_in, [*GUESSES, PASSWORD])))[-1] == "login_slowed"


async def test_the_right_password_is_not_counted_as_a_guess(log_in: LogIn) -> None:
    codes = await asyncio.gather(*map(log_in, [*GUESSES[1:], PASSWORD, PASSWORD]))
    assert [*codes[-2:], await log_in(PASSWORD)] == ["ok"] * 3


async def test_a_program_with_an_outdated_password_slows_only_itself(log_in: LogIn) -> None:
    assert [await log_in("outdated") for _ in range(7)] == ["login_required"] * 5 + ["login_slowed"] * 2
    assert await log_in(PASSWORD) == "ok"


async def test_a_flood_of_names_neither_lifts_a_backoff_nor_blocks_other_addresses(
    log_in: LogIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftdoc.auth.login_backoff.ENTRIES_MAX", 10)
    monkeypatch.setattr("raftdoc.auth.authenticator.PENDING_HASHES_MAX", 8)
    await asyncio.gather(*map(log_in, GUESSES))
    codes = await asyncio.gather(*[log_in("x", user=f"u{n}") for n in range(20)], log_in(PASSWORD, ELSEWHERE))
    assert codes == ["login_required"] * 8 + ["over_budget"] * 12 + ["ok"]
    assert await log_in(PASSWORD) == "login_slowed"


async def test_successful_scram_logins_do_not_lift_the_backoff(log_in: LogIn, world: InProcessCluster) -> None:
    gate = world.database("n1").access
    keys = gate.get_scram_keys("ada", HERE)
    for _ in GUESSES:
        gate.finish_login("ada", keys, HERE, is_right=True)
        with suppress(LoginRequired):
            gate.finish_login("ada", keys, HERE, is_right=False)
    with pytest.raises(LoginSlowed):
        gate.finish_login("ada", keys, HERE, is_right=True)


async def test_a_driver_with_an_outdated_password_does_not_lock_out_http(
    log_in: LogIn, world: InProcessCluster
) -> None:
    gate = world.database("n1").access
    for _ in GUESSES:
        with suppress(LoginRequired):
            gate.finish_login("ada", gate.get_scram_keys("ada", HERE), HERE, is_right=False)
    assert await log_in(PASSWORD) == "ok"


async def test_guesses_over_http_do_not_lock_out_drivers(log_in: LogIn, world: InProcessCluster) -> None:
    gate = world.database("n1").access
    assert [await log_in(password) for password in (*GUESSES, PASSWORD)][-1] == "login_slowed"
    assert gate.finish_login("ada", gate.get_scram_keys("ada", HERE), HERE, is_right=True).name == "ada"


@pytest.mark.usefixtures("log_in")
async def test_connections_and_sessions_that_are_logged_in_outlast_a_backoff(
    locked: SendHttpRequest, serve: Callable[[str], Awaitable[HttpServer]]
) -> None:
    guesser = await Wire.open((await serve("n1")).port)
    session = (await locked("POST", "/v1/login", by="ada")).json()["session"]
    statuses = [
        (await guesser.call("POST", "/v1/login", None, Authorization=encode_basic_auth("ada", password))).status
        for password in (PASSWORD, *GUESSES, PASSWORD)
    ]
    await guesser.close()
    assert statuses == [200, *[401] * len(GUESSES), 429]
    # An access change empties the cache of passwords.
    assert (await locked("PUT", "/v1/tokens/ci", {}, by="ada")).status == 201
    assert [(await locked("GET", "/v1/me", by=by)).status for by in ("ada", session)] == [200, 200]


def test_occasional_failures_never_add_up_to_a_backoff() -> None:
    backoff, source = LoginBackoff(), LoginSource(HERE, "ada")
    for now_ns in range(0, 100 * DELAY_MS_MAX * NS_PER_MS, DELAY_MS_MAX * NS_PER_MS):
        backoff.record_failure(source, now_ns)
        backoff.check(source, now_ns)
