"""`NodeServices` for the tests in which one fake object acts as the node, the router, the dispatcher and so on."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

from raftdoc.cluster.services import NodeServices


def fake_services(fake: Any, **others: Any) -> NodeServices:
    """Return services that are all `fake`, except for the named ones."""
    return NodeServices(**dict.fromkeys([field.name for field in fields(NodeServices)], fake) | others)
