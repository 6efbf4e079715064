"""Users, roles, tokens, issuers and schedules in their backup format, which the API accepts for a restore."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import orjson

from raftdoc.access.passwords import format_keys
from raftdoc.access.quotas import Quota
from raftdoc.statemachine.catalog.access_records import AccessState, UserRecord
from raftdoc.statemachine.catalog.backup_schedules import EMPTY_STATUS, BackupSchedule


class AccessRecordsEncoder:
    """Caches the encoded records, so that all backup processes of a node (one per schedule) share one encoding."""

    def __init__(self, *, has_keys: bool) -> None:
        self._has_keys = has_keys
        self._number = -1
        self._backups: dict[str, BackupSchedule] = {}
        self._schedules: list[BackupSchedule] = []
        """The schedules of `_backups`, without their status."""
        self._line = b""

    def encode(self, access: AccessState, backups: Mapping[str, BackupSchedule]) -> bytes:
        """Return the records as a line of JSON."""
        schedules = self._schedules
        if backups != self._backups:
            schedules = sorted([each._replace(status_json=EMPTY_STATUS) for each in backups.values()])
        if (access.number, schedules) != (self._number, self._schedules):
            self._line = orjson.dumps(_serialize_records(access, schedules, has_keys=self._has_keys)) + b"\n"
        self._number, self._backups, self._schedules = access.number, dict(backups), schedules
        return self._line


def _serialize_records(access: AccessState, schedules: Iterable[BackupSchedule], *, has_keys: bool) -> dict[str, Any]:
    """Return all records as JSON. Password keys are included only if `has_keys` is set."""
    # The users with the most tokens must be restored first, because they get none of the reserve.
    token_counts = Counter(token.user for token in access.tokens.values())
    issuers = [{"name": each.name} | each.settings.to_json() for each in access.issuers.values()]
    return {
        "roles": [
            {"name": role.name, "grants": orjson.Fragment(role.grants_json)}
            | ({"roles": role.roles} if role.roles else {})
            for role in access.roles.values()
        ],
        "users": [_serialize_user(user, has_keys=has_keys) for user in access.users.values()],
        "tokens": [
            {"name": each.name, "user": each.user, "hash": each.hash.hex(), "expires_ms": each.expires_ms}
            | ({} if each.roles is None else {"roles": each.roles})
            for each in sorted(access.tokens.values(), key=lambda token: -token_counts[token.user])
        ],
        "schedules": [
            {"database": each.database, "to": each.place, **orjson.loads(each.settings_json)} for each in schedules
        ],
    } | ({"issuers": issuers} if issuers else {})


def _serialize_user(user: UserRecord, *, has_keys: bool) -> dict[str, Any]:
    shown: dict[str, Any] = {"name": user.name, "roles": user.roles, "grants": orjson.Fragment(user.grants_json)}
    if user.quota:
        shown["quota"] = Quota(*user.quota).describe()
    if user.database:
        shown["database"] = user.database
    keys = user.password_keys if has_keys else None
    return shown if keys is None else shown | {"keys": format_keys(keys)}
