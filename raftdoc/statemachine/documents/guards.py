"""Enforces row filters during apply. They limit which documents the sender of a command may write.

The filter is tested against a document both before and after the write. A stored document that does not match is
invisible to the command. If the command needs that document's id for another document, the write is rejected. A
document that exhausts the filter's evaluation budget does not match.

A new document must not pass the filter in a way that also puts it among the documents of other users. So a condition
grants nothing if it meets an array that it does not ask for, or a `metadata.folder` that contradicts a file's name.

From cluster version 6 on, a collection can have a second guard with `RulesGuard`. A document that the sender may
read is then not invisible: its write is denied. And the rules of the narrow verbs decide which changes are allowed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple

import msgpack
import orjson

from raftdoc.access.buckets import CHUNKS_SUFFIX, FOLDER_PATH, folder_of
from raftdoc.access.grants import Verb
from raftdoc.access.rights import WriteRule
from raftdoc.access.staging import name_for_grants
from raftdoc.document import JsonValue, encode_json
from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.document.path import MISSING, values_at
from raftdoc.document.replay import rewrite_query_for_version
from raftdoc.errors import InvalidRequest, TooLarge, format_for_message
from raftdoc.levels import Feature
from raftdoc.query.expressions.calendar import tagged_now
from raftdoc.query.filters.ast import All, Always, FilterNode, LeafNode
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.filters.unknown import assume_unknown, match_unexpected_array
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS, SizeLimits, check_spec_size
from raftdoc.statemachine.collection import DOCUMENT_HEADER
from raftdoc.statemachine.effort import TESTS_PER_US, UPDATE_BYTES_PER_US, estimate_element_count
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import CommandRejected
from raftdoc.statemachine.staging import StagedWrites

FILTER_CACHE_SIZE: Final = 256
SKIP_VALIDATION_GUARD: Final = ""
"""From cluster version 3 on, a guard with this collection name disables schemas and validators."""
SIZE_GUARD: Final = "$bytes"
"""The name of the guard that holds `WriteGuards.document_bytes_max`. No collection has a `$` in its name."""
TIME_GUARD: Final = "$now"
"""The name of the guard that carries the command's `$$NOW` times (`WriteGuards.times_ms`) instead of a row filter.

At cluster versions below `Feature.STATEMENT_TIMES`, the guard carries only one time.
"""
RULES_GUARD_PREFIX: Final = "$rules "
"""Followed by the name of a collection, the name of the guard that holds its `RulesGuard`."""

FORBIDDEN_DETAIL: Final = "the user may not write this document, as it is or as it would be"
ARRAY_DETAIL: Final = "the user's write filter accepts an array only where it has $all, $elemMatch or $size"
FOLDER_DETAIL: Final = "the user may write this file only if its metadata.folder is its filename up to the first slash"


class RulesGuard(NamedTuple):
    """The second guard of a collection. Its filters are JSON, and are parsed only when a write needs them."""

    rules: Sequence[Sequence[WriteRule]] = ()
    """See `Rights.get_write_rules`."""
    readable: bytes | None = None
    note: str = ""
    """Appended to the message of a denial."""


_NO_RULES: Final = RulesGuard()


class WriteGuards(NamedTuple):
    """The filters of one command, by collection. In other collections, all documents may be written."""

    staged: StagedWrites
    filters: Mapping[str, bytes]
    """The filters as JSON. Each selects the stored documents that the sender may write with at least one verb."""
    validates: bool = True
    document_bytes_max: int = 0
    """The size above which the sender may not create or enlarge a document, or 0 if there is no such limit."""
    times_ms: Sequence[int] = ()
    """The times that the proposer used for `$$NOW` or `$currentDate` in the command's documents."""
    rules: Mapping[str, RulesGuard] = {}

    def is_unwritable(self, collection: str, stored: bytes | None) -> bool:
        """Return whether `stored` is an existing document that the sender may not write with any verb."""
        if stored is None or collection not in self.filters:
            return False
        return not self._matches(self.filters[collection], stored[DOCUMENT_HEADER.size :])

    def is_hidden(self, collection: str, stored: bytes | None) -> bool:
        """Return whether `stored` is an existing document that this command must not see."""
        if stored is None or not self.is_unwritable(collection, stored):
            return False
        return not self._is_readable(collection, stored[DOCUMENT_HEADER.size :])

    def check_write(
        self, collection: str, old: bytes | None, document: bytes | None, earlier_times_ms: Sequence[int] = ()
    ) -> None:
        """Check a write: `old` is the stored document, `document` the new one.

        Besides the entry's time, `earlier_times_ms` count as the time of the write.

        Raises:
            CommandRejected: no grant allows the write, or the new document is too large.
        """
        before = old and old[DOCUMENT_HEADER.size :]
        if lists := self.rules.get(collection, _NO_RULES).rules:
            write = _Write(collection, before, document, (self.staged.time_ms, *earlier_times_ms))
            detail = next(filter(None, (self._explain_by_rules(rules, write) for rules in lists)), "")
        elif self.is_unwritable(collection, old):
            detail = FORBIDDEN_DETAIL
        else:
            detail = self._explain_denial(collection, document)
        if detail:
            raise self.build_denial(collection, detail)
        limit = self.document_bytes_max
        if limit and len(document or b"") > max(limit, len(before or b"")) and not collection.endswith(CHUNKS_SUFFIX):
            reason = {"detail": f"the user's issuer limits a document to {limit} bytes", "limit": limit}
            raise CommandRejected(Outcome(TooLarge.code, data=reason, time_ms=self.staged.time_ms))

    def build_denial(self, collection: str, detail: str = FORBIDDEN_DETAIL) -> CommandRejected:
        detail += self.rules.get(collection, _NO_RULES).note
        return CommandRejected(Outcome("access_denied", data={"detail": detail}, time_ms=self.staged.time_ms))

    def _is_readable(self, collection: str, document: bytes) -> bool:
        readable = self.rules.get(collection, _NO_RULES).readable
        return readable is not None and self._matches(readable, document)

    def _explain_denial(self, collection: str, document: bytes | None) -> str:
        """Return why the filter rejects a new document, or an empty string if it does not."""
        if document is None or (filter_json := self.filters.get(collection)) is None:
            return ""
        if self.staged.progress.feature_level < Feature.STRICT_GUARDS:
            return "" if self._matches(filter_json, document) else FORBIDDEN_DETAIL
        if not self._matches(filter_json, document, _parse_strict_filter):
            return ARRAY_DETAIL if self._matches(filter_json, document) else FORBIDDEN_DETAIL
        if name_for_grants(collection) != FILE_COLLECTIONS[0] or _is_folder_of_name(document):
            return ""
        is_granted = self._matches(filter_json, document, partial(_parse_strict_filter, trusts_folder=False))
        return "" if is_granted else FOLDER_DETAIL

    def _explain_by_rules(self, rules: Sequence[WriteRule], write: _Write) -> str:
        """Return why none of the rules allows all of a write, or an empty string if one does."""
        verb = Verb.CREATE if write.before is None else Verb.DELETE if write.after is None else Verb.UPDATE
        reason = ""
        for rule in rules:
            if rule.verb not in (verb, Verb.WRITE):
                continue
            if write.before is not None and not self._matches(rule.before, write.before):
                continue
            if write.after is None:
                return ""
            if not self._matches(rule.after, write.after, _parse_strict_filter):
                is_array = self._matches(rule.after, write.after)
                reason = reason or (ARRAY_DETAIL if is_array else "the new document does not match the grant's filter")
            elif not (reason := self._explain_by_fields(rule, write)):
                return ""
        return f"the user may not {verb} this document: {reason or f'no grant of {verb} covers it'}"

    def _explain_by_fields(self, rule: WriteRule, write: _Write) -> str:
        """Return how a write breaks `fields` or `now` of a rule, or an empty string if it does not."""
        if rule.fields is None and not rule.now:
            return ""
        texts = write.before or b"{}", write.after or b"{}"
        self.staged.charge_effort(sum(map(len, texts)) // UPDATE_BYTES_PER_US)
        # Compare JSON, which distinguishes 1 from true.
        old, new = ({name: encode_json(value) for name, value in orjson.loads(text).items()} for text in texts)
        times = [encode_json(tagged_now(ms)) for ms in write.times_ms]
        for name in rule.now or ():
            if new.get(name) not in times:
                return f"the field {format_for_message(name)} must be the time of the write: set it with $currentDate"
        allowed = {"_id", *(rule.now or ()), *(new | old if rule.fields is None else rule.fields)}
        for name in new | old:
            if name not in allowed and old.get(name) != new.get(name):
                is_known = name in new or self._is_readable(write.collection, texts[0])
                return f"the grant does not cover {f'the field {format_for_message(name)}' if is_known else 'a field'}"
        return ""

    def _matches(self, filter_json: bytes, document: bytes, parse: Callable[[bytes], Filter] | None = None) -> bool:
        try:
            filter_ = (parse or parse_grant_filter)(filter_json)
            effort = len(document) // UPDATE_BYTES_PER_US + filter_.condition_count
            effort += filter_.condition_count * estimate_element_count(document) // TESTS_PER_US
            self.staged.charge_effort(effort)
            return filter_.matches_json(document)
        except InvalidRequest:
            return False


class _Write(NamedTuple):
    collection: str
    before: bytes | None
    after: bytes | None
    times_ms: Sequence[int]


def encode_rules_guard(lists: Sequence[Sequence[WriteRule]], readable: JsonValue, note: str) -> bytes:
    """Encode a `RulesGuard`. A filter that several rules have is stored once."""
    positions: dict[bytes, int] = {}

    def store(filter_: JsonValue) -> int:
        return positions.setdefault(encode_json(filter_), len(positions))

    rules = [[(str(verb), store(before), store(after), *rest) for verb, before, after, *rest in each] for each in lists]
    read = None if readable is None else store(readable)
    encoded: bytes = msgpack.packb(([*positions], rules, read, note))
    return encoded


def _decode_rules(encoded: bytes) -> RulesGuard:
    filters, lists, read, note = msgpack.unpackb(encoded)
    rules = [[WriteRule(verb, filters[old], filters[new], *rest) for verb, old, new, *rest in each] for each in lists]
    return RulesGuard(rules, None if read is None else filters[read], note)


def is_collection_guard(name: str) -> bool:
    """Return whether a guard's name is a collection, and so the guard is a filter."""
    return name != SKIP_VALIDATION_GUARD and not name.startswith((SIZE_GUARD, TIME_GUARD, RULES_GUARD_PREFIX))


def parse_guards(staged: StagedWrites, guards: Sequence[tuple[str, bytes]]) -> WriteGuards:
    """Parse a command's guards from (collection, filter JSON) pairs, and those with the reserved names above.

    Raises:
        CommandRejected: a filter is too large. It may combine several grants, which were only checked individually.
    """
    try:
        level = staged.progress.feature_level
        filters = {
            name: rewrite_query_for_version(level, filter_) for name, filter_ in guards if is_collection_guard(name)
        }
        for filter_json in filters.values():
            parse_grant_filter(filter_json)
    except InvalidRequest as error:
        raise CommandRejected(Outcome("access_denied", data={"detail": error.detail}, time_ms=staged.time_ms)) from None
    terms = dict(guards)
    rules = {name: _decode_rules(terms[key]) for name in filters if (key := RULES_GUARD_PREFIX + name) in terms}
    bytes_max, times_ms = int(terms.get(SIZE_GUARD, 0)), [*map(int, terms.get(TIME_GUARD, b"").split())]
    return WriteGuards(staged, filters, SKIP_VALIDATION_GUARD not in terms, bytes_max, times_ms, rules)


def _is_folder_of_name(file: bytes) -> bool:
    fields = decode_named_fields(file, {"filename", FOLDER_PATH[0]})
    folder = folder_of(fields.get("filename"))
    return values_at(fields, FOLDER_PATH) == [MISSING if folder is None else folder]


@lru_cache(maxsize=FILTER_CACHE_SIZE)
def _parse_strict_filter(filter_json: bytes, *, trusts_folder: bool = True) -> Filter:
    """Return a write filter as it applies to new documents."""

    def match_misleading(condition: LeafNode | All) -> FilterNode:
        is_wrong_folder = condition.path == FOLDER_PATH and not trusts_folder
        return Always(True) if is_wrong_folder else match_unexpected_array(condition)

    return Filter(
        assume_unknown(parse_grant_filter(filter_json).root, match_misleading, result=False), is_at_apply=True
    )


@lru_cache(maxsize=FILTER_CACHE_SIZE)
def parse_grant_filter(filter_json: bytes) -> Filter:
    """Parse the filter for a user's grants.

    The result is cached, because it is the same for all of the user's requests and parsing takes longer than most
    writes.

    Raises:
        InvalidRequest: it is too large.
    """
    spec = orjson.loads(filter_json)
    check_size_with_grants(spec)
    return parse_filter(spec, "/filter", limits=SHORT_QUERY_LIMITS)


def check_size_with_grants(whole: JsonValue, asked: JsonValue = None, limits: SizeLimits = SHORT_QUERY_LIMITS) -> None:
    """Check the size of `whole`, which combines a user's grant filters with the user's own filter `asked`.

    Raises:
        InvalidRequest: the filter is too large. The message blames the grants, unless `asked` alone is too large.
    """
    try:
        check_spec_size(whole, "/filter", limits)
    except InvalidRequest as error:
        check_spec_size(asked, "/filter", limits)
        together = "together with this filter" if asked else "together"
        error.detail = f"the filters of the user's grants are too large {together}: {error.detail}"
        raise
