"""Management of users, roles, tokens and issuers.

A change is committed to the catalog, and the response is sent once every reachable node has applied it. Every
command has an idempotency key, the caller's or a generated one, so that a delayed copy cannot undo a later change.

Safety: the key and its fingerprint are stored in the log. So the fingerprint that a request arrives with must not cover
a password or the seed of a token.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from random import Random
from typing import Final, Literal, NamedTuple, TypeVar

from raftdoc.access.caller import Caller
from raftdoc.access.grants import SCHEMA_PARTS, Grant, Verb, grants_to_json, iter_filters_to_validate
from raftdoc.access.issuers import Issuer, PublicKey
from raftdoc.access.lookups import iter_lookups
from raftdoc.access.passwords import SALT_BYTES, PasswordKeys, check_new_password, derive_keys
from raftdoc.access.quotas import QuotaChange
from raftdoc.access.roles import ROLES_MAX, grants_of_role
from raftdoc.access.tokens import SECRET_BYTES, format_token, token_hash
from raftdoc.auth.signatures import parse_key_set
from raftdoc.document import encode_json
from raftdoc.document.names import parse_collection_name, parse_database_name
from raftdoc.document.path import parse_path
from raftdoc.errors import (
    AccessDenied,
    Conflict,
    DeadlineExceeded,
    InvalidName,
    InvalidQuery,
    InvalidRequest,
    LimitReached,
    LoginRequired,
    NotFound,
    PreconditionFailed,
    RaftdocError,
    TooLarge,
    Unavailable,
    UpgradeUnfinished,
    format_for_message,
)
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.ids import CATALOG_GROUP, Index, NodeId
from raftdoc.levels import Feature
from raftdoc.limits import GRANTS_BYTES_MAX, INHERITANCE_LINKS_MAX, INHERITED_ROLES_MAX, LOOKUPS_MAX, NS_PER_MS
from raftdoc.node.node import Node
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.filters.portable import is_portable
from raftdoc.query.spec_size import PORTABLE_QUERY_LIMITS
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.fingerprints import Fingerprint
from raftdoc.routing.outcomes import check_outcome, mark_errors_applied
from raftdoc.routing.requests import Request
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.access_records import IssuerRecord, RoleRecord, TokenRecord, UserRecord, decode_grants
from raftdoc.statemachine.commands import AccessKind
from raftdoc.statemachine.outcome import Outcome

DISK_CHECK_INTERVAL_MS: Final = 2_000
"""While a node waits to apply a change locally, it checks at this interval whether its disk has stalled."""
EXTERNAL_DATABASE: Final = "$external"
"""The database that MongoDB drivers name for users who log in with a certificate instead of a password."""
_USER_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@+-]{0,119}")

Record = TypeVar("Record")


class AccessChange(NamedTuple):
    """The result of a committed change to users, roles or tokens."""

    created: bool
    pending: tuple[NodeId, ...]
    """The unreachable nodes, which may not have applied the change yet."""
    expires_ms: int | None = None
    """When a new token expires."""


class UserChange(NamedTuple):
    """The requested changes to a user. A field that is None is left unchanged."""

    password: str | None = None
    keys: PasswordKeys | None = None
    """Precomputed keys, for setting a password without revealing it."""
    roles: tuple[str, ...] | None = None
    grants: tuple[Grant, ...] | None = None
    quota: QuotaChange | None = None
    database: str = ""
    """The database in which a MongoDB driver creates the user. An empty string leaves the stored value unchanged."""


class Accounts:
    def __init__(
        self,
        node: Node,
        directory: ClusterDirectory,
        router: Router,
        random: Random,
        propagate: Callable[[Index, int], Awaitable[tuple[NodeId, ...]]],
    ) -> None:
        """`propagate` waits for the other nodes to apply a catalog entry: see `StatusReporter`."""
        self._node = node
        self._directory = directory
        self._router = router
        self._random = random
        self._propagate = propagate

    # Users ------------------------------------------------------------------------------------------

    async def list_users(self, request: Request) -> list[UserRecord]:
        await self._catalog_read_barrier(request)
        return sorted(self._directory.catalog.access.users.values())

    async def get_user(self, request: Request, name: str) -> UserRecord:
        await self._catalog_read_barrier(request)
        return self._require_found(self._directory.catalog.access.users.get(name), "user", name)

    async def set_user(
        self, request: Request, name: str, change: UserChange, *, must_exist: bool, must_be_new: bool = False
    ) -> AccessChange:
        """Create or change a user.

        Raises:
            LastAdministrator: the change would leave the cluster without an administrator.
            NotFound: a role does not exist, or `must_exist` is set and the user does not exist.
            PreconditionFailed: `must_be_new` is set and the user exists.
        """
        if change.database not in ("", EXTERNAL_DATABASE):
            parse_database_name(change.database)
        keys = change.keys
        if change.password is not None:
            check_new_password(change.password)
            salt = self._generate_secret(request, b"salt")[:SALT_BYTES] if request.idempotency else None
            keys = await self.derive_password_keys(change.password, salt)
        key = self._router.catalog_key(request)
        if request.idempotency is not None and keys is not None:
            # All attempts have the same salt, so the slow hash tells a retry from a request with another password.
            key = key._replace(fingerprint=Fingerprint([key.fingerprint, keys.stored_key], request.caller).digest())
        command = commands.set_user(
            name,
            keys=keys,
            roles=change.roles,
            grants=_encode_grants(change.grants, self._directory.cluster_version),
            must_exist=must_exist,
            must_be_new=must_be_new,
            epoch=_caller_password_epoch(request, name),
            quota=change.quota,
            database=change.database,
            idempotency=key,
        )
        return await self._set_record(request, command, "user", name)

    async def derive_password_keys(self, password: str, salt: bytes | None = None) -> PasswordKeys:
        """Derive the keys to store for a new password, by default with a random salt."""
        return await wait_despite_cancellation(
            self._node.executors.run_password_hash(derive_keys, password, salt or self._random.randbytes(SALT_BYTES))
        )

    async def change_roles(
        self, request: Request, name: str, *, granted: Sequence[str] = (), revoked: Sequence[str] = ()
    ) -> AccessChange:
        """Grant and revoke roles of a user. Other roles are untouched, even if they are changed concurrently.

        Raises:
            LastAdministrator: the change would leave the cluster without an administrator.
            LimitReached: the user would have too many roles.
            NotFound: the user or a role does not exist.
        """
        key = self._router.catalog_key(request)
        command = commands.change_roles(name, granted=granted, revoked=revoked, idempotency=key)
        try:
            return await self._commit_change(request, command, {"user": name})
        except LimitReached as error:
            error.detail = f"a user can have at most {ROLES_MAX} roles"
            raise

    async def drop_user(self, request: Request, name: str) -> AccessChange:
        return await self._drop_record(request, AccessKind.USER, {"user": name})

    # Roles ------------------------------------------------------------------------------------------

    async def list_roles(self, request: Request) -> list[RoleRecord]:
        await self._catalog_read_barrier(request)
        return sorted(self._directory.catalog.access.roles.values())

    async def get_role(self, request: Request, name: str) -> RoleRecord:
        await self._catalog_read_barrier(request)
        return self._require_found(self._directory.catalog.access.roles.get(name), "role", name)

    async def set_role(
        self,
        request: Request,
        name: str,
        grants: tuple[Grant, ...],
        *,
        roles: tuple[str, ...] | None = None,
        must_be_new: bool = False,
    ) -> AccessChange:
        """Create or change a role. It inherits `roles`; None leaves the inherited roles unchanged.

        Raises:
            Conflict: the role would inherit itself.
            NotFound: one of `roles` does not exist.
            PreconditionFailed: `must_be_new` is set and the role exists.
        """
        key = self._router.catalog_key(request)
        encoded = _encode_grants(grants, self._directory.cluster_version) or b"[]"
        command = commands.set_role(name, encoded, roles=roles, must_be_new=must_be_new, idempotency=key)
        with _explain_inheritance_errors(name, roles):
            return await self._set_record(request, command, "role", name)

    async def change_grants(
        self, request: Request, name: str, change: Callable[[tuple[Grant, ...]], tuple[Grant, ...]]
    ) -> AccessChange:
        """Replace the grants of a role with `change(grants)`. A concurrent change of the role is not lost.

        Raises:
            NotFound: the role does not exist.
        """
        while True:
            before = (await self.get_role(request, name)).grants_json
            after = _encode_grants(change(decode_grants(before)), self._directory.cluster_version) or b"[]"
            key = self._router.new_idempotency_key(CATALOG_GROUP)
            command = commands.set_role(name, after, expected=before, idempotency=key)
            with suppress(PreconditionFailed):
                return await self._commit_change(request, command, {"role": name})

    async def change_inherited_roles(
        self, request: Request, name: str, *, granted: Sequence[str] = (), revoked: Sequence[str] | None = ()
    ) -> AccessChange:
        """Change which roles a role inherits. If `revoked` is None, `granted` replaces them all.

        A concurrent change of the role is not lost.

        Raises:
            Conflict: the role would inherit itself.
            LastAdministrator: the change would leave the cluster without an administrator.
            NotFound: a role does not exist.
        """
        while True:
            before = await self.get_role(request, name)
            # Revoking a misspelt role must fail, or the caller would believe that the real role was revoked.
            for role in revoked or ():
                if role not in self._directory.catalog.access.roles and grants_of_role(role, {}) is None:
                    raise NotFound("role", role)
            kept = [] if revoked is None else [role for role in before.roles if role not in revoked]
            roles = tuple(dict.fromkeys((*kept, *granted)))
            command = commands.set_role(
                name,
                before.grants_json,
                expected=before.grants_json,
                roles=roles,
                expected_roles=before.roles,
                idempotency=self._router.new_idempotency_key(CATALOG_GROUP),
            )
            with suppress(PreconditionFailed), _explain_inheritance_errors(name, roles):
                return await self._commit_change(request, command, {"role": name})

    async def drop_role(self, request: Request, name: str) -> AccessChange:
        return await self._drop_record(request, AccessKind.ROLE, {"role": name})

    # Tokens -----------------------------------------------------------------------------------------

    async def list_tokens(self, request: Request) -> list[TokenRecord]:
        await self._catalog_read_barrier(request)
        return sorted(self._directory.catalog.access.tokens.values())

    async def add_token(
        self,
        request: Request,
        name: str,
        user: str,
        *,
        roles: Sequence[str] | None,
        expires_ms: int | None,
        hash: bytes | None = None,
        seed: bytes | None = None,
    ) -> tuple[str | None, AccessChange]:
        """Create a token and return its secret, which is not stored.

        If the `hash` of an existing token is given, no new secret is generated. With a `seed`, all attempts of a
        request with an idempotency key generate the same secret.

        Raises:
            Conflict: a token with this name exists, or an earlier attempt has created it with another secret.
            NotFound: an earlier attempt has created the token, and it was deleted since.
            LimitReached: the cluster has the maximum number of tokens.
        """
        secret = (
            self._random.randbytes(SECRET_BYTES) if seed is None else self._generate_secret(request, b"token" + seed)
        )
        token = None if hash is not None else format_token(secret)
        hash = token_hash(token) if token is not None else hash
        assert hash is not None
        key = self._router.catalog_key(request)
        command = commands.add_token(name, user, hash, roles=roles, expires_ms=expires_ms, idempotency=key)
        try:
            change = await self._commit_change(request, command, {"user": user, "token": name})
        except Conflict as error:
            error.detail = f"there is a token {name}: delete it, or choose another name"
            raise
        outcome = request.report.catalog_outcome
        if request.idempotency is not None and outcome is not None and outcome.replayed:
            expires_ms = self._get_replayed_token(name, hash, outcome, change).expires_ms
        return token, change._replace(expires_ms=expires_ms)

    def _get_replayed_token(self, name: str, hash: bytes, outcome: Outcome, change: AccessChange) -> TokenRecord:
        """Return the token that an earlier attempt has created, but only if this attempt's secret works for it."""
        record = self._directory.catalog.access.tokens.get(name)
        if record is not None and record.hash == hash:
            return record
        error: RaftdocError = NotFound("token", name)
        if self._node.node in change.pending:
            error = Unavailable(
                f"the token {name} was created, but this node cannot check its secret: try another node"
            )
        elif record is not None and record.created_ms == outcome.time_ms:
            error = Conflict(
                f"an earlier attempt has created the token {name}, and its secret is not stored: delete the token, and "
                "create it again with a new idempotency key"
            )
        error.outcome, error.replayed = "applied", True
        raise error

    async def drop_token(self, request: Request, name: str, hash: bytes | None = None) -> AccessChange:
        """Delete a token. If `hash` is given it must match too, because the name may have been reused."""
        return await self._drop_record(request, AccessKind.TOKEN, {"token": name}, hash)

    # Issuers ----------------------------------------------------------------------------------------

    async def list_issuers(self, request: Request) -> list[IssuerRecord]:
        await self._catalog_read_barrier(request)
        return sorted(self._directory.catalog.access.issuers.values())

    async def get_issuer(self, request: Request, name: str) -> IssuerRecord:
        await self._catalog_read_barrier(request)
        return self._require_found(self._directory.catalog.access.issuers.get(name), "issuer", name)

    async def parse_public_keys(self, jwks: object) -> tuple[PublicKey, ...]:
        """Parse the fixed keys of an issuer. Raises InvalidRequest if there is no usable key."""
        return await self._node.executors.run_password_hash(partial(parse_key_set, jwks, may_be_empty=False))

    async def set_issuer(self, request: Request, name: str, settings: Issuer, *, must_be_new: bool) -> AccessChange:
        """Create or replace an issuer.

        Raises:
            Conflict: the cluster has no users, a role has the right `admin`, or another issuer accepts the same tokens.
            NotFound: a role does not exist.
            PreconditionFailed: `must_be_new` is set and the issuer exists.
        """
        key = self._router.catalog_key(request)
        command = commands.set_issuer(name, settings, must_be_new=must_be_new, idempotency=key)
        return await self._set_record(request, command, "issuer", name)

    async def set_ban(self, request: Request, issuer: str, subject: str, *, is_banned: bool) -> AccessChange:
        """Reject the tokens and the signed URLs of one user of an issuer, or accept them again."""
        command = commands.set_ban(issuer, subject, is_banned=is_banned, idempotency=self._router.catalog_key(request))
        return await self._commit_change(request, command, {"issuer": issuer})

    async def drop_issuer(self, request: Request, name: str) -> AccessChange:
        return await self._drop_record(request, AccessKind.ISSUER, {"issuer": name})

    # Internals --------------------------------------------------------------------------------------

    async def _catalog_read_barrier(self, request: Request) -> None:
        await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)

    def _generate_secret(self, request: Request, seed: bytes) -> bytes:
        """Return 32 bytes that are the same for all attempts of a request, and that a client cannot predict."""
        assert request.idempotency is not None
        message = b"raftdoc retry %b %b%b" % (request.idempotency.key.encode(), request.idempotency.fingerprint, seed)
        return hmac.digest(self._directory.catalog.cursor_key or b"", message, "sha256")

    async def _set_record(self, request: Request, command: bytes, what: str, name: str) -> AccessChange:
        """Create or change a user, role or issuer."""
        try:
            return await self._commit_change(request, command, {what: name})
        except PreconditionFailed as error:
            error.detail = f"there is {'an' if what == 'issuer' else 'a'} {what} {name} already"
            raise

    async def _drop_record(
        self, request: Request, kind: AccessKind, names: dict[str, str], hash: bytes | None = None
    ) -> AccessChange:
        """Delete a user, role, token or issuer."""
        (name,) = names.values()
        command = commands.drop_access(kind, name, hash, idempotency=self._router.catalog_key(request))
        return await self._commit_change(request, command, names)

    async def _commit_change(self, request: Request, command: bytes, names: dict[str, str]) -> AccessChange:
        """Commit an access change that has an idempotency key, and wait until the nodes have applied it."""
        outcome = await self._router.change_catalog(request, command)
        if outcome.code == LoginRequired.code:
            raise LoginRequired("the password was changed, or its user deleted: log in again")
        if outcome.code == "role_not_found" and isinstance(outcome.data, str):
            names = {**names, "role": outcome.data}
            outcome = outcome._replace(data=None)
        outcome = check_outcome(outcome, names)
        with mark_errors_applied():
            # Raising an error here would lose a new token or a generated password, which cannot be retrieved later.
            here = () if await self._wait_for_catalog(request.deadline_ns) else (self._node.node,)
            others = await self._propagate(outcome.entry_index, request.deadline_ns)
            return AccessChange(outcome.created, tuple(sorted(here + others)))

    async def _wait_for_catalog(self, deadline_ns: int) -> bool:
        """Wait until this node has the latest catalog. Return False if its disk is full or stalled."""
        health = self._node.health
        while True:
            until_ns = min(deadline_ns, self._node.clock.now_ns() + DISK_CHECK_INTERVAL_MS * NS_PER_MS)
            try:
                await self._router.read_barrier(CATALOG_GROUP, until_ns)
            except (Unavailable, DeadlineExceeded) as error:
                if health.is_disk_full or health.is_disk_stalled or health.state_refuses_since_ns is not None:
                    return False
                if isinstance(error, Unavailable) or until_ns == deadline_ns:
                    raise
            else:
                return True

    @staticmethod
    def _require_found(record: Record | None, what: Literal["user", "role", "issuer"], name: str) -> Record:
        if record is None:
            raise NotFound(what, name)
        return record


@contextmanager
def _explain_inheritance_errors(name: str, roles: Sequence[str] | None) -> Iterator[None]:
    """Give a specific message to the errors of a command that makes the role `name` inherit `roles`."""
    try:
        yield
    except Conflict as error:
        if error.code == Conflict.code:
            error.detail = f"the role {name} would inherit itself, directly or through other roles"
        raise
    except LimitReached as error:
        if roles:
            error.detail += (
                f". A role can inherit at most {ROLES_MAX} roles. All roles together can inherit at most "
                f"{INHERITED_ROLES_MAX} different custom roles, and list at most {INHERITANCE_LINKS_MAX} roles"
            )
        raise


def parse_user_name(text: str) -> str:
    """Validate a user name and return it.

    Raises:
        InvalidName: the string is not a valid user name.
    """
    if _USER_NAME_PATTERN.fullmatch(text) is None:
        raise InvalidName(
            f"the name of a user must match {_USER_NAME_PATTERN.pattern}, and {format_for_message(text)} does not"
        )
    return text


def check_may_change(caller: Caller | None, name: str, change: UserChange) -> None:
    """Reject a change to a user, unless the caller is an administrator or only sets its own password.

    Raises:
        AccessDenied: the caller may not make this change.
    """
    if caller is None or caller.rights.is_allowed(Verb.ADMIN):
        return
    is_own = caller.name == name and change.roles is None and change.grants is None and change.quota is None
    if not is_own or caller.identity.credential != "password":
        raise AccessDenied(
            "without the right admin one can only change one's own password, and has to log in with the old one"
        )


def _caller_password_epoch(request: Request, user: str) -> int | bytes | None:
    """Return the epoch of the password that the caller logged in with, if the caller is changing its own user.

    Safety: a new password may be in the log already. A request with the old password must not replace it.
    """
    if request.caller is None or request.caller.name != user:
        return None
    identity = request.caller.identity
    return identity.epoch if identity.credential in ("password", "session") else None


def check_filters(grants: Sequence[Grant]) -> None:
    """Reject a filter that might not evaluate identically on every replica when a command is applied, and a bad lookup.

    Raises:
        InvalidRequest: a filter is not allowed. The error has a JSON pointer to it.
    """
    for filter_, pointer in iter_filters_to_validate(grants):
        if not is_portable(parse_filter(filter_, pointer, limits=PORTABLE_QUERY_LIMITS).validate_for_request().root):
            detail = "the filter of a grant compares values: it has no $regex, $expr or $jsonSchema"
            raise InvalidQuery(detail, pointer=pointer, mongo_code=BAD_VALUE)
    distinct = set[tuple[str, str, str, bytes]]()
    for position, grant in enumerate(grants):
        for lookup, pointer in iter_lookups(grant.to_json(), f"/grants/{position}"):
            parse_path(lookup["field"], f"{pointer}/field")
            try:
                source = parse_collection_name(lookup["from"])
            except InvalidName as error:
                error.pointer = f"{pointer}/from"
                raise
            distinct.add((grant.database, source, lookup["field"], encode_json(lookup["filter"])))
            if len(distinct) > LOOKUPS_MAX:
                raise InvalidRequest(f"there can be at most {LOOKUPS_MAX} different lookups", pointer=pointer)


def _encode_grants(grants: Sequence[Grant] | None, level: int) -> bytes | None:
    """Encode grants in their stored form.

    Raises:
        TooLarge: the encoded grants would be too large for a restore to send.
        UpgradeUnfinished: a node of the cluster version `level` could not read them.
    """
    if grants is None:
        return None
    if any(SCHEMA_PARTS.intersection(grant.verbs) for grant in grants):
        UpgradeUnfinished.check(Feature.SCHEMA_PARTS, level)
    encoded = encode_json(grants_to_json(grants))
    if len(encoded) > GRANTS_BYTES_MAX:
        raise TooLarge("the stored form of the grants", limit=GRANTS_BYTES_MAX, came=len(encoded))
    return encoded
