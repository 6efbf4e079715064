"""`raftdoc cluster`: shows and changes the membership of the cluster."""

from __future__ import annotations

import argparse

from raftdoc.cli.commands import Subparsers, add_group, integer_in_range
from raftdoc.cli.connection import add_admin_command, get_admin_client
from raftdoc.tools import membership
from raftdoc.tools.console import format_table, print_error
from raftdoc.tools.membership import (
    MEMBERS,
    await_member,
    follow,
    require_success,
    send_request,
)

DESCRIPTION = """\
To add a node, start it with an empty data directory, a name that no node ever had, and the URL of any node:
  raftdoc serve --node n4 --cluster-id shop --secret-file /etc/raftdoc/secret --data /var/lib/raftdoc/n4 \\
      --http 127.0.0.1:8104 --peer 127.0.0.1:7104 --join http://127.0.0.1:8101

  raftdoc cluster status                  show the nodes, their states, and how many replicas each has
  raftdoc cluster add n4                  wait until the node that joins is a member
  raftdoc cluster replace n2 n4           n4, started as above, replaces n2, dead or alive
  raftdoc cluster remove n2               move the replicas of n2 elsewhere, then remove it for good
  raftdoc cluster drain n2                move the replicas of n2 elsewhere, but keep the node (--undo: reverse that)
  raftdoc cluster rebalance               put replicas and leaderships where they belong (--dry-run: only show how)
  raftdoc cluster transfer 7 --to n3      hand the leadership of group 7 over to n3
  raftdoc cluster split shop 8            give the database shop 8 shards, while it serves
  raftdoc cluster placement shop          show or change the replica count and the regions of the database shop
  raftdoc cluster finish-upgrade          when every node runs this release: enable its new features
  raftdoc cluster suspend-collations      before the nodes get another version of ICU; then: rebuild-collations
  raftdoc cluster recover DIR ...         only if most nodes are lost for good: see its own --help

Every command except recover asks a running node. A change continues without the command, which only waits and shows
the progress.
"""
ADD_DESCRIPTION = """\
Waits until a node that was started with `raftdoc serve --join URL` is a member. Exit code 0: it is a member. 1: it
did not become one in time.
"""
REMOVE_DESCRIPTION = """\
The node may be alive or dead. First its replicas are copied to other nodes, as far as there are enough nodes. Then
the node is removed for good: its id cannot be used again, and its data directory is useless. If the node is running,
it stops by itself (exit code 78).

A node with several cores is removed with all its processes. To remove only one, name it: n1~3.

The command is refused if a group would be left without a live majority.
"""
REPLACE_DESCRIPTION = """\
Start the new node first, with an empty data directory and a name that no node ever had:
  raftdoc serve --node NEW --cluster-id NAME --secret-file FILE --data DIR --http HOST:PORT --peer HOST:PORT --join URL

This command waits until the new node is a member and answers, then removes the old one. The replicas of the old node
go to the nodes that have the fewest, which is the new one.
"""
DRAIN_DESCRIPTION = """\
The node stays in the cluster and still answers requests, with the data of the other nodes. In a cluster of three
nodes, the databases of a drained node have only two replicas until the drain is undone. If only a node that is down
or joining could take a replica, the drain waits for it, and names it. If a database's placement sets replicas or
regions, its replica stays until a node that the placement allows can take it.

If a node of --url hangs, the command asks the next one. The first may still do the request when it runs again, and so
reverse a later drain or --undo: check `raftdoc cluster status` then.
"""
REBALANCE_DESCRIPTION = """\
Nodes get equally many replicas, equally much data and equally much work without this command, a little at a time. The
command does at once what waits, or was put off after a failure. --dry-run shows each step and its reason. While the
leadership of a group is handed over, writes to the group wait for a moment.

Exit code 1: a replica or a leadership could not be moved, or the pass did not end in time.
"""
TRANSFER_DESCRIPTION = """\
`raftdoc status` lists the groups; group 0 is the catalog. Without --to, the leader chooses the best follower.

The group stays with its new leader for an hour, even if other nodes have less to do. It leaves earlier if the node
stops, is drained or removed, and with `raftdoc cluster rebalance`. Outside its leader_region, it stays 15 seconds.
"""
SPLIT_DESCRIPTION = """\
The documents are copied to new shards while the database is read and written. At the switch, writes wait for a moment.
The nodes need room for a second copy of the database. With `auto`, the database is split whenever a shard is too large
or too busy. A number turns that off.

Exit code 1: the split was refused or cancelled, or it did not end in time.
"""
SUSPEND_DESCRIPTION = """\
Suspend all indexes with a collation, so that the nodes can get another version of ICU one after the other. Queries
give the same results without them. A suspended unique index refuses the writes that it would have to check.
"""
REBUILD_DESCRIPTION = """\
Build the suspended indexes again, with the tables of ICU that all nodes have now, and wait for that.
"""
FINISH_DESCRIPTION = """\
Run this after every node was started with this release. Until then the cluster writes only what the older release can
read, so every node can go back to the older release. Afterwards older releases cannot open the data directories any
more.

The command is refused, and changes nothing, while a node runs an older release or cannot be reached. It can be
repeated.
"""
WAIT_S = 600


def add_parser(commands: Subparsers) -> None:
    parsers = add_group(commands, "cluster", summary="add, replace, remove and drain nodes", description=DESCRIPTION)
    from raftdoc.cli import placement, recover

    add_admin_command(
        parsers, "status", _show_status, "show the nodes and their replicas", "Asks one node (GET /v1/cluster/members)."
    )
    add = add_admin_command(parsers, "add", _await_member, "wait until a node that joins is a member", ADD_DESCRIPTION)
    replace = add_admin_command(
        parsers, "replace", _replace, "replace a node, dead or alive, by a new one", REPLACE_DESCRIPTION
    )
    remove = add_admin_command(parsers, "remove", _remove, "remove a node for good", REMOVE_DESCRIPTION)
    drain = add_admin_command(parsers, "drain", _drain, "move the replicas of a node elsewhere", DRAIN_DESCRIPTION)
    rebalance = add_admin_command(
        parsers, "rebalance", _rebalance, "put replicas and leaderships where they belong", REBALANCE_DESCRIPTION
    )
    transfer = add_admin_command(
        parsers, "transfer", _transfer_leader, "hand the leadership of a group over", TRANSFER_DESCRIPTION
    )
    split = add_admin_command(
        parsers, "split", _split, "give a database more shards while it serves", SPLIT_DESCRIPTION
    )
    placement.add_parser(parsers)
    add_admin_command(
        parsers,
        "finish-upgrade",
        _finish_upgrade,
        "finish an upgrade, when every node runs this release",
        FINISH_DESCRIPTION,
    )
    add_admin_command(
        parsers,
        "suspend-collations",
        _suspend_collated_indexes,
        "suspend the indexes with a collation",
        SUSPEND_DESCRIPTION,
    )
    add_admin_command(
        parsers,
        "rebuild-collations",
        _rebuild_collated_indexes,
        "build the suspended indexes again",
        REBUILD_DESCRIPTION,
    )
    replace.add_argument("old", metavar="OLD", help="the node to replace")
    for each in (add, replace, remove, drain):
        each.add_argument("node", metavar="NEW" if each is replace else "NODE", help="id of the node")
    for each in (add, replace, remove, drain, rebalance, split):
        each.add_argument(
            "--wait",
            type=integer_in_range(0, 1 << 31),
            default=WAIT_S,
            metavar="SECONDS",
            help=f"how long to wait for the end ({WAIT_S}); the change continues after that",
        )
    drain.add_argument("--undo", action="store_true", help="let the node have replicas again")
    rebalance.add_argument("--dry-run", action="store_true", help="show the steps, but do nothing")
    transfer.add_argument("group", type=integer_in_range(0, (1 << 32) - 1), metavar="GROUP", help="id of the group")
    transfer.add_argument("--to", metavar="NODE", help="the node that is to lead")
    split.add_argument("database", metavar="DATABASE", help="name of the database")
    wish = split.add_mutually_exclusive_group(required=True)
    wish.add_argument("parts", nargs="?", type=_parse_shard_count, metavar="SHARDS", help="a number, or auto")
    wish.add_argument("--cancel", action="store_true", help="cancel the split that is in progress")
    recover.add_parser(parsers)


def _parse_shard_count(text: str) -> int | str:
    if text != "auto" and not (text.isascii() and text.isdigit()):
        raise argparse.ArgumentTypeError(f"{text!r} is neither a number of shards nor auto")
    return text if text == "auto" else int(text)


def _split(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.splits import split

    return split(get_admin_client(arguments), arguments.database, arguments.parts, arguments.wait)


def _show_status(arguments: argparse.Namespace) -> int:
    response = send_request(get_admin_client(arguments), "GET", MEMBERS)
    members = require_success(response)["members"]
    rows = [
        (
            m["id"],
            m["state"],
            "yes" if m["alive"] else "NO",
            m.get("version") or "?",
            m["host"],
            m["http"],
            m["peer"],
            len(m["groups"]),
        )
        for m in members
        if m["state"] != "removed"
    ]
    print(format_table(("NODE", "STATE", "ALIVE", "VERSION", "HOST", "HTTP", "PEER", "REPLICAS"), rows))
    removed = [m["id"] for m in members if m["state"] == "removed"]
    if removed:
        print(f"\nremoved: {', '.join(removed)}")
    return 0


def _await_member(arguments: argparse.Namespace) -> int:
    return await_member(get_admin_client(arguments), arguments.node, arguments.wait)


def _replace(arguments: argparse.Namespace) -> int:
    if arguments.old == arguments.node:
        # The node is already a member, so it would be removed immediately with nothing to replace it.
        arguments.command_parser.error(f"{arguments.old} cannot replace itself: NEW needs a name that no node ever had")
    # Safety: wait until the new node responds. A removal waits only briefly for a node that is down, so the old node's
    # replicas could otherwise have nowhere to move to.
    if code := await_member(get_admin_client(arguments), arguments.node, arguments.wait, must_answer=True):
        print_error(f"this command has not begun to remove {arguments.old}: run it again when the new node is there")
        return code
    return membership.remove(get_admin_client(arguments), arguments.old, arguments.wait)


def _remove(arguments: argparse.Namespace) -> int:
    return membership.remove(get_admin_client(arguments), arguments.node, arguments.wait)


def _drain(arguments: argparse.Namespace) -> int:
    code = membership.drain(get_admin_client(arguments), arguments.node, arguments.wait, undo=arguments.undo)
    if code == 0 and arguments.undo:
        print(f"node {arguments.node} may have replicas again")
    return code


def _rebalance(arguments: argparse.Namespace) -> int:
    is_dry = arguments.dry_run
    response = get_admin_client(arguments).call_any_node(
        "POST", "/v1/cluster/rebalance", {"dry_run": is_dry}, is_dry=is_dry, has_key=not is_dry
    )
    begun = require_success(response)
    if not begun["steps"]:
        print("every replica and every leadership is in its place")
        return 0
    rows = [
        (step["group"], step["database"] or "-", step["kind"], step["from"] or "-", step["to"] or "-", step["why"])
        for step in begun["steps"]
    ]
    print(format_table(("GROUP", "DATABASE", "MOVES", "FROM", "TO", "WHY"), rows))
    return 0 if begun["operation"] is None else follow(get_admin_client(arguments), begun["operation"], arguments.wait)


def _finish_upgrade(arguments: argparse.Namespace) -> int:
    response = send_request(get_admin_client(arguments), "POST", "/v1/cluster/finish-upgrade", {})
    finished = require_success(response)
    print(
        f"the cluster is at cluster version {finished['level']}" + ("" if finished["raised"] else ", as it was before")
    )
    return 0


def _suspend_collated_indexes(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.collations import change_all

    return change_all(get_admin_client(arguments), is_suspended=True)


def _rebuild_collated_indexes(arguments: argparse.Namespace) -> int:
    from raftdoc.tools.collations import change_all

    return change_all(get_admin_client(arguments), is_suspended=False)


def _transfer_leader(arguments: argparse.Namespace) -> int:
    body = {"group": arguments.group, "to": arguments.to}
    require_success(send_request(get_admin_client(arguments), "POST", "/v1/cluster/transfer-leader", body))
    print(f"group {arguments.group} is being handed over; `raftdoc status` shows its leader")
    return 0
