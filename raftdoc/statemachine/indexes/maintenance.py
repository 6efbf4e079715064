"""Keeps a collection's indexes up to date on every document write.

A document's entries depend only on the document. So the old entries are computed from the stored document, and only the
difference is written. An index is skipped if the write does not change its fields.

All checks run before any change, so a write that violates a unique index or cannot be indexed has no effect. An index
that is still being built rejects no writes, because it guarantees nothing yet. Its build fails instead, with the
reason. Two documents may share a unique key until the build ends: the index skips the second one, and rechecks it at
the end.

In a shard, the keys of a unique index are also recorded in the command's ledger (`statemachine.claims`). In a shard, an
index that is still being built does reject a new duplicate, because other shards may have finished their builds
already.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

import orjson

from raftdoc.access.staging import RESTORING_SUFFIX
from raftdoc.document import decode_key
from raftdoc.document.bulky_fields import WIDE_DOCUMENT_BYTES, shorten_document
from raftdoc.document.json_writer import encode_json, is_same_json
from raftdoc.document.member_search import decode_named_fields
from raftdoc.document.path import MISSING
from raftdoc.document.pieces import SINGLE_DECODE_BYTES_MAX
from raftdoc.errors import DuplicateKey, NotIndexable
from raftdoc.errors.mongo_codes import CANNOT_CREATE_INDEX
from raftdoc.levels import Feature
from raftdoc.limits import INDEX_KEY_BYTES_MAX, INDEX_SHARE_MAX
from raftdoc.primitives.records import Record
from raftdoc.query.indexes.collated import original_entry_values
from raftdoc.query.indexes.definition import ID_INDEX_NAME, IndexDefinition
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.keys import decode_values
from raftdoc.query.indexes.work import SHORT_KEY_BYTES, IndexingBudget
from raftdoc.statemachine.claims.keys import compute_value_keys
from raftdoc.statemachine.collection import DOCUMENT_HEADER, Collection, revision_of
from raftdoc.statemachine.database_slice import DatabaseSlice
from raftdoc.statemachine.effort import (
    INDEX_ENTRY_EFFORT,
    INDEX_STEPS_PER_US,
    PARSED_BYTES_PER_US,
    estimate_element_count,
)
from raftdoc.statemachine.indexes.growth import FAST_PATH_ELEMENTS_MIN, compute_added_entries, is_surely_within_limits
from raftdoc.statemachine.indexes.holders import find_key_holder
from raftdoc.statemachine.indexes.records import EXPONENT_MARKER, CollectionIndex, parse_entry
from raftdoc.statemachine.indexes.room import charge_entries
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import CommandRejected
from raftdoc.statemachine.resharding.state import SplitStage
from raftdoc.statemachine.staging import StagedWrites

BODY_OFFSET: Final = DOCUMENT_HEADER.size
NO_WORK: Final = IndexingBudget(None)
"""A placeholder for the work budget when there is no document."""
NO_ENTRIES: Final[dict[bytes, bytes]] = {}
NO_SCALAR_ENTRY: Final = b"", b""
SKIPPED_DUPLICATES_MAX: Final = 64
"""The maximum number of duplicates that a unique index build may skip. Beyond this it fails immediately."""
KEY_EXPANSION_MAX: Final = 5
"""The key of a value is at most this many times as long as its JSON."""


class _IndexDelta(Record):
    """The entries that one write removes from and adds to one index, by value key."""

    index: CollectionIndex
    removed: dict[bytes, bytes]
    made: dict[bytes, bytes]
    multikey_paths: tuple[bool, ...] = ()
    """Which paths have arrays in the new document. Empty if there is no new document."""
    is_left_out: bool = False
    """Whether the index skips the document until its build ends."""
    is_restored: bool = False
    """Whether this is the index of the ids, and has to accept a duplicate because a backup has it."""


NO_GROWTH_DELTAS: Final[dict[bytes, _IndexDelta]] = {}


def update_indexes(
    target: DatabaseSlice,
    collection: Collection,
    id_key: bytes,
    old: bytes | None,
    new: bytes | None,
    *,
    is_decided: bool = False,
) -> None:
    """Replace the index entries of the stored value `old` with the entries of the new body `new`.

    A write that an earlier entry already decided (`is_decided`) is never rejected. Every ready index has accepted it,
    either at the vote or at the end of its build, so the work limits are not enforced again.

    Raises:
        CommandRejected: another document has the key in a unique index, or an index cannot index the document.
    """
    if target.ledger is not None or not _try_update_scalar_entries(target.staged, collection, id_key, old, new):
        _update_entries(target, collection, id_key, old, new, is_decided=is_decided)


def _update_entries(
    target: DatabaseSlice,
    collection: Collection,
    id_key: bytes,
    old: bytes | None,
    new: bytes | None,
    *,
    is_decided: bool,
) -> None:
    staged = target.staged
    indexes = _find_covering_indexes(target, collection, id_key, old, new, is_decided=is_decided)
    ahead = [] if target.ledger is None else _deltas_ahead_of_builds(target, collection, id_key, old, new)
    if not indexes:
        _record_claims(target, id_key, ahead)
        return
    body = b"" if old is None else old[BODY_OFFSET:]
    element_count = estimate_element_count(body) + estimate_element_count(new or b"")
    staged.charge_effort((len(body) + len(new or b"")) // PARSED_BYTES_PER_US)
    # An index that had no arrays so far rarely gets one, but this document may be the first, so check the budget for
    # the worst case.
    step_count_max = element_count and element_count * sum([len(index.definition.fields) for index in indexes])
    staged.check_effort_budget(step_count_max // INDEX_STEPS_PER_US)
    names = None if len(body) + len(new or b"") <= WIDE_DOCUMENT_BYTES else indexed_fields(indexes)
    before = None if old is None else decode_named_fields(body, names)
    after = None if new is None else decode_named_fields(new, names)
    level, plans, failures = staged.progress.feature_level, [], []
    grown = NO_GROWTH_DELTAS
    if new is not None and before is not None and after is not None:
        is_short = element_count < 2 * FAST_PATH_ELEMENTS_MIN and _is_within_key_limit(indexes, new, element_count)
        indexes, grown = (
            (_find_affected_indexes(indexes, before, after, new), NO_GROWTH_DELTAS)
            if is_short or level < Feature.LARGE_INDEX_KEYS
            else _find_affected_for_large(staged, indexes, id_key, (before, after), new)
        )
    staged.charge_effort(_estimate_effort(indexes, element_count, document_count=(old is not None) + (new is not None)))
    # Removing the old entries has no work limit, because it must always succeed.
    removing = NO_WORK if old is None else IndexingBudget(None, level)
    making = NO_WORK if new is None else IndexingBudget(len(new), level, staged.charge_effort)
    for index in indexes:
        is_accepted = is_decided and index.definition.state == "ready"
        try:
            work = IndexingBudget(None, level) if is_accepted else making
            plan = grown.get(index.prefix) or _compute_delta(index, before, after, removing, work)
            plan.is_restored = index.definition.name == ID_INDEX_NAME and _is_being_restored(target, collection)
            # A decided write may reinsert a pre-existing duplicate, because `prepare._commit` removes the document
            # first. So skip `prepare_unique` for it.
            if index.definition.unique or (index.definition.prepare_unique and not is_decided and not plan.is_restored):
                _check_unique(target, id_key, plan, after or {}, is_here=not index.allows_shared_keys)
        except (NotIndexable, DuplicateKey) as fault:
            # Charge the worst case, because a rejected document does not update `multikey_paths`, on which the estimate
            # depends.
            staged.charge_effort(step_count_max // INDEX_STEPS_PER_US)
            is_claimed = index.claims is not None and isinstance(fault, DuplicateKey)
            if (index.definition.state == "ready" or is_claimed) and not is_decided:
                raise _build_rejection(target, collection, fault) from None
            if _can_skip_duplicate(target, index, fault):
                plans.append(_compute_delta(index, before, None, removing, making)._replace(is_left_out=True))
            else:
                failures.append((index, f"document {format_id(id_key)}: {fault.detail}"))
        else:
            plans.append(plan)
    if target.ledger is not None:
        _record_claims(target, id_key, ahead + plans)
    for plan in plans:
        _apply_delta(staged, collection, id_key, plan)
    while failures:
        target.fail_index(collection, *failures[0])
        # Skip the indexes that have just failed as members of the same cohort.
        failures = [each for each in failures if each[0].definition.state != "failed"]


def _try_update_scalar_entries(
    staged: StagedWrites, collection: Collection, id_key: bytes, old: bytes | None, new: bytes | None
) -> bool:
    """Fast path of `_update_entries`, for a write that replaces at most one short entry in each index.

    No limit can apply to such a write. Return False and change nothing if the general path has to decide.
    """
    summary, byte_count = collection.index_summary, len(old or b"") + len(new or b"")
    is_supported = summary.are_all_plain and staged.progress.feature_level >= Feature.LARGE_INDEX_KEYS
    if not is_supported or byte_count > 2 * WIDE_DOCUMENT_BYTES:
        return False
    if summary.has_arrays and not (old and new and can_skip_indexes(collection.indexes, [new])):
        return False
    before, after = old and orjson.loads(old[BODY_OFFSET:]), new and orjson.loads(new)
    changed = find_changed_fields(summary.all_covered_fields, before, after) if before and after else None
    replacements = []
    for index in collection.indexes:
        maker: Any = index.maker
        if changed is not None and changed.isdisjoint(maker.source_fields):
            continue
        removed = maker.build_scalar_entry(before) if before else NO_SCALAR_ENTRY
        made = maker.build_scalar_entry(after) if after else NO_SCALAR_ENTRY
        if removed is None or made is None or index.built_to is not None or index.left_out:
            return False
        if len(made[0]) > SHORT_KEY_BYTES or (removed[1] and EXPONENT_MARKER in removed[1]):
            return False
        if index.definition.unique and made[0] and made[0] != removed[0] and staged.get(index.prefix + made[0]):
            return False
        if made != removed:
            replacements.append((index, removed, made))
    staged.charge_effort(byte_count // PARSED_BYTES_PER_US + 2 * INDEX_ENTRY_EFFORT * len(replacements))
    for index, removed, made in replacements:
        staged.work_keys += index.replace_entry(staged.changes, id_key, removed, made)
    return True


def _deltas_ahead_of_builds(
    target: DatabaseSlice, collection: Collection, id_key: bytes, old: bytes | None, new: bytes | None
) -> list[_IndexDelta]:
    """Return how a write changes the claims of indexes whose builds have not reached its document.

    Writes claim their own keys, so that a build needs to claim only the keys of older documents. Otherwise it would
    never catch up with the writers.

    Raises:
        CommandRejected: a document in another shard has one of the keys.
    """
    plans = []
    for index in collection.indexes:
        if index.claims is None or index.built_to is None or index.has_indexed(id_key):
            continue
        claimed = old[BODY_OFFSET:] if old is not None and revision_of(old) >= index.claims.since else None
        target.staged.charge_effort(_worst_case_effort(index, claimed or b"") + _worst_case_effort(index, new or b""))
        removed = dict.fromkeys(compute_value_keys(index.maker, claimed), b"")
        try:
            document = {} if new is None else decode_named_fields(new, index.maker.source_fields)
            made = NO_ENTRIES if new is None else index.maker.build_entries(document, IndexingBudget(len(new))).entries
            plans.append(_IndexDelta(index, removed, made))
            _check_unique(target, id_key, plans[-1], document, is_here=False)
        except NotIndexable:
            plans.append(_IndexDelta(index, removed, NO_ENTRIES))
        except DuplicateKey as fault:
            raise _build_rejection(target, collection, fault) from None
    return plans


def _record_claims(target: DatabaseSlice, id_key: bytes, plans: Sequence[_IndexDelta]) -> None:
    """Record in the ledger the keys of a write that has passed all checks. May raise like `ClaimLedger.end_write`."""
    if target.ledger is None:
        return
    for plan in plans:
        if plan.index.claims is not None:
            is_shared = plan.index.allows_shared_keys or plan.is_restored
            target.ledger.record_key_changes(plan.index.claims, id_key, plan.removed, plan.made, is_shared=is_shared)
    target.ledger.end_write()


def _is_being_restored(target: DatabaseSlice, collection: Collection) -> bool:
    return target.is_restoring or RESTORING_SUFFIX.search(collection.name) is not None


def indexed_fields(indexes: Sequence[CollectionIndex]) -> frozenset[str] | None:
    """Return the top-level fields that the indexes depend on, or None if any field may matter."""
    known = [members for index in indexes if (members := index.maker.source_fields) is not None]
    return frozenset().union(*known) if len(known) == len(indexes) else None


def _is_within_key_limit(indexes: list[CollectionIndex], text: bytes, element_count: int) -> bool:
    """Return whether a document is within the key size limit even if every key field held the whole document."""
    field_count = sum([len(index.definition.fields) for index in indexes])
    key_bytes = field_count * (1 + 2 * element_count) * KEY_EXPANSION_MAX * len(text)
    return key_bytes <= INDEX_KEY_BYTES_MAX


def can_skip_indexes(indexes: list[CollectionIndex], documents: list[bytes]) -> bool:
    """Return whether each document is certain to use less than one index's share of its budget in all these indexes.

    The indexes must already have entries for the documents' current values, so that their `multikey_paths` apply.
    """
    if not any(index.definition.is_multikey for index in indexes):
        return _is_within_key_limit(indexes, max(documents, key=len), 0)
    names, field_count = indexed_fields(indexes), sum([len(index.definition.fields) for index in indexes])
    assert names is not None, [index.definition.name for index in indexes]
    texts = [shorten_document(document, names) for document in documents]
    element_count = max([text.count(b",") + text.count(b"[") + 1 for text in texts])
    is_little_work = 2 * field_count * element_count <= INDEX_SHARE_MAX
    return is_little_work and _is_within_key_limit(indexes, max(texts, key=len), element_count)


def _find_affected_for_large(
    staged: StagedWrites,
    indexes: list[CollectionIndex],
    id_key: bytes,
    documents: tuple[dict[str, Any], dict[str, Any]],
    new: bytes,
) -> tuple[list[CollectionIndex], dict[bytes, _IndexDelta]]:
    """Like `_find_affected_indexes`, but also return prepared plans, by prefix, where an array only grew."""
    if not is_surely_within_limits(staged, indexes, documents[1], new):
        return indexes, NO_GROWTH_DELTAS
    indexes = [
        each
        for each in indexes
        if each.maker.source_fields is None or find_changed_fields(each.maker.source_fields, *documents)
    ]
    found = [(index, compute_added_entries(staged, index, id_key, *documents)) for index in indexes]
    return indexes, {index.prefix: _IndexDelta(index, NO_ENTRIES, added) for index, added in found if added is not None}


def _find_covering_indexes(
    target: DatabaseSlice,
    collection: Collection,
    id_key: bytes,
    old: bytes | None,
    new: bytes | None,
    *,
    is_decided: bool,
) -> list[CollectionIndex]:
    """Return the indexes that cover a document and do not ignore this write.

    Raises the same errors as `_reject_if_rebuilding`.
    """
    indexes = []
    for index in collection.indexes:
        definition = index.definition
        if definition.collation is not None and new is not None and not is_decided:
            _reject_if_rebuilding(target, collection, index, old, new)
        if index.has_indexed(id_key) and (definition.kind.library is None or not index.can_ignore_write(new)):
            indexes.append(index)
    return indexes


def _reject_if_rebuilding(
    target: DatabaseSlice, collection: Collection, index: CollectionIndex, old: bytes | None, new: bytes
) -> None:
    """Reject a write that may add a key to a unique index that is suspended or being rebuilt."""
    definition = index.definition
    if not definition.rejects_duplicates or not index.is_suspended_or_rebuilding:
        return
    if old is not None and definition.partial is None:
        target.staged.charge_effort((len(old) + len(new)) // PARSED_BYTES_PER_US)
        members = frozenset([path.partition(".")[0] for path, _ in definition.fields])
        if not find_changed_fields(
            members, decode_named_fields(old[BODY_OFFSET:], members), decode_named_fields(new, members)
        ):
            return
    detail = f"the unique index {definition.name} is suspended until `raftdoc cluster rebuild-collations` has built it"
    raise _build_rejection(
        target, collection, NotIndexable(detail, index=definition.name, mongo_code=CANNOT_CREATE_INDEX)
    )


def _find_affected_indexes(
    indexes: list[CollectionIndex], before: dict[str, Any], after: dict[str, Any], new: bytes
) -> list[CollectionIndex]:
    """Return the indexes whose entries may change when a document becomes `new`, or that may reject it."""
    concerned, with_arrays = [], []
    for index in indexes:
        members = index.maker.source_fields
        if members is None or find_changed_fields(members, before, after):
            concerned.append(index)
        elif True in index.definition.multikey_paths:
            with_arrays.append(index)
    if with_arrays and _may_exceed_work_limit(indexes, new):
        # Safety: the work of unchanged indexes also counts towards the document's limit, and every replica must reject
        # the same writes.
        return indexes
    return concerned


def find_changed_fields(names: Iterable[str], before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    """Return the top-level fields among `names` whose JSON differs between two versions of a document."""
    changed = set()
    for name in names:
        one, other = before.get(name, MISSING), after.get(name, MISSING)
        if one is not other and (one != other or (type(one) is not str and not is_same_json(one, other))):
            changed.add(name)
    return changed


def _may_exceed_work_limit(indexes: list[CollectionIndex], document: bytes) -> bool:
    """Return whether a document may reach a limit of `IndexingBudget`."""
    field_count = 0
    for index in indexes:
        if index.maker.source_fields is None:
            return True
        field_count += len(index.definition.fields)
    if field_count * len(document) <= INDEX_SHARE_MAX:
        return False
    # Each field costs one step for the document, one for each element, and one for each empty array.
    return field_count * (1 + document.count(b",") + document.count(b"[")) > INDEX_SHARE_MAX


def _apply_delta(staged: StagedWrites, collection: Collection, id_key: bytes, plan: _IndexDelta) -> None:
    key_count = len(plan.removed) + len(plan.made)
    staged.work_keys += key_count
    if key_count > 1:
        # `_estimate_effort` has already charged for one entry of the old document and one of the new.
        staged.charge_effort(INDEX_ENTRY_EFFORT * (key_count - 2))
        charge_entries(staged, id_key, plan.removed)
        charge_entries(staged, id_key, plan.made)
    plan.index.remove_entries(staged, id_key, plan.removed)
    plan.index.add_entries(staged.changes, id_key, plan.made)
    if plan.is_left_out:
        plan.index.left_out += (id_key,)
    if (True in plan.multikey_paths and plan.index.record_multikey_paths(plan.multikey_paths)) or plan.is_left_out:
        collection.is_described_anew = True


def _can_skip_duplicate(target: DatabaseSlice, index: CollectionIndex, fault: NotIndexable | DuplicateKey) -> bool:
    """Return whether an index may skip a duplicate document for now, instead of failing."""
    if not isinstance(fault, DuplicateKey):
        return False
    return tolerates_duplicates(target) or (
        index.definition.state == "building"
        and len(index.left_out) < SKIPPED_DUPLICATES_MAX
        and target.staged.progress.feature_level >= Feature.DEFERRED_DUPLICATES
    )


def tolerates_duplicates(target: DatabaseSlice) -> bool:
    """Return whether this is a new shard that a split is filling.

    Such a shard's documents were copied at different times, so two of them can share a unique key that they never had
    simultaneously. The index skips the second one until the copy has replaced the stale one. The split does not switch
    over before that.
    """
    is_filling = target.participation.stage == SplitStage.FILLING
    return is_filling and target.staged.progress.feature_level >= Feature.COPIED_DUPLICATES


def retry_skipped_documents(target: DatabaseSlice, collection: Collection, index: CollectionIndex) -> None:
    """Add the skipped documents whose keys are now free. Only for a shard that `tolerates_duplicates`."""
    id_keys, index.left_out = index.left_out, ()
    collection.is_described_anew = True
    for id_key in id_keys:
        stored = target.staged.get(collection.prefix + id_key)
        if stored and (failure := add_document(target, collection, index, id_key, stored)):
            target.fail_index(collection, index, failure)
            return


def _build_rejection(
    target: DatabaseSlice, collection: Collection, fault: NotIndexable | DuplicateKey
) -> CommandRejected:
    holder = fault.holder if isinstance(fault, DuplicateKey) else None
    if _is_hidden(target, collection, holder):
        fault.detail = f"another document has this key of the unique index {fault.index}"
    if holder is not None and target.ledger is not None and target.staged.get(collection.prefix + holder) is None:
        # The conflicting document is in another shard, so it cannot be the target of an upsert that searched this
        # shard.
        holder = None
    return CommandRejected(_build_error_outcome(fault, target.staged.time_ms), holder)


def _is_hidden(target: DatabaseSlice, collection: Collection, holder: bytes | None) -> bool:
    """Return whether row filters hide the document `holder` from the sender of the command."""
    if holder is None or target.guards is None:
        return False
    stored = target.staged.get(collection.prefix + holder)
    # The filter cannot be evaluated on a document in another shard, so treat such a document as hidden.
    guards = target.guards
    return collection.name in guards.filters if stored is None else guards.is_unwritable(collection.name, stored)


def add_document(
    target: DatabaseSlice,
    collection: Collection,
    index: CollectionIndex,
    id_key: bytes,
    stored: bytes,
    *,
    is_last_look: bool = False,
) -> str:
    """Add the entries of a document that is not in the index yet. Return an error message, or "" on success.

    Unless `is_last_look` is set, a duplicate may be skipped instead of causing an error.
    """
    body = stored[BODY_OFFSET:]
    target.staged.charge_effort(_worst_case_effort(index, body))
    try:
        names = None if len(body) <= SINGLE_DECODE_BYTES_MAX else indexed_fields([index, *collection.indexes])
        document = decode_named_fields(body, names)
        work = IndexingBudget(len(body), target.staged.progress.feature_level, target.staged.charge_effort)
        entries, multikey_paths = index.maker.build_entries(document, work)
        if work.exceeds_small_limits():
            # Safety: one write removes a document's entries from all indexes, so the limits apply to all indexes
            # combined.
            for other in collection.indexes:
                if other is not index and other.has_indexed(id_key):
                    other.maker.build_entries(document, work)
        plan = _IndexDelta(index, NO_ENTRIES, entries)
        if index.definition.unique or index.claims is not None:
            _check_unique(target, id_key, plan, document, is_here=index.definition.unique)
    except (NotIndexable, DuplicateKey) as fault:
        if not is_last_look and _can_skip_duplicate(target, index, fault):
            index.left_out += (id_key,)
            return ""
        return f"document {format_id(id_key)}: {fault.detail}"
    if index.claims is not None and revision_of(stored) < index.claims.since:
        _record_claims(target, id_key, [plan])
    charge_entries(target.staged, id_key, entries)
    index.add_entries(target.staged.changes, id_key, entries)
    if index.record_multikey_paths(multikey_paths):
        collection.is_described_anew = True
    return ""


def is_indexable(staged: StagedWrites, index: CollectionIndex, document: bytes) -> bool:
    """Return whether a build could compute the entries of a document (normalised JSON)."""
    staged.charge_effort(_worst_case_effort(index, document))
    try:
        work = IndexingBudget(len(document), staged.progress.feature_level, staged.charge_effort)
        index.maker.build_entries(decode_named_fields(document, index.maker.source_fields), work)
    except NotIndexable:
        return False
    return True


def _estimate_effort(indexes: list[CollectionIndex], element_count: int, *, document_count: int) -> int:
    """Return the effort (see `effort`) of computing entries for documents with this many array elements."""
    field_count = 0
    for index in indexes if element_count else ():
        if index.maker.source_fields is None or True in index.definition.multikey_paths:
            field_count += len(index.definition.fields)
    return INDEX_ENTRY_EFFORT * len(indexes) * document_count + field_count * element_count // INDEX_STEPS_PER_US


def _worst_case_effort(index: CollectionIndex, document: bytes) -> int:
    """Return the effort of adding a document to an index, assuming that all its arrays are indexed."""
    step_count = len(index.definition.fields) * estimate_element_count(document)
    return INDEX_ENTRY_EFFORT + len(document) // PARSED_BYTES_PER_US + step_count // INDEX_STEPS_PER_US


def format_id(id_key: bytes) -> str:
    """Format an id key as JSON, for messages."""
    return encode_json(decode_key(id_key)[0]).decode()


def _compute_delta(
    index: CollectionIndex,
    before: dict[str, Any] | None,
    after: dict[str, Any] | None,
    removing: IndexingBudget,
    making: IndexingBudget,
) -> _IndexDelta:
    removed = NO_ENTRIES if before is None else index.maker.build_entries(before, removing).entries
    if after is None:
        return _IndexDelta(index, removed, NO_ENTRIES)
    made, multikey_paths = index.maker.build_entries(after, making)
    if removed == made:
        removed = made = NO_ENTRIES
    elif removed:
        # Avoid set operations: on the entries of a long array they would hold the GIL and block other threads.
        removed, made = (
            {key: exact for key, exact in removed.items() if made.get(key) != exact},
            {key: exact for key, exact in made.items() if removed.get(key) != exact},
        )
    return _IndexDelta(index, removed, made, multikey_paths)


def _check_unique(
    target: DatabaseSlice, id_key: bytes, plan: _IndexDelta, document: dict[str, Any], *, is_here: bool = True
) -> None:
    """Check that no other document has any of the plan's new keys. Without `is_here`, check only other shards.

    Raises:
        DuplicateKey: another document has one of the keys.
    """
    index = plan.index
    for value_key, exact in plan.made.items():
        if value_key in plan.removed:
            continue
        if not is_here:
            other = None
        elif index.definition.unique:
            key = index.prefix + value_key
            taken = target.staged.get(key)
            other = None if taken is None else parse_entry(index, key, taken).id_key
        else:
            other = find_key_holder(target.staged, index, value_key)
        if index.claims is not None and target.ledger is not None:
            if other is None:
                other = target.ledger.find_remote_holder(index.claims, value_key, id_key)
            elif index.has_indexed(id_key):
                # Record the conflict only for an already indexed document. A build does not wait for a transaction, but
                # rechecks the document at its end.
                target.ledger.record_conflict(index.claims, other)
        if other is not None:
            assert other != id_key, (index.definition.name, id_key)
            # The error is stored under the idempotency key, so it must be short.
            shown = format_key(index.definition, index.maker, value_key, exact, document)
            what = shown or f"of {len(value_key)} bytes"
            raise DuplicateKey(
                f"the key {what} of the unique index {index.definition.name} belongs to document {format_id(other)}",
                index=index.definition.name,
                key=shown,
                holder=other,
            )


def format_key(
    index: IndexDefinition, maker: KeyMaker, value_key: bytes, exact: bytes, document: dict[str, Any]
) -> str | None:
    """Format an entry's values as JSON, or return None if they are long, even if their collation key is short."""
    if len(value_key) > SHORT_KEY_BYTES:
        return None
    paths = [path for path, _ in index.fields]
    values = original_entry_values(maker, decode_values(value_key, exact), document)
    text = encode_json({path: None if value is MISSING else value for path, value in zip(paths, values, strict=True)})
    return text.decode() if index.collation is None or len(text) <= SHORT_KEY_BYTES else None


def _build_error_outcome(fault: NotIndexable | DuplicateKey, time_ms: int) -> Outcome:
    data: dict[str, Any] = {"index": fault.index, "detail": fault.detail}
    if isinstance(fault, DuplicateKey):
        data["key"] = fault.key
    else:
        data["mongo_code"] = fault.mongo_code
    return Outcome(fault.code, data=data, time_ms=time_ms)
