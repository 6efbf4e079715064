"""The public keys of issuers (JWK, RFC 7517), and the signatures of their tokens.

Only this module uses PyJWT. Call its functions in a thread: they import PyJWT lazily, which takes 0.1 s, and one
signature takes up to a millisecond.
"""

from __future__ import annotations

import binascii
from base64 import urlsafe_b64decode
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Final

import orjson

from raftdoc.access.issuers import PublicKey
from raftdoc.access.web_tokens import ALGORITHM_ALIASES, KEY_ALGORITHMS
from raftdoc.document import encode_json
from raftdoc.errors import InvalidRequest

if TYPE_CHECKING:
    from jwt import PyJWK

KEYS_MAX: Final = 32
"""Maximum number of keys of an issuer. Providers publish two or three, and Microsoft about ten."""
RSA_BITS: Final = range(2048, 8193)
"""Shorter keys are insecure (RFC 7518, 3.3), and longer ones are slow."""
KEY_REQUIREMENTS: Final = f"it must be for signatures, and {', '.join(KEY_ALGORITHMS)}; RSA needs {RSA_BITS[0]} bits"
LOADED_KEYS_MAX: Final = 256

_PUBLIC_FIELDS: Final = ("kty", "kid", "alg", "crv", "n", "e", "x", "y", "issuer")
_FIELD_CHARS_MAX: Final = 1400
"""Enough for the longest modulus."""


def parse_key_set(jwks: object, *, may_be_empty: bool) -> tuple[PublicKey, ...]:
    """Return the signing keys of a JWK set, in a canonical order. Other keys, such as for encryption, are skipped.

    Raises:
        InvalidRequest: the set is invalid.
    """
    jwks_keys = jwks.get("keys") if isinstance(jwks, dict) else None
    if not isinstance(jwks_keys, list) or len(jwks_keys) > 4 * KEYS_MAX:
        raise InvalidRequest('a JWK set must be {"keys": [...]} with a few public keys', pointer="/jwks")
    keys: set[PublicKey] = set()
    reasons = []
    for position, jwk in enumerate(jwks_keys):
        try:
            keys.add(_parse_key(jwk))
        except ValueError as error:
            reasons.append(f"key {position + 1} cannot be used: {error}")
    if not keys and not may_be_empty:
        raise InvalidRequest(f"the JWK set has no signing key; {(reasons or ['it is empty'])[0]}", pointer="/jwks")
    if len(keys) > KEYS_MAX:
        raise InvalidRequest(f"a JWK set can have at most {KEYS_MAX} signing keys, not {len(keys)}", pointer="/jwks")
    return tuple(sorted(keys))


def _parse_key(jwk: object) -> PublicKey:
    """Raise ValueError with the reason if a JWK is not a public key for signatures."""
    from jwt import PyJWTError

    if not isinstance(jwk, dict):
        raise ValueError("it is not an object")
    if "d" in jwk or "k" in jwk:
        raise ValueError("it is a private key or a shared secret, but must be a public key")
    operations = jwk.get("key_ops", ["verify"])
    if jwk.get("use", "sig") != "sig" or not isinstance(operations, list) or "verify" not in operations:
        raise ValueError("it is not meant for signatures")
    public = {name: jwk[name] for name in _PUBLIC_FIELDS if jwk.get(name) is not None}
    if not all(isinstance(value, str) and len(value) <= _FIELD_CHARS_MAX for value in public.values()):
        raise ValueError("one of its fields is too long, or is not a string")
    kind = "RSA" if public.get("kty") == "RSA" else f"{public.get('kty')} {public.get('crv')}"
    named = ALGORITHM_ALIASES.get(public.get("alg", ""), public.get("alg"))
    algorithms = tuple([each for each in KEY_ALGORITHMS.get(kind, ()) if named in (None, each)])
    if not algorithms:
        raise ValueError(f"it must be of type {', '.join(KEY_ALGORITHMS)}, with a matching alg")
    encoded = encode_json(public)
    try:
        loaded = _load_key(encoded, algorithms[0])
    except PyJWTError as error:
        raise ValueError(str(error)) from None
    if kind == "RSA" and loaded.key.key_size not in RSA_BITS:
        raise ValueError(f"it has {loaded.key.key_size} bits, but must have {RSA_BITS[0]} to {RSA_BITS[-1]}")
    # Leave `issuer` out of the digest, as 0.6.0 did, because existing signed URLs name their key by that digest.
    digest = sha256(encode_json({name: value for name, value in public.items() if name != "issuer"})).hexdigest()
    return PublicKey(digest[:32], public.get("kid"), algorithms, encoded)


def find_signing_key(token: str, algorithm: str, keys: Sequence[PublicKey]) -> PublicKey | None:
    """Return the key that has signed a token, or None. Every key in `keys` must support `algorithm`.

    This verifies the signature directly, because PyJWT's `decode` would reject the algorithm name `Ed25519` in the
    token's header. `parse_web_token` has already checked the header.
    """
    signed, _, signature = token.encode().rpartition(b".")
    for key in keys:
        loaded = _load_key(key.jwk, algorithm)
        with suppress(binascii.Error):
            if loaded.Algorithm.verify(signed, loaded.key, urlsafe_b64decode(signature + b"==")):
                return key
    return None


@lru_cache(LOADED_KEYS_MAX)
def _load_key(jwk: bytes, algorithm: str) -> PyJWK:
    from jwt import PyJWK

    return PyJWK(orjson.loads(jwk), algorithm)
