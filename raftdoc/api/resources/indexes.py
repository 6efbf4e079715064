"""Indexes: POST creates, GET tells how far the build is, DELETE drops."""

from __future__ import annotations

from typing import Any

from raftdoc.api.protocol.answers import json_response, replay_fields
from raftdoc.api.protocol.bodies import parse_object
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.resources.documents import checked_name
from raftdoc.api.settings import HttpSettings
from raftdoc.auth.permissions import reads_all
from raftdoc.database.database import Database
from raftdoc.database.descriptions import IndexStatus


class Indexes:
    def __init__(self, database: Database, settings: HttpSettings) -> None:
        self._database = database
        self._retention_ms = settings.idempotency_retention_ms

    async def list(self, call: Call) -> Response:
        database, collection = map(checked_name, call.parameters)
        found = await self._database.list_indexes(call.request, database, collection)
        return json_response({"indexes": [_shown(call, status) for status in found]})

    async def create(self, call: Call) -> Response:
        database, collection = map(checked_name, call.parameters)
        specification = parse_object(call.body)
        outcome, status = await self._database.create_index(call.request, database, collection, specification)
        fields = replay_fields(call, outcome, self._retention_ms)
        if not outcome.created:
            return json_response(_shown(call, status), 200, fields)
        location = f"Location: {call.path}/{status.info.definition.name}\r\n"
        return json_response(_shown(call, status), 201, fields + location)

    async def get(self, call: Call) -> Response:
        database, collection, name = map(checked_name, call.parameters)
        return json_response(_shown(call, await self._database.get_index(call.request, database, collection, name)))

    async def delete(self, call: Call) -> Response:
        database, collection, name = map(checked_name, call.parameters)
        outcome = await self._database.drop_index(call.request, database, collection, name)
        return Response(204, replay_fields(call, outcome, self._retention_ms), b"")


def _shown(call: Call, status: IndexStatus) -> dict[str, Any]:
    """Return what the sender of a call may know of an index. The entries of a partial one tell how many documents have
    the values that it names."""
    info = status.info
    knows_all = reads_all(call.request, call.parameters[0], call.parameters[1])
    definition = info.definition
    return {
        **definition.specification(),
        "unique": definition.unique,
        "sparse": definition.sparse,
        "state": definition.state,
        "multikey": [path for (path, _), met in zip(definition.fields, definition.multikey_paths, strict=True) if met],
        "entry_count": info.entry_count if knows_all else None,
        "created_ms": info.created_ms,
        "operation": status.operation,
        "failure": info.failure or None,
    }
