"""Checks that a caller has the privileges that an operation needs."""

from __future__ import annotations

from collections.abc import Sequence

from raftdoc.access.caller import Caller
from raftdoc.access.grants import CLUSTER_VERBS
from raftdoc.api.operation import Audience
from raftdoc.api.protocol.exchange import Route
from raftdoc.errors import AccessDenied, LoginRequired


def check_rights(caller: Caller, route: Route, parameters: Sequence[str]) -> None:
    """Reject a caller that may not use an operation on the database or collection in the path.

    Raises:
        AccessDenied: the message names the missing privilege.
        LoginRequired: likewise, if the caller is a visitor. A client may send its credential only after a 401.
    """
    needs, rights = route.needs, caller.rights
    database = parameters[0] if route.scope_length else ""
    collection = parameters[1] if route.scope_length > 1 else route.collection
    scope = route.id, database, collection
    if scope in rights.passed:
        return
    try:
        if database and not rights.can_see(database, collection or None):
            # The error is the same whether or not the name exists, so that it does not reveal which names exist.
            raise rights.build_denied_error(f"has no right in {f'{database}.{collection}' if collection else database}")
        for verb in () if isinstance(needs, Audience) else needs:
            if verb in CLUSTER_VERBS:
                rights.require(verb)
            else:
                rights.require(verb, database, collection)
    except AccessDenied as error:
        if caller.identity.credential == "anonymous":
            raise LoginRequired(f"{error.detail}: log in") from None
        raise
    if len(rights.passed) >= rights.cache_size:
        rights.passed.clear()
    rights.passed.add(scope)
