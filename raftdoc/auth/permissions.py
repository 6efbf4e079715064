"""Permission checks beyond the collection in a request's path: other collections it names, and individual documents.

A grant with a filter makes a collection appear to contain only the matching documents. Reads receive the filter as
their `row_filter`. Writes are checked when they are applied (`statemachine.documents.guards`), against both the old and
the new document.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import orjson

from raftdoc.access.caller import Caller
from raftdoc.access.claims import NO_DOCUMENTS
from raftdoc.access.grants import Verb
from raftdoc.access.rights import AllDocuments, is_identical
from raftdoc.access.staging import UNRESTRICTED_SCOPE, parse_staging_name
from raftdoc.document import JsonValue, encode_json
from raftdoc.document.tagged import date_value
from raftdoc.errors import AccessDenied, DuplicateKey, SchemaViolation
from raftdoc.query.expressions.calendar import tagged_now
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.named import extract_filter_id, is_id_only_filter
from raftdoc.query.filters.shapes import ShapedFilter, try_parse_by_shape
from raftdoc.query.spec_size import LONG_QUERY_LIMITS
from raftdoc.query.stages.stage import JoinFinder
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands.ops import decode, reencode_transaction
from raftdoc.statemachine.documents.guards import check_size_with_grants, encode_rules_guard, parse_grant_filter
from raftdoc.statemachine.documents.update_changes import ParsedChange
from raftdoc.statemachine.documents.update_steps import (
    ChangeKind,
    EncodedChange,
    StepKind,
    WriteStep,
    change_position_of,
    decode_results,
    encode_results,
    has_conditions,
)
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.reader import DatabaseReader

REDACTED_VIOLATION_MESSAGE: Final = "the document breaks a rule of its collection"
SKIPPED_BEFORE_YIELD_MAX: Final = 64
"""After skipping this many hidden documents, the iterator yields None so that its consumer can pause."""


def grant_filter_of(request: Request, verb: Verb, database: str, collection: str) -> JsonValue:
    """Return the filter that limits the caller's use of a verb on a collection, or None if it is unrestricted.

    Raises:
        AccessDenied: the caller may not use the verb on this collection at all.
    """
    caller = request.caller
    if caller is None or collection == request.internal_collection:
        return None
    permit = caller.rights.require(verb, database, collection)
    if isinstance(permit, AllDocuments):
        return None
    # Safety: finishing that $out would replace documents that this caller may not write.
    if (
        verb == Verb.WRITE
        and (staged := parse_staging_name(collection)) is not None
        and staged.scope != write_filter_digest(permit)
    ):
        raise AccessDenied(f"you may not write {collection}: that name is for the result of an $out with other rights")
    return permit


def follows_files(request: Request, verb: Verb, database: str, collection: str) -> bool:
    """Return whether the caller's permit for a collection of chunks is incomplete without a lookup of their files."""
    return request.caller is not None and request.caller.rights.follows_files(verb, database, collection)


def write_filter_digest(writable: object) -> str:
    """Return a digest of a caller's write filter. `writable` is None if the caller has no filter."""
    return UNRESTRICTED_SCOPE if writable is None else blake2b(encode_json(writable), digest_size=4).hexdigest()


def row_filter_of(request: Request, database: str, collection: str) -> Filter | None:
    """Return the filter that selects the documents visible to the caller, or None if all are visible.

    Raises:
        AccessDenied: the caller may not read the collection.
    """
    if request.caller is None or collection == request.internal_collection:
        return None
    rights = request.caller.rights
    try:
        row_filter: Filter | None = rights.row_filters[database, collection]
    except KeyError:
        row_filter = _parse_row_filter(request, database, collection)
        if len(rights.row_filters) >= rights.cache_size:
            rights.row_filters.clear()
        rights.row_filters[database, collection] = row_filter
    return row_filter


def _parse_row_filter(request: Request, database: str, collection: str) -> Filter | None:
    filter_ = grant_filter_of(request, Verb.READ, database, collection)
    if filter_ is None:
        return None
    # Don't cache the row filter of a collection of file chunks. That filter lists the ids of the files that this one
    # request may access, so it can be long and is rarely reused.
    if follows_files(request, Verb.READ, database, collection):
        return parse_filter(filter_)
    parsed, shaped = parse_grant_filter(encode_json(filter_)), try_parse_by_shape(filter_)
    # Prefer a `ShapedFilter`, which separates the filter's structure from its values, so that a query can look up its
    # cached plan cheaply.
    return shaped if type(shaped) is ShapedFilter else parsed


def replaceable_filter_of(request: Request, database: str, collection: str) -> JsonValue:
    """Like `grant_filter_of` for `write`, for an `$out`. The narrow verbs do not allow one."""
    if (caller := request.caller) is not None:
        request = request._replace(caller=caller.with_rights(caller.rights.without_narrow_verbs()))
    return grant_filter_of(request, Verb.WRITE, database, collection)


def restrict_to_writable(
    request: Request,
    database: str,
    collection: str,
    filter: JsonValue,
    *,
    reveals: bool,
    is_delete: bool,
    is_upsert: bool,
) -> JsonValue:
    """Restrict the filter of an update or a delete to the documents that the caller may update or delete.

    If the filter names an id, it still selects a document that the caller may read but not change. The write then fails
    with "access denied" instead of silently matching nothing.

    The caller also needs the right to read the document in two cases: if the response includes the document
    (`reveals`), or if the filter tests more than the id, because a match then discloses content.

    Raises:
        AccessDenied: the caller lacks a right.
        InvalidQuery: the combined filters are too large.
    """
    writable = grant_filter_of(request, Verb.WRITE, database, collection)
    needs_read, readable = reveals or not is_id_only_filter(filter), None
    if writable is not None:
        assert request.caller is not None
        rights = request.caller.rights
        if rights.get_write_rules(database, collection):
            verb = Verb.DELETE if is_delete else Verb.UPDATE
            can_only_create = is_upsert and not rights.is_allowed(verb, database, collection)
            writable = NO_DOCUMENTS if can_only_create else grant_filter_of(request, verb, database, collection)
        if not is_upsert and extract_filter_id(filter) is not None:
            readable = _find_readable_filter(request, database, collection)
    if readable is not None:
        filters: list[JsonValue] = [readable if needs_read else {"$or": [writable, readable]}]
    elif needs_read and not may_read_own_writes(request, database, collection):
        filters = [writable, grant_filter_of(request, Verb.READ, database, collection)]
    else:
        filters = [writable]
    others = [each for each in filters if each is not None]
    if not others:
        return filter
    whole: JsonValue = {"$and": [*others, filter]}
    check_size_with_grants(whole, filter, LONG_QUERY_LIMITS)
    return whole


def _find_readable_filter(request: Request, database: str, collection: str) -> JsonValue:
    """Return the filter for the documents whose forbidden writes are denied, rather than treated as not found.

    Return None if the write filter makes that distinction by itself.
    """
    assert request.caller is not None
    rights = request.caller.rights
    readable = rights.get_permit(Verb.READ, database, collection)
    # The permits for chunks list only the files of the current request.
    if rights.follows_files(Verb.WRITE, database, collection):
        return None
    if isinstance(readable, AllDocuments):
        return {}
    is_redundant = may_read_own_writes(request, database, collection)
    return None if is_redundant and not rights.get_write_rules(database, collection) else readable


def includes_grant_filter(condition: bytes | None, granted: JsonValue) -> bool:
    """Return whether a JSON condition already includes a grant's filter, in the form that `restrict_to_writable` adds
    it.
    """
    if condition is None or not condition.startswith(b'{"$and":['):
        return False
    return encode_json(granted) in map(encode_json, orjson.loads(condition)["$and"])


def add_row_filter_if_conditional(
    request: Request, database: str, collection: str, change: EncodedChange
) -> EncodedChange:
    """Add the caller's read filter to a change by id, if the change has conditions on the document's content.

    As in `restrict_to_writable`, this keeps the caller from probing documents that it may not read.

    Raises:
        AccessDenied: the caller may not read the collection.
    """
    if can_read_all(request, database, collection) or not has_conditions(change):
        return change
    return restrict_to_readable(request, database, collection, change)


def restrict_to_readable(request: Request, database: str, collection: str, change: EncodedChange) -> EncodedChange:
    """Restrict a change to the documents that the caller may read. The caller's `read` right must have a filter."""
    kind, body, array_filters, guard = change
    readable = grant_filter_of(request, Verb.READ, database, collection)
    if request.caller is not None and follows_files(request, Verb.READ, database, collection):
        # The write guards already hide the chunks of the files that the caller may not read.
        granted = request.caller.rights.get_granted_permit(Verb.READ, database, collection)
        readable = {} if isinstance(granted, AllDocuments) else granted
    # Skip the row filter if the change's `guard` condition already includes it. Safety: never skip it for a
    # COLLATED_UPDATE. That kind of change compares strings under a collation, so its `guard` may match documents that
    # the caller may not read.
    if kind != ChangeKind.COLLATED_UPDATE and includes_grant_filter(guard, readable):
        return change
    # The double negation matches the same documents, but does not bind an element to the positional `$`.
    row_filter = encode_json({"$nor": [{"$nor": [readable]}]})
    return kind, body, array_filters, row_filter if guard is None else b'{"$and":[%b,%b]}' % (row_filter, guard)


def add_write_guards(request: Request, database: str, command: bytes) -> bytes:
    """Return the command with guards: conditions that are checked when its writes are applied.

    The guards enforce the caller's write filters and document size limit. If the command stores the value of `$$NOW`, a
    guard also passes that time on, so that the collection's validator sees the same `$$NOW`.

    Raises:
        AccessDenied: the caller may not write to one of the command's collections.
        InvalidQuery: the combined filters of the caller's grants are too large. Its reads fail for the same reason.
    """
    caller = request.caller
    has_filters = caller is not None and caller.rights.has_filters
    bytes_max = None if caller is None else caller.document_bytes_max
    times_ms = request.write_times_ms
    if request.now_ms and _contains_date(command, request.now_ms):
        times_ms = times_ms or (request.now_ms,)
    if (request.validates and not (has_filters or bytes_max or times_ms)) or not commands.writes_documents(command):
        return command

    def guard_for_collection(collection: str) -> bytes | None:
        filter_ = grant_filter_of(request, Verb.WRITE, database, collection)
        if filter_ is None:
            return None
        encoded = encode_json(filter_)
        parse_grant_filter(encoded)
        return encoded

    def rules_for_collection(collection: str) -> bytes | None:
        assert caller is not None
        rules = caller.rights.get_write_rules(database, collection)
        readable = _find_readable_filter(request, database, collection)
        note = caller.rights.explain_failed_lookups()
        return encode_rules_guard(rules, readable, note) if rules or note or readable is not None else None

    validates = partial(should_validate_schema, request, database)
    return commands.wrap_with_guards(
        command,
        guard_for_collection,
        validates,
        rules=rules_for_collection,
        document_bytes_max=bytes_max,
        times_ms=times_ms,
    )


def _contains_date(command: bytes, ms: int) -> bool:
    # A guard rules out the fast paths of apply, so other commands of a request with a fixed time must not get one.
    return encode_json(tagged_now(ms)) in command or encode_json(date_value(ms)) in command


def should_validate_schema(request: Request, database: str, collection: str) -> bool:
    """Return whether a write must satisfy the collection's schema.

    Raises:
        AccessDenied: the request asks to bypass the schema, but its caller has no right to remove the schema.
    """
    if not request.validates:
        grant_filter_of(request, Verb.ALTER, database, collection)
    return request.validates


def authorize_writes(request: Request, database: str, pending: bytes) -> bytes:
    """Check the writes produced by a read against the caller's rights, and return their command with guards.

    Raises:
        AccessDenied: the caller may not perform these writes.
    """
    if request.caller is None:
        return pending
    collections, _ = commands.bulk_size(pending)
    for collection in collections:
        grant_filter_of(request, Verb.WRITE, database, collection)
    if all(can_read_all(request, database, collection) for collection in collections):
        return add_write_guards(request, database, pending)
    fields = decode(pending)
    changes = [*fields.changes]
    for number, step in fields.writes:
        if (position := change_position_of(step)) is not None:
            changes[position] = add_row_filter_if_conditional(
                request, database, fields.collections[number], changes[position]
            )
    return add_write_guards(request, database, reencode_transaction(fields._replace(changes=changes)))


def keep_documents_hidden(request: Request, database: str, pending: bytes, read: Container[str] | None) -> bytes:
    """Return a transaction's uncommitted writes, changed so that they fail on documents that the caller may not read.

    Safety: a read in a transaction sees the results of these writes. The caller could otherwise update a hidden
    document, read the result, and abort without leaving a trace. `read` names the collections that the read uses, or is
    None if it may use any collection.
    """
    fields = decode(pending)
    changes = [*fields.changes]
    writes = [(fields.collections[number], step, change_position_of(step)) for number, step in fields.writes]
    revealed = {
        (name, step[1])
        for name, step, position in writes
        if position is not None
        and (read is None or name in read)
        and may_reveal(request, database, name, step, changes[position])
    }
    if not revealed:
        return pending
    for name, step, position in writes:
        # Restrict only the first write of each document, because only that write acts on the stored version. Later
        # writes act on the result of the transaction's own writes.
        if (name, step[1]) in revealed and position is not None:
            changes[position] = restrict_to_readable(request, database, name, changes[position])
        revealed.discard((name, step[1]))
    return reencode_transaction(fields._replace(changes=changes))


def may_reveal(request: Request, database: str, collection: str, step: WriteStep, change: EncodedChange | None) -> bool:
    """Return whether a write is an update that may make a hidden document match the caller's row filter."""
    if step[0] != StepKind.UPDATE or change is None or may_read_own_writes(request, database, collection):
        return False
    if (row_filter := row_filter_of(request, database, collection)) is None:
        return False
    changed = ParsedChange(change, bytes_max=0, now_ms=0).written_fields
    return changed is None or row_filter.fields is None or not changed.isdisjoint(row_filter.fields)


def can_see(request: Request, database: str, collection: str | None = None) -> bool:
    """Return whether the caller of a request may know that a database, or a collection in it, exists."""
    return request.caller is None or request.caller.rights.can_see(database, collection)


def can_read_all(request: Request, database: str, collection: str) -> bool:
    """Return whether the caller of a request may read every document of a collection."""
    caller = request.caller
    return caller is None or isinstance(caller.rights.get_permit(Verb.READ, database, collection), AllDocuments)


def can_read_former_name(request: Request, database: str, former_name: str) -> bool:
    """Return whether the caller of a request may see the changes that `database` had under a former name."""
    return former_name == database or can_read_all(request, former_name, "")


def check_may_hold(request: Request, database: str) -> None:
    """Raise AccessDenied if a request asks to retain its changes for an undo without having the `schema` right."""
    if request.is_held and request.caller is not None:
        request.caller.rights.require(Verb.SCHEMA, database)


def redact_outcome(
    request: Request, database: str, collection: str, outcome: Outcome, *, is_sent_whole: bool = False
) -> Outcome:
    """Return the outcome of a write without any content quoted from documents that the caller may not read.

    `is_sent_whole` means that the caller sent the complete document, so a schema violation cannot reveal stored
    content.
    """
    if may_read_own_writes(request, database, collection):
        return outcome
    if is_sent_whole and (outcome.is_ok or outcome.code == SchemaViolation.code):
        return outcome
    data, violations = outcome.data, outcome.violations
    if isinstance(data, dict) and "results" in data:
        results = [
            each._replace(reason=_redact_detail(each.code, each.reason)) for each in decode_results(data["results"])
        ]
        data = {**data, "results": encode_results(results)}
    elif isinstance(data, dict):
        data = _redact_detail(outcome.code, data)
    return outcome._replace(data=data, violations=violations and (violations[0], REDACTED_VIOLATION_MESSAGE))


def redact_reason(
    request: Request, database: str, collection: str, code: str, reason: dict[str, Any] | None
) -> dict[str, Any] | None:
    """Return the reason why one document was rejected, redacted as in `redact_outcome`."""
    return reason if may_read_own_writes(request, database, collection) else _redact_detail(code, reason)


def may_read_own_writes(request: Request, database: str, collection: str) -> bool:
    """Return whether the caller of a request may read all documents, or has one filter for reading and writing."""
    caller = request.caller
    if caller is None:
        return True
    read = caller.rights.get_permit(Verb.READ, database, collection)
    if read is None or isinstance(read, AllDocuments):
        return read is not None
    return is_identical(read, caller.rights.get_permit(Verb.WRITE, database, collection))


def _redact_detail(code: str, reason: dict[str, Any] | None) -> dict[str, Any] | None:
    # A duplicate id has no detail, but its reason may hold the position of the write.
    if reason is None or "detail" not in reason or code not in (DuplicateKey.code, SchemaViolation.code):
        return reason
    detail = (
        f"another document has this key of the unique index {reason['index']}"
        if "index" in reason
        else REDACTED_VIOLATION_MESSAGE
    )
    return {name: value for name, value in reason.items() if name not in ("key", "pointer")} | {"detail": detail}


class PermittedDocuments:
    """Access to the other collections of a database for joins, restricted to what the caller may read."""

    __slots__ = ("_database", "_reader", "_request", "_row_filters")

    def __init__(self, reader: DatabaseReader, request: Request, database: str) -> None:
        self._reader = reader
        self._request = request
        self._database = database
        self._row_filters: dict[str, Filter | None] = {}

    def documents(self, collection: str) -> Iterator[dict[str, JsonValue] | None]:
        """Iterate over the documents of a collection that the caller may read.

        Raises:
            AccessDenied: the caller may not read the collection.
        """
        row_filter = self._get_row_filter(collection)
        hidden = 0
        for document in self._reader.documents(collection):
            if row_filter is None or row_filter.matches(document):
                yield document
                continue
            hidden += 1
            if not hidden % SKIPPED_BEFORE_YIELD_MAX:
                yield None

    def get_finder(self, collection: str) -> JoinFinder | None:
        """Return a finder over the documents that the caller may read. Raises AccessDenied like `documents`."""
        return self._reader.get_finder(collection, self._get_row_filter(collection))

    def _get_row_filter(self, collection: str) -> Filter | None:
        if collection not in self._row_filters:
            self._row_filters[collection] = row_filter_of(self._request, self._database, collection)
        return self._row_filters[collection]


def require_whole_database(caller: Caller, verb: Verb, database: str, what: str) -> None:
    """Require that the caller may use a verb on all documents of a database.

    Raises:
        AccessDenied: the caller lacks this right.
    """
    if not isinstance(caller.rights.require(verb, database), AllDocuments):
        raise caller.rights.build_denied_error(
            f"may {verb} some documents of {database} only: {what} one of its collections"
        )


def require_rename(caller: Caller, database: str, name: str, to: str) -> None:
    """Check that the caller may rename the collection `name` to `to`.

    The caller needs the `define` right for both names. A rename must not bypass row filters, so the caller must be able
    to read all documents of `name`. If the caller may write to `name`, it must also be allowed to write the same
    documents to `to`.

    Raises:
        AccessDenied: the caller lacks a right.
    """
    for collection in (name, to):
        caller.rights.require(Verb.DEFINE, database, collection)
    if not isinstance(caller.rights.require(Verb.READ, database, name), AllDocuments):
        raise caller.rights.build_denied_error(f"may read some documents of {name} only, and so cannot rename it")
    written = caller.rights.get_permit(Verb.WRITE, database, name)
    if written is None:
        return
    writable = caller.rights.without_narrow_verbs().require(Verb.WRITE, database, to)
    is_same = is_identical(writable, written) and not caller.rights.get_write_rules(database, name)
    if not isinstance(writable, AllDocuments) and not is_same:
        raise caller.rights.build_denied_error(f"may write some documents of {to} only, and so cannot put {name} there")


def require_database_rename(caller: Caller, name: str, to: str) -> None:
    """Require the rights to rename a database.

    The caller needs the schema right for both names. The rename must not let it read more documents, or put documents
    under the new name that it could not write there.

    Raises:
        AccessDenied: the caller lacks a right.
    """
    for verb, database in ((Verb.SCHEMA, name), (Verb.READ, name), (Verb.SCHEMA, to), (Verb.WRITE, to)):
        if not isinstance(caller.rights.require(verb, database), AllDocuments):
            lack = f"may {verb} some documents of {database} only, and so cannot rename {name} to {to}"
            raise caller.rights.build_denied_error(lack)
