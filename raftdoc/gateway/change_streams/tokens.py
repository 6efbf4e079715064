"""The resume tokens of change streams. No I/O.

    0x82 | operation time (8 B) | msgpack [database, collection, position, fragment]        in hexadecimal

The first nine bytes are as in MongoDB, because connectors read the time from them. Only `position` is encrypted.
`database` and `collection` name the stream that issued the token. A stream with a wider or narrower scope needs these
two names to decrypt the position. A reader gains no access by forging the names.

Up to cluster version 6, a token was only the position as the HTTP API encodes it, plus `.fragment` for a split event.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import msgpack

from raftdoc.gateway.protocol.failures import INVALID_RESUME_TOKEN, CommandRefused

TOKEN_DATA_FIELD: Final = "_data"
ANY_DATABASE: Final = "*"
"""The placeholder database name of a cluster-wide stream.

No real database has this name, so a permission check for it succeeds only with a grant on all databases.
"""
_TIMED_TOKEN_PATTERN: Final = re.compile(r"82([0-9A-F]{16})((?:[0-9A-F]{2})+)")


class ResumeToken(NamedTuple):
    time: int
    """The event's `clusterTime`, or 0 if the time is unknown.

    In a token that belongs to no event, this is an estimate of the time up to which the stream has read.
    """
    database: str
    """The database of the stream that issued the token. Empty in a token from cluster version 6."""
    collection: str | None
    position: str
    """The position in the stream's source, encrypted by its `TokenHolder`."""
    fragment: str = ""
    """For a token inside a split event, the last delivered fragment. `position` then points before that event."""

    def encode(self) -> dict[str, str]:
        if not self.database:
            return {TOKEN_DATA_FIELD: f"{self.position}.{self.fragment}" if self.fragment else self.position}
        return {TOKEN_DATA_FIELD: f"82{self.time:016X}{msgpack.packb(self[1:]).hex().upper()}"}


def parse_resume_token(token: object) -> ResumeToken:
    """Parse a token that a driver has sent.

    Raises:
        CommandRefused: the value is not a token.
    """
    data = token.get(TOKEN_DATA_FIELD) if isinstance(token, dict) else None
    if isinstance(data, str) and data.isascii():
        if (timed := _TIMED_TOKEN_PATTERN.fullmatch(data)) is None:
            position, _, fragment = data.partition(".")
            return ResumeToken(0, "", None, position, fragment)
        try:
            fields = msgpack.unpackb(bytes.fromhex(timed[2]))
        except ValueError:
            fields = None
        match fields:
            case [str(database), str() | None as collection, str(position), str(fragment)] if database:
                return ResumeToken(int(timed[1], 16), database, collection, position, fragment)
    raise CommandRefused("the resume token is not one of this cluster", INVALID_RESUME_TOKEN)
