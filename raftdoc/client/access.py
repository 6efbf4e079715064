"""The requests that change users, roles, tokens and issuers, and their results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from raftdoc.client.call import Response

TOKEN_TTL_S: Final = 90 * 24 * 3600.0

RoleNames: TypeAlias = Sequence[str]
"""The names of roles."""
Grants: TypeAlias = Sequence[Mapping[str, Any]]
"""Grants in the format of the HTTP API: `{"database": "shop", "verbs": ["read"]}`."""
UserQuota: TypeAlias = Mapping[str, int | None]
"""New values for the limits `requests_per_s` and `connections`. None removes a limit."""


@dataclass(frozen=True, slots=True)
class AccessChange:
    """The result of a change to users, roles, tokens or issuers."""

    created: bool
    """True if the record was created rather than updated."""
    pending: tuple[str, ...]
    """Nodes that did not confirm the change. They may apply the old rights for up to five minutes."""
    keys_error: str | None = None
    """Why the keys of an issuer could not be fetched. The issuer is stored anyway."""


@dataclass(frozen=True, slots=True)
class NewToken:
    name: str
    user: str
    token: str = field(repr=False)
    """The secret value of the token. The cluster stores only its hash."""
    expires_ms: int | None
    """The expiry as Unix time in ms, or None if the token never expires."""
    pending: tuple[str, ...]
    """Nodes that did not confirm the change, and may not know the token yet."""


def user_settings(
    password: str | None, roles: RoleNames | None, grants: Grants | None, quota: UserQuota | None = None
) -> dict[str, Any]:
    settings: dict[str, Any] = {} if password is None else {"password": password}
    if quota is not None:
        settings["quota"] = quota
    return settings | _roles_field(roles) | ({} if grants is None else role_settings(grants))


def role_settings(grants: Grants, roles: RoleNames | None = None) -> dict[str, Any]:
    from raftdoc.client.exchange import to_list_checked

    return _roles_field(roles) | {"grants": to_list_checked(grants, "grants must be a list of dicts")}


def token_settings(user: str | None, roles: RoleNames | None, ttl_s: float | None) -> dict[str, Any]:
    owner = {} if user is None else {"user": user}
    return owner | _roles_field(roles) | {"ttl_ms": None if ttl_s is None else round(ttl_s * 1000)}


def issuer_settings(roles: RoleNames, **optional: object) -> dict[str, Any]:
    return _roles_field(roles) | {name: value for name, value in optional.items() if value is not None}


def _roles_field(roles: RoleNames | None) -> dict[str, Any]:
    from raftdoc.client.exchange import to_list_checked

    return {} if roles is None else {"roles": to_list_checked(roles, "roles must be a list of names")}


def parse_access_change(response: Response) -> AccessChange:
    created, pending = response.member("created", bool), response.member("pending", list)
    return AccessChange(created, tuple(pending), response.json_object().get("keys_error"))


def parse_new_token(response: Response) -> NewToken:
    body = response.json_object()
    token = response.require_field(body, "token", str)
    pending = tuple(response.require_field(body, "pending", list))
    return NewToken(body.get("name", ""), body.get("user", ""), token, body.get("expires_ms"), pending)
