"""An identity provider for tests, which signs tokens for made-up users."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

if TYPE_CHECKING:
    from raftdoc.client.blocking import Client

ALGORITHM: Final = "EdDSA"
AUDIENCE: Final = "test"
TOKEN_LIFETIME_S: Final = 3600


class LocalIssuer:
    """An issuer whose private key exists only in this object. The cluster verifies its tokens like any others."""

    def __init__(self, client: Client, *, roles: Sequence[str], name: str = "test", **settings: Any) -> None:
        """Register a new key as the issuer `name`, and replace any issuer with that name.

        `client` must be an administrator of a locked cluster. `roles` and `settings` are those of `create_issuer`.
        """
        self.name = name
        self._url = f"https://issuer.invalid/{name}"
        self._key = Ed25519PrivateKey.generate()
        jwks = {"keys": [jwt.get_algorithm_by_name(ALGORITHM).to_jwk(self._key.public_key(), as_dict=True)]}
        client.create_issuer(
            name, issuer=self._url, audience=AUDIENCE, roles=roles, jwks=jwks, replace=True, **settings
        )

    def token(self, subject: str, /, **claims: Any) -> str:
        """Return a JWT with these claims. The cluster calls its user `NAME:SUBJECT`, such as `test:ada`."""
        standard = {"iss": self._url, "aud": AUDIENCE, "sub": subject, "exp": int(time.time()) + TOKEN_LIFETIME_S}
        return jwt.encode(standard | claims, self._key, ALGORITHM)
