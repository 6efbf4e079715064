"""Divides the pending writes that a read must see among the shards. Each group applies those for its own documents."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from raftdoc.database.reads.queries import QueryRunner, rejected_write_position
from raftdoc.database.writes.locator import DocumentLocator, LocatedIds, expose_inserted_fields, may_change_field
from raftdoc.document import DocumentId, decode_id_key, decode_key, format_id
from raftdoc.document.shard_hash import shard_of_value
from raftdoc.document.shard_keys import read_shard_value
from raftdoc.document.value import id_from_stored_value
from raftdoc.errors import DuplicateKey, InvalidRequest, RaftdocError
from raftdoc.ids import GroupId
from raftdoc.query.reads.requests import GetManyQuery
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.outcomes import error_for_item
from raftdoc.routing.placement import PlacementResolver
from raftdoc.routing.requests import Request
from raftdoc.statemachine.commands.bindings import Places
from raftdoc.statemachine.commands.ops import Command, decode, reencode_transaction
from raftdoc.statemachine.documents.shard_keys import (
    RESERVED_ID_DETAIL,
    SHARD_KEY_NOT_FOUND,
    UPSERT_WITHOUT_VALUE_DETAIL,
)
from raftdoc.statemachine.documents.update_steps import ChangeKind, EncodedChange, StepKind, creates_document
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.shards.bindings import IdUse, list_id_uses

S = TypeVar("S")
T = TypeVar("T")

STEP_KINDS_WITH_CHANGE: Final = (StepKind.UPDATE, StepKind.DELETE)
PLACEHOLDER_CHANGE: Final[EncodedChange] = (int(ChangeKind.UPDATE), b"", None, None)


class GroupPendingWrites(NamedTuple):
    """The pending writes of one group."""

    command: bytes
    """A TRANSACTION command without checks. It lists the collections of all groups, so that a new collection exists in
    each.
    """
    numbers: Sequence[int]
    """The positions of this group's writes among the writes of all groups."""


class ShardedPendingWrites:
    def __init__(
        self, fields: Command, locators: Sequence[Callable[[DocumentId], GroupId]], strayed: Collection[str] = ()
    ) -> None:
        """Divide the writes among the groups. `locators` has one function per collection. May run in a thread."""
        self._all = fields
        self.strayed = strayed
        """The collections in which an uncommitted write may change which shard a document belongs to.

        Such a write gives the document a shard key value that maps to another shard.
        """
        self.collections: Sequence[str] = fields.collections
        numbers: dict[GroupId, list[int]] = {}
        self._groups: dict[tuple[str, bytes], GroupId] = {}
        for number, (collection, step) in enumerate(fields.writes):
            group = locators[collection](id_from_stored_value(decode_key(step[1])[0]))
            self._groups[fields.collections[collection], step[1]] = group
            numbers.setdefault(group, []).append(number)
        self._shares = {group: self._build_share(its_own) for group, its_own in numbers.items()}
        self._nothing = self._build_share([])

    def for_group(self, group: GroupId) -> GroupPendingWrites:
        """Return a group's share, which may be empty."""
        return self._shares.get(group, self._nothing)

    def find_sole_group(self, collection: str, query: object) -> GroupId | None:
        """Return the group of a query by ids, if the writes have all of these ids and they are in one group."""
        keys = query.keys if isinstance(query, GetManyQuery) else ()
        groups = {self._groups.get((collection, key)) for key in keys}
        return groups.pop() if len(groups) == 1 else None

    def _build_share(self, numbers: Sequence[int]) -> GroupPendingWrites:
        fields = self._all
        writes = [fields.writes[number] for number in numbers]
        used = {step[3] for _, step in writes if step[0] in STEP_KINDS_WITH_CHANGE}
        # Steps refer to changes by position, so put placeholders in the positions of other groups' changes.
        changes = [change if position in used else PLACEHOLDER_CHANGE for position, change in enumerate(fields.changes)]
        return GroupPendingWrites(reencode_transaction(fields._replace(changes=changes, writes=writes)), numbers)


async def divide_pending_writes(
    placements: PlacementResolver,
    locator: DocumentLocator,
    queries: QueryRunner,
    request: Request,
    database: str,
    pending: bytes,
) -> ShardedPendingWrites:
    """Divide the pending writes of a read, using this node's knowledge of where the collections are stored.

    Raises:
        DuplicateKey: an id is reserved for another value of a shard key.
        InvalidRequest: an upsert names no value of it.
    """
    fields = await queries.run_in_thread_if_large(len(pending), decode, pending)
    locators = [placements.build_locator(database, name) for name in fields.collections]
    strayed = set()
    for number, name in enumerate(fields.collections):
        if (shard_key := placements.shard_key(database, name)) is not None:
            steps = (
                expose_inserted_fields(step, fields.changes[step[3]] if step[0] == StepKind.UPDATE else None)
                for collection, step in fields.writes
                if collection == number
            )
            uses = await queries.run_in_thread_if_large(len(pending), list_id_uses, shard_key, steps)
            located = await locator.locate_pending(request, database, name, shard_key, uses)
            if not placements.has_free_ids:
                _reject_misplaced_writes(fields, number, shard_key, uses, located.places)
            if await queries.run_in_thread_if_large(len(pending), _may_stray, fields, number, located):
                strayed.add(name)
            locators[number] = located.group_of
    return await queries.run_in_thread_if_large(len(pending), ShardedPendingWrites, fields, locators, strayed)


def _may_stray(fields: Command, collection: int, located: LocatedIds) -> bool:
    """Return whether a pending write may give a document a shard key value that belongs to another shard."""
    shard_key, shards = located.route.shard_key, located.shards
    for step in [step for number, step in fields.writes if number == collection and step[0] != StepKind.DELETE]:
        if step[0] == StepKind.UPDATE and may_change_field(fields.changes[step[3]], shard_key):
            return True
        body = step[2 if step[0] == StepKind.INSERT else 4 if step[0] == StepKind.UPDATE else 3]
        value = read_shard_value(body, shard_key) if body else None
        if value is not None and shards[shard_of_value(value, len(shards))] != located.group_of_key(step[1]):
            return True
    return False


def _reject_misplaced_writes(
    fields: Command, collection: int, shard_key: str, uses: Mapping[bytes, IdUse], places: Places
) -> None:
    """Below cluster version 7, reject the uncommitted writes that a collection with a shard key cannot support.

    Two kinds of write are rejected: an insert whose id is already assigned to another shard, and an upsert whose shard
    cannot be determined.
    """
    for position, (number, step) in enumerate(fields.writes):
        kind, key, *_ = step
        if number != collection:
            continue
        if kind == StepKind.INSERT and uses[key].place not in (None, places[key]):
            outcome = Outcome(DuplicateKey.code, data={"detail": RESERVED_ID_DETAIL})
        elif kind == StepKind.UPDATE and creates_document(step) and places[key] is None:
            reason = {"detail": UPSERT_WITHOUT_VALUE_DETAIL.format(shard_key), "mongo_code": SHARD_KEY_NOT_FOUND}
            outcome = Outcome(InvalidRequest.code, data=reason)
        else:
            continue
        names = {"collection": fields.collections[number], "document": format_id(decode_id_key(key))}
        error = error_for_item(outcome, "pending write", position, names)
        error.pointer = f"/pending/{position}"
        raise error


async def request_all_shares(ask: Callable[[S], Awaitable[T]], shares: Iterable[S]) -> list[T]:
    """Request the shares of a read concurrently, and return the responses.

    Raises:
        RaftdocError: the rejection of the earliest pending write, regardless of which shard responds first. Other
            errors are raised immediately.
    """
    refusals: dict[int, RaftdocError] = {}

    async def request_share(share: S) -> Any:
        try:
            return await ask(share)
        except RaftdocError as error:
            if (position := rejected_write_position(error)) is None:
                raise
            refusals[position] = error
            return None

    answers = await fan_out(map(request_share, shares))
    if refusals:
        raise refusals[min(refusals)]
    return answers
