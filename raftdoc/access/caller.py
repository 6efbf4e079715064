"""The authenticated sender of a request."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Final, Literal, NamedTuple

from raftdoc.access.grants import Verb
from raftdoc.access.quotas import Quota
from raftdoc.access.rights import Rights
from raftdoc.errors import AccessDenied

CLUSTER_USER: Final = "the cluster's secret"
"""The user name of nodes, and of callers that prove they have the cluster secret. No real user can have this name."""

CredentialKind = Literal["password", "token", "session", "certificate", "secret", "jwt", "anonymous"]


class Identity(NamedTuple):
    """The identity proved by a credential. Its rights are looked up again after every access change."""

    user: str
    credential: CredentialKind
    epoch: int | bytes = 0
    """The password's epoch (`UserRecord.epoch`), the issuer's epoch, or a hash of the token or the cluster secret.

    A different value is a different identity.
    """
    token: str = ""
    """The name of an API token, the digest of the key that has signed a JWT, or the network of a visitor."""
    expires_ms: int | None = None
    """Wall-clock time at which the credential expires."""
    claims_json: bytes = b""
    """The claims of a JWT."""


@dataclass(slots=True)
class Caller:
    identity: Identity
    rights: Rights
    number: int
    """Sequence number of the access change that the rights were computed from."""
    is_narrowed: bool = False
    """True if the token has fewer rights than its user. Such a token cannot create or delete other tokens."""
    quota: Quota | None = None
    """The quota of the user, which all its credentials share. None if it has none."""
    issuer: str = ""
    """The name of the issuer, if the caller is one of its users or a visitor. Empty for a local user."""
    document_bytes_max: int | None = None
    """The issuer's limit of a document's size, if any."""
    signed_url_ms_max: int = 0
    """How long its issuer lets a signed URL last, even beyond the token."""
    account: str = field(init=False)
    """Whom usage is counted for: a local user, or `ISSUER:` for all users of an issuer together.

    Anyone may be able to create users at a provider, so they must not get a permanent counter each.
    """
    quota_holder: str = field(init=False)
    """Whose limits apply: the user's, or for an anonymous visitor, its network's."""
    trusted_until_ns: int = field(default=0, compare=False)
    """Until this time on the node's clock, the caller stays authenticated unless there is an access change."""

    def __post_init__(self) -> None:
        identity = self.identity
        self.account = f"{self.issuer}:" if self.issuer else identity.user
        self.quota_holder = self.account + identity.token if identity.credential == "anonymous" else identity.user

    @property
    def name(self) -> str:
        return self.identity.user

    def with_rights(self, rights: Rights) -> Caller:
        return self if rights is self.rights else replace(self, rights=rights)

    def with_bindings_of(self, earlier: Caller | None) -> Caller:
        """Return this caller with the results of the lookups that were run for an earlier step of its request."""
        if earlier is None or not earlier.rights.bindings:
            return self
        is_same = earlier.rights.unbound is (self.rights.unbound or self.rights)
        return self.with_rights(earlier.rights if is_same else self.rights.with_bindings(earlier.rights.bindings))


def digest_bound_values(caller: Caller) -> str:
    """Return a digest of the claims and the lookup results that a caller's row filters use, or "" if there are none."""
    rights = caller.rights
    if not (rights.bindings or (rights.has_filters and caller.identity.claims_json)):
        return ""
    return blake2b(
        repr((sorted(rights.bindings.items()), caller.identity.claims_json)).encode(), digest_size=12
    ).hexdigest()


def is_administrator(caller: Caller | None) -> bool:
    """Return whether a caller may administer the cluster. Everybody may if the cluster has no users."""
    return caller is None or caller.rights.is_allowed(Verb.ADMIN)


def is_outsider(caller: Caller | None) -> bool:
    """Return whether a caller must not learn how the cluster is built: anyone may be able to sign up at an issuer."""
    return caller is not None and bool(caller.issuer) and not caller.rights.is_allowed(Verb.MONITOR)


def has_same_rights(caller: Caller | None, earlier: Caller | None) -> bool:
    """Return whether `caller` would read the same data as `earlier`.

    A caller is None if the cluster has no users.
    """
    return caller is None or (earlier is not None and caller.rights.is_same_as(earlier.rights))


def has_kept_rights(caller: Caller | None, earlier: Caller | None) -> bool:
    """Return whether `caller` may receive data that was read with the rights of `earlier`."""
    return caller is None or (earlier is not None and caller.rights.includes(earlier.rights))


def check_same_rights(caller: Caller | None, earlier: Caller | None) -> None:
    """Raise AccessDenied if `caller` may not receive data that was read with the rights of `earlier`."""
    if not has_kept_rights(caller, earlier):
        raise AccessDenied("what you may read has changed: send the query again")
