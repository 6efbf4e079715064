"""Users, roles, tokens and issuers as the catalog stores them: one META record each."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.access.grants import Grant, list_claim_variables, parse_grants
from raftdoc.access.issuers import Issuer, PublicKey
from raftdoc.access.passwords import PasswordKeys
from raftdoc.access.roles import effective_grants, has_admin_grant, remove_admin_verb

USER_PREFIX: Final = "user/"
ROLE_PREFIX: Final = "role/"
TOKEN_PREFIX: Final = "token/"
ISSUER_PREFIX: Final = "issuer/"
ACCESS_META_NAME: Final = "access"
"""The name of the META record that counts changes to users, roles and tokens."""


class UserRecord(NamedTuple):
    name: str
    keys: tuple[Any, ...] | None
    """The fields of the user's PasswordKeys, or None if the user logs in only with tokens or a certificate."""
    roles: tuple[str, ...]
    grants_json: bytes
    created_ms: int
    epoch: int
    """The `AccessState.number` at which the password was set. Sessions that began earlier are invalid."""
    quota: tuple[int | None, ...] = ()
    """The fields of the user's Quota, or empty if it has none."""
    database: str = ""
    """The database in which a MongoDB driver created the user, if known. It has no effect on logins or rights."""

    @property
    def password_keys(self) -> PasswordKeys | None:
        return None if self.keys is None else PasswordKeys(*self.keys)


class RoleRecord(NamedTuple):
    name: str
    grants_json: bytes
    created_ms: int
    roles: tuple[str, ...] = ()
    """The roles that this role inherits directly. They all exist, and none of them inherits this role."""


class TokenRecord(NamedTuple):
    name: str
    user: str
    hash: bytes
    """See `access.tokens`."""
    roles: tuple[str, ...] | None
    """The token's roles, a subset of its user's roles. None means all of the user's roles."""
    expires_ms: int | None
    """The wall-clock time at which the token expires, or None if it never expires."""
    created_ms: int


class IssuerRecord(NamedTuple):
    name: str
    settings: Issuer
    keys: tuple[PublicKey, ...]
    """The keys that are accepted: the fixed keys of the settings, or else those that were last fetched."""
    created_ms: int
    epoch: int
    """The `AccessState.number` at which the URL or the audiences were set. Earlier callers are invalid."""
    version: int
    """The `AccessState.number` of the last change to this record, other than a ban."""

    @staticmethod
    def from_fields(fields: tuple[Any, ...]) -> IssuerRecord:
        name, settings, keys, *rest = fields
        return IssuerRecord(name, Issuer.from_fields(settings), tuple([PublicKey(*key) for key in keys]), *rest)


class _LazyRoleGrants(Mapping[str, tuple[Grant, ...]]):
    """Parses each role's grants lazily. Parsing all roles after every change would block the event loop."""

    def __init__(self, roles: Mapping[str, RoleRecord]) -> None:
        self._roles = roles
        self._read: dict[str, tuple[Grant, ...]] = {}

    def __getitem__(self, name: str) -> tuple[Grant, ...]:
        if name not in self._read:
            self._read[name] = decode_grants(self._roles[name].grants_json)
        return self._read[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._roles)

    def __len__(self) -> int:
        return len(self._roles)


class AccessState:
    """An immutable snapshot of all users, roles, tokens and issuers. Each change creates a new snapshot."""

    def __init__(
        self,
        number: int = 0,
        users: Mapping[str, UserRecord] = MappingProxyType({}),
        roles: Mapping[str, RoleRecord] = MappingProxyType({}),
        tokens: Mapping[str, TokenRecord] = MappingProxyType({}),
        issuers: Mapping[str, IssuerRecord] = MappingProxyType({}),
    ) -> None:
        self.number = number
        """The number of changes so far. Derived data is valid only while this number is unchanged."""
        self.users = users
        self.roles = roles
        self.tokens = tokens
        self.issuers = issuers
        self.grants_of_roles: Mapping[str, tuple[Grant, ...]] = _LazyRoleGrants(roles)
        """The grants of each custom role, by role name."""
        self._grants_of_issuers: dict[str, tuple[tuple[Grant, ...], list[str]]] = {}

    def with_change(
        self,
        *,
        users: Mapping[str, UserRecord] | None = None,
        roles: Mapping[str, RoleRecord] | None = None,
        tokens: Mapping[str, TokenRecord] | None = None,
        issuers: Mapping[str, IssuerRecord] | None = None,
    ) -> AccessState:
        """Return the next snapshot, in which the given mappings are replaced."""
        return AccessState(
            self.number + 1,
            self.users if users is None else users,
            self.roles if roles is None else roles,
            self.tokens if tokens is None else tokens,
            self.issuers if issuers is None else issuers,
        )

    def may_have_revoked_since(self, earlier: AccessState) -> bool:
        """Return whether any user may have lost a permission since the state `earlier`.

        Adding a record revokes nothing, except that creating the first user turns on authentication.
        """
        if self.users and not earlier.users:
            return True
        # Invariant: a change adds at most one record, and a change that adds a record modifies no others.
        return self.number - earlier.number != self._record_count() - earlier._record_count()

    def _record_count(self) -> int:
        return len(self.users) + len(self.roles) + len(self.tokens) + len(self.issuers)

    def grants_of(self, user: UserRecord) -> tuple[Grant, ...]:
        """Return all of a user's grants, both direct and through roles."""
        return *decode_grants(user.grants_json), *self.grants_through(user.roles)

    def grants_of_issuer(self, record: IssuerRecord) -> tuple[tuple[Grant, ...], list[str]]:
        """Return the grants of an issuer's users, and the claim variables in them.

        Safety: they never include `admin`, even if one of the issuer's roles is given that right later.
        """
        if record.name not in self._grants_of_issuers:
            grants = remove_admin_verb(self.grants_through(record.settings.roles))
            self._grants_of_issuers[record.name] = grants, list_claim_variables(grants)
        return self._grants_of_issuers[record.name]

    def grants_through(self, roles: Iterable[str]) -> tuple[Grant, ...]:
        """Return the grants of some roles, and of all that they inherit."""
        return effective_grants(expand_roles(roles, self.roles), (), self.grants_of_roles)

    def is_administrator(self, user: UserRecord) -> bool:
        """Return whether a user can log in with a password and administer the cluster."""
        return user.keys is not None and has_admin_grant(self.grants_of(user))

    def has_administrator(self) -> bool:
        """Return whether any user is an administrator. Slow: it may parse the grants of all users."""
        return any(map(self.is_administrator, self.users.values()))


def expand_roles(names: Iterable[str], roles: Mapping[str, RoleRecord]) -> tuple[str, ...]:
    """Return the given roles, followed by all that they inherit directly or indirectly. Each appears once."""
    found = [*dict.fromkeys(names)]
    seen = set(found)
    # A breadth-first search: the loop also visits the names that it appends.
    for name in found:
        for inherited in roles[name].roles if name in roles else ():
            if inherited not in seen:
                seen.add(inherited)
                found.append(inherited)
    return tuple(found)


def decode_grants(grants_json: bytes) -> tuple[Grant, ...]:
    return parse_grants(orjson.loads(grants_json))
