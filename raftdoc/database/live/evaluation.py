"""Runs one live query in a snapshot, and reports which changes can affect its result."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final, TypeAlias

from raftdoc.access.caller import Caller, has_same_rights
from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import follows_files, grant_filter_of
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.empty_input import has_generating_stage, run_without_input
from raftdoc.database.live.queries import RESULT_PAGING, LiveQuery, build_stand_in_query
from raftdoc.database.read_set import QueryReadSet
from raftdoc.database.store import DocumentStore
from raftdoc.document import encode_json
from raftdoc.errors import (
    TRANSIENT_ERRORS,
    AccessDenied,
    DeadlineExceeded,
    DefaultCollation,
    Fatal,
    InvalidQuery,
    IsView,
    LoginRequired,
    QueryOverBudget,
    RaftdocError,
    TooLarge,
    suppress_missing,
)
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.ids import CATALOG_GROUP
from raftdoc.limits import LIVE_DOCUMENTS_MAX, LIVE_RESULT_BYTES_MAX, LIVE_RUN_MS_MAX, NS_PER_MS, NS_PER_S
from raftdoc.query.filters.portable import extract_portable_conditions
from raftdoc.query.reads.answers import FindResult
from raftdoc.query.reads.viewed import find_to_pipeline
from raftdoc.read_sets.collations import drop_string_conditions
from raftdoc.read_sets.dependencies import ReadSetEntry, derive_read_set, uses_synonyms
from raftdoc.routing.requests import Request, SummedCosts
from raftdoc.routing.rpc.encoding import RemoteCosts

ReadSet: TypeAlias = list[tuple[str | None, Any]]
"""Collections, each with a filter that includes the caller's row filter. None stands for all collections."""

WHOLE_DATABASE: Final[ReadSet] = [(None, {})]
DEFINITIONS: Final[ReadSet] = [(None, {"_id": {"$in": []}})]
"""Matches no document, and so only the changes of collections and indexes."""
NOW: Final = b'"$$NOW'


@dataclass(slots=True)
class Evaluation:
    cover: ReadSet
    """The read set that can be derived without running the query, given the current views and collations."""
    read_set: ReadSet
    documents: list[bytes] = field(default_factory=list)
    error: RaftdocError | None = None
    is_personal: bool = False
    """True if the outcome may depend on more of the caller than its row filters for the collections in the query."""
    uses_clock: bool = False
    _tag: str = ""

    @property
    def tag(self) -> str:
        """A digest of `documents`, which is the same on every node. It is computed once for all streams."""
        self._tag = self._tag or sha256(b",".join(self.documents)).hexdigest()[:32]
        return self._tag


def derive_cover(request: Request, database: str, collection: str, body: dict[str, Any]) -> ReadSet:
    """Return the cover of a query, provided that it reads no view and no collection with a default collation.

    Raises:
        AccessDenied: the caller may not read one of the collections.
    """
    if uses_synonyms(body.get("pipeline")):
        return WHOLE_DATABASE
    return _restrict_to_rights(request, database, derive_read_set(collection, body))


async def evaluate(
    store: DocumentStore, request: Request, database: str, query: LiveQuery, cover: ReadSet
) -> Evaluation:
    """Run a query in the snapshot `request.at`. `cover` is from `derive_cover`. A missing collection is empty."""
    evaluation = Evaluation(cover, cover, is_personal=cover is WHOLE_DATABASE, uses_clock=NOW in query.json)
    try:
        await _run(store, request, database, query, evaluation)
    except Fatal:
        raise
    except RaftdocError as error:
        # A copy has no traceback, which would keep the query's data alive.
        evaluation.error = error.copy()
        evaluation.is_personal |= isinstance(error, AccessDenied | LoginRequired)
        if isinstance(error, DeadlineExceeded) and store.now_ns() < request.deadline_ns:
            detail = f"a live query may take {LIVE_RUN_MS_MAX} ms, and this one took longer: add an index, or narrow it"
            evaluation.error = QueryOverBudget(detail, pointer="", mongo_code=BAD_VALUE)
            # Without a read set, writes do not repeat the query, so it does not hold up the others of its stream.
            evaluation.read_set = DEFINITIONS
    # Safety: other nodes look up the caller's rights themselves, and may find newer ones than the query's key has.
    has_run_here = request.report.work is not None and not isinstance(
        request.report.work.costs, RemoteCosts | SummedCosts
    )
    if request.caller is not None and not has_run_here and not evaluation.is_personal:
        evaluation.is_personal = not await _are_rights_unchanged(store, request.caller)
    return evaluation


def build_scopes(read_set: ReadSet) -> list[FeedScope]:
    """Return scopes that together have every change that a read set has."""
    return [_build_scope(collection, filter) for collection, filter in read_set]


def _build_scope(collection: str | None, filter: Any) -> FeedScope:
    """Return the scope of a filter, or a wider one if a feed cannot evaluate the filter, or if it is too large."""
    with suppress(InvalidQuery):
        return FeedScope(FeedScopeParameters(collection, filter))
    with suppress(InvalidQuery):
        return FeedScope(FeedScopeParameters(collection, extract_portable_conditions(filter)))
    return FeedScope(FeedScopeParameters(collection))


async def _run(store: DocumentStore, request: Request, database: str, query: LiveQuery, evaluation: Evaluation) -> None:
    # All attempts see the same `$$NOW`.
    request = request._replace(now_ms=store.wall_ms(), is_validated=True)
    with suppress_missing("collection"):
        try:
            await _run_directly(store, request, database, query, evaluation)
        except (IsView, DefaultCollation):
            if query.is_lookup:
                raise
            answer = await _run_indirectly(store, request, database, query, evaluation)
            evaluation.documents = _take_documents(store, answer)
        return
    # If the query reads a view, the last read has the view's stages too.
    if request.report.last_read is not None and has_generating_stage(request.report.last_read[1] or []):
        await _run_without_input(store, request, database, query, evaluation)


async def _run_without_input(
    store: DocumentStore, request: Request, database: str, query: LiveQuery, evaluation: Evaluation
) -> None:
    """Run a query that has a result although its collection, or the source of its view, is missing."""

    async def run_on(collection: str, body: dict[str, Any]) -> FindResult | None:
        stand_in = await store.aside_if_large(0, build_stand_in_query, collection, body, is_brief=False)
        with suppress_missing("collection"):
            return await _run_indirectly(store, request, database, stand_in, evaluation)
        return None

    # The caller's rights on the views apply.
    evaluation.is_personal = True
    read = query.read
    is_find = read.kind == "find"
    stages = find_to_pipeline(read.body, read.query.skip, read.query.limit) if is_find else read.body["pipeline"]
    _, body = await store.views.expand_views(request, database, query.collection, stages, read.body.get("collation"))
    step = request.fork()._replace(deadline_ns=store.now_ns() + LIVE_RUN_MS_MAX * NS_PER_MS)
    answer = await run_without_input(store, step, database, body, RESULT_PAGING, run_on)
    evaluation.documents = _take_documents(store, answer)


async def _run_directly(
    store: DocumentStore, request: Request, database: str, query: LiveQuery, evaluation: Evaluation
) -> None:
    read_set = QueryReadSet(store, request, database, query.collection, query.read)
    answer = await store.run_as_given(
        read_set.request, database, query.collection, query.work, max_time_ms=LIVE_RUN_MS_MAX
    )
    documents = _take_documents(store, answer)
    if evaluation.cover is not WHOLE_DATABASE:
        limit = query.read.query.limit if query.read.kind == "find" else None
        evaluation.read_set = _restrict_to_rights(request, database, await read_set.compute(answer, limit))
    evaluation.documents = documents


async def _run_indirectly(
    store: DocumentStore, request: Request, database: str, query: LiveQuery, evaluation: Evaluation
) -> FindResult:
    """Run a query that reads a view, takes the default collation of its collection, or stands in for another."""
    evaluation.is_personal = True
    try:
        return await store.run_query(request, database, query.collection, query.work, max_time_ms=LIVE_RUN_MS_MAX)
    finally:
        # An error, such as a missing source collection, also depends on what the views have expanded to.
        collection, pipeline = request.report.last_read or (query.collection, None)
        body = query.read.body if pipeline is None else {"pipeline": pipeline}
        entries = [(name, drop_string_conditions(filter)) for name, filter in derive_read_set(collection, body)]
        cover = WHOLE_DATABASE if uses_synonyms(pipeline) else _restrict_to_rights(request, database, entries)
        evaluation.cover = evaluation.read_set = [*cover, *DEFINITIONS]
        evaluation.uses_clock = NOW in encode_json(body)


async def _are_rights_unchanged(store: DocumentStore, caller: Caller) -> bool:
    """Return whether no node can have given a caller other rights than it has here."""
    with suppress(LoginRequired, *TRANSIENT_ERRORS):
        await store.components.router.read_barrier(CATALOG_GROUP, store.now_ns() + NS_PER_S)
        return has_same_rights(store.access.renew_caller(caller), caller)
    return False


def _take_documents(store: DocumentStore, answer: FindResult) -> list[bytes]:
    store.results.close(answer.rest)
    if len(answer.documents) > LIVE_DOCUMENTS_MAX:
        raise TooLarge("the result of a live query", limit=LIVE_DOCUMENTS_MAX, unit="documents")
    if sum(map(len, answer.documents)) > LIVE_RESULT_BYTES_MAX:
        raise TooLarge("the result of a live query", limit=LIVE_RESULT_BYTES_MAX)
    return answer.documents


def _restrict_to_rights(request: Request, database: str, entries: Iterable[ReadSetEntry]) -> ReadSet:
    """Add the caller's row filters, so that a change of a hidden document causes no run, and no visible reaction."""
    read_set: ReadSet = []
    for collection, filter in entries:
        row_filter = grant_filter_of(request, Verb.READ, database, collection)
        if follows_files(request, Verb.READ, database, collection):
            # The rights on chunks depend on the documents of another collection.
            return WHOLE_DATABASE
        read_set.append((collection, filter if row_filter is None else {"$and": [row_filter, filter]}))
    return read_set
