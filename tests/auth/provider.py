"""An identity provider for tests: it signs tokens, and serves discovery and its keys on loopback."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from typing import Any, NamedTuple

import jwt
import orjson
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

AUDIENCE = "board"


class SigningKey(NamedTuple):
    id: str
    algorithm: str
    private: Any

    def to_jwk(self) -> dict[str, Any]:
        public = jwt.get_algorithm_by_name(self.algorithm).to_jwk(self.private.public_key(), as_dict=True)
        return {**public, "kid": self.id}

    def sign(self, claims: dict[str, Any], **header: Any) -> str:
        """Sign any claims. A claim or a field of the header whose value is None is left out."""
        header = {"alg": self.algorithm, "kid": self.id, "typ": "JWT", **header}
        parts = [{name: value for name, value in each.items() if value is not None} for each in (header, claims)]
        signed = b".".join([jwt.utils.base64url_encode(orjson.dumps(part)) for part in parts])
        signature = jwt.get_algorithm_by_name(self.algorithm).sign(signed, self.private)
        return (signed + b"." + jwt.utils.base64url_encode(signature)).decode()


@cache
def make_key(id: str, algorithm: str = "ES256") -> SigningKey:
    if algorithm[0] in "RP":
        return SigningKey(id, algorithm, rsa.generate_private_key(65537, 2048))
    if algorithm == "EdDSA":
        return SigningKey(id, algorithm, ed25519.Ed25519PrivateKey.generate())
    curve = {"ES256": ec.SECP256R1(), "ES384": ec.SECP384R1(), "ES512": ec.SECP521R1()}[algorithm]
    return SigningKey(id, algorithm, ec.generate_private_key(curve))


class Provider:
    def __init__(self, url: str = "https://login.invalid") -> None:
        """A provider that is not served can be used with `fixed_settings`."""
        self.url = url
        self.keys = [make_key("first")]
        self.metadata: dict[str, Any] = {}
        """Overrides fields of the discovery document."""
        self.is_down = False
        self.may_respond = asyncio.Event()
        self.may_respond.set()
        self.fetch_count = 0
        """How often the discovery document was requested."""

    def token(self, sub: Any = "alice", key: SigningKey | None = None, /, **claims: Any) -> str:
        return (key or self.keys[0]).sign(self.claims(sub, **claims))

    def claims(self, sub: Any = "alice", /, **claims: Any) -> dict[str, Any]:
        return {"iss": self.url, "aud": AUDIENCE, "sub": sub, "exp": int(time.time()) + 3600, **claims}

    def settings(self, *roles: str, **more: Any) -> dict[str, Any]:
        return {"issuer": self.url, "audience": AUDIENCE, "roles": [*roles], **more}

    def fixed_settings(self, *roles: str, **more: Any) -> dict[str, Any]:
        return self.settings(*roles, jwks=self.jwks(), **more)

    def jwks(self) -> dict[str, Any]:
        return {"keys": [key.to_jwk() for key in self.keys]}

    async def respond(self, request: web.BaseRequest) -> web.Response:
        is_discovery = request.path == "/.well-known/openid-configuration"
        self.fetch_count += is_discovery
        await self.may_respond.wait()
        if self.is_down:
            return web.Response(status=503)
        metadata = {"issuer": self.url, "jwks_uri": f"{self.url}/keys", **self.metadata}
        return web.json_response(metadata if is_discovery else self.jwks())


@asynccontextmanager
async def serve_provider() -> AsyncIterator[Provider]:
    provider = Provider()
    runner = web.ServerRunner(web.Server(provider.respond))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        provider.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        yield provider
    finally:
        provider.may_respond.set()
        await runner.cleanup()
