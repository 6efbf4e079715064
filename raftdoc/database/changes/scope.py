"""The scope of a feed: which changes it reports, and under which operation names. No I/O.

    without a filter    insert, update, replace and delete, as they were executed; drop and rename
    with a filter       also `enter` (the document starts to match) and `leave` (it no longer matches)

Whether a document matched before a change is determined from its old version. The change log starts to store old
versions when the first feed with a filter is opened. For older records without one, a feed may report `leave` or
`delete` for a document that never matched.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.database.changes.head_start import RangeWatermarks
from raftdoc.document import JsonValue, encode_json
from raftdoc.document.pieces import decode_json
from raftdoc.document.shard_hash import shard_of_place, shard_of_value
from raftdoc.errors import InvalidQuery
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.ids import GroupId, Index
from raftdoc.query.filters.ast import And, FilterNode, Or
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.portable import is_portable
from raftdoc.query.plans.bounds import conjunction_of
from raftdoc.query.plans.intervals import are_points
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.read_sets.equalities import keys_at_path
from raftdoc.statemachine.changes.hold import is_held
from raftdoc.statemachine.changes.log import FOR_DATABASE_FEEDS, LoggedChange, MoveRole, MoveTag
from raftdoc.statemachine.changes.retention import entry_end_position

SCOPE_HASH_BYTES: Final = 8
DocumentParser: TypeAlias = Callable[[bytes], Any]
FieldKeys: TypeAlias = frozenset[tuple[str, bytes]]
"""Values of fields, each as a path and an index key."""
RequiredKeys: TypeAlias = tuple[tuple[str, tuple[bytes, ...]], ...]
"""Paths, each with the keys of some values: see `read_sets.equalities`."""
LISTED_KEYS_MAX: Final = 1000
"""A longer list of values is not indexed, because a feed is added to the index again after each of its batches."""
WRITE_OPERATIONS: Final = frozenset({"insert", "update", "replace", "delete"})
SCHEMA_CHANGES: Final = {"drop_collection": "drop", "rename_collection": "rename"}
"""The feed's operation name for each collection-level change. Other changes to collections are not reported."""
DEFINITION_CHANGES: Final = ("create_collection", "set_collection", "create_index", "drop_index")
"""The operations that a feed `with_definitions` reports too."""


class FeedScopeParameters(NamedTuple):
    """The parameters of a feed, as plain values that can be sent to the node that has the data."""

    collection: str | None = None
    """The collection to follow, or None for all collections of the database."""
    filter: JsonValue = None
    """The filter as the client sent it, or None to match every document."""
    with_old: bool = False
    """Whether events include the old document, if the change log has it."""
    shard_count: int = 0
    """The database's number of shards, or 0 if it is not sharded. If nonzero, the feed also reports the internal
    `align` and `follow` records, which are needed to merge the shards' feeds in the right order.
    """
    until: tuple[tuple[GroupId, Index], ...] = ()
    """The index in each group at which the feed ends, taken from an earlier response. Empty
    if the feed does not end.
    """
    is_put_off: bool = False
    """True if this group's initial snapshot is deferred until other groups have finished theirs."""
    marks: RangeWatermarks = ()
    """What the snapshot had reported before the last split."""
    with_schema: bool = False
    """Whether the feed reports every change of a collection or an index, from each group, under its name in the log."""
    with_definitions: bool = False
    """Whether the feed also reports DEFINITION_CHANGES, with the new options or the index as the document."""
    required: RequiredKeys = ()
    """Lets the feed omit a write unless, at each of these paths, the old or the new document has one of the keys.

    Unlike `filter`, this renames no operation. It is for a reader that filters the events itself.
    """
    is_held: bool = False
    """Whether the feed reports only the changes of migrations, which the log retains for `migrate --undo`."""


class FeedScope:
    """Which changes a feed reports. `name` is the same for feeds with the same scope."""

    __slots__ = (
        "_for_shards",
        "_key_choices",
        "collection",
        "filter",
        "name",
        "needs_old",
        "parses_documents",
        "subject",
    )

    def __init__(self, subject: FeedScopeParameters) -> None:
        """Parse the parameters of a feed.

        Raises:
            InvalidQuery: the filter is not valid, or needs more than one document to be evaluated.
        """
        self.subject = subject
        self.collection = subject.collection
        self.filter: Filter | None = None
        if subject.filter is not None:
            parsed_filter = parse_filter(subject.filter, "/filter", limits=SHORT_QUERY_LIMITS).validate_for_request()
            if not is_portable(parsed_filter.root):
                detail = "the filter of a feed compares values: it has no $regex, $expr or $jsonSchema"
                raise InvalidQuery(detail, pointer="/filter", mongo_code=BAD_VALUE)
            self.filter = None if parsed_filter.is_match_all else parsed_filter
        self.needs_old = subject.with_old or self.filter is not None
        """Whether the change log has to store the old versions of documents."""
        self.parses_documents = self.filter is not None or bool(subject.required)
        text = encode_json([subject.collection, subject.filter if self.filter else None, *[True] * subject.with_old])
        if subject.shard_count:
            text += b"%d" % subject.shard_count
        if subject.with_schema:
            text += b"schema"
        if subject.with_definitions:
            text += b"definitions"
        if subject.is_held:
            text += b"held"
        if subject.required:
            text += repr(subject.required).encode()
        self.name = hashlib.sha256(text).digest()[:SCOPE_HASH_BYTES]
        self._key_choices: list[FieldKeys] | None = None
        self._for_shards: FeedScope | None = None

    def for_shards(self, shard_count: int, marks: RangeWatermarks) -> FeedScope:
        """Return the scope of this feed in the groups of a sharded database. It is cached for the next batch."""
        known = self._for_shards
        if known is None or (known.subject.shard_count, known.subject.marks) != (shard_count, marks):
            known = self._for_shards = FeedScope(self.subject._replace(shard_count=shard_count, marks=marks))
        return known

    @property
    def key_choices(self) -> list[FieldKeys]:
        """The ways to index the filter. A matching document has at least one key of every choice."""
        if self._key_choices is None:
            self._key_choices = [] if self.filter is None else _find_key_choices(self.filter.root)
            self._key_choices += [frozenset([(path, key) for key in keys]) for path, keys in self.subject.required]
        return self._key_choices

    def find_sole_shard(self, shard_key: str, shard_count: int) -> int | None:
        """Return the only shard that can have the feed's documents, if they are placed by this field. Or else None."""
        for choice in self.key_choices:
            if {path for path, _ in choice} == {shard_key}:
                shards = {shard_of_value(key, shard_count) for _, key in choice}
                if len(shards) == 1:
                    return shards.pop()
        return None

    def end_position(self, group: GroupId) -> int | None:
        """Return the position in a group at which the feed ends, or None if it does not end."""
        return next((entry_end_position(index) for its_group, index in self.subject.until if its_group == group), None)

    def covers_collection(self, collection: str) -> bool:
        """Return whether the feed may report changes to a collection. "" stands for all collections of a shard."""
        return self.collection is None or self.collection == collection or not collection

    def covers_change(self, change: LoggedChange) -> bool:
        """Return whether the feed may report a change. A rename is also reported to feeds on the new name."""
        if change.feeds and (change.feeds == FOR_DATABASE_FEEDS) != (self.collection is None):
            return False
        return self.covers_collection(change.collection) or (
            self.collection is not None and change.is_in_collection(self.collection)
        )

    def matches_filter(self, document: bytes, parse: DocumentParser = decode_json) -> bool:
        """Return whether a document matches the feed's filter.

        Raises:
            QueryOverBudget: evaluating the filter exceeds the work limit.
        """
        return self.filter is None or self.filter.match_with_cost(parse(document))[0]

    def operation_of(self, change: LoggedChange, parse: DocumentParser = decode_json) -> str | None:
        """Return the operation name under which the feed reports a change, or None if it does not report it.

        Raises:
            QueryOverBudget: see `matches_filter`.
        """
        operation = change.operation
        if change.feeds and not self.covers_change(change):
            return None
        if self.subject.is_held and not is_held(change.id_key, change.author):
            return None
        if operation not in WRITE_OPERATIONS:
            if operation in ("align", "follow"):
                return operation if self.subject.shard_count else None
            if self.subject.with_definitions and operation in DEFINITION_CHANGES:
                return operation
            return operation if self.subject.with_schema else SCHEMA_CHANGES.get(operation)
        if change.move and not self._reports_move(MoveTag(*change.move)):
            return None
        if self.subject.required and not self._has_required_keys(change, parse):
            return None
        if self.filter is None:
            return operation
        is_meant = change.document is not None and self.matches_filter(change.document, parse)
        if operation == "insert":
            return operation if is_meant else None
        if is_meant:
            return operation if change.old is None or self.matches_filter(change.old, parse) else "enter"
        if change.old is not None and not self.matches_filter(change.old, parse):
            return None
        return operation if operation == "delete" else "leave"

    def _reports_move(self, tag: MoveTag) -> bool:
        """Return whether this shard's feed should report that a document has moved between shards.

        Both the old and the new shard log the move, but only one may report it. Normally that is the new shard. If the
        feed reads only one of the shards, the shard that it reads reports the move.
        """
        if tag.role == MoveRole.REMOVED or not (count := self.subject.shard_count):
            return tag.role != MoveRole.REMOVED
        sole = self.find_sole_shard(tag.shard_key, count)
        return tag.role == MoveRole.ARRIVES if sole is None else sole == shard_of_place(tag.place, count)

    def _has_required_keys(self, change: LoggedChange, parse: DocumentParser) -> bool:
        if change.old is None and change.operation != "insert":
            return True
        documents = [parse(body) for body in (change.document, change.old) if body is not None]
        return all(
            any(not keys_at_path(document, path).isdisjoint(keys) for document in documents)
            for path, keys in self.subject.required
        )


def _find_key_choices(node: FilterNode) -> list[FieldKeys]:
    if isinstance(node, And):
        return [keys for child in node.children for keys in _find_key_choices(child)]
    if isinstance(node, Or):
        branches = [_find_key_choices(child) for child in node.children]
        return [frozenset().union(*[choices[0] for choices in branches])] if all(branches) else []
    return [
        frozenset([(".".join(condition.path), interval.low.key) for interval in condition.intervals])
        for condition in conjunction_of(node).conditions
        if condition.implies_presence
        and len(condition.intervals) <= LISTED_KEYS_MAX
        and are_points(condition.intervals)
    ]
