"""Parses the short form of grants (`read,write@shop/orders*`), and warns if a row filter hides documents."""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftdoc.cli.connection import build_client_options, create_client
from raftdoc.client.errors import RaftdocError
from raftdoc.errors import format_for_message
from raftdoc.tools.console import print_error, reject_duplicate_keys
from raftdoc.tools.rights import has_full_access

GRANT_SYNTAX = "VERBS@DATABASE/COLLECTION, such as read,write@shop/orders* or read@shop, or VERBS such as monitor"


def add_grant_option(parser: argparse.ArgumentParser, help: str) -> None:
    parser.add_argument(
        "--grant", dest="grants", action="append", type=parse_grant, default=[], metavar="GRANT", help=help
    )


def parse_grant(text: str) -> dict[str, Any]:
    """Parse a grant into the JSON form of the HTTP API. A string that begins with `{` is already in that form."""
    if text.startswith("{"):
        try:
            grant: dict[str, Any] = json.loads(text, object_pairs_hook=reject_duplicate_keys)
        except ValueError as error:
            raise argparse.ArgumentTypeError(f"{format_for_message(text)} is not valid JSON: {error}") from None
        return grant
    verbs, at, place = text.partition("@")
    database, slash, collection = place.partition("/")
    if not all(verbs.split(",")) or (at and not database) or (slash and not collection):
        raise argparse.ArgumentTypeError(f"a grant must be {GRANT_SYNTAX}, not {format_for_message(text)}")
    grant = {"verbs": verbs.split(",")}
    if database:
        grant["database"] = database
    if collection:
        grant["collection"] = collection
    return grant


def format_grant(grant: dict[str, Any]) -> str:
    """Format a grant in the syntax that `parse_grant` accepts."""
    if isinstance(grant["verbs"], dict) or "when" in grant:
        return json.dumps(grant)
    place = grant.get("database", "")
    collection = grant.get("collection", "*")
    return ",".join(grant["verbs"]) + (f"@{place}" if place else "") + (f"/{collection}" if collection != "*" else "")


@contextmanager
def warn_if_reads_filtered(arguments: argparse.Namespace, collection: str, things: str, effect: str) -> Iterator[None]:
    """Like `warn_if_row_filtered`, but wraps a block that reads several pages.

    Grants are checked both before and after the block, because a row filter may be removed while it runs.
    """
    before = _build_filter_warning(arguments, collection, things, "some may have been left out")
    yield
    if warning := _build_filter_warning(arguments, collection, things, effect):
        print_error(warning)
    elif before:
        print_error(f"at the start of the command: {before}")


def warn_if_row_filtered(arguments: argparse.Namespace, collection: str, things: str, effect: str) -> None:
    """Warn if a grant's row filter restricted what the command could read.

    The caller may not expect this, because the user can come from a stored login that they have forgotten about.
    """
    if warning := _build_filter_warning(arguments, collection, things, effect):
        print_error(warning)


def _build_filter_warning(arguments: argparse.Namespace, collection: str, things: str, effect: str) -> str | None:
    if not build_client_options(arguments).credentials and arguments.tls_cert is None:
        return None
    try:
        with create_client(arguments) as client:
            me = client.whoami()
    except RaftdocError as error:
        return f"the cluster did not say whether a grant hides {things}: {error}"
    if not has_full_access(me, "read", arguments.database, collection):
        who = f"this token of {me['user']}" if me.get("within") else me["user"]
        return f"{who} may read only the {things} that match the filter of a grant: {effect}"
    return None
