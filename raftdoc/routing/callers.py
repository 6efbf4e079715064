"""Computes the rights of an authenticated caller from the latest access state that this node knows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final
from weakref import WeakValueDictionary

import orjson

from raftdoc.access.caller import CLUSTER_USER, Caller, Identity
from raftdoc.access.claims import look_up_claim
from raftdoc.access.issuers import issuer_of
from raftdoc.access.quotas import Quota
from raftdoc.access.rights import Rights
from raftdoc.access.roles import BUILT_IN_ROLES, effective_grants
from raftdoc.errors import LoginRequired, NoLeader, Unavailable
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.requests import Request
from raftdoc.statemachine.catalog.access_records import AccessState, decode_grants, expand_roles

INVALID_TOKEN_MESSAGE: Final = "the token is not valid, or has expired"


class CallerResolver:
    def __init__(self, directory: ClusterDirectory, wall_ms: Callable[[], int]) -> None:
        self._directory = directory
        self._wall_ms = wall_ms
        self._in_use = WeakValueDictionary[object, Rights]()
        """A cache of rights, keyed by the grants and roles that they were computed from."""
        self.withdrawn_secrets: set[bytes] = set()
        """The `Identity.epoch` of each cluster secret that this process has stopped accepting."""

    def resolve(self, identity: Identity, number: int = 0) -> Caller:
        """Return the caller for an identity, with its current rights.

        `number` is the latest access change that the caller has already seen.

        Raises:
            LoginRequired: the credential is no longer valid.
            NoLeader: this node has not applied that access change yet.
        """
        access = self._directory.catalog.access
        if access.number < number:
            raise NoLeader("this node does not know the newest change of access yet", retry_after_ms=100)
        if identity.expires_ms is not None and self._wall_ms() >= identity.expires_ms:
            raise LoginRequired(f"the {'token' if identity.claims_json else identity.credential} has expired")
        if identity.credential == "secret":
            if identity.epoch in self.withdrawn_secrets:
                raise LoginRequired("the cluster secret was changed")
            return Caller(identity, _root_rights(identity.user), access.number)
        if identity.credential in ("jwt", "anonymous"):
            return _resolve_external_user(access, identity)
        user = access.users.get(identity.user)
        if user is None:
            if identity.credential == "certificate":
                # This message is safe: it reveals only the name that a CA has issued to the certificate's holder.
                raise LoginRequired(f"the certificate names {identity.user!r}, but there is no such user")
            raise LoginRequired("the user or the password is wrong")
        rights = self._get_rights(access, user.name, user.roles, user.grants_json)
        quota = Quota(*user.quota) if user.quota else None
        if identity.credential == "token":
            token = access.tokens.get(identity.token)
            if token is None or token.hash != identity.epoch:
                raise LoginRequired(INVALID_TOKEN_MESSAGE)
            if token.roles is not None:
                narrow = self._get_rights(access, user.name, token.roles, b"[]", within=rights)
                return Caller(identity, narrow, access.number, is_narrowed=True, quota=quota)
        elif identity.credential != "certificate" and user.epoch != identity.epoch:
            raise LoginRequired("the password was changed: log in again")
        return Caller(identity, rights, access.number, quota=quota)

    def _get_rights(
        self, access: AccessState, user: str, roles: Sequence[str], grants_json: bytes, within: Rights | None = None
    ) -> Rights:
        """Return the rights for these roles and grants, from the cache if another caller holds the same ones.

        The cache matters because all feeds recompute their rights at the same time after any access change.
        """
        # Safety: the key must cover the inherited roles, or a change to one of them would not take effect.
        roles = expand_roles(roles, access.roles)
        of_roles = [access.roles[name].grants_json for name in roles if name in access.roles]
        source = user, roles, grants_json, within, *of_roles
        rights = self._in_use.get(source)
        if rights is None:
            grants = effective_grants(roles, decode_grants(grants_json), access.grants_of_roles)
            rights = self._in_use[source] = Rights(user, grants, within)
        return rights

    def node_caller(self) -> Caller:
        """Return the node itself as a caller. Other nodes accept its requests even in a locked cluster."""
        return self.resolve(Identity(CLUSTER_USER, "secret"))

    def refresh(self, caller: Caller | None) -> Caller | None:
        """Return the caller with its current rights. Long-running requests call this periodically.

        Its lookups keep their results. `LookupBinder.renew` runs those again too.

        Raises:
            LoginRequired: the caller's credential is no longer valid.
        """
        if caller is None:
            if not self._directory.is_open and self._directory.catalog.access.users:
                raise LoginRequired("the cluster was locked since this began: send it again with a user or a token")
            return None
        if self.is_current(caller):
            return caller
        return self.resolve(caller.identity, caller.number).with_bindings_of(caller)

    def is_current(self, caller: Caller) -> bool:
        """Return whether a caller is still up to date: access has not changed, and its credential has not expired."""
        if caller.number != self._directory.access_number:
            return False
        identity = caller.identity
        end_ms = identity.expires_ms
        # The token of a cluster secret always has an expiry time.
        return end_ms is None or (self._wall_ms() < end_ms and identity.epoch not in self.withdrawn_secrets)

    def check_rights_unchanged(self, request: Request) -> None:
        """Reject a write if its caller's rights have changed since the write was authorized.

        Raises:
            LoginRequired: the caller's credential is no longer valid.
            Unavailable: the credential is still valid, but its rights have changed.
        """
        before = request.caller
        now = self.refresh(before)
        if now is before or now is None or before is None:
            return
        if not now.rights.is_same_as(before.rights):
            raise Unavailable(f"the rights of {now.name} have changed since this came in", retry_after_ms=100)


def _resolve_external_user(access: AccessState, identity: Identity) -> Caller:
    """Return the caller for a user of an issuer, or for a visitor."""
    name = issuer_of(identity.user)
    record = access.issuers.get(name)
    if record is None or record.epoch != identity.epoch:
        raise LoginRequired(f"the issuer {name} was changed or deleted")
    if identity.credential == "jwt" and all(key.digest != identity.token for key in record.keys):
        raise LoginRequired(f"the token's signature is by a key that the issuer {name} has withdrawn")
    if record.settings.banned and record.settings.is_banned(identity.user.partition(":")[2]):
        raise LoginRequired(f"the user {identity.user} is banned")
    grants, variables = access.grants_of_issuer(record)
    claims = orjson.loads(identity.claims_json) if variables and identity.claims_json else {}
    rights = Rights(identity.user, grants, claims={variable: look_up_claim(claims, variable) for variable in variables})
    settings = record.settings
    return Caller(
        identity,
        rights,
        access.number,
        quota=settings.user_quota,
        issuer=name,
        document_bytes_max=settings.document_bytes_max,
        signed_url_ms_max=settings.signed_url_ms_max,
    )


@lru_cache(1)
def _root_rights(user: str) -> Rights:
    """Return the rights of the cluster secret. They are cached, because every internal request has them."""
    return Rights(user, BUILT_IN_ROLES["root"])
