"""`raftdoc issuer`: manages the identity providers whose tokens the cluster accepts."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from raftdoc.access.issuers import ANONYMOUS_ISSUER, DEFAULT_DOCUMENT_BYTES_MAX, DEFAULT_QUOTA, DEFAULT_USER_QUOTA
from raftdoc.access.quotas import USER_LIMITS
from raftdoc.cli.access.administration import report_drop, warn_pending_nodes
from raftdoc.cli.commands import Subparsers, add_group
from raftdoc.cli.connection import add_admin_command, create_client
from raftdoc.cli.quota import NO_LIMIT, parse_limit
from raftdoc.tools.console import CannotRun, format_table, print_error

DESCRIPTION = """\
An issuer is an OpenID Connect provider. Its users send their JWT as a bearer token, and get the issuer's roles.

  raftdoc issuer add web --issuer https://login.example.com --audience board --role member
  raftdoc issuer add anonymous --role public     admit visitors without a token
"""
ADD_DESCRIPTION = "With --replace, these settings replace all those of an existing issuer. A limit can be `none`."


def add_parser(commands: Subparsers) -> None:
    parsers = add_group(commands, "issuer", summary="trust identity providers", description=DESCRIPTION)
    add = add_admin_command(parsers, "add", _add_issuer, "create or replace an issuer", ADD_DESCRIPTION)
    listing = add_admin_command(parsers, "list", _list_issuers, "list the issuers", "Needs the right admin.")
    drop = add_admin_command(parsers, "drop", _drop_issuer, "delete an issuer", "Its tokens stop working at once.")
    ban = add_admin_command(parsers, "ban", _ban_user, "ban a user", "Its tokens and signed URLs stop working at once.")
    for each in (add, drop, ban):
        each.add_argument("name", metavar="NAME")
    ban.add_argument("subject", metavar="SUB", help="the claim sub of the user's tokens")
    ban.add_argument("--undo", action="store_true", help="lift the ban")
    listing.add_argument("--json", action="store_true", help="print all settings as JSON")
    add.add_argument("--replace", action="store_true", help="replace the issuer if it exists, instead of failing")
    add.add_argument("--issuer", action="append", metavar="URL", help="a value of the claim iss; can be repeated")
    add.add_argument("--audience", action="append", help="an accepted value of the claim aud; can be repeated")
    add.add_argument(
        "--role", dest="roles", action="append", required=True, metavar="ROLE", help="a role; can be repeated"
    )
    add.add_argument("--jwks", type=Path, metavar="FILE", help="a JWK set of public keys, instead of discovery")
    add.add_argument("--jwks-uri", metavar="URL", help="the URL of the keys, instead of discovery")
    add.add_argument("--signed-urls-for", metavar="DURATION", help="how long signed URLs may last beyond a token")
    for prefix, whose, quota in (("", "all users together", DEFAULT_QUOTA), ("user_", "each user", DEFAULT_USER_QUOTA)):
        for limit in USER_LIMITS:
            flag, text = f"--{prefix}{limit}".replace("_", "-"), f"of {whose} (default: {getattr(quota, limit)})"
            add.add_argument(flag, type=parse_limit, default=argparse.SUPPRESS, metavar="N", help=text)
    text = f"the size of the documents that its users may write (default: {DEFAULT_DOCUMENT_BYTES_MAX})"
    add.add_argument("--document-bytes-max", type=int, metavar="N", help=text)


def _add_issuer(arguments: argparse.Namespace) -> int:
    if arguments.name != ANONYMOUS_ISSUER and not (arguments.issuer and arguments.audience):
        raise CannotRun("an issuer needs --issuer and --audience")
    given = vars(arguments)
    quota, user_quota = ({n: given[prefix + n] for n in USER_LIMITS if prefix + n in given} for prefix in ("", "user_"))
    jwks = arguments.jwks and _read_key_set(arguments.jwks)
    with create_client(arguments) as client:
        change = client.create_issuer(
            arguments.name,
            issuer=arguments.issuer,
            audience=arguments.audience,
            roles=arguments.roles,
            jwks=jwks,
            quota=quota,
            user_quota=user_quota,
            document_bytes_max=arguments.document_bytes_max,
            jwks_uri=arguments.jwks_uri,
            signed_urls_for=arguments.signed_urls_for,
            replace=arguments.replace,
        )
    print(f"{'created' if change.created else 'changed'} {arguments.name}")
    warn_pending_nodes(change.pending)
    _warn_of_keys(arguments.name, change.keys_error)
    return 0


def _ban_user(arguments: argparse.Namespace) -> int:
    with create_client(arguments) as client:
        change = (client.unban_user if arguments.undo else client.ban_user)(arguments.name, arguments.subject)
    print(f"{arguments.name}:{arguments.subject} is {'not ' * arguments.undo}banned")
    warn_pending_nodes(change.pending)
    return 0


def _read_key_set(path: Path) -> Any:
    try:
        return json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise CannotRun(f"cannot read a JWK set from {path}: {error}") from None


def _warn_of_keys(name: str, error: str | None) -> None:
    if error:
        print_error(f"the keys of {name} could not be fetched, and the nodes will try again: {error}")


def _list_issuers(arguments: argparse.Namespace) -> int:
    with create_client(arguments) as client:
        issuers = client.issuers()
    header = ("NAME", "ISSUER", "AUDIENCE", "ROLES", "KEYS", "REQUESTS/S", "PER USER")
    print(json.dumps(issuers, indent=2) if arguments.json else format_table(header, [*map(_format_row, issuers)]))
    for issuer in issuers:
        _warn_of_keys(issuer["name"], issuer.get("keys_error"))
    return 0


def _format_row(issuer: dict[str, Any]) -> tuple[str, ...]:
    lists = [" ".join(issuer.get(field, ())) or "-" for field in ("audience", "roles")]
    rates = [str(issuer[field]["requests_per_s"] or NO_LIMIT) for field in ("quota", "user_quota")]
    urls = issuer.get("issuer", "-")
    return (
        issuer["name"],
        urls if isinstance(urls, str) else " ".join(urls),
        *lists,
        str(len(issuer["key_ids"])),
        *rates,
    )


def _drop_issuer(arguments: argparse.Namespace) -> int:
    with create_client(arguments) as client:
        return report_drop("issuer", arguments.name, client.drop_issuer(arguments.name))
