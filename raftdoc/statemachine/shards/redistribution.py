"""Keeps a retry from being applied again after a collection's name has got another distribution.

Only the group that executed a write knows its generated idempotency key. If a collection with another `near` or `whole`
takes over the name, a retry goes to a different group. So each group remembers the distributions of the names that were
vacated last, and marks such a successor. It returns UNSEARCHED for a write to it whose key may be older, until the
proposer has looked the key up in the other groups, and has said so under a derived key (`routing.key_search`).
"""

from __future__ import annotations

from typing import Any, Final

import msgpack

from raftdoc.access.staging import TEMPORARY_MARK
from raftdoc.levels import Feature
from raftdoc.limits import IDEMPOTENCY_KEY_AHEAD_MS_MAX
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.idempotency.records import (
    DERIVED_KEY_SEPARATOR,
    SHARED_KEY_SUFFIX,
    find_record,
    uuid7_time_ms,
)
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from raftdoc.statemachine.shards.service import MOVED, distribution_of
from raftdoc.statemachine.staging import StagedWrites

UNSEARCHED: Final = "unsearched"
"""The outcome code described above. It is not recorded. Its data is the derived key, the fingerprint and retention."""
VACATED_META_NAME: Final = "vacated"
"""The META record {name: [distribution, log time of its end, its `Collection.redistributed_ms`]}, oldest first."""
VACATED_NAMES_MAX: Final = 256
"""Every drop rewrites the record. A name is usually taken again at once, long before this many others are vacated."""


def record_vacated_name(staged: StagedWrites, collection: Collection) -> None:
    """Remember the distribution of a collection that is losing its name."""
    if staged.progress.feature_level >= Feature.KEY_SEARCHES and TEMPORARY_MARK not in collection.name:
        others = [each for each in _load_vacated(staged).items() if each[0] != collection.name]
        own = (
            collection.name,
            (distribution_of(collection.options).encode(), staged.time_ms, collection.redistributed_ms),
        )
        vacated = dict([*others, own][-VACATED_NAMES_MAX:])
        staged.put_meta(staged.keys.meta_key(VACATED_META_NAME), msgpack.packb(vacated))


def mark_if_redistributed(staged: StagedWrites, collection: Collection) -> None:
    """Set `redistributed_ms` in a collection that has just got its name."""
    distribution, ended_ms, collection.redistributed_ms = _load_vacated(staged).get(collection.name, (None, 0, 0))
    # With a shard key, an id alone leads to another group once its binding is gone.
    if distribution is not None and (
        collection.bindings or distribution != distribution_of(collection.options).encode()
    ):
        collection.redistributed_ms = ended_ms


def require_key_search(staged: StagedWrites, redistributed_ms: int) -> None:
    """Raise RetryableConflict if another group may have executed the current command before `redistributed_ms`."""
    if staged.request is None:
        return
    key, fingerprint, retention_ms, *_ = staged.request
    if (uuid7_time_ms(key) or staged.time_ms - retention_ms) > redistributed_ms + IDEMPOTENCY_KEY_AHEAD_MS_MAX:
        return
    if key.endswith(SHARED_KEY_SUFFIX):
        # The proposer then sends each put under its own key.
        raise RetryableConflict(Outcome(MOVED, time_ms=staged.time_ms))
    proof = f"{key}{DERIVED_KEY_SEPARATOR}r{redistributed_ms}"
    # A derived key belongs to a request that the primary shard has a record of.
    if DERIVED_KEY_SEPARATOR not in key and find_record(staged.keys, staged.get, proof) is None:
        raise RetryableConflict(Outcome(UNSEARCHED, data=(proof, fingerprint, retention_ms), time_ms=staged.time_ms))


def _load_vacated(staged: StagedWrites) -> dict[str, Any]:
    stored = staged.get(staged.keys.meta_key(VACATED_META_NAME))
    return {} if stored is None else dict(msgpack.unpackb(stored, use_list=False))
