"""`raftdoc cluster placement`, and the option `--placement` of the commands that create a database."""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from raftdoc.cli.commands import Subparsers, integer_in_range, parse_database_argument, parse_non_empty
from raftdoc.cli.connection import add_admin_command, get_admin_client
from raftdoc.errors import InvalidRequest
from raftdoc.limits import REPLICAS_MAX
from raftdoc.tools.console import format_table, show
from raftdoc.tools.membership import require_success, send_request

DESCRIPTION: Final = """\
Without options, this shows the placement. Each option changes one field, and the others stay as they are. The database
serves while its replicas and leaders move.

  raftdoc cluster placement shop --replicas 5 --regions eu,uk,us --leader-region eu --read-replicas ap=1
  raftdoc cluster placement shop --unset leader_region
  raftdoc cluster placement --default --leader-region eu

A field that a database does not set follows the cluster's default, also when that changes later.

Exit code 1: the placement was rejected, because the nodes cannot meet it.
"""
if TYPE_CHECKING:
    from raftdoc.client.control import AdminClient

DEFAULT_PATH: Final = "/v1/cluster/placement"
UNSET_VALUES: Final = {
    "replicas": "the nodes' setting",
    "regions": "any",
    "leader_region": "none",
    "read_replicas": "none",
}
"""The fields of a placement, and what each means if it is not set."""


def add_parser(commands: Subparsers) -> None:
    parser = add_admin_command(
        commands, "placement", _run, "show or change where a database has its replicas and leaders", DESCRIPTION
    )
    target = parser.add_mutually_exclusive_group(required=True)
    target.add_argument(
        "database", nargs="?", type=parse_database_argument, metavar="DATABASE", help="name of the database"
    )
    target.add_argument("--default", action="store_true", help="the cluster's default instead of one database")
    parser.add_argument(
        "--replicas", type=integer_in_range(1, REPLICAS_MAX), metavar="N", help="number of voters of each shard"
    )
    parser.add_argument(
        "--regions", type=_parse_names, action="extend", metavar="REGION,...", help="where the voters may be"
    )
    parser.add_argument("--leader-region", metavar="REGION", help="where the leaders should be")
    parser.add_argument(
        "--read-replicas",
        type=_parse_counts,
        action="extend",
        metavar="REGION=N,...",
        help="non-voting replicas in each region, or none",
    )
    parser.add_argument(
        "--unset",
        type=_parse_fields,
        action="extend",
        default=[],
        metavar="FIELD,...",
        help=f"return fields to the default: {', '.join(UNSET_VALUES)}, or all",
    )


def add_placement_option(parser: argparse.ArgumentParser) -> None:
    """Add the option that overrides the placement of a restored or copied database."""
    parser.add_argument(
        "--placement",
        type=_parse_placement,
        metavar="JSON",
        help="placement of the new database, or {} for the cluster's default (default: the original's)",
    )


def _run(arguments: argparse.Namespace) -> int:
    change = {name: value for name in UNSET_VALUES if (value := getattr(arguments, name)) is not None}
    if "read_replicas" in change:
        change["read_replicas"] = dict(change["read_replicas"])
    if both := sorted(change.keys() & arguments.unset):
        arguments.command_parser.error(f"{both[0]} cannot be both set and unset")
    unset = UNSET_VALUES if "all" in arguments.unset else arguments.unset
    return show_or_change(get_admin_client(arguments), arguments.database, dict.fromkeys(unset) | change)


def _parse_names(text: str) -> list[str]:
    return [parse_non_empty(name.strip()) for name in text.split(",")]


def _parse_fields(text: str) -> list[str]:
    names = [name.replace("-", "_") for name in _parse_names(text)]
    if unknown := [name for name in names if name not in (*UNSET_VALUES, "all")]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(UNSET_VALUES)}, all")
    return names


def _parse_counts(text: str) -> list[tuple[str, int]]:
    pairs = [] if text == "none" else [each.partition("=")[::2] for each in _parse_names(text)]
    if not all(region and count.isascii() and count.isdigit() for region, count in pairs):
        raise argparse.ArgumentTypeError(f"it must be counts such as ap=1,sa=2, or none, not {text!r}")
    return [(region, int(count)) for region, count in pairs]


def _parse_placement(text: str) -> dict[str, Any]:
    from raftdoc.placement import parse_policy

    try:
        return parse_policy(json.loads(text)).describe()
    except InvalidRequest as error:
        raise argparse.ArgumentTypeError(error.detail) from None
    except ValueError:
        raise argparse.ArgumentTypeError("""it must be JSON, such as '{"regions": ["eu"]}'""") from None


def show_or_change(control: AdminClient, database: str | None, change: dict[str, Any]) -> int:
    """Apply `change`, if it is not empty, and print the placement. Return the exit code.

    Without a database, this concerns the cluster's default.
    """
    path = DEFAULT_PATH if database is None else f"/v1/dbs/{quote(database, safe='')}"
    if change:
        response = control.call_any_node(
            "PATCH", path, change if database is None else {"placement": change}, has_key=True
        )
    else:
        response = send_request(control, "GET", path)
    info = require_success(response)
    if database is None:
        show(format_table(("FIELD", "DEFAULT"), [(name, _format_field(info, name)) for name in UNSET_VALUES]))
    else:
        show(_format_database(info))
    if change:
        show("\nreplicas and leaders move in the background: `raftdoc cluster rebalance` waits for them")
    return 0


def _format_database(info: Mapping[str, Any]) -> str:
    own, effective = info.get("placement", {}), info.get("effective_placement", {})
    fields = [
        (name, _format_field(effective, name), info["name"] if name in own else "default") for name in UNSET_VALUES
    ]
    groups = [(each["group"], ", ".join(each["replicas"])) for each in (info, *info.get("parts", ()))]
    return f"{format_table(('FIELD', 'VALUE', 'FROM'), fields)}\n\n{format_table(('GROUP', 'VOTERS'), groups)}"


def _format_field(placement: Mapping[str, Any], name: str) -> str:
    """Format a field as its command-line option takes it."""
    value = placement.get(name)
    if isinstance(value, dict):
        value = [f"{region}={count}" for region, count in value.items()]
    if not value:
        return UNSET_VALUES[name]
    return ",".join(value) if isinstance(value, list) else str(value)
