"""`raftdoc cluster placement`: shows or changes the placement of a database, or the cluster's default."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from raftdoc.tools.console import format_table, show
from raftdoc.tools.membership import require_success, send_request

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
