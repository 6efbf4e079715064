"""Users, roles and tokens, and the caller's own identity and session."""

from __future__ import annotations

import re
from typing import Any, Final

import orjson

from raftdoc.access.caller import Caller
from raftdoc.access.grants import Grant, Verb, check_variables, grants_to_json, parse_grants
from raftdoc.access.passwords import parse_keys
from raftdoc.access.quotas import USER_LIMITS, Quota, parse_quota_change
from raftdoc.access.roles import BUILT_IN_ROLES, check_new_role, parse_roles
from raftdoc.api.operation import (
    ADMIN,
    DELETE,
    GET,
    PATCH,
    POST,
    PUT,
    AccessKind,
    Audience,
    BodyKind,
    ResponseSpec,
)
from raftdoc.api.protocol.bodies import parse_body_fields
from raftdoc.api.protocol.exchange import Call, Response
from raftdoc.api.protocol.idempotency import exclude_from_fingerprint
from raftdoc.api.protocol.preconditions import is_create_only
from raftdoc.api.protocol.responses import format_catalog_replay_headers, json_response
from raftdoc.api.protocol.sessions import format_logout_cookie, format_session_cookie, is_from_admin_page
from raftdoc.api.routes.dependencies import RouteDependencies
from raftdoc.api.routes.openapi_schemas import STRING_SCHEMA, TIME_MS, Schema, array_of, object_of, quota_schema, ref
from raftdoc.auth.accounts import AccessChange, UserChange, check_filters, check_may_change, parse_user_name
from raftdoc.auth.authenticator import SESSION_TTL_MS
from raftdoc.document import parse_name
from raftdoc.errors import (
    AccessDenied,
    Conflict,
    InvalidRequest,
    NotFound,
    check_known_fields,
    format_for_message,
    invalid_field_error,
)
from raftdoc.statemachine.catalog.access_records import RoleRecord, TokenRecord, UserRecord

TOKEN_TTL_MS_DEFAULT: Final = 90 * 24 * 3600 * 1000
"""How long a token is valid by default."""
TOKEN_TTL_MS_MAX: Final = 100 * 365 * 24 * 3600 * 1000
_HEX_FIELD_PATTERN: Final = re.compile(r"[0-9a-f]{64}")
_NO_TOKEN_HASH: Final = b"none"
"""Matches no token, because it is too short for a hash."""


USERS_PATH: Final = "/v1/users"
ROLES_PATH: Final = "/v1/roles"
TOKENS_PATH: Final = "/v1/tokens"
USER_PATH: Final = USERS_PATH + "/{user}"
ROLE_PATH: Final = ROLES_PATH + "/{role}"
TOKEN_PATH: Final = TOKENS_PATH + "/{token}"
_NAMES_SCHEMA: Final[Schema] = array_of(STRING_SCHEMA)
_EXPIRY_MS_SCHEMA: Final[Schema] = {
    "type": ["integer", "null"],
    "description": "Milliseconds since 1970, UTC; null: it never expires.",
}
ROLES_SCHEMA: Final[Schema] = _NAMES_SCHEMA | {
    "description": "For example `root`, or `read@shop`, `write@shop` and `owner@shop` for one database."
}
_VERB_SCHEMA: Final[Schema] = {"enum": [str(verb) for verb in Verb]}
_VERB_LIMITS: Final[dict[str, Schema]] = {
    "filter": {"type": "object"},
    "after": {"type": "object", "description": "For `update`: the filter for the new document."},
    "fields": _NAMES_SCHEMA | {"description": "For `create` and `update`: the fields that a write may change."},
    "now": _NAMES_SCHEMA | {"description": "For `create` and `update`: the fields that hold the write's time."},
}
_GRANTS_SCHEMA: Final[Schema] = array_of(ref("Grant"))
PENDING_NODES_SCHEMA: Final[Schema] = _NAMES_SCHEMA | {
    "description": "Nodes that did not confirm this change, and may not know it yet."
}


def _list_schema(name: str, of: str) -> Schema:
    return object_of({name: array_of(ref(of))})


SCHEMAS: Final[dict[str, Schema]] = {
    "Grant": object_of(
        {
            "database": STRING_SCHEMA | {"description": "A name in which * stands for any characters."},
            "collection": STRING_SCHEMA | {"description": "A name of the same form; by default the whole database."},
            "when": {"type": "object", "description": "The claims that a user needs for the grant to apply."},
            "verbs": {
                "description": "The allowed verbs. As an object, each has a filter for the documents it applies to.",
                "anyOf": [
                    {"type": "array", "items": _VERB_SCHEMA, "minItems": 1},
                    {
                        "type": "object",
                        "propertyNames": _VERB_SCHEMA,
                        "additionalProperties": object_of(_VERB_LIMITS, optional=tuple(_VERB_LIMITS)),
                        "minProperties": 1,
                    },
                ],
            },
        },
        optional=("database", "collection", "when"),
    ),
    "Me": object_of(
        {
            "locked": {"type": "boolean", "description": "Whether the cluster has users at all."},
            "user": {"type": ["string", "null"]},
            "credential": {"enum": ["password", "token", "session", "certificate", "secret", "jwt", "anonymous", None]},
            "expires_ms": _EXPIRY_MS_SCHEMA,
            "grants": {"anyOf": [_GRANTS_SCHEMA, {"type": "null"}]},
            "within": _GRANTS_SCHEMA
            | {"description": "Of a token with roles: the grants of its user. It may do what both allow."},
            "issuer": STRING_SCHEMA | {"description": "The issuer that admits the sender, who is not a stored user."},
            "claims": {"type": "object", "description": "The claims of a JWT."},
        },
        optional=("within", "issuer", "claims"),
    ),
    "Session": object_of(
        {
            "session": {"type": ["string", "null"], "description": "null: the admin page has it in a cookie."},
            "expires_ms": TIME_MS,
        }
    ),
    "UserSettings": object_of(
        {
            "password": STRING_SCHEMA | {"minLength": 8, "description": "By default, the old password stays."},
            "roles": ROLES_SCHEMA,
            "grants": _GRANTS_SCHEMA,
            "keys": STRING_SCHEMA | {"description": "Only for PUT, instead of a password: what a backup has of it."},
            "database": STRING_SCHEMA | {"description": "Only for PUT: the database in which drivers find the user."},
            "quota": {
                "description": "Changes these limits; by default they stay, also in a PUT. null removes all.",
                "anyOf": [ref("UserQuota"), {"type": "null"}],
            },
        },
        optional=("password", "roles", "grants", "keys", "database", "quota"),
    ),
    "UserQuota": quota_schema(
        requests_per_s="The rate of requests, over all nodes and databases.",
        connections="The number of open connections, over all nodes.",
    ),
    "User": object_of(
        {
            "name": STRING_SCHEMA,
            "roles": ROLES_SCHEMA,
            "grants": _GRANTS_SCHEMA,
            "has_password": {"type": "boolean"},
            "created_ms": TIME_MS,
            "quota": ref("UserQuota") | {"description": "The limits that are set, if any."},
            "database": STRING_SCHEMA | {"description": "The database in which a driver has created the user."},
        },
        optional=("quota", "database"),
    ),
    "Users": _list_schema("users", "User"),
    "RoleSettings": object_of(
        {
            "grants": _GRANTS_SCHEMA,
            "roles": _NAMES_SCHEMA | {"description": "The roles that it inherits. By default, they stay unchanged."},
        },
        optional=("roles",),
    ),
    "Role": object_of(
        {
            "name": STRING_SCHEMA,
            "grants": _GRANTS_SCHEMA,
            "roles": _NAMES_SCHEMA | {"description": "The roles that it inherits directly."},
            "built_in": {"type": "boolean", "description": "Whether it is built into raftdoc."},
            "created_ms": {"type": ["integer", "null"]},
        }
    ),
    "Roles": _list_schema("roles", "Role"),
    "TokenSettings": object_of(
        {
            "user": STRING_SCHEMA | {"description": "The user of the token; by default the sender."},
            "roles": ROLES_SCHEMA
            | {"description": "The roles of the token, among those of its user; by default all rights of the user."},
            "ttl_ms": {"type": ["integer", "null"], "minimum": 1000, "description": "The default is 90 days."},
            "hash": STRING_SCHEMA | {"description": "What a backup has of a token. It becomes valid again."},
            "seed": STRING_SCHEMA
            | {"description": "64 random hexadecimal digits. A retry with this seed and key gets the same secret."},
        },
        optional=("user", "roles", "ttl_ms", "hash", "seed"),
    ),
    "Token": object_of(
        {
            "name": STRING_SCHEMA,
            "user": STRING_SCHEMA,
            "roles": {"anyOf": [ROLES_SCHEMA, {"type": "null"}]},
            "expires_ms": _EXPIRY_MS_SCHEMA,
            "created_ms": TIME_MS,
        }
    ),
    "Tokens": _list_schema("tokens", "Token"),
    "NewToken": object_of(
        {
            "name": STRING_SCHEMA,
            "user": STRING_SCHEMA,
            "token": {
                "type": ["string", "null"],
                "description": "The secret for `Authorization: Bearer`, shown only once; null with `hash`.",
            },
            "expires_ms": _EXPIRY_MS_SCHEMA,
            "pending": PENDING_NODES_SCHEMA,
        }
    ),
    "AccessChange": object_of({"created": {"type": "boolean"}, "pending": PENDING_NODES_SCHEMA}),
}


class AccessRoutes:
    def __init__(self, dependencies: RouteDependencies) -> None:
        self._accounts = dependencies.database.accounts
        self._authenticator = dependencies.database.access
        self._wall_ms = dependencies.database.wall_ms

    # The caller's own identity and session ----------------------------------------------------------

    @GET(
        path="/v1/me",
        summary="Show the sender of this request, with all rights.",
        access=AccessKind.LOCAL,
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "The sender.", "Me"),),
    )
    def get_me(self, call: Call) -> Response:
        caller = call.request.caller
        if caller is None:
            return json_response(
                {"locked": False, "user": None, "credential": None, "expires_ms": None, "grants": None}
            )
        shown_caller: dict[str, object] = {
            "locked": True,
            "user": caller.name,
            "credential": caller.identity.credential,
            "expires_ms": caller.identity.expires_ms,
            "grants": grants_to_json(caller.rights.grants),
        }
        if caller.rights.within is not None:
            shown_caller["within"] = grants_to_json(caller.rights.within.grants)
        if caller.issuer:
            shown_caller["issuer"] = caller.issuer
        if caller.identity.claims_json:
            shown_caller["claims"] = orjson.Fragment(caller.identity.claims_json)
        return json_response(shown_caller)

    @POST(
        path="/v1/login",
        summary="Exchange a password for a session: a secret that expires.",
        access=AccessKind.LOCAL,
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "The session. Send it as a bearer token.", "Session", headers=("Set-Cookie",)),),
    )
    def log_in(self, call: Call) -> Response:
        caller = call.request.caller
        if caller is None:
            raise Conflict("this cluster is open: it has no users, so there is nobody to log in")
        if caller.identity.credential not in ("password", "certificate"):
            raise AccessDenied("a session is opened with a password, in Authorization: Basic")
        session, expires_ms = self._authenticator.open_session(caller)
        if not is_from_admin_page(call):
            return json_response({"session": session, "expires_ms": expires_ms})
        cookie = format_session_cookie(call, self._authenticator.session_cookie_name, session, SESSION_TTL_MS // 1000)
        return json_response({"session": None, "expires_ms": expires_ms}, fields=cookie)

    @POST(
        path="/v1/logout",
        summary="End the session of the admin page in this browser.",
        access=AccessKind.LOCAL,
        needs=Audience.EVERYBODY,
        responses=(ResponseSpec(204, "The browser has no session any more.", headers=("Set-Cookie",)),),
    )
    def log_out(self, call: Call) -> Response:
        if not is_from_admin_page(call):
            raise InvalidRequest("only the admin page logs out here: other clients just discard their session")
        return Response(204, format_logout_cookie(call, self._authenticator.session_cookie_name), b"")

    # Users ------------------------------------------------------------------------------------------

    @GET(
        path=USERS_PATH,
        summary="List the users, by name.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "The whole list.", "Users"),),
    )
    async def list_users(self, call: Call) -> Response:
        return json_response(
            {"users": [_describe_user(user) for user in await self._accounts.list_users(call.request)]}
        )

    @GET(
        path=USER_PATH,
        summary="Show a user: roles and grants.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "The user.", "User"),),
    )
    async def get_user(self, call: Call) -> Response:
        return json_response(
            _describe_user(await self._accounts.get_user(call.request, parse_user_name(call.parameters[0])))
        )

    @PUT(
        path=USER_PATH,
        summary="Create a user, or set other roles and grants. The first user locks the cluster.",
        needs=ADMIN,
        preconditions=(b"if-none-match",),
        body=BodyKind.ACCOUNT,
        request="UserSettings",
        responses=(
            ResponseSpec(201, "The user was created.", "AccessChange"),
            ResponseSpec(200, "The user existed, and was changed.", "AccessChange"),
        ),
        errors=(412,),
    )
    async def put_user(self, call: Call) -> Response:
        name, change = parse_user_name(call.parameters[0]), _parse_user_change(call)
        if not call.body.strip():
            # Safety: if the client forgot the body, an existing user would lose all privileges.
            raise InvalidRequest("the body is missing: send the settings of the user, or {} for a user without rights")
        change = change._replace(roles=change.roles or (), grants=change.grants or ())
        is_new = is_create_only(call.fields)
        return build_change_response(
            call, await self._accounts.set_user(call.request, name, change, must_exist=False, must_be_new=is_new)
        )

    @PATCH(
        path=USER_PATH,
        summary="Change a part of a user. Users may change their own password if they send the old one.",
        needs=Audience.USERS,
        body=BodyKind.ACCOUNT,
        request="UserSettings",
        is_body_required=False,
        responses=(ResponseSpec(200, "The user was changed.", "AccessChange"),),
    )
    async def patch_user(self, call: Call) -> Response:
        name, change = parse_user_name(call.parameters[0]), _parse_user_change(call)
        check_may_change(call.request.caller, name, change)
        return build_change_response(call, await self._accounts.set_user(call.request, name, change, must_exist=True))

    @DELETE(
        path=USER_PATH,
        summary="Delete a user with all tokens.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "The user was deleted.", "AccessChange"),),
    )
    async def delete_user(self, call: Call) -> Response:
        return build_change_response(
            call, await self._accounts.drop_user(call.request, parse_user_name(call.parameters[0]))
        )

    # Roles ------------------------------------------------------------------------------------------

    @GET(
        path=ROLES_PATH,
        summary="List the roles, by name. The built-in roles come first.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "The whole list.", "Roles"),),
    )
    async def list_roles(self, call: Call) -> Response:
        own = await self._accounts.list_roles(call.request)
        return json_response({"roles": [*map(_describe_built_in_role, BUILT_IN_ROLES), *map(_describe_role, own)]})

    @GET(
        path=ROLE_PATH,
        summary="Show a role.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "The grants of the role.", "Role"),),
    )
    async def get_role(self, call: Call) -> Response:
        name = parse_name(call.parameters[0])
        return json_response(
            _describe_built_in_role(name)
            if name in BUILT_IN_ROLES
            else _describe_role(await self._accounts.get_role(call.request, name))
        )

    @PUT(
        path=ROLE_PATH,
        summary="Create or change a role.",
        needs=ADMIN,
        preconditions=(b"if-none-match",),
        body=BodyKind.ACCOUNT,
        request="RoleSettings",
        responses=(
            ResponseSpec(201, "It was created.", "AccessChange"),
            ResponseSpec(200, "It existed, and was changed.", "AccessChange"),
        ),
        errors=(412,),
    )
    async def put_role(self, call: Call) -> Response:
        name = parse_name(call.parameters[0])
        check_new_role(name)
        body = parse_body_fields(call)
        grants, is_new = _parse_and_check_grants(body.get("grants")), is_create_only(call.fields)
        roles = parse_roles(body["roles"]) if "roles" in body else None
        return build_change_response(
            call, await self._accounts.set_role(call.request, name, grants, roles=roles, must_be_new=is_new)
        )

    @DELETE(
        path=ROLE_PATH,
        summary="Delete a role that no user has.",
        needs=ADMIN,
        responses=(ResponseSpec(200, "It was deleted.", "AccessChange"),),
    )
    async def delete_role(self, call: Call) -> Response:
        name = parse_name(call.parameters[0])
        check_new_role(name)
        return build_change_response(call, await self._accounts.drop_role(call.request, name))

    # Tokens -----------------------------------------------------------------------------------------

    @GET(
        path=TOKENS_PATH,
        summary="List your tokens, by name. Administrators see all tokens. The secrets are not stored.",
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "The whole list.", "Tokens"),),
    )
    async def list_tokens(self, call: Call) -> Response:
        caller = _require_local_caller(call)
        tokens = await self._accounts.list_tokens(call.request)
        return json_response(
            {"tokens": [_describe_token(token) for token in tokens if _can_manage_user(caller, token.user)]}
        )

    @PUT(
        path=TOKEN_PATH,
        summary="Create a token for a program. Only this response contains the secret.",
        needs=Audience.USERS,
        body=BodyKind.OPTIONS,
        request="TokenSettings",
        is_body_required=False,
        responses=(ResponseSpec(201, "It was created.", "NewToken"),),
    )
    async def create_token(self, call: Call) -> Response:
        name, caller = parse_name(call.parameters[0]), _require_local_caller(call)
        body = parse_body_fields(call)
        exclude_from_fingerprint(call, body, "seed")
        user = body.get("user", None if caller is None else caller.name)
        if caller is None and user is None:
            detail = "a token belongs to a user, and this cluster has none: create a user first"
            raise InvalidRequest(detail, pointer="/user")
        if not isinstance(user, str):
            raise invalid_field_error("user", "the name of a user", user)
        if not _can_manage_user(caller, user):
            raise AccessDenied(f"the right admin is needed to create a token of {user}")
        if caller is not None and caller.is_narrowed:
            raise AccessDenied(f"the token {caller.identity.token} may do less than its user: it creates no others")
        roles = parse_roles(body["roles"]) if "roles" in body else None
        expires_ms = self._token_expiry_ms(caller, body)
        hash, seed = (
            _parse_hex_field(body, "hash", "as in a backup"),
            _parse_hex_field(body, "seed", "chosen at random"),
        )
        if seed is not None and (hash is not None or call.request.idempotency is None):
            raise InvalidRequest("seed needs an Idempotency-Key, and cannot be used with hash", pointer="/seed")
        if hash is not None and caller is not None:
            caller.rights.require(Verb.ADMIN)
        token, change = await self._accounts.add_token(
            call.request, name, parse_user_name(user), roles=roles, expires_ms=expires_ms, hash=hash, seed=seed
        )
        shown_token = {"name": name, "user": user, "token": token, "expires_ms": change.expires_ms}
        return json_response(shown_token | {"pending": change.pending}, 201, format_catalog_replay_headers(call))

    def _token_expiry_ms(self, caller: Caller | None, body: dict[str, object]) -> int | None:
        """Return when a new token expires, or None if it never does.

        Raises:
            AccessDenied: the new token would outlive the token that creates it.
        """
        ttl_ms = _parse_ttl_ms(body.get("ttl_ms", TOKEN_TTL_MS_DEFAULT))
        end_ms = None if ttl_ms is None else self._wall_ms() + ttl_ms
        if caller is None or caller.identity.credential != "token":
            return end_ms
        last_ms = caller.identity.expires_ms
        if last_ms is None or (end_ms is not None and end_ms <= last_ms):
            return end_ms
        # Clients and CLI commands send the default if the user gave no lifetime. So cap the default instead of
        # rejecting it.
        if ttl_ms != TOKEN_TTL_MS_DEFAULT:
            raise AccessDenied(
                f"the token {caller.identity.token} ends before that: it creates none that outlives it. Choose a "
                "shorter time, or log in with a password"
            )
        return last_ms

    @DELETE(
        path=TOKEN_PATH,
        summary="Delete a token. It stops working at once.",
        needs=Audience.USERS,
        responses=(ResponseSpec(200, "It was deleted.", "AccessChange"),),
    )
    async def delete_token(self, call: Call) -> Response:
        name, caller = parse_name(call.parameters[0]), _require_local_caller(call)
        hash = None
        if caller is not None and not caller.rights.is_allowed(Verb.ADMIN):
            tokens = await self._accounts.list_tokens(call.request)
            hash = next((token.hash for token in tokens if (token.name, token.user) == (name, caller.name)), None)
            if hash is None and call.request.idempotency is None:
                raise NotFound("token", name)
            if hash is not None and caller.is_narrowed and name != caller.identity.token:
                raise AccessDenied(f"the token {caller.identity.token} may do less than its user: it deletes no others")
            # An earlier attempt may have deleted the token. The catalog replays that, or else records the 404.
            hash = hash or _NO_TOKEN_HASH
        return build_change_response(call, await self._accounts.drop_token(call.request, name, hash))


def _parse_user_change(call: Call) -> UserChange:
    body = parse_body_fields(call)
    if call.route.method != "PUT":
        check_known_fields(body, [name for name in call.route.body_fields if name not in ("keys", "database")])
    exclude_from_fingerprint(call, body, "password")
    password, keys, database = (_read_string_field(body, name) for name in ("password", "keys", "database"))
    if password is not None and keys is not None:
        raise InvalidRequest("a user has a password or its keys, not both", pointer="/keys")
    return UserChange(
        password,
        None if keys is None else parse_keys(keys),
        parse_roles(body["roles"]) if "roles" in body else None,
        _parse_and_check_grants(body["grants"]) if "grants" in body else None,
        parse_quota_change(body["quota"], USER_LIMITS) if "quota" in body else None,
        database or "",
    )


def _read_string_field(body: dict[str, object], name: str) -> str | None:
    value = body.get(name)
    if value is not None and not isinstance(value, str):
        raise InvalidRequest(f"{name} must be a string", pointer=f"/{name}")
    return value


def _parse_hex_field(body: dict[str, object], name: str, hint: str) -> bytes | None:
    """Return the 32 bytes of an optional field."""
    text = _read_string_field(body, name)
    if text is not None and _HEX_FIELD_PATTERN.fullmatch(text) is None:
        raise InvalidRequest(f"{name} must have 64 hexadecimal digits, {hint}", pointer=f"/{name}")
    return None if text is None else bytes.fromhex(text)


def _parse_and_check_grants(value: object) -> tuple[Grant, ...]:
    grants = parse_grants(value)
    check_filters(grants)
    check_variables(grants)
    return grants


def _parse_ttl_ms(value: object) -> int | None:
    if value is not None and (type(value) is not int or not 1000 <= value <= TOKEN_TTL_MS_MAX):
        raise InvalidRequest(
            f"ttl_ms must be a number of milliseconds from 1000 to {TOKEN_TTL_MS_MAX} (100 years), "
            f"or null for a token that never expires, not {format_for_message(value)}",
            pointer="/ttl_ms",
        )
    return value


def _require_local_caller(call: Call) -> Caller | None:
    caller = call.request.caller
    if caller is not None and caller.issuer:
        raise AccessDenied(f"{caller.name} is not a stored user, and so has no tokens")
    return caller


def _can_manage_user(caller: Caller | None, user: str) -> bool:
    return caller is None or caller.name == user or caller.rights.is_allowed(Verb.ADMIN)


def build_change_response(call: Call, change: AccessChange, more: dict[str, Any] | None = None) -> Response:
    shown = {"created": change.created, "pending": change.pending} | (more or {})
    return json_response(shown, 201 if change.created else 200, format_catalog_replay_headers(call))


def _describe_user(user: UserRecord) -> dict[str, Any]:
    optional = {"quota": user.quota and Quota(*user.quota).describe(), "database": user.database}
    return {
        "name": user.name,
        "roles": user.roles,
        # Grants are stored in their response format. Parsing them for all users would block the event loop for seconds.
        "grants": orjson.Fragment(user.grants_json),
        "has_password": user.keys is not None,
        "created_ms": user.created_ms,
    } | {name: value for name, value in optional.items() if value}


def _describe_role(role: RoleRecord) -> dict[str, Any]:
    grants = orjson.Fragment(role.grants_json)
    return {"name": role.name, "grants": grants, "roles": role.roles, "built_in": False, "created_ms": role.created_ms}


def _describe_built_in_role(name: str) -> dict[str, Any]:
    grants = grants_to_json(BUILT_IN_ROLES[name])
    return {"name": name, "grants": grants, "roles": [], "built_in": True, "created_ms": None}


def _describe_token(token: TokenRecord) -> dict[str, Any]:
    return {
        "name": token.name,
        "user": token.user,
        "roles": token.roles,
        "expires_ms": token.expires_ms,
        "created_ms": token.created_ms,
    }
