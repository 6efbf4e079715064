"""Targeted updates: an update by filter in a sharded collection becomes a single command in its document's shard.

A retry could find another document in another shard, so the primary shard has to record the request's key. Normally the
key is recorded with the decision of a two-phase commit, whose lock admits only one writer of a document at a time. In a
targeted update, the primary shard instead records only the id of the document (the *target*). The update then runs by
that id under a derived key, with its filter as a guard, and the shard records the result. Writers of one document then
never conflict.

If the document no longer matches, the shard records that, and the search starts again under the next key. Every step is
recorded before the next one begins, so a retry replays the same steps. The same competitor could also take the second
target. So the second search waits for the document, and holds the collection until the write by id is done.

`interrupted.SplitAwareUpdates` runs the steps, because a split can happen between any two of them.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, NamedTuple

from raftdoc.database.waits.reservation import DocumentReservation
from raftdoc.document import JsonValue, encode_json
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from raftdoc.statemachine.idempotency.sessions import find_session_slot

TARGETS_MAX: Final = 2
"""Other writers can take every target before its write by id. So after this many, the update uses a two-phase commit,
which can reserve its document.
"""


class LostTargets(NamedTuple):
    """How many of an update's targets no longer matched, and the update's reservation for the next target."""

    total: int
    hold: DocumentReservation
    """The reservation for the next target. It lasts until that target has been written."""


def step_key(key: str, number: int) -> str:
    """Return the key of a request's step. The odd steps are the writes by id, and the even ones the searches."""
    # With a slash, the steps of a driver's session share a record, as its statements do. The keys are stored, so the
    # word in them cannot change.
    return f"{key}{DERIVED_KEY_SEPARATOR if find_session_slot(key) is None else '/'}pin{number}"


def build_shared_ticket(user: str, filter: JsonValue) -> str:
    """Return a ticket shared by all updates with this user and filter, so that their holds don't block each other."""
    return "=" + blake2b(encode_json([user, filter]), digest_size=12).hexdigest()
