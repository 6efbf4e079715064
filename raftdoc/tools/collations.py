"""Suspends and rebuilds all indexes that have a collation. In between, ICU can be upgraded on the nodes."""

from __future__ import annotations

from collections.abc import Iterator
from http import HTTPStatus
from time import sleep
from typing import Any, Final

from raftdoc.client.call import build_path
from raftdoc.client.control import AdminClient
from raftdoc.query.indexes.definition import ID_INDEX_NAME
from raftdoc.tools.console import print_error, show
from raftdoc.tools.membership import require_success

POLL_S: Final = 0.2


def change_all(control: AdminClient, *, is_suspended: bool) -> int:
    """Suspend the indexes, or rebuild them one at a time. Return the exit code."""
    count = failed_count = 0
    for name, path, listed in _collated_indexes(control):
        index = _wait_until_built(control, path, listed)
        # Safety: don't revive a failed index implicitly. If it has an expiry time, it would start deleting
        # documents.
        if index["state"] != "failed":
            index = _wait_until_built(control, path, _request_json(control, "PATCH", path, {"suspended": is_suspended}))
        if index["state"] == "failed":
            print_error(
                f"{name} has failed, and is not in force: {index['failure']}. Fix the cause, and create it again"
            )
            failed_count += 1
        else:
            show(f"{name} is suspended" if is_suspended else f"{name} has the tables of ICU {index['tables']}")
            count += 1
    show(f"indexes with a collation that are {'suspended' if is_suspended else 'ready'}: {count}")
    return 1 if failed_count else 0


def _collated_indexes(control: AdminClient) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Yield the full name, URL path and description of each index that has a collation."""
    for database in _request_json(control, "GET", build_path("dbs"))["databases"]:
        for collection in _request_json(control, "GET", build_path("dbs", database["name"], "collections"))[
            "collections"
        ]:
            segments = "dbs", database["name"], "collections", collection["name"], "indexes"
            is_view = "view_on" in collection["options"]
            indexes = [] if is_view else _request_json(control, "GET", build_path(*segments))["indexes"]
            if "collation" in collection["options"] and not is_view:
                # Request the id index by name, because the list of indexes omits it. A time series has no id index.
                response = control.call_any_node("GET", build_path(*segments, ID_INDEX_NAME), None)
                indexes += [] if response.status == HTTPStatus.NOT_FOUND else [require_success(response)]
            for index in indexes:
                if "tables" in index:
                    name = f"{database['name']}/{collection['name']}#{index['name']}"
                    yield name, build_path(*segments, index["name"]), index


def _wait_until_built(control: AdminClient, path: str, index: dict[str, Any]) -> dict[str, Any]:
    while index["state"] == "building":
        sleep(POLL_S)
        index = _request_json(control, "GET", path)
    return index


def _request_json(control: AdminClient, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
    return require_success(control.call_any_node(method, path, body))
