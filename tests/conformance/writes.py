"""Translates the recorded `insert`, `update`, `delete` and `findAndModify` to state machine commands."""

from __future__ import annotations

from typing import Any

import orjson

from raftdoc.database.statements.plan import MatchedDocument, UpdatePlan, UpdateSpec
from raftdoc.document import id_key
from raftdoc.routing.outcomes import error_from_code
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents.update_steps import ReturnDocument as Shown
from raftdoc.statemachine.documents.update_steps import WriteStep
from raftdoc.statemachine.outcome import Outcome

from .database import NOW_MS, InProcessDatabase

Answer = dict[str, Any]


def insert(database: InProcessDatabase, command: Answer) -> Answer:
    """Run `{"insert": c, "documents": [...]}`."""
    database.insert(command["insert"], command["documents"])
    return {"n": len(command["documents"]), "ok": 1.0}


def update(database: InProcessDatabase, command: Answer) -> Answer:
    """Run `{"update": c, "updates": [{"q": f, "u": u, "multi": m, "upsert": b, "arrayFilters": [...]}]}`."""
    total = {"n": 0, "nModified": 0, "ok": 1.0}
    upserted = []
    for place, one in enumerate(command["updates"]):
        wanted = UpdateSpec(
            filter=one.get("q", {}),
            update=one.get("u"),
            array_filters=one.get("arrayFilters"),
            upsert=one.get("upsert", False),
            multi=one.get("multi", False),
            new_id=database.new_id(),
        )
        changed = change_matching(database, command["update"], wanted)
        total["n"] += changed["n"]
        total["nModified"] += changed["nModified"]
        if changed["upserted"] is not None:
            upserted.append({"index": place, "_id": changed["upserted"]})
    return {**total, "upserted": upserted} if upserted else total


def delete(database: InProcessDatabase, command: Answer) -> Answer:
    """Run `{"delete": c, "deletes": [{"q": f, "limit": 0 | 1}]}`."""
    count = 0
    for one in command["deletes"]:
        wanted = UpdateSpec(filter=one.get("q", {}), is_delete=True, multi=not one.get("limit"))
        count += change_matching(database, command["delete"], wanted)["n"]
    return {"n": count, "ok": 1.0}


def find_and_modify(database: InProcessDatabase, command: Answer) -> Answer:
    """Run `{"findAndModify": c, "query": f, "update": u, "new": b, "fields": p}`, or with `"remove": true`."""
    wanted = UpdateSpec(
        filter=command.get("query") or {},
        update=command.get("update"),
        array_filters=command.get("arrayFilters"),
        is_delete=command.get("remove", False),
        upsert=command.get("upsert", False),
        sort=command.get("sort"),
        answer=Shown.AFTER if command.get("new") else Shown.BEFORE,
        projection=command.get("fields"),
        new_id=database.new_id(),
    )
    changed = change_matching(database, command["findAndModify"], wanted)
    state: Answer = {"n": changed["n"]}
    if not wanted.is_delete:
        state["updatedExisting"] = changed["upserted"] is None and changed["n"] > 0
    return {"lastErrorObject": state, "value": changed["value"], "ok": 1.0}


def change_matching(database: InProcessDatabase, collection: str, wanted: UpdateSpec) -> Answer:
    """Apply an update or delete to the matching documents, with one command per document.

    Raises:
        RaftdocError: the update fails on a document. Earlier documents stay modified.
    """
    plan = UpdatePlan(wanted, NOW_MS)
    database.create_collection(collection)
    totals: Answer = {"n": 0, "nModified": 0, "upserted": None, "value": None}
    for found in _find_matches(database, collection, plan):
        outcome = _modify(database, collection, plan, plan.build_step(found))
        totals["n"] += 1
        totals["nModified"] += bool(outcome.data["modified"])
        _add_returned_document(totals, plan, outcome)
    if not totals["n"] and wanted.upsert:
        step, id_ = plan.build_upsert_step()
        outcome = _modify(database, collection, plan, step)
        totals.update(n=1, upserted=id_)
        _add_returned_document(totals, plan, outcome)
    return totals


def _find_matches(database: InProcessDatabase, collection: str, plan: UpdatePlan) -> list[MatchedDocument]:
    found = []
    for stored in database.stored_documents(collection):
        document = orjson.loads(stored.body)
        if plan.matches(document):
            found.append(MatchedDocument(id_key(document["_id"]), stored.revision, stored.body))
    if plan.sort is not None:
        sort = plan.sort
        found.sort(key=lambda one: sort.key(one.document))
    return found if plan.spec.multi else found[:1]


def _modify(database: InProcessDatabase, collection: str, plan: UpdatePlan, step: WriteStep) -> Outcome:
    command = commands.modify(collection, step, plan.encoded_changes(), answer=plan.spec.answer)
    outcome = database.shard_of(step[1]).apply(command)
    if not outcome.is_ok:
        raise error_from_code(outcome.code, {"collection": collection}, outcome.data)
    return outcome


def _add_returned_document(totals: Answer, plan: UpdatePlan, outcome: Outcome) -> None:
    document = outcome.data.get("document")
    if document is not None:
        totals["value"] = orjson.loads(plan.project(document))
