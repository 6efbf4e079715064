"""Turns the JWT of an issuer into a caller. A token is verified once, and then found in a cache."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.issuers import PublicKey
from raftdoc.access.tokens import token_hash
from raftdoc.access.web_tokens import WebToken, parse_web_token
from raftdoc.auth.issuer_keys import IssuerKeyFetcher
from raftdoc.auth.signatures import find_signing_key
from raftdoc.errors import LoginRequired, NoLeader, OverBudget, Unavailable, format_for_message
from raftdoc.ids import CATALOG_GROUP
from raftdoc.levels import Feature
from raftdoc.node.node import Node
from raftdoc.primitives.shared_budget import SharedBudget
from raftdoc.routing.callers import CallerResolver
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.statemachine.catalog.access_records import IssuerRecord

VERIFIED_TOKENS_MAX: Final = 10_000
"""The size of the cache. Each open connection also remembers its last token."""
PENDING_SIGNATURES_MAX: Final = 1000
"""Maximum number of signatures that wait for the thread, plus a reserve for other addresses. Each takes 0.2 ms."""


class TokenVerifier:
    def __init__(
        self, node: Node, directory: ClusterDirectory, callers: CallerResolver, keys: IssuerKeyFetcher
    ) -> None:
        self._node = node
        self._directory = directory
        self._callers = callers
        self._keys = keys
        self._verified: OrderedDict[bytes, Caller] = OrderedDict()
        """By the hash of the token, least recently used first. It survives access changes, unlike other credentials."""
        self._pending = SharedBudget()

    def authenticate(self, text: str, address: str, deadline_ns: int) -> Caller | Awaitable[Caller]:
        """Return the caller of a token, or an awaitable if its signature must be verified.

        Raises:
            LoginRequired: the message names the cause.
            OverBudget: too many tokens are waiting.
            Unavailable: the issuer's keys have never been fetched.
        """
        digest = token_hash(text)
        if (caller := self._verified.pop(digest, None)) is not None:
            # If the token has expired or its issuer has changed, the checks below decide, and name the cause.
            with suppress(LoginRequired):
                if not self._callers.is_current(caller):
                    caller = self._callers.resolve(caller.identity)
                self._verified[digest] = caller
                return caller
        token = parse_web_token(text, self._node.clock.wall_ms())
        return self._verify(text, token, self._find_issuer(token), address, deadline_ns)

    def _find_issuer(self, token: WebToken) -> IssuerRecord:
        records = [
            r for r in self._directory.catalog.access.issuers.values() if r.settings.has_url(token.issuer, token.tenant)
        ]
        matches = [r for r in records if token.is_meant_for(r.settings.audiences)]
        if matches:
            # Safety: every node must choose the same issuer, whatever the order of its records. One that names the
            # tenant comes before one for all tenants.
            return min(matches, key=lambda record: (token.issuer not in record.settings.urls, record.name))
        if self._node.replicas[CATALOG_GROUP].core.leader is None:
            raise NoLeader("this node does not know the token's issuer, but has lost the others: ask another one")
        if records:
            detail = f"the token's audience {', '.join(map(format_for_message, sorted(token.audiences)[:4]))}"
            if len(token.audiences) > 1:
                detail += f" with the authorized party (azp or client_id) {format_for_message(token.authorized_party)}"
            raise LoginRequired(f"{detail} is not accepted")
        raise LoginRequired(f"the token's issuer {format_for_message(token.issuer)} is not trusted")

    async def _verify(self, text: str, token: WebToken, record: IssuerRecord, address: str, deadline_ns: int) -> Caller:
        key = await self._check_signature(text, token, record, address)
        # Without key ids, a wrong signature is the only sign of a rotation.
        if key is None and all(key.id is None or token.key_id is None for key in token.select_keys(record.keys)):
            await self._keys.fetch_unknown_key(record, deadline_ns)
            earlier, record = record, self._find_issuer(token)
            if record.keys != earlier.keys:
                key = await self._check_signature(text, token, record, address)
        if key is None:
            raise _explain_rejection(token, record)
        # A subject is unique only within its tenant. So if the token's `iss` matched a URL pattern with `{tenantid}`,
        # include the tenant in the user's name. If `iss` equals one of the issuer's URLs exactly, the name has no
        # tenant: a subject is the same user under all such URLs.
        has_tenant = (
            token.issuer not in record.settings.urls and self._directory.cluster_version >= Feature.TENANT_USERS
        )
        name = f"{record.name}:{token.tenant}:{token.subject}" if has_tenant else f"{record.name}:{token.subject}"
        identity = Identity(name, "jwt", record.epoch, key.digest, token.expires_ms, token.claims_json)
        caller = self._verified[token_hash(text)] = self._callers.resolve(identity)
        if len(self._verified) > VERIFIED_TOKENS_MAX:
            self._verified.popitem(last=False)
        return caller

    async def _check_signature(
        self, text: str, token: WebToken, record: IssuerRecord, address: str
    ) -> PublicKey | None:
        """Return the issuer's key that has signed a token, or None."""
        keys = [key for key in token.select_keys(record.keys) if token.algorithm in key.algorithms]
        keys = [key for key in keys if record.settings.may_sign_for(key, token.issuer, token.tenant)]
        if not keys:
            return None
        if not self._pending.admits_user(address, len(keys), PENDING_SIGNATURES_MAX):
            raise OverBudget("too many new tokens at once")
        self._pending.take(address, len(keys))
        try:
            return await self._node.executors.run_password_hash(find_signing_key, text, token.algorithm, keys)
        finally:
            self._pending.release(address, len(keys))


def _explain_rejection(token: WebToken, record: IssuerRecord) -> LoginRequired | Unavailable:
    if not record.keys:
        return Unavailable(f"the keys of the issuer {record.name} could not be fetched yet", retry_after_ms=1000)
    keys = token.select_keys(record.keys)
    if not keys:
        return LoginRequired(f"the token's signature is by the unknown key {format_for_message(token.key_id)}")
    if not any(token.algorithm in key.algorithms for key in keys):
        return LoginRequired(f"the token's algorithm {token.algorithm} is not that of the issuer's key")
    if not any(record.settings.may_sign_for(key, token.issuer, token.tenant) for key in keys):
        return LoginRequired(f"the token's key is not valid for the issuer {format_for_message(token.issuer)}")
    return LoginRequired("the token's signature is wrong")
