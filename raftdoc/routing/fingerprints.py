"""Fingerprints: they decide whether a retry under an idempotency key is the same request, from the same user."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

import xxhash

from raftdoc.access.caller import Caller
from raftdoc.ids import UUID_REST_BITS, timed_uuid
from raftdoc.statemachine.outcome import Idempotency

OWNER_AT: Final = 8
"""The offset of the user's hash in a fingerprint, in a locked cluster. In an open one, all bytes hash the content."""
NO_FINGERPRINT: Final = bytes(16)
"""The fingerprint of a key that a node has made, and that only this node knows."""


def node_key(time_ms: int, random: Random) -> Idempotency:
    """Return a key for a request without one, so that its command can be sent twice."""
    # It is kept as long as others: when a key is forgotten, all unknown ones of its time are refused.
    return Idempotency(timed_uuid(time_ms, random.getrandbits(UUID_REST_BITS)), NO_FINGERPRINT)


class Fingerprint:
    """The fingerprint of some byte strings, of their sender, and of a content that may come piece by piece."""

    def __init__(self, pieces: Sequence[bytes], caller: Caller | None) -> None:
        # Each string is added with its length, so that different strings never give the same bytes.
        self._hash = xxhash.xxh3_128(b"".join([b"%d:%b" % (len(piece), piece) for piece in pieces]))
        self._owner = None if caller is None else _owner(caller)

    def update(self, piece: bytes) -> None:
        self._hash.update(piece)

    def digest(self) -> bytes:
        """Return the fingerprint, 16 bytes."""
        digest = self._hash.digest()
        return digest if self._owner is None else digest[:OWNER_AT] + self._owner


def is_of(fingerprint: bytes, caller: Caller) -> bool:
    """Return whether a caller has sent the request of a fingerprint."""
    return fingerprint[OWNER_AT:] == _owner(caller)


def _owner(caller: Caller) -> bytes:
    return xxhash.xxh3_64_digest(caller.name.encode())
