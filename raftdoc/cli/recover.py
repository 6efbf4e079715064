"""`raftdoc cluster recover`: continues with the remaining nodes after most nodes are lost for good."""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import TYPE_CHECKING

from raftdoc.cli.commands import EXIT_BAD_NEWS, Subparsers, add_command, complain, table
from raftdoc.errors import Fatal
from raftdoc.ids import CATALOG_GROUP, NodeId

if TYPE_CHECKING:
    from raftdoc.cli.quorum_recovery import GroupPlan
    from raftdoc.cli.stopped_node import StoppedNode

DESCRIPTION = """\
THIS LOSES DATA. Use it only if groups have lost a majority of their nodes for good. As long as a lost
node may come back, wait for it: its data comes back with it.

Data that only the lost nodes had is gone, including acknowledged writes. Writes that were never acknowledged may
appear. The cluster refuses a lost node that is started again only after the node was removed (step 3).

1. Stop every node that is left, and make sure that no lost node starts again.
2. On each survivor, with the same list of survivors (without --accept-data-loss it only shows what it would do):
     raftdoc cluster recover /var/lib/raftdoc/n1 --survivors n1 --accept-data-loss
   With several survivors, compare what it shows on each before you accept on any.
3. Start all survivors: they elect leaders together. Remove every lost node:      raftdoc cluster remove n2
4. Add new nodes in their place:                     raftdoc serve --node n4 --join URL ...

The command refuses to run while any other node of the cluster answers, and if no quorum is lost. Exit code 0: done.
1: refused, or only shown. 65, 78: the directory cannot be used.
"""
COMPARE = """
Compare the plans of all survivors before you accept one. If they differ about the catalog, about the voters of a group
or about who continues it, one survivor has missed a change, and can undo newer writes. Leave it out of the list: it is
the one whose log of group 0 ends first in `raftdoc inspect`."""
ASK_TIMEOUT_S = 10.0
"""A node that is only busy must not be taken for a lost one."""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(
        commands, "recover", run, summary="continue after the loss of a quorum; LOSES DATA", description=DESCRIPTION
    )
    parser.add_argument("data", type=Path, metavar="DIR", help="data directory of a survivor; its node must be stopped")
    parser.add_argument(
        "--survivors", required=True, metavar="ID,...", help="every node that is left, this one included"
    )
    parser.add_argument(
        "--accept-data-loss",
        action="store_true",
        help="do it; without this flag, the command only shows what it would do",
    )


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.server.crash import exit_code

    survivors = tuple(sorted({NodeId(name.strip()) for name in arguments.survivors.split(",") if name.strip()}))
    try:
        return _recover(arguments.data, survivors, is_accepted=arguments.accept_data_loss)
    except Fatal as error:
        complain(f"{error.title}: {error.detail}")
        return exit_code(error)
    except OSError as error:
        complain(str(error))
        return os.EX_CONFIG


def _recover(path: Path, survivors: tuple[NodeId, ...], *, is_accepted: bool) -> int:
    from raftdoc.cli.quorum_recovery import correction, damaged_databases, lost_databases, plans, rewrite
    from raftdoc.cli.stopped_node import open_stopped

    with open_stopped(path) as node:
        me = node.identity.node
        refusal = _refusal(node, survivors)
        todo = list(plans(node, survivors))
        lost = lost_databases(node.catalog, survivors)
        damaged = damaged_databases(node.catalog, survivors)
        corrected = correction(node.catalog, survivors)
    if refusal:
        complain(*refusal)
        return EXIT_BAD_NEWS
    print(_describe(todo))
    for record in damaged:
        print(
            f"\n{record.name} loses whole parts, which begin anew, empty. Restore it from a backup under another name, "
            "and delete this one. If it has a schedule of backups, that ends. If its home group "
            f"({record.group}) is lost, the documents of its other parts are deleted too: copy this directory first."
        )
    if len(survivors) > 1 and not is_accepted:
        print(COMPARE)
    changed = [plan for plan in todo if plan.is_rewritten]
    if not changed:
        complain(f"there is nothing to recover on node {me}: start the survivors")
        return EXIT_BAD_NEWS
    if not is_accepted:
        complain(
            "nothing was changed. Data that only the lost nodes had will be lost. To continue, add --accept-data-loss"
        )
        return EXIT_BAD_NEWS
    rewrite(path, changed, corrected)
    if lost and any(plan.group == CATALOG_GROUP for plan in changed):
        print(f"\n{', '.join(record.name for record in lost)} will not exist any more: restore from a backup.")
    print(f"\nnode {me} continues with {', '.join(survivors)}. Do the same on every survivor, then start them.")
    return 0


def _refusal(node: StoppedNode, survivors: tuple[NodeId, ...]) -> list[str]:
    """Return the reasons to refuse; none: the recovery may be done."""
    known = node.nodes()
    strangers = [survivor for survivor in survivors if survivor not in known]
    if strangers:
        return [f"the catalog of this node does not know {', '.join(strangers)}; it knows {', '.join(sorted(known))}"]
    if node.identity.node not in survivors:
        return [f"this is the directory of node {node.identity.node}, which is not in the list of survivors"]
    living = [id_ for id_, url in sorted(known.items()) if id_ != node.identity.node and _answers(url)]
    if living:
        return [
            f"node {', '.join(living)} answers: the cluster is not lost, or not stopped",
            "this command is only for clusters whose other nodes are lost for good; stop every survivor before you "
            "recover it",
        ]
    return []


def _answers(url: str) -> bool:
    from raftdoc.client import control

    try:
        control.call("GET", f"{url}/livez", timeout_s=ASK_TIMEOUT_S)
    except control.NodeUntrusted:
        # Its certificate does not matter here: it lives.
        return True
    except control.NodeUnreachable:
        return False
    return True


def _describe(todo: list[GroupPlan]) -> str:
    """Return what is done for each group."""
    rows = []
    for plan in todo:
        name = plan.database or ("(catalog)" if plan.group == 0 else "-")
        if plan.begins_anew:
            what = f"LOST: begins anew, empty, with {', '.join(plan.survivors)}"
        elif plan.group != CATALOG_GROUP and plan.survivors and not set(plan.survivors) & set(plan.voters):
            what = f"continues with {', '.join(plan.survivors)}, whose copy of it was not complete yet"
        elif plan.is_rewritten:
            what = f"continues with {', '.join(plan.survivors)}"
        elif not plan.survivors and not plan.voters:
            what = "has nothing on this node yet: see the plans of the other survivors"
        elif not plan.survivors:
            what = "LOST: no survivor has a vote in this group"
        else:
            what = "is not changed"
        rows.append((plan.group, name, ", ".join(plan.voters), what))
    return table(("GROUP", "DATABASE", "VOTERS", ""), rows)
