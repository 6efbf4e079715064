"""Roles are named sets of grants. Administrators can define their own in addition to the built-in roles.

root                            everything
monitor                         the state of the cluster and its metrics, but no data
backup                          reads all data, and the state of the cluster
read  write  owner              on all databases: read; read and write; read, write and schema
read@shop  write@shop  owner@shop     the same rights on one database, or on the databases matching a pattern
readWrite@shop  dbAdmin@shop    MongoDB's roles: read, write and define; define and alter
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final

from raftdoc.access.grants import DATABASE_PATTERN, Grant, Verb
from raftdoc.errors import InvalidName, InvalidRequest, format_for_message

ROLES_MAX: Final = 100
"""Maximum number of roles per user."""

_DATABASE_ROLES: Final[Mapping[str, tuple[Verb, ...]]] = MappingProxyType(
    {
        "read": (Verb.READ,),
        "write": (Verb.READ, Verb.WRITE),
        "owner": (Verb.READ, Verb.WRITE, Verb.SCHEMA),
        "readWrite": (Verb.READ, Verb.WRITE, Verb.DEFINE),
        "dbAdmin": (Verb.DEFINE, Verb.ALTER),
    }
)
"""The built-in roles that can be restricted to one database."""
MONGO_ROLE_PREFIXES: Final = ("readWrite@", "dbAdmin@")
"""A MongoDB role name counts as a built-in role only if it has a database suffix, as in `readWrite@shop`.

The bare names `readWrite` and `dbAdmin` are not built in, because a cluster may already have custom roles with those
names.
"""


def _unfiltered_verbs(*verbs: Verb) -> Mapping[Verb, None]:
    return MappingProxyType(dict.fromkeys(verbs))


BUILT_IN_ROLES: Final[Mapping[str, tuple[Grant, ...]]] = MappingProxyType(
    {
        "root": (
            Grant("*", "*", _unfiltered_verbs(Verb.READ, Verb.WRITE, Verb.SCHEMA)),
            Grant("", "", _unfiltered_verbs(Verb.MONITOR, Verb.ADMIN)),
        ),
        "monitor": (Grant("", "", _unfiltered_verbs(Verb.MONITOR)),),
        "backup": (Grant("*", "*", _unfiltered_verbs(Verb.READ)), Grant("", "", _unfiltered_verbs(Verb.MONITOR))),
        **{name: (Grant("*", "*", _unfiltered_verbs(*_DATABASE_ROLES[name])),) for name in ("read", "write", "owner")},
    }
)

_ROLE_PATTERN: Final = re.compile(rf"([A-Za-z0-9_.-]{{1,120}})(?:@({DATABASE_PATTERN.pattern}))?")


def parse_roles(value: object, pointer: str = "/roles") -> tuple[str, ...]:
    """Parse a list of role names and remove duplicates. Their existence is checked when they are granted.

    Raises:
        InvalidRequest: a name is invalid. The error has a JSON pointer to it.
    """
    if not isinstance(value, list):
        raise InvalidRequest(f"roles must be a list of names, not {format_for_message(value)}", pointer=pointer)
    if len(value) > ROLES_MAX:
        raise InvalidRequest(f"there can be at most {ROLES_MAX} roles, not {len(value)}", pointer=pointer)
    for position, name in enumerate(value):
        match = _ROLE_PATTERN.fullmatch(name) if isinstance(name, str) else None
        if match is None or (match[2] is not None and match[1] not in _DATABASE_ROLES):
            raise InvalidRequest(
                f"a role must be a name such as root, or {', '.join(_DATABASE_ROLES)} with a database, "
                "such as read@shop, "
                f"not {format_for_message(name)}",
                pointer=f"{pointer}/{position}",
            )
    return tuple(dict.fromkeys(value))


def check_new_role(name: str) -> None:
    """Reject the name of a built-in role."""
    if name in BUILT_IN_ROLES:
        raise InvalidName(f"the role {name} comes with raftdoc, and cannot be changed")


def grants_of_role(name: str, own: Mapping[str, Sequence[Grant]]) -> Sequence[Grant] | None:
    """Return the grants of a role, or None if it does not exist. `own` holds the user-defined roles."""
    if name in BUILT_IN_ROLES:
        return BUILT_IN_ROLES[name]
    kind, _, database = name.partition("@")
    if database and kind in _DATABASE_ROLES:
        return (Grant(database, "*", _unfiltered_verbs(*_DATABASE_ROLES[kind])),)
    return own.get(name)


def effective_grants(
    roles: Sequence[str], grants: Sequence[Grant], own: Mapping[str, Sequence[Grant]]
) -> tuple[Grant, ...]:
    """Return a user's direct grants plus the grants of its roles. A deleted role grants nothing."""
    return (*grants, *(grant for role in roles for grant in grants_of_role(role, own) or ()))


def remove_admin_verb(grants: Sequence[Grant]) -> tuple[Grant, ...]:
    remaining = [grant._replace(verbs={v: f for v, f in grant.verbs.items() if v != Verb.ADMIN}) for grant in grants]
    return tuple([grant for grant in remaining if grant.verbs])


def has_admin_grant(grants: Sequence[Grant]) -> bool:
    return any(Verb.ADMIN in grant.verbs for grant in grants)
