"""Converts between MongoDB privileges and the cluster's grants.

Each verb of a grant corresponds to several MongoDB actions. A privilege is granted the verb only if it lists all of
those actions, so that a role for `insert` does not silently allow `remove`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final

from raftdoc.access.grants import GRANTS_MAX, NARROW_VERBS, SCHEMA_PARTS, Grant, Verb, parse_grants
from raftdoc.document import encode_json
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import format_bson_for_message

_DEFINE_ACTIONS: Final = ("createCollection", "dropCollection", "createIndex", "dropIndex")
_ALTER_ACTIONS: Final = ("collMod", "dropDatabase")
ACTIONS_BY_VERB: Final[Mapping[Verb, tuple[str, ...]]] = MappingProxyType(
    {
        Verb.READ: ("find",),
        Verb.WRITE: ("insert", "update", "remove"),
        Verb.DEFINE: _DEFINE_ACTIONS,
        Verb.ALTER: _ALTER_ACTIONS,
        Verb.SCHEMA: (*_DEFINE_ACTIONS, *_ALTER_ACTIONS, "enableSharding"),
        Verb.MONITOR: ("serverStatus", "replSetGetStatus", "inprog"),
        Verb.ADMIN: ("createUser", "dropUser", "createRole", "dropRole", "grantRole", "revokeRole"),
    }
)
_SHOWN_ACTIONS_BY_VERB: Final[Mapping[Verb, tuple[str, ...]]] = MappingProxyType(
    {**ACTIONS_BY_VERB, Verb.CREATE: ("insert",), Verb.UPDATE: ("update",), Verb.DELETE: ("remove",)}
)
IMPLIED_ACTIONS_BY_VERB: Final[Mapping[Verb, tuple[str, ...]]] = MappingProxyType(
    {
        Verb.READ: ("listCollections", "listIndexes", "collStats", "dbStats", "dbHash", "changeStream", "killCursors"),
        Verb.DEFINE: ("renameCollectionSameDB", "convertToCapped"),
        Verb.ALTER: ("bypassDocumentValidation", "validate"),
        Verb.MONITOR: (
            "getParameter",
            "getLog",
            "getCmdLineOpts",
            "getDefaultRWConcern",
            "hostInfo",
            "replSetGetConfig",
            "top",
            "connPoolStats",
            "listShards",
            "listSessions",
        ),
        Verb.ADMIN: ("viewUser", "viewRole", "changePassword", "killop", "killAnySession", "enableProfiler"),
    }
)
"""Additional actions that each verb allows. A privilege may list them along with the verb's `ACTIONS_BY_VERB`."""


def privileges_to_grants(privileges: list[Any]) -> tuple[Grant, ...]:
    """Return the grants for the privileges of a role.

    Raises:
        CommandRefused: a privilege is not valid, or has no equivalent.
        InvalidRequest: a name is not valid, or an action does not fit its resource.
    """
    if len(privileges) > GRANTS_MAX:
        raise CommandRefused(f"there can be at most {GRANTS_MAX} privileges, not {len(privileges)}", BAD_VALUE)
    return parse_grants([*map(_privilege_to_grant, privileges)], "/privileges")


def add_grants(own: tuple[Grant, ...], added: tuple[Grant, ...]) -> tuple[Grant, ...]:
    """Return a role's grants with more verbs. An added verb replaces the row filter that it had on the same resource.

    Raises:
        CommandRefused: the role would have too many grants.
    """
    grants = list(own)
    for grant in added:
        same = (at for at, each in enumerate(grants) if _has_same_resource(each, grant) and not each.when)
        if (position := next(same, None)) is None:
            grants.append(grant)
        else:
            grants[position] = grants[position]._replace(verbs={**grants[position].verbs, **grant.verbs})
    if len(grants) > GRANTS_MAX:
        raise CommandRefused(f"there can be at most {GRANTS_MAX} privileges, not {len(grants)}", BAD_VALUE)
    return tuple(grants)


def remove_grants(own: tuple[Grant, ...], removed: tuple[Grant, ...]) -> tuple[Grant, ...]:
    """Return a role's grants without some verbs. As in MongoDB, the resources must match exactly."""
    grants = []
    for grant in own:
        revoked = {verb for each in removed if _has_same_resource(each, grant) for verb in each.verbs}
        if Verb.WRITE in revoked:
            revoked |= NARROW_VERBS
        held = dict(grant.verbs)
        if Verb.SCHEMA in held and revoked & SCHEMA_PARTS:
            # Replace `schema` with its parts, `define` and `alter`, so that one of them can be revoked on its own.
            held |= dict.fromkeys(sorted(SCHEMA_PARTS))
            revoked.add(Verb.SCHEMA)
        if verbs := {verb: filter_ for verb, filter_ in held.items() if verb not in revoked}:
            grants.append(grant._replace(verbs=verbs))
    return tuple(grants)


def _has_same_resource(one: Grant, other: Grant) -> bool:
    return (one.database, one.collection) == (other.database, other.collection)


def _privilege_to_grant(privilege: object) -> Body:
    match privilege:
        case {"resource": dict(resource), "actions": list(actions), **rest} if not rest:
            return {**_resource_to_scope(resource), "verbs": _actions_to_verbs(actions)}
    raise CommandRefused("a privilege must be an object with only a resource and an array of actions", BAD_VALUE)


def _resource_to_scope(resource: Body) -> Body:
    match resource:
        case {"cluster": True, **rest} if not rest:
            return {}
        # Safety: a grant would interpret a * in a name as a wildcard.
        case {"db": str(database), "collection": str(name), **rest} if not rest and "*" not in database + name:
            return {"database": database or "*", "collection": name or "*"}
    raise CommandRefused("a resource must be {cluster: true}, or have a db and a collection without *", BAD_VALUE)


def _actions_to_verbs(actions: list[Any]) -> list[str]:
    named = {action for action in actions if type(action) is str}
    verbs = [verb for verb, needed in ACTIONS_BY_VERB.items() if named.issuperset(needed)]
    covered = [action for verb in verbs for action in (*ACTIONS_BY_VERB[verb], *IMPLIED_ACTIONS_BY_VERB.get(verb, ()))]
    for action in actions:
        if action not in covered:
            raise CommandRefused(
                f"the action {format_bson_for_message(action)} {_explain_unsupported_action(action)}", BAD_VALUE
            )
    return [*map(str, verbs)]


def _explain_unsupported_action(action: object) -> str:
    for verb, needed in ACTIONS_BY_VERB.items():
        if action in (*needed, *IMPLIED_ACTIONS_BY_VERB.get(verb, ())):
            return f"is a part of the right {verb}: the privilege must have all of {', '.join(needed)}"
    return "has no equivalent here"


def grants_to_privileges(grants: Iterable[Grant]) -> list[Body]:
    """Convert grants to MongoDB privileges.

    A row filter is included as JSON text in the field `filter`, and likewise the other limits of a grant.
    `privileges_to_grants` rejects these fields, so a round trip cannot silently drop them.
    """
    privileges: list[Body] = []
    for grant in grants:
        resource, when = _grant_to_resource(grant), {"when": dict(grant.when)} if grant.when else {}
        limits = {verb: grant.describe_verb(verb) | when for verb in grant.verbs}
        whole = [action for verb, own in limits.items() if not own for action in _SHOWN_ACTIONS_BY_VERB[verb]]
        if whole:
            privileges.append({"resource": resource, "actions": [*dict.fromkeys(whole)]})
        for verb, own in limits.items():
            if texts := {name: encode_json(value).decode() for name, value in own.items()}:
                privileges.append({"resource": resource, "actions": [*_SHOWN_ACTIONS_BY_VERB[verb]], **texts})
    return privileges


def _grant_to_resource(grant: Grant) -> Body:
    if not grant.database:
        return {"cluster": True}
    database, collection = ("" if name == "*" else name for name in (grant.database, grant.collection))
    return {"db": database, "collection": collection}
