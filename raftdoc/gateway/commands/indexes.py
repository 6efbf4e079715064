"""createIndexes, listIndexes and dropIndexes, and the translation of index specifications."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import isfinite
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.database.descriptions import IndexStatus
from raftdoc.database.indexes.indexes import HIDDEN_FAILURE
from raftdoc.document import encode_json
from raftdoc.document.strict_json import is_too_deep
from raftdoc.errors import (
    NOT_NOW,
    AccessDenied,
    Conflict,
    DeadlineExceeded,
    DuplicateKey,
    LoginRequired,
    NotFound,
    RaftdocError,
)
from raftdoc.errors.mongo_codes import BAD_VALUE, CANNOT_CREATE_INDEX, INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.codec.values import bson_of, json_of
from raftdoc.gateway.commands.catalog import ID_INDEX, create_collection, in_one_batch
from raftdoc.gateway.options.collations import Collation
from raftdoc.gateway.options.field_types import number_in
from raftdoc.gateway.options.index_names import shown_name, with_stored_name
from raftdoc.gateway.protocol.failures import (
    INDEX_NOT_FOUND,
    NAMESPACE_NOT_FOUND,
    NOT_IN_TRANSACTIONS,
    CommandRefused,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.listed_indexes import listed
from raftdoc.gateway.request.command import Command, Row, flag_of, shown_bson
from raftdoc.gateway.transactions.open_transactions import Transactions
from raftdoc.limits import DOCUMENT_DEPTH_MAX, NS_PER_S
from raftdoc.query.indexes.definition import ID_INDEX_NAME, IndexDefinition
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.partial_filters import with_earlier_numbers
from raftdoc.routing.requests import Request
from raftdoc.statemachine.outcome import Outcome

INDEX_OPTIONS_CONFLICT: Final = 85
INDEX_KEY_SPECS_CONFLICT: Final = 86
AMBIGUOUS_INDEX_KEY: Final = 181
INDEX_BUILD_ABORTED: Final = 276
BUILD_POLL_S: Final = 0.01
BUILD_POLL_S_MAX: Final = 0.5
BUILD_POLL_GROWTH: Final = 1.05
"""The growth factor of the polling interval. So the client waits at most about 5% longer than the build takes."""
BREAKS_OFF: Final = (*NOT_NOW, AccessDenied, LoginRequired)
"""Errors that can come between any two steps of a command, and say nothing about an index."""

INDEX_MEMBERS: Final[Mapping[str, str]] = {
    "name": "name",
    "key": "fields",
    "unique": "unique",
    "sparse": "sparse",
    "partialFilterExpression": "partial",
    "expireAfterSeconds": "expire_after_s",
}
"""MongoDB's index options, and raftdoc's names for them."""
ONLY_OF_OTHERS: Final = {own: name for name, own in INDEX_MEMBERS.items() if own in ("partial", "expire_after_s")}
"""The options that the `_id` index cannot have."""
INDEX_LEFT_ASIDE: Final = frozenset({"v", "ns", "background", "dropDups"})
"""Ignored options: they describe how an index is stored or built, and change no result."""
INT: Final = ("int", 16)
LONG: Final = ("long", 18)
"""The name and the number of a type, as `$type` takes them."""
WILDCARD: Final = "$**"


class Indexes:
    """Runs the index commands. createIndexes waits until each index is built."""

    def __init__(self, database: Database, transactions: Transactions) -> None:
        self._database = database
        self._transactions = transactions

    def rows(self) -> Mapping[str, Row]:
        read, schema = (Verb.READ,), (Verb.SCHEMA,)
        return {
            "createIndexes": Row(self.create_indexes, frozenset({"indexes"}), schema),
            "listIndexes": Row(self.list_indexes, frozenset({"cursor"}), read),
            "dropIndexes": Row(self.drop_indexes, frozenset({"index"}), schema),
            "deleteIndexes": Row(self.drop_indexes, frozenset({"index"}), schema),
        }

    async def _indexes(self, command: Command, collection: str) -> list[IndexStatus]:
        return await self._database.list_indexes(command.step(), command.database, collection)

    async def list_indexes(self, command: Command) -> Body:
        collection = command.collection()
        try:
            found = await self._indexes(command, collection)
        except NotFound:
            raise CommandRefused(f"ns does not exist: {command.namespace(collection)}", NAMESPACE_NOT_FOUND) from None
        documents = [ID_INDEX, *map(_shown_index, listed(found))]
        return in_one_batch(documents, command.namespace(collection))

    async def create_indexes(self, command: Command) -> Body:
        collection = command.collection()
        specifications = [_specification(each) for each in command.list_of("indexes")]
        if not specifications:
            raise CommandRefused("Must specify at least one index to create", BAD_VALUE)
        # An index that is not valid must not create the collection: it would decide permanently how the collection is
        # sharded.
        wanted = [(each, parse_index_definition(each).checked()) for each in specifications if each is not None]
        listing = command.step()
        try:
            found, is_new = await self._database.list_indexes(listing, command.database, collection), False
        except NotFound:
            found, is_new = [], True
        before = len(listed(found)) + 1
        if (transaction := self._transactions.around(command)) is not None:
            missing = _missing(specifications, found)
            if missing and not is_new:
                await self._check_empty(command, collection)
            # Safety: another client may drop an index that exists now, and no check would notice.
            self._transactions.make_later(transaction, self.create_indexes, command)
            return {
                "numIndexesBefore": before,
                "numIndexesAfter": before + missing,
                "createdCollectionAutomatically": is_new,
                "ok": 1.0,
            }
        if is_new:
            with _one_of_several(has_changed=False):
                is_whole = any(map(_is_unique, specifications)) and await self._has_shards(command)
                await create_collection(self._database, command, collection, {"whole": True} if is_whole else {})
        with _one_of_several(has_changed=is_new):
            await self._bind(command, None if is_new else listing)
        created = 0
        known = [status.info.definition for status in found if status.info.definition.state != "failed"]
        for specification, definition in wanted:
            _check_conflicts(definition, known)
            with _one_of_several(has_changed=is_new or created > 0):
                outcome, status = await self._create_index(command, collection, specification)
            created += outcome.created
            known.append(status.info.definition)
            with _one_of_several(has_changed=True):
                await self._built(command, collection, definition, outcome)
        answer = {"numIndexesBefore": before, "numIndexesAfter": before + created}
        if not created:
            answer["note"] = "all indexes already exist"  # type: ignore[assignment]
        return {**answer, "createdCollectionAutomatically": is_new, "ok": 1.0}

    async def _bind(self, command: Command, listing: Request | None) -> None:
        """Bind the command to the current database, so that later steps cannot reach another one that takes its name.

        Raises:
            NotFound: the database that has answered `listing` has lost the name already.
        """
        await self._database.bind(command.request, command.database)
        if listing is not None and self._database.primary_of(command.database) not in dict(listing.indexes):
            raise NotFound("database", command.database)

    async def _has_shards(self, command: Command) -> bool:
        try:
            return bool((await self._database.database_info(command.step(), command.database)).parts)
        except NotFound:
            return False

    async def _create_index(
        self, command: Command, collection: str, specification: dict[str, Any]
    ) -> tuple[Outcome, IndexStatus]:
        try:
            return await self._database.create_index(command.step(), command.database, collection, specification)
        except Conflict as error:
            if error.code != Conflict.code:
                raise
        wanted = parse_index_definition(specification)
        for other in [status.info.definition for status in await self._indexes(command, collection)]:
            if other.state == "failed" and (other.name == wanted.name or other.is_same_index(wanted)):
                detail = f"an index is in the way that is not listed, as its build failed: drop the index {other.name}"
                raise CommandRefused(detail, INDEX_OPTIONS_CONFLICT)
        raise _other_options(specification.get("name"))

    async def _check_empty(self, command: Command, collection: str) -> None:
        """Refuse to index documents in a transaction, which has no time for that.

        Raises:
            CommandRefused: there are some.
        """
        if (await self._database.collection_info(command.step(), command.database, collection)).document_count:
            namespace = command.namespace(collection)
            raise CommandRefused(
                f"Cannot create new indexes on existing collection {namespace} in a multi-document transaction.",
                NOT_IN_TRANSACTIONS,
            )

    async def _status_of(self, command: Command, collection: str, wanted: IndexDefinition) -> IndexStatus:
        """Return the status of an index build.

        Raises:
            CommandRefused: it is gone. Another index may have its name.
        """
        try:
            status = await self._database.get_index(command.step(), command.database, collection, wanted.name)
            if status.info.definition.is_same_index(wanted):
                return status
        except NotFound as error:
            if error.what != "index":
                raise
        raise CommandRefused(
            f"the index {wanted.name} was dropped before it was ready: by a client, or by another createIndexes "
            "that saw its build fail",
            INDEX_BUILD_ABORTED,
        )

    async def _built(self, command: Command, collection: str, wanted: IndexDefinition, made: Outcome) -> None:
        """Wait until an index is ready. Drop it if a document makes its build fail.

        A build takes as long as it needs, so only `maxTimeMS` ends the wait of a client that is still there.

        Raises:
            DuplicateKey, CommandRefused: the build failed.
            DeadlineExceeded: the build continues.
        """
        name, pause_s = wanted.name, BUILD_POLL_S
        while True:
            status = await self._status_of(command, collection, wanted)
            if status.info.definition.state == "ready":
                return
            if status.info.definition.state == "failed":
                await self._database.drop_failed_index(command.step(), command.database, collection, name, made)
                failure = status.info.failure
                # An index keeps only the text of its failure. If that is hidden, a duplicate is the likely cause.
                is_duplicate = f" of the unique index {name} " in failure or failure == HIDDEN_FAILURE
                if status.info.definition.unique and is_duplicate:
                    raise DuplicateKey(failure, index=name)
                raise CommandRefused(failure, CANNOT_CREATE_INDEX)
            now_ns = self._database.now_ns()
            command.prolong(now_ns)
            # A read that needs no wait does not look at its deadline.
            if now_ns >= command.request.deadline_ns:
                raise DeadlineExceeded(
                    f"the deadline passed before the index {name} was ready, and its build continues"
                )
            await asyncio.sleep(min(pause_s, (command.request.deadline_ns - now_ns) / NS_PER_S))
            pause_s = min(BUILD_POLL_GROWTH * pause_s, BUILD_POLL_S_MAX)

    async def drop_indexes(self, command: Command) -> Body:
        collection = command.collection()
        listing = command.step()
        try:
            statuses = await self._database.list_indexes(listing, command.database, collection)
        except NotFound:
            raise CommandRefused(f"ns not found {command.namespace(collection)}", NAMESPACE_NOT_FOUND) from None
        found = [status.info.definition for status in statuses]
        wanted = command.body.get("index")
        names = [each.name for each in found] if wanted == "*" else _names(wanted, found)
        fields = next(each.fields for each in found if each.name in names) if isinstance(wanted, dict) else ()
        await self._bind(command, listing)
        for position, name in enumerate(names):
            try:
                with _one_of_several(has_changed=position > 0):
                    await self._database.drop_index(command.step(), command.database, collection, name, fields)
            except NotFound as error:
                if error.what == "index" and fields:
                    raise _no_such_key(wanted) from None
                # Another client may drop an index meanwhile. A refusal would hide that those before it are dropped.
                if error.what != "index" or (wanted != "*" and position == 0):
                    raise
        return {"nIndexesWas": len(listed(statuses)) + 1, "ok": 1.0}


@contextmanager
def _one_of_several(*, has_changed: bool) -> Iterator[None]:
    """Give the error of a step the outcome of its command. `has_changed`: an earlier step has made a change."""
    try:
        yield
    except RaftdocError as error:
        if error.outcome == "applied" or (has_changed and isinstance(error, BREAKS_OFF)):
            error.outcome = "unknown"
        raise


def _is_unique(index: dict[str, Any] | None) -> bool:
    """Return whether an index is unique. In a sharded database it needs a `whole` collection, which no driver can ask
    for."""
    return index is not None and bool(index.get("unique"))


def _missing(specifications: Iterable[dict[str, Any] | None], found: Iterable[IndexStatus]) -> int:
    """Return how many of the indexes are not there yet. One that is not ready counts too: it refuses no duplicate.

    Raises:
        CommandRefused: one of them conflicts with an index that is ready.
    """
    ready = {each.name: each for each in [status.info.definition for status in found] if each.state == "ready"}
    wanted = [parse_index_definition(each) for each in specifications if each is not None]
    for each in wanted:
        _check_conflicts(each, [*ready.values()])
    return sum([each.name not in ready for each in wanted])


def _check_conflicts(wanted: IndexDefinition, known: Sequence[IndexDefinition]) -> None:
    """Check that an index is one of the known ones, or can exist beside them.

    Raises:
        CommandRefused: it conflicts with one. The error names that index, and has MongoDB's number for the case.
    """
    for other in [each for each in known if each.name == wanted.name] or known:
        is_same = other.is_same_index(wanted)
        has_same_entries = other.is_same_index(wanted._replace(expire_after_s=other.expire_after_s))
        if other.name == wanted.name:
            if not is_same:
                code = INDEX_OPTIONS_CONFLICT if has_same_entries else INDEX_KEY_SPECS_CONFLICT
                raise _other_options(other.name, code)
        elif is_same:
            raise CommandRefused(f"Index already exists with another name: {other.name}", INDEX_OPTIONS_CONFLICT)
        elif has_same_entries and None not in (other.expire_after_s, wanted.expire_after_s):
            # Safety: the shorter time would delete the documents that the longer one is meant to keep.
            raise _other_options(other.name)


def _other_options(name: object, code: int = INDEX_OPTIONS_CONFLICT) -> CommandRefused:
    return CommandRefused(f"Index already exists with other options: {name}", code)


def _no_such_key(key: object) -> CommandRefused:
    return CommandRefused(f"can't find index with key: {key}", INDEX_NOT_FOUND)


def _names(wanted: object, found: Sequence[IndexDefinition]) -> list[str]:
    """Return the names of the indexes that a command drops: a name, several, or the fields of one.

    Raises:
        CommandRefused: one of them is not there, or several indexes have the fields.
    """
    if isinstance(wanted, dict):
        fields = tuple(wanted.items())
        alike = [each.name for each in found if each.fields == fields]
        if not alike:
            raise _no_such_key(wanted)
        if len(alike) > 1:
            detail = f"the indexes {', '.join(alike)} have the key {wanted}: name the one to drop"
            raise CommandRefused(detail, AMBIGUOUS_INDEX_KEY)
        return alike
    names = [wanted] if isinstance(wanted, str) else wanted
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise CommandRefused(f"index must be a name, an array of names, or an object, not {shown_bson(wanted)}")
    if ID_INDEX_NAME in names:
        raise CommandRefused("cannot drop _id index", INVALID_OPTIONS)
    known = {name: each.name for each in found for name in (shown_name(each), each.name)}
    for name in names:
        if name not in known:
            raise CommandRefused(f"index not found with name [{name}]", INDEX_NOT_FOUND)
    return [*dict.fromkeys(known[name] for name in names)]


def _specification(given: Any) -> dict[str, Any] | None:
    """Return an index specification in raftdoc's form, or None for the `_id` index.

    Raises:
        CommandRefused: this kind of index is not supported.
    """
    if not isinstance(given, dict) or not isinstance(given.get("key"), dict):
        raise CommandRefused("an index must be an object with a key", TYPE_MISMATCH)
    fields = _fields(given["key"])
    specification: dict[str, Any] = {}
    for name, value in given.items():
        if name in INDEX_LEFT_ASIDE or (name == "hidden" and not value):
            continue
        if name == "collation" and Collation(value).is_simple:
            continue
        if name not in INDEX_MEMBERS:
            raise CommandRefused(f"there are no indexes with the option {name}", CANNOT_CREATE_INDEX)
        specification[INDEX_MEMBERS[name]] = json_of(value)
    if fields.keys() == {"_id"}:
        for name in specification.keys() & ONLY_OF_OTHERS:
            raise CommandRefused(f"the index of _id cannot have {ONLY_OF_OTHERS[name]}", CANNOT_CREATE_INDEX)
        return None
    specification["fields"] = fields
    if "partial" in specification:
        specification["partial"] = _partial_filter(specification["partial"])
        # A restore or a copy sends the definition as a body of HTTP.
        if is_too_deep(specification, encode_json(specification)):
            detail = f"a partial filter can have at most {DOCUMENT_DEPTH_MAX - 1} levels of objects and arrays"
            raise CommandRefused(detail, CANNOT_CREATE_INDEX)
    for name in ("unique", "sparse"):
        if name in specification:
            specification[name] = flag_of(given, name)
    if "expire_after_s" in specification:
        specification["expire_after_s"] = _expiry(specification["expire_after_s"])
    return with_stored_name(specification)


def _expiry(given: Any) -> Any:
    """Return the seconds after which documents expire.

    Raises:
        CommandRefused: it is null. The caller expects documents to expire, and none would.
    """
    if given is None:
        raise CommandRefused("expireAfterSeconds must be a number, not null", CANNOT_CREATE_INDEX)
    seconds = number_in(given)
    return int(seconds) if seconds is not None and isfinite(seconds) else given


def _partial_filter(given: Any) -> Any:
    """Return the filter of a partial index.

    Raises:
        CommandRefused: it is null. With an expiry time, an index without its filter would delete other documents too.
    """
    if given is None:
        raise CommandRefused("partialFilterExpression must be an object, not null", TYPE_MISMATCH)
    return _with_small_longs(with_earlier_numbers(given))


def _with_small_longs(part: Any) -> Any:
    """Return a partial filter, or a part of one, in which each `$type` that takes a long takes an int too.

    Over HTTP and before cluster version 3, a small long is written as an int. A unique index would leave it out.
    """
    if isinstance(part, list):
        return [*map(_with_small_longs, part)]
    if not isinstance(part, dict):
        return part
    made = {name: _with_small_longs(member) for name, member in part.items()}
    types = part["$type"] if isinstance(part.get("$type"), list) else [part.get("$type")]
    if any(each in LONG for each in types) and not any(each in INT for each in types):
        made["$type"] = [*types, "int"]
    return made


def _fields(key: dict[str, Any]) -> dict[str, int]:
    """Return the directions of the fields of an index."""
    for path, direction in key.items():
        if isinstance(direction, str) or path == WILDCARD or path.endswith(f".{WILDCARD}"):
            kind = direction if isinstance(direction, str) else "wildcard"
            raise CommandRefused(f"there are no {kind} indexes, as on {path}", CANNOT_CREATE_INDEX)
        if not isinstance(direction, int | float) or not direction:
            detail = f"the direction of {path} in an index must be 1 or -1, not {shown_bson(direction)}"
            raise CommandRefused(detail, CANNOT_CREATE_INDEX)
    return {path: 1 if direction > 0 else -1 for path, direction in key.items()}


def _shown_index(definition: IndexDefinition) -> Body:
    shown: Body = {"v": 2, "key": dict(definition.fields), "name": shown_name(definition)}
    if definition.unique:
        shown["unique"] = True
    if definition.sparse:
        shown["sparse"] = True
    if definition.partial is not None:
        shown["partialFilterExpression"] = bson_of(definition.partial)
    if definition.expire_after_s is not None:
        shown["expireAfterSeconds"] = definition.expire_after_s
    return shown
