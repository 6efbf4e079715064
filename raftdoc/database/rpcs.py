"""Operations of a database as values: what is asked and what is answered, in msgpack's own types.

    kind            arguments, after the database                     result
    GET             collection, id                                    the document, or None
    QUERY           collection, what is asked, max_time_ms            documents or members of an answer
    RESULT_PAGE     a kept result, an offset, the size of a page      its documents from there on
    CLOSE_RESULT    a kept result                                     -
    CHANGE          collection, what is wanted                        what became of an update or a deletion
    COLLECTION, ... names and options                                 what is told of them
    FOLLOW          what a feed is of, since when, for how long       what comes next in it
    CHECKSUMS       -                                                 the checksum of each collection
    DECISIONS       transactions                                      what home has decided about them
    OUTDATED        what a transaction has read, and when             whether it has changed since
    INTEND          an open transaction, and its documents            whether no other one has them
    ARE_WRITING     open transactions                                 whether the node still has one of them
    UNSETTLED       -                                                 collections of home that parts do not have yet
    DIAGNOSE        topic, and what it needs                          what a node tells about itself
    SHARES          collection, what parts are asked, how the         what each part answers for a query over them
                    collection is spread, groups and their terms
    CUT             -                                                 one moment over all groups, as home has taken it
    HOLD, PIN       the name of a cut, ...                            the steps of a cut in one group: see `cuts`
    IS_SETTLED      -                                                 whether parts have home's collections as of a cut
    LET_GO          the name of a cut, and maybe a request of it      -

Documents written by their ids are no calls: their commands go to the leader of the group by themselves (`Router`).
A kind that a later release adds, or another form of one, needs a level of its own (`raftdoc.levels`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final, Generic, NamedTuple, TypeAlias, TypeVar

import msgpack

from raftdoc.access.caller import Identity
from raftdoc.database.changes.batches import Batch, Event, FeedBatch
from raftdoc.database.changes.scope import Scope, Subject
from raftdoc.database.changes.token import Reached
from raftdoc.database.indexes.indexes import IndexStatus
from raftdoc.database.request_status import RequestStatus
from raftdoc.database.updates.holds import Ticket
from raftdoc.database.updates.plan import UpdateSpec
from raftdoc.database.updates.task import Changed, RefusedUpdate
from raftdoc.errors import RaftdocError
from raftdoc.ids import GroupId, Index
from raftdoc.query.context import Budget
from raftdoc.query.indexes.definition import parse_index_definition
from raftdoc.query.plans.position_token import decode_position
from raftdoc.query.reads.answers import FindAnswer, Stats, ValuesAnswer
from raftdoc.query.reads.paging import Bookmark, Paging
from raftdoc.query.reads.prepared import PreparedRead, prepare_read
from raftdoc.query.sharded.share import ShareAnswer, Terms, plain_answer, read_answer
from raftdoc.query.sharded.split import read_shared
from raftdoc.routing.cancellation import Cancellation
from raftdoc.routing.requests import ConsistentSnapshot, OperationInfo, Pin, Pinned, Request
from raftdoc.routing.rpc.errors import decode_fault, encode_fault
from raftdoc.statemachine import commands
from raftdoc.statemachine.index_records import IndexInfo
from raftdoc.statemachine.outcome import ChangesInfo, CollectionInfo, Idempotency, Outcome, StoredDocument
from raftdoc.statemachine.service import Distribution
from raftdoc.statemachine.update_steps import ReturnDocument

Result = TypeVar("Result")
Plain = Any
"""Of msgpack's own types."""
MUCH_EXAMINED: Final = 1000
"""An answer that took this many documents and keys says by which plan."""
ShareOfShard: TypeAlias = tuple[GroupId, int, Terms, Sequence[Any] | None]
"""What a group does for a query: it serves the part with this number, and has these terms. Last, the writes that the
query is to see there (`parts.pending.PendingShare`)."""
Unsettled: TypeAlias = tuple[Index, Sequence[tuple[str, commands.Described | None]], int]
"""Collections that parts may still have in another form than home, and the index of home as of which that is so."""
_UNREADABLE: Final = (ValueError, TypeError, LookupError, AttributeError, RecursionError)
"""What the decoders here raise for a value of another form."""


def _same(value: Plain) -> Plain:
    return value


@dataclass(frozen=True, slots=True)
class Kind(Generic[Result]):
    """One kind of operation: how its arguments and its result travel."""

    name: str
    encode: Callable[[Result], Plain]
    decode: Callable[[Plain], Result]
    is_write: bool = False
    encode_arguments: Callable[[Sequence[Any]], Plain] = _same
    decode_arguments: Callable[[Sequence[Any]], Sequence[Any]] = _same
    has_lists: bool = False
    """The result holds JSON, whose arrays are lists; else arrays are tuples."""
    is_of_node: bool = False
    """It is about the node that is asked, and not about a database."""
    is_patient: bool = False
    """It may wait for something to happen."""


# Results ------------------------------------------------------------------------------------------


def _encode_found(answer: FindAnswer | ValuesAnswer) -> Plain:
    if isinstance(answer, ValuesAnswer):
        return answer.members, answer.stats
    after = None if answer.after is None else answer.after.encode()
    # Nodes of level 2 take no bookmark, and ask for none.
    return answer.documents, after, answer.stats, *(() if answer.rest is None else (answer.rest,))


def _decode_found(value: Plain) -> FindAnswer | ValuesAnswer:
    if len(value) == 2:
        members, stats = value
        return ValuesAnswer(members, Stats(*stats))
    documents, after, stats, *rest = value
    position = None if after is None else decode_position(after)
    return FindAnswer(documents, position, Stats(*stats), Bookmark(*rest[0]) if rest else None)


def _encode_index(status: IndexStatus) -> Plain:
    definition = status.info.definition
    own = definition.specification(), definition.id, definition.state, definition.multikey_paths
    return own, status.info[1:], status.operation, status.documents_total


def _decode_index(value: Plain) -> IndexStatus:
    (specification, id_, state, multikey_paths), info, operation, total = value
    definition = parse_index_definition(_with_lists(specification))
    definition = definition._replace(id=id_, state=state, multikey_paths=multikey_paths)
    return IndexStatus(IndexInfo(definition, *info), operation, total)


def _with_lists(value: Plain) -> Plain:
    """Return JSON whose arrays came as tuples."""
    if isinstance(value, tuple):
        return [_with_lists(part) for part in value]
    if isinstance(value, dict):
        return {name: _with_lists(part) for name, part in value.items()}
    return value


def _decode_collection(value: Plain) -> CollectionInfo:
    info = CollectionInfo(*value)
    return info._replace(options=_with_lists(info.options))


def _encode_changed(changed: Changed) -> Plain:
    members = {field.name: getattr(changed, field.name) for field in fields(changed)}
    # Nodes below level 3 do not know this member.
    if following := members.pop("following"):
        members["following"] = [_encode_changed(each) for each in following]
    return members | {"errors": [(refused.id, encode_fault(refused.error)) for refused in changed.errors]}


def _decode_changed(value: Plain) -> Changed:
    refused = [RefusedUpdate(_with_lists(id_), decode_fault(*fault)) for id_, fault in value.pop("errors")]
    value["upserted_id"] = _with_lists(value["upserted_id"])
    following = [_decode_changed(each) for each in value.pop("following", ())]
    return Changed(**value, errors=refused, following=following)


def _decode_status(value: Plain) -> RequestStatus:
    key, outcome, *rest = value
    return RequestStatus(key, Outcome(*outcome), *rest)


def _decode_told(value: Plain) -> FeedBatch:
    epoch, (events, reached), aligned, _, ends = value
    told = [Event(operation, Reached(*its_reached), *rest) for operation, its_reached, *rest in events]
    return FeedBatch(epoch, Batch(tuple(told), Reached(*reached)), Index(aligned), ends=tuple(ends))


# Arguments ----------------------------------------------------------------------------------------


def _encode_query(arguments: Sequence[Any]) -> Plain:
    collection, work, max_time_ms = arguments
    assert isinstance(work, PreparedRead), work
    return collection, work.value, max_time_ms, *(() if work.paging is None else (work.paging,))


def _decode_query(arguments: Sequence[Any]) -> Sequence[Any]:
    collection, value, max_time_ms, *paging = arguments
    asked = prepare_read(value)
    return collection, asked.paged(Paging(*paging[0])) if paging else asked, max_time_ms


def _encode_wanted(arguments: Sequence[Any]) -> Plain:
    collection, wanted = arguments
    return collection, _members_of(wanted)


def _members_of(wanted: UpdateSpec) -> Plain:
    members = {field.name: getattr(wanted, field.name) for field in fields(wanted)}
    # Nodes below level 3 do not know these members.
    following, is_ordered = members.pop("following"), members.pop("is_ordered")
    if following:
        members |= {"following": [_members_of(each) for each in following], "is_ordered": is_ordered}
    return members


def _decode_wanted(arguments: Sequence[Any]) -> Sequence[Any]:
    collection, members = arguments
    return collection, _wanted_of(members)


def _wanted_of(members: Plain) -> UpdateSpec:
    following = tuple([_wanted_of(each) for each in members.get("following", ())])
    return UpdateSpec(**(members | {"answer": ReturnDocument(members["answer"]), "following": following}))


def _encode_feed(arguments: Sequence[Any]) -> Plain:
    scope, *rest = arguments
    return scope.subject, *rest


def _decode_feed(arguments: Sequence[Any]) -> Sequence[Any]:
    subject, since, wait_ms = arguments
    if isinstance(since, list):
        position, watermark, changed_ms = since
        since = Reached(position, None if watermark is None else tuple(watermark), changed_ms)
    return Scope(Subject(*subject)), since, wait_ms


def _encode_shares(arguments: Sequence[Any]) -> Plain:
    collection, shared, *rest = arguments
    return collection, shared.value, *rest


def _decode_shares(arguments: Sequence[Any]) -> Sequence[Any]:
    collection, shared, spread, wanted = arguments
    return collection, read_shared(shared), Distribution(*spread), wanted


# Kinds --------------------------------------------------------------------------------------------

GET: Final[Kind[StoredDocument | None]] = Kind(
    "get", _same, lambda value: None if value is None else StoredDocument(*value)
)
QUERY: Final[Kind[Any]] = Kind(
    "query",
    _encode_found,
    _decode_found,
    encode_arguments=_encode_query,
    decode_arguments=_decode_query,
    has_lists=True,
)
SHARES: Final[Kind[Sequence[ShareAnswer | None]]] = Kind(
    "shares",
    lambda answers: [None if answer is None else plain_answer(answer) for answer in answers],
    lambda value: [None if answer is None else read_answer(answer) for answer in value],
    encode_arguments=_encode_shares,
    decode_arguments=_decode_shares,
    has_lists=True,
)
RESULT_PAGE: Final[Kind[Any]] = Kind("result_page", _encode_found, _decode_found, has_lists=True, is_of_node=True)
CLOSE_RESULT: Final[Kind[None]] = Kind("close_result", _same, _same, is_of_node=True)
CHANGE: Final[Kind[Changed]] = Kind(
    "change",
    _encode_changed,
    _decode_changed,
    is_write=True,
    encode_arguments=_encode_wanted,
    decode_arguments=_decode_wanted,
)
COLLECTIONS: Final[Kind[list[CollectionInfo]]] = Kind(
    "collections", _same, lambda value: [_decode_collection(info) for info in value]
)
COLLECTION: Final[Kind[CollectionInfo]] = Kind("collection", _same, _decode_collection)
CREATE_COLLECTION: Final[Kind[tuple[Outcome, CollectionInfo]]] = Kind(
    "create_collection", _same, lambda value: (Outcome(*value[0]), _decode_collection(value[1])), is_write=True
)
CHANGES: Final[Kind[ChangesInfo]] = Kind("changes", _same, lambda value: ChangesInfo(*value))
SET_COLLECTION: Final[Kind[tuple[Outcome, CollectionInfo]]] = Kind(
    "set_collection", _same, CREATE_COLLECTION.decode, is_write=True
)
INDEXES: Final[Kind[list[IndexStatus]]] = Kind(
    "indexes",
    lambda statuses: [_encode_index(status) for status in statuses],
    lambda value: [_decode_index(status) for status in value],
)
CREATE_INDEX: Final[Kind[tuple[Outcome, IndexStatus]]] = Kind(
    "create_index",
    lambda result: (result[0], _encode_index(result[1])),
    lambda value: (Outcome(*value[0]), _decode_index(value[1])),
    is_write=True,
)
REQUEST: Final[Kind[RequestStatus]] = Kind("request", tuple, _decode_status)
OPERATION: Final[Kind[OperationInfo]] = Kind("operation", _same, lambda value: OperationInfo(*value))
UNSETTLED: Final[Kind[Unsettled]] = Kind("unsettled", _same, lambda value: (Index(value[0]), value[1], value[2]))
DIAGNOSE: Final[Kind[Any]] = Kind("diagnose", _same, _same, has_lists=True, is_of_node=True)
DECISIONS: Final[Kind[Sequence[bool | None]]] = Kind("decisions", _same, _same)
OUTDATED: Final[Kind[bool]] = Kind("outdated", _same, _same)
INTEND: Final[Kind[bool]] = Kind("intend", _same, _same, is_of_node=True)
ARE_WRITING: Final[Kind[bool]] = Kind("are_writing", _same, _same, is_of_node=True)
RESERVE: Final[Kind[Ticket | None]] = Kind("reserve", _same, _same)
ADMIT: Final[Kind[None]] = Kind("admit", _same, _same)
RELEASE: Final[Kind[None]] = Kind("release", _same, _same)
CUT: Final[Kind[ConsistentSnapshot]] = Kind(
    "cut", _same, lambda value: ConsistentSnapshot(Pin(*value[0]), tuple([Pinned(*place) for place in value[1]]))
)
HOLD: Final[Kind[None]] = Kind("hold", _same, _same)
PIN: Final[Kind[Pinned]] = Kind("pin", _same, lambda value: Pinned(*value))
LET_GO: Final[Kind[None]] = Kind("let_go", _same, _same)
IS_SETTLED: Final[Kind[bool]] = Kind("is_settled", _same, _same)
FOLLOW: Final[Kind[FeedBatch]] = Kind(
    "follow", _same, _decode_told, encode_arguments=_encode_feed, decode_arguments=_decode_feed, is_patient=True
)
CHECKSUMS: Final[Kind[dict[str, str]]] = Kind("checksums", _same, _same)

KINDS: Final[dict[str, Kind[Any]]] = {
    kind.name: kind
    for kind in (
        RESULT_PAGE, CLOSE_RESULT,
        GET, QUERY, CHANGE, COLLECTIONS, COLLECTION, CREATE_COLLECTION, SET_COLLECTION, INDEXES, CREATE_INDEX, REQUEST,
        OPERATION, FOLLOW, CHANGES, UNSETTLED, SHARES, DECISIONS, DIAGNOSE, CUT, HOLD, PIN, LET_GO, CHECKSUMS,
        IS_SETTLED, OUTDATED, INTEND, ARE_WRITING, RESERVE, ADMIT, RELEASE,
    )
}  # fmt: skip


# Calls and answers --------------------------------------------------------------------------------


class Call(NamedTuple):
    """What a node asks another to do."""

    kind: Kind[Any]
    database: str
    arguments: Sequence[Any]
    """As they travelled: `kind.decode_arguments` makes of them what they were, or refuses them."""
    request: Request
    """Without its deadline, which travels as what is left of it."""
    byte_count: int
    """Of all this, as it came."""
    sender: tuple[Identity, int] | None = None
    """Who sends the request, and the newest change of access that its node knows; None: see `Request.caller`."""


def encode_call(kind: Kind[Any], database: str, arguments: Sequence[Any], request: Request) -> bytes:
    """Return the operation with what the caller demands of it: consistency, tokens, idempotency key."""
    caller = request.caller
    sender = None if caller is None else (caller.identity, caller.number)
    pin = None if request.cut is None else request.cut.pin
    terms = request.consistency, request.max_staleness_ms, request.min_index, request.idempotency, sender, pin
    return _pack((kind.name, database, kind.encode_arguments(arguments), (*terms, request.attempt, request.now_ms)))


def decode_call(data: bytes, deadline_ns: int) -> Call:
    """Return what `encode_call` was given. The request may not be sent on once more.

    Raises:
        RaftdocError: the call is damaged, or of a kind that this release does not know.
    """
    try:
        return _decode_call(data, deadline_ns)
    except _UNREADABLE as error:
        raise RaftdocError(f"a node cannot read the RPC of another node: {type(error).__name__}") from error


def _decode_call(data: bytes, deadline_ns: int) -> Call:
    name, database, arguments, terms = msgpack.unpackb(data, strict_map_key=False)
    consistency, max_staleness_ms, min_index, idempotency, sender, pin, attempt, now_ms = terms
    kind = KINDS[name]
    request = Request(
        deadline_ns,
        consistency=consistency,
        max_staleness_ms=max_staleness_ms,
        min_index=tuple([(GroupId(group), Index(index)) for group, index in min_index]),
        idempotency=None if idempotency is None else Idempotency(*idempotency),
        is_sent_on=True,
        attempt=attempt,
        now_ms=now_ms,
        cut=None if pin is None else ConsistentSnapshot(Pin(*pin)),
        cancellation=Cancellation() if kind.is_write else None,
    )
    sender = None if sender is None else (Identity(*sender[0]), sender[1])
    return Call(kind, database, arguments, request, len(data), sender)


def encode_answer(kind: Kind[Any], request: Request, result: object) -> bytes:
    """Return the result of a call, or its error, with what the request learned of the state that answered."""
    if isinstance(result, RaftdocError):
        return encode_failure(request, result)
    return _pack((True, _state_of(request), kind.encode(result)))


def encode_failure(request: Request, error: RaftdocError) -> bytes:
    """Return an error as the answer to a call of any kind."""
    return _pack((False, _state_of(request), encode_fault(error)))


def _state_of(request: Request) -> Plain:
    return request.group, request.indexes, request.leader, request.staleness_ms, request.violations, _costs_of(request)


def decode_answer(kind: Kind[Result], data: bytes, request: Request) -> Result:
    """Return the result of a call, and fill in what the request learned.

    Raises:
        RaftdocError: what the call ran into, or the answer cannot be read.
    """
    try:
        return _decode_answer(kind, data, request)
    except _UNREADABLE as error:
        detail = f"a node cannot read the answer of another node: {type(error).__name__}"
        raise RaftdocError(detail, outcome="unknown" if kind.is_write else "not_applied") from error


def _decode_answer(kind: Kind[Result], data: bytes, request: Request) -> Result:
    is_result, state, value = msgpack.unpackb(data, use_list=kind.has_lists, strict_map_key=False)
    group, indexes, request.leader, request.staleness_ms, violations, costs = state
    request.work = None if costs is None else Budget(costs=RemoteCosts(*costs))
    request.violations = None if violations is None else tuple(violations)
    request.group = group
    request.indexes = tuple([(GroupId(group), Index(index)) for group, index in indexes])
    if not is_result:
        raise decode_fault(*value)
    return kind.decode(value)


class RemoteCosts(NamedTuple):
    """What the reading of a request has cost on another node."""

    documents_examined: int
    keys_examined: int
    described: Plain
    """The plan. None: it was cheap."""

    @property
    def plan(self) -> RemoteCosts | None:
        return None if self.described is None else self

    @property
    def index_name(self) -> str | None:
        """The node that has read it counts its use."""
        return None

    def describe(self) -> dict[str, Any]:
        return dict(self.described)


def _costs_of(request: Request) -> Plain:
    work = request.work
    if work is None or (costs := work.costs) is None:
        return None
    document_count = costs.documents_examined + work.joined_count
    plan = costs.plan if document_count + costs.keys_examined >= MUCH_EXAMINED else None
    return document_count, costs.keys_examined, None if plan is None else plan.describe()


def _pack(value: Plain) -> bytes:
    packed: bytes = msgpack.packb(value)
    return packed
