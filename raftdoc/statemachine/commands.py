"""The replicated commands: one table, with the encoding of each.

A command is a msgpack array, encoded once at the edge; the same bytes go to the log, to the peers and to apply:

    [op, level, request, fields of the op ...]

    op       the operation. The meaning of a number in the table never changes
    level    the level of the cluster at which it is done (`raftdoc.levels`). The *effect* of an op changes only with a
             new level. Its *fields* change only with a new op, or if their number or type shows the difference. A
             command is encoded with the lowest level that it needs. `batch` raises it to that of the cluster
    request  nil, or [idempotency key, fingerprint, retention in ms]. From level 2 on, the first command of several
             may add [commands, documents, is ordered, goes past missing] about the whole request

    op                    level  fields
     1  PUT                 1    collection, id key, document
     2  PUT_IF              1    collection, id key, document, expected revision
     3  CREATE              1    collection, id key, document
     4  CREATE_MANY         1    collection, [id key, document, id key, document, ...], atomic
     5  DELETE              1    collection, id key, expected revision or nil
     6  MODIFY              1    collection, [changes], step, answer, document bytes max, aim
     7  WRITE_MANY          1    collection, [changes], [steps], mode, resume or nil, document bytes max
     8  TRANSACTION         2    [collections], [checks], [changes], [[collection, step]], document bytes max,
                                 answer or nil, and true if missing documents are skipped
     9  GUARDED             2    [[collection, filter (JSON)]], a command of 1-8 or 10-12: see `guards`
    10  PREPARE             2    those of TRANSACTION, transaction, [[position of each check], [position of each write]]
    11  DECIDE              2    those of PREPARE, [group], [result of each write or nil], refusal or nil
    12  PUT_MANY            3    collection, [[idempotency key, fingerprint, id key, document]]: see `shared_puts`
    32  CREATE_COLLECTION   1    name, options (JSON, sorted names); from level 2 on there are some
    33  DROP_COLLECTION     1    name
    34  SWEEP               1    keys_max
    35  CREATE_INDEX        1    collection, specification (JSON)
    36  DROP_INDEX          1    collection, name; from level 2 on, only if it has failed: its last request or nil;
                                 or only if it has these fields: [[path, direction]]
    37  BUILD_INDEX         1    collection, its id, index id, start, stop or nil
    38  EXPIRE              1    collection, its id, index id, documents_max; from level 2 on the entry to begin at
    39  SET_COLLECTION      2    name, changes of its options (JSON, sorted names)
    40  SET_CHANGES         2    action, with old documents or nil, time to keep in ms or nil
    41  BEGIN_RESTORE       2    index
    42  SERVE               2    first and last place, or nil and nil: see `service`
    43  ALIGN               2    index of home, [[name, nil or [id, created ms, options, [specifications], is
                                 closed, requested indexes...]]]; in a later life of home also its number
    44  SETTLE              2    index, [names]
    45  CLAIM               2    id of the collection, or 0
    46  FINISH              2    transaction, is committed
    47  RESOLVE             2    transaction
    48  CLOSE_DATABASE      1    name
    49  RENAME_COLLECTION   2    name, new name, drops a collection that has it
    50  BEGIN_EPOCH          2    how many entries may have been lost
    51  SET_FENCE           2    attempt, log time in ms and position of its note in the catalog
    52  FENCED              2    attempt or [collection, epoch], an encoded command of 1-63: see `fences`
    53  TAKE_LEASE          2    collection, owner, attempt, time in ms, stale version or nil: see `output_leases`
    54  RENEW_LEASE         2    collection, owner, attempt or nil, time in ms, epoch
    55  RAISE_EPOCH         2    collection, epoch
    64  INITIALISE          1    cluster id, cursor key
    65  REGISTER_NODE       1    id, store id, http, peer, host
    66  CREATE_DATABASE     1    name, options (JSON, sorted names), replicas, preferred leader, replica count. From
                                 level 2 on, one with parts adds [[replicas, preferred leader] of each part]
    67  DROP_DATABASE       1    name; from level 2 on, an attempt may follow: see `fences`
    68  FORGET_DATABASE     1    name, group
    69  ADD_NODE            1    cluster id, id, store id, http, peer, host
    70  SET_NODE_STATE      1    id, state
    71  PLACE_GROUP         1    group, generation, replicas, note
    72  SETTLE_GROUP        1    group, generation
    73  BEGIN_REBALANCING   1    total
    74  END_REBALANCING     1    number, note
    75  RAISE_LEVEL         2    level
    76  SET_USER            2    name, password keys or nil, roles or nil, grants (JSON) or nil, must exist, must be new
                                 and, if he changes himself, the life that his password must have
    77  SET_ROLE            2    name, grants (JSON), must be new
    78  ADD_TOKEN           2    name, user, hash, roles or nil, time of its end in ms or nil
    79  DROP_ACCESS         2    kind, name; the hash that a token must have may follow
    80  RENAME_DATABASE     2    name, new name; an attempt may follow
    81  OPEN_DATABASE       2    name, group
    82  SET_BACKUP          2    database, place or nil, other settings (JSON, sorted names)
    83  NOTE_BACKUP         2    database, time of its schedule in ms, status (JSON)
    84  NOTE_RESTORE        2    database, note (JSON, sorted names); an attempt may follow
    85  KEEP_LEADER         2    group, node or nil

Ops 1-31 write documents. 32-63 change the parts of a database, and its life. 64-95 belong to the catalog. With an
expected revision of 0, the document must not exist; with NEVER, the condition always fails. Inside TRANSACTION, a
collection is given by its position in the list.

The payload of an entry is an array of commands; `batch` only looks at their first three bytes. Every node has to know
an op before any node proposes it, because apply stops at an unknown one. So a node proposes nothing that needs a higher
level than that of its cluster (`refuse_early`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from raftdoc.access.passwords import PasswordKeys
from raftdoc.document import DocumentId, id_key
from raftdoc.document.json_writer import encode_json
from raftdoc.document.shard_hash import HashRange
from raftdoc.document.types import KEY_OBJECT
from raftdoc.errors import TooLarge, UpgradeUnfinished
from raftdoc.ids import ClusterId, GroupId, Index, NodeId, StoreId
from raftdoc.levels import LEVEL_MAX, LEVEL_MIN
from raftdoc.limits import COMMAND_BYTES_MAX, DOCUMENT_BYTES_MAX, NODE_GROUPS_MAX, REPLICAS
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.sharding.view import NodeState
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import (
    ATOMIC_STEPS_MAX,
    PREFIX_LEVEL,
    STEPS_MAX,
    UPDATED_LEVEL,
    Aim,
    EncodedChange,
    Mode,
    ReturnDocument,
    Step,
    StepKind,
    creates_document,
)
from raftdoc.statemachine.idempotency.records import PART_MARK
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.transactions.checks import Check
from raftdoc.statemachine.transactions.transaction_limits import LARGE, LARGE_LEVEL, SMALL, limits_at

NEVER: Final = -1
"""An expected revision that no document has: the condition always fails."""

CREATE_MANY_ITEMS_MAX: Final = 16_384
"""The maximal number of items in one command. Its answer has to fit a stored answer, and it is applied in one go."""

ANEW_MAX: Final = 1 << 42
"""The `lost_max` of a group that begins anew: nobody knows how many lives it had. The revisions of others begin by the
time (`DatabaseSlice`), and are above this in 2060."""

CURSOR_KEY_BYTES: Final = 32

Described: TypeAlias = tuple[int, int, bytes, Sequence[bytes], bool, *tuple[str, ...]]
"""A collection as home has it: its id, the time of its creation in ms, its options, the specifications of its indexes,
whether it is closed, and the names of its `requested` indexes: see `service`."""


class Op(IntEnum):
    PUT = 1
    PUT_IF = 2
    CREATE = 3
    CREATE_MANY = 4
    DELETE = 5
    MODIFY = 6
    WRITE_MANY = 7
    TRANSACTION = 8
    GUARDED = 9
    PREPARE = 10
    DECIDE = 11
    PUT_MANY = 12
    CREATE_COLLECTION = 32
    DROP_COLLECTION = 33
    SWEEP = 34
    CREATE_INDEX = 35
    DROP_INDEX = 36
    BUILD_INDEX = 37
    EXPIRE = 38
    SET_COLLECTION = 39
    SET_CHANGES = 40
    BEGIN_RESTORE = 41
    SERVE = 42
    ALIGN = 43
    SETTLE = 44
    CLAIM = 45
    FINISH = 46
    RESOLVE = 47
    CLOSE_DATABASE = 48
    RENAME_COLLECTION = 49
    BEGIN_EPOCH = 50
    SET_FENCE = 51
    FENCED = 52
    TAKE_LEASE = 53
    RENEW_LEASE = 54
    RAISE_EPOCH = 55
    INITIALISE = 64
    REGISTER_NODE = 65
    CREATE_DATABASE = 66
    DROP_DATABASE = 67
    FORGET_DATABASE = 68
    ADD_NODE = 69
    SET_NODE_STATE = 70
    PLACE_GROUP = 71
    SETTLE_GROUP = 72
    BEGIN_REBALANCING = 73
    END_REBALANCING = 74
    RAISE_LEVEL = 75
    SET_USER = 76
    SET_ROLE = 77
    ADD_TOKEN = 78
    DROP_ACCESS = 79
    RENAME_DATABASE = 80
    OPEN_DATABASE = 81
    SET_BACKUP = 82
    NOTE_BACKUP = 83
    NOTE_RESTORE = 84
    KEEP_LEADER = 85


class AccessKind(IntEnum):
    """The kinds of DROP_ACCESS."""

    USER = 0
    ROLE = 1
    TOKEN = 2


class ChangesAction(IntEnum):
    """The actions of SET_CHANGES."""

    FOLLOW = 0
    KEEP = 1
    STOP = 2


class Part(NamedTuple):
    """One group's part of a transaction over several groups: its checks and writes, each with its collection."""

    checks: Sequence[tuple[str, Check]] = ()
    writes: Sequence[tuple[str, Step]] = ()
    changes: Sequence[EncodedChange] = ()
    numbers: tuple[Sequence[int], Sequence[int]] = ((), ())
    """The positions of these checks and writes in the whole request."""
    skips_missing: bool = False
    """Whether a write that finds no document only gets that as its result, and does not refuse the others."""


def _encode(op: Op, idempotency: Idempotency | None, *fields: Any, needs: int = LEVEL_MIN) -> bytes:
    request: tuple[Any, ...] | None = idempotency
    if idempotency is not None:
        if idempotency.whole is None:
            request = idempotency[:3]
        else:
            needs = max(needs, 2)
    encoded: bytes = msgpack.packb((int(op), needs, request, *fields))
    return encoded


def _level_for(key: bytes) -> int:
    """Return the level from which a document with this id key can be created: older nodes have no objects as ids."""
    return 2 if key[0] == KEY_OBJECT else LEVEL_MIN


def _level_of(step: Step) -> int:
    if step[0] == StepKind.UPDATED:
        return UPDATED_LEVEL
    return 2 if step[1][0] == KEY_OBJECT and creates_document(step) else LEVEL_MIN


def at_least(level: int, command: bytes) -> bytes:
    """Return a command that is proposed only if the cluster has this level, because older nodes would do it
    differently.

    Do not use it for a command that could also be done in the old way. Such a command checks its level at apply.
    """
    return command if command[2] >= level else b"%b%c%b" % (command[:2], level, command[3:])


def put(
    collection: str,
    id: DocumentId,
    document: bytes,
    *,
    if_match: int | None = None,
    if_none_match: bool = False,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create or replace a document; `document` is normal JSON with `_id` first.

    Outcome: ok with revision and created; precondition_failed; limit_reached (of collections).
    """
    key = id_key(id)
    needs = _level_for(key)
    if if_match is None and not if_none_match:
        return _encode(Op.PUT, idempotency, collection, key, document, needs=needs)
    expected = 0 if if_match is None else NEVER if if_none_match else expected_revision(if_match)
    return _encode(Op.PUT_IF, idempotency, collection, key, document, expected, needs=needs)


def put_many(collection: str, puts: Sequence[tuple[str, bytes, bytes, bytes]], idempotency: Idempotency) -> bytes:
    """Do independent puts: key, fingerprint, id key and document of each. `idempotency` has their `shared_key`.

    Outcome: ok, data = {ending of the key: (fingerprint, revision, created, broken rule or None)} of those done.
    """
    return _encode(Op.PUT_MANY, idempotency, collection, puts, needs=3)


def expected_revision(if_match: int | None) -> int | None:
    """Return the expected revision for an If-Match. None: no condition. An impossible revision matches nothing."""
    return if_match if if_match is None or 0 < if_match < 1 << 64 else NEVER


def create(
    collection: str,
    id: DocumentId,
    document: bytes,
    *,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create a document. Outcome: ok with revision; duplicate_key; limit_reached."""
    key = id_key(id)
    return _encode(Op.CREATE, idempotency, collection, key, document, needs=_level_for(key))


def create_many(
    collection: str,
    items: Sequence[tuple[DocumentId, bytes]],
    *,
    atomic: bool,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create documents in their order, either one by one, or all or none.

    Outcome: ok, data = ((code, revision), ...) per item, with code ok or duplicate_key; limit_reached. Atomic: ok only
    if all were created; else duplicate_key with data = position of the first that exists, and none was created.

    Raises:
        TooLarge: more than CREATE_MANY_ITEMS_MAX items.
    """
    if len(items) > CREATE_MANY_ITEMS_MAX:
        raise TooLarge("one command", limit=CREATE_MANY_ITEMS_MAX, unit="documents", came=len(items))
    flat = [part for id_, document in items for part in (id_key(id_), document)]
    needs = max(map(_level_for, flat[::2]), default=LEVEL_MIN)
    return _encode(Op.CREATE_MANY, idempotency, collection, flat, atomic, needs=needs)


def delete(
    collection: str,
    id: DocumentId,
    *,
    if_match: int | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Delete a document. Outcome: ok; document_not_found; collection_not_found; precondition_failed."""
    return _encode(Op.DELETE, idempotency, collection, id_key(id), expected_revision(if_match))


def modify(
    collection: str,
    step: Step,
    changes: Sequence[EncodedChange] = (),
    *,
    answer: ReturnDocument = ReturnDocument.NONE,
    bytes_max: int = DOCUMENT_BYTES_MAX,
    aim: Aim = Aim.NAMED,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Change one document in place. `bytes_max` limits its new size. Steps and changes: see `update_steps`.

    With Aim.FOUND, the step expects the revision that was found.

    Outcome: ok with revision and created, data = {"modified", "document": bytes or None, "id": JSON, if created}; with
    Aim.FILTERED, if nothing matched: ok with the data of a WRITE_MANY without steps; collection_not_found;
    document_not_found; precondition_failed; duplicate_key; or the code of another refusal, with its reason.
    """
    fields = collection, tuple(changes), step, int(answer), bytes_max, int(aim)
    return _encode(Op.MODIFY, idempotency, *fields, needs=_level_of(step))


def write_many(
    collection: str,
    steps: Sequence[Step],
    changes: Sequence[EncodedChange] = (),
    *,
    mode: Mode,
    resume: bytes | None = None,
    bytes_max: int = DOCUMENT_BYTES_MAX,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Do several steps. The outcome returns `resume`, so that a retry knows where to continue.

    An atomic command with a resume is about documents that were found by a filter, as in `modify`.

    Outcome: ok, data = {"results": see `decode_results`, "resume"}. An ordered command that stopped has fewer results
    than steps. Atomic: the code of the refused step, with its reason and `position` as data, and nothing was done.

    Raises:
        TooLarge: more steps than one command may have.
    """
    steps_max = ATOMIC_STEPS_MAX if mode == Mode.ATOMIC else STEPS_MAX
    if len(steps) > steps_max:
        raise TooLarge("one command", limit=steps_max, unit="documents", came=len(steps))
    fields = collection, tuple(changes), tuple(steps), int(mode), resume, bytes_max
    needs = 2 if mode == Mode.ORDERED_PAST_MISSING else max(map(_level_of, steps), default=LEVEL_MIN)
    return _encode(Op.WRITE_MANY, idempotency, *fields, needs=PREFIX_LEVEL if mode == Mode.PREFIX else needs)


def transaction(
    checks: Sequence[tuple[str, Check]],
    writes: Sequence[tuple[str, Step]],
    changes: Sequence[EncodedChange] = (),
    *,
    bytes_max: int = DOCUMENT_BYTES_MAX,
    answer: bytes | None = None,
    skips_missing: bool = False,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Do all writes if all checks pass, else nothing. Each write and check has its collection. Checks: see `checks`.

    Outcome: ok, data = {"results"} as in `write_many`, with `answer` as {"answer"}; transaction_conflict, data =
    {"failed": positions of checks}; or the code of a refused write, with its reason and `position`.

    Raises:
        TooLarge: more writes or checks than one command may have.
    """
    fields = _transaction_fields(Part(checks, writes, changes, skips_missing=skips_missing), bytes_max, answer)
    return _encode(Op.TRANSACTION, idempotency, *fields, needs=_level_of_size(len(checks), len(writes)))


def _level_of_size(check_count: int, write_count: int) -> int:
    """Return the level that a transaction of this size needs."""
    return 2 if SMALL.has_room(check_count, write_count) else LARGE_LEVEL


def _transaction_fields(part: Part, bytes_max: int, answer: bytes | None = None) -> tuple[Any, ...]:
    checks, writes = part.checks, part.writes
    LARGE.check_counts(len(checks), len(writes))
    names = dict.fromkeys([name for name, _ in (*checks, *writes)])
    positions = {name: position for position, name in enumerate(names)}
    numbered = [(positions[name], *check) for name, check in checks]
    steps = [(positions[name], step) for name, step in writes]
    fields = tuple(names), numbered, tuple(part.changes), steps, bytes_max, answer
    return (*fields, True) if part.skips_missing else fields


def transaction_id(deadline_ms: int, random: bytes, slow_count: int = 0) -> bytes:
    """Return the id of a transaction over several groups. It can be committed until this log time of its home group.

    `random` has 7 bytes. `slow_count` tells how many earlier attempts at the same request took too long.
    """
    return deadline_ms.to_bytes(8, "big") + random + bytes((slow_count,))


def prepare(
    id: bytes,
    part: Part,
    *,
    bytes_max: int = DOCUMENT_BYTES_MAX,
) -> bytes:
    """Lock one group's part of a transaction, if its checks pass and its writes are possible.

    Outcome: that of `transaction`, with positions of the whole request, and {"collections"}: their ids; locked with
    {"transaction"}: another one has locked a document; aborted: the transaction is over.
    """
    fields = _transaction_fields(part, bytes_max)
    needs = _level_of_size(len(part.checks), len(part.writes))
    return _encode(Op.PREPARE, None, *fields, id, tuple(map(tuple, part.numbers)), needs=needs)


def decide(
    id: bytes,
    part: Part,
    *,
    groups: Sequence[GroupId] = (),
    results: Sequence[Any] = (),
    refusal: tuple[str, Any] | None = None,
    bytes_max: int = DOCUMENT_BYTES_MAX,
    answer: bytes | None = None,
    idempotency: Idempotency,
) -> bytes:
    """Commit a transaction that is prepared in `groups`, if the home group's own part is possible.

    `results` has the results of all writes of the request, encoded, and None for those of the home group. With a
    refusal, its code and data are the outcome, unless the key has another one, or a check or an earlier write of
    `part` fails.

    Outcome: that of `transaction` with all results and {"transaction"}, the id under which it was committed; or locked,
    or aborted, which are not remembered.
    """
    fields = _transaction_fields(part, bytes_max, answer)
    return _encode(
        Op.DECIDE,
        idempotency,
        *fields,
        id,
        tuple(map(tuple, part.numbers)),
        tuple(groups),
        tuple(results),
        refusal,
        needs=_level_of_size(len(part.checks), max(len(part.writes), len(results))),
    )


def refuse(code: str, data: Any = None, *, about: tuple[str, bytes] | None = None, idempotency: Idempotency) -> bytes:
    """Have a key remember a refusal, unless it has an outcome already. This is a DECIDE that ends no transaction.

    `about` is the collection and the id key of a document: a group that does not serve it answers moved.
    """
    writes = [] if about is None else [(about[0], update_steps.delete(about[1]))]
    return decide(bytes(16), Part(writes=writes), refusal=(code, data), idempotency=idempotency)


def finish(id: bytes, *, is_committed: bool) -> bytes:
    """Make the writes of a prepared transaction visible, or forget them. In the home group: all others have done so.

    Outcome: ok, also if it is finished already.
    """
    return _encode(Op.FINISH, None, id, is_committed, needs=2)


def resolve(id: bytes) -> bytes:
    """Ask the home group for its decision. If there is none yet, the transaction is aborted.

    Outcome: ok, data = whether it is committed.
    """
    return _encode(Op.RESOLVE, None, id, needs=2)


def guarded(command: bytes, guard: Callable[[str], bytes | None]) -> bytes:
    """Return a command that writes documents for a user who may not write all of them.

    `guard` returns the filter for the documents of a collection that the user may write, as JSON. None: all of them.
    The outcome is that of the command, or access_denied.
    """
    op, level, request, named, *fields = msgpack.unpackb(command, use_list=False)
    names = [named]
    if op in (Op.TRANSACTION, Op.PREPARE, Op.DECIDE):
        # The user need not be allowed to write in a collection that is only checked.
        _, _, steps, *_ = fields
        names = [named[position] for position in sorted({position for position, _ in steps})]
    guards = tuple([(name, filter) for name in names if (filter := guard(name)) is not None])
    if not guards:
        return command
    encoded: bytes = msgpack.packb((int(Op.GUARDED), max(level, 2), request, guards, (op, level, None, named, *fields)))
    return encoded


def unguarded(command: bytes) -> bytes:
    """Return the command inside a guarded one, without its idempotency key."""
    return command[_behind(command, 4).tell() :]


def fenced(command: bytes, attempt: str) -> bytes:
    """Return a command that a group does only while this attempt at a restore has its database.

    The outcome is that of the command, or database_not_found.
    """
    if op_of(command) in (Op.DECIDE, Op.FINISH, Op.RESOLVE):
        # Safety: what was prepared before the fence must end in the same way in all groups.
        return command
    return _with_token(command, attempt)


def leased(command: bytes, collection: str, epoch: int) -> bytes:
    """Return a command that writes documents only while the lease on a collection has this epoch.

    The outcome is that of the command, or passed.
    """
    return _with_token(command, (collection, epoch)) if writes_documents(command) else command


def _with_token(command: bytes, token: str | tuple[str, int]) -> bytes:
    _, level, request, *_ = msgpack.unpackb(command, use_list=False)
    encoded: bytes = msgpack.packb((int(Op.FENCED), max(level, 2), request, token, command))
    return encoded


def unfenced(command: bytes) -> bytes:
    """Return the command inside a fenced one, or else the command itself."""
    inner: bytes = msgpack.unpackb(command)[4] if command[1] == Op.FENCED else command
    return inner


def set_fence(attempt: str, time_ms: int, position: int) -> bytes:
    """Tell a group which attempt at a restore has its database since a command of the catalog. Outcome: ok."""
    return _encode(Op.SET_FENCE, None, attempt, time_ms, position, needs=2)


def take_lease(collection: str, owner: str, attempt: int, lease_ms: int, stale_version: int | None = None) -> bytes:
    """Take the lease on a collection if it is free, has this owner, or still has the stale version.

    Outcome: ok with `epoch` and `version`. The epoch is nil if another owner keeps the lease. `is_shared` says that
    another attempt of this owner had asked last, and that its time has not expired.
    """
    return _encode(Op.TAKE_LEASE, None, collection, owner, attempt, lease_ms, stale_version, needs=2)


def renew_lease(collection: str, owner: str, attempt: int | None, lease_ms: int, epoch: int) -> bytes:
    """Keep a lease for this time from now on. Outcome: as of `take_lease`.

    A time of 0 ends the lease, if this attempt has asked last. None stands for all attempts.
    """
    return _encode(Op.RENEW_LEASE, None, collection, owner, attempt, lease_ms, epoch, needs=2)


def raise_epoch(collection: str, epoch: int) -> bytes:
    """Have a group refuse the writes of earlier leases on a collection. Outcome: ok with its highest `epoch`."""
    return _encode(Op.RAISE_EPOCH, None, collection, epoch, needs=2)


def op_of(command: bytes) -> int:
    """Return the op of a command; of one that is guarded or fenced, that of the inner command."""
    command = unfenced(command)
    if command[1] != Op.GUARDED:
        return command[1]
    parts = msgpack.Unpacker(max_buffer_size=len(command))
    parts.feed(command)
    parts.read_array_header()
    for _ in range(4):
        parts.skip()
    parts.read_array_header()
    return int(parts.unpack())


def writes_documents(command: bytes) -> bool:
    return 1 <= command[1] < 32


def is_about_collections(command: bytes) -> bool:
    """Return whether a command creates, changes or drops a collection or an index."""
    return command[1] in _ABOUT_COLLECTIONS


def drops_documents(command: bytes) -> bool:
    """Return whether a command drops a collection."""
    return command[1] == Op.DROP_COLLECTION


def create_collection(
    name: str, options: dict[str, Any] | None = None, *, idempotency: Idempotency | None = None
) -> bytes:
    """Create a collection. Outcome: ok, created or not, data = its id; conflict (other options); limit_reached."""
    needs = 2 if options else LEVEL_MIN
    return _encode(Op.CREATE_COLLECTION, idempotency, name, encode_options(options), needs=needs)


def set_collection(name: str, changes: dict[str, Any], *, idempotency: Idempotency | None = None) -> bytes:
    """Change options of a collection; null removes one. Outcome: ok, data = its id; collection_not_found;
    invalid_request with the reason (the resulting options contradict each other)."""
    return _encode(Op.SET_COLLECTION, idempotency, name, encode_options(changes), needs=2)


def drop_collection(name: str, *, idempotency: Idempotency | None = None) -> bytes:
    """Drop a collection with its documents. Outcome: ok; collection_not_found."""
    return _encode(Op.DROP_COLLECTION, idempotency, name)


def rename_collection(
    name: str, to: str, *, drop_target: bool = False, idempotency: Idempotency | None = None
) -> bytes:
    """Give a collection another name. With `drop_target`, one that has this name is dropped first.

    Outcome: ok, data = its id; collection_not_found; conflict with the reason (there is a collection of the new name);
    one_part_only with the reason.
    """
    return _encode(Op.RENAME_COLLECTION, idempotency, name, to, drop_target, needs=2)


def sweep(keys_max: int) -> bytes:
    """Remove a number of keys of dropped collections and indexes. Outcome: ok, data = whether some are left."""
    return _encode(Op.SWEEP, None, keys_max)


def create_index(collection: str, definition: IndexDefinition, *, idempotency: Idempotency | None = None) -> bytes:
    """Create an index, and its collection if it does not exist. An index whose build failed is built again.

    Outcome: ok, created or not; conflict (another index has the name, or the index has another name); limit_reached.
    If parts build the index, the data of ok is the `last_request` for `drop_failed_index`.
    """
    return _encode(Op.CREATE_INDEX, idempotency, collection, encode_json(definition.specification()))


def drop_index(collection: str, name: str, *, idempotency: Idempotency | None = None) -> bytes:
    """Drop an index at once. Its entries are removed later. Outcome: ok; index_not_found; collection_not_found."""
    return _encode(Op.DROP_INDEX, idempotency, collection, name)


def drop_index_of(
    collection: str, name: str, fields: Sequence[tuple[str, int]], *, idempotency: Idempotency | None = None
) -> bytes:
    """Drop an index if it has these fields. Outcome: ok; index_not_found; collection_not_found."""
    return _encode(Op.DROP_INDEX, idempotency, collection, name, fields, needs=2)


def drop_failed_index(collection: str, name: str, last_request: str | None) -> bytes:
    """Drop an index whose build the proposer has seen fail, unless somebody has asked for it again.

    `last_request` is the data of the proposer's CREATE_INDEX. Outcome: ok; index_not_found; collection_not_found.
    """
    return _encode(Op.DROP_INDEX, None, collection, name, last_request, needs=2)


def build_index(collection: str, collection_id: int, index_id: int, start: bytes, stop: bytes | None) -> bytes:
    """Index the documents with start <= id key < stop. Without stop, index all others; then the index is ready.

    `start` must be the position of the build, or nothing is done. So a step may be proposed twice, and several steps
    may be on their way at once. Outcome: ok, data = state of the index, or None if the index does not exist any more.
    """
    return _encode(Op.BUILD_INDEX, None, collection, collection_id, index_id, start, stop)


def expire(
    collection: str, collection_id: int, index_id: int, documents_max: int, bounds: tuple[bytes, int] | None = None
) -> bytes:
    """Delete at most this many documents that have expired by log time, according to a time-to-live index. Large
    documents count more.

    `bounds`: the entry of the index at which to begin, and the leader's clock. From the first entry on, every replica
    would go over all that were deleted before. And log time never goes back: after a clock that was ahead, documents
    have expired by log time that have not expired. Needs level 2.

    Outcome: ok, data = the number of deleted documents.
    """
    fields: tuple[Any, ...] = (collection, collection_id, index_id, documents_max)
    return _encode(Op.EXPIRE, None, *fields, *bounds, needs=2) if bounds else _encode(Op.EXPIRE, None, *fields)


def begin_restore(above: Index, *, idempotency: Idempotency | None = None) -> bytes:
    """Prepare an empty database for the documents of an earlier one.

    Their revisions are above all that the earlier one had, up to the log index `above`, so that no ETag of it ever fits
    another version of a document. Idempotency keys of before this moment are refused: what they did is not remembered.

    Outcome: ok; conflict: the database has collections.
    """
    return _encode(Op.BEGIN_RESTORE, idempotency, above, needs=2)


def begin_epoch(lost_max: int) -> bytes:
    """Continue a log whose end is lost: at most `lost_max` entries. See `tools.recovery.rewrite`.

    What was told of the lost end must not be taken for what comes in its place. So new revisions are above all lost
    ones, and feeds refuse the tokens of before. In a database with parts, all are made like home again. With 0, home
    does only that: a part has lost something. Outcome: ok.
    """
    return _encode(Op.BEGIN_EPOCH, None, lost_max, needs=2)


def set_changes(
    action: ChangesAction,
    *,
    old: bool | None = None,
    keep_ms: int | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Switch the change log on or off, or report a reader.

    FOLLOW: there is a reader. The log is on from now on, with old documents if the reader needs them. A reader repeats
    this daily. KEEP: the log stays on with these settings, with or without readers. None: the setting does not change.
    STOP: the log is switched off and deleted.

    Outcome: ok, created if the log was off, data = {"first", "first_old"} of `changes.ChangeView`, or nil if the log is
    off.
    """
    return _encode(Op.SET_CHANGES, idempotency, int(action), old, keep_ms, needs=2)


def serve(span: HashRange | None) -> bytes:
    """Have a new group serve a part of a database, or without `span` be the home of a database with parts.

    Outcome: ok, also if it does so already; conflict (it serves something else, or has collections).
    """
    places = (None, None) if span is None else (span.lo, span.hi - 1)
    return _encode(Op.SERVE, None, *places, needs=2)


def align(as_of: Index, collections: Sequence[tuple[str, Described | None]], epoch: int = 0) -> bytes:
    """Make collections of a part like those of home, as they were at an index of home. None: home does not have it.

    `epoch` is what home adds to its revisions. An index of a later life counts as later.

    Outcome: ok; outdated (the part has already been made like home at a later index).
    """
    return _encode(Op.ALIGN, None, as_of, tuple(collections), *((epoch,) if epoch else ()), needs=2)


def settle(as_of: Index, names: Sequence[str]) -> bytes:
    """Record in home that these collections are alike in every part, as they were at an index. Outcome: ok."""
    return _encode(Op.SETTLE, None, as_of, tuple(names), needs=2)


def claim(collection_id: int, idempotency: Idempotency) -> bytes:
    """Have home remember a caller's own key for a write that another group will do, and thereby also remember. So the
    key is refused for every other request, wherever its documents are.

    In a part: have it remember that home decides about a transaction with this key.

    Outcome: ok, data = {"claimed": the id of the collection when the key was claimed}; or the refusal of the key.
    """
    return _encode(Op.CLAIM, idempotency, collection_id, needs=2)


def close_database(name: str, *, idempotency: Idempotency | None = None) -> bytes:
    """Close the database of this group. All later commands answer database_not_found. Outcome: ok."""
    return _encode(Op.CLOSE_DATABASE, idempotency, name)


def initialise(cluster_id: ClusterId, cursor_key: bytes) -> bytes:
    """Give the catalog its cluster id and the key that signs cursors. The proposer draws the key; the first command
    counts.

    Outcome: ok, created or not; wrong_cluster (it has another id).
    """
    assert len(cursor_key) == CURSOR_KEY_BYTES, len(cursor_key)
    return _encode(Op.INITIALISE, None, cluster_id, cursor_key)


def register_node(node: NodeId, store: StoreId, *, http: str, peer: str, host: str) -> bytes:
    """Register an initial member, or the new addresses of any node.

    Outcome: ok, created or not; wrong_store; node_id_used (the node was removed); limit_reached.
    """
    return _encode(Op.REGISTER_NODE, None, node, store, http, peer, host)


def add_node(cluster_id: ClusterId, node: NodeId, store: StoreId, *, http: str, peer: str, host: str) -> bytes:
    """Register a node that asks to join.

    Outcome: ok, created or not; other_cluster; node_id_used (by another store, or by a removed node); change_pending
    with data = the node that is joining or leaving; limit_reached.
    """
    return _encode(Op.ADD_NODE, None, cluster_id, node, store, http, peer, host)


def set_node_state(node: NodeId, state: NodeState) -> bytes:
    """Bring a node into another state of its life.

    Outcome: ok, also if the node has the state already; node_not_found; change_pending with data = the node that is
    joining or leaving; quorum_at_risk (no node would be left); conflict (this state cannot follow the current one).
    """
    return _encode(Op.SET_NODE_STATE, None, node, state)


def place_group(group: GroupId, generation: int, replicas: Sequence[NodeId], *, note: str = "") -> bytes:
    """Set the nodes that should have the replicas of a group. The old replicas remain until the group is settled.

    `generation` is that of the record from which this placement was made. `note` says why an earlier placement was
    given up. Outcome: ok; conflict (the placement has changed since, or names a node that accepts no replicas);
    group_not_found.
    """
    return _encode(Op.PLACE_GROUP, None, group, generation, tuple(replicas), note)


def settle_group(group: GroupId, generation: int) -> bytes:
    """Record that the replicas of a group are on the intended nodes, and nowhere else.

    Outcome: ok, also if the group is settled already; conflict (the placement has changed since); group_not_found.
    """
    return _encode(Op.SETTLE_GROUP, None, group, generation)


def begin_rebalancing(total: int) -> bytes:
    """Begin a rebalancing pass with this number of steps, unless one is running.

    Outcome: ok with data = its number, and created if it is a new one.
    """
    return _encode(Op.BEGIN_REBALANCING, None, total)


def end_rebalancing(number: int, *, note: str = "") -> bytes:
    """End a pass. `note` describes what the pass could not change.

    Outcome: ok, also if the pass has ended already; conflict (another pass has begun since, or this one never did).
    """
    return _encode(Op.END_REBALANCING, None, number, note)


def keep_leader(group: GroupId, node: NodeId | None) -> bytes:
    """Record that an operator has chosen who leads a group. None: the next leader. BEGIN_REBALANCING ends it.

    Outcome: ok; group_not_found.
    """
    return _encode(Op.KEEP_LEADER, None, group, node, needs=2)


def raise_level(level: int) -> bytes:
    """Bring the cluster to a level, for good. Every node has to be ready for it: an older node stops here.

    Outcome: ok, also if the cluster has this or a higher level; data = the level of the cluster.
    """
    return _encode(Op.RAISE_LEVEL, None, level, needs=level)


def set_user(
    name: str,
    *,
    keys: PasswordKeys | None,
    roles: Sequence[str] | None,
    grants: bytes | None,
    must_exist: bool,
    must_be_new: bool = False,
    epoch: int | bytes | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create or change a user. None leaves a part unchanged.

    With `must_exist`, no user is created. With `must_be_new`, none is changed. With `epoch`, he must still have that
    password.

    Outcome: ok with created, data = number of the change; user_not_found; role_not_found with data = the role;
    precondition_failed; login_required; last_administrator; limit_reached.
    """
    roles = None if roles is None else tuple(roles)
    epochs = () if epoch is None else (epoch,)
    return _encode(Op.SET_USER, idempotency, name, keys, roles, grants, must_exist, must_be_new, *epochs, needs=2)


def set_role(name: str, grants: bytes, *, must_be_new: bool = False, idempotency: Idempotency | None = None) -> bytes:
    """Create or change a role. With `must_be_new`, none is changed.

    Outcome: ok with created, data = number of the change; precondition_failed; last_administrator; limit_reached.
    """
    return _encode(Op.SET_ROLE, idempotency, name, grants, must_be_new, needs=2)


def add_token(
    name: str,
    user: str,
    hash: bytes,
    *,
    roles: Sequence[str] | None,
    expires_ms: int | None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create a token of a user.

    Outcome: ok with created, data = number of the change; conflict (another token has this name); user_not_found;
    role_not_found with data = the role; limit_reached.
    """
    roles = None if roles is None else tuple(roles)
    return _encode(Op.ADD_TOKEN, idempotency, name, user, hash, roles, expires_ms, needs=2)


def drop_access(kind: AccessKind, name: str, token_hash: bytes | None = None) -> bytes:
    """Delete a role, a token, or a user with all tokens. With `token_hash`, another token of the name is not found.

    Outcome: ok, data = number of the change; user_not_found, role_not_found, token_not_found; last_administrator;
    role_in_use.
    """
    return _encode(Op.DROP_ACCESS, None, int(kind), name, *((token_hash,) if token_hash else ()), needs=2)


def create_database(
    name: str,
    options: dict[str, Any] | None,
    *,
    replicas: Sequence[NodeId],
    preferred_leader: NodeId,
    replica_count: int = REPLICAS,
    parts: Sequence[tuple[Sequence[NodeId], NodeId]] = (),
    node_groups_max: int = NODE_GROUPS_MAX,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create a database. Apply numbers its groups, but the proposer has chosen the placement.

    `replica_count` is the number of replicas that each group should have when there are enough nodes. `parts` has the
    replicas and the preferred leader of each part. A database with parts is not open yet: see `open_database`. It is
    refused where a node would get more than `node_groups_max` groups.

    Outcome: ok, created or not, data = group; conflict (other options, or the old database is still being dropped);
    limit_reached.
    """
    placement: tuple[Any, ...] = tuple(replicas), preferred_leader, replica_count
    if parts:
        placement += tuple([(tuple(nodes), leader) for nodes, leader in parts]), node_groups_max
    needs = 2 if parts else LEVEL_MIN
    return _encode(Op.CREATE_DATABASE, idempotency, name, encode_options(options), *placement, needs=needs)


def open_database(name: str, group: GroupId) -> bytes:
    """Open a database whose groups know what they serve. Outcome: ok; database_not_found; conflict (it is closing)."""
    return _encode(Op.OPEN_DATABASE, None, name, group, needs=2)


def _of_attempt(attempt: str | None) -> tuple[str, ...]:
    """Return the last field of a command that the catalog does only while this attempt has the database."""
    return () if attempt is None else (attempt,)


def rename_database(name: str, to: str, *, attempt: str | None = None, idempotency: Idempotency | None = None) -> bytes:
    """Give a database another name. Outcome: ok; database_not_found; conflict: there is a database of the new name."""
    return _encode(Op.RENAME_DATABASE, idempotency, name, to, *_of_attempt(attempt), needs=2)


def set_backup(
    database: str, place: str | None, settings: dict[str, Any] | None = None, *, idempotency: Idempotency | None = None
) -> bytes:
    """Have a database backed up to a place by schedule; None: no more. What has come of it stays known while the place
    is the same. For the time to keep, see `backup_schedules.settings_after`.

    Outcome: ok, created or not; database_not_found; backup_not_found: there was no schedule to delete.
    """
    return _encode(Op.SET_BACKUP, idempotency, database, place, encode_options(settings), needs=2)


def note_backup(database: str, since_ms: int, status: dict[str, Any]) -> bytes:
    """Say how far the backups of a database have come. `since_ms` is that of the schedule by which they were written.

    Outcome: ok; backup_not_found: there is another schedule now, or none.
    """
    return _encode(Op.NOTE_BACKUP, None, database, since_ms, encode_options(status), needs=2)


def note_restore(database: str, note: dict[str, Any], *, attempt: str | None = None) -> bytes:
    """Say that a database is being restored, and how far that has come. RENAME_DATABASE ends it.

    Outcome: ok, with the number of this command in its entry; database_not_found.
    """
    return _encode(Op.NOTE_RESTORE, None, database, encode_options(note), *_of_attempt(attempt), needs=2)


def drop_database(name: str, *, attempt: str | None = None, idempotency: Idempotency | None = None) -> bytes:
    """Mark a database as closing. After that, its own group is closed, and then the database is forgotten.

    Outcome: ok, data = group, also if it is closing already; database_not_found.
    """
    return _encode(
        Op.DROP_DATABASE, idempotency, name, *_of_attempt(attempt), needs=LEVEL_MIN if attempt is None else 2
    )


def forget_database(name: str, group: GroupId) -> bytes:
    """Remove a closing database whose group has committed its close.

    Outcome: ok; database_not_found; conflict (the database is open).
    """
    return _encode(Op.FORGET_DATABASE, None, name, group)


def encode_options(options: dict[str, Any] | None) -> bytes:
    """Return options as the bytes that are compared and stored."""
    return encode_json(_in_order(options or {}))


def _in_order(value: Any) -> Any:
    """Return a value with the members of all objects in the order of their names."""
    if isinstance(value, list):
        return [_in_order(element) for element in value]
    return {name: _in_order(value[name]) for name in sorted(value)} if isinstance(value, dict) else value


def batch(commands: Sequence[bytes], level: int = LEVEL_MAX) -> bytes:
    """Return the payload of an entry: an array of encoded commands, to be applied at the cluster's level.

    This is the one place where a command gets its level. Commands that need a higher one keep it.
    """
    count = len(commands)
    if count < 16:
        head = bytes((0x90 | count,))
    elif count < 1 << 16:
        head = b"\xdc" + count.to_bytes(2, "big")
    else:
        head = b"\xdd" + count.to_bytes(4, "big")
    parts = [head]
    for command in commands:
        if command[2] >= level:
            parts.append(command)
        else:
            parts += command[:2], _LEVEL_BYTES[level], command[3:]
    return b"".join(parts)


def bulk_size(command: bytes) -> tuple[Sequence[str], int]:
    """Return the collections of a command that writes many documents, and their number. Decodes no document."""
    parts = _behind(command, 3)
    op, name = command[1], parts.unpack()
    if op == Op.CREATE_MANY:
        return (name,), parts.read_array_header() // 2
    parts.skip()
    if op == Op.WRITE_MANY:
        return (name,), parts.read_array_header()
    parts.skip()
    return name, parts.read_array_header()


def unordered_bulk_of(command: bytes) -> tuple[str, str | None] | None:
    """Return what the chunks of an unordered bulk share: its collection, and its idempotency key if it has one.

    None: the command is not such a chunk. Decodes no document.
    """
    inner = unfenced(command)
    if inner[1] == Op.GUARDED:
        inner = unguarded(inner)
    if inner[1] not in (Op.CREATE_MANY, Op.WRITE_MANY):
        return None
    parts = _behind(inner, 3)
    collection = parts.unpack()
    parts.skip()
    if inner[1] == Op.CREATE_MANY:
        is_chunk = not parts.unpack()
    else:
        parts.skip()
        mode, resume = parts.unpack(), parts.unpack()
        is_chunk = mode == Mode.UNORDERED and resume is None
    if not is_chunk:
        return None
    request = _behind(command, 2).unpack()
    return collection, None if request is None else request[0].partition(PART_MARK)[0]


def change_count(command: bytes) -> int:
    """Return the number of updates and filters in a WRITE_MANY; 0 for any other command."""
    return _behind(command, 4).read_array_header() if command[1] == Op.WRITE_MANY else 0


def _behind(command: bytes, field_count: int) -> msgpack.Unpacker:
    """Return a reader of a command that has skipped its first fields."""
    parts = msgpack.Unpacker(max_buffer_size=len(command))
    parts.feed(command)
    parts.read_array_header()
    for _ in range(field_count):
        parts.skip()
    return parts


def is_known(command: bytes) -> bool:
    """Return whether this code can apply a command, by its first three bytes.

    A leader checks this before it proposes a command of another node: a command that apply does not know stops every
    replica.
    """
    return len(command) > 2 and command[0] & 0xF0 == 0x90 and command[1] in _OPS and command[2] <= LEVEL_MAX


def refuse_early(command: bytes, level: int) -> None:
    """Refuse a command that must not enter the log: every node has to be able to send it on, and to know it.

    Raises:
        UpgradeUnfinished: the command needs a higher level than the cluster has.
        TooLarge: it is longer than any may be.
    """
    if len(command) > COMMAND_BYTES_MAX:
        bytes_max = limits_at(level).command_bytes if _is_of_transaction(command) else COMMAND_BYTES_MAX
        if len(command) > bytes_max:
            raise TooLarge("what is to be written at once", limit=bytes_max, came=len(command))
    if command[2] > level and command[1] != Op.RAISE_LEVEL:
        raise UpgradeUnfinished(command[2], level)


def _is_of_transaction(command: bytes) -> bool:
    inner = unguarded(command) if command[1] == Op.GUARDED else command
    return inner[1] in (Op.TRANSACTION, Op.PREPARE, Op.DECIDE)


_LEVEL_BYTES: Final = tuple(bytes((level,)) for level in range(LEVEL_MAX + 1))


_ABOUT_COLLECTIONS: Final = frozenset(
    (
        Op.CREATE_COLLECTION,
        Op.SET_COLLECTION,
        Op.DROP_COLLECTION,
        Op.RENAME_COLLECTION,
        Op.CREATE_INDEX,
        Op.DROP_INDEX,
    )
)

_OPS: Final = frozenset(int(op) for op in Op)
