"""Handlers for the commands that change users, roles, tokens and issuers.

These records control authentication and authorization of requests. Applying a group's entries never depends on them, so
they cannot make replicas diverge.

Invariant: a cluster with users has an administrator. A command therefore searches for a remaining administrator only if
it might remove one.
"""

from __future__ import annotations

from collections.abc import Mapping
from heapq import nsmallest
from typing import Any, Final, TypeVar

from raftdoc.access.issuers import BANS_MAX, Issuer, PublicKey
from raftdoc.access.quotas import NO_QUOTA, Quota
from raftdoc.access.roles import ROLES_MAX as USER_ROLES_MAX
from raftdoc.access.roles import grants_of_role, has_admin_grant
from raftdoc.levels import Feature
from raftdoc.limits import INHERITANCE_LINKS_MAX, INHERITED_ROLES_MAX, ISSUERS_MAX, ROLES_MAX, TOKENS_MAX, USERS_MAX
from raftdoc.primitives.shared_budget import is_within_share
from raftdoc.statemachine.catalog.access_records import (
    AccessState,
    IssuerRecord,
    RoleRecord,
    TokenRecord,
    UserRecord,
    expand_roles,
)
from raftdoc.statemachine.catalog.slice import CatalogSlice
from raftdoc.statemachine.commands import AccessKind
from raftdoc.statemachine.commands.access import set_user as encode_set_user
from raftdoc.statemachine.commands.ops import Command, decode
from raftdoc.statemachine.outcome import OK, Outcome
from raftdoc.statemachine.refusal import reject_for_now

NO_GRANTS: Final = b"[]"

Record = TypeVar("Record")


def set_user(target: CatalogSlice, command: Command) -> Outcome:
    name = command.name
    access, time_ms = target.access, target.staged.time_ms
    known = access.users.get(name)
    if command.epoch is not None and (known is None or known.epoch != command.epoch):
        return reject_for_now(Outcome("login_required", time_ms=time_ms), command.level)
    if known is None and command.must_exist:
        return Outcome("user_not_found", time_ms=time_ms)
    if known is not None and command.must_be_new:
        return Outcome("precondition_failed", time_ms=time_ms)
    if known is None and len(access.users) >= USERS_MAX:
        return Outcome("limit_reached", time_ms=time_ms)
    missing = _find_missing_role(access, command.roles or ())
    if missing is not None:
        return Outcome("role_not_found", data=missing, time_ms=time_ms)
    number = access.number + 1
    record = known or UserRecord(name, None, (), NO_GRANTS, time_ms, number)
    quota = Quota(*record.quota).with_change(dict(command.quota))
    record = record._replace(
        quota=() if quota == NO_QUOTA else tuple(quota),
        database=command.database or record.database,
        keys=record.keys if command.keys is None else command.keys,
        roles=record.roles if command.roles is None else command.roles,
        grants_json=record.grants_json if command.grants is None else command.grants,
        epoch=record.epoch if command.keys is None else number,
    )
    changed = access.with_change(users={**access.users, name: record})
    is_needed = not access.users or (known is not None and access.is_administrator(known))
    if is_needed and not changed.is_administrator(record) and not changed.has_administrator():
        return Outcome("last_administrator", time_ms=time_ms)
    target.set_access(changed, AccessKind.USER, name, record)
    return Outcome(OK, created=known is None, data=number, time_ms=time_ms)


def change_roles(target: CatalogSlice, command: Command) -> Outcome:
    known, time_ms = target.access.users.get(command.name), target.staged.time_ms
    if known is None:
        return Outcome("user_not_found", time_ms=time_ms)
    # Revoking a misspelt role must fail, or the caller would believe that the real role was revoked.
    missing = _find_missing_role(target.access, command.revoked)
    if missing is not None:
        return Outcome("role_not_found", data=missing, time_ms=time_ms)
    roles = tuple([role for role in dict.fromkeys((*known.roles, *command.granted)) if role not in command.revoked])
    if len(roles) > USER_ROLES_MAX:
        return Outcome("limit_reached", time_ms=time_ms)
    return set_user(target, decode(encode_set_user(command.name, keys=None, roles=roles, grants=None, must_exist=True)))


def set_role(target: CatalogSlice, command: Command) -> Outcome:
    name = command.name
    access, time_ms = target.access, target.staged.time_ms
    known = access.roles.get(name)
    if known is not None and command.must_be_new:
        return Outcome("precondition_failed", time_ms=time_ms)
    if command.expected is not None and (known is None or known.grants_json != command.expected):
        return Outcome("precondition_failed", time_ms=time_ms)
    inherited = () if known is None else known.roles
    if command.expected_roles is not None and (known is None or inherited != command.expected_roles):
        return Outcome("precondition_failed", time_ms=time_ms)
    if known is None and len(access.roles) >= ROLES_MAX:
        return Outcome("limit_reached", time_ms=time_ms)
    missing = _find_missing_role(access, command.roles or ())
    if missing is not None:
        return Outcome("role_not_found", data=missing, time_ms=time_ms)
    if name in expand_roles(command.roles or (), access.roles):
        return Outcome("conflict", time_ms=time_ms)
    roles = inherited if command.roles is None else command.roles
    record = RoleRecord(name, command.grants, time_ms if known is None else known.created_ms, roles)
    changed = access.with_change(roles={**access.roles, name: record})
    if command.roles and (len(roles) > USER_ROLES_MAX or _exceeds_inheritance_limits(changed)):
        return Outcome("limit_reached", time_ms=time_ms)
    is_needed = known is not None and has_admin_grant(access.grants_through([name]))
    if is_needed and access.users and not changed.has_administrator():
        return Outcome("last_administrator", time_ms=time_ms)
    target.set_access(changed, AccessKind.ROLE, name, record)
    return Outcome(OK, created=known is None, data=changed.number, time_ms=time_ms)


def add_token(target: CatalogSlice, command: Command) -> Outcome:
    name = command.name
    access, time_ms = target.access, target.staged.time_ms
    if command.user not in access.users:
        return Outcome("user_not_found", time_ms=time_ms)
    known = access.tokens.get(name)
    if known is not None:
        # A retry after a lost response must not create a second token.
        return Outcome(OK if known.hash == command.token_hash else "conflict", data=access.number, time_ms=time_ms)
    is_full = len(access.tokens) >= TOKENS_MAX
    replaced = _find_oldest_expired_token(access, time_ms) if is_full else []
    if is_full and not _has_token_slot(access, command.user, replaced, command.level):
        return Outcome("limit_reached", time_ms=time_ms)
    missing = _find_missing_role(access, command.roles or ())
    if missing is not None:
        return Outcome("role_not_found", data=missing, time_ms=time_ms)
    record = TokenRecord(name, command.user, command.token_hash, command.roles, command.expires_ms, time_ms)
    tokens = _copy_without(access.tokens, *replaced)
    tokens[name] = record
    changed = access.with_change(tokens=tokens)
    for token in replaced:
        target.set_access(changed, AccessKind.TOKEN, token, None)
    target.set_access(changed, AccessKind.TOKEN, name, record)
    return Outcome(OK, created=True, data=changed.number, time_ms=time_ms)


def set_issuer(target: CatalogSlice, command: Command) -> Outcome:
    name, settings = command.name, Issuer.from_fields(command.settings)
    access, time_ms = target.access, target.staged.time_ms
    known = access.issuers.get(name)
    if known is not None and command.must_be_new:
        return Outcome("precondition_failed", time_ms=time_ms)
    if known is None and len(access.issuers) >= ISSUERS_MAX:
        return Outcome("limit_reached", time_ms=time_ms)
    if (missing := _find_missing_role(access, settings.roles)) is not None:
        return Outcome("role_not_found", data=missing, time_ms=time_ms)
    if (conflict := _find_issuer_conflict(access, name, settings)) is not None:
        return Outcome("conflict", data={"detail": conflict}, time_ms=time_ms)
    number = access.number + 1
    if known is not None and settings.banned is None:
        settings = settings._replace(banned=known.settings.banned)
    record = IssuerRecord(name, settings, settings.fixed_keys, known.created_ms if known else time_ms, number, number)
    if known is not None and known.settings.url == settings.url:
        # Keys that were fetched from the same place stay, because the provider may be down.
        is_same_source = known.settings.uses_discovery and known.settings.keys_url == settings.keys_url
        keys = known.keys if settings.uses_discovery and is_same_source else record.keys
        is_same_audience = set(known.settings.audiences) == set(settings.audiences)
        # Safety: a verified token is cached by its epoch, so the removal of a tenant must change that.
        is_same_audience &= set(known.settings.other_urls) <= set(settings.other_urls)
        record = record._replace(keys=keys, epoch=known.epoch if is_same_audience else number)
    target.set_access(access.with_change(issuers={**access.issuers, name: record}), AccessKind.ISSUER, name, record)
    return Outcome(OK, created=known is None, data=number, time_ms=time_ms)


def _find_issuer_conflict(access: AccessState, name: str, settings: Issuer) -> str | None:
    """Return the reason why an issuer cannot have these settings, or None."""
    if not access.users:
        return "this cluster has no users, so it admits everybody without a token: create an administrator first"
    if has_admin_grant(access.grants_through(settings.roles)):
        return "one of these roles has the right admin, which the users of an issuer cannot have"
    for other, record in sorted(access.issuers.items()):
        if (
            other != name
            and {*record.settings.urls} & {*settings.urls}
            and {*record.settings.audiences} & {*settings.audiences}
        ):
            return f"the issuer {other} has this URL and audience already"
    return None


def set_ban(target: CatalogSlice, command: Command) -> Outcome:
    name, access, time_ms = command.name, target.access, target.staged.time_ms
    known = access.issuers.get(name)
    if known is None or not known.settings.url:
        return Outcome("issuer_not_found", time_ms=time_ms)
    before = set(known.settings.banned or ())
    banned = before | {command.subject} if command.is_banned else before - {command.subject}
    if len(banned) > BANS_MAX:
        detail = f"an issuer can have {BANS_MAX} bans: disable older users at the provider, and lift their bans"
        return Outcome("conflict", data={"detail": detail}, time_ms=time_ms)
    # Safety: keep the version. A new one would discard the result of a running fetch, which may withdraw a key.
    record = known._replace(settings=known.settings._replace(banned=tuple(sorted(banned))))
    target.set_access(access.with_change(issuers={**access.issuers, name: record}), AccessKind.ISSUER, name, record)
    return Outcome(OK, created=len(banned) > len(before), data=access.number + 1, time_ms=time_ms)


def set_issuer_keys(target: CatalogSlice, command: Command) -> Outcome:
    name, access, time_ms = command.name, target.access, target.staged.time_ms
    known = access.issuers.get(name)
    if known is None or known.version != command.expected:
        return Outcome("precondition_failed", time_ms=time_ms)
    record = known._replace(keys=tuple([PublicKey(*key) for key in command.keys]), version=access.number + 1)
    target.set_access(access.with_change(issuers={**access.issuers, name: record}), AccessKind.ISSUER, name, record)
    return Outcome(OK, data=record.version, time_ms=time_ms)


def drop_access(target: CatalogSlice, command: Command) -> Outcome:
    kind, name = command.kind, command.name
    access, time_ms = target.access, target.staged.time_ms
    kind, number = AccessKind(kind), access.number + 1
    records: Mapping[str, Any] = {
        AccessKind.USER: access.users,
        AccessKind.ROLE: access.roles,
        AccessKind.TOKEN: access.tokens,
        AccessKind.ISSUER: access.issuers,
    }[kind]
    if name not in records or (command.token_hash is not None and records[name].hash != command.token_hash):
        return Outcome(f"{kind.name.lower()}_not_found", time_ms=time_ms)
    if kind == AccessKind.USER:
        users = _copy_without(access.users, name)
        orphans = [token.name for token in access.tokens.values() if token.user == name]
        changed = access.with_change(users=users, tokens=_copy_without(access.tokens, *orphans))
        if access.is_administrator(access.users[name]) and not changed.has_administrator():
            return Outcome("last_administrator", time_ms=time_ms)
        for token in orphans:
            target.set_access(changed, AccessKind.TOKEN, token, None)
    elif kind == AccessKind.ROLE:
        held = [user.roles for user in access.users.values()]
        held += [token.roles or () for token in access.tokens.values()]
        held += [role.roles for role in access.roles.values()]
        held += [issuer.settings.roles for issuer in access.issuers.values()]
        if any(name in roles for roles in held):
            return Outcome("role_in_use", time_ms=time_ms)
        changed = access.with_change(roles=_copy_without(access.roles, name))
    elif kind == AccessKind.ISSUER:
        changed = access.with_change(issuers=_copy_without(access.issuers, name))
    else:
        changed = access.with_change(tokens=_copy_without(access.tokens, name))
    target.set_access(changed, kind, name, None)
    return Outcome(OK, data=number, time_ms=time_ms)


def _has_token_slot(access: AccessState, user: str, replaced: list[str], level: int) -> bool:
    """Return whether a user may add a token at the cluster's limit, if the `replaced` tokens are deleted for it."""
    if level < Feature.TOKEN_RESERVE:
        return bool(replaced)
    held = 1 + [token.user for token in access.tokens.values()].count(user)
    is_own_slot = any(access.tokens[name].user == user for name in replaced)
    return is_own_slot or is_within_share(held=held, used=len(access.tokens) + 1 - len(replaced), limit=TOKENS_MAX)


def _find_oldest_expired_token(access: AccessState, time_ms: int) -> list[str]:
    """Return the name of the earliest expired token, if any. At most one, because a clock may be ahead."""
    ends = [(token.expires_ms, token.name) for token in access.tokens.values() if token.expires_ms is not None]
    return [name for end_ms, name in nsmallest(1, ends) if end_ms <= time_ms]


def _exceeds_inheritance_limits(access: AccessState) -> bool:
    inherited = [name for role in access.roles.values() for name in role.roles]
    return len(inherited) > INHERITANCE_LINKS_MAX or len(access.roles.keys() & inherited) > INHERITED_ROLES_MAX


def _find_missing_role(access: AccessState, roles: tuple[str, ...]) -> str | None:
    """Return the first role that is neither custom nor built in. Avoids parsing grants, which is slow."""
    return next((role for role in roles if role not in access.roles and grants_of_role(role, {}) is None), None)


def _copy_without(records: Mapping[str, Record], *names: str) -> dict[str, Record]:
    # Apply runs on the event loop, and copying the dict is several times faster than filtering 10,000 records.
    kept = dict(records)
    for name in names:
        del kept[name]
    return kept
