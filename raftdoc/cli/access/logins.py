"""The logins file, which stores the sessions from `raftdoc login`, keyed by cluster URL.

    ["http://127.0.0.1:8101"]
    user = "ada"
    token = "rds_..."
    nodes = ["http://127.0.0.1:8102", "http://127.0.0.1:8103"]

Only `token` is required. `nodes` lists other addresses of the same cluster.
"""

from __future__ import annotations

import json
import os
import tomllib
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftdoc.platform.current import system
from raftdoc.storage.folder_lock import lock_folder
from raftdoc.storage.folders import make_folder, write_private_file
from raftdoc.tools.console import CannotRun

LOGINS_FILE_NAME: Final = "credentials"


class Login(NamedTuple):
    url: str
    token: str
    user: str = ""
    nodes: tuple[str, ...] = ()

    def matches_any_url(self, urls: Collection[str]) -> bool:
        """Return whether any of these URLs belongs to the cluster of this login."""
        return any(url in urls for url in (self.url, *self.nodes))


def read_logins(file: Path) -> list[Login]:
    """Return the logins in a file, or an empty list if the file does not exist.

    Raises:
        CannotRun: other users can read the file, or it is malformed.
    """
    try:
        with file.open("rb") as opened:
            if system.is_open_to_others(os.fstat(opened.fileno())):
                raise CannotRun(f"other users of this machine can read {file}: run chmod 600 {file}")
            found = tomllib.load(opened)
    except FileNotFoundError:
        return []
    except (OSError, ValueError) as error:
        raise CannotRun(f"{file} cannot be read: {error}") from None
    return [_parse_login(file, url, members) for url, members in found.items()]


def _parse_login(file: Path, url: str, members: Any) -> Login:
    match members:
        case {"token": str(token)}:
            user, nodes = members.get("user", ""), members.get("nodes", [])
            if isinstance(user, str) and isinstance(nodes, list):
                return Login(url.rstrip("/"), token, user, tuple(str(node).rstrip("/") for node in nodes))
    raise CannotRun(f'{file}: ["{url}"] must have a token, and may have a user and nodes; `raftdoc login` writes it')


def replace_login(file: Path, urls: Collection[str], login: Login | None) -> None:
    """Replace the logins for these URLs, or delete them if `login` is None.

    Logins that other commands have stored concurrently are preserved.

    Raises:
        CannotRun, OSError: the file cannot be read or written.
    """
    # Safety: resolve symlinks. Replacing or deleting only the link would leave the token in the target file.
    file = Path(os.path.realpath(file))
    make_folder(file.parent, 0o700)
    with lock_folder(file.parent):
        others = [each for each in read_logins(file) if not each.matches_any_url(urls)]
        write_logins(file, others if login is None else [login, *others])


def write_logins(file: Path, logins: Iterable[Login]) -> None:
    """Replace the file with these logins, or delete it if there are none.

    Raises:
        OSError: the file cannot be written.
    """
    text = "\n".join(map(_format_toml_section, logins))
    if not text:
        file.unlink(missing_ok=True)
        return
    make_folder(file.parent, 0o700)
    write_private_file(file, text)


def _format_toml_section(login: Login) -> str:
    # An ASCII-only JSON string is also a valid TOML string.
    members = {"user": login.user, "token": login.token, "nodes": list(login.nodes)}
    lines = [f"{name} = {json.dumps(value)}" for name, value in members.items() if value]
    return "\n".join([f"[{json.dumps(login.url)}]", *lines, ""])
