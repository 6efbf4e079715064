"""JSON Web Tokens (RFC 7519): every check of RFC 8725 but the signature, which `auth.signatures` verifies.

These checks are cheap, so they come first. The header is trusted for nothing: `alg` and `kid` only choose among the
issuer's keys, and `jku`, `jwk`, `x5u` and `x5c` are ignored.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.access.issuers import PublicKey
from raftdoc.errors import LoginRequired, format_for_message

KEY_ALGORITHMS: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "RSA": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
        "EC P-256": ("ES256",),
        "EC P-384": ("ES384",),
        "EC P-521": ("ES512",),
        "OKP Ed25519": ("EdDSA",),
    }
)
"""The accepted algorithms, by the type and curve of the key. There is no `none`, and no HMAC."""
ALGORITHM_ALIASES: Final[Mapping[str, str]] = MappingProxyType({"Ed25519": "EdDSA"})
"""RFC 9864 renamed `EdDSA` to `Ed25519`. Stored keys use the old name, so the new name is translated to the old."""
ALGORITHMS: Final = tuple([algorithm for algorithms in KEY_ALGORITHMS.values() for algorithm in algorithms])

CLOCK_LEEWAY_MS: Final = 30_000
"""A new token is accepted even if the provider's clock is this far ahead. `exp` has no leeway."""
SUBJECT_CHARS_MAX: Final = 255
"""The limit of OpenID Connect Core, section 2."""
TIME_S_MAX: Final = 1 << 40

_TOKEN_TYPES: Final = ("jwt", "at+jwt", "jose")
"""Providers sign other things with the same keys, such as logout tokens."""
_TOKEN_PATTERN: Final = re.compile(r"[\w-]+=*\.[\w-]+=*\.[\w-]*=*", re.ASCII)


class WebToken(NamedTuple):
    """A token whose signature is not verified yet."""

    algorithm: str
    key_id: str | None
    issuer: str
    audiences: frozenset[str]
    authorized_party: object
    """The client to which the token was issued: the claim `azp`, or else `client_id` (RFC 9068)."""
    tenant: object
    """The claim `tid`."""
    subject: str
    expires_ms: int
    claims_json: bytes

    def is_meant_for(self, accepted: Sequence[str]) -> bool:
        """Return whether an issuer with these audiences accepts the token.

        Another client of the provider may get tokens that name several audiences, so those must also have been issued
        to an accepted one. Source: OpenID Connect Core, section 3.1.3.7.
        """
        return not self.audiences.isdisjoint(accepted) and (
            len(self.audiences) == 1 or self.authorized_party in accepted
        )

    def select_keys(self, keys: Iterable[PublicKey]) -> list[PublicKey]:
        """Return the keys that may have signed the token."""
        return [key for key in keys if self.key_id is None or key.id in (None, self.key_id)]


def is_web_token(secret: str) -> bool:
    """Return whether a bearer token is meant as a JWT. The tokens of raftdoc contain no dot."""
    return "." in secret


def parse_web_token(text: str, now_ms: int) -> WebToken:
    """Parse a token, and check its algorithm, its type and its times.

    Raises:
        LoginRequired: the message names the cause.
    """
    header, claims, claims_json = _decode(text)
    algorithm, key_id, kind = header.get("alg"), header.get("kid"), header.get("typ", "JWT")
    if algorithm not in (*ALGORITHMS, *ALGORITHM_ALIASES):
        raise _invalid(f"algorithm {format_for_message(algorithm)} is not one of {', '.join(ALGORITHMS)}")
    if not isinstance(kind, str) or kind.lower().removeprefix("application/") not in _TOKEN_TYPES:
        raise _invalid(f"type {format_for_message(kind)} is not that of an ID token or an access token")
    if "crit" in header or not isinstance(key_id, str | None):
        raise _invalid("header has critical extensions (crit), or a key id (kid) that is not a string")
    # Not every provider gives these tokens their own type. Their events are named by URIs (RFC 8417).
    if isinstance(events := claims.get("events"), dict) and any(":" in name for name in events):
        raise _invalid("claim events shows that it reports a logout or another event, and is not meant for a login")
    # Reject a pending session. The identity provider Clerk issues such tokens before the user has finished a required
    # step, such as replacing a leaked password.
    if claims.get("sts") == "pending":
        raise _invalid("session is pending (sts): its user has not finished logging in")
    issuer, subject, party = claims.get("iss"), claims.get("sub"), claims.get("azp", claims.get("client_id"))
    # Clerk's session tokens and Cognito's access tokens name only the client to which they were issued.
    audience = claims.get("aud", party)
    audiences: list[Any] = audience if isinstance(audience, list) else [audience]
    if not isinstance(issuer, str) or not issuer:
        raise _invalid("issuer (iss) is missing, or is not a string")
    if not all(isinstance(each, str) for each in audiences):
        raise _invalid(
            "audience (aud, or else azp or client_id) is missing, or is neither a string nor a list of strings"
        )
    if not isinstance(subject, str) or not 1 <= len(subject) <= SUBJECT_CHARS_MAX or not subject.isprintable():
        raise _invalid(f"subject (sub) must be a string of 1 to {SUBJECT_CHARS_MAX} printable characters")
    expires_ms = _read_time_ms(claims, "exp")
    if now_ms >= expires_ms:
        raise LoginRequired(f"the token has expired: its exp was {(now_ms - expires_ms) // 1000} s ago")
    for name in ("nbf", "iat"):
        if name in claims and (ahead_ms := _read_time_ms(claims, name) - now_ms) > CLOCK_LEEWAY_MS:
            raise LoginRequired(f"the token is not valid yet: its {name} is {ahead_ms // 1000} s in the future")
    return WebToken(
        ALGORITHM_ALIASES.get(algorithm, algorithm),
        key_id,
        issuer,
        frozenset(audiences),
        party,
        claims.get("tid"),
        subject,
        expires_ms,
        claims_json,
    )


def _decode(text: str) -> tuple[dict[str, Any], dict[str, Any], bytes]:
    """Return the header, the claims, and the JSON of the claims."""
    malformed = LoginRequired("the token is not a signed JWT: that has a header, claims and a signature in base64url")
    if _TOKEN_PATTERN.fullmatch(text) is None:
        raise malformed
    try:
        header_json, claims_json = (urlsafe_b64decode(part + "==") for part in text.split(".")[:2])
        header, claims = orjson.loads(header_json), orjson.loads(claims_json)
    except ValueError:
        raise malformed from None
    if not isinstance(header, dict) or not isinstance(claims, dict):
        raise malformed
    return header, claims, claims_json


def _read_time_ms(claims: dict[str, Any], name: str) -> int:
    time_s: Any = claims.get(name)
    if type(time_s) not in (int, float) or not 0 <= time_s <= TIME_S_MAX:
        raise _invalid(f"time {name} must be a number of seconds since 1970, not {format_for_message(time_s)}")
    return int(time_s * 1000)


def _invalid(cause: str) -> LoginRequired:
    return LoginRequired(f"the token's {cause}")
