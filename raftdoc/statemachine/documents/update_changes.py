"""Applies an update or a patch to a stored document, deterministically on every replica.

The only clock is log time. A change depends only on its document and the command.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from functools import partial
from typing import TypeAlias, assert_never

import orjson

from raftdoc.document import JsonValue, compare, document_from_value, encode_value, id_to_json_value, parse_document
from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES, SplitDocument
from raftdoc.document.document import RESERVED_NAME_PHRASE, json_bytes_max, validate_changed_documents
from raftdoc.document.json_writer import encode_json
from raftdoc.document.patch import PatchOperation, apply_json_patch, apply_merge_patch, parse_json_patch
from raftdoc.document.pieces import SINGLE_DECODE_BYTES_MAX, decode_json
from raftdoc.document.replay import UNTAGGED_SUFFIX, rewrite_query_for_version
from raftdoc.errors import InvalidDocument, InvalidName, InvalidQuery, PatchConflict, RaftdocError, TooLarge
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.query.context import EPOCH, EvaluationContext
from raftdoc.query.expressions.calendar import tagged_now
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.spec_size import PORTABLE_QUERY_LIMITS, SHORT_QUERY_LIMITS
from raftdoc.query.updates.update import Update, parse_encoded_update, parse_update
from raftdoc.query.values.collation import Collation
from raftdoc.statemachine.changes.log import REPLACE, UPDATE, Operation
from raftdoc.statemachine.documents.update_steps import (
    ChangeKind,
    EncodedChange,
    should_log_paths,
    split_collated_guard,
)
from raftdoc.statemachine.effort import effort_of_change, effort_of_splice

Document: TypeAlias = "dict[str, JsonValue]"


class ParsedChange:
    """A parsed change of a command. It can be applied to any number of documents."""

    __slots__ = ("_body", "_bytes_max", "_encoded", "_guard", "_kind", "_level", "_now_ms", "_parsed", "_row_filter")

    def __init__(
        self,
        encoded: EncodedChange,
        *,
        bytes_max: int,
        now_ms: int,
        level: int = CLUSTER_VERSION_MAX,
        collation: Collation | None = None,
    ) -> None:
        """Parse an encoded update or patch.

        `now_ms` is the log time, `bytes_max` the document size limit, and `level` the command's cluster version.

        `collation` is the collection's default, if the change is a COLLATED_UPDATE.

        Raises:
            InvalidRequest: the change is not valid. The proposer has already checked this.
        """
        kind, body, array_filters, guard = encoded
        self._encoded = encoded
        self._kind = ChangeKind(kind)
        self._bytes_max = bytes_max
        self._now_ms = now_ms
        self._level = level
        if self._kind is ChangeKind.UPDATE:
            body = rewrite_query_for_version(level, body)
        self._body: JsonValue = decode_json(body)
        self._guard: Filter | None = None
        self._row_filter: Filter | None = None
        """The part of the guard that consists of row filters (access rules). Set only if the change has a collation.

        Row filters are kept separate from the caller's conditions because the collation must not apply to them.
        """
        if guard is not None:
            spec, reading = orjson.loads(rewrite_query_for_version(level, guard)), None
            if collation is not None:
                (row_filters, spec), reading = split_collated_guard(spec), SpecParseState(collation)
                if row_filters:
                    self._row_filter = parse_filter({"$and": row_filters}, "/filter", limits=SHORT_QUERY_LIMITS)
            # Safety: a filter from `filters.shapes` has a request's limits, and counts fewer tests than other releases.
            self._guard = parse_filter(spec, "/filter", reading=reading, limits=SHORT_QUERY_LIMITS)
        self._parsed: Update | tuple[PatchOperation, ...] | None = None
        match self._kind:
            case ChangeKind.UPDATE | ChangeKind.COLLATED_UPDATE:
                filters = (
                    None if array_filters is None else orjson.loads(rewrite_query_for_version(level, array_filters))
                )
                limits = PORTABLE_QUERY_LIMITS
                if collation is None:
                    self._parsed = parse_encoded_update(self._body, body, filters, level, limits)
                else:
                    self._parsed = parse_update(
                        self._body, filters, "/update", level, limits=limits, collation=collation
                    )
            case ChangeKind.JSON_PATCH:
                self._parsed = parse_json_patch(self._body)
            case ChangeKind.MERGE_PATCH:
                pass
            case _:
                assert_never(self._kind)

    @property
    def is_replacement(self) -> bool:
        """Whether the change replaces the whole document, regardless of its contents."""
        return isinstance(self._parsed, Update) and self._parsed.is_replacement

    @property
    def paths(self) -> bytes:
        """See `Update.paths`."""
        return self._parsed.paths if isinstance(self._parsed, Update) else b""

    def operation_for(self, document: bytes) -> Operation:
        """Return how the change log records this change, if `document` is its result."""
        update = self._parsed
        if not isinstance(update, Update):
            return UPDATE
        if self._level >= Feature.UPDATE_PATHS and should_log_paths(update.paths, document):
            return update.paths
        return REPLACE if update.is_replacement else UPDATE

    @property
    def written_fields(self) -> Set[str] | None:
        """The top-level fields that the change may affect, or None if it may affect any."""
        return self._parsed.written_fields if isinstance(self._parsed, Update) else None

    def matches(self, document: Document) -> bool:
        """Return whether a document passes the guard."""
        if self._row_filter is not None and not self._row_filter.matches(document):
            return False
        return self._guard is None or self._guard.matches(document)

    def matches_json(self, body: bytes) -> bool:
        """Return whether a document, given as normalised JSON, passes the guard."""
        if self._row_filter is not None and not self._row_filter.matches_json(body):
            return False
        return self._guard is None or self._guard.matches_json(body)

    def parse_if_matches(self, body: bytes) -> Document | None:
        """Parse a document (normalised JSON) and return it if it passes the guard, else None."""
        if len(body) > SINGLE_DECODE_BYTES_MAX:
            return decode_json(body) if self.matches_json(body) else None
        document: Document = orjson.loads(body)
        return document if self.matches(document) else None

    def apply_to_stored(self, body: bytes, charge_effort: Callable[[int], None]) -> bytes | None:
        """Return a document after the change, or None if it does not pass the guard.

        If the change is a no-op, the result is the object `body` itself. Raises the same errors as `apply_to`.
        """
        if (split := self._split_document(body)) is not None:
            charge_effort(effort_of_splice(self._encoded, body, split))
            if (after := self._try_splice(body, split)) is not None:
                return body if after == body else after
        charge_effort(effort_of_change(self._encoded, body))
        document = self.parse_if_matches(body)
        if document is None:
            return None
        after = self.apply_to(document, is_insert=False)
        return body if after is None or (after == body and self._level >= Feature.NO_OP_UPDATES) else after

    def try_apply_to_all(
        self, bodies: list[bytes], charge_effort: Callable[[int], None], growth_bytes_max: int
    ) -> list[bytes] | None:
        """Fast path of `apply_to_stored` for many documents.

        Return None if one of them is rejected or does not pass the guard, or if together they grow too much.
        """
        update = self._parsed
        if not isinstance(update, Update):
            return None
        charge_effort(
            effort_of_change(self._encoded, b"".join([each for each in bodies if len(each) <= WIDE_DOCUMENT_BYTES]))
        )
        apply = partial(
            update.apply,
            filter=self._guard,
            context=self._build_context(update),
            is_insert=False,
            bytes_max=json_bytes_max(self._bytes_max, self._level),
        )
        results, unchecked = [], []
        try:
            for position, body in enumerate(bodies):
                if len(body) > WIDE_DOCUMENT_BYTES:
                    after = self.apply_to_stored(body, charge_effort)
                elif not self.matches(document := orjson.loads(body)):
                    return None
                elif (changed := apply(document)) is document:
                    after = body
                else:
                    after = encode_value(changed)
                    unchecked.append(position)
                if after is None or (growth_bytes_max := growth_bytes_max - max(0, len(after) - len(body))) < 0:
                    return None
                results.append(after)
            texts = [results[position] for position in unchecked]
            texts = validate_changed_documents(texts, bytes_max=self._bytes_max, level=self._level)
        except RaftdocError:
            return None
        for position, text in zip(unchecked, texts, strict=True):
            results[position] = text
        return results

    def _split_document(self, body: bytes) -> SplitDocument | None:
        """Return the input of `_try_splice`, or None if this document has to take the general path."""
        if not isinstance(self._parsed, Update) or self._level < Feature.NO_OP_UPDATES or self._row_filter is not None:
            return None
        return self._parsed.split_document(body, self._guard)

    def _try_splice(self, body: bytes, split: SplitDocument) -> bytes | None:
        """Fast path of `parse_if_matches` and `apply_to`, which copies the bulky fields without parsing them.

        Return the new document, which may equal the old `body`. Return None if the general path has to decide.
        """
        try:
            document = self.parse_if_matches(split.rest)
            if document is None:
                return None
            rest = self.apply_to(document, is_insert=False)
        except RaftdocError:
            # Budgets and error messages depend on the whole document.
            return None
        if rest is None:
            # Safety: encoding the document again would change a number such as `1e16`, which release 0.1.0 stored.
            return body
        after = split.rejoin(rest)
        return after if len(after) <= self._bytes_max else None

    def apply_to(self, document: Document, *, is_insert: bool) -> bytes | None:
        """Apply the change and return the new document as normalised JSON, or None if nothing changes.

        Raises:
            UpdateRefused, PatchConflict: the change cannot be applied to the document.
            InvalidRequest: the result is not a document, or is too large.
        """
        after = self._apply(document, is_insert=is_insert)
        if after is document:
            return None
        if not isinstance(after, dict) or after.get("_id") is not document["_id"]:
            # Check the depth first, because the comparison below recurses through all levels.
            encode_value(after)
            if not isinstance(after, dict) or "_id" not in after or compare(after["_id"], document["_id"]):
                raise PatchConflict("a document is an object, and a change keeps its _id", pointer="/_id")
        if next(iter(after)) != "_id":
            after = {"_id": document["_id"], **after}
        after["_id"] = document["_id"]
        if self._level < Feature.SIZE_WITHOUT_ID and len(encode_value(after)) > self._bytes_max:
            raise TooLarge("the document", limit=self._bytes_max)
        try:
            parsed = document_from_value(after, bytes_max=self._bytes_max, level=self._level)
        except InvalidDocument:
            if self._level < Feature.STABLE_ERROR_TEXTS:
                # Raise the same error, but with the message that the first release stores.
                parse_document(encode_value(after), bytes_max=self._bytes_max, level=self._level)
            raise
        except InvalidName as error:
            if self._level < Feature.STABLE_ERROR_TEXTS:
                error.detail = error.detail[: error.detail.rindex(RESERVED_NAME_PHRASE) + len(RESERVED_NAME_PHRASE)]
            raise
        assert parsed.id is not None
        assert parsed.id is document["_id"] or not compare(id_to_json_value(parsed.id), document["_id"]), parsed.id
        return parsed.normal

    def _build_context(self, update: Update) -> EvaluationContext:
        # Few updates read the time, so the others do not pay for formatting it.
        return EvaluationContext(now=tagged_now(self._now_ms) if update.reads_time else EPOCH)

    def _apply(self, document: Document, *, is_insert: bool) -> JsonValue:
        parsed = self._parsed
        if isinstance(parsed, Update):
            context = self._build_context(parsed)
            try:
                return parsed.apply(
                    document,
                    filter=self._guard,
                    context=context,
                    is_insert=is_insert,
                    bytes_max=json_bytes_max(self._bytes_max, self._level),
                )
            except InvalidQuery as error:
                if self._level < Feature.EXTENDED_TYPES:
                    error.detail = error.detail.replace(UNTAGGED_SUFFIX, "")
                raise
        if parsed is None:
            after = apply_merge_patch(document, self._body, level=self._level)
        else:
            after = apply_json_patch(document, parsed, bytes_max=self._bytes_max, level=self._level)
        return document if encode_value(after) == encode_json(document) else after
