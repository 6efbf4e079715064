"""The fingerprint of an HTTP request that has an idempotency key."""

from __future__ import annotations

from typing import Any, Final

from raftdoc.api.protocol.exchange import Call
from raftdoc.api.protocol.request_fields import idempotency_key, is_key_fresh
from raftdoc.document import encode_json
from raftdoc.routing.fingerprints import Fingerprint
from raftdoc.statemachine.outcome import Idempotency

_FINGERPRINT_HEADERS: Final = (b"content-type", b"if-match", b"if-none-match")


def begin_fingerprint(call: Call) -> Fingerprint:
    """Start a fingerprint with the method, target, content type, conditions and user. The caller adds the body."""
    parts = [call.message.method.encode(), call.message.target.encode()]
    parts += [call.fields.get(name, b"") for name in _FINGERPRINT_HEADERS]
    # Including the user makes another user's key count as reused, without revealing anything else.
    return Fingerprint(parts, call.request.caller)


def attach_idempotency_key(call: Call, retention_ms: int) -> None:
    """Store a call's idempotency key, if any, and its fingerprint in its request. The body must have arrived.

    Raises:
        InvalidRequest: the key is not valid.
    """
    key = idempotency_key(call.fields)
    if key is not None:
        fingerprint = begin_fingerprint(call)
        fingerprint.update(call.body)
        set_idempotency(call, key, fingerprint, retention_ms)


def set_idempotency(call: Call, key: str, fingerprint: Fingerprint, retention_ms: int) -> Idempotency:
    """Attach an idempotency key to the call's request, and return the resulting `Idempotency`.

    The caller must already have added the request's body to `fingerprint`.
    """
    idempotency = Idempotency(key, fingerprint.digest(), retention_ms, owner=call.request.key_owner)
    call.request = call.request._replace(idempotency=idempotency, is_key_fresh=is_key_fresh(call.fields))
    return idempotency


def exclude_from_fingerprint(call: Call, body: dict[str, Any], secret: str) -> None:
    """Recompute a call's fingerprint without the field `secret` of its parsed body.

    Safety: the fingerprint is a fast hash and is stored in the log, so it would let a reader guess the secret.
    """
    key = call.request.idempotency
    if key is not None and secret in body:
        fingerprint = begin_fingerprint(call)
        fingerprint.update(encode_json({name: value for name, value in body.items() if name != secret}))
        call.request = call.request._replace(idempotency=key._replace(fingerprint=fingerprint.digest()))
