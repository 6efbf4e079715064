"""`raftdoc cluster recover`: continues with the remaining nodes after most nodes are lost for good."""

from __future__ import annotations

import argparse
import os
import socket
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

from raftdoc.cli.commands import EXIT_BAD_NEWS, Once, Subparsers, add_command, complain, named_path, table
from raftdoc.errors import Fatal, InvalidSettings, LogCorrupt, StateCorrupt, WrongStore
from raftdoc.ids import CATALOG_GROUP, BootId, ClusterId, NodeId, StoreId

if TYPE_CHECKING:
    from raftdoc.statemachine.catalog_records import NodeRecord
    from raftdoc.tools.recovery.reports import Report
    from raftdoc.tools.recovery.rewrite import Catalog, GroupPlan
    from raftdoc.tools.recovery.stopped_node import StoppedNode

DESCRIPTION = """\
THIS LOSES DATA. Use it only if groups have lost a majority of their nodes for good. As long as a lost
node may come back, wait for it: its data comes back with it.

Data that only the lost nodes had is gone, including acknowledged writes. Writes that were never acknowledged may
appear. The cluster refuses a lost node that is started again only after the node was removed (step 3).

1. Stop every node that is left, and make sure that no lost node starts again.
2. With one survivor (without --accept-data-loss it only shows what it would do):
     raftdoc cluster recover /var/lib/raftdoc/n1 --survivors n1 --accept-data-loss
   With several, write a report on each, copy all reports to all survivors, and run the second line on each:
     raftdoc cluster recover /var/lib/raftdoc/n1 --write-report n1.report
     raftdoc cluster recover /var/lib/raftdoc/n1 --survivors n1,n2 --reports n1.report n2.report --accept-data-loss
3. Start all survivors: they elect leaders together. Remove every lost node:      raftdoc cluster remove n2
4. Add new nodes in their place:                     raftdoc serve --node n4 --join URL ...

The command refuses to run while any other node of the cluster answers, and if no quorum is lost. Exit code 0: done.
1: refused, or only shown. 65, 78: the directory cannot be used.
"""
WITHOUT_REPORTS = """
WARNING: without reports, each survivor plans by what it knows. One that has missed a change can undo newer writes of
the others. Use --write-report on every survivor, and then --reports: see --help."""
ASK_TIMEOUT_S = 10.0
"""A node that is only busy must not be taken for a lost one."""


def add_parser(commands: Subparsers) -> None:
    parser = add_command(
        commands, "recover", run, summary="continue after the loss of a quorum; LOSES DATA", description=DESCRIPTION
    )
    parser.add_argument("data", type=Path, metavar="DIR", help="data directory of a survivor; its node must be stopped")
    task = parser.add_mutually_exclusive_group(required=True)
    task.add_argument("--survivors", action=Once, metavar="ID,...", help="every node that is left, this one included")
    task.add_argument(
        "--write-report", type=named_path, metavar="FILE", help="only write what this node has, for --reports"
    )
    parser.add_argument(
        "--reports", type=named_path, nargs="+", metavar="FILE", help="the report of every survivor, this one included"
    )
    parser.add_argument(
        "--accept-data-loss",
        action="store_true",
        help="do it; without this flag, the command only shows what it would do",
    )


def run(arguments: argparse.Namespace) -> int:
    from raftdoc.server.crash import exit_code

    try:
        if arguments.write_report:
            return _report(arguments.data, arguments.write_report)
        survivors = tuple(sorted({NodeId(name.strip()) for name in arguments.survivors.split(",") if name.strip()}))
        return _recover(arguments.data, survivors, arguments.reports or [], is_accepted=arguments.accept_data_loss)
    except Fatal as error:
        complain(f"{error.title}: {error.detail}")
        return exit_code(error)
    except OSError as error:
        complain(str(error))
        return os.EX_CONFIG


def _report(path: Path, file: Path) -> int:
    from raftdoc.tools.recovery.reports import report_of, write_report
    from raftdoc.tools.recovery.stopped_node import open_stopped

    with open_stopped(path) as node:
        _check(node)
        write_report(file, report_of(node))
    print(f"{file} is the report of node {node.identity.node}. Copy it to every survivor, and do not start any yet.")
    return 0


def _recover(path: Path, survivors: tuple[NodeId, ...], files: list[Path], *, is_accepted: bool) -> int:
    from raftdoc.tools.recovery import rewrite as recovery
    from raftdoc.tools.recovery.agreement import agree, share_of
    from raftdoc.tools.recovery.reports import read_report, report_of
    from raftdoc.tools.recovery.stopped_node import open_stopped

    catalog: recovery.Catalog
    with open_stopped(path) as node:
        _check(node)
        me, own = node.identity.node, report_of(node)
        reports = {file: read_report(file) for file in files}
        if refusal := _refusal_of_reports(own, reports, survivors):
            complain(refusal)
            return EXIT_BAD_NEWS
        is_guess = not files and len(survivors) > 1
        if is_guess:
            catalog, todo = node.catalog, list(recovery.plans(node, survivors))
            corrected, changed = recovery.correction(catalog, survivors), [plan for plan in todo if plan.is_rewritten]
        else:
            agreement = agree([report for report in reports.values() if report] or [own])
            todo, catalog, corrected = agreement
            changed = list(share_of(node, own, agreement))
    if reasons := _refusal(own.cluster, catalog, me, survivors):
        complain(*reasons)
        return EXIT_BAD_NEWS
    lost, damaged = recovery.lost_databases(catalog, survivors), recovery.damaged_databases(catalog, survivors)
    print(_describe(todo, catalog))
    for record in damaged:
        print(
            f"\n{record.name} loses whole parts, which begin anew, empty. Restore it from a backup under another name, "
            "and delete this one. If it has a schedule of backups, that ends. If its home group "
            f"({record.group}) is lost, a client that creates a collection or an index deletes the documents of that "
            "collection in the other parts: copy this directory first, and save them with `raftdoc copy`."
        )
    if is_guess:
        print(WITHOUT_REPORTS)
    if not changed:
        complain(f"there is nothing to recover on node {me}: start the survivors")
        return EXIT_BAD_NEWS
    if not is_accepted:
        complain(
            "nothing was changed. Data that only the lost nodes had will be lost. To continue, add --accept-data-loss"
        )
        return EXIT_BAD_NEWS
    recovery.rewrite(path, changed, corrected)
    if lost and any(plan.group == CATALOG_GROUP for plan in changed):
        print(f"\n{', '.join(record.name for record in lost)} will not exist any more: restore from a backup.")
    print(f"\nnode {me} continues with {', '.join(survivors)}. Do the same on every survivor, then start them.")
    if len(files) > 1:
        print(
            f"This is plan {_plan_name(files)}. Start no survivor until each has shown the same: with another plan, "
            "one can undo writes of the others. If they differ, write ALL reports again, and recover each with them."
        )
    return 0


def _check(node: StoppedNode) -> None:
    """Refuse a node whose log cannot continue its state. Only warn of an older log: it may be all that is left."""
    is_log_old = False
    try:
        node.directory.check_log()
    except (LogCorrupt, WrongStore) as error:
        if not node.log.groups:
            # Safety: the node would get a new log, and its next start would delete the whole state.
            raise
        is_log_old = True
        complain(f"WARNING: a recovery loses what this log lacks. A start would refuse it: {error.detail}")
    node.check_state()
    for report in node.groups():
        if not node.has_later_copy(report.group):
            continue
        name = "catalog" if report.group == CATALOG_GROUP else report.database or "no database"
        finding = f"state/ has a later copy of group {report.group} ({name}) than log/ knows"
        if is_log_old and not report.applied_index:
            # Safety: a finished install removes the copy that this log names, so the later one is the only one.
            raise StateCorrupt(
                f"{finding}, and a recovery would delete it; nothing was changed. Mount the log that this node used "
                "last, or a copy of state/ that is as old as this log"
            )
        complain(
            f"WARNING: {finding}, and the next start deletes it. That is right if the node stopped while it received "
            "a snapshot. If log/ is an old copy, this is the newest data: mount the right log, or copy this directory "
            "first"
        )


def _plan_name(files: list[Path]) -> str:
    """Return a name that differs if a report does. A node can only check its own one."""
    return sha256(b"".join(sorted(file.read_bytes() for file in files))).hexdigest()[:8]


def _refusal_of_reports(own: Report, reports: dict[Path, Report | None], survivors: tuple[NodeId, ...]) -> str | None:
    """Return why no plan may be made from these reports, or without any."""
    if own.node not in survivors:
        return f"this is the directory of node {own.node}, which is not in the list of survivors"
    for file, report in reports.items():
        if report is None:
            return f"{file} is not a complete report of this release: write it with --write-report, and copy it again"
        if report.cluster != own.cluster:
            return f"{file} is a report of cluster {report.cluster}, but this node belongs to {own.cluster}"
        if report.node == own.node and report != own:
            return (
                f"node {own.node} has changed since {file} was written. If it was recovered with these reports, go on "
                "with the other survivors. Else stop all survivors, write ALL reports again, and recover each with them"
            )
    nodes = tuple(sorted(report.node for report in reports.values() if report))
    if reports and nodes != survivors:
        return f"each of {', '.join(survivors)} needs one report, but the reports are of {', '.join(nodes)}"
    if not reports and len(survivors) > 1 and any(log.left_out == 1 for log in own.logs.values()):
        return (
            f"node {own.node} was recovered with reports: to do it again, write all reports again, and give --reports"
        )
    return None


def _refusal(cluster: ClusterId, catalog: Catalog, me: NodeId, survivors: tuple[NodeId, ...]) -> list[str]:
    """Return the reasons to refuse; none: the recovery may be done."""
    known = {id_: record for id_, record in catalog.nodes.items() if record.state != "removed"}
    strangers = [survivor for survivor in survivors if survivor not in known]
    if strangers:
        return [
            f"the catalog does not have {', '.join(strangers)}; it has {', '.join(sorted(known)) or 'no nodes'}",
            "a node that was removed, or had not joined yet, is no survivor: leave it out",
        ]
    living = [id_ for id_, record in sorted(known.items()) if id_ != me and _answers(cluster, record)]
    if living:
        return [
            f"node {', '.join(living)} answers: the cluster is not lost, or not stopped",
            "this command is only for clusters whose other nodes are lost for good; stop every survivor before you "
            "recover it",
            "a proxy at the http_advertise of a node counts as that node: if there is one, stop it too",
        ]
    return []


def _answers(cluster: ClusterId, record: NodeRecord) -> bool:
    # Nodes have to reach each other only at their peer addresses: the URL may be for clients elsewhere.
    return _answers_peers(cluster, record) or _answers_clients(record.http)


def _answers_peers(cluster: ClusterId, record: NodeRecord) -> bool:
    """Return whether a node answers or refuses a greeting. A proxy takes connections for a dead node too."""
    from raftdoc.transport.handshake import NONCE_BYTES, DiallerHandshake, Local
    from raftdoc.transport.transport import Lane, parse_address
    from raftdoc.wire.frames import FrameKind, encode_frame

    # No proof follows, so the node notes nothing. If it needs TLS, its log shows this name.
    caller = Local(cluster, NodeId("raftdoc-cluster-recover"), StoreId(""), BootId(0), secret=b"")
    hello = DiallerHandshake(caller, record.id, Lane.HEARTBEAT, bytes(NONCE_BYTES)).hello()
    try:
        with socket.create_connection(parse_address(record.peer), ASK_TIMEOUT_S) as connection:
            connection.sendall(encode_frame(FrameKind.HANDSHAKE, hello))
            return bool(connection.recv(1))
    except (OSError, UnicodeError, InvalidSettings):
        return False


def _answers_clients(url: str) -> bool:
    from raftdoc.client import control

    try:
        control.call("GET", f"{url}/livez", timeout_s=ASK_TIMEOUT_S)
    except control.NodeUntrusted:
        # Its certificate does not matter here: it lives.
        return True
    except control.NodeUnreachable:
        return False
    return True


def _describe(todo: list[GroupPlan], catalog: Catalog) -> str:
    """Return what is done for each group."""
    parts = {group: number for each in catalog.databases.values() for number, group in enumerate(each.parts, 1)}
    rows = []
    for plan in todo:
        name = plan.database or ("(catalog)" if plan.group == 0 else "-")
        if plan.group in parts:
            name += f", part {parts[plan.group]}"
        if plan.begins_anew:
            what = f"LOST: begins anew, empty, with {', '.join(plan.survivors)}"
        elif plan.group != CATALOG_GROUP and plan.survivors and not set(plan.survivors) & set(plan.voters):
            what = f"continues with {', '.join(plan.survivors)}, whose copy of it was not complete yet"
        elif plan.is_rewritten:
            what = f"continues with {', '.join(plan.survivors)}"
        elif not plan.survivors and not plan.voters:
            what = "has nothing on this node yet: see the plans of the other survivors"
        elif not plan.survivors:
            what = "LOST: no survivor can continue it"
        else:
            what = "is not changed"
        if plan.fenced and not plan.begins_anew:
            what += f"; {plan.newest} has the newest log"
        rows.append((plan.group, name, ", ".join(plan.voters), what))
    return table(("GROUP", "DATABASE", "VOTERS", ""), rows)
