"""Sends an operation through HTTP, the Python client or a driver. Each returns and raises what the model does."""

from __future__ import annotations

import json
from datetime import datetime
from inspect import isawaitable
from typing import Any

from pymongo.errors import OperationFailure

from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import RaftdocError
from raftdoc.client.options import CallOptions
from tests.database.serial_model.model import BY_QTY, Operation, Rejected, Step

DATABASE = "shop"
OPTIONS = CallOptions(typed=True, timeout_s=60)
DRIVER_ERRORS = {11000: "duplicate_key", 121: "schema_violation", 13: "access_denied", 66: "update_refused"}
REJECTIONS = {*DRIVER_ERRORS.values(), "document_not_found", "transaction_conflict"}


async def send(operation: Operation, client: AsyncClient, driver: Any) -> list[Any]:
    """Run an operation, and return the result of each step.

    Raises:
        Rejected: with the code of the error.
    """
    try:
        if operation.interface == "http":
            return await _send_by_http(operation, client)
        if operation.interface == "client":
            return await _send_by_client(operation, client[DATABASE])
        return await _send_by_driver(operation, driver)
    except RaftdocError as error:
        # The client reruns a function after a conflict, so it must never report one.
        if error.code not in REJECTIONS or (error.code, operation.interface) == ("transaction_conflict", "client"):
            raise
        raise Rejected(error.code) from None
    except OperationFailure as error:
        if error.code not in DRIVER_ERRORS:
            raise
        raise Rejected(DRIVER_ERRORS[error.code]) from None


async def post(client: AsyncClient, path: str, body: Any, prefer: str = "") -> dict[str, Any]:
    """Send a JSON body as it is. The client only adds a key, and repeats a request that was not served."""
    response = await client.call(
        "POST",
        f"/v1/dbs/{DATABASE}/{path}",
        OPTIONS,
        is_write=True,
        database=DATABASE,
        body=json.dumps(body, default=lambda date: {"$date": date.isoformat()}).encode(),
        conditions=[("Prefer", prefer)] if prefer else [],
    )
    return json.loads(response.body, object_hook=_decode_date)


def _decode_date(value: dict[str, Any]) -> Any:
    return datetime.fromisoformat(value["$date"]) if "$date" in value else value


async def _send_by_http(operation: Operation, client: AsyncClient) -> list[Any]:
    step = operation.steps[0]
    if step.id:
        checks = [_format_check(each) for each in operation.steps if each.kind in ("require", "absent")]
        writes = [_format_write(each) for each in operation.steps[len(checks) :]]
        await post(client, "txn", {"checks": checks, "writes": writes})
        return [None] * len(operation.steps)
    path, body = f"collections/{step.collection}", {"filter": step.filter, "update": step.body}
    if step.kind == "delete_one":
        return [(await post(client, f"{path}/delete", {"filter": step.filter}))["deleted"]]
    if step.kind == "take":
        sort = {"sort": dict(BY_QTY)} if step.is_sorted else {}
        return [(await post(client, f"{path}/find-and-modify", body | sort))["document"]]
    return [(await post(client, f"{path}/update", body | {"upsert": step.kind == "upsert"}))["matched"]]


def _format_check(step: Step) -> dict[str, Any]:
    condition = {"absent": True} if step.kind == "absent" else {"filter": step.filter}
    return {"collection": step.collection, "id": step.id, **condition}


def _format_write(step: Step) -> dict[str, Any]:
    lines = {
        "insert": {"insert": step.body},
        "put": {"replace": {"_id": step.id, "document": step.body, "upsert": True}},
        "update": {"update": {"_id": step.id, "update": step.body, **({"filter": step.filter} if step.filter else {})}},
        "delete": {"delete": {"_id": step.id}},
    }
    return {"collection": step.collection, **lines[step.kind]}


async def _send_by_client(operation: Operation, database: Any) -> list[Any]:
    async def run(target: Any) -> list[Any]:
        return [await _run_step(target[step.collection], step) for step in operation.steps]

    return await (database.transaction(run) if operation.is_transaction else run(database))


async def _send_by_driver(operation: Operation, driver: Any) -> list[Any]:
    async def run(session: Any) -> list[Any]:
        return [await _run_step(driver[DATABASE][step.collection], step, session=session) for step in operation.steps]

    async with driver.start_session() as session:
        return await (session.with_transaction(run) if operation.is_transaction else run(session))


async def _run_step(collection: Any, step: Step, **session: Any) -> Any:
    """Run a step with the methods that the Python client and PyMongo have in common."""
    filter = {"_id": step.id, **step.filter} if step.id else dict(step.filter)
    match step.kind:
        case "require" | "absent":
            if (await collection.find_one(filter, **session) is None) != (step.kind == "absent"):
                raise Rejected("transaction_conflict")
            return None
        case "find":
            return await collection.find(filter, **session).to_list()
        case "take":
            sort = BY_QTY if step.is_sorted else None
            return await collection.find_one_and_update(filter, step.body, sort=sort, **session)
        case "insert":
            result = collection.insert_one(dict(step.body), **session)
        case "put":
            result = collection.replace_one(filter, step.body, upsert=True, **session)
        case "delete" | "delete_one":
            result = collection.delete_one(filter, **session)
        case _:
            result = collection.update_one(filter, step.body, upsert=step.kind == "upsert", **session)
    # A transaction of the Python client only buffers a write by id, and its commit fails if nothing matches.
    if not isawaitable(result):
        return None
    result = await result
    if step.kind in ("insert", "put"):
        return None
    count = result.matched_count if step.body else result.deleted_count
    if step.id and not count:
        raise Rejected("document_not_found")
    return None if step.id else count
