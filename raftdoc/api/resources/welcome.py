"""What stands at `/`: what this is, for who comes without knowing, and where to go on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import raftdoc
from raftdoc.api.protocol.answers import json_response
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.ids import NodeId

LINKS: Final = {
    "page": "/ui/",
    "databases": "/v1/dbs",
    "cluster": "/v1/cluster",
    "health": "/readyz",
    "metrics": "/metrics",
    "description": "/openapi.json",
}


def show_welcome(node: NodeId) -> Callable[[Call], Response]:
    """Return the handler of `/`."""
    response = json_response(
        {
            "name": "raftdoc",
            "version": raftdoc.__version__,
            "node": node,
            "about": "A JSON document database. Open /ui/ in a browser, or read docs/index.md",
            "links": LINKS,
        }
    )
    return lambda call: response
