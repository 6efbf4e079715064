"""The routes about this node itself: the welcome at `/`, liveness, readiness, metrics and `/openapi.json`."""

from __future__ import annotations

import asyncio
from functools import cache
from typing import Final

import orjson

import raftdoc
from raftdoc.api.operation import GET, MONITOR, PLAIN_TEXT, AccessKind, Audience, ResponseSpec
from raftdoc.api.protocol.exchange import JSON_HEADER, Call, Response
from raftdoc.api.protocol.responses import json_response
from raftdoc.api.routes.dependencies import Resource, RouteDependencies
from raftdoc.api.routes.openapi_schemas import NODE, STRING_SCHEMA, Schema, object_of
from raftdoc.errors import NotReady
from raftdoc.telemetry.metrics import CONTENT_TYPE

LINKS: Final = {
    "page": "/ui/",
    "databases": "/v1/dbs",
    "cluster": "/v1/cluster",
    "health": "/readyz",
    "metrics": "/metrics",
    "description": "/openapi.json",
}


SCHEMAS: Final[dict[str, Schema]] = {
    "Status": object_of({"status": {"enum": ["alive", "ready"]}}),
    "Welcome": object_of(
        {
            "name": {"const": "raftdoc"},
            "version": STRING_SCHEMA,
            "node": NODE | {"description": "The node that answered."},
            "about": STRING_SCHEMA,
            "links": {"type": "object", "additionalProperties": STRING_SCHEMA, "description": "Paths of this server."},
        }
    ),
}


class NodeRoutes(Resource):
    def __init__(self, dependencies: RouteDependencies) -> None:
        super().__init__(dependencies)
        self._registry = dependencies.registry
        self._description = cache(lambda: Response(200, JSON_HEADER, orjson.dumps(dependencies.describe_api())))

    @GET(
        path="/",
        summary="Describe this server, with links to start from.",
        access=AccessKind.LOCAL,
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "Links.", "Welcome"),),
    )
    def welcome(self, call: Call) -> Response:
        return json_response(
            {
                "name": "raftdoc",
                "version": raftdoc.__version__,
                "node": self._database.node,
                "about": "A JSON document database. Open /ui/ in a browser, or read docs/index.md",
                "links": LINKS,
            }
        )

    @GET(
        path="/livez",
        summary="Answer 200 while the process runs.",
        access=AccessKind.LOCAL,
        needs=Audience.EVERYBODY,
        responses=(ResponseSpec(200, "The process runs.", "Status"),),
    )
    def livez(self, call: Call) -> Response:
        return json_response({"status": "alive"})

    @GET(
        path="/readyz",
        summary="Answer 200 if this node is ready, else 503 with the reasons.",
        access=AccessKind.LOCAL,
        needs=Audience.EVERYBODY,
        responses=(ResponseSpec(200, "The node is ready.", "Status"),),
    )
    def readyz(self, call: Call) -> Response:
        missing = self._database.node_unready_reasons()
        if missing:
            raise NotReady(tuple(missing))
        return json_response({"status": "ready"})

    @GET(
        path="/metrics",
        summary="Show the metrics of this node in the text format of Prometheus.",
        access=AccessKind.LOCAL,
        needs=MONITOR,
        responses=(ResponseSpec(200, "The whole list.", "Text", (PLAIN_TEXT,)),),
    )
    def metrics(self, call: Call) -> Response:
        return Response(200, f"Content-Type: {CONTENT_TYPE}\r\n", self._registry.format_exposition().encode())

    @GET(
        path="/openapi.json",
        summary="Show this description.",
        access=AccessKind.LOCAL,
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "OpenAPI 3.1.", "Object"),),
    )
    async def openapi(self, call: Call) -> Response:
        # The first request builds the description, which would block the event loop.
        return await asyncio.to_thread(self._description)
