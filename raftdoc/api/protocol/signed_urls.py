"""Signed URLs, which let anyone download or upload one file on behalf of the signer, until they expire.

The query parameter `signature` holds the signer's identity but not its rights, which are looked up at each use. It is
sealed with the catalog key that also signs sessions, so every node accepts it and none stores it. The seal is the
authenticated encryption of cursors, because a URL is handed to strangers, who should not learn the signer's name or
claims. It covers the method, the database and the file name, so the signature is useless for any other request.
"""

from __future__ import annotations

from typing import Final, NamedTuple
from urllib.parse import quote

import msgpack
import orjson

from raftdoc.access.caller import Caller, Identity
from raftdoc.access.claims import CLAIM_PREFIX
from raftdoc.database.reads.cursors import CursorKey
from raftdoc.errors import AccessDenied, InvalidCursor, TooLarge
from raftdoc.limits import HTTP_PATH_BYTES_MAX

SIGNATURE_PARAMETER: Final = "signature"
_ENVELOPE_BYTES: Final = 256
"""The part of HTTP_PATH_BYTES_MAX that is left for the rest of the request line, such as a proxy's prefix."""


class FileAction(NamedTuple):
    """The request that a URL is signed for."""

    method: str
    database: str
    name: str


class UrlTerms(NamedTuple):
    """The contents of a signature."""

    signer: Identity | None
    """None if the cluster had no users."""
    access_number: int
    """The latest access change that the signer had seen. A node that lacks it may not know the signer yet."""
    expires_ms: int
    bytes_max: int
    expected: str
    """The media type that an upload must have, or the entity tag that a download's file had. Either may be empty.

    With the tag, a replaced file gets a new URL, which no browser has cached.
    """


def choose_expiry(now_ms: int, valid_ms: int, stable_ms: int, lifetime_ms_max: int) -> int:
    """Return the expiry of a URL, at most `lifetime_ms_max` ahead, rounded to stay the same for `stable_ms`."""
    step_ms = max(1, stable_ms if valid_ms + stable_ms <= lifetime_ms_max else min(stable_ms, lifetime_ms_max // 10))
    return min(-(-(now_ms + valid_ms) // step_ms), (now_ms + lifetime_ms_max) // step_ms) * step_ms


def identify_signer(caller: Caller) -> Identity:
    """Return the identity that the URLs of a caller carry.

    Of a JWT's claims, it has only those that the caller's grants use, because all of them might not fit in a URL. If a
    later grant uses another claim, that claim is missing, and so grants nothing.

    Raises:
        AccessDenied: the caller has the cluster secret.
    """
    identity = caller.identity
    if identity.credential == "secret":
        # Safety: the identity of a secret is local to a process, so other nodes would not notice its rotation.
        raise AccessDenied("the cluster secret cannot sign a URL: use a user's password or token")
    if not identity.claims_json:
        return identity
    used = {variable.removeprefix(CLAIM_PREFIX): value for variable, value in caller.rights.claims.items()}
    return identity._replace(claims_json=orjson.dumps(used))


def sign_url(key: CursorKey, action: FileAction, terms: UrlTerms) -> str:
    """Return the path and query of a signed URL.

    Raises:
        TooLarge: no node would accept a URL of this length.
    """
    signature = key.encode_cursor(_build_scope(action), msgpack.packb(terms))
    path = f"/v1/dbs/{quote(action.database, safe='')}/files/{quote(action.name)}?{SIGNATURE_PARAMETER}={signature}"
    if len(path) > (limit := HTTP_PATH_BYTES_MAX - _ENVELOPE_BYTES):
        raise TooLarge("the URL, which contains the file's name and the signer's claims,", limit=limit, came=len(path))
    return path


def verify_signature(key: CursorKey, action: FileAction, signature: str, now_ms: int) -> UrlTerms:
    """Return the terms of a signature. Whether its signer is still valid is not checked.

    Raises:
        AccessDenied: the signature is not for this action, or has expired. It is not a 401, for which a browser would
            prompt for a password.
    """
    try:
        signer, *rest = msgpack.unpackb(key.decode_cursor(_build_scope(action), signature))
    except InvalidCursor:
        raise AccessDenied("the signature was changed, or is for another file, method or cluster") from None
    terms = UrlTerms(None if signer is None else Identity(*signer), *rest)
    if now_ms >= terms.expires_ms:
        raise AccessDenied("the signed URL has expired")
    return terms


def _build_scope(action: FileAction) -> tuple[str, ...]:
    # Safety: no cursor's scope begins like this, so a client cannot obtain a signature by requesting a cursor.
    return "", "signed URL", *action
