"""Checks row filters against a model in which a right is a set of documents, for all read/write pairs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import product
from typing import Any, NamedTuple

import orjson
import pytest

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.grants import Grant, Verb
from raftdoc.access.rights import Rights
from raftdoc.access.staging import StagingName
from raftdoc.auth import permissions
from raftdoc.document import id_key
from raftdoc.errors import AccessDenied, InvalidRequest
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine import commands
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind, StepResult, encode_results
from raftdoc.statemachine.outcome import Outcome
from tests.statemachine.histories import MachineRunner

DOCUMENTS = [{"_id": id, "mine": id % 2, "open": id // 2} for id in range(4)]
ALL = frozenset(range(4))
UPSERT: dict[str, Any] = {"is_delete": False, "is_upsert": True}


class ModelRight(NamedTuple):
    filter: Any
    ids: frozenset[int]


NOTHING, WHOLE = ModelRight(None, frozenset()), ModelRight(None, ALL)
MINE, OPEN = ModelRight({"mine": 1}, frozenset({1, 3})), ModelRight({"open": 1}, frozenset({2, 3}))
RIGHTS = NOTHING, WHOLE, MINE, OPEN


def grant(database: str, collection: str, **rights: ModelRight) -> Grant:
    return Grant(database, collection, {Verb(verb): right.filter for verb, right in rights.items() if right.ids})


def build_request(*grants: Grant) -> Request:
    return Request(0, RequestReport(), caller=Caller(Identity("bob", "password"), Rights("bob", grants), 1))


def requests_for_all_rights() -> Iterator[tuple[Request, ModelRight, ModelRight]]:
    """Yield a request for each pair of read and write rights on `shop.orders`, with those rights.

    The first request has no caller, as in an open cluster.
    """
    yield Request(0, RequestReport()), WHOLE, WHOLE
    for read, write in product(RIGHTS, repeat=2):
        yield build_request(grant("shop", "orders", read=read, write=write)), read, write


def matching_ids(filter: Any) -> set[int]:
    parsed = parse_filter(filter, "/filter", limits=SHORT_QUERY_LIMITS)
    return {document["_id"] for document in DOCUMENTS if parsed.matches(document)}


def call_or_denied(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    try:
        return function(*arguments, **options)
    except AccessDenied:
        return AccessDenied


def runner_with_documents(documents: list[dict[str, int]]) -> MachineRunner:
    runner = MachineRunner()
    runner.run(*[commands.put("orders", document["_id"], orjson.dumps(document)) for document in documents])
    return runner


def test_an_update_that_inspects_documents_needs_both_read_and_write_rights() -> None:
    for (request, read, write), asked, tells in product(
        requests_for_all_rights(), ({"_id": 1}, {"open": 0}, {}), (False, True)
    ):
        needed = [write, read] if tells or "open" in asked or not asked else [write]
        narrowed = call_or_denied(
            permissions.restrict_to_writable, request, "shop", "orders", asked, reveals=tells, **UPSERT
        )
        if NOTHING in needed:
            assert narrowed is AccessDenied
        else:
            assert matching_ids(narrowed) == matching_ids(asked).intersection(*[right.ids for right in needed])
            assert (narrowed == asked) == all(right == WHOLE for right in needed)


def test_pending_writes_of_a_read_are_limited_to_the_callers_rights() -> None:
    for (request, read, write), guard in product(
        requests_for_all_rights(), (None, {"open": 1}, {"$and": [{"open": 1}]})
    ):
        change = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"seen": 1}}, guard=guard)
        needed = [write] if guard is None else [write, read, OPEN]
        runner = runner_with_documents(DOCUMENTS)
        for id in ALL:
            writes = [("orders", update_steps.update_step(id_key(id)))]
            command = call_or_denied(
                permissions.authorize_writes, request, "shop", commands.transaction([], writes, [change])
            )
            assert (command is AccessDenied) == (NOTHING in needed)
            if command is not AccessDenied:
                runner.run_one(command)
            assert (b"seen" in runner.machine.get("orders", id_key(id)).body) == all(id in each.ids for each in needed)


def test_full_read_access_to_one_collection_does_not_lift_the_filter_on_another() -> None:
    request = build_request(grant("shop", "*", read=MINE, write=WHOLE), grant("shop", "notes", read=WHOLE))
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"seen": 1}}, guard={"open": 1})
    writes = [("notes", update_steps.insert_step(1, b'{"_id":1}')), ("orders", update_steps.update_step(id_key(2)))]
    runner = runner_with_documents(DOCUMENTS)
    runner.run_one(permissions.authorize_writes(request, "shop", commands.transaction([], writes, [change])))
    assert b"seen" not in runner.machine.get("orders", id_key(2)).body


def test_a_row_filter_is_added_to_a_change_only_once() -> None:
    request = build_request(grant("shop", "orders", read=MINE, write=MINE))
    guard = permissions.restrict_to_writable(request, "shop", "orders", {"open": 1}, reveals=False, **UPSERT)
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"seen": 1}}, guard=guard)
    assert permissions.add_row_filter_if_conditional(request, "shop", "orders", change) == change


def test_a_command_that_writes_no_document_gets_no_filter() -> None:
    command = commands.drop_collection("orders")
    assert permissions.add_write_guards(build_request(grant("shop", "orders", write=MINE)), "shop", command) == command


def test_grants_that_are_too_large_together_fail_a_write_before_it_is_proposed() -> None:
    large = [
        ModelRight({f"{name}{each}": 1 for each in range(SHORT_QUERY_LIMITS.part_count // 2 + 1)}, ALL) for name in "ab"
    ]
    request = build_request(*[grant("shop", "orders", write=right) for right in large])
    with pytest.raises(InvalidRequest):
        permissions.add_write_guards(request, "shop", commands.delete("orders", 1))


def test_a_join_sees_only_what_its_caller_may_read() -> None:
    reader = runner_with_documents(DOCUMENTS).machine.open_reader()
    for request, read, write in requests_for_all_rights():
        found = call_or_denied(list, permissions.PermittedDocuments(reader, request, "shop").documents("orders"))
        assert found == ([DOCUMENTS[id] for id in sorted(read.ids)] or AccessDenied)
        assert permissions.can_read_all(request, "shop", "orders") == (read == WHOLE)
        assert permissions.can_see(request, "shop", "stock") == (request.caller is None)
        assert permissions.can_see(request, "shop", "orders") or read == write == NOTHING


@pytest.mark.parametrize(
    ("hidden_count", "pause_count"),
    [(permissions.SKIPPED_BEFORE_YIELD_MAX - 1, 0), (2 * permissions.SKIPPED_BEFORE_YIELD_MAX, 2)],
)
def test_a_join_yields_control_while_it_skips_hidden_documents(hidden_count: int, pause_count: int) -> None:
    reader = runner_with_documents([{"_id": id} for id in range(hidden_count)]).machine.open_reader()
    joined = permissions.PermittedDocuments(reader, build_request(grant("shop", "orders", read=MINE)), "shop")
    assert list(joined.documents("orders")) == [None] * pause_count


REASONS = [
    # Each item: the error code, the full reason, and the redacted reason for a caller who may not read the document.
    (
        "schema_violation",
        {"detail": "secret", "pointer": "/a", "position": 1},
        {"detail": permissions.REDACTED_VIOLATION_MESSAGE, "position": 1},
    ),
    (
        "duplicate_key",
        {"detail": "secret", "key": "secret", "index": "by_a"},
        {"detail": "another document has this key of the unique index by_a", "index": "by_a"},
    ),
    ("duplicate_key", {"position": 1}, {"position": 1}),
    ("duplicate_key", None, None),
    ("invalid_update", {"detail": "the update", "pointer": "/$inc"}, {"detail": "the update", "pointer": "/$inc"}),
    ("ok", None, None),
]


def test_an_outcome_quotes_only_documents_that_the_caller_may_read_or_has_sent() -> None:
    for (request, read, write), (code, reason, unquoted), is_sent in product(
        requests_for_all_rights(), REASONS, (False, True)
    ):
        may_read = read == WHOLE or read == write != NOTHING
        assert permissions.redact_reason(request, "shop", "orders", code, reason) == (reason if may_read else unquoted)
        quoting = Outcome(code, data=reason, violations=(2, "secret"))
        silent = Outcome(code, data=unquoted, violations=(2, permissions.REDACTED_VIOLATION_MESSAGE))
        told = permissions.redact_outcome(request, "shop", "orders", quoting, is_sent_whole=is_sent)
        assert told == (quoting if may_read or (is_sent and code in ("ok", "schema_violation")) else silent)
        quoting, silent = (
            Outcome("ok", data={"results": encode_results([StepResult(code, reason=each)])})
            for each in (reason, unquoted)
        )
        assert permissions.redact_outcome(request, "shop", "orders", quoting) == (quoting if may_read else silent)


def test_staged_out_results_are_writable_only_with_the_staging_filter() -> None:
    for (request, read, write), staged_with in product(requests_for_all_rights(), (WHOLE, MINE, OPEN)):
        name = StagingName("orders", 1, permissions.write_filter_digest(staged_with.filter)).format_name(1)
        writable = call_or_denied(permissions.grant_filter_of, request, Verb.WRITE, "shop", name)
        assert writable == (write.filter if write in (WHOLE, staged_with) else AccessDenied)
        readable = call_or_denied(permissions.grant_filter_of, request, Verb.READ, "shop", name)
        assert readable == (read.filter if read.ids else AccessDenied)


def test_a_rename_cannot_escalate_read_or_write_rights() -> None:
    for read, write, write_there, schema, schema_there in product(*[RIGHTS] * 3, *[(NOTHING, WHOLE)] * 2):
        here, there = {"read": read, "write": write, "schema": schema}, {"write": write_there, "schema": schema_there}
        may_move = read == schema == schema_there == WHOLE
        caller = build_request(grant("shop", "a", **here), grant("shop", "b", **there)).caller
        is_allowed = call_or_denied(permissions.require_rename, caller, "shop", "a", "b") is None
        assert is_allowed == (may_move and (write == NOTHING or write_there in (WHOLE, write)))
        caller = build_request(grant("a", "*", **here), grant("b", "*", **there)).caller
        is_allowed = call_or_denied(permissions.require_database_rename, caller, "a", "b") is None
        assert is_allowed == (may_move and write_there == WHOLE)
        assert (call_or_denied(permissions.require_whole_database, caller, Verb.READ, "a", "watch") is None) == (
            read == WHOLE
        )


def test_a_json_patch_with_a_test_op_applies_only_to_readable_documents() -> None:
    patch = update_steps.encode_change(ChangeKind.JSON_PATCH, [{"op": "test", "path": "/open", "value": 1}])
    for request, read, _ in requests_for_all_rights():
        if read.ids:
            guard = permissions.add_row_filter_if_conditional(request, "shop", "orders", patch)[3]
            assert guard is None if read == WHOLE else matching_ids(orjson.loads(guard)) == read.ids


def test_no_unneeded_or_duplicate_row_filter_is_added() -> None:
    command = commands.delete("orders", 1)
    assert permissions.add_write_guards(Request(0, RequestReport()), "shop", command) == command
    assert permissions.write_filter_digest(None) == "0" * 8
    request = build_request(grant("shop", "orders", read=MINE, write=MINE))
    assert permissions.restrict_to_writable(request, "shop", "orders", {}, reveals=True, **UPSERT) == {
        "$and": [MINE.filter, {}]
    }


def test_the_command_of_a_caller_without_filters_is_not_decoded() -> None:
    """A command can be megabytes long, so decoding it would be expensive."""
    head = commands.delete("orders", 1)[:3]
    assert permissions.add_write_guards(build_request(grant("shop", "orders", write=WHOLE)), "shop", head) == head


def test_bypassing_validation_requires_the_schema_right() -> None:
    writer, owner = (build_request(grant("shop", "orders", write=WHOLE, schema=each)) for each in (NOTHING, WHOLE))
    for request, collection in product([Request(0, RequestReport()), writer, owner], ["orders", "notes"]):
        assert permissions.should_validate_schema(request._replace(validates=True), "shop", collection)
        bypassing = request._replace(validates=False)
        if request.caller is None or (request is owner and collection == "orders"):
            assert not permissions.should_validate_schema(bypassing, "shop", collection)
        else:
            with pytest.raises(AccessDenied, match="the right alter"):
                permissions.should_validate_schema(bypassing, "shop", collection)


@pytest.mark.parametrize("chunks", [WHOLE, OPEN])
def test_row_filter_of_a_change_to_chunks_comes_from_the_grant_for_the_chunks(chunks: ModelRight) -> None:
    """The write guards, not this filter, hide the chunks of the files that the caller may not read."""
    request = build_request(grant("shop", "fs.files", read=MINE), grant("shop", "fs.chunks", read=chunks))
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$set": {"seen": 1}}, guard={"_id": {"$gt": 0}})
    guard = permissions.add_row_filter_if_conditional(request, "shop", "fs.chunks", change)[3]
    assert matching_ids(orjson.loads(guard)) == chunks.ids - {0}
