"""Targeted updates: an update by filter in a sharded collection becomes a single command in its document's shard.

A retry could find another document in another shard, so the primary shard has to record the request's idempotency key.
Normally it does so in a two-phase commit, whose lock admits only one writer of a document at a time. In a targeted
update, the primary shard records only the id of the matching document (the *target*). The update then runs by that id,
under a derived key and on condition that the filter still matches, and the document's shard records the result. Such an
update takes no lock, so the writers of one document do not conflict.

If the document no longer matches, the shard records that, and the search starts again under the next key. Every step is
recorded before the next one begins, so a retry replays the same steps. A competing writer could change the second
target too. So the second search makes other writers of the collection wait until the write by id is done.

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
    """The state of an update whose chosen documents (targets) stopped matching before it could write them."""

    total: int
    hold: DocumentReservation
    """Keeps other writers away from the next document that the update chooses, until the update has written it."""


def step_key(key: str, number: int) -> str:
    """Return the key of a request's step. The odd steps are the writes by id, and the even ones the searches."""
    # With a slash, the steps of a driver's session share a record, as its statements do. The keys are stored, so the
    # word in them cannot change.
    return f"{key}{DERIVED_KEY_SEPARATOR if find_session_slot(key) is None else '/'}pin{number}"


def build_shared_ticket(user: str, filter: JsonValue) -> str:
    """Return a lock owner id (ticket) that is the same for all updates with this user and filter.

    Writers with the same ticket do not wait for each other's locks.
    """
    return "=" + blake2b(encode_json([user, filter]), digest_size=12).hexdigest()
