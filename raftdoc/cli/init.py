"""`raftdoc init`: writes the files of a production cluster."""

from __future__ import annotations

import argparse
import secrets
from pathlib import Path
from typing import Final

from raftdoc.cli.commands import Subparsers, add_command, integer_in_range, parse_path_argument
from raftdoc.limits import PORT_MAX
from raftdoc.platform.current import system
from raftdoc.tools.console import CommandFailed, print_error, program_command

DESCRIPTION = """\
Writes a folder for each host: settings, a certificate, the cluster's secret, a unit for systemd, the first user, a key
for backups, and a script that installs them. Then it prints what to copy where. It contacts no machine, and only
--rotate-secret overwrites a file. Give each host the name by which clients and the other nodes reach it.

  raftdoc init db1.example.com db2.example.com db3.example.com
  raftdoc init db1.example.com db2.example.com db3.example.com --region eu,uk,us
  raftdoc init --add db4.example.com
  raftdoc init --rotate-secret begin
"""
DEFAULT_FOLDER: Final = Path("raftdoc-cluster")
NEW_CLUSTER_DEFAULTS: Final = {
    "cluster_id": None,
    "user": "admin",
    "port": 8101,
    "peer_port": 7101,
    "mongo": None,
    "cores": "auto",
    "backup_folder": "/mnt/backups",
}
"""The cluster-wide options, which can be given only for a new cluster, and their defaults."""
MONGO_PORT: Final = 27017


def add_parser(commands: Subparsers) -> None:
    parser = add_command(
        commands, "init", run, summary="write the files of a production cluster", description=DESCRIPTION
    )
    port = integer_in_range(1024, PORT_MAX)
    parser.add_argument("hosts", nargs="*", metavar="HOST", help="name or IP address of each machine of a new cluster")
    parser.add_argument(
        "--dir",
        type=parse_path_argument,
        default=DEFAULT_FOLDER,
        metavar="DIR",
        help=f"folder of all files (./{DEFAULT_FOLDER})",
    )
    for name in ("region", "zone"):
        parser.add_argument(
            f"--{name}",
            f"--{name}s",
            default="",
            metavar="NAME,...",
            help=f"{name} of all hosts, or of each host in their order",
        )
    new = parser.add_argument_group("a new cluster")
    new.add_argument("--cluster-id", metavar="NAME", help="name of the cluster (a random one)")
    new.add_argument(
        "--user", metavar="NAME", help="the first user, who gets the role root and a random password (admin)"
    )
    new.add_argument("--port", type=port, metavar="PORT", help="HTTPS port of every node (8101)")
    new.add_argument("--peer-port", type=port, metavar="PORT", help="port on which the nodes reach each other (7101)")
    new.add_argument(
        "--mongo",
        type=port,
        nargs="?",
        const=MONGO_PORT,
        metavar="PORT",
        help=f"speak MongoDB's protocol too ({MONGO_PORT})",
    )
    new.add_argument("--cores", metavar="auto|COUNT", help="number of processes of each node (auto)")
    new.add_argument(
        "--backup-folder", metavar="DIR", help="where every machine mounts the share for backups (/mnt/backups)"
    )
    later = parser.add_argument_group("one more node")
    later.add_argument("--add", metavar="HOST", help="write the files of a node that joins the cluster in --dir")
    later.add_argument("--join", metavar="HOST", help="a running node to join through (the first host)")
    parser.add_argument_group("a new cluster secret").add_argument(
        "--rotate-secret",
        choices=("begin", "finish"),
        help="add a new secret to the files in --dir; then, once every node has it, remove the previous one",
    )


def run(arguments: argparse.Namespace) -> int:
    given = {name: value for name in NEW_CLUSTER_DEFAULTS if (value := getattr(arguments, name)) is not None}
    labels = {"region": arguments.region, "zone": arguments.zone}
    if arguments.rotate_secret:
        if arguments.hosts or given or arguments.add is not None or arguments.join or any(labels.values()):
            arguments.command_parser.error("--rotate-secret takes no other option than --dir")
    elif arguments.add is None and (not arguments.hosts or arguments.join):
        arguments.command_parser.error(
            "name the hosts of a new cluster, or one more with --add; --join belongs to --add"
        )
    if arguments.add is not None and (arguments.hosts or given):
        arguments.command_parser.error("--add takes one host, and the other settings from the cluster in --dir")
    try:
        if arguments.rotate_secret:
            _rotate_secret(arguments.dir, is_finishing=arguments.rotate_secret == "finish")
        elif arguments.add is None:
            _write_new_cluster(
                arguments.dir, arguments.hosts, argparse.Namespace(**NEW_CLUSTER_DEFAULTS | given | labels)
            )
        else:
            _add_node(arguments.dir, arguments.add, arguments.join, arguments.region, arguments.zone)
    except (ValueError, OSError) as error:
        raise CommandFailed(str(error)) from None
    if reason := system.explain_linux_only("systemd"):
        print_error(f"{reason}: install these folders on Linux hosts")
    return 0


def _write_new_cluster(folder: Path, hosts: list[str], options: argparse.Namespace) -> None:
    from raftdoc.cli.access.passwords import generate_password
    from raftdoc.tools.init.folder import write_cluster
    from raftdoc.tools.init.plan import Plan, first_nodes, validate_folder
    from raftdoc.tools.init.texts import founding_steps

    plan = Plan(
        cluster_id=options.cluster_id or f"raftdoc-{secrets.token_hex(4)}",
        nodes=first_nodes(hosts, options.region, options.zone),
        user=options.user,
        http_port=options.port,
        peer_port=options.peer_port,
        mongo_port=options.mongo,
        cores=int(options.cores) if options.cores.isdecimal() else options.cores,
        backup_folder=validate_folder(options.backup_folder),
    )
    write_cluster(folder, plan, generate_password())
    print(founding_steps(plan, folder, program_command()))
    if len(hosts) < 3:
        print_error("a cluster of fewer than three nodes stops when one fails")


def _rotate_secret(folder: Path, *, is_finishing: bool) -> None:
    from raftdoc.tools.init.folder import rotate_secret
    from raftdoc.tools.init.texts import rotation_steps

    plan = rotate_secret(folder, is_finishing=is_finishing)
    print(rotation_steps(plan, folder, program_command(), is_finishing=is_finishing))


def _add_node(folder: Path, host: str, join: str | None, region: str, zone: str) -> None:
    from raftdoc.tools.init.folder import add_node
    from raftdoc.tools.init.texts import joining_steps

    print(joining_steps(add_node(folder, host, join, region, zone), folder, program_command()))
