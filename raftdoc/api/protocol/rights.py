"""Compares what an operation needs with what its caller may do."""

from __future__ import annotations

from collections.abc import Sequence

from raftdoc.access.caller import Caller
from raftdoc.access.grants import CLUSTER_VERBS
from raftdoc.access.rights import PERMITS_KEPT
from raftdoc.api.operation import Audience
from raftdoc.api.protocol.exchange import Route


def check_rights(caller: Caller, route: Route, parameters: Sequence[str]) -> None:
    """Refuse a caller who may not use an operation in the place that its path names.

    Raises:
        AccessDenied: names the right that is missing.
    """
    needs, rights = route.needs, caller.rights
    database = parameters[0] if route.place else ""
    collection = parameters[1] if route.place > 1 else route.collection
    place = route.id, database, collection
    if place in rights.passed:
        return
    if database and not rights.sees(database, collection or None):
        # The same for a place that does not exist: the answer must not tell which ones do.
        raise rights.refusal(f"has no right in {f'{database}.{collection}' if collection else database}")
    for verb in () if isinstance(needs, Audience) else needs:
        if verb in CLUSTER_VERBS:
            rights.require(verb)
        else:
            rights.require(verb, database, collection)
    if len(rights.passed) >= PERMITS_KEPT:
        rights.passed.clear()
    rights.passed.add(place)
