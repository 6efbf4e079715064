"""Fuzz target for input from other nodes: frames, compression, messages, the handshake, and RPCs.

The first byte of an input selects the parser, so that the frame checksum does not shield the inner parsers.
"""

from __future__ import annotations

from contextlib import suppress
from types import NoneType
from typing import Any, get_args, get_origin, get_type_hints

from raftdoc.cluster.diagnostics.nodes import DIAGNOSE
from raftdoc.database import rpcs
from raftdoc.database.changes.batches import EventBatch, FeedBatch
from raftdoc.database.changes.rpcs import FOLLOW
from raftdoc.database.changes.scope import FeedScope, FeedScopeParameters
from raftdoc.database.changes.token import FeedPosition
from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.results import FilterUpdateResult
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER
from raftdoc.database.waits import rpcs as wait_rpcs
from raftdoc.errors import NoLeader, NotFound, RaftdocError
from raftdoc.ids import BootId, ClusterId, GroupId, Index, NodeId, StoreId
from raftdoc.query.plans.position_token import CursorPosition
from raftdoc.query.reads.answers import FindResult, ReadStats
from raftdoc.routing.requests import PinnedSnapshotHolder, Request, RequestReport, SnapshotPin
from raftdoc.routing.rpc.encoding import RpcKind, decode_call, decode_response, encode_call, encode_response
from raftdoc.statemachine.outcome import CollectionInfo, StoredDocument
from raftdoc.transport.handshake import (
    DialledHandshake,
    DiallerHandshake,
    HandshakeRefused,
    LocalIdentity,
    encode_refusal,
)
from raftdoc.transport.transport import Lane
from raftdoc.wire.codec import decode_messages, encode_handshake, encode_messages
from raftdoc.wire.compression import EXPANSION_MAX, FrameDecompressor, compress_piece
from raftdoc.wire.frames import HEADER, FrameDecoder, FrameKind, WireError, encode_frame
from raftdoc.wire.messages import HANDSHAKE_NUMBERS, MESSAGE_NUMBERS

from .inputs import MSGPACK_WORDS, split_pseudorandomly

KINDS = [kind for kind in (vars(rpcs) | vars(wait_rpcs)).values() if isinstance(kind, RpcKind)]
KINDS += [CHANGE_BY_FILTER, FOLLOW, DIAGNOSE]
BY_NAME = {kind.name: kind for kind in KINDS}
WORDS = [*MSGPACK_WORDS, b"[::1]:1", b"9" * 30, *(bytes([0xA0 + len(name)]) + name.encode() for name in BY_NAME)]
FRAMES, MESSAGES, HANDSHAKE, CALL, ANSWER, PIECE = range(6)
NONCE = b"n" * 32
ONE, TWO = (
    LocalIdentity(ClusterId("c"), NodeId(name), StoreId("s"), BootId(1), b"secret", "a:1") for name in ("n1", "n2")
)


def new_dialler_handshake() -> DiallerHandshake:
    return DiallerHandshake(ONE, TWO.node, Lane.HEARTBEAT, NONCE)


def handshake_bodies() -> tuple[bytes, bytes, bytes, bytes]:
    one, two = new_dialler_handshake(), DialledHandshake(TWO, NONCE)
    challenge = two.receive(one.hello())
    assert challenge is not None
    proof = one.receive(challenge)
    assert proof is not None
    two.receive(proof)
    return one.hello(), challenge, proof, two.welcome()


HELLO, CHALLENGE, PROOF, WELCOME = handshake_bodies()


def example_value(annotation: Any) -> Any:
    """Return a value of the annotated type."""
    annotation = getattr(annotation, "__supertype__", annotation)
    if hasattr(annotation, "_fields"):
        return annotation(*map(example_value, get_type_hints(annotation).values()))
    parts = [part for part in get_args(annotation) if part not in (..., NoneType)]
    if get_origin(annotation) is tuple:
        return tuple(map(example_value, parts))
    return {int: 1, bool: True, str: "a", bytes: b"b"}.get(parts[0] if parts else annotation) or (
        example_value(parts[0]) if parts else None
    )


def seeds() -> list[bytes]:
    bodies = [encode_messages([(GroupId(1), example_value(cls))]) for cls in MESSAGE_NUMBERS.values()]
    handshakes = [
        HELLO,
        CHALLENGE,
        PROOF,
        WELCOME,
        *(encode_handshake(example_value(c)) for c in HANDSHAKE_NUMBERS.values()),
    ]
    request = Request(0, RequestReport(), min_index=((GroupId(1), Index(2)),))
    calls = [
        (rpcs.GET, ("c", 1)),
        (
            CHANGE_BY_FILTER,
            ("c", UpdateSpec(filter={"a": 1}, update={"$set": {"b": [2]}}, following=(UpdateSpec(filter={}),))),
        ),
        (FOLLOW, (FeedScope(FeedScopeParameters("c", {"a": {"$gt": 1}})), FeedPosition(1, ("c", b"id")), 10)),
    ]
    answers = [
        (rpcs.GET, example_value(StoredDocument)),
        (rpcs.QUERY, FindResult([b"{}"], CursorPosition("p", 1, b"", b"id"), example_value(ReadStats))),
        (CHANGE_BY_FILTER, FilterUpdateResult()),
        (rpcs.COLLECTIONS, [example_value(CollectionInfo)]),
        (FOLLOW, FeedBatch(b"life", EventBatch((), FeedPosition(1)), Index(1))),
        (rpcs.TAKE_SNAPSHOT, (example_value(SnapshotPin), [example_value(PinnedSnapshotHolder)])),
        (rpcs.GET, NotFound("collection", "c")),
        (CHANGE_BY_FILTER, NoLeader("an election")),
    ]
    return [
        bytes([FRAMES]) + encode_frame(FrameKind.HANDSHAKE, HELLO) + encode_frame(FrameKind.MESSAGES, bodies[0]) * 2,
        bytes([PIECE]) + compress_piece(encode_frame(FrameKind.MESSAGES, bodies[0]) * 20)[HEADER.size :],
        *(bytes([MESSAGES]) + body for body in bodies),
        *(bytes([HANDSHAKE]) + body for body in handshakes),
        *(bytes([CALL]) + encode_call(kind, "shop", arguments, request) for kind, arguments in calls),
        *(bytes([ANSWER, KINDS.index(kind)]) + encode_response(kind, request, told) for kind, told in answers),
    ]


def check(data: bytes) -> None:
    checks = check_frames, check_messages, check_handshake, check_call, check_response, check_compressed_piece
    checks[sum(data[:1]) % len(checks)](data[1:])


def check_frames(data: bytes) -> None:
    frames = read_frames([data])
    assert read_frames(split_pseudorandomly(data)) == frames
    assert frames is None or data.startswith(frames)


def read_frames(pieces: list[bytes]) -> bytes | None:
    """Return the complete frames, re-encoded, or None if the connection would be closed."""
    decoder = FrameDecoder()
    try:
        return b"".join([encode_frame(kind, bytes(body)) for piece in pieces for kind, body in decoder.feed(piece)])
    except WireError:
        return None


def check_compressed_piece(data: bytes) -> None:
    with suppress(WireError):
        assert sum(len(frame.body) for frame in FrameDecompressor().feed(data)) <= EXPANSION_MAX * len(data)


def check_messages(data: bytes) -> None:
    with suppress(WireError):
        for _, message in decode_messages(data):
            assert type(message) in MESSAGE_NUMBERS.values(), message


def check_handshake(data: bytes) -> None:
    """Substitute the input for each of the four handshake messages in turn."""
    for side, bodies in (
        (DialledHandshake(TWO, NONCE), (data, PROOF)),
        (DialledHandshake(TWO, NONCE), (HELLO, data)),
        (new_dialler_handshake(), (data, WELCOME)),
        (new_dialler_handshake(), (CHALLENGE, data)),
    ):
        try:
            last = [side.receive(body) for body in bodies][-1]
        except HandshakeRefused as refused:
            encode_frame(FrameKind.HANDSHAKE, encode_refusal(refused.refusal))
        else:
            assert last is None
            # The proofs cover the bytes of the first two messages, and cannot be forged without the secret.
            assert bodies[0] in (HELLO, CHALLENGE), bodies
            assert PROOF[-32:] in bodies[1] or WELCOME[-32:] in bodies[1], bodies


def check_call(data: bytes) -> None:
    with suppress(RaftdocError):
        call = decode_call(data, BY_NAME, 0)
        encode_response(call.kind, call.request, None if call.kind is rpcs.GET else NoLeader("an election"))
        # The node reports these argument errors as internal errors, and keeps running.
        with suppress(ValueError, TypeError, LookupError, AttributeError):
            call.kind.decode_arguments(call.arguments)


def check_response(data: bytes) -> None:
    try:
        decode_response(KINDS[sum(data[:1]) % len(KINDS)], data[1:], Request(0, RequestReport()))
    except RaftdocError as error:
        assert isinstance(error.detail, str), vars(error)  # noqa: PT017  # An answer need not be an error.
