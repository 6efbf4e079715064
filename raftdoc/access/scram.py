"""The server side of a SCRAM-SHA-256 login, in which the client proves its password without sending it. No I/O.

    exchange = ScramExchange(parse_client_first(message), keys, nonce)

    client   n,,n=ada,r=NONCE
    server   r=NONCE+OURS,s=SALT,i=15000
    client   c=biws,r=NONCE+OURS,p=PROOF
    server   v=SIGNATURE                        proves to the client that the server also has the keys

Sources: RFC 5802, RFC 7677.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from base64 import b64decode, b64encode
from binascii import Error as NotBase64
from typing import Final, NamedTuple

from raftdoc.access.passwords import PasswordKeys
from raftdoc.errors import InvalidRequest

MESSAGE_BYTES_MAX: Final = 4096
_CLIENT_FIRST_PATTERN: Final = re.compile(r"([ny],,)(n=([^,]+),r=([!-+\--~]+)(?:,.*)?)", re.ASCII | re.DOTALL)
_CLIENT_FINAL_PATTERN: Final = re.compile(r"(c=([^,]+),r=([^,]+)(?:,[^p,][^,]*)*),p=([^,]+)", re.DOTALL)


class ClientFirstMessage(NamedTuple):
    """The parsed client-first message."""

    header: str
    bare: str
    user: str
    nonce: str


def parse_client_first(message: bytes) -> ClientFirstMessage:
    """Parse the client-first message.

    Raises:
        InvalidRequest: the message is invalid, or requests channel binding.
    """
    match = _CLIENT_FIRST_PATTERN.fullmatch(_decode_message(message))
    if match is None:
        raise InvalidRequest("the first message of a SCRAM login is not valid")
    header, bare, name, nonce = match.groups()
    # Commas and equals signs are escaped in the name. Commas must be unescaped first.
    return ClientFirstMessage(header, bare, name.replace("=2C", ",").replace("=3D", "="), nonce)


class ScramExchange:
    """The state of one login in progress."""

    def __init__(self, first: ClientFirstMessage, keys: PasswordKeys, nonce: str) -> None:
        """`nonce` must be random and generated for this login only."""
        self.user = first.user
        self.keys = keys
        self._header = first.header
        self._nonce = first.nonce + nonce
        self.answer = f"r={self._nonce},s={b64encode(keys.salt).decode()},i={keys.iterations}".encode()
        """The response to the first message."""
        self._begin = first.bare.encode() + b"," + self.answer

    def finish(self, message: bytes) -> bytes | None:
        """Verify the client-final message. Return the server's response, or None if the password proof is wrong.

        Raises:
            InvalidRequest: the message is malformed, or belongs to another login.
        """
        match = _CLIENT_FINAL_PATTERN.fullmatch(_decode_message(message))
        if match is None or match[3] != self._nonce or match[2] != b64encode(self._header.encode()).decode():
            raise InvalidRequest("the last message of a SCRAM login is not valid")
        try:
            proof = b64decode(match[4], validate=True)
        except NotBase64:
            return None
        said = self._begin + b"," + match[1].encode()
        signature = hmac.digest(self.keys.stored_key, said, "sha256")
        if len(proof) != len(signature):
            return None
        client_key = bytes(one ^ other for one, other in zip(proof, signature, strict=True))
        if not hmac.compare_digest(hashlib.sha256(client_key).digest(), self.keys.stored_key):
            return None
        return b"v=" + b64encode(hmac.digest(self.keys.server_key, said, "sha256"))


def _decode_message(message: bytes) -> str:
    if len(message) > MESSAGE_BYTES_MAX:
        raise InvalidRequest(f"a message of a SCRAM login can have at most {MESSAGE_BYTES_MAX} bytes")
    try:
        return message.decode()
    except UnicodeDecodeError:
        raise InvalidRequest("a message of a SCRAM login must be UTF-8") from None
