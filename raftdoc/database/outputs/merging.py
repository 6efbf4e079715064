"""$merge: computes the write for each pipeline document, given the document that it matches in the collection."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Any, Final, NamedTuple

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.database.outputs.spec import OutputStage, WhenMatchedPipeline
from raftdoc.database.reads.queries import TRIAL_WRITE_MARKER
from raftdoc.database.statements.commits import TransactionWrite
from raftdoc.database.statements.items import BulkItem
from raftdoc.database.store import DocumentStore, find_first_page, get_document_or_none
from raftdoc.database.transactions.transactions import encode_transaction
from raftdoc.document import DocumentId, JsonValue, check_id, document_from_value, encode_json, id_key
from raftdoc.document.path import MISSING, Path, is_array_index, values_at
from raftdoc.document.pieces import decode_json
from raftdoc.errors import DuplicateKey, InvalidQuery, NotFound, PreconditionFailed, UpdateRefused, suppress_missing
from raftdoc.errors.mongo_codes import IMMUTABLE_FIELD
from raftdoc.limits import ATOMIC_BATCH_BYTES_MAX, MIB
from raftdoc.query.context import EvaluationContext, QueryBudget
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.query.expressions.expression import evaluate
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.operators import is_operator_object
from raftdoc.query.plans.inline_cost import LARGE_DOCUMENT_BYTES
from raftdoc.query.reads.answers import ReadSteps, make_find_work
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import parse_find
from raftdoc.query.updates.pipeline import run_update_pipeline
from raftdoc.query.values.collation import Collation, with_collation
from raftdoc.query.values.order import identity_key
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.requests import Request
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.outcome import StoredDocument

INSERT_RECHECKS_MAX: Final = 3
CONCURRENT_READS_MAX: Final = 64
READ_BATCH_BYTES: Final = MIB
"""The target size of one batch of reads. Fewer documents are read concurrently if the previous ones were large."""
NO_MATCH_ERROR_CODE: Final = 13113
"""MongoDB's error code for a document that $merge was required to find, but did not."""
MISSING_ON_FIELD_ERROR_CODE: Final = 51132
"""MongoDB's error code for a document that lacks one of the fields in `on`."""
NO_UNIQUE_INDEX_ERROR_CODE: Final = 51183
"""MongoDB's error code for `on` fields that no unique index covers."""


class OutputDocument(NamedTuple):
    """A document that the pipeline has returned."""

    sort_key: bytes
    """All attempts write the documents in this order."""
    id: DocumentId
    text: bytes
    has_own_id: bool
    """False if the pipeline returned no id, and one was generated in case the document is inserted."""

    def build_put(self) -> BulkItem:
        """Return the write that stores this document, replacing any document with the same id."""
        return BulkItem(
            self.id, update_steps.replace_step(id_key(self.id), self.text, upsert=True), None, len(self.text)
        )


def required_verbs(output: OutputStage) -> tuple[Verb, ...]:
    """Return the rights that the caller needs on a matched document.

    A `whenMatched` pipeline also needs the right to read, because an expression can reveal values by failing on them.
    """
    return (Verb.WRITE, Verb.READ) if isinstance(output.matched, WhenMatchedPipeline) else (Verb.WRITE,)


def merge_key_of(output: OutputStage, document: dict[str, Any]) -> list[JsonValue]:
    """Return the values of a document's `on` fields, by which its counterpart in the collection is found.

    Raises:
        InvalidQuery: a value is missing or null, or its path contains an array.
    """
    return [_extract_key_value(output, document, path) for path in output.on]


def _extract_key_value(output: OutputStage, document: dict[str, Any], path: Path) -> JsonValue:
    values = values_at(document, path, expand_leaf=False)
    if len(values) != 1 or values[0] in (MISSING, None) or isinstance(values[0], list):
        is_missing = all(value in (MISSING, None) for value in values)
        fault = "without a value there" if is_missing else "with an array on that path"
        detail = f"$merge finds documents by {'.'.join(path)}, and the pipeline has returned one {fault}"
        raise InvalidQuery(detail, pointer=f"{output.pointer}/on", mongo_code=MISSING_ON_FIELD_ERROR_CODE)
    value: JsonValue = values[0]
    return value


class MergeExecutor:
    """The state of one request's $merge."""

    def __init__(self, store: DocumentStore, request: Request, output: OutputStage, bytes_max: int) -> None:
        """Raises AccessDenied if the caller may not write to the target collection."""
        self._store = store
        self._output = output
        self._bytes_max = bytes_max
        # Read with an internal request: a caller may merge into a document without the right to read it, because
        # nothing is returned.
        self._request = store.build_internal_request(request)
        self._cancellation = request.cancellation
        verbs = required_verbs(output)
        filters = [grant_filter_of(request, verb, output.database, output.collection) for verb in verbs]
        self._row_filter = [filter_ for filter_ in filters if filter_ is not None]
        self._now = tagged_date(request.now_ms or store.wall_ms(), "")
        self._seeds = EvaluationContext(seed=store.now_ns())
        """Generates a `$rand` seed for each document."""
        self._read_count = 1
        """The number of documents to read in the next batch. It doubles as long as the documents are small."""
        self._collation = None if output.matches_by_id else output.collation
        self._doubts = Counter[bytes]()
        """For each document, how many times a cross-shard unique index has rejected it."""
        self.index: str | None = None
        """The unique index by which documents are matched, or None if they are matched by id."""

    async def check_unique_index(self) -> None:
        """Check that the `on` fields can match at most one document.

        Raises:
            InvalidQuery: no unique index has exactly these fields.
        """
        output = self._output
        if output.matches_by_id:
            return
        indexes = []
        with suppress_missing("collection"):
            indexes = await self._store.list_indexes(self._request, output.database, output.collection)
        fields = {".".join(path) for path in output.on}
        for status in indexes:
            index = status.info.definition
            # An index whose build is running or has failed does not guarantee uniqueness.
            is_unique = index.unique and index.partial is None and index.state == "ready"
            if is_unique and index.collation == output.collation and {name for name, _ in index.fields} == fields:
                self.index = index.name
                return
        detail = (
            f"$merge can find documents by {', '.join(sorted(fields))} only if a unique index has just these fields, "
            "and the collation of the pipeline"
        )
        raise InvalidQuery(detail, pointer=f"{output.pointer}/on", mongo_code=NO_UNIQUE_INDEX_ERROR_CODE)

    async def plan_transaction(
        self, made: Sequence[OutputDocument]
    ) -> tuple[Sequence[OutputDocument], list[TransactionWrite]]:
        """Return the longest prefix of `made` that fits in one transaction, and the writes for it.

        No two of the documents may match the same existing document.

        Raises:
            DuplicateKey, UpdateRefused: `whenMatched` or `whenNotMatched` is "fail", and that case occurred.
        """
        writes: list[TransactionWrite] = []
        count = byte_count = 0
        while some := made[count : count + self._read_count]:
            present = await self._read_existing_documents(some)
            largest = max([len(stored.body) for stored in present if stored is not None], default=1)
            self._read_count = max(1, min(2 * self._read_count, CONCURRENT_READS_MAX, READ_BATCH_BYTES // largest))
            budget = QueryBudget(on_loop=True)
            steps = self._compute_writes(some, present, ATOMIC_BATCH_BYTES_MAX - byte_count, budget)
            for item in await self._store.finish_steps(
                steps, budget, self._request.deadline_ns, cancellation=self._cancellation
            ):
                if item is not None:
                    byte_count += item.byte_count
                    if writes and byte_count > ATOMIC_BATCH_BYTES_MAX:
                        return made[:count], writes
                    writes.append(TransactionWrite(self._output.collection, item))
                count += 1
        return made, writes

    async def is_insert_failure_outdated(
        self, error: DuplicateKey, made: Sequence[OutputDocument], writes: Sequence[TransactionWrite]
    ) -> bool:
        """Return whether the insert that made a step fail is no longer needed, or would now succeed.

        Another writer may have inserted the counterpart after the search. The step can then fail on the id or on any
        unique index.
        """
        position = (error.pointer or "").removeprefix("/writes/").removesuffix("/insert")
        if not position.isdecimal():
            return False
        tried = writes[: int(position) + 1]
        item = tried[-1].item
        refused = next(each for each in made if update_steps.insert_step(each.id, each.text) == item.step)
        # Safety: use a single read to find either the inserted document or the counterpart. Between two reads, the
        # counterpart could appear and disappear.
        body: dict[str, Any] = {"filter": {"$and": [self._build_match_filter(refused), *self._row_filter]}}
        if self._collation is not None:
            body = {"filter": self._build_match_filter(refused), "exact_filter": {"$and": [{}, *self._row_filter]}}
        read = parse_find(self._add_collation(body | {"projection": {"_id": 1}}))
        pending = encode_transaction([], tried, bytes_max=self._bytes_max, answer=TRIAL_WRITE_MARKER)
        output, query = self._output, PreparedRead.from_request(read._replace(pending=pending), make_find_work)
        try:
            page = await self._store.run_query(
                self._request.subrequest(), output.database, output.collection, query, max_time_ms=None
            )
        except (DuplicateKey, PreconditionFailed, NotFound):
            # An earlier write of the step would now be rejected, or the collection has been dropped.
            return True
        record = self._store.record_of(output.database)
        if error.index is None or record is None or not record.parts:
            return bool(page.documents)
        # The trial run cannot see a duplicate in another shard, so retry the insert only a few times.
        self._doubts[refused.sort_key] += 1
        return bool(page.documents) and self._doubts[refused.sort_key] <= INSERT_RECHECKS_MAX

    async def _read_existing_documents(self, made: Sequence[OutputDocument]) -> list[StoredDocument | None]:
        """Return the existing document that each pipeline document matches, or None where there is no match."""
        ids = [each.id for each in made] if self._output.matches_by_id else await self._find_matching_ids(made)
        return await fan_out([self._read_matched_document(each, id) for each, id in zip(made, ids, strict=True)])

    async def _find_matching_ids(self, made: Sequence[OutputDocument]) -> list[DocumentId | None]:
        """Return the id of the existing document that each pipeline document matches by its `on` fields."""
        path, *others = self._output.on
        # A projection treats a number in a path as a field name, so it would not return the value at an array position.
        is_listed = not others and not any(map(is_array_index, path))
        values = [merge_key_of(self._output, decode_json(each.text))[0] for each in made] if is_listed else []
        # `$in` cannot be used for such values: it would match a regular expression against strings, and it rejects
        # operators.
        if not is_listed or any(map(is_operator_object, values)):
            return await fan_out([self._find_matching_id(each) for each in made])
        # Find all counterparts with one query.
        documents, is_more = await self._find_documents({".".join(path): {"$in": values}}, len(values), path)
        if is_more and 0 < len(documents) < len(values):
            # Long arrays have filled the page. Split the query, so that the documents after the page are not treated as
            # missing.
            half = len(made) // 2
            return await self._find_matching_ids(made[:half]) + await self._find_matching_ids(made[half:])
        ids: dict[Hashable, DocumentId] = {}
        key_of_value = with_collation(self._collation, identity_key)
        for document in documents:
            for value in values_at(document, path):
                ids[key_of_value(value)] = check_id(document["_id"])
        return [ids.get(key_of_value(value)) for value in values]

    async def _find_matching_id(self, made: OutputDocument) -> DocumentId | None:
        documents, _ = await self._find_documents(self._build_match_filter(made))
        return check_id(documents[0]["_id"]) if documents else None

    async def _find_documents(
        self, filter: JsonValue, limit: int = 1, path: Path = ("_id",)
    ) -> tuple[list[dict[str, Any]], bool]:
        """Return the matching documents, projected to their id and one path, and whether there are more."""
        output = self._output
        shown = {"_id": 1} if path[0] == "_id" else {"_id": 1, ".".join(path): 1}
        body = {"filter": filter, "projection": shown, "limit": limit}
        return await find_first_page(
            self._store, self._request.subrequest(), output.database, output.collection, self._add_collation(body)
        )

    def _add_collation(self, body: dict[str, Any]) -> dict[str, Any]:
        own = {} if self._collation is None else {"collation": self._collation.specification()}
        return self._store.collations.with_binary_collation(body | own)

    def _build_match_filter(self, made: OutputDocument) -> dict[str, JsonValue]:
        return {name: {"$eq": value} for name, value in self._merge_key_fields(made).items()}

    async def _read_matched_document(self, made: OutputDocument, id: DocumentId | None) -> StoredDocument | None:
        """Read a document's counterpart, which a search found under `id`.

        Return None if the caller may not write it.
        """
        output = self._output
        while id is not None:
            stored = await get_document_or_none(
                self._store, self._request.subrequest(), output.database, output.collection, id
            )
            if output.matches_by_id or await self._matches_filters(
                stored, [self._build_match_filter(made)], self._collation
            ):
                return stored if await self._matches_filters(stored, self._row_filter) else None
            # Safety: the document no longer matches, and another one may have taken its values since the search.
            id = await self._find_matching_id(made)
        return None

    async def _matches_filters(
        self, stored: StoredDocument | None, filters: Sequence[JsonValue], collation: Collation | None = None
    ) -> bool:
        if stored is None or not filters:
            return stored is not None
        filter_, body = parse_filter({"$and": [*filters]}, reading=SpecParseState(collation)), stored.body
        return await self._store.aside_if_large(len(body), lambda: filter_.matches(decode_json(body)))

    def _compute_writes(
        self,
        made: Sequence[OutputDocument],
        present: Sequence[StoredDocument | None],
        bytes_left: int,
        budget: QueryBudget,
    ) -> ReadSteps[list[BulkItem | None]]:
        """Compute the write for each document. Stop after the first one that exceeds `bytes_left`."""
        items = []
        has_pipeline = isinstance(self._output.matched, WhenMatchedPipeline)
        for each, stored in zip(made, present, strict=True):
            if stored is not None and (has_pipeline or len(each.text) + len(stored.body) > LARGE_DOCUMENT_BYTES):
                budget.on_loop = False
                yield None
            items.append(item := self._compute_write(each, stored))
            if item is not None and (bytes_left := bytes_left - item.byte_count) < 0:
                break
        yield items

    def _compute_write(self, made: OutputDocument, stored: StoredDocument | None) -> BulkItem | None:
        """Return the write for one document, or None if nothing has to be written."""
        output = self._output
        if stored is None:
            if output.missing == "fail":
                detail = f"$merge found no document for {self._format_merge_key(made)}, and whenNotMatched is fail"
                raise UpdateRefused(detail, pointer=output.pointer, mongo_code=NO_MATCH_ERROR_CODE)
            if output.missing == "discard":
                return None
            return BulkItem.for_insert(made.id, made.text)
        if output.matched == "fail":
            key = self._format_merge_key(made)
            raise DuplicateKey(f"$merge found the key {key}, and whenMatched is fail", key=key)
        if output.matched == "keepExisting":
            return None
        old = decode_json(stored.body)
        id, merged = check_id(old["_id"]), self._merge_documents(old, made)
        if "_id" in merged and id_key(check_id(merged["_id"])) != id_key(id):
            at = f"{output.pointer}/whenMatched"
            raise UpdateRefused("whenMatched cannot change the _id", pointer=at, mongo_code=IMMUTABLE_FIELD)
        # Put the stored id first and keep its type, because 7.0 also matches the id 7.
        new = document_from_value({"_id": old["_id"]} | merged | {"_id": old["_id"]}, bytes_max=self._bytes_max)
        store = update_steps.replace_step if output.matched == "replace" else update_steps.precomputed_update_step
        return BulkItem(id, store(id_key(id), new.normal, expected=stored.revision), None, len(new.normal))

    def _merge_documents(self, old: dict[str, Any], made: OutputDocument) -> dict[str, Any]:
        """Return the new contents of a matched document."""
        matched, new = self._output.matched, decode_json(made.text)
        if not made.has_own_id:
            del new["_id"]
        if isinstance(matched, WhenMatchedPipeline):
            context = EvaluationContext(now=self._now, seed=self._seeds.next_random_bits())
            values = {name: evaluate(expression, new, context) for name, expression in matched.let}
            return run_update_pipeline(matched.pipeline, old, context.with_variables(values))
        if not self._output.matches_by_id:
            # The document was matched by other fields, so it keeps its id.
            new = {**new, "_id": old["_id"]}
        return {**old, **new} if matched == "merge" else new

    def _format_merge_key(self, made: OutputDocument) -> str:
        """Return a document's `on` fields as JSON, for error messages."""
        return encode_json(self._merge_key_fields(made)).decode()

    def _merge_key_fields(self, made: OutputDocument) -> dict[str, JsonValue]:
        values = merge_key_of(self._output, decode_json(made.text))
        return {".".join(path): value for path, value in zip(self._output.on, values, strict=True)}
