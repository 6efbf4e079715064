"""Users, roles and tokens, and who one is."""

from __future__ import annotations

import re
from typing import Any, Final

import orjson

from raftdoc.access.caller import Caller
from raftdoc.access.grants import Grant, Verb, check_variables, parse_grants, shown_grants
from raftdoc.access.passwords import parse_keys
from raftdoc.access.roles import BUILT_IN, check_new_role, parse_roles
from raftdoc.api.protocol.answers import json_response
from raftdoc.api.protocol.exchange import Call, Handler, Response
from raftdoc.api.protocol.preconditions import is_create_only
from raftdoc.api.protocol.sessions import begin_session, end_session, is_of_page
from raftdoc.api.resources.cluster import members_of
from raftdoc.api.resources.documents import checked_name
from raftdoc.auth.accounts import AccessChange, UserChange, check_filters
from raftdoc.auth.authenticator import SESSION_MS
from raftdoc.database.database import Database
from raftdoc.errors import AccessDenied, Conflict, InvalidName, InvalidRequest, NotFound, shown
from raftdoc.statemachine.access_records import RoleRecord, TokenRecord, UserRecord

TOKEN_MS: Final = 90 * 24 * 3600 * 1000
"""How long a token is valid if nothing else is said."""
TOKEN_MS_MAX: Final = 100 * 365 * 24 * 3600 * 1000
_HASH: Final = re.compile(r"[0-9a-f]{64}")
_USER: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@+-]{0,119}")


class AccessResources:
    def __init__(self, database: Database) -> None:
        self._accounts = database.accounts
        self._gate = database.access
        self._wall_ms = database.wall_ms

    def handlers(self) -> dict[str, Handler]:
        return {
            "get_me": self.get_me,
            "log_in": self.log_in,
            "log_out": self.log_out,
            "list_users": self.list_users,
            "get_user": self.get_user,
            "put_user": self.put_user,
            "patch_user": self.patch_user,
            "delete_user": self.delete_user,
            "list_roles": self.list_roles,
            "get_role": self.get_role,
            "put_role": self.put_role,
            "delete_role": self.delete_role,
            "list_tokens": self.list_tokens,
            "create_token": self.create_token,
            "delete_token": self.delete_token,
        }

    # Oneself ----------------------------------------------------------------------------------------

    def get_me(self, call: Call) -> Response:
        caller = call.request.caller
        if caller is None:
            return json_response(
                {"locked": False, "user": None, "credential": None, "expires_ms": None, "grants": None}
            )
        shown_caller = {
            "locked": True,
            "user": caller.name,
            "credential": caller.identity.credential,
            "expires_ms": caller.identity.expires_ms,
            "grants": shown_grants(caller.rights.grants),
        }
        within = caller.rights.within
        return json_response(shown_caller if within is None else shown_caller | {"within": shown_grants(within.grants)})

    def log_in(self, call: Call) -> Response:
        caller = call.request.caller
        if caller is None:
            raise Conflict("this cluster is open: it has no users, so there is nobody to log in")
        if caller.identity.credential not in ("password", "certificate"):
            raise AccessDenied("a session is opened with a password, in Authorization: Basic")
        session, expires_ms = self._gate.open_session(caller)
        if not is_of_page(call):
            return json_response({"session": session, "expires_ms": expires_ms})
        cookie = begin_session(call, self._gate.session_name, session, SESSION_MS // 1000)
        return json_response({"session": None, "expires_ms": expires_ms}, fields=cookie)

    def log_out(self, call: Call) -> Response:
        if not is_of_page(call):
            raise InvalidRequest("only the admin page logs out here: who has a session just forgets it")
        return Response(204, end_session(call, self._gate.session_name), b"")

    # Users ------------------------------------------------------------------------------------------

    async def list_users(self, call: Call) -> Response:
        return json_response({"users": [_user(user) for user in await self._accounts.users(call.request)]})

    async def get_user(self, call: Call) -> Response:
        return json_response(_user(await self._accounts.user(call.request, _user_name(call.parameters[0]))))

    async def put_user(self, call: Call) -> Response:
        name, change = _user_name(call.parameters[0]), _user_change(call, "keys")
        if not call.body.strip():
            # Safety: a forgotten body would take all rights from a user who exists.
            raise InvalidRequest("the body is missing: send the settings of the user, or {} for a user without rights")
        change = change._replace(roles=change.roles or (), grants=change.grants or ())
        is_new = is_create_only(call.fields)
        return _changed(await self._accounts.set_user(call.request, name, change, must_exist=False, must_be_new=is_new))

    async def patch_user(self, call: Call) -> Response:
        name, change = _user_name(call.parameters[0]), _user_change(call)
        caller = call.request.caller
        if caller is not None and not caller.rights.may(Verb.ADMIN):
            is_own = caller.name == name and change.roles is None and change.grants is None
            if not is_own or caller.identity.credential != "password":
                raise AccessDenied(
                    "without the right admin one can only change one's own password, and has to log in with the old one"
                )
        return _changed(await self._accounts.set_user(call.request, name, change, must_exist=True))

    async def delete_user(self, call: Call) -> Response:
        return _changed(await self._accounts.drop_user(call.request, _user_name(call.parameters[0])))

    # Roles ------------------------------------------------------------------------------------------

    async def list_roles(self, call: Call) -> Response:
        own = await self._accounts.roles(call.request)
        return json_response({"roles": [*map(_built_in, BUILT_IN), *map(_role, own)]})

    async def get_role(self, call: Call) -> Response:
        name = checked_name(call.parameters[0])
        return json_response(
            _built_in(name) if name in BUILT_IN else _role(await self._accounts.role(call.request, name))
        )

    async def put_role(self, call: Call) -> Response:
        name = checked_name(call.parameters[0])
        check_new_role(name)
        grants, is_new = _grants(members_of(call, ("grants",)).get("grants")), is_create_only(call.fields)
        return _changed(await self._accounts.set_role(call.request, name, grants, must_be_new=is_new))

    async def delete_role(self, call: Call) -> Response:
        name = checked_name(call.parameters[0])
        check_new_role(name)
        return _changed(await self._accounts.drop_role(call.request, name))

    # Tokens -----------------------------------------------------------------------------------------

    async def list_tokens(self, call: Call) -> Response:
        caller = call.request.caller
        tokens = await self._accounts.tokens(call.request)
        return json_response({"tokens": [_token(token) for token in tokens if _may_manage(caller, token.user)]})

    async def create_token(self, call: Call) -> Response:
        name, caller = checked_name(call.parameters[0]), call.request.caller
        body = members_of(call, ("user", "roles", "ttl_ms", "hash"))
        user = body.get("user", None if caller is None else caller.name)
        if caller is None and user is None:
            detail = "a token belongs to a user, and this cluster has none: create a user first"
            raise InvalidRequest(detail, pointer="/user")
        if not isinstance(user, str):
            raise InvalidRequest(f"user must be the name of a user, not {shown(user)}", pointer="/user")
        if not _may_manage(caller, user):
            raise AccessDenied(f"the right admin is needed to create a token of {user}")
        if caller is not None and caller.is_narrowed:
            raise AccessDenied(f"the token {caller.identity.token} may do less than its user: it creates no others")
        roles = parse_roles(body["roles"]) if "roles" in body else None
        expires_ms = self._end_of_token(caller, body)
        hash = _token_hash(body)
        if hash is not None and caller is not None:
            caller.rights.require(Verb.ADMIN)
        token, change = await self._accounts.add_token(
            call.request, name, _user_name(user), roles=roles, expires_ms=expires_ms, hash=hash
        )
        shown_token = {"name": name, "user": user, "token": token, "expires_ms": expires_ms}
        return json_response(shown_token | {"pending": change.pending}, 201)

    def _end_of_token(self, caller: Caller | None, body: dict[str, object]) -> int | None:
        """Return when a new token ends; None: never.

        Raises:
            AccessDenied: that is after the token that is to make it.
        """
        ttl_ms = _ttl_ms(body.get("ttl_ms", TOKEN_MS))
        end_ms = None if ttl_ms is None else self._wall_ms() + ttl_ms
        if caller is None or caller.identity.credential != "token":
            return end_ms
        last_ms = caller.identity.expires_ms
        if last_ms is None or (end_ms is not None and end_ms <= last_ms):
            return end_ms
        # Clients and commands send the default if their user has named no time.
        if ttl_ms != TOKEN_MS:
            raise AccessDenied(
                f"the token {caller.identity.token} ends before that: it creates none that outlives it. Choose a "
                "shorter time, or log in with a password"
            )
        return last_ms

    async def delete_token(self, call: Call) -> Response:
        name, caller = checked_name(call.parameters[0]), call.request.caller
        hash = None
        if caller is not None and not caller.rights.may(Verb.ADMIN):
            tokens = await self._accounts.tokens(call.request)
            hash = next((token.hash for token in tokens if (token.name, token.user) == (name, caller.name)), None)
            if hash is None:
                raise NotFound("token", name)
            if caller.is_narrowed and name != caller.identity.token:
                raise AccessDenied(f"the token {caller.identity.token} may do less than its user: it deletes no others")
        return _changed(await self._accounts.drop_token(call.request, name, hash))


def _user_name(text: str) -> str:
    if _USER.fullmatch(text) is None:
        raise InvalidName(f"the name of a user must match {_USER.pattern}, and {shown(text)} does not")
    return text


def _user_change(call: Call, *more: str) -> UserChange:
    body = members_of(call, ("password", "roles", "grants", *more))
    password, keys = (_text(body, name) for name in ("password", "keys"))
    if password is not None and keys is not None:
        raise InvalidRequest("a user has a password or its keys, not both", pointer="/keys")
    return UserChange(
        password,
        None if keys is None else parse_keys(keys),
        parse_roles(body["roles"]) if "roles" in body else None,
        _grants(body["grants"]) if "grants" in body else None,
    )


def _text(body: dict[str, object], name: str) -> str | None:
    value = body.get(name)
    if value is not None and not isinstance(value, str):
        raise InvalidRequest(f"{name} must be a string", pointer=f"/{name}")
    return value


def _token_hash(body: dict[str, object]) -> bytes | None:
    """Return the hash of a token that is not shown again; None: a new one is to be made."""
    text = _text(body, "hash")
    if text is not None and _HASH.fullmatch(text) is None:
        raise InvalidRequest("hash must have 64 hexadecimal digits, as in a backup", pointer="/hash")
    return None if text is None else bytes.fromhex(text)


def _grants(value: object) -> tuple[Grant, ...]:
    grants = parse_grants(value)
    check_filters(grants)
    check_variables(grants)
    return grants


def _ttl_ms(value: object) -> int | None:
    if value is not None and (type(value) is not int or not 1000 <= value <= TOKEN_MS_MAX):
        raise InvalidRequest(
            f"ttl_ms must be a number of milliseconds from 1000 to {TOKEN_MS_MAX} (100 years), "
            f"or null for a token that never expires, not {shown(value)}",
            pointer="/ttl_ms",
        )
    return value


def _may_manage(caller: Caller | None, user: str) -> bool:
    return caller is None or caller.name == user or caller.rights.may(Verb.ADMIN)


def _changed(change: AccessChange) -> Response:
    return json_response({"created": change.created, "pending": change.pending}, 201 if change.created else 200)


def _user(user: UserRecord) -> dict[str, Any]:
    return {
        "name": user.name,
        "roles": user.roles,
        # They are stored as they are shown. To parse those of all users would hold the loop for seconds.
        "grants": orjson.Fragment(user.grants_json),
        "has_password": user.keys is not None,
        "created_ms": user.created_ms,
    }


def _role(role: RoleRecord) -> dict[str, Any]:
    grants = orjson.Fragment(role.grants_json)
    return {"name": role.name, "grants": grants, "built_in": False, "created_ms": role.created_ms}


def _built_in(name: str) -> dict[str, Any]:
    return {"name": name, "grants": shown_grants(BUILT_IN[name]), "built_in": True, "created_ms": None}


def _token(token: TokenRecord) -> dict[str, Any]:
    return {
        "name": token.name,
        "user": token.user,
        "roles": token.roles,
        "expires_ms": token.expires_ms,
        "created_ms": token.created_ms,
    }
