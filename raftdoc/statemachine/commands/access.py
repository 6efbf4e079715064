"""Encoders for the catalog commands on users, roles, tokens and issuers."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

from raftdoc.access.issuers import Issuer, PublicKey
from raftdoc.access.passwords import PasswordKeys
from raftdoc.access.quotas import QuotaChange
from raftdoc.access.roles import MONGO_ROLE_PREFIXES
from raftdoc.levels import SERVED_VERSION_MIN, Feature
from raftdoc.statemachine.commands.envelope import encode, optional_field
from raftdoc.statemachine.commands.ops import Op
from raftdoc.statemachine.outcome import Idempotency


class AccessKind(IntEnum):
    """The kind of record that DROP_ACCESS deletes."""

    USER = 0
    ROLE = 1
    TOKEN = 2
    ISSUER = 3


def set_user(
    name: str,
    *,
    keys: PasswordKeys | None,
    roles: Sequence[str] | None,
    grants: bytes | None,
    must_exist: bool,
    must_be_new: bool = False,
    epoch: int | bytes | None = None,
    quota: QuotaChange | None = None,
    database: str = "",
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create or change a user. None leaves a field unchanged.

    `must_exist` forbids creating a user, and `must_be_new` forbids changing one. If `epoch` is given, the command
    applies only if the user's password is still the one set in that epoch. `database` is the database in which a
    MongoDB driver created the user.

    Outcome: ok with created, data = number of the change; user_not_found; role_not_found with data = the role;
    precondition_failed; login_required; last_administrator; limit_reached.
    """
    roles = None if roles is None else tuple(roles)
    fields, limits = (name, keys, roles, grants, must_exist, must_be_new), sorted((quota or {}).items())
    if database:
        return encode(Op.SET_USER, idempotency, *fields, epoch, limits, database, needs=Feature.USER_DATABASES)
    optional = (epoch, limits) if limits else optional_field(epoch)
    return encode(Op.SET_USER, idempotency, *fields, *optional, needs=_version_for_roles(roles))


def change_roles(
    name: str, *, granted: Sequence[str], revoked: Sequence[str], idempotency: Idempotency | None = None
) -> bytes:
    """Grant and revoke roles of a user, and keep its other roles.

    Outcome: ok with data = number of the change; user_not_found; role_not_found with data = the role;
    last_administrator; limit_reached (the user would have too many roles).
    """
    needs = _version_for_roles((*granted, *revoked))
    return encode(Op.CHANGE_ROLES, idempotency, name, tuple(granted), tuple(revoked), needs=needs)


def set_role(
    name: str,
    grants: bytes,
    *,
    must_be_new: bool = False,
    expected: bytes | None = None,
    roles: tuple[str, ...] | None = None,
    expected_roles: tuple[str, ...] | None = None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create or change a role. With `must_be_new`, fail if the role exists. With `expected`, fail unless it has exactly
    these grants, and with `expected_roles`, unless it inherits exactly those. If `roles` is None, the role keeps the
    roles that it inherits.

    Outcome: ok with created, data = number of the change; precondition_failed; last_administrator; limit_reached;
    role_not_found with data = the role; conflict (the role would inherit itself).
    """
    if roles is not None or expected_roles is not None:
        fields = name, grants, must_be_new, expected, roles, expected_roles
        return encode(Op.SET_ROLE, idempotency, *fields, needs=_version_for_roles(roles))
    return encode(Op.SET_ROLE, idempotency, name, grants, must_be_new, *optional_field(expected))


def add_token(
    name: str,
    user: str,
    hash: bytes,
    *,
    roles: Sequence[str] | None,
    expires_ms: int | None,
    idempotency: Idempotency | None = None,
) -> bytes:
    """Create a token for a user.

    Outcome: ok with created, data = number of the change; conflict (another token has this name); user_not_found;
    role_not_found with data = the role; limit_reached.
    """
    roles = None if roles is None else tuple(roles)
    return encode(Op.ADD_TOKEN, idempotency, name, user, hash, roles, expires_ms, needs=_version_for_roles(roles))


def set_issuer(
    name: str, settings: Issuer, *, must_be_new: bool = False, idempotency: Idempotency | None = None
) -> bytes:
    """Create or replace an issuer.

    Outcome: ok with created, data = number of the change; precondition_failed; limit_reached; role_not_found with
    data = the role; conflict with a detail.
    """
    needs = _version_for_roles(settings.roles)
    return encode(Op.SET_ISSUER, idempotency, name, settings.to_fields(), must_be_new, needs=needs)


def set_ban(name: str, subject: str, *, is_banned: bool, idempotency: Idempotency | None = None) -> bytes:
    """Ban one user of an issuer, or lift the ban.

    Outcome: ok with created, data = number of the change; issuer_not_found; conflict with a detail.
    """
    return encode(Op.SET_BAN, idempotency, name, subject, is_banned)


def set_issuer_keys(
    name: str, keys: Sequence[PublicKey], *, expected: int, idempotency: Idempotency | None = None
) -> bytes:
    """Replace the fetched keys of an issuer, if its record still has the version `expected`.

    Outcome: ok, data = number of the change; precondition_failed.
    """
    return encode(Op.SET_ISSUER_KEYS, idempotency, name, tuple(keys), expected)


def drop_access(
    kind: AccessKind, name: str, token_hash: bytes | None = None, *, idempotency: Idempotency | None = None
) -> bytes:
    """Delete a role, a token, an issuer, or a user and all of that user's tokens.

    If `token_hash` is given, a token with the same name but a different hash counts as not found.

    Outcome: ok, data = number of the change; user_not_found, role_not_found, token_not_found, issuer_not_found;
    last_administrator; role_in_use.
    """
    return encode(Op.DROP_ACCESS, idempotency, int(kind), name, *((token_hash,) if token_hash else ()))


def _version_for_roles(roles: Sequence[str] | None) -> int:
    has_new_role = any(role.startswith(MONGO_ROLE_PREFIXES) for role in roles or ())
    return Feature.SCHEMA_PARTS if has_new_role else SERVED_VERSION_MIN
