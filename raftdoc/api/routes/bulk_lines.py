"""Parses the lines of a bulk write into the steps of a command.

    {"insert":  {"_id": 1, "qty": 2}}
    {"replace": {"_id": 1, "document": {"qty": 3}, "upsert": true, "if_match": "\\"3e0\\""}}
    {"update":  {"_id": 1, "update": {"$inc": {"qty": 1}}, "filter": {"qty": {"$lt": 9}}, "upsert": true}}
    {"delete":  {"_id": 1, "if_match": "\\"3e0\\""}}

`_id` selects the document. An update or a delete may add further conditions, using comparison and logical operators.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftdoc.api.protocol.bodies import get_flag, get_required
from raftdoc.api.protocol.preconditions import revision_to_match
from raftdoc.api.routes.ndjson import IdAssigner
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.statements.plan import UpdatePlan, UpdateSpec
from raftdoc.document import DocumentId, check_id, document_from_value, id_key, id_to_json_value, parse_json, with_id
from raftdoc.errors import (
    InvalidDocument,
    InvalidId,
    InvalidRequest,
    RaftdocError,
    check_known_fields,
    format_for_message,
    invalid_field_error,
)
from raftdoc.levels import Feature
from raftdoc.limits import BODY_DEPTH_MAX
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.spec_size import PORTABLE_QUERY_LIMITS
from raftdoc.query.updates.update import parse_update
from raftdoc.statemachine.commands import expected_revision
from raftdoc.statemachine.documents import update_steps

VERBS: Final = ("insert", "replace", "update", "delete")
REPLACE_FIELDS: Final = frozenset({"_id", "document", "upsert", "as_update", "if_match"})
UPDATE_FIELDS: Final = frozenset({"_id", "update", "array_filters", "filter", "upsert", "if_match"})
DELETE_FIELDS: Final = frozenset({"_id", "filter", "if_match"})


def parse_bulk_line(line: bytes, position: int, *, identify: IdAssigner, bytes_max: int, level: int) -> BulkItem:
    """Parse a line into a bulk item. The pointer in an error is relative to the line.

    Raises:
        InvalidRequest: the line is not valid.
    """
    value = parse_json(line, depth_max=BODY_DEPTH_MAX)
    if not isinstance(value, dict) or len(value) != 1 or next(iter(value)) not in VERBS:
        raise InvalidRequest(f"a line must be an object with exactly one member: {', '.join(VERBS)}", pointer="")
    ((verb, arguments),) = value.items()
    return parse_write(
        verb, arguments, position, identify=identify, bytes_max=bytes_max, level=level, byte_count=len(line)
    )


def parse_write(
    verb: str, arguments: Any, position: int, *, identify: IdAssigner, bytes_max: int, level: int, byte_count: int
) -> BulkItem:
    """Parse one write. `verb` is its kind, such as `update`, and `arguments` is its parsed JSON object.

    `byte_count` is the size of the arguments, and `level` is the cluster version. Invalid input raises the same errors
    as in `parse_bulk_line`.
    """
    if not isinstance(arguments, dict):
        raise invalid_field_error(verb, "an object", arguments)
    try:
        match verb:
            case "insert":
                return _build_insert_item(arguments, position, identify, bytes_max)
            case "replace":
                return _build_replace_item(_Arguments(arguments, REPLACE_FIELDS), bytes_max)
            case "update":
                return _build_update_item(_Arguments(arguments, UPDATE_FIELDS), bytes_max, level, byte_count)
            case _:
                return _build_delete_item(_Arguments(arguments, DELETE_FIELDS), level, byte_count)
    except RaftdocError as error:
        error.pointer = f"/{verb}{error.pointer or ''}"
        raise


class UnconditionalPut(NamedTuple):
    """A document that is created or replaced without conditions."""

    id: DocumentId
    document: bytes


def parse_put(arguments: Any, *, bytes_max: int) -> UnconditionalPut | None:
    """Fast path for upserts: parse the arguments of `replace_step` as a Put, or return None if they are not one.

    Raises the same errors as `parse_write`.
    """
    if not isinstance(arguments, dict) or arguments.get("upsert") is not True:
        return None
    if "if_match" in arguments or "as_update" in arguments:
        return None
    try:
        return _parse_replacement(_Arguments(arguments, REPLACE_FIELDS), bytes_max)
    except RaftdocError as error:
        error.pointer = f"/replace{error.pointer or ''}"
        raise


class _Arguments:
    """The fields of one line's operation."""

    def __init__(self, members: dict[str, Any], known: frozenset[str]) -> None:
        check_known_fields(members, known)
        if "_id" not in members:
            raise InvalidRequest("the member _id is missing", pointer="/_id")
        self.members = members
        self.id = check_id(members["_id"])

    @property
    def if_match(self) -> int | None:
        """The revision in `if_match`, which is an entity tag, or None if it is absent."""
        tag = self.members.get("if_match")
        if tag is None:
            return None
        if not isinstance(tag, str):
            raise invalid_field_error("if_match", "an entity tag (a string)", tag)
        return revision_to_match({b"if-match": tag.encode()})

    def filter(self) -> dict[str, Any]:
        """Return the complete filter: the line's conditions, and its `_id`.

        Raises:
            InvalidRequest: `filter` is not an object, or has an `_id`.
        """
        conditions = self.members.get("filter", {})
        if not isinstance(conditions, dict) or "_id" in conditions:
            raise InvalidRequest("filter must be an object of conditions on other fields than _id", pointer="/filter")
        return {**conditions, "_id": id_to_json_value(self.id)}


def _build_insert_item(document: dict[str, Any], position: int, identify: IdAssigner, bytes_max: int) -> BulkItem:
    return BulkItem.for_insert(*identify(document_from_value(document, bytes_max=bytes_max), position))


def _build_replace_item(arguments: _Arguments, bytes_max: int) -> BulkItem:
    id_, body = _parse_replacement(arguments, bytes_max)
    expected, upsert = expected_revision(arguments.if_match), get_flag(arguments.members, "upsert")
    if not get_flag(arguments.members, "as_update"):
        step = update_steps.replace_step(id_key(id_), body, expected=expected, upsert=upsert)
    elif upsert:
        raise InvalidRequest("as_update cannot be used with upsert", pointer="/as_update")
    else:
        step = update_steps.precomputed_update_step(id_key(id_), body, expected=expected)
    return BulkItem(id_, step, None, len(body))


def _parse_replacement(arguments: _Arguments, bytes_max: int) -> UnconditionalPut:
    document = get_required(arguments.members, "document")
    if not isinstance(document, dict):
        raise InvalidDocument(f"a document is a JSON object, not {format_for_message(document)}", pointer="/document")
    try:
        parsed = document_from_value(document, bytes_max=bytes_max)
    except RaftdocError as error:
        error.pointer = f"/document{error.pointer or ''}"
        raise
    if parsed.id is not None and id_key(parsed.id) != id_key(arguments.id):
        raise InvalidId("the _id of the document differs from the _id of the line", pointer="/document/_id")
    return UnconditionalPut(arguments.id, with_id(parsed.normal, arguments.id))


def _build_update_item(arguments: _Arguments, bytes_max: int, level: int, byte_count: int) -> BulkItem:
    spec = UpdateSpec(
        filter=arguments.filter(),
        update=get_required(arguments.members, "update"),
        array_filters=arguments.members.get("array_filters"),
        upsert=get_flag(arguments.members, "upsert"),
        if_match=arguments.if_match,
        bytes_max=bytes_max,
    )
    return _build_item_from_spec(arguments, spec, level, byte_count)


def _build_delete_item(arguments: _Arguments, level: int, byte_count: int) -> BulkItem:
    return _build_item_from_spec(
        arguments, UpdateSpec(filter=arguments.filter(), is_delete=True, if_match=arguments.if_match), level, byte_count
    )


def _build_item_from_spec(arguments: _Arguments, spec: UpdateSpec, level: int, byte_count: int) -> BulkItem:
    # The time is not used here. The state machine evaluates the operators that need it, using the log entry's time.
    plan = UpdatePlan(spec, 0, is_any_size=True)
    step = plan.build_by_id_step(plan.only_id_key or id_key(arguments.id))
    if step is None:
        # If the line is too complex for the state machine, these calls raise a specific error.
        parse_filter(spec.filter, "/filter", limits=PORTABLE_QUERY_LIMITS)
        if not spec.is_delete:
            parse_update(spec.update, spec.array_filters, "/update", limits=PORTABLE_QUERY_LIMITS)
        if spec.upsert:
            # If the upserted document cannot be built, this raises a specific error.
            plan.build_upsert_step()
        raise InvalidRequest(
            "a line of a bulk can filter by comparison and logic, and update by operators: use an update request "
            "for patterns and pipelines"
        )
    (change,) = plan.encoded_changes()
    if level >= Feature.COLLATED_CHANGES and spec.compares_strings:
        change = update_steps.with_default_collation(change)
    return BulkItem(arguments.id, step, change, byte_count)
