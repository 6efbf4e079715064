"""Selects the credentials that a command sends, and the hint to print if the cluster rejects them."""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import NamedTuple

from raftdoc.cli.access.logins import LOGINS_FILE_NAME, Login, read_logins
from raftdoc.cli.access.passwords import prompt_password
from raftdoc.client.credentials import NO_CREDENTIALS, Credentials, build_credentials
from raftdoc.client.errors import InvalidUse
from raftdoc.errors import InvalidSettings
from raftdoc.tools.console import CannotRun, print_error

CLUSTER_TOKEN_TTL_MS = 5 * 60 * 1000
"""The lifetime of a token signed with the cluster secret. It must exceed the tolerated clock skew."""


class SelectedCredentials(NamedTuple):
    credentials: Credentials
    remedy: str
    """The hint to print if the cluster rejects the credentials."""


def select_credentials(arguments: argparse.Namespace, urls: tuple[str, ...], login_command: str) -> SelectedCredentials:
    """Return the first available credentials.

    The order of precedence is: the cluster secret, --user, RAFTDOC_TOKEN, --tls-cert, a stored login, anonymous.

    Raises:
        CannotRun: credentials were given but cannot be used.
    """
    from raftdoc.server.config import TOKEN_VARIABLE, cli_token

    if secret_file := getattr(arguments, "secret_file", None):
        remedy = (
            f"the secret in {secret_file} is not that of this cluster, or the node has another time than this machine"
        )
        return SelectedCredentials(_credentials_from_secret(secret_file), remedy)
    if arguments.user is not None:
        password = prompt_password(f"Password of {arguments.user}", f"set {TOKEN_VARIABLE} to a token")
        return SelectedCredentials(
            _build_credentials("--user", arguments.user, password), "the user or the password is wrong"
        )
    if token := cli_token():
        credentials = _build_credentials(TOKEN_VARIABLE, token=token)
        if arguments.tls_cert is not None:
            print_error(
                f"{TOKEN_VARIABLE} is set: the command acts as the user of that token, not of {arguments.tls_cert}"
            )
        return SelectedCredentials(credentials, f"the token in {TOKEN_VARIABLE} is not valid, or has expired")
    if arguments.tls_cert is not None:
        # A node prefers a session to a certificate, so sending a stored login would silently change the user.
        remedy = (
            f"the certificate in {arguments.tls_cert} does not get in: its common name must be a user, and the nodes "
            f"need the setting tls_client_ca. Or add --user, or set {TOKEN_VARIABLE}"
        )
        return SelectedCredentials(NO_CREDENTIALS, remedy)
    choice = select_stored_login(urls, login_command)
    return (
        choice
        if choice.credentials
        else SelectedCredentials(NO_CREDENTIALS, f"{choice.remedy}, or set {TOKEN_VARIABLE}")
    )


def login_override_warnings(arguments: argparse.Namespace) -> list[str]:
    """Return a warning line if a token or certificate takes precedence over the stored login, else an empty list."""
    from raftdoc.server.config import TOKEN_VARIABLE, cli_token

    if cli_token():
        return [f"{TOKEN_VARIABLE} is set: the commands use that token, and not this login"]
    if arguments.tls_cert is not None:
        return ["commands with --tls-cert use that certificate, and not this login, except for `copy --to`"]
    return []


def select_stored_login(urls: tuple[str, ...], login_command: str) -> SelectedCredentials:
    """Return the stored login for these nodes, or anonymous credentials.

    Credentials that were given for another cluster must not be sent to these nodes.

    Raises:
        CannotRun: the logins file cannot be used.
    """
    if login := find_login(urls):
        who = f"the login of {login.user}" if login.user else "the token"
        credentials = _build_credentials(str(logins_file()), token=login.token)
        return SelectedCredentials(credentials, f"{who} in {logins_file()} has ended: run `{login_command}`")
    return SelectedCredentials(NO_CREDENTIALS, f"this cluster is locked: run `{login_command}`")


def _build_credentials(
    source: str, user: str | None = None, password: str | None = None, token: str | None = None
) -> Credentials:
    try:
        return build_credentials(user, password, token)
    except InvalidUse as error:
        raise CannotRun(f"{source}: {error.detail}") from None


def logins_file() -> Path | None:
    """Return the path of the current user's logins file, or None if the user has no home directory."""
    from raftdoc.server.config import cli_user_directory

    folder = cli_user_directory()
    return None if folder is None else folder / LOGINS_FILE_NAME


def find_login(urls: tuple[str, ...]) -> Login | None:
    """Return the login for the cluster with these nodes, or None.

    Raises:
        CannotRun: the logins file cannot be used.
    """
    file = logins_file()
    return next((login for login in read_logins(file) if login.matches_any_url(urls)), None) if file else None


def _credentials_from_secret(secret_file: Path) -> Credentials:
    """Return a short-lived signed token which proves that the caller has the cluster secret."""
    from raftdoc.access.tokens import CLUSTER_TOKEN_PREFIX, TokenClaims, sign_token
    from raftdoc.server.config import read_secret

    try:
        secret = read_secret(secret_file)
    except InvalidSettings as error:
        raise CannotRun(error.detail) from None
    claims = TokenClaims("operator", round(time.time() * 1000) + CLUSTER_TOKEN_TTL_MS)
    return build_credentials(token=sign_token(CLUSTER_TOKEN_PREFIX, claims, secret))
