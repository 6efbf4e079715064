"""Finds out whether a row filter limits what the caller of a command may read or write."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


def covers_all(me: dict[str, Any], verb: str, database: str, collection: str) -> bool:
    """Return whether the caller that `whoami` describes may use a verb for all documents of a collection."""
    from raftdoc.access.rights import EVERYTHING

    return all(permit is EVERYTHING for permit in _permits(me, verb, database, collection))


def covers_only_some(me: dict[str, Any], verb: str, database: str, collection: str) -> bool:
    """Return whether that caller has the right, but with a filter."""
    return None not in _permits(me, verb, database, collection) and not covers_all(me, verb, database, collection)


def _permits(me: dict[str, Any], verb: str, database: str, collection: str) -> Iterator[object]:
    """Yield what the caller's own grants allow, and for a token with roles, what those of its user allow."""
    from raftdoc.access.grants import Verb, parse_grants
    from raftdoc.access.rights import Rights

    for grants in filter(None, (me["grants"], me.get("within"))):
        # One by one: all roles together may have more grants than one list can.
        rights = Rights(me["user"], [grant for each in grants for grant in parse_grants([each])])
        yield rights.permit(Verb(verb), database, collection)
