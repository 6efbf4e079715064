"""The option `index` of collMod: the expiry time, `hidden`, `prepareUnique` and `unique`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from math import isnan
from typing import Any, Final

from bson.decimal128 import Decimal128
from bson.int64 import Int64

from raftdoc.database.database import Database
from raftdoc.errors import DuplicateKey, InvalidQuery, NotFound, UnknownOption
from raftdoc.errors.mongo_codes import BAD_VALUE, INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.commands.index_builds import IndexBuildWaiter
from raftdoc.gateway.options.field_types import (
    BOOLEAN_OR_NUMBER,
    OBJECT,
    STRING,
    check_known_fields,
    check_types,
    to_number,
    wrong_value_error,
)
from raftdoc.gateway.options.index_specifications import INDEX_OPTION_NAMES
from raftdoc.gateway.protocol.failures import (
    INDEX_OPTIONS_CONFLICT,
    NAMESPACE_NOT_FOUND,
    CommandRefused,
    report_conflict_as,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import MongoCommand, parse_flag
from raftdoc.gateway.request.listed_indexes import find_single_index, is_id_index, visible_indexes
from raftdoc.limits import TTL_S_MAX
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.kinds import apply_definition_changes, define_unique_replacement

INDEX_FIELDS: Final = frozenset({"index", "dryRun"})
"""The fields of collMod that `change_index` reads."""
CANNOT_CONVERT_TO_UNIQUE: Final = 359
BOOLEAN_OPTIONS: Final = ("hidden", "unique", "prepareUnique")
OPTION_TYPES: Final = {"name": STRING, "keyPattern": OBJECT, **dict.fromkeys(BOOLEAN_OPTIONS, BOOLEAN_OR_NUMBER)}


async def change_index(database: Database, command: MongoCommand, collection: str) -> Body:
    """Apply the `index` option of a collMod, if present. Return the response fields that list the changes.

    Raises:
        CommandRefused: the option is not valid, or there is no such index.
    """
    check_types(command.body, {"index": OBJECT, "dryRun": BOOLEAN_OR_NUMBER})
    asked, is_dry = command.body.get("index"), command.get_flag("dryRun")
    changes = {} if asked is None else _parse_changes(asked)
    if is_dry and "unique" not in changes:
        raise CommandRefused("dryRun needs an index with unique: true", INVALID_OPTIONS)
    if asked is None:
        return {}
    try:
        found = visible_indexes(await database.list_indexes(command.build_step_request(), command.database, collection))
    except NotFound:
        raise CommandRefused(f"ns does not exist: {command.namespace(collection)}", NAMESPACE_NOT_FOUND) from None
    named = asked["keyPattern"] if asked.get("name") is None else asked["name"]
    if is_id_index(named):
        _check_id_index_changes(changes)
        return {}
    index = find_single_index(named, found)
    changes = _validate_changes(index, changes)
    # Safety: bind the request to this database, so that a TTL cannot be applied to a same-named index in a database
    # that replaces it.
    command.request = await database.bind_to_database(command.request, command.database)
    if "unique" in changes:
        await _build_unique_replacement(database, command, collection, index, is_dry=is_dry)
    if is_dry or not changes:
        return {}
    with report_conflict_as(INDEX_OPTIONS_CONFLICT):
        done = await database.change_index(
            command.build_step_request(), command.database, collection, index.name, changes
        )
    return _describe_changes(done.before, changes)


def _parse_changes(asked: Body) -> dict[str, Any]:
    """Validate the `index` option, and return its changes under raftdoc's option names."""
    check_known_fields("collMod.index", asked, {*OPTION_TYPES, "expireAfterSeconds"})
    check_types(asked, OPTION_TYPES)
    changes: dict[str, Any] = {
        INDEX_OPTION_NAMES[name]: parse_flag(asked, name) for name in BOOLEAN_OPTIONS if asked.get(name) is not None
    }
    if asked.get("expireAfterSeconds") is not None:
        changes["expire_after_s"] = _parse_expire_seconds(asked["expireAfterSeconds"])
    if (asked.get("name") is None) == (asked.get("keyPattern") is None):
        raise CommandRefused("index must have either a name or a keyPattern", INVALID_OPTIONS)
    if not changes:
        raise CommandRefused("index must have expireAfterSeconds, hidden, unique or prepareUnique", INVALID_OPTIONS)
    if changes.get("unique") is False:
        raise CommandRefused("unique can only be changed to true: create the index again without it", BAD_VALUE)
    return changes


def _parse_expire_seconds(given: object) -> int:
    """Parse `expireAfterSeconds`. As in MongoDB, a decimal is rounded, a double truncated, and NaN is 0."""
    number = to_number(given)
    if number is None:
        raise wrong_value_error("expireAfterSeconds", "a number", given, TYPE_MISMATCH)
    number = 0 if isnan(number) else max(-1, min(number, TTL_S_MAX))
    seconds = round(number) if isinstance(given, Decimal128) else int(number)
    if seconds < 0:
        raise wrong_value_error("expireAfterSeconds", "0 or more", given, INVALID_OPTIONS)
    return seconds


def _check_id_index_changes(changes: Mapping[str, Any]) -> None:
    if "expire_after_s" in changes:
        raise CommandRefused("the index of _id cannot have expireAfterSeconds", INVALID_OPTIONS)
    if "hidden" in changes:
        raise CommandRefused("the index of _id cannot be hidden", BAD_VALUE)


def _validate_changes(index: IndexDefinition, changes: dict[str, Any]) -> dict[str, Any]:
    """Validate changes to an index. Return them without those that are redundant for a unique index.

    Raises:
        CommandRefused: the changes cannot be applied to this index.
    """
    if index.unique:
        changes = {name: value for name, value in changes.items() if name not in ("unique", "prepare_unique")}
    elif "unique" in changes and not index.prepare_unique:
        raise CommandRefused("an index needs prepareUnique before it can become unique", INVALID_OPTIONS)
    if changes.get("prepare_unique", index.prepare_unique) != index.prepare_unique and len(changes) > 1:
        raise CommandRefused("prepareUnique cannot be changed together with another option", INVALID_OPTIONS)
    try:
        apply_definition_changes(index, changes)
    except (InvalidQuery, UnknownOption) as error:
        raise CommandRefused(error.detail, INVALID_OPTIONS) from None
    return changes


async def _build_unique_replacement(
    database: Database, command: MongoCommand, collection: str, index: IndexDefinition, *, is_dry: bool
) -> None:
    """Build the unique index that will replace `index`.

    If the command is interrupted, a retry finds the build and waits for it.

    Raises:
        CommandRefused: there are duplicates.
    """
    specification = define_unique_replacement(index).to_specification()
    made = await database.create_indexes(command.build_step_request(), command.database, collection, [specification])
    successor = made.indexes[0].info.definition
    try:
        await IndexBuildWaiter(database, command, collection, [successor]).wait_until_ready(made.last_request)
    except DuplicateKey as error:
        detail = f"the index {index.name} cannot become unique: {error.detail.replace(successor.name, index.name)}"
        raise CommandRefused(detail, CANNOT_CONVERT_TO_UNIQUE) from None
    if is_dry and made.names:
        with suppress(NotFound):
            await database.drop_index(
                command.build_step_request(), command.database, collection, successor.name, successor.fields
            )


def _describe_changes(before: IndexDefinition, changes: Mapping[str, Any]) -> Body:
    answer: Body = {}
    if "expire_after_s" in changes:
        if before.expire_after_s is not None:
            answer["expireAfterSeconds_old"] = Int64(before.expire_after_s)
        answer["expireAfterSeconds_new"] = Int64(changes["expire_after_s"])
    for name in ("hidden", "prepareUnique"):
        old = getattr(before, INDEX_OPTION_NAMES[name])
        if changes.get(INDEX_OPTION_NAMES[name], old) != old:
            answer |= {f"{name}_old": old, f"{name}_new": not old}
    return answer | ({"unique_new": True} if "unique" in changes else {})
