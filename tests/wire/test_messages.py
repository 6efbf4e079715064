"""The table of message numbers."""

from __future__ import annotations

from typing import Any, get_args, get_type_hints

import pytest

from raftdoc.raft import messages as raft
from raftdoc.wire import messages as wire
from raftdoc.wire.messages import HANDSHAKE_NUMBERS, MESSAGE_NUMBERS


def test_every_message_that_nodes_exchange_has_one_number() -> None:
    defined = {each for each in vars(wire).values() if isinstance(each, type) and each.__module__ == wire.__name__}
    classes = {*get_args(raft.Message), *defined} - {*get_args(wire.HandshakeMessage)}
    assert set(MESSAGE_NUMBERS.values()) == classes
    assert len(MESSAGE_NUMBERS) == len(classes)


def test_every_message_of_the_handshake_has_one_number() -> None:
    assert set(HANDSHAKE_NUMBERS.values()) == set(get_args(wire.HandshakeMessage))
    assert len(HANDSHAKE_NUMBERS) == len(get_args(wire.HandshakeMessage))


def test_message_numbers_are_never_reassigned() -> None:
    """Add a line here for each new message. Never change an existing line."""
    assert {number: cls.__name__ for number, cls in MESSAGE_NUMBERS.items()} == {
        1: "VoteRequest",
        2: "VoteResponse",
        3: "AppendEntries",
        4: "AppendResponse",
        5: "HeartbeatResponse",
        6: "TimeoutNow",
        7: "ReadIndexRequest",
        8: "ReadIndexResponse",
        9: "Quiesce",
        10: "QuiesceAck",
        32: "ForwardRequest",
        33: "ForwardResponse",
        34: "Ping",
        35: "Pong",
        36: "FullyReplicatedIndex",
        37: "StateDigest",
        38: "SnapshotBegin",
        39: "SnapshotChunk",
        40: "SnapshotEnd",
        41: "SnapshotAbort",
        42: "SnapshotStatus",
        43: "HeartbeatBatch",
        44: "HeartbeatResponseBatch",
        45: "NodeHeartbeat",
        46: "QuiescentIndexes",
        47: "TracedForwardRequest",
        48: "GroupCall",
        49: "GroupResponse",
        50: "VersionCall",
        51: "VersionResponse",
        52: "DatabaseCall",
        53: "ResponsePiece",
        54: "ResponsePieceAck",
        55: "CommitNotifyRequest",
        56: "ReplicaLoads",
        57: "CallCancelled",
        58: "VotePromise",
        59: "LinkProbe",
        60: "Envelope",
        61: "RelayFailed",
        62: "LinkReset",
        63: "Saturated",
        64: "HolderForwardRequest",
        65: "ClockReading",
        66: "ClockRequest",
        67: "ClockResponse",
    }


@pytest.mark.parametrize("cls", [*MESSAGE_NUMBERS.values(), *HANDSHAKE_NUMBERS.values()], ids=lambda cls: cls.__name__)
def test_every_message_field_has_a_type_annotation(cls: Any) -> None:
    assert set(get_type_hints(cls)) == set(cls._fields)
