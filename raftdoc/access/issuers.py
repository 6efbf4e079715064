"""Issuers: the identity providers whose tokens a cluster accepts, as an administrator describes them.

    {"issuer": "https://login.example.com", "audience": "board", "roles": ["member"]}

The users of an issuer are not stored. A user is named `ISSUER:SUBJECT`. If the issuer's URL contains `{tenantid}`, it
accepts the tokens of many tenants, and the name is `ISSUER:TENANT:SUBJECT`. Neither a local user nor an issuer can have
a colon in its name, so two different users never have the same name.

The issuer `anonymous` has no provider. Its roles are those of *visitors*: requests without a credential.
"""

from __future__ import annotations

import ipaddress
import re
from bisect import bisect_left
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import orjson

from raftdoc.access.quotas import LIMIT_MAX, USER_LIMITS, Quota, parse_quota_change
from raftdoc.access.roles import parse_roles
from raftdoc.errors import InvalidName, InvalidRequest, format_for_message, invalid_field_error
from raftdoc.limits import KIB, SIGNED_URL_MS_MAX
from raftdoc.primitives.durations import format_duration, parse_duration
from raftdoc.primitives.shared_budget import remove_reserve

ANONYMOUS_ISSUER: Final = "anonymous"
VISITOR_NAME: Final = f"{ANONYMOUS_ISSUER}:visitor"
"""All visitors are one user. Only their `user_quota` is counted by address."""

PROVIDER_FIELDS: Final = ("issuer", "audience", "jwks", "jwks_uri", "signed_urls_for", "banned")
AUDIENCES_MAX: Final = 16
URLS_MAX: Final = 256
BANS_MAX: Final = 10_000
TENANT_PLACEHOLDER: Final = "{tenantid}"
"""In an issuer's URL, it stands for the claim `tid`. Entra ID describes its multi-tenant applications in this way."""
VERSION_5_FIELD_COUNT: Final = 6
STRING_CHARS_MAX: Final = 512

DEFAULT_QUOTA: Final = Quota(requests_per_s=2000, connections=5000)
"""For all users of an issuer together. A small cluster can serve this, and still has capacity for its local users."""
DEFAULT_USER_QUOTA: Final = Quota(requests_per_s=100, connections=50)
"""Enough for a page that loads dozens of images, in several tabs. A browser opens six connections to a node."""
DEFAULT_DOCUMENT_BYTES_MAX: Final = 128 * KIB
"""Enough for a long article. One user's documents then cannot take a live list of 30 over its limit for everybody."""

_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")


class PublicKey(NamedTuple):
    """A key that signs an issuer's tokens."""

    digest: str
    """Identifies the key, even if the provider gives it no id or reuses one."""
    id: str | None
    algorithms: tuple[str, ...]
    jwk: bytes
    """The key as a JWK, without optional fields such as certificates."""


class Issuer(NamedTuple):
    """The settings of an issuer."""

    url: str
    """The exact `iss` of its tokens. Empty for the anonymous issuer."""
    audiences: tuple[str, ...]
    roles: tuple[str, ...]
    quota: Quota
    user_quota: Quota
    fixed_keys: tuple[PublicKey, ...] = ()
    """The keys given as `jwks`. If there are none, the keys come from the provider."""
    document_bytes_max: int = DEFAULT_DOCUMENT_BYTES_MAX
    """The size up to which its users may write documents, other than the chunks of files."""
    other_urls: tuple[str, ...] = ()
    """Further values of `iss`, with the same keys and the same users."""
    keys_url: str = ""
    """Where its keys are published. If empty, discovery finds that out."""
    signed_url_ms_max: int = 0
    """How long the URLs that its users sign may last, even beyond their tokens."""
    banned: tuple[str, ...] | None = None
    """The subjects whose tokens are rejected, sorted. None in a change keeps the bans that there are."""

    @staticmethod
    def from_fields(fields: tuple[Any, ...]) -> Issuer:
        """Restore the types of an issuer that was encoded as nested tuples."""
        url, audiences, roles, quota, user_quota, keys, *rest = fields
        return Issuer(
            url, audiences, roles, Quota(*quota), Quota(*user_quota), tuple([PublicKey(*k) for k in keys]), *rest
        )

    def to_fields(self) -> tuple[Any, ...]:
        """Return the fields to store, in the shorter format of cluster version 5 if no newer field is set."""
        older = self[:VERSION_5_FIELD_COUNT]
        return older if Issuer(*older) == self else self

    @property
    def urls(self) -> tuple[str, ...]:
        return self.url, *self.other_urls

    def has_url(self, url: str, tenant: object) -> bool:
        """Return whether the claims `iss` and `tid` of a token name this issuer."""
        return any(_matches_url(each, url, tenant) for each in self.urls)

    def may_sign_for(self, key: PublicKey, url: str, tenant: object) -> bool:
        """Return whether a key may sign a token whose `iss` claim is `url` and whose `tid` claim is `tenant`.

        Microsoft Entra ID publishes one key set for all tenants, and uses a key's `issuer` field to limit the key to
        some tenants. If a key has that field, the field must match the token.

        There is one exception. An issuer with several URLs fetches its keys by OpenID discovery from the first URL
        only. So a discovered key whose `issuer` is the first URL is valid for all of the issuer's URLs.
        """
        scope = orjson.loads(key.jwk).get("issuer")
        is_shared = scope == self.url and self.uses_discovery and not self.keys_url
        return scope is None or is_shared or _matches_url(scope, url, tenant)

    def is_banned(self, subject: str) -> bool:
        """Return whether a user is banned. `subject` is `SUBJECT`, or `TENANT:SUBJECT` for a multi-tenant issuer.

        A ban on a bare `SUBJECT` applies to that subject in every tenant.
        """
        banned, has_tenants = self.banned or (), any(TENANT_PLACEHOLDER in url for url in self.urls)
        names = (subject, subject.partition(":")[2]) if has_tenants else (subject,)
        return any(banned[(position := bisect_left(banned, name)) : position + 1] == (name,) for name in names)

    @property
    def uses_discovery(self) -> bool:
        return bool(self.url) and not self.fixed_keys

    def to_json(self) -> dict[str, Any]:
        """Return the settings in the form that users write."""
        fields: dict[str, Any] = (
            {"issuer": [*self.urls] if self.other_urls else self.url, "audience": [*self.audiences]} if self.url else {}
        )
        if self.fixed_keys:
            fields["jwks"] = {"keys": [orjson.loads(key.jwk) for key in self.fixed_keys]}
        fields["roles"] = [*self.roles]
        for name, quota in (("quota", self.quota), ("user_quota", self.user_quota)):
            fields[name] = {limit: getattr(quota, limit) for limit in USER_LIMITS}
        if self.document_bytes_max != DEFAULT_DOCUMENT_BYTES_MAX:
            fields["document_bytes_max"] = self.document_bytes_max
        lifetime = self.signed_url_ms_max and format_duration(self.signed_url_ms_max)
        optional = {"jwks_uri": self.keys_url, "signed_urls_for": lifetime, "banned": [*(self.banned or ())]}
        return fields | {name: value for name, value in optional.items() if value}


def _matches_url(pattern: str, url: str, tenant: object) -> bool:
    if TENANT_PLACEHOLDER not in pattern:
        return url == pattern
    # Safety: reject a tenant that contains a colon. User names have the form `ISSUER:TENANT:SUBJECT`, so two different
    # users could otherwise get the same name.
    return isinstance(tenant, str) and ":" not in tenant and url == pattern.replace(TENANT_PLACEHOLDER, tenant)


def parse_issuer_name(text: str) -> str:
    """Validate the name of an issuer and return it."""
    if _NAME_PATTERN.fullmatch(text) is None:
        raise InvalidName(
            f"the name of an issuer must match {_NAME_PATTERN.pattern}, and {format_for_message(text)} does not"
        )
    return text


def issuer_of(user: str) -> str:
    """Return the name of a user's issuer, or an empty string for a local user."""
    issuer, colon, _ = user.partition(":")
    return issuer if colon else ""


def limit_for(user: str, limit: int) -> int:
    """Return a shared limit (`primitives.shared_budget`) as it applies to a user.

    Anyone may be able to create users at a provider, and enough users can exhaust any reserve. So the users of issuers
    have a lower limit, which leaves the whole reserve to local users.

    Safety: apply calls this function, so a change of the rule needs a cluster version.
    """
    return remove_reserve(limit) if ":" in user else limit


def network_of(address: str) -> str:
    """Return what the quota of a visitor is counted by: an IPv4 address, or the /64 that one IPv6 client controls."""
    try:
        ip = ipaddress.IPv6Address(address)
    except ValueError:
        return address
    return str(ip.ipv4_mapped or ipaddress.IPv6Network((int(ip), 64), strict=False))


def parse_issuer(name: str, body: Mapping[str, Any], fixed_keys: tuple[PublicKey, ...]) -> Issuer:
    """Parse the settings of an issuer. `fixed_keys` is the parsed `jwks`.

    Raises:
        InvalidRequest: a field is missing or invalid. The error has a JSON pointer to it.
    """
    roles = parse_roles(body.get("roles"))
    quota, user_quota = (
        default.with_change(parse_quota_change(body.get(field, {}), USER_LIMITS, field))
        for field, default in (("quota", DEFAULT_QUOTA), ("user_quota", DEFAULT_USER_QUOTA))
    )
    bytes_max = body.get("document_bytes_max", DEFAULT_DOCUMENT_BYTES_MAX)
    if type(bytes_max) is not int or not 1 <= bytes_max <= LIMIT_MAX:
        raise invalid_field_error("document_bytes_max", f"a whole number from 1 to {LIMIT_MAX}", bytes_max)
    if name == ANONYMOUS_ISSUER:
        if field := next((field for field in PROVIDER_FIELDS if field in body), None):
            detail = f"the issuer {name} stands for visitors without a token, so it has no {field}"
            raise InvalidRequest(detail, pointer=f"/{field}")
        return Issuer("", (), roles, quota, user_quota, (), bytes_max)
    urls = _parse_strings(body, "issuer", "the provider's URL, exactly as in the claim iss", URLS_MAX)
    audiences = _parse_strings(body, "audience", "a value of the claim aud", AUDIENCES_MAX)
    keys_url, lifetime_ms, banned = body.get("jwks_uri", ""), 0, body.get("banned")
    if "jwks_uri" in body:
        if fixed_keys or not _is_plain_string(keys_url) or not is_secure_url(keys_url, allows_loopback=True):
            raise invalid_field_error("jwks_uri", "an https URL (http is allowed on loopback), without jwks", keys_url)
    elif not fixed_keys and (not is_secure_url(urls[0], allows_loopback=True) or "?" in urls[0] or "#" in urls[0]):
        raise invalid_field_error("issuer", "an https URL without a query (http is allowed on loopback)", urls[0])
    if "signed_urls_for" in body:
        lifetime_ms = parse_duration(
            body["signed_urls_for"], "/signed_urls_for", least_ms=1000, most_ms=SIGNED_URL_MS_MAX
        )
    if banned is not None:
        banned = (
            () if banned == [] else tuple(sorted(_parse_strings(body, "banned", "a value of the claim sub", BANS_MAX)))
        )
    return Issuer(
        urls[0], audiences, roles, quota, user_quota, fixed_keys, bytes_max, urls[1:], keys_url, lifetime_ms, banned
    )


def _parse_strings(body: Mapping[str, Any], name: str, what: str, count_max: int) -> tuple[str, ...]:
    value = body.get(name)
    values: list[Any] = value if isinstance(value, list) else [value]
    if not 1 <= len(values) <= count_max or not all(map(_is_plain_string, values)):
        raise invalid_field_error(name, f"{what}, or a list of up to {count_max}", value)
    return tuple(dict.fromkeys(values))


def parse_subject(text: str) -> str:
    if not _is_plain_string(text):
        raise InvalidRequest(f"a user must be named by the claim sub of its tokens, not {format_for_message(text)}")
    return text


def _is_plain_string(value: object) -> bool:
    return isinstance(value, str) and 1 <= len(value) <= STRING_CHARS_MAX and value.isprintable()


def is_secure_url(url: str, *, allows_loopback: bool) -> bool:
    """Return whether keys may be fetched from a URL: with HTTPS, or with HTTP from this machine."""
    try:
        parts = urlsplit(url)
        if not parts.hostname or parts.port == 0 or "@" in parts.netloc or " " in url or not url.isprintable():
            return False
        if parts.scheme != "http" or not allows_loopback:
            return parts.scheme == "https"
        return parts.hostname == "localhost" or ipaddress.ip_address(parts.hostname).is_loopback
    except ValueError:
        return False
