"""The table of replicated operations. Each op is declared once here, and all op sets derive from it.

A row holds the op's number, its field names in encoding order, and its traits. The op's encoder documents the fields. A
released number never changes its meaning. Numbers 64-95, 119 and 123-125 are for the catalog, and the others
up to 127 are for database groups. Only 1-31 write documents.

With an expected revision of 0, the document must not exist. With NEVER, the condition always fails. Inside a
transaction, a collection is given by its position in the list.
"""

from __future__ import annotations

from collections import namedtuple
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Flag, IntEnum, auto
from types import MappingProxyType
from typing import Any, Final, Protocol, TypeAlias

import msgpack

from raftdoc.limits import REPLICAS

OP_OFFSET: Final = 1
LEVEL_OFFSET: Final = 2
"""The offsets of the op and the cluster version in an encoded command. The array header and each of the two numbers
take one byte, so they can be read without decoding."""
UNCONDITIONAL: Final = object()
"""The `condition` of a DROP_INDEX that omits the field. None cannot be the default, because
nil is a valid condition.
"""
DocumentRefs: TypeAlias = Sequence[tuple[str, bytes]]
"""The collection and the id key of each document."""


class Command(Protocol):
    """A decoded command: a named tuple of these three fields, followed by the `fields` in the row of its op."""

    op: int
    level: int
    request: Any
    """None, or the idempotency key, the fingerprint and the retention: see `outcome.Idempotency`."""

    def __getattr__(self, field: str) -> Any: ...


class OpTrait(Flag):
    """Properties of an op that code outside its handler depends on."""

    NONE = 0
    WRITES = auto()
    """The op writes documents on behalf of a user. Row filters and `$out` leases apply to it."""
    OVERWRITES = auto()
    """The op can change or delete a stored document, so it waits while the leader holds that document for another
    writer.
    """
    ONE_DOCUMENT = auto()
    """The op has the fields `collection` and `id_key`."""
    BULK = auto()
    """The op writes many documents in one collection, and `bulk_size` can count them."""
    TRANSACTION = auto()
    """The op's fields start with the fields of TRANSACTION."""
    ENDS_TRANSACTION = auto()
    """The op ends a two-phase commit. It bypasses holds and fences, because a prepared transaction must have the same
    result in all groups.
    """
    DEFINES = auto()
    """The op creates, changes or drops its `collection` or one of its indexes. In a sharded database only the primary
    shard accepts it, and ALIGN propagates the change to the other shards.
    """
    WAITS_FOR_LOCKS = auto()
    """The op has no effect while a prepared transaction has locked any of the `documents` or `collections` that its row
    declares.
    """
    OWN_ENTRY = auto()
    """The op may be slow to apply, so it normally gets its own log entry (`command_costs.estimate_weight`)."""
    CLAIMS = auto()
    """The op changes claims, tickets or bindings, but no documents. It bypasses holds, because a prepared transaction
    may be waiting for it.
    """
    CATALOG = auto()
    """The op is applied by the catalog, not by a database group."""


@dataclass(frozen=True, slots=True)
class OpSpec:
    """The declaration of one op."""

    number: int
    fields: str
    """The names of the fields after op, level and request, separated by spaces."""
    traits: OpTrait = OpTrait.NONE
    documents: Callable[[Command], DocumentRefs] | None = None
    """Returns the documents that a command may write. A shard rejects the command if it does not serve them."""
    collections: Callable[[Command], Sequence[str]] | None = None
    """Returns the collections that a command may change or drop. Used for the lock check of WAITS_FOR_LOCKS."""
    secret: str | None = None
    """The name of a field that tools must not display."""
    defaults: tuple[Any, ...] = ()
    """Default values for trailing fields that a command omits."""


def _single_document(command: Command) -> DocumentRefs:
    return ((command.collection, command.id_key),)


def _documents_in_items(command: Command) -> DocumentRefs:
    return [(command.collection, id_key) for id_key in command.items[::2]]


def _document_in_step(command: Command) -> DocumentRefs:
    return ((command.collection, command.step[1]),)


def _documents_in_steps(command: Command) -> DocumentRefs:
    return [(command.collection, step[1]) for step in command.steps]


def _documents_in_writes(command: Command) -> DocumentRefs:
    return [(command.collections[position], step[1]) for position, step in command.writes]


def _single_collection(command: Command) -> Sequence[str]:
    return (command.collection,)


def _old_and_new_name(command: Command) -> Sequence[str]:
    return command.collection, command.new_name


def _aligned_collections(command: Command) -> Sequence[str]:
    return [name for name, _ in command.collections]


_TRANSACTION_FIELDS: Final = "collections checks changes writes bytes_max answer skips_missing session"
_INSERT_TRAITS: Final = OpTrait.WRITES | OpTrait.WAITS_FOR_LOCKS
_WRITE_TRAITS: Final = _INSERT_TRAITS | OpTrait.OVERWRITES
_SCHEMA_CHANGE_TRAITS: Final = OpTrait.DEFINES | OpTrait.WAITS_FOR_LOCKS
_TRANSACTION_TRAITS: Final = OpTrait.WRITES | OpTrait.OVERWRITES | OpTrait.TRANSACTION | OpTrait.OWN_ENTRY


class Op(IntEnum):
    """A replicated operation. The enum value is the op's number."""

    row: OpSpec
    fields: tuple[str, ...]
    """The names of all fields of a command, including op, level and request."""
    number: int
    """The value as a plain int. It is cached, because the encoders read it for every command."""

    def __new__(cls, row: OpSpec) -> Op:
        op = int.__new__(cls, row.number)
        op._value_ = row.number
        op.row, op.number = row, row.number
        op.fields = ("op", "level", "request", *row.fields.split())
        return op

    PUT = OpSpec(1, "collection id_key document", _WRITE_TRAITS | OpTrait.ONE_DOCUMENT, documents=_single_document)
    PUT_IF = OpSpec(
        2,
        "collection id_key document expected_revision",
        _WRITE_TRAITS | OpTrait.ONE_DOCUMENT,
        documents=_single_document,
    )
    CREATE = OpSpec(
        3,
        "collection id_key document generated_id",
        _INSERT_TRAITS | OpTrait.ONE_DOCUMENT,
        documents=_single_document,
        defaults=(None,),
    )
    """`generated_id` is set if a retry may choose a different id. The outcome then reports the id that was used."""
    CREATE_MANY = OpSpec(4, "collection items is_atomic", _INSERT_TRAITS | OpTrait.BULK, documents=_documents_in_items)
    """`items` is [id key, document, id key, document, ...]."""
    DELETE = OpSpec(
        5, "collection id_key expected_revision", _WRITE_TRAITS | OpTrait.ONE_DOCUMENT, documents=_single_document
    )
    """`expected_revision` is nil if the delete is unconditional."""
    MODIFY = OpSpec(
        6,
        "collection changes step answer bytes_max aim search",
        _WRITE_TRAITS,
        documents=_document_in_step,
        defaults=(None,),
    )
    """`bytes_max` limits the new size of the document, and `search` is a `documents.searches.SearchCheck`. See
    `documents.update_steps` for the other fields.
    """
    WRITE_MANY = OpSpec(
        7,
        "collection changes steps mode resume bytes_max search",
        _WRITE_TRAITS | OpTrait.BULK | OpTrait.OWN_ENTRY,
        documents=_documents_in_steps,
        defaults=(None,),
    )
    TRANSACTION = OpSpec(
        8, _TRANSACTION_FIELDS, _TRANSACTION_TRAITS | OpTrait.WAITS_FOR_LOCKS, documents=_documents_in_writes
    )
    """`writes` is [[position in `collections`, step]]. The record of the idempotency key stores `answer` on success."""
    GUARDED = OpSpec(9, "guards inner", OpTrait.WRITES | OpTrait.OWN_ENTRY)
    """`guards` is [[collection, row filter (JSON)]], and `inner` is the array of a write: see `documents.guards`."""
    PREPARE = OpSpec(
        10, f"{_TRANSACTION_FIELDS} transaction numbers", _TRANSACTION_TRAITS, documents=_documents_in_writes
    )
    """`numbers` is [[position of each check], [position of each write]] in the whole request. If several transactions
    are committed as a group, a third list says to which of them each write belongs.

    A PREPARE that has an `answer` is a further step of a move: it locks the documents that arrive from other shards.
    """
    DECIDE = OpSpec(
        11,
        f"{_TRANSACTION_FIELDS} transaction numbers groups results refusal",
        _TRANSACTION_TRAITS | OpTrait.ENDS_TRANSACTION,
        documents=_documents_in_writes,
    )
    """`results` has the result of each write of the request, or nil for a write of the primary shard.

    If all shards have voted to commit, there is no error to put in `refusal`. That field is then nil, or with history
    it holds the log time of the latest vote. The time has no field of its own, because one more element would lengthen
    the msgpack array header, and so shift the fields that are read at fixed offsets.
    """
    DECIDE_GROUP = OpSpec(
        24,
        f"{_TRANSACTION_FIELDS} transaction numbers groups results members",
        _TRANSACTION_TRAITS | OpTrait.ENDS_TRANSACTION,
        documents=_documents_in_writes,
    )
    """A DECIDE for several concatenated transactions. Only release 0.5.0 proposes it (`transactions.group_commits`)."""
    PUT_MANY = OpSpec(12, "collection puts", OpTrait.WRITES | OpTrait.OVERWRITES)
    """`puts` is [[idempotency key, fingerprint, id key, document]]. Each put goes through the PUT handler, which checks
    locks and shard ownership.
    """
    PERMITTED = OpSpec(18, "permits inner", OpTrait.WRITES)
    """`permits` is [ticket, granted keys, taken keys, time or 0], and `inner` is an encoded command: see `claims`."""
    ROUTED = OpSpec(25, "routes inner", OpTrait.WRITES)
    """`routes` is [`bindings.Route`], and `inner` is an encoded command: see `shards.bindings`."""
    MOVE = OpSpec(26, "transaction inner", OpTrait.WRITES)
    """`inner` is an encoded command. If it moves a document to another shard, it runs as a two-phase commit."""
    AUTHORED = OpSpec(27, "author inner", OpTrait.WRITES)
    """`author` is an `authors.Author`, and `inner` is an encoded command. No other op wraps this one."""
    FOLLOWING = OpSpec(23, "previous_key previous_count mode inner", OpTrait.WRITES)
    """`inner` is an encoded chunk of a bulk: see `documents.chained_chunks`."""

    CREATE_COLLECTION = OpSpec(32, "collection options tables", OpTrait.DEFINES, defaults=(None,))
    """`options` is JSON with sorted keys. It is empty before cluster version 2. `tables` is the version of the
    collation tables for the index of the ids, if the collection has a default collation.
    """
    DROP_COLLECTION = OpSpec(33, "collection", _SCHEMA_CHANGE_TRAITS, collections=_single_collection)
    SWEEP = OpSpec(34, "keys_max erases_failures", defaults=(False,))
    CREATE_INDEX = OpSpec(35, "collection specification", OpTrait.DEFINES)
    DROP_INDEX = OpSpec(36, "collection index_name condition", OpTrait.DEFINES, defaults=(UNCONDITIONAL,))
    """`condition` is the last request or nil (drop only if the build has failed), or [[path, direction]] (drop only if
    the index has these fields)."""
    BUILD_INDEX = OpSpec(
        37, "collection collection_id index_id start stop entries", OpTrait.OWN_ENTRY, defaults=(None,)
    )
    """`entries` has the index entries that the leader has computed for this step, as a `StepEntries`."""
    EXPIRE = OpSpec(38, "collection collection_id index_id documents_max first_entry clock_ms", defaults=(b"", None))
    """`clock_ms` is the leader's wall clock."""
    SET_COLLECTION = OpSpec(39, "collection changes", _SCHEMA_CHANGE_TRAITS, collections=_single_collection)
    """`changes` is JSON with sorted keys."""
    SET_CHANGES = OpSpec(40, "action with_old keep_ms with_history database renamed_ms", defaults=(None, None, 0))
    """A setting that is nil stays unchanged."""
    BEGIN_RESTORE = OpSpec(41, "above")
    SERVE = OpSpec(42, "first_hash last_hash")
    """Both hashes are nil for the primary shard."""
    ALIGN = OpSpec(
        43, "as_of collections epoch", OpTrait.WAITS_FOR_LOCKS, collections=_aligned_collections, defaults=(0,)
    )
    """`as_of` is an index in the primary shard's log, and `collections` is [[name, `CollectionDescription` or nil]]."""
    SETTLE = OpSpec(44, "as_of collections")
    REGISTER_KEY = OpSpec(45, "collection_id is_deletion near", defaults=(False, None))
    """`collection_id` is 0 if the collection does not exist. `near` is its `Distribution.rule`, or empty.

    Only the leader reads `is_deletion`: see `reclaiming`.
    """
    FINISH = OpSpec(46, "transaction verdict", OpTrait.ENDS_TRANSACTION)
    RESOLVE = OpSpec(47, "transaction", OpTrait.ENDS_TRANSACTION)
    CLOSE_DATABASE = OpSpec(48, "database")
    RENAME_COLLECTION = OpSpec(
        49, "collection new_name drops_target", _SCHEMA_CHANGE_TRAITS, collections=_old_and_new_name
    )
    BEGIN_EPOCH = OpSpec(50, "lost_max")
    """`lost_max` is the number of entries that may have been lost."""
    SET_FENCE = OpSpec(51, "attempt time_ms position")
    """`time_ms` and `position` identify the attempt's NOTE_RESTORE in the catalog's log."""
    FENCED = OpSpec(52, "token inner")
    """`token` is a restore attempt, [collection, lease epoch], true (only if unsharded), or in bytes the name of a
    collection that must exist. `inner` is an encoded command. See `fencing`.
    """
    TAKE_LEASE = OpSpec(53, "collection owner attempt lease_ms stale_version")
    RENEW_LEASE = OpSpec(54, "collection owner attempt lease_ms epoch")
    RAISE_EPOCH = OpSpec(55, "collection epoch")
    WATCH_COLLECTION = OpSpec(116, "collection")
    CREATE_STAGING = OpSpec(117, "collection model", OpTrait.DEFINES)
    SWITCH_COLLECTION = OpSpec(118, "collection new_name collection_id epoch watch answer", OpTrait.DEFINES)
    REMEMBER = OpSpec(56, "value")
    """Changes no data. Every retry gets the first attempt's value from the idempotency record."""
    REBUILD_INDEX = OpSpec(57, "collection index_name tables", OpTrait.DEFINES)
    """`tables` is the version of the collation tables, or nil to suspend the index."""
    SET_ORDER = OpSpec(58, "collection numbers", OpTrait.OWN_ENTRY)
    """`numbers` is [[id key, insertion sequence number]]."""
    COPY_CAPPED = OpSpec(59, "collection new_name bytes_max", OpTrait.DEFINES | OpTrait.OWN_ENTRY)
    """If `new_name` equals `collection`, the capped copy replaces the collection."""
    CREATE_INDEXES = OpSpec(60, "collection specifications failed", OpTrait.DEFINES)
    """`failed` is [[name, created ms]] of the indexes whose builds the proposer has seen fail."""
    SET_INDEX = OpSpec(61, "collection index_name changes", OpTrait.DEFINES)

    FILL = OpSpec(96, "first_hash last_hash positions")
    """`positions` has a position in the change log of each old group."""
    SHAPE = OpSpec(97, "ticket as_of next_collection_id collections failures", OpTrait.OWN_ENTRY)
    """`as_of` and `collections` are as in ALIGN, and `failures` is [[collection id, index name, reason]]."""
    RESHAPE = OpSpec(104, "ticket as_of previous next_collection_id bounds collections failures", OpTrait.OWN_ENTRY)
    """A SHAPE for the collection ids in the ranges `bounds`: [start, stop, start, ...], where the last stop may be
    missing. `previous` is the log index of the RESHAPE that it must directly follow, or nil."""
    OPEN_SHARD = OpSpec(98, "retirements epoch leases")
    """`epoch` is the primary shard's epoch, and `leases` is [[name, epoch]]."""
    PLACE_KEYS = OpSpec(110, "split is_late")
    """`split` is the first of the split's new groups, which is higher for each later split."""
    FREEZE = OpSpec(99, "ticket")
    THAW = OpSpec(100, "ticket is_cancelled")
    RETIRE = OpSpec(101, "ticket layout", OpTrait.OWN_ENTRY)
    """`layout` is the number of the next layout."""
    RECALL = OpSpec(102, "unused")
    """Changes nothing and is not recorded. It only returns the existing record of its idempotency key."""
    COPY_IN = OpSpec(103, "source since until share", OpTrait.OWN_ENTRY)
    """`share` has the documents of old group number `source` between the cursors `since` and `until`."""
    ARCHIVE_RECORDS = OpSpec(120, "layout shard cursor pairs next_cursor expires_ms source", OpTrait.OWN_ENTRY)
    """The last four fields are the `idempotency.archive.ArchivePage` that starts at `cursor`."""
    RECALL_ARCHIVED = OpSpec(121, "layout shard key fingerprint")
    """Changes nothing. Returns the response that a retired shard would give to a command with this idempotency key."""
    DROP_ARCHIVE = OpSpec(122, "layout")
    SET_SIZE_LIMIT = OpSpec(126, "quota_bytes other_bytes as_of_ms")
    """The fields are a `size_limit.SizeLimit`."""
    TAKE_CLAIMS = OpSpec(106, "collection collection_id table_id ticket takes is_shared", OpTrait.CLAIMS)
    """Each element of `takes` is a `claims.ClaimUpdate`."""
    REVOKE = OpSpec(107, "collection collection_id table_id entries", OpTrait.CLAIMS)
    """`entries` is [[claim key, id key, ticket]]."""
    BIND = OpSpec(109, "collection shard_key places", OpTrait.CLAIMS)
    """`places` is {id key: place or nil}."""
    REVOKE_IDS = OpSpec(111, "route floors id_keys follows", OpTrait.CLAIMS)
    """`floors` is [[shard that issues bindings, lowest valid binding version]]. `follows` lists the log positions of
    other shards after which this shard's later writes are ordered.
    """
    REBIND = OpSpec(114, "route changes horizon_ms", OpTrait.CLAIMS)
    """`changes` is [[id key, expected version of the binding, new `Binding` or nil to remove it]]."""
    FAIL_INDEX = OpSpec(108, "collection collection_id table_id failure", OpTrait.DEFINES)

    INITIALISE = OpSpec(64, "cluster_id cursor_key", OpTrait.CATALOG, secret="cursor_key")
    REGISTER_NODE = OpSpec(65, "node store_id http peer host labels mongo", OpTrait.CATALOG, defaults=(None, None))
    """`labels` is [region, zone], and `mongo` is the address for drivers. A nil field stays unchanged."""
    CREATE_DATABASE = OpSpec(
        66,
        "database options replicas preferred_leader replica_count shards node_groups_max policy inherits_quota",
        OpTrait.CATALOG,
        defaults=(REPLICAS, (), None, (), False),
    )
    """`options` is JSON with sorted keys, `shards` is [[replicas, preferred leader]], and `policy` is a
    `PlacementPolicy`.
    """
    DROP_DATABASE = OpSpec(67, "database attempt", OpTrait.CATALOG, defaults=(None,))
    """`attempt`, if given, is the restore attempt that must own the database. See `fencing`."""
    FORGET_DATABASE = OpSpec(68, "database group", OpTrait.CATALOG)
    ADD_NODE = OpSpec(69, "cluster_id node store_id http peer host labels", OpTrait.CATALOG, defaults=(None,))
    SET_NODE_STATE = OpSpec(70, "node state", OpTrait.CATALOG)
    PLACE_GROUP = OpSpec(
        71, "group generation replicas note read_replicas policy", OpTrait.CATALOG, defaults=(None, None)
    )
    """If `read_replicas` is nil, they stay unchanged. `policy` is a `PlacementPolicy`."""
    SETTLE_GROUP = OpSpec(72, "group generation", OpTrait.CATALOG)
    BEGIN_REBALANCING = OpSpec(73, "total", OpTrait.CATALOG)
    END_REBALANCING = OpSpec(74, "number note", OpTrait.CATALOG)
    RAISE_LEVEL = OpSpec(75, "new_level", OpTrait.CATALOG)
    SET_USER = OpSpec(
        76,
        "name keys roles grants must_exist must_be_new epoch quota database",
        OpTrait.CATALOG,
        secret="keys",
        defaults=(None, (), ""),
    )
    """A nil field stays unchanged. When users change their own password, `epoch` is the epoch
    of the current password. `quota` is [[limit, value]], as in CHANGE_QUOTA.
    """
    SET_ROLE = OpSpec(
        77, "name grants must_be_new expected roles expected_roles", OpTrait.CATALOG, defaults=(None, None, None)
    )
    """`roles` are the inherited roles. If it is nil, they stay unchanged."""
    ADD_TOKEN = OpSpec(78, "name user token_hash roles expires_ms", OpTrait.CATALOG, secret="token_hash")
    DROP_ACCESS = OpSpec(79, "kind name token_hash", OpTrait.CATALOG, defaults=(None,))
    SET_ISSUER = OpSpec(123, "name settings must_be_new", OpTrait.CATALOG)
    """`settings` is an `access.issuers.Issuer`."""
    SET_ISSUER_KEYS = OpSpec(124, "name keys expected", OpTrait.CATALOG)
    SET_BAN = OpSpec(119, "name subject is_banned", OpTrait.CATALOG)
    RENAME_DATABASE = OpSpec(80, "database new_name attempt", OpTrait.CATALOG, defaults=(None,))
    OPEN_DATABASE = OpSpec(81, "database group", OpTrait.CATALOG)
    SET_BACKUP = OpSpec(82, "database destination settings", OpTrait.CATALOG)
    """`settings` is JSON with sorted keys. A nil `destination` deletes the schedule."""
    NOTE_BACKUP = OpSpec(83, "database since_ms status", OpTrait.CATALOG)
    NOTE_RESTORE = OpSpec(84, "database note attempt", OpTrait.CATALOG, defaults=(None,))
    """`note` is JSON with sorted keys."""
    KEEP_LEADER = OpSpec(85, "group node", OpTrait.CATALOG)
    CHANGE_ROLES = OpSpec(86, "name granted revoked", OpTrait.CATALOG)
    CHANGE_QUOTA = OpSpec(93, "database change subject may_raise", OpTrait.CATALOG)
    """`change` is [[limit, value]], and `subject` is a `QuotaSubject`."""
    BEGIN_SPLIT = OpSpec(87, "group layout placements node_groups_max reason policy", OpTrait.CATALOG, defaults=(None,))
    """`group` is the primary shard, here and in the next five ops. `placements` is [[replicas, preferred leader]]."""
    STEP_SPLIT = OpSpec(88, "group ticket state note", OpTrait.CATALOG)
    END_SPLIT = OpSpec(89, "group ticket ends starts retired_ms keep_ms", OpTrait.CATALOG)
    """`ends` has the last log index of each old group, and `starts` has the first log index of each new group."""
    SET_AUTO_SPLIT = OpSpec(90, "group is_auto", OpTrait.CATALOG)
    QUEUE_SPLIT = OpSpec(125, "group ticket shard_count", OpTrait.CATALOG)
    FORGET_LAYOUT = OpSpec(91, "group layout", OpTrait.CATALOG)
    ARCHIVE_LAYOUT = OpSpec(95, "group layout expires_ms", OpTrait.CATALOG)
    CHANGE_POLICY = OpSpec(92, "group change", OpTrait.CATALOG)
    """`change` is [[field of `PlacementPolicy`, value]]. Group 0 stands for the cluster's default."""
    FOLLOW_CLUSTER = OpSpec(94, "duration_ms", OpTrait.CATALOG)

    PIECE = OpSpec(112, "number content command_bytes")
    """`content` is a part of a large command whose size is `command_bytes`: see `statemachine.pieces`."""
    ASSEMBLE = OpSpec(113, "command_bytes")


def _ops_with(trait: OpTrait) -> frozenset[int]:
    return frozenset([op.number for op in Op if trait in op.row.traits])


OPS: Final[Mapping[int, Op]] = MappingProxyType({op.number: op for op in Op})
WRITING_OPS: Final = _ops_with(OpTrait.WRITES)
OVERWRITING_OPS: Final = _ops_with(OpTrait.OVERWRITES)
ONE_DOCUMENT_OPS: Final = _ops_with(OpTrait.ONE_DOCUMENT)
BULK_OPS: Final = _ops_with(OpTrait.BULK)
TRANSACTION_OPS: Final = _ops_with(OpTrait.TRANSACTION)
TRANSACTION_ENDING_OPS: Final = _ops_with(OpTrait.ENDS_TRANSACTION)
SCHEMA_CHANGE_OPS: Final = _ops_with(OpTrait.DEFINES)
CLAIMING_OPS: Final = _ops_with(OpTrait.CLAIMS)
WRAPPING_OPS: Final = frozenset(
    [Op.AUTHORED.number, Op.FENCED.number, Op.PERMITTED.number, Op.FOLLOWING.number, Op.ROUTED.number, Op.MOVE.number]
)
"""Ops that wrap an encoded command in their `inner` field, and repeat that command's `request` field."""
ATTRIBUTED_OPS: Final = WRITING_OPS | SCHEMA_CHANGE_OPS | {Op.FENCED.number}
"""The ops that must be wrapped in AUTHORED, which names their author, in a group that records authors.

A group records authors if it keeps history, or retains the changes of migrations (`Hold`).
"""
OWN_ENTRY_OPS: Final = _ops_with(OpTrait.OWN_ENTRY)

_COMMAND_CLASSES: Final[Mapping[int, Any]] = {
    op.number: namedtuple(op.name, op.fields, defaults=op.row.defaults) for op in Op
}
_FIELD_COUNTS: Final = {op.number: len(op.fields) for op in Op}
_new_tuple: Final[Callable[[Any, Sequence[Any]], Command]] = tuple.__new__
_SKIPS_MISSING_POSITION: Final = Op.TRANSACTION.fields.index("skips_missing")


def command_from_array(array: Sequence[Any]) -> Command:
    """Return the command in a decoded msgpack array.

    Raises:
        KeyError: the op is unknown.
        TypeError: the array has too many or too few fields for its op.
    """
    op = array[0]
    if len(array) == _FIELD_COUNTS[op]:
        # Fast path: every replica runs this for every command, and the named tuple's constructor takes twice as long.
        return _new_tuple(_COMMAND_CLASSES[op], array)
    if op in TRANSACTION_OPS:
        # `skips_missing` and `session` share one optional element, because a DECIDE of 16 elements would have a longer
        # array header, and the op and level are read at fixed offsets.
        stop = _SKIPS_MISSING_POSITION + (len(array) == _FIELD_COUNTS[op] - 1)
        (option,) = array[_SKIPS_MISSING_POSITION:stop] or (False,)
        options = (False, option) if type(option) is bytes else (option, b"")
        array = (*array[:_SKIPS_MISSING_POSITION], *options, *array[stop:])
    command: Command = _COMMAND_CLASSES[op](*array)
    return command


def decode(command: bytes) -> Command:
    """Decode a whole command, including its documents. `inspection` reads single fields more cheaply."""
    return command_from_array(msgpack.unpackb(command, use_list=False, strict_map_key=False))


def reencode_transaction(command: Command) -> bytes:
    """Encode a decoded TRANSACTION again, without the defaults that decoding adds and that older releases reject."""
    option = command.session or command.skips_missing
    required = [getattr(command, name) for name in Op.TRANSACTION.fields[:_SKIPS_MISSING_POSITION]]
    encoded: bytes = msgpack.packb([*required, option] if option else required)
    return encoded
