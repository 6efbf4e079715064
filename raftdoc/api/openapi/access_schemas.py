"""The schemas of users, roles and tokens: a part of `schemas`."""

from __future__ import annotations

from typing import Final

from raftdoc.access.grants import Verb
from raftdoc.api.openapi.shapes import TEXT, Schema, array_of, object_of, ref

_NAMES: Final[Schema] = array_of(TEXT)
_TIME_MS: Final[Schema] = {"type": "integer", "minimum": 0, "description": "Milliseconds since 1970, UTC."}
_END_MS: Final[Schema] = {
    "type": ["integer", "null"],
    "description": "Milliseconds since 1970, UTC; null: it never expires.",
}
_ROLES: Final[Schema] = _NAMES | {
    "description": "For example `root`, or `read@shop`, `write@shop` and `owner@shop` for one database."
}
_VERB: Final[Schema] = {"enum": [str(verb) for verb in Verb]}
_GRANTS: Final[Schema] = array_of(ref("Grant"))
_PENDING: Final[Schema] = _NAMES | {"description": "Nodes that did not confirm this change, and may not know it yet."}


def _list(name: str, of: str) -> Schema:
    return object_of({name: array_of(ref(of))})


ACCESS_SCHEMAS: Final[dict[str, Schema]] = {
    "Grant": object_of(
        {
            "database": TEXT | {"description": "A name in which * stands for any characters."},
            "collection": TEXT | {"description": "A name of the same form; by default the whole database."},
            "verbs": {
                "description": "The allowed verbs. As an object, each has a filter for the documents it applies to.",
                "anyOf": [
                    {"type": "array", "items": _VERB, "minItems": 1},
                    {
                        "type": "object",
                        "propertyNames": _VERB,
                        "additionalProperties": object_of({"filter": {"type": "object"}}, optional=("filter",)),
                        "minProperties": 1,
                    },
                ],
            },
        },
        optional=("database", "collection"),
    ),
    "Me": object_of(
        {
            "locked": {"type": "boolean", "description": "Whether the cluster has users at all."},
            "user": {"type": ["string", "null"]},
            "credential": {"enum": ["password", "token", "session", "certificate", "secret", None]},
            "expires_ms": _END_MS,
            "grants": {"anyOf": [_GRANTS, {"type": "null"}]},
            "within": _GRANTS
            | {"description": "Of a token with roles: the grants of its user. It may do what both allow."},
        },
        optional=("within",),
    ),
    "Session": object_of(
        {
            "session": {"type": ["string", "null"], "description": "null: the admin page has it in a cookie."},
            "expires_ms": _TIME_MS,
        }
    ),
    "UserSettings": object_of(
        {
            "password": TEXT | {"minLength": 8, "description": "By default, the old password stays."},
            "roles": _ROLES,
            "grants": _GRANTS,
            "keys": TEXT | {"description": "Only for PUT, in the place of a password: what a backup has of it."},
        },
        optional=("password", "roles", "grants", "keys"),
    ),
    "User": object_of(
        {
            "name": TEXT,
            "roles": _ROLES,
            "grants": _GRANTS,
            "has_password": {"type": "boolean"},
            "created_ms": _TIME_MS,
        }
    ),
    "Users": _list("users", "User"),
    "RoleSettings": object_of({"grants": _GRANTS}),
    "Role": object_of(
        {
            "name": TEXT,
            "grants": _GRANTS,
            "built_in": {"type": "boolean", "description": "Whether it is built into raftdoc."},
            "created_ms": {"type": ["integer", "null"]},
        }
    ),
    "Roles": _list("roles", "Role"),
    "TokenSettings": object_of(
        {
            "user": TEXT | {"description": "The user of the token; by default the sender."},
            "roles": _ROLES
            | {"description": "The roles of the token, among those of its user; by default all rights of the user."},
            "ttl_ms": {"type": ["integer", "null"], "minimum": 1000, "description": "The default is 90 days."},
            "hash": TEXT | {"description": "What a backup has of a token. It becomes valid again."},
        },
        optional=("user", "roles", "ttl_ms", "hash"),
    ),
    "Token": object_of(
        {
            "name": TEXT,
            "user": TEXT,
            "roles": {"anyOf": [_ROLES, {"type": "null"}]},
            "expires_ms": _END_MS,
            "created_ms": _TIME_MS,
        }
    ),
    "Tokens": _list("tokens", "Token"),
    "NewToken": object_of(
        {
            "name": TEXT,
            "user": TEXT,
            "token": {
                "type": ["string", "null"],
                "description": "The secret for `Authorization: Bearer`, shown only once; null with `hash`.",
            },
            "expires_ms": _END_MS,
            "pending": _PENDING,
        }
    ),
    "AccessChange": object_of({"created": {"type": "boolean"}, "pending": _PENDING}),
}
