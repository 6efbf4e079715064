"""`raftdoc login`: stores a session token that later commands authenticate with."""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from raftdoc.cli.access.choice import login_override_warnings, logins_file
from raftdoc.cli.access.logins import Login, read_logins, replace_login
from raftdoc.cli.access.passwords import prompt_password, read_line
from raftdoc.cli.commands import Subparsers, add_command
from raftdoc.cli.connection import add_tls_options, add_url_option, build_tls_options, resolve_urls
from raftdoc.tools.console import CannotRun, print_error

if TYPE_CHECKING:
    from raftdoc.client.client import AsyncClient
    from raftdoc.client.options import ClientOptions

DESCRIPTION = """\
Asks for the password of a user, and gets a session for it, which ends after twelve hours, or when the password changes.
The session is stored in ~/.config/raftdoc/credentials, which only you can read; the password is stored nowhere. The
commands that ask this cluster then use it, with any of its nodes.

  raftdoc login ada
  raftdoc login ada --url https://db1.example.com:8101

A program should have a token of its own, in RAFTDOC_TOKEN: see raftdoc token. You can also write one into the file:
  ["https://db1.example.com:8101"]
  token = "rdt_..."

Exit code 0: logged in. 77: the user or the password is wrong.
"""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(commands, "login", run, summary="log in to a locked cluster", description=DESCRIPTION)
    add_url_option(parser)
    add_tls_options(parser)
    parser.add_argument("name", nargs="?", metavar="USER", help="asked for if it is left out")
    parser.add_argument("--password-stdin", action="store_true", help="read the password from the standard input")


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.server.config import TOKEN_VARIABLE

    file = logins_file()
    if file is None:
        raise CannotRun(f"there is no home directory to store a login in: set XDG_CONFIG_HOME, or {TOKEN_VARIABLE}")
    # Fail on an unusable logins file before the user types a password.
    read_logins(file)
    name = arguments.name or _prompt_user_name()
    password = (
        read_line() if arguments.password_stdin else prompt_password(f"Password of {name}", "use --password-stdin")
    )
    login, end_ms = asyncio.run(_log_in(resolve_urls(arguments), build_tls_options(arguments), name, password))
    try:
        replace_login(file, resolve_urls(arguments), login)
    except OSError as error:
        raise CannotRun(f"the login cannot be stored: {error}") from None
    print(f"logged in as {name} until {time.strftime('%Y-%m-%d %H:%M', time.localtime(end_ms / 1000))}")
    print_error(*login_override_warnings(arguments))
    return 0


def _prompt_user_name() -> str:
    if not sys.stdin.isatty():
        raise CannotRun("name the user: raftdoc login USER")
    # Don't use `input`, which prints its prompt to standard output.
    print("User: ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip()


async def _log_in(urls: tuple[str, ...], options: ClientOptions, name: str, password: str) -> tuple[Login, int]:
    """Log in, and return the login and its expiry as Unix time in ms."""
    from raftdoc.client.client import AsyncClient

    async with AsyncClient(urls, options, user=name, password=password) as client:
        session = await _request_session(client)
        cluster = await client.cluster()
    nodes = {*_advertised_node_urls(cluster, urls), *urls[1:]}
    return Login(urls[0], session["session"], name, tuple(sorted(nodes - {urls[0]}))), session["expires_ms"]


def _advertised_node_urls(cluster: dict[str, Any], urls: tuple[str, ...]) -> list[str]:
    """Return the advertised node URLs that the login should apply to.

    Local URLs are included only for a direct connection: otherwise they may belong to another cluster on this machine.
    """
    from raftdoc.client.control import is_loopback_url, member_urls

    nodes = member_urls(cluster, urls)
    ports = {urlsplit(url).port for url in urls}
    # A tunnel also has a local address, but its port differs from the port of every node.
    is_direct = any(urlsplit(url).port in ports for url in nodes if is_loopback_url(url))
    return [url for url in nodes if is_direct or not is_loopback_url(url)]


async def _request_session(client: AsyncClient) -> dict[str, Any]:
    from raftdoc.client.options import CallOptions

    return (
        await client.call("POST", "/v1/login", CallOptions(), is_write=True, key=None, is_repeatable=True)
    ).json_object()
