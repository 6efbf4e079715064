"""Starts membership changes, and follows them until they finish.

The public functions print the progress, and return the exit code.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from raftdoc.ids import node_of_process
from raftdoc.tools.console import EXIT_FAILURE, EXIT_UNAVAILABLE, CommandFailed, print_error, show
from raftdoc.tools.failures import outcome_lines

if TYPE_CHECKING:
    from raftdoc.client.control import AdminClient, AdminResponse

POLL_S = 0.2
MEMBERS = "/v1/cluster/members"
KEYLESS_PATHS = ("/v1/cluster/transfer-leader", "/v1/cluster/finish-upgrade")
UNKNOWN = "not known yet"
NO_ANSWER = "no answer"
DOWN = "a member, but does not answer"


def await_member(control: AdminClient, node: str, wait_s: int, *, must_answer: bool = False) -> int:
    """Wait until a node is a member, printing each change of its state."""
    shown: list[str] = []

    def is_finished() -> bool:
        response = send_request(control, "GET", _path_of(node))
        if response.status >= HTTPStatus.BAD_REQUEST and response.status != HTTPStatus.NOT_FOUND:
            # The cluster may be electing a leader.
            if shown[-1:] != [NO_ANSWER]:
                print_error(*describe_rejection(response))
                shown.append(NO_ANSWER)
            return False
        state = str(response.json()["state"]) if response.status < HTTPStatus.BAD_REQUEST else UNKNOWN
        if must_answer and state == "member" and not response.json()["alive"]:
            state = DOWN
        if shown[-1:] != [state]:
            show(f"node {node} is {state}", flush=True)
            shown.append(state)
            if state == UNKNOWN:
                print_error(
                    "waiting for it: start it with the cluster_id and the secret of the cluster, an empty data "
                    "directory, addresses of its own, and the URL of any node as join. If it runs, its log says why "
                    "it waits"
                )
        return state not in (UNKNOWN, "joining", DOWN)

    _poll(time.monotonic() + wait_s, is_finished)
    return 0 if shown[-1:] == ["member"] else EXIT_FAILURE


def _poll(deadline: float, is_over: Callable[[], bool]) -> bool:
    """Poll until `is_over` returns True. Return False if the deadline passes first."""
    while not is_over():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True


def remove(control: AdminClient, node: str, wait_s: int) -> int:
    """Remove a node with all its processes, or one additional process of a node."""
    response = send_request(control, "DELETE", _path_of(node))
    if response.status < HTTPStatus.BAD_REQUEST:
        return follow(control, response.json()["operation"], wait_s)
    # The cluster rejects removing a node's first process before its other processes.
    is_early = response.status == HTTPStatus.BAD_REQUEST
    members = _processes(send_request(control, "GET", MEMBERS), node) if is_early else []
    if len(members) < 2:
        raise CommandFailed(*describe_rejection(response))
    # Drain all processes first. Otherwise each one's replicas would move to the node's other processes.
    for member in members:
        if member["alive"] and member["state"] == "member":
            _drain(control, member["id"], undo=False)
    for member in reversed(members):
        removal = require_success(send_request(control, "DELETE", _path_of(member["id"])))
        if code := follow(control, removal["operation"], wait_s):
            return code
    return 0


def drain(control: AdminClient, node: str, wait_s: int, *, undo: bool) -> int:
    """Drain a node with all its processes, or one additional process of a node."""
    _drain(control, node, undo=undo)
    listed = send_request(control, "GET", MEMBERS)
    later = [member["id"] for member in _processes(listed, node)[1:]]
    for id in later:
        _drain(control, id, undo=undo)
    for id in () if undo else (node, *later):
        if code := follow(control, f"drain-{id}", wait_s):
            return code
    if listed.status != HTTPStatus.OK:
        hint = f"it is not known whether {node} has more processes: run the command again"
        raise CommandFailed(hint, *describe_rejection(listed))
    return 0


def _drain(control: AdminClient, id: str, *, undo: bool) -> None:
    require_success(send_request(control, "POST", "/v1/cluster/drain", {"node": id, "undo": undo}))


def _processes(listed: AdminResponse, node: str) -> list[dict[str, Any]]:
    """Return the members that a node runs, starting with its first process. Empty if the listing failed."""
    members = listed.json()["members"] if listed.status == HTTPStatus.OK else []
    return [each for each in members if node_of_process(each["id"]) == node and each["state"] != "removed"]


def _path_of(member: str) -> str:
    return f"{MEMBERS}/{quote(member, safe='')}"


def describe_rejection(response: AdminResponse) -> list[str]:
    problem = response.json()
    return [f"{problem['code']}: {problem['detail']}", *outcome_lines(problem.get("outcome"))]


def require_success(response: AdminResponse) -> Any:
    """Return the body of a response. Raises CommandFailed if the cluster has rejected the request."""
    if response.status >= HTTPStatus.BAD_REQUEST:
        raise CommandFailed(*describe_rejection(response))
    return response.json()


def follow(control: AdminClient, operation: str, wait_s: int) -> int:
    from raftdoc.client.control import NodeUnreachable

    deadline = time.monotonic() + wait_s
    shown: list[str] = []
    fault = ""

    def is_finished() -> bool:
        nonlocal fault
        path = f"/v1/operations/{quote(operation, safe='')}"
        try:
            response = send_request(control, "GET", path)
        except NodeUnreachable:
            # Retry once: a removed process stops, but its node's other processes keep serving the same port.
            time.sleep(POLL_S)
            response = send_request(control, "GET", path)
        progress = response.json()
        if progress.get("code") == "operation_not_found":
            fault = f"{operation} does not run any more: another request has undone it"
            return True
        text = str(progress["detail"])
        if shown[-1:] != [text]:
            show(text, flush=True)
            shown.append(text)
        if response.status >= HTTPStatus.BAD_REQUEST or progress["state"] != "done":
            return False
        if progress["done"] < progress["total"]:
            fault = f"{operation} has ended with steps left: see `raftdoc status`, then run the command again"
        return True

    try:
        if not _poll(deadline, is_finished):
            fault = f"not finished within {wait_s} s; it continues: GET /v1/operations/{operation}"
    except NodeUnreachable as error:
        print_error(
            str(error),
            "the change was begun, and does not need this command. A node stops when it is removed. To see the end, "
            "run the command again with the --url of another node",
        )
        return EXIT_UNAVAILABLE
    if fault:
        print_error(fault)
    return EXIT_FAILURE if fault else 0


def send_request(control: AdminClient, method: str, path: str, body: dict[str, Any] | None = None) -> AdminResponse:
    """Send a request, omitting None fields of the body, and return the response of the first node that responds."""
    sent = None if body is None else {name: value for name, value in body.items() if value is not None}
    return control.call_any_node(method, path, sent, has_key=method != "GET" and path not in KEYLESS_PATHS)
