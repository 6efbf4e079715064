"""createIndexes, listIndexes and dropIndexes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import isnan
from typing import Any, Final, TypeAlias

from raftdoc.access.grants import Verb
from raftdoc.database.database import Database
from raftdoc.database.descriptions import IndexStatus
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    AccessDenied,
    IsView,
    LoginRequired,
    NotFound,
    RaftdocError,
)
from raftdoc.errors.mongo_codes import BAD_VALUE, CANNOT_CREATE_INDEX, INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.commands.catalog import ID_INDEX
from raftdoc.gateway.commands.collections import create_collection
from raftdoc.gateway.commands.index_builds import IndexBuildWaiter
from raftdoc.gateway.options.collection_options import format_clustered_index
from raftdoc.gateway.options.field_types import to_number, wrong_value_error
from raftdoc.gateway.options.index_specifications import (
    format_index,
    parse_specification,
    translate_index_specification,
)
from raftdoc.gateway.protocol.failures import (
    INDEX_OPTIONS_CONFLICT,
    MISSING_FIELD,
    NAMESPACE_NOT_FOUND,
    NOT_SUPPORTED_IN_TRANSACTION,
    CommandRefused,
    report_conflict_as,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.cursors import CursorRegistry
from raftdoc.gateway.request.command import CommandSpec, MongoCommand
from raftdoc.gateway.request.listed_indexes import (
    find_single_index,
    index_not_found_error,
    is_id_index,
    visible_indexes,
)
from raftdoc.gateway.transactions.open_transactions import TransactionRegistry
from raftdoc.limits import INDEXES_MAX
from raftdoc.query.collections.options import must_be_unsharded
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.text import TEXT_KIND, are_both_text_indexes
from raftdoc.routing.requests import Request

INDEX_KEY_SPECS_CONFLICT: Final = 86
ALL_INDEXES: Final = "*"
BUILD_FLAGS: Final = ("includeBuildUUIDs", "includeIndexBuildInfo")
INTERRUPTING_ERRORS: Final = (*TRANSIENT_ERRORS, AccessDenied, LoginRequired)
"""Errors that can interrupt a command between any two steps, and are unrelated to the index itself."""

RequestedIndexes: TypeAlias = Sequence[tuple[dict[str, Any], IndexDefinition]]
"""The indexes that a command requests, as pairs of specification and parsed definition."""


class IndexCommands:
    """Runs the index commands. createIndexes waits until its indexes are built."""

    def __init__(self, database: Database, transactions: TransactionRegistry, cursors: CursorRegistry) -> None:
        self._cursors = cursors
        self._database = database
        self._transactions = transactions

    def command_specs(self) -> Mapping[str, CommandSpec]:
        read, define = (Verb.READ,), (Verb.DEFINE,)
        return {
            "createIndexes": CommandSpec(
                self.create_indexes, frozenset({"indexes", "ignoreUnknownIndexOptions"}), define
            ),
            "listIndexes": CommandSpec(self.list_indexes, frozenset({"cursor", *BUILD_FLAGS}), read),
            "dropIndexes": CommandSpec(self.drop_indexes, frozenset({"index"}), define),
            "deleteIndexes": CommandSpec(self.drop_indexes, frozenset({"index"}), define),
        }

    async def _get_indexes(self, command: MongoCommand, collection: str) -> list[IndexStatus]:
        return await self._database.list_indexes(command.build_step_request(), command.database, collection)

    async def _get_collection_options(self, command: MongoCommand, collection: str) -> Mapping[str, Any]:
        """Return the options of a collection. Raises IsView for a view, which has no indexes."""
        # Read only the primary shard, which has the options. The other shards would contribute only their sizes.
        request = command.build_step_request()._replace(shard=self._database.primary_shard_of(command.database))
        options = (await self._database.collection_info(request, command.database, collection)).options
        if "view_on" in options:
            raise IsView.for_name(collection)
        return options

    async def list_indexes(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        has_uuids, has_builds = map(command.get_flag, BUILD_FLAGS)
        if has_uuids and has_builds:
            raise CommandRefused(f"listIndexes can have only one of {' and '.join(BUILD_FLAGS)}", INVALID_OPTIONS)
        try:
            found = await self._get_indexes(command, collection)
            options = await self._get_collection_options(command, collection)
        except NotFound:
            raise CommandRefused(f"ns does not exist: {command.namespace(collection)}", NAMESPACE_NOT_FOUND) from None
        of_id = {**format_clustered_index(options), "clustered": True} if "clustered" in options else ID_INDEX
        documents = [*([] if "time_series" in options else [of_id]), *map(format_index, visible_indexes(found))]
        if has_builds:
            documents = [{"spec": each} for each in documents]
        size = to_number(command.cursor_options().get("batchSize"))
        first = None if size is None else 0 if isnan(size) else int(min(size, len(documents)))
        return await self._cursors.open_list(command, command.namespace(collection), documents, first)

    async def create_indexes(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        ignores_unknown = command.get_flag("ignoreUnknownIndexOptions")
        default = await self._database.collations.get_default(command.request, command.database, collection)
        specifications = [
            translate_index_specification(each, ignores_unknown=ignores_unknown, default=default)
            for each in command.get_list("indexes")
        ]
        if not specifications:
            raise CommandRefused("Must specify at least one index to create", BAD_VALUE)
        # Validate the indexes first. An invalid index must not create the collection, because creation permanently
        # decides how the collection is sharded.
        wanted = [(each, parse_specification(each)) for each in specifications if each is not None]
        listing = command.build_step_request()
        try:
            found, is_new = await self._database.list_indexes(listing, command.database, collection), False
            options = await self._get_collection_options(command, collection)
        except NotFound:
            found, is_new, options = [], True, {}
        if "time_series" in options and any(map(_is_unique, specifications)):
            raise CommandRefused("a time series cannot have a unique index", INVALID_OPTIONS)
        if "time_series" in options and any(definition.kind is TEXT_KIND for _, definition in wanted):
            raise CommandRefused("a time series cannot have a text index", INVALID_OPTIONS)
        before = _count_indexes(found, options)
        if (transaction := self._transactions.get_for_running_command(command)) is not None:
            missing = _count_missing(specifications, found)
            if missing and not is_new:
                await self._check_collection_empty(command, collection)
            # Safety: defer the command to the commit even if the indexes exist now. Another client may drop one, and no
            # commit check would notice.
            self._transactions.defer_to_commit(transaction, self.create_indexes, command)
            return {
                "numIndexesBefore": before,
                "numIndexesAfter": before + missing,
                "createdCollectionAutomatically": is_new,
                "ok": 1.0,
            }
        _check_all_conflicts([definition for _, definition in wanted], visible_indexes(found))
        if is_new:
            with _multi_step_error_scope(has_changed=False):
                await create_collection(self._database, command, collection, {})
        with _multi_step_error_scope(has_changed=is_new):
            await self._bind_to_database(command, None if is_new else listing)
        created = await self._create_atomically(command, collection, wanted, found, is_new=is_new) if wanted else 0
        answer = {"numIndexesBefore": before, "numIndexesAfter": before + created}
        if not created:
            answer["note"] = "all indexes already exist"  # type: ignore[assignment]
        return {**answer, "createdCollectionAutomatically": is_new, "ok": 1.0}

    async def _create_atomically(
        self,
        command: MongoCommand,
        collection: str,
        wanted: RequestedIndexes,
        found: Sequence[IndexStatus],
        *,
        is_new: bool,
    ) -> int:
        """Create and build the indexes atomically: all of them or none. Return how many are new."""
        specifications, definitions = [each for each, _ in wanted], [each for _, each in wanted]
        builds = IndexBuildWaiter(self._database, command, collection, definitions)
        building = {each.name for each in visible_indexes(found) if each.state == "building"}
        with _multi_step_error_scope(has_changed=is_new):
            if building & {each.name for each in definitions} and len(definitions) > 1:
                # Wait for the other command's build first. It may still fail, and the new indexes must not remain
                # without that one.
                await builds.wait_until_finished()
            with report_conflict_as(INDEX_OPTIONS_CONFLICT):
                made = await self._database.create_indexes(
                    command.build_step_request(), command.database, collection, specifications
                )
        with _multi_step_error_scope(has_changed=True):
            await builds.wait_until_ready(made.last_request)
        return len(made.names)

    async def _bind_to_database(self, command: MongoCommand, listing: Request | None) -> None:
        """Bind the command to the current database, so that later steps cannot reach another one that takes its name.

        Raises:
            NotFound: the database that served the request `listing` has already been dropped or renamed.
        """
        command.request = await self._database.bind_to_database(command.request, command.database)
        if listing is not None and self._database.primary_shard_of(command.database) not in dict(
            listing.report.indexes
        ):
            raise NotFound("database", command.database)

    async def _check_collection_empty(self, command: MongoCommand, collection: str) -> None:
        """Reject an index on a non-empty collection, because a transaction cannot wait for the build.

        Raises:
            CommandRefused: the collection has documents.
        """
        if (
            await self._database.collection_info(command.build_step_request(), command.database, collection)
        ).document_count:
            namespace = command.namespace(collection)
            raise CommandRefused(
                f"Cannot create new indexes on existing collection {namespace} in a multi-document transaction.",
                NOT_SUPPORTED_IN_TRANSACTION,
            )

    async def drop_indexes(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        if "index" not in command.body:
            raise CommandRefused(f"BSON field '{command.name}.index' is missing but a required field", MISSING_FIELD)
        listing = command.build_step_request()
        try:
            statuses = await self._database.list_indexes(listing, command.database, collection)
            options = await self._get_collection_options(command, collection)
        except NotFound:
            raise CommandRefused(f"ns not found {command.namespace(collection)}", NAMESPACE_NOT_FOUND) from None
        found = [status.info.definition for status in statuses if not status.info.definition.is_atlas_search]
        wanted = command.body.get("index")
        names = _resolve_names_to_drop(wanted, found)
        fields = next(each.fields for each in found if each.name in names) if isinstance(wanted, dict) else ()
        await self._bind_to_database(command, listing)
        for position, name in enumerate(names):
            try:
                with _multi_step_error_scope(has_changed=position > 0):
                    await self._database.drop_index(
                        command.build_step_request(), command.database, collection, name, fields
                    )
            except NotFound as error:
                if error.what == "index" and fields:
                    raise index_not_found_error(wanted) from None
                # Tolerate an index that another client has just dropped. An error would hide that the preceding indexes
                # were dropped.
                if error.what != "index" or (wanted not in (ALL_INDEXES, [ALL_INDEXES]) and position == 0):
                    raise
        return {"nIndexesWas": _count_indexes(statuses, options), "ok": 1.0}


@contextmanager
def _multi_step_error_scope(*, has_changed: bool) -> Iterator[None]:
    """Wrap one step of a multi-step command, so that an error's outcome describes the whole command.

    `has_changed` means that an earlier step has already made a change.
    """
    try:
        yield
    except RaftdocError as error:
        if error.outcome == "applied" or (has_changed and isinstance(error, INTERRUPTING_ERRORS)):
            error.outcome = "unknown"
        raise


def _count_indexes(found: Iterable[IndexStatus], options: Mapping[str, Any]) -> int:
    """Return the number of indexes as MongoDB counts them. A clustered collection has no `_id` index."""
    return len(visible_indexes(found)) + options.keys().isdisjoint(("clustered", "time_series"))


def _is_unique(index: dict[str, Any] | None) -> bool:
    return index is not None and must_be_unsharded([index])


def _count_missing(specifications: Iterable[dict[str, Any] | None], found: Iterable[IndexStatus]) -> int:
    """Return how many of the indexes do not exist yet.

    An index that is not ready counts as missing, because it does not reject duplicates.

    Raises:
        CommandRefused: one of them conflicts with an index that is ready.
    """
    ready = {each.name: each for each in [status.info.definition for status in found] if each.state == "ready"}
    wanted = [parse_index_definition(each) for each in specifications if each is not None]
    for each in wanted:
        _check_conflicts(each, [*ready.values()])
    return sum([each.name not in ready for each in wanted])


def _check_all_conflicts(wanted: Sequence[IndexDefinition], known: list[IndexDefinition]) -> None:
    """Raise CommandRefused if the new indexes conflict with the known ones or with each other."""
    for definition in wanted:
        _check_conflicts(definition, known)
        known = [*known, definition]
        if len({each.name for each in known}) > INDEXES_MAX:
            raise CommandRefused(
                f"a collection can have at most {INDEXES_MAX} indexes besides _id", CANNOT_CREATE_INDEX
            )


def _check_conflicts(wanted: IndexDefinition, known: Sequence[IndexDefinition]) -> None:
    """Check that an index is either identical to a known index, or conflicts with none of them.

    Raises:
        CommandRefused: it conflicts with a known index. The error names that index, and has MongoDB's error code.
    """
    for other in [each for each in known if each.name == wanted.name] or known:
        is_same = other.is_same_index(wanted)
        has_same_entries = other.has_same_entries(wanted)
        if other.name == wanted.name:
            if not is_same or not other.has_same_toggles(wanted):
                code = (
                    INDEX_OPTIONS_CONFLICT
                    if has_same_entries or are_both_text_indexes(other, wanted)
                    else INDEX_KEY_SPECS_CONFLICT
                )
                raise _options_conflict_error(other.name, code)
        elif is_same:
            raise CommandRefused(f"Index already exists with a different name: {other.name}", INDEX_OPTIONS_CONFLICT)
        elif are_both_text_indexes(other, wanted):
            raise CommandRefused(f"a collection can have only one text index: {other.name}", INDEX_OPTIONS_CONFLICT)
        elif has_same_entries and None not in (other.expire_after_s, wanted.expire_after_s):
            # Safety: the shorter TTL would delete documents that the longer TTL is meant to keep.
            detail = f"An equivalent index already exists with a different name and options: {other.name}"
            raise CommandRefused(detail, INDEX_OPTIONS_CONFLICT)


def _options_conflict_error(name: object, code: int = INDEX_OPTIONS_CONFLICT) -> CommandRefused:
    # Libraries match these texts.
    if code == INDEX_KEY_SPECS_CONFLICT:
        return CommandRefused(f"An existing index has the same name as the requested index: {name}", code)
    return CommandRefused(f"An equivalent index already exists with the same name but different options: {name}", code)


def _resolve_names_to_drop(wanted: object, found: Sequence[IndexDefinition]) -> list[str]:
    """Return the names of the indexes to drop. `wanted` is "*", a name, a list of names, or a key pattern.

    Raises:
        CommandRefused: an index does not exist, or several indexes have the key pattern.
    """
    named: list[Any] = wanted if isinstance(wanted, list) else [wanted]
    if not isinstance(wanted, dict) and not all(type(name) is str for name in named):
        raise wrong_value_error("index", "a name, an array of names, or an object", wanted, TYPE_MISMATCH)
    if named == [ALL_INDEXES]:
        return [each.name for each in found]
    if any(map(is_id_index, named)):
        raise CommandRefused("cannot drop _id index", INVALID_OPTIONS)
    return [*dict.fromkeys([find_single_index(each, found).name for each in named])]
