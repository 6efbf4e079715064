"""Authenticates the sender of a request. This is the only place where credentials are checked against the catalog.

A cluster without users is open: it requires no credentials. It is locked, on every node, as soon as it has a user.

Results are cached until the next access change. So a token costs one lookup, and a password is hashed only once every
few minutes.
"""

from __future__ import annotations

import asyncio
import hmac
from collections import Counter, defaultdict
from collections.abc import Awaitable, Sequence
from hashlib import sha256
from random import Random
from typing import Final, NamedTuple

from raftdoc.access.caller import CLUSTER_USER, Caller, Identity
from raftdoc.access.issuers import ANONYMOUS_ISSUER, VISITOR_NAME, network_of
from raftdoc.access.passwords import ITERATIONS, SALT_BYTES, PasswordKeys, verify_password
from raftdoc.access.tokens import (
    API_TOKEN_PREFIX,
    CLUSTER_TOKEN_PREFIX,
    SESSION_TOKEN_PREFIX,
    TokenClaims,
    sign_token,
    token_hash,
    verify_signed_token,
)
from raftdoc.access.web_tokens import is_web_token
from raftdoc.auth.login_backoff import LoginBackoff, LoginSource
from raftdoc.auth.token_verifier import TokenVerifier
from raftdoc.errors import LoginRequired, NoLeader, OverBudget
from raftdoc.ids import CATALOG_GROUP
from raftdoc.limits import NS_PER_MS
from raftdoc.node.node import Node
from raftdoc.platform.threads import wait_despite_cancellation
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.routing.callers import INVALID_TOKEN_MESSAGE, CallerResolver
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.routing.router import Router
from raftdoc.statemachine.catalog.access_records import AccessState, expand_roles

PASSWORD_CACHE_TTL_MS: Final = 5 * 60 * 1000
"""How long a verified password stays cached."""
CALLER_RECHECK_INTERVAL_NS: Final = 100 * NS_PER_MS
CALLER_CACHE_SIZE: Final = 10_000
PENDING_HASHES_MAX: Final = 200
"""Maximum number of distinct passwords waiting to be hashed, plus a reserve for other addresses. Each takes 12 ms."""
SESSION_TTL_MS: Final = 12 * 3600 * 1000


class Credential(NamedTuple):
    """The credential of a request: a user and password, a bearer token, or a verified client certificate."""

    user: str = ""
    password: str | None = None
    secret: str = ""
    certificate: str = ""
    """The name in the certificate."""
    proven: Identity | None = None
    """Whom this credential identified in the previous request of its connection. If set, the password is no guess."""
    may_be_visitor: bool = False
    """Whether a request without a credential gets the rights of the anonymous issuer, if that exists."""


NO_CREDENTIAL: Final = Credential()


class Authenticator:
    def __init__(
        self,
        node: Node,
        directory: ClusterDirectory,
        router: Router,
        random: Random,
        callers: CallerResolver,
        verifier: TokenVerifier,
        grace_ms: int,
    ) -> None:
        """A node that has not heard from a majority of the catalog group for `grace_ms` rejects all callers, because it
        may have missed a revocation.
        """
        self._node = node
        self._directory = directory
        self._router = router
        self._callers = callers
        self._verifier = verifier
        self.secrets: tuple[bytes, ...] = ()
        """The accepted cluster secrets, newest first. Without any, only nodes can sign a proof of membership."""
        self._grace_ms = grace_ms
        self._now_ns = node.clock.now_ns
        self._wall_ms = node.clock.wall_ms
        self._key = random.randbytes(32)
        """Passwords are cached only as HMACs under this key."""
        self._nobody = PasswordKeys(random.randbytes(SALT_BYTES), ITERATIONS, random.randbytes(32), b"")
        """Used in place of the keys of a nonexistent user, so that rejecting it takes as long as for a real user."""
        self._backoffs = defaultdict[tuple[bool, bool], LoginBackoff](LoginBackoff)
        """Login failures, by whether the user exists and whether the login uses SCRAM.

        So a flood of invented names cannot evict the failures of a real user, and wrong passwords over HTTP do not lock
        out drivers, or the reverse.
        """
        self._hashing: Counter[bytes] = Counter()
        """How many requests wait for each password to be hashed."""
        self._hashes_by_address = SharedBudget()
        self._lock = asyncio.Lock()
        """Ensures that only one password is hashed at a time."""
        self._known: dict[bytes | str, tuple[Caller, int]] = {}
        """Callers verified since the last access change, each with its cache expiry time on the node's clock."""
        self._number = -1
        self._tokens: dict[bytes, str] = {}
        """Maps token hashes to token names."""

    @property
    def is_open(self) -> bool:
        """Whether the cluster has no users, and so admits every client."""
        return self._directory.is_open

    @property
    def _is_unsure_of_users(self) -> bool:
        """Whether the local catalog has no users, but may be too far behind to prove that the cluster has none."""
        return not (self._directory.is_open or self._directory.catalog.access.users)

    @property
    def session_cookie_name(self) -> str:
        """The name of the session cookie. It is specific to the cluster, because several clusters may share a host."""
        return f"raftdoc-{sha256(str(self._directory.catalog.cluster_id).encode()).hexdigest()[:12]}"

    def set_secrets(self, secret: bytes, previous_secret: bytes) -> None:
        """Accept only these cluster secrets from now on. Callers that have used another one lose their access."""
        secrets = tuple(filter(None, (secret, previous_secret)))
        if secrets == self.secrets:
            return
        withdrawn = self._callers.withdrawn_secrets
        withdrawn.update(map(self._secret_epoch, self.secrets))
        withdrawn.difference_update(map(self._secret_epoch, secrets))
        self.secrets = secrets
        self._known.clear()

    def authenticate(
        self, credential: Credential, address: str, deadline_ns: int
    ) -> Caller | Awaitable[Caller | None] | None:
        """Authenticate a request and return its caller, or an awaitable if that takes time.

        The result is None if the cluster turns out to have no users.

        Raises:
            LoginRequired: the credential is missing or invalid.
            LoginSlowed: too many attempts have failed.
            NoLeader: this node's access state may be stale.
        """
        if self.secrets and credential.secret.startswith(CLUSTER_TOKEN_PREFIX):
            # The cluster secret is not in the catalog, so it does not matter whether this node's access state is stale.
            return self._authenticate_locally(credential, address, deadline_ns)
        if not self.is_access_state_fresh() or self._is_unsure_of_users:
            return self._refresh_and_authenticate(credential, address, deadline_ns)
        return self._authenticate_locally(credential, address, deadline_ns)

    def is_still_valid(self, caller: Caller, now_ns: int) -> bool:
        """Return whether a previously authenticated caller is still valid, with the same credential and rights.

        This runs for nearly every request, so conditions that depend only on time are rechecked just ten times a
        second.
        """
        if caller.number != self._directory.access_number:
            return False
        # Safety: the upper bound matters after the clock was set back.
        if 0 < caller.trusted_until_ns - now_ns <= CALLER_RECHECK_INTERVAL_NS:
            return True
        if not self._is_recent(self._catalog_age_ms()) or not self._callers.is_current(caller):
            return False
        caller.trusted_until_ns = now_ns + CALLER_RECHECK_INTERVAL_NS
        return True

    async def _refresh_and_authenticate(self, credential: Credential, address: str, deadline_ns: int) -> Caller | None:
        """Catch up on the access changes that this node has missed, then authenticate."""
        await self.refresh_access_state(deadline_ns)
        if self._is_unsure_of_users:
            # Safety: contact with the leader does not prove that this node has applied the log entry that created the
            # first user. So catch up with the catalog before concluding that there are no users.
            await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
        if not self._directory.catalog.access.users:
            return None
        caller = self._authenticate_locally(credential, address, deadline_ns)
        return caller if isinstance(caller, Caller) else await caller

    async def refresh_access_state(self, deadline_ns: int) -> None:
        """Catch up on access changes with a read barrier, unless this node has heard from a leader recently.

        Raises:
            NoLeader: this node's access state may be stale.
        """
        if not self.is_access_state_fresh():
            # Safety: read the clock first, or a suspend during the barrier would lengthen the grace period.
            asked_ns = self._now_ns()
            await self._router.read_barrier(CATALOG_GROUP, deadline_ns)
            self._node.staleness.catalog_confirmed_ns = asked_ns

    async def refresh_for_request(self, request: Request) -> None:
        """Call `refresh_access_state` for a long-running request, which must not outlast this node's grace period.

        Raises:
            NoLeader: this node may have missed a revocation of the caller's access.
        """
        if request.caller is not None and request.caller.identity.credential != "secret":
            await self.refresh_access_state(request.deadline_ns)

    def is_access_state_fresh(self) -> bool:
        """Return whether this node's access state is known to be recent. If it is not, call `refresh_access_state`.

        Raises:
            NoLeader: the leader normally keeps this node up to date, but has been silent for longer than the grace
                period.
        """
        age_ms = self._catalog_age_ms()
        if age_ms is not None and age_ms > self._grace_ms:
            is_full = self._node.staleness.disk_full_error(self._node.replicas[CATALOG_GROUP]) is not None
            cause = "has a full disk" if is_full else "has lost the others"
            raise NoLeader(f"this node {cause}, and may not know who was locked out since: ask another one")
        return self._is_recent(age_ms)

    def _authenticate_locally(
        self, credential: Credential, address: str, deadline_ns: int
    ) -> Caller | Awaitable[Caller]:
        access = self._current_access_state()
        if is_web_token(credential.secret):
            return self._verifier.authenticate(credential.secret, address, deadline_ns)
        if credential.secret:
            return self._authenticate_bearer(access, credential.secret)
        if credential.password is not None:
            user = access.users.get(credential.user)
            if credential.proven is not None and user is not None and user.epoch == credential.proven.epoch:
                return self._callers.resolve(credential.proven)
            return self._authenticate_password(credential.user, credential.password, address)
        if credential.certificate:
            return self._callers.resolve(Identity(credential.certificate, "certificate"))
        if credential.may_be_visitor and (anonymous := access.issuers.get(ANONYMOUS_ISSUER)) is not None:
            return self._admit_visitor(anonymous.epoch, address)
        raise LoginRequired(
            "this cluster is locked: send a user and a password (Authorization: Basic), or a token (Authorization: "
            "Bearer)"
        )

    def _admit_visitor(self, epoch: int, address: str) -> Caller:
        key = b"visitor " + address.encode()
        if (known := self._known.get(key)) is not None:
            return known[0]
        caller = self._callers.resolve(Identity(VISITOR_NAME, "anonymous", epoch, network_of(address)))
        self._cache_caller(key, caller, 0)
        return caller

    def renew_caller(self, caller: Caller | None) -> Caller | None:
        """See `CallerResolver.refresh`."""
        return self._callers.refresh(caller)

    def catalog_index_of_rights(self, caller: Caller | None) -> int:
        """Return an index of the catalog at which a caller's row filters were in force, for the token of its read.

        Return 0 if it has none, or if they may be outdated.
        """
        catalog = self._directory.catalog
        if caller is None or not caller.rights.has_filters or caller.number != catalog.access.number:
            return 0
        return catalog.applied_index

    def revalidate(self, caller: Caller) -> Caller:
        """Revalidate the caller of a logged-in connection for another request. Return it with its current rights.

        Raises:
            LoginRequired: the caller's credential is no longer valid.
            NoLeader: this node's access state may be stale.
        """
        if self.is_still_valid(caller, self._now_ns()):
            return caller
        self.is_access_state_fresh()
        return self._callers.resolve(caller.identity, caller.number)

    async def resolve_signer(self, signer: Identity | None, number: int, deadline_ns: int) -> Caller | None:
        """Return the signer of a URL with its current rights, or None if the cluster still has no users.

        `number` is the latest access change that the signer had seen.

        Raises:
            LoginRequired: the signer's credential is no longer valid, or the cluster has been locked since.
            NoLeader: this node's access state may be stale.
        """
        if signer is None and self.is_open:
            return None
        await self.refresh_access_state(deadline_ns)
        return self._callers.refresh(None) if signer is None else self._callers.resolve(signer, number)

    def open_session(self, caller: Caller) -> tuple[str, int]:
        """Return a session token for a logged-in caller, and its expiry as wall-clock time in ms."""
        catalog = self._directory.catalog
        expires_ms = self._wall_ms() + SESSION_TTL_MS
        assert catalog.cursor_key is not None, "a user without a cluster"
        claims = TokenClaims(caller.name, expires_ms, catalog.access.users[caller.name].epoch)
        return sign_token(SESSION_TOKEN_PREFIX, claims, catalog.cursor_key), expires_ms

    def create_cluster_token(self, valid_ms: int) -> str:
        """Return a token that gives a process of this node full access, even if all users are locked out."""
        key = (*self._cluster_token_keys(), b"")[0]
        return sign_token(CLUSTER_TOKEN_PREFIX, TokenClaims(CLUSTER_USER, self._wall_ms() + valid_ms), key)

    def build_internal_request(self, timeout_ms: int) -> Request:
        """Return a request on behalf of the node itself, which even a locked cluster accepts."""
        return Request(self._now_ns() + timeout_ms * NS_PER_MS, RequestReport(), caller=self._callers.node_caller())

    def _cluster_token_keys(self) -> tuple[bytes, ...]:
        """Return the keys that can sign a cluster token. This node signs with the first.

        The catalog's key comes first, so that the token of a running backup outlives a rotation of the secret. That
        key gives no new power: it already signs the sessions of all users.
        """
        catalog_key = self._directory.catalog.cursor_key
        return self.secrets if catalog_key is None else (catalog_key, *self.secrets)

    def _secret_epoch(self, secret: bytes) -> bytes:
        """Return the `Identity.epoch` of the callers that use a secret. It reveals nothing about the secret."""
        return hmac.digest(self._key, secret, "sha256")

    def _catalog_age_ms(self) -> int | None:
        """Return how long ago the leader last confirmed this node's catalog state.

        Return None if the leader does not send such confirmations unprompted.
        """
        return self._node.staleness.staleness_ms(self._node.replicas[CATALOG_GROUP], self._now_ns())

    def _is_recent(self, age_ms: int | None) -> bool:
        if age_ms is not None:
            return age_ms <= self._grace_ms
        # Leaders without leases send no confirmations, and a suspect clock discards them.
        asked_ns = self._node.staleness.catalog_confirmed_ns
        return asked_ns is not None and (self._now_ns() - asked_ns) // NS_PER_MS <= self._grace_ms

    def _current_access_state(self) -> AccessState:
        """Return the current access state. If it has changed, clear the caches derived from the previous one."""
        access = self._directory.catalog.access
        if access.number != self._number:
            self._number = access.number
            self._known.clear()
            self._tokens = {token.hash: token.name for token in access.tokens.values()}
        return access

    # Secrets ----------------------------------------------------------------------------------------

    def _authenticate_bearer(self, access: AccessState, secret: str) -> Caller:
        known = self._known.get(secret)
        if known is not None and self._callers.is_current(known[0]):
            return known[0]
        identity = (
            self._identify_api_token(access, secret)
            if secret.startswith(API_TOKEN_PREFIX)
            else self._identify_signed_token(secret, self._wall_ms())
        )
        if identity is None:
            raise LoginRequired(INVALID_TOKEN_MESSAGE)
        caller = self._callers.resolve(identity)
        self._cache_caller(secret, caller, 0)
        return caller

    def _identify_api_token(self, access: AccessState, secret: str) -> Identity | None:
        name = self._tokens.get(token_hash(secret))
        if name is None and self._node.replicas[CATALOG_GROUP].core.leader is None:
            # The token may be newer than this node's state. After LoginRequired, the client would not try another node.
            raise NoLeader("this node does not know the token, but has lost the others: ask another one")
        if name is None:
            self._router.check_catalog_disk_space()
            return None
        token = access.tokens[name]
        return Identity(token.user, "token", token.hash, name, token.expires_ms)

    def _identify_signed_token(self, secret: str, now_ms: int) -> Identity | None:
        if secret.startswith(SESSION_TOKEN_PREFIX):
            claims = verify_signed_token(secret, self._directory.catalog.cursor_key or b"", now_ms)
            return claims and Identity(claims.user, "session", claims.epoch, expires_ms=claims.expires_ms)
        for key in self._cluster_token_keys():
            if claims := verify_signed_token(secret, key, now_ms):
                return Identity(CLUSTER_USER, "secret", self._secret_epoch(key), expires_ms=claims.expires_ms)
        return None

    # Passwords --------------------------------------------------------------------------------------

    def _authenticate_password(self, name: str, password: str, address: str) -> Caller | Awaitable[Caller]:
        mark = hmac.digest(self._key, f"{name}\0{password}".encode("utf-8", "surrogatepass"), "sha256")
        source, caller = LoginSource(address, name, mark), self._get_cached_password_caller(mark)
        self._backoff_of(name).admit_password(source, self._now_ns(), is_cached=caller is not None)
        if caller is None:
            return self._queue_password_check(source, password)
        self._backoff_of(name).record_success(source)
        return caller

    def _backoff_of(self, name: str, *, is_scram: bool = False) -> LoginBackoff:
        return self._backoffs[name in self._directory.catalog.access.users, is_scram]

    def _get_cached_password_caller(self, mark: bytes) -> Caller | None:
        known = self._known.get(mark)
        return self._callers.refresh(known[0]) if known is not None and self._now_ns() < known[1] else None

    def get_scram_keys(self, name: str, address: str) -> PasswordKeys:
        """Return a user's keys for a SCRAM login (`access.scram`).

        A nonexistent user gets dummy keys, with the same salt on every node, so that a login does not reveal which
        users exist.

        Raises:
            LoginSlowed: too many attempts failed.
        """
        self._backoff_of(name, is_scram=True).check(LoginSource(address, name), self._now_ns())
        user = self._current_access_state().users.get(name)
        if user is not None and user.password_keys is not None:
            return user.password_keys
        secret = self._directory.catalog.cursor_key or self._key
        return self._nobody._replace(salt=hmac.digest(secret, f"salt\0{name}".encode(), "sha256")[:SALT_BYTES])

    def existing_user_name(self, name: str) -> str | None:
        """Return `name` if such a user exists, else None.

        An unknown name may be a password typed in the wrong field.
        """
        return name if name in self._current_access_state().users else None

    def list_roles(self, caller: Caller) -> Sequence[str]:
        """Return the roles of a caller's user or token, including inherited ones, or none if the login has ended."""
        try:
            identity = self._callers.resolve(caller.identity).identity
        except LoginRequired:
            return ()
        if identity.credential == "secret":
            return ("root",)
        access = self._current_access_state()
        narrowed = access.tokens[identity.token].roles if identity.credential == "token" else None
        return expand_roles(access.users[identity.user].roles if narrowed is None else narrowed, access.roles)

    def finish_login(self, name: str, keys: PasswordKeys, address: str, *, is_right: bool, mark: bytes = b"") -> Caller:
        """Complete a password login: return the caller if it succeeded, otherwise count the failure and raise.

        `mark` identifies the password, which a SCRAM login does not reveal.

        Raises:
            LoginRequired: the password is wrong, or has been changed during the login.
            LoginSlowed: too many attempts have failed since this one began.
        """
        backoff, source = self._backoff_of(name, is_scram=not mark), LoginSource(address, name, mark)
        backoff.check(source, self._now_ns())
        # Access may have changed in the meantime.
        user = self._current_access_state().users.get(name)
        if not is_right or user is None or user.password_keys != keys:
            backoff.record_failure(source, self._now_ns())
            raise LoginRequired("the user or the password is wrong")
        backoff.record_success(source)
        return self._callers.resolve(Identity(name, "password", user.epoch))

    async def _queue_password_check(self, source: LoginSource, password: str) -> Caller:
        address, name, mark = source
        is_new = mark not in self._hashing
        if is_new and not self._hashes_by_address.admits_user(address, 1, PENDING_HASHES_MAX):
            raise OverBudget("too many logins at once")
        self._hashes_by_address.take(address, is_new)
        self._hashing[mark] += 1
        try:
            async with self._lock:
                access = self._current_access_state()
                # A client with many connections sends the same password on each. Only the first needs to be hashed.
                caller = self._get_cached_password_caller(mark)
                if caller is not None:
                    self._backoff_of(name).record_success(source)
                    return caller
                self._backoff_of(name).check(source, self._now_ns())
                return await self._verify_password(access, name, password, address, mark)
        finally:
            self._hashes_by_address.release(address, is_new)
            self._hashing[mark] -= 1
            if not self._hashing[mark]:
                del self._hashing[mark]

    async def _verify_password(
        self, access: AccessState, name: str, password: str, address: str, mark: bytes
    ) -> Caller:
        user = access.users.get(name)
        keys = (None if user is None else user.password_keys) or self._nobody
        is_right = await wait_despite_cancellation(
            self._node.executors.run_password_hash(verify_password, password, keys)
        )
        caller = self.finish_login(name, keys, address, is_right=is_right, mark=mark)
        self._cache_caller(mark, caller, self._now_ns() + PASSWORD_CACHE_TTL_MS * NS_PER_MS)
        return caller

    # Internals --------------------------------------------------------------------------------------

    def _cache_caller(self, what: bytes | str, caller: Caller, until_ns: int) -> None:
        if caller.number != self._number:
            return
        if len(self._known) >= CALLER_CACHE_SIZE:
            self._known.clear()
        self._known[what] = caller, until_ns
