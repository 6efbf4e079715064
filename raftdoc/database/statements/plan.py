"""The plan of an update, deletion or find-and-modify by filter. No I/O: the caller passes the seed and the time.

    plan = UpdatePlan(spec, ...)
    plan.build_by_id_step()      one step, whose operators and filter the state machine runs; None if impossible
    plan.build_step(found)       the step for a document that was found here, guarded by its revision
    plan.build_upsert_step()     the step to use if no document was found
    plan.compute_effect(body)    the document after the statement, for a caller that needs it before the commit

The state machine runs only comparisons and logical operators ("at apply"). Pipelines, regular expressions, collations
and expressions are evaluated on this node instead. The command then carries the new document, and the state machine
checks only the revision. A filter or update that is too large for the state machine also runs here.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence, Set
from contextlib import suppress
from operator import attrgetter
from typing import Any, TypeAlias

import orjson
from propcache.api import cached_property

from raftdoc.database.statements.progress import ProcessedRange
from raftdoc.document import (
    DocumentId,
    JsonValue,
    can_be_id,
    check_id,
    decode_id_key,
    document_from_value,
    id_key,
    id_to_json_value,
    with_id,
)
from raftdoc.document.document import id_json, json_bytes_max
from raftdoc.document.json_writer import encode_json
from raftdoc.document.path import MISSING, ValueOrMissing, is_object
from raftdoc.document.pieces import decode_json
from raftdoc.document.strict_json import is_too_deep
from raftdoc.document.value import NULL_ID, id_from_stored_value
from raftdoc.errors import InvalidQuery, RaftdocError
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE
from raftdoc.limits import DOCUMENT_BYTES_MAX, FILTER_DEPTH_MAX, MIB
from raftdoc.primitives.records import FrozenRecord
from raftdoc.query.context import EPOCH, REQUEST_STEPS_MAX, STEPS_PER_PAUSE, EvaluationContext
from raftdoc.query.expressions.calendar import tagged_now
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.named import extract_filter_id, is_id_only_filter
from raftdoc.query.filters.normal import normalize_filter
from raftdoc.query.filters.portable import extract_portable_conditions, is_portable
from raftdoc.query.filters.shapes import prepare_filter
from raftdoc.query.filters.text import TEXT_METADATA
from raftdoc.query.plans.inline_cost import can_run_inline, has_too_many_parts
from raftdoc.query.prepared_cache import CacheSlot
from raftdoc.query.projections.projection import Projection, parse_projection
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.frames import find_frame_slot
from raftdoc.query.reads.prefixes import ResultPrefix
from raftdoc.query.reads.text_search import prepare_text_filter
from raftdoc.query.sort import SORT_BY_DISTANCE, Sort, exact_id_first_sort, parse_sort
from raftdoc.query.spec_size import PORTABLE_QUERY_LIMITS, SHORT_QUERY_LIMITS, is_within_size_limits
from raftdoc.query.updates.update import Update, may_compare_strings, parse_encoded_update, parse_update
from raftdoc.query.updates.upsert import build_upsert_document
from raftdoc.query.values.collation import Collation, contains_string, is_simple, parse_collation
from raftdoc.read_sets.collations import drop_string_conditions
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import ChangeKind, EncodedChange, ReturnDocument, WriteStep
from raftdoc.statemachine.effort import effort_of_change, effort_of_splice

STEP_EFFORT_MAX = 300
"""A change with a higher estimated effort is computed here even if the state machine could do it, because a chunk has
up to 128 changes.
"""
CHANGE_BYTES_MAX = 1 * MIB
"""A larger update or replacement is computed here. Otherwise every replica would parse it while other writes wait."""
INLINE_VALUES_MAX = 500
"""The maximum number of values in a filter and an update that are parsed on the event loop. That takes about 3 ms."""
ID_PATH = ("_id",)
CURRENT_DATE = "$currentDate"


DecodedVersions: TypeAlias = tuple[dict[str, Any], dict[str, Any]]
"""A document before and after a write."""


class UpdateSpec(FrozenRecord, kw_only=True, frozen=True):
    """An update or a deletion, as the caller sent it.

    The pointers in errors refer to the fields `filter`, `update_step` and so on.
    """

    filter: JsonValue
    update: JsonValue = None
    array_filters: JsonValue = None
    is_delete: bool = False
    upsert: bool = False
    multi: bool = False
    atomic: bool = False
    """With `multi`: change all documents in one command, or none."""
    sort: JsonValue = None
    """Without `multi`: selects which of several matching documents is changed."""
    answer: ReturnDocument = ReturnDocument.NONE
    projection: JsonValue = None
    """The projection of the document in the response."""
    new_id: DocumentId = ""
    """The id of an upserted document, if neither the filter nor the update provides one."""
    is_new_id_random: bool = False
    """Whether `new_id` was generated at random.

    If so, its last digits may be changed, so that the id hashes to the same shard as the document's shard key value.
    This field is not sent to other nodes.
    """
    named: DocumentId | None = None
    """Set if the caller addressed the document by this id alone. A missing document is then an error."""
    if_match: int | None = None
    """The revision that the single document must have."""
    bytes_max: int = DOCUMENT_BYTES_MAX
    is_share: bool = False
    """True if this is one shard's share of the request. Rejections are then counted, and reported together by the
    caller.
    """
    collection_id: int | None = None
    """For a share, or the rest of a change after a split: the id that the collection must have."""
    own_filter: JsonValue = None
    """The filter as the caller sent it, if `restrict_to` has added the caller's grants to `filter`."""
    is_refusal_final: bool = False
    """For one document: whether a rejection that a node has decided outside the log is also recorded under the key."""
    refusal: str | None = None
    """For one document: the reason why the write must be rejected now. An earlier attempt's
    outcome takes precedence.
    """
    following: tuple[UpdateSpec, ...] = ()
    """For one document: the caller's next statements, each for one document and returning none. Some of them may be
    executed together with this one (`statement_batch`).
    """
    is_ordered: bool = False
    """Whether each of `following` must take effect after the statements before it."""
    collation: JsonValue = None
    """None means the collection's default collation."""
    covered: tuple[ProcessedRange, ...] = ()
    """For a multi-document change: the documents to skip, because they were processed before a split."""
    stops_at_rejection: bool = False
    """For a multi-document change: whether the documents after one that rejects it stay unchanged, as in MongoDB."""
    is_short: bool = False
    """Whether the statement's command is known to be short enough to parse on the event loop.

    This field is not sent to other nodes.
    """

    @property
    def is_collated(self) -> bool:
        """Whether the request specifies a collation other than the simple one."""
        return not is_simple(self.collation)

    @property
    def uses_default_collation(self) -> bool:
        """Whether the statement names no collation, so that the collection's default collation applies.

        The id of a document that is addressed by id alone (`named`) is compared exactly in any case.
        """
        return self.collation is None

    @property
    def compares_strings(self) -> bool:
        """Whether a collation can affect the statement's result, apart from the match on `_id`."""
        assert isinstance(self.filter, dict)
        conditions = [condition for path, condition in self.filter.items() if path != "_id"]
        update = self.update if self.has_operators and isinstance(self.update, dict) else {}
        return contains_string([conditions, self.array_filters]) or may_compare_strings(update)

    @property
    def has_operators(self) -> bool:
        """Whether the update consists of operators. False for a deletion, a replacement and a pipeline."""
        return isinstance(self.update, dict) and next(iter(self.update), "").startswith("$")

    @property
    def may_store_time(self) -> bool:
        """Whether the update has `$currentDate`, or is a pipeline, which may use `$$NOW`."""
        return isinstance(self.update, list) or (isinstance(self.update, dict) and CURRENT_DATE in self.update)

    @property
    def single_target_id(self) -> DocumentId | None:
        """The only id that the filter can match, or None if it names no id or the collation lets other ids match.

        Safety: this reads the filter as it is written. It decides which shard records the request's key, and all
        releases must agree on that.
        """
        id = extract_filter_id(self.filter)
        is_ambiguous = self.collation is not None and self.named is None and self.is_collated and contains_string(id)
        return None if is_ambiguous else id

    @property
    def grant_conditions(self) -> JsonValue:
        """The conditions that `restrict_to` has added.

        Safety: no collation may apply to them, as it could widen them.
        """
        match self.filter:
            case {"$and": [*granted, _]} if self.own_filter is not None:
                return {"$and": granted}
        return {}

    def check_not_rejected(self) -> None:
        if self.refusal is not None:
            raise InvalidQuery(self.refusal, pointer="", mongo_code=BAD_VALUE)

    def restrict_to(self, filter: JsonValue) -> UpdateSpec:
        """Return a copy restricted to the documents that the caller may change.

        `filter` includes the caller's grants.
        """
        return self if filter is self.filter else self._replace(filter=filter, own_filter=self.filter, is_short=False)

    @property
    def reveals_document(self) -> bool:
        """Whether the response or extra comparisons reveal more about a document than the filter does."""
        return self.answer is not ReturnDocument.NONE or self.array_filters is not None or self.is_collated


def is_slow_to_parse(specs: Sequence[UpdateSpec]) -> bool:
    """Return whether statements of one command have to be parsed in a thread."""
    if all(map(attrgetter("is_short"), specs)):
        return False
    parts = [part for spec in specs for part in (spec.filter, spec.update, spec.array_filters, spec.projection) if part]
    return has_too_many_parts(parts, INLINE_VALUES_MAX)


class MatchedDocument:
    """A document that matched the filter, as it was when it was read."""

    __slots__ = ("_document", "body", "effort", "key", "revision", "size")

    def __init__(
        self, key: bytes, revision: int, body: bytes, effort: int = 0, document: dict[str, JsonValue] | None = None
    ) -> None:
        self.key = key
        self.revision = revision
        self.body = body
        self.size = len(body)
        self.effort = effort
        """The estimated cost of the change in the state machine: see `statemachine.effort`."""
        self._document = document

    @property
    def document(self) -> dict[str, JsonValue]:
        """The decoded body. Most updates never need it on this node."""
        if self._document is None:
            self._document = decode_json(self.body)
        return self._document

    @property
    def id(self) -> DocumentId:
        """The id as it appears in the document. A key does not distinguish 1 from 1.0."""
        if not self.body and self._document is None:
            # The search returned only the document's key, not its body, so the id has to be decoded from the key.
            return decode_id_key(self.key)
        return check_id(orjson.loads(id_json(self.body)) if self._document is None else self._document["_id"])


class DocumentEffect(FrozenRecord, frozen=True):
    """What a statement does to one document."""

    id: DocumentId
    key: bytes
    before: bytes | None
    """The document before the statement, or None if an upsert creates it."""
    after: bytes | None
    """The document after the statement, or None if it is deleted. It may equal `before`."""
    decoded: DecodedVersions | None = None
    """`before` and `after` in decoded form, if a single-document update has already decoded them."""


class UpdatePlan:
    def __init__(self, spec: UpdateSpec, now_ms: int, seed: int = 0, *, is_any_size: bool = False) -> None:
        """Parse and validate the request.

        `seed` is for `$rand`: requests with the same seed draw the same numbers. `is_any_size` means that the change
        must run in the state machine, however large it is.

        Raises:
            InvalidQuery: the filter, the update, the array filters or the sort is not valid.
        """
        self.spec = spec
        self.now_ms = now_ms
        self._seed = seed
        self._rested_at = REQUEST_STEPS_MAX
        collation = None if spec.collation is None else parse_collation(spec.collation, "/collation")
        self.sort: Sort | None = None
        self.sorts_by_metadata = False
        self._own_filter: Filter | None = None
        self._projection: Projection | None = None
        self.only_id_key = _extract_only_id_key(spec)
        """Set if the id alone selects the document. The filter is then parsed only if it is needed, which is rare."""
        self.normal_filter = spec.filter
        """The filter that commands carry. It is in normal form, unless it has only the id."""
        if self.only_id_key is None:
            self._parse_selection(collation if spec.named is None else None)
        self._update: Update | None = None
        self._is_brief_pipeline = False
        self.written_fields: Set[str] | None = None
        """The top-level fields that the change may write, or None if it may write any."""
        self.estimated_growth_bytes = 0
        """The approximate number of bytes by which a document may grow: the size of the update."""
        if not spec.is_delete:
            text = encode_json(spec.update)
            self._update, self._is_brief_pipeline = _parse_update(spec, text, collation)
            self.written_fields, self.estimated_growth_bytes = self._update.written_fields, len(text)
            if spec.multi and self._update.is_replacement:
                detail = (
                    "an update of many documents needs operators or a pipeline: a replacement can only be used for "
                    "one document"
                )
                raise InvalidQuery(detail, pointer="/update", mongo_code=FAILED_TO_PARSE)
        self._upserted: DocumentEffect | None = None
        self.runs_in_state_machine = self._can_run_in_state_machine(is_any_size=is_any_size)
        """Whether the state machine executes the change itself. Otherwise the new document is computed here."""

    def _parse_selection(self, collation: Collation | None) -> None:
        """Parse the filter, the sort and the projection."""
        spec = self.spec
        # Parse the caller's own filter first, so that an error's pointer refers to the request.
        self._own_filter = own = None if spec.own_filter is None else prepare_filter(spec.own_filter, collation)
        if own is None:
            self.filter = prepare_filter(spec.filter, collation)
        else:
            self.filter = own.restrict_to(prepare_filter(spec.grant_conditions))
        self.normal_filter = self.filter.spec if own is None else normalize_filter(spec.filter)
        self._placing = own or self.filter
        if spec.sort is not None or spec.projection is not None:
            # With `$text`, the sort may read the score.
            slot = None if self.filter.text else find_frame_slot("write", spec.sort, spec.projection, spec.collation)
            slot = slot or CacheSlot()
            slot.entry = slot.entry or _parse_frame(spec, self.filter, collation)
            self.sort, self.sorts_by_metadata, self._projection = slot.entry
        if self.sorts_by_metadata:
            self.filter = self.filter.with_score_output()
        elif self.sort is None and self.filter.near_node is not None and not spec.multi:
            self.sort, self.filter, self.sorts_by_metadata = SORT_BY_DISTANCE, self.filter.with_distance_output(), True
        if collation is not None and not (self.sort and self.sort.fields):
            self.sort = exact_id_first_sort(self._placing.spec, collation)
        if self._projection is not None:
            self._projection.check_filter(self.filter)

    @cached_property
    def filter(self) -> Filter:
        return prepare_filter(self.spec.filter)

    @cached_property
    def _placing(self) -> Filter:
        """The filter that determines the element for the positional `$`. It excludes the caller's grants."""
        return self.filter

    @cached_property
    def has_portable_filter(self) -> bool:
        return is_within_size_limits(self.normal_filter, PORTABLE_QUERY_LIMITS) and is_portable(self.filter.root)

    @property
    def reads_context(self) -> bool:
        """Whether the statement's result may depend on the current time or on random numbers."""
        if self._update is not None and self._update.reads_time:
            return True
        return self.only_id_key is None and (self.filter.uses_expressions or self._projection is not None)

    @cached_property
    def context(self) -> EvaluationContext:
        """The context of all evaluations on this node. A change that runs in the state machine needs none."""
        return EvaluationContext(now=tagged_now(self.now_ms) if self.reads_context else EPOCH, seed=self._seed)

    @property
    def is_filter_cheap(self) -> bool:
        """Whether the filter is cheap enough to evaluate on the event loop, for documents of ordinary size."""
        return (self.only_id_key is None and self.filter.is_brief) or self._has_short_filter

    @cached_property
    def _has_short_filter(self) -> bool:
        return can_run_inline(self.normal_filter)

    @property
    def is_change_cheap(self) -> bool:
        """Like `is_filter_cheap`, for the change."""
        return self.runs_in_state_machine or self._is_brief_pipeline

    @property
    def is_entirely_cheap(self) -> bool:
        """Like `is_filter_cheap`, but also covers the change and the projection."""
        projection = self.spec.projection
        return self.is_filter_cheap and self.is_change_cheap and (projection is None or can_run_inline(projection))

    @cached_property
    def revision_checked_changes(self) -> list[EncodedChange]:
        """Like `encoded_changes`, but for steps that each expect a revision."""
        return self._encode_changes(is_settled=True)

    @property
    def uses_position(self) -> bool:
        """Whether the update has the positional `$`, and so needs the filter."""
        return self._update is not None and self._update.uses_position

    def to_find_body(self) -> dict[str, Any]:
        """Return the body of a find for the documents that the statement targets."""
        spec = self.spec
        if spec.sort is None and spec.collation is None and spec.own_filter is None:
            return {"filter": self.normal_filter}
        body = {"filter": self.normal_filter, "sort": spec.sort, "collation": spec.collation}
        # The caller's grants add conditions to the filter. These are normally sent as part of `filter`, but go into
        # `exact_filter` in two cases. If the statement has a collation, the collation would make the conditions match
        # more documents. If the conditions test `_id`, they would change which match comes first.
        if spec.own_filter is not None and (spec.is_collated or b'"_id"' in encode_json(spec.grant_conditions)):
            body |= {"filter": spec.own_filter, "exact_filter": spec.grant_conditions}
        elif spec.own_filter is not None:
            body["filter"] = spec.filter
        return {name: value for name, value in body.items() if value is not None}

    def to_find_query(self, limit: int, bytes_max: int) -> FindQuery | None:
        """Return the query for the statement's documents, built from the filter and sort that are already parsed.

        Return None if the query cannot be built from the filter and sort alone. The caller must then parse the result
        of `to_find_body`.
        """
        spec, filter = self.spec, self.filter
        is_search = filter.text is not None or filter.spatial is not None
        if is_search or self.sorts_by_metadata or spec.collation is not None or spec.own_filter is not None:
            return None
        return FindQuery(
            filter=filter,
            is_known_brief=spec.sort is None and self.is_filter_cheap,
            sort=self.sort if self.has_sort else None,
            is_last_page=limit == 1,
            limit=limit,
            bytes_max=bytes_max,
        )

    def has_same_matches(self, changed: Set[str] | None) -> bool:
        """Return whether the matches and their order stay the same if the top-level fields `changed` are modified."""
        if changed is None or self.only_id_key is not None:
            return changed is not None
        if (tested := self.filter.fields) is None or self.sorts_by_metadata or not changed.isdisjoint(tested):
            return False
        return self.sort is None or changed.isdisjoint([field.path[0] for field in self.sort.fields])

    def _can_run_in_state_machine(self, *, is_any_size: bool) -> bool:
        update = self._update
        if self.estimated_growth_bytes > CHANGE_BYTES_MAX and not is_any_size:
            return False
        if update is None or not update.is_portable:
            return update is None
        # The state machine would take the position for `$` from the guard, which also includes the grants' conditions.
        return not update.uses_position or (self.has_portable_filter and self._own_filter is None)

    def estimate_effort(self, body: bytes) -> int:
        """Return the estimated cost of changing a document in the state machine."""
        if self._update is None or not self.runs_in_state_machine:
            return 0
        change, split = self.revision_checked_changes[0], self._update.split_document(body, self.filter)
        return effort_of_change(change, body) if split is None else effort_of_splice(change, body, split)

    def count_and_should_yield(self) -> bool:
        """Record that a document has been processed. Return whether to yield to the event loop before the next one."""
        budget = self.context.budget
        budget.start_next_document()
        # A pipeline consumes its own pause points while it runs on one document, so count the steps here.
        is_due = self._rested_at - budget.steps_left > STEPS_PER_PAUSE
        if is_due:
            self._rested_at = budget.steps_left
        return is_due

    def matches(self, document: dict[str, JsonValue]) -> bool:
        """Return whether a document matches, or False if only the text index can tell, and no query has bound it.

        Call `count_and_should_yield` before the next document.
        """
        text = self.filter.text
        return (text is None or text.test is not None) and self.filter.matches(document, self.context)

    def bind_to_query(self, reader: DocumentReader, context: EvaluationContext) -> Generator[None, None, None]:
        """Let a query evaluate the filter with this plan's time, and `$text` as the collection's index does.

        Yields at pause points.
        """
        if self.filter.uses_expressions:
            # Otherwise a document could match in one query of a search, and never in the next.
            context.now = self.context.now
        if self.filter.text is not None:
            self.filter = yield from prepare_text_filter(self.filter, reader, context.budget)

    def may_sort_later(self, found: MatchedDocument, queried: MatchedDocument) -> bool:
        """Return whether a document may now sort after `queried`, the version that a query found first."""
        if self.sorts_by_metadata:
            return found.body != queried.body
        return self.sort is not None and self.sort.key(found.document) > self.sort.key(queried.document)

    def project(self, document: bytes, *, before: bytes | None = None) -> bytes:
        """Return a document (JSON, or null) as it appears in the response, after the projection.

        When calling this before the write, pass the version that matched the filter as `before`.

        Raises:
            InvalidQuery: an expression in the projection fails on a value of the document, or its positional `$` would
                return a different element than the one that matched.
        """
        if self._projection is None or document == b"null":
            return document
        self.count_and_should_yield()
        decoded = decode_json(document)
        if before is not None and self.spec.answer is ReturnDocument.AFTER:
            self._projection.check_same_element(decode_json(before), decoded, self._placing, self.context)
        return encode_json(self._projection.apply(decoded, self._placing, self.context))

    @property
    def must_project_before_write(self) -> bool:
        """Whether the response has to be computed before anything is written, because the projection can fail."""
        is_shown = self.spec.answer is not ReturnDocument.NONE
        return is_shown and self._projection is not None and self._projection.may_raise

    def build_returned_document(self, effect: DocumentEffect) -> bytes:
        """Return the projected document for the response, from before or after the change. It may be JSON null."""
        if self.spec.answer is ReturnDocument.BEFORE:
            return self.project(effect.before or b"null")
        return self.project(effect.after or b"null", before=effect.before)

    def check_projection(self, found: MatchedDocument | None) -> None:
        """Check that the response can be computed. Pass None if nothing was found and an upsert creates a document.

        Raises:
            InvalidQuery: see `project`.
            UpdateRefused: the change cannot be applied to the document.
        """
        if self.spec.answer is ReturnDocument.BEFORE:
            self.project(b"null" if found is None else found.body)
        else:
            self.build_returned_document(self.compute_effect(None if found is None else found.body))

    def encoded_changes(self) -> list[EncodedChange]:
        """Return the changes that the steps of this plan refer to."""
        return self._encode_changes(is_settled=self.only_id_key is not None or is_id_only_filter(self.normal_filter))

    def changes_used_by(self, steps: Sequence[WriteStep]) -> list[EncodedChange]:
        """Return only the changes that these steps need.

        A large new document and its update may not fit in one command together.
        """
        using = [step for step in steps if update_steps.change_position_of(step) is not None]
        if not using:
            return []
        return self.encoded_changes() if any(step[2] is None for step in using) else self.revision_checked_changes

    def _encode_changes(self, *, is_settled: bool) -> list[EncodedChange]:
        if not self.runs_in_state_machine:
            return []
        # If a step's key or revision already implies the filter, omit the guard, so that no replica has to parse and
        # match it.
        guard = self.normal_filter if (self.uses_position or not is_settled) and self.has_portable_filter else None
        body = {} if self._update is None else self.spec.update
        return [update_steps.encode_change(ChangeKind.UPDATE, body, array_filters=self.spec.array_filters, guard=guard)]

    @property
    def can_be_guarded(self) -> bool:
        """Whether the state machine can change a found document at any revision that still matches."""
        is_by_filter_alone = self.sort is None and self.spec.if_match is None and not self.must_project_before_write
        return is_by_filter_alone and self.runs_in_state_machine and self.has_portable_filter

    @property
    def has_sort(self) -> bool:
        return self.sort is not None and (bool(self.sort.fields) or self.sort.first_id is not None)

    @property
    def can_check_search(self) -> bool:
        """Whether there is a search for apply to validate: the filter does not name the only possible match."""
        return self.spec.single_target_id is None

    def build_search_condition(self, found: MatchedDocument | None) -> bytes | None:
        """Return the `SearchCheck.condition` of a search with this result."""
        condition: Any = drop_string_conditions(self.normal_filter) if self.spec.is_collated else self.normal_filter
        if not self.has_portable_filter:
            condition = extract_portable_conditions(condition) or {}
        is_by_fields = not (self.spec.is_collated or self.sorts_by_metadata)
        if found is not None and self.sort is not None and is_by_fields and not self.sort.is_natural:
            prefix = ResultPrefix(condition, self.sort, 0, 1, shows_order=True).build_filter_up_to(found.document)
            # A short filter has fewer parts than bytes, which are much faster to count.
            is_short = len(encode_json(prefix)) <= SHORT_QUERY_LIMITS.part_count
            condition = prefix if is_short or is_within_size_limits(prefix, SHORT_QUERY_LIMITS) else condition
        text = encode_json(condition)
        return None if not condition or is_too_deep(condition, text, depth_max=FILTER_DEPTH_MAX) else text

    def build_guarded_step(self, key: bytes) -> WriteStep:
        """Return a filter-guarded step for a contended document. Requires `can_be_guarded`."""
        return update_steps.delete_step(key, change=0) if self._update is None else update_steps.update_step(key)

    def competes_for(self, document: dict[str, JsonValue]) -> bool:
        """Return whether the filter matches a document.

        Return False if that is too expensive to check on the event loop.
        """
        return self.is_filter_cheap and self.filter.text is None and self.filter.matches(document)

    def build_by_id_step(self, key: bytes | None = None) -> WriteStep | None:
        """Return a step that runs entirely in the state machine, or None.

        The filter must name the id and be portable. If the caller gives the id's `key`, that id may also be null.
        """
        if not self.runs_in_state_machine or self.spec.multi:
            return None
        if self.must_project_before_write or self.spec.refusal is not None or self.spec.collation is not None:
            return None
        key = key or self.only_id_key or _id_key_or_none(find_fixed_id(self.filter))
        if key is None or not (self.only_id_key or self.has_portable_filter):
            return None
        expected = self.spec.if_match
        if self._update is None:
            return update_steps.delete_step(key, expected=expected, change=0)
        try:
            base = self._build_upsert_base() if self.spec.upsert else None
        except RaftdocError:
            # The error matters only if the document is missing. An existing document may well match two values for one
            # path.
            return None
        if base is not None and id_key(base["_id"]) != key:  # type: ignore[arg-type]  # checked by _base
            return None
        return update_steps.update_step(key, expected=expected, base=None if base is None else encode_json(base))

    def build_step(self, found: MatchedDocument) -> WriteStep:
        """Return the step for a matched document, conditional on its revision being unchanged.

        Call `count_and_should_yield` before the next document.

        Raises:
            UpdateRefused: the update is computed here, and cannot be applied to the document.
        """
        if self._update is None:
            return update_steps.delete_step(found.key, expected=found.revision)
        if self.runs_in_state_machine:
            if found.effort > STEP_EFFORT_MAX:
                with suppress(RaftdocError):
                    # If the change fails here, leave it to the state machine to reject it.
                    return self.build_effect_step(self.compute_effect(found.body), found.revision)
            return update_steps.update_step(found.key, expected=found.revision)
        return self.build_effect_step(self.compute_effect(found.body), found.revision)

    def compute_effect(self, before: bytes | None) -> DocumentEffect:
        """Apply the statement to a matching document. If `before` is None, compute the insert of an upsert.

        A caller that loops over documents must call `count_and_should_yield` between them, to reset the work budget.

        Raises:
            UpdateRefused: the update cannot be applied to the document.
            InvalidQuery, InvalidId: the filter and the update of an upsert do not produce a valid document.
        """
        if before is None:
            made = self._apply_update(self._upsert_fields_from_filter(), is_insert=True)
            # Add the new id after the update, because a pipeline may recognize a new document by its missing `_id`.
            made = {"_id": id_to_json_value(self.spec.new_id), **made}
            id = check_id(made["_id"])
            return DocumentEffect(id, id_key(id), None, document_from_value(made, bytes_max=self.spec.bytes_max).normal)
        update = self._update
        needs_only_id = update is None or update.is_replacement
        document = {"_id": orjson.loads(id_json(before))} if needs_only_id else decode_json(before)
        id = id_from_stored_value(document["_id"])
        if update is None:
            return DocumentEffect(id, id_key(id), before, None)
        changed = self._apply_update(document, is_insert=False)
        after = document_from_value(changed, bytes_max=self.spec.bytes_max).normal
        decoded = None if needs_only_id or self.spec.multi else (document, changed)
        return DocumentEffect(id, id_key(id), before, with_id(after, id), decoded)

    def build_effect_step(self, effect: DocumentEffect, expected: int | None = None) -> WriteStep:
        """Return the write step that stores `effect`, on condition that the document still has the `expected` revision.

        The step carries the whole new document, but change feeds still report an update as an update, not a
        replacement.
        """
        key, before, after = effect.key, effect.before, effect.after
        if after is None:
            return update_steps.delete_step(key, expected=expected)
        if before is None:
            # Use a replace step, because an insert step would neither create the collection nor return the document.
            return update_steps.replace_step(key, after, expected=0, upsert=True)
        assert self._update is not None
        if self._update.is_replacement:
            return update_steps.replace_step(key, after, expected=expected)
        return update_steps.precomputed_update_step(key, after, expected=expected, paths=self._update.paths)

    def build_upsert_step(self) -> tuple[WriteStep, DocumentId]:
        """Return the step that creates the new document unless its id exists by then, and that id.

        Raises:
            InvalidQuery, InvalidId: the filter and the update do not produce a valid document.
        """
        if self.runs_in_state_machine:
            base = self._build_upsert_base()
            id_ = check_id(base["_id"])
            return update_steps.update_step(id_key(id_), expected=0, base=encode_json(base)), id_
        self._upserted = self.compute_effect(None)
        return self.build_effect_step(self._upserted), self._upserted.id

    def upserted_document(self) -> bytes:
        """Return the document that the step from the last `build_upsert_step` call inserts.

        If that call has computed the document, the cached copy is returned, because `$rand` would give other values in
        a second computation.
        """
        after = (self._upserted or self.compute_effect(None)).after
        assert after is not None
        return after

    def _upsert_fields_from_filter(self) -> dict[str, JsonValue]:
        """Return the fields that an upserted document takes from the filter."""
        assert self._update is not None
        own, id_only = self._own_filter, self._update.is_replacement
        if own is None:
            return build_upsert_document(self.filter.root, id_only=id_only)
        return build_upsert_document(own.root, id_only=id_only, granted=self.filter.root)

    def _build_upsert_base(self) -> dict[str, JsonValue]:
        """Return the document that an upsert starts from, including its final `_id`."""
        assert self._update is not None
        base = self._upsert_fields_from_filter()
        if "_id" not in base:
            made = self._apply_update(base, is_insert=True)
            base = {"_id": made.get("_id", id_to_json_value(self.spec.new_id)), **base}
        check_id(base["_id"])
        document_from_value(base, bytes_max=self.spec.bytes_max)
        return base

    def _apply_update(self, document: dict[str, JsonValue], *, is_insert: bool) -> dict[str, JsonValue]:
        assert self._update is not None
        bytes_max = json_bytes_max(self.spec.bytes_max)
        filter = self._placing if self._update.uses_position else None
        return self._update.apply(
            document, filter=filter, context=self.context, is_insert=is_insert, bytes_max=bytes_max
        )


def _parse_frame(
    spec: UpdateSpec, filter: Filter, collation: Collation | None
) -> tuple[Sort | None, bool, Projection | None]:
    """Return the sort, whether it reads metadata, and the projection."""
    reading = SpecParseState(collation)
    if filter.text is not None:
        reading.metadata = TEXT_METADATA
    sort = None if spec.sort is None else parse_sort(spec.sort, "/sort", collation, reading)
    projection = None
    if spec.projection is not None:
        projection = parse_projection(spec.projection, "/projection", reading=SpecParseState(collation))
    return sort, bool(reading.metadata_read_count), projection


def _parse_update(spec: UpdateSpec, text: bytes, collation: Collation | None) -> tuple[Update, bool]:
    """Return the update, and whether it is a pipeline that is cheap enough for the event loop."""
    stages = spec.update if isinstance(spec.update, list) else None
    if collation is None and stages is None:
        return parse_encoded_update(spec.update, text, spec.array_filters), False
    slot = None if stages is None else find_frame_slot("update", stages, spec.array_filters, spec.collation)
    slot = slot or CacheSlot()
    # Each further stage of a pipeline can multiply the size of the document.
    parsed: tuple[Update, bool] = slot.entry or (
        parse_update(spec.update, spec.array_filters, "/update", collation=collation),
        stages is not None and len(stages) == 1 and can_run_inline(stages),
    )
    slot.entry = parsed
    return parsed


def _extract_only_id_key(spec: UpdateSpec) -> bytes | None:
    """Return the key of the id that a request names, if it selects its document by nothing else."""
    if not isinstance(spec.filter, dict) or len(spec.filter) != 1 or "_id" not in spec.filter:
        return None
    if not (spec.sort is None and spec.projection is None and spec.collation is None and spec.own_filter is None):
        return None
    id = extract_filter_id(spec.filter)
    # Null is left to the search, as in `_id_key_or_none`.
    return None if id is None or id is NULL_ID else id_key(id)


def find_fixed_id(filter: Filter) -> ValueOrMissing:
    """Return the value that `_id` must have in every match, or MISSING."""
    # Check the cheap `fields` first, because `fixed_value` has to build the filter's syntax tree.
    fields = filter.fields
    return filter.fixed_value(ID_PATH) if fields is None or "_id" in fields else MISSING


def _id_key_or_none(value: ValueOrMissing) -> bytes | None:
    """Return a value's id key, or None if the value cannot be an id."""
    if value is MISSING or value is None or isinstance(value, list) or (is_object(value) and not can_be_id(value)):
        return None
    return id_key(value)
