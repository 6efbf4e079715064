"""`raftdoc cluster split`: starts or cancels a split, and follows its progress."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from raftdoc.tools.console import CommandFailed, show
from raftdoc.tools.membership import require_success, send_request
from raftdoc.tools.progress import Progress

if TYPE_CHECKING:
    from raftdoc.client.control import AdminClient

POLL_S: Final = 0.3
FINAL_STATES: Final = ("done", "cancelled")


def split(control: AdminClient, database: str, parts: int | str | None, wait_s: int) -> int:
    """Start a split, or cancel it if `parts` is None, and wait until it finishes. Return the exit code."""
    path = f"/v1/dbs/{quote(database, safe='')}"
    if parts is None:
        response = control.call_any_node("DELETE", f"{path}/split", has_key=True)
    else:
        response = send_request(control, "PATCH", path, {"parts": parts})
    info, until_s = require_success(response), time.monotonic() + wait_s
    if parts == "auto":
        show(f"{_describe_shards(info)}, and gets more when it needs them")
        return 0
    with Progress("documents") as progress:
        while (under_way := info.get("split")) is not None and under_way["state"] not in FINAL_STATES:
            if time.monotonic() >= until_s:
                break
            if under_way["detail"] or not under_way["total"]:
                progress.show_status(under_way["detail"] or under_way["state"])
            else:
                progress.show(under_way["done"], under_way["done"] / under_way["total"])
            time.sleep(POLL_S)
            response = send_request(control, "GET", path)
            info = require_success(response)
    if under_way is not None and under_way["state"] not in FINAL_STATES:
        show(f"the split of {database} is {under_way['state']}, and continues. {under_way['detail']}".strip())
        return 1 if wait_s else 0
    if parts is not None and _shard_count(info) != parts and under_way is not None:
        raise CommandFailed(f"the split was cancelled: {under_way['detail']}")
    show(_describe_shards(info))
    return 0


def _shard_count(info: dict[str, Any]) -> int:
    return len(info.get("parts", ())) or 1


def _describe_shards(info: dict[str, Any]) -> str:
    return f"{info['name']} has " + ("one group" if _shard_count(info) == 1 else f"{_shard_count(info)} shards")
