"""Databases, collections, and what became of a write."""

from __future__ import annotations

from functools import partial
from typing import Any

import orjson

from raftdoc.access.grants import Verb
from raftdoc.api.protocol.answers import json_response, replay_fields
from raftdoc.api.protocol.bodies import parse_object
from raftdoc.api.protocol.change_settings import parse_changes, shown_changes
from raftdoc.api.protocol.errors import status_of_code
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.preconditions import tag_of
from raftdoc.api.protocol.request_fields import check_idempotency_key
from raftdoc.api.resources.cluster import members_of, shown_load
from raftdoc.api.resources.documents import checked_name
from raftdoc.api.settings import HttpSettings
from raftdoc.auth.permissions import reads_all, require_whole
from raftdoc.database.database import Database
from raftdoc.database.descriptions import DatabaseInfo, RequestStatus
from raftdoc.database.files.layout import file_of
from raftdoc.database.outputs.progress import unfinished_status
from raftdoc.database.request_status import OWN_ANSWER
from raftdoc.errors import InvalidRequest, NotFound, shown
from raftdoc.ids import Index
from raftdoc.statemachine.outcome import CollectionInfo, Outcome


class Catalog:
    def __init__(self, database: Database, settings: HttpSettings) -> None:
        self._database = database
        self._retention_ms = settings.idempotency_retention_ms

    # Databases ------------------------------------------------------------------------------------

    async def list_databases(self, call: Call) -> Response:
        databases = await self._database.databases(call.request)
        return json_response({"databases": [_database(info) for info in databases]})

    async def create_database(self, call: Call) -> Response:
        name = checked_name(call.parameters[0])
        outcome, info = await self._database.create_database(call.request, name, parse_object(call.body))
        return self._made(call, _database(info), outcome)

    async def get_database(self, call: Call) -> Response:
        info = await self._database.database_info(call.request, checked_name(call.parameters[0]))
        return json_response(_database(info))

    async def set_database(self, call: Call) -> Response:
        name, wanted = checked_name(call.parameters[0]), parse_changes(parse_object(call.body))
        if wanted is None:
            return json_response(_database(await self._database.database_info(call.request, name)))
        if wanted.is_on:
            change = self._database.keep_changes(call.request, name, old=wanted.old, keep_ms=wanted.keep_ms)
        else:
            change = self._database.stop_changes(call.request, name)
        outcome, info = await change
        return json_response(_database(info), fields=replay_fields(call, outcome, self._retention_ms))

    async def rename_database(self, call: Call) -> Response:
        """`{"to": "shop"}`."""
        name, to = checked_name(call.parameters[0]), _new_name(members_of(call, ("to",)))
        call.to = to
        outcome, info = await self._database.rename_database(call.request, name, to)
        return json_response(_database(info), fields=replay_fields(call, outcome, self._retention_ms))

    async def note_restore(self, call: Call) -> Response:
        """`{"above": "4294967296", "note": {"of": "shop"}}`."""
        name, body = checked_name(call.parameters[0]), members_of(call, ("above", "note"))
        note, above = body.get("note"), body.get("above", "0")
        if not isinstance(note, dict):
            raise InvalidRequest(f"note must be an object, not {shown(note)}", pointer="/note")
        if not isinstance(above, str) or not above.isdecimal() or len(above) > 20 or int(above) >= 1 << 43:
            raise InvalidRequest(
                f"above must be a log index as a string of digits, not {shown(above)}", pointer="/above"
            )
        await self._database.note_restore(call.request, name, note, Index(int(above)) if "above" in body else None)
        return Response(204, "", b"")

    async def get_checksums(self, call: Call) -> Response:
        name, caller = checked_name(call.parameters[0]), call.request.caller
        if caller is not None:
            require_whole(caller, Verb.READ, name, "read")
        checksums = await self._database.checksums(call.request, name)
        # A restore creates collections in another order, and callers compare two answers as text.
        return json_response({"checksums": dict(sorted(checksums.items()))})

    async def delete_database(self, call: Call) -> Response:
        outcome = await self._database.drop_database(call.request, checked_name(call.parameters[0]))
        return self._gone(call, outcome)

    # Collections ----------------------------------------------------------------------------------

    async def list_collections(self, call: Call) -> Response:
        collections = await self._database.collections(call.request, checked_name(call.parameters[0]))
        return json_response({"collections": [_collection(call, info) for info in collections]})

    async def create_collection(self, call: Call) -> Response:
        database, name = map(checked_name, call.parameters)
        outcome, info = await self._database.create_collection(call.request, database, name, parse_object(call.body))
        return self._made(call, _collection(call, info), outcome)

    async def get_collection(self, call: Call) -> Response:
        database, name = map(checked_name, call.parameters)
        return json_response(_collection(call, await self._database.collection_info(call.request, database, name)))

    async def set_collection(self, call: Call) -> Response:
        database, name = map(checked_name, call.parameters)
        outcome, info = await self._database.set_collection(call.request, database, name, parse_object(call.body))
        return json_response(_collection(call, info), fields=replay_fields(call, outcome, self._retention_ms))

    async def rename_collection(self, call: Call) -> Response:
        """`{"to": "orders", "drop_target": true}`."""
        (database, name), body = map(checked_name, call.parameters), members_of(call, ("to", "drop_target"))
        drops_target = body.get("drop_target", False)
        if not isinstance(drops_target, bool):
            detail = f"drop_target must be true or false, not {shown(drops_target)}"
            raise InvalidRequest(detail, pointer="/drop_target")
        to = _new_name(body)
        call.to = f"{database}.{to}"
        outcome, info = await self._database.rename_collection(
            call.request, database, name, to, drop_target=drops_target
        )
        return json_response(_collection(call, info), fields=replay_fields(call, outcome, self._retention_ms))

    async def delete_collection(self, call: Call) -> Response:
        database, name = map(checked_name, call.parameters)
        return self._gone(call, await self._database.drop_collection(call.request, database, name))

    # Requests -------------------------------------------------------------------------------------

    async def get_request(self, call: Call) -> Response:
        return await self._request(call, checked_name(call.parameters[0]))

    async def get_catalog_request(self, call: Call) -> Response:
        return await self._request(call, None)

    async def _request(self, call: Call, database: str | None) -> Response:
        key = _key(call.parameters[-1])
        look_up = partial(self._database.request_outcome, call.request, database)
        try:
            request_status = await look_up(key)
        except NotFound as error:
            begun = await unfinished_status(look_up, key) if database and error.what == "request" else None
            if begun is None:
                raise
            request_status = begun
        return json_response(_told(request_status._replace(key=key)))

    def _made(self, call: Call, shown: dict[str, Any], outcome: Outcome) -> Response:
        fields = replay_fields(call, outcome, self._retention_ms)
        if outcome.created:
            return json_response(shown, 201, f"Location: {call.path}\r\n{fields}")
        return json_response(shown, fields=fields)

    def _gone(self, call: Call, outcome: Outcome) -> Response:
        return Response(204, replay_fields(call, outcome, self._retention_ms), b"")


def _new_name(body: dict[str, Any]) -> str:
    to = body.get("to")
    if not isinstance(to, str):
        raise InvalidRequest(f"to must be the new name (a string), not {shown(to)}", pointer="/to")
    return checked_name(to)


def _key(text: str) -> str:
    if not text.isascii():
        raise InvalidRequest("an idempotency key must be ASCII")
    return check_idempotency_key(text.encode())


def _database(info: DatabaseInfo) -> dict[str, Any]:
    shown = {
        "name": info.name,
        "group": info.group,
        "created_ms": info.created_ms,
        "options": info.options,
        "replicas": list(info.replicas),
    }
    if info.parts:
        shown["parts"] = [part._asdict() | {"load": shown_load(part.load)} for part in info.parts]
    return shown if info.changes is None else shown | {"changes": shown_changes(info.changes)}


def _collection(call: Call, info: CollectionInfo) -> dict[str, Any]:
    """Return what the sender of a call may know of a collection. By its digest he could tell whether he guesses right
    what is in a document."""
    return {
        "name": info.name,
        "created_ms": info.created_ms,
        "document_count": info.document_count,
        "document_bytes": info.document_bytes,
        "options": info.options,
        "id": info.id,
        "digest": info.digest if reads_all(call.request, call.parameters[0], info.name) else None,
    }


def _told(request_status: RequestStatus) -> dict[str, Any]:
    outcome = request_status.outcome
    is_ok = outcome.is_ok
    answer = outcome.data.get("answer") if isinstance(outcome.data, dict) else None
    told: dict[str, Any] = {
        "key": request_status.key,
        "outcome": "applied" if is_ok else "not_applied" if request_status.is_finished else "unknown",
        "code": outcome.code,
        "status": _status(request_status),
        "etag": tag_of(outcome.revision).decode() if is_ok and outcome.revision else None,
        "entry": request_status.entry if is_ok else None,
        "time_ms": outcome.time_ms,
        "expires_ms": request_status.expires_ms,
        "state": "done" if request_status.is_finished else "unfinished",
        "done": request_status.done,
        "total": request_status.total,
        "answer": None if answer is None else orjson.loads(answer),
    }
    if answer is None or not answer.startswith(OWN_ANSWER):
        return told
    kept = told["answer"]
    return told | {"done": None, "total": None, "answer": None} | (_of_file(kept) if "file" in kept else {})


def _of_file(kept: dict[str, Any]) -> dict[str, Any]:
    """Return how the change of a file was answered, by what its transaction has kept."""
    if kept["file"] is None:
        return {"status": 204, "etag": None, "entry": None}
    return {"status": 201 if kept["is_new"] else 200, "etag": f'"{file_of(kept["file"]).tag}"'}


def _status(request_status: RequestStatus) -> int:
    """Return the status that the write was, or would have been, answered with."""
    outcome = request_status.outcome
    if request_status.is_finished and request_status.refused:
        return 207
    if not outcome.is_ok:
        return status_of_code(outcome.code)
    if isinstance(outcome.data, dict | tuple):
        # An answer of several parts is that of a change in place, or of many documents.
        return 200
    if outcome.created:
        return 201
    return 200 if outcome.revision else 204
