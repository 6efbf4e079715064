"""Tests for the message codec: valid messages round-trip, and malformed input is rejected."""

from __future__ import annotations

import tracemalloc
from typing import Any

import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftdoc.ids import BootId, GroupId, Index, NodeId, Term
from raftdoc.raft.messages import AppendEntries, Entry, TimeoutNow
from raftdoc.wire.codec import (
    HANDSHAKE_BYTES_MAX,
    VersionMismatch,
    Versions,
    decode_handshake,
    decode_messages,
    encode_handshake,
    encode_messages,
    messages_supported_by,
)
from raftdoc.wire.frames import WireError
from raftdoc.wire.messages import (
    HANDSHAKE_NUMBERS,
    MESSAGE_NUMBERS,
    WIRE_VERSION_MAX,
    WIRE_VERSION_MIN,
    ConnectionRefusal,
    ForwardRequest,
    ForwardResponse,
    HeartbeatBatch,
    Ping,
    VersionCall,
    Welcome,
)

from .generated import handshakes, items, strategy_for_type

ALL_CLASSES = sorted(MESSAGE_NUMBERS.values(), key=lambda cls: cls.__name__)


def message_number_of(cls: type) -> int:
    return next(number for number, known in MESSAGE_NUMBERS.items() if known is cls)


def encode_raw_body(group: Any, number: Any, fields: Any, version: Any = WIRE_VERSION_MAX) -> bytes:
    return bytes(msgpack.packb([version, [[group, number, fields]]]))


def nested_types_of(value: Any) -> Any:
    """Return the types of a message and of all nested values.

    Equality alone is not enough, because a named tuple equals a plain tuple with the same values.
    """
    if isinstance(value, tuple):
        return type(value), [nested_types_of(part) for part in value]
    return type(value)


# Round trips ------------------------------------------------------------------------------------------


@pytest.mark.usual_cases(1)
@pytest.mark.parametrize("cls", ALL_CLASSES, ids=lambda cls: cls.__name__)
def test_every_message_round_trips(cls: type) -> None:
    @given(strategy_for_type(cls))
    def check_round_trip(message: Any) -> None:
        ((group, decoded),) = decode_messages(encode_messages([(GroupId(3), message)]))
        assert group == 3
        assert decoded == message
        assert nested_types_of(decoded) == nested_types_of(message)

    check_round_trip()


@given(items)
def test_frame_preserves_the_groups_and_order_of_its_messages(sent: list[tuple[GroupId, Any]]) -> None:
    assert decode_messages(encode_messages(sent)) == sent


@given(handshakes)
def test_every_handshake_message_round_trips(message: Any) -> None:
    body = encode_handshake(message)
    if len(body) <= HANDSHAKE_BYTES_MAX:
        assert decode_handshake(body) == (WIRE_VERSION_MIN, WIRE_VERSION_MAX, message)


def test_the_encoding_of_version_1_does_not_change() -> None:
    entry = Entry(Index(5), Term(2), 1, 1_700_000_000_000, b"\x91\xa1x")
    append = AppendEntries(Term(2), Index(4), Term(1), Index(3), (entry,), 10, 0, BootId(7))
    sent = [(GroupId(7), append), (GroupId(0), ForwardRequest(500, GroupId(0), (b"\x03",), 9))]
    body = "92019293070398020401039195050201cf0000018bcfe56800c40391a1780a000793002094cd01f40091c4010309"
    assert encode_messages(sent, 1).hex() == body
    assert decode_messages(bytes.fromhex(body), 1) == sent


def test_frame_with_a_different_wire_version_than_its_link_is_rejected() -> None:
    body = encode_messages([(GroupId(1), Ping(1, 2, ()))], 1)
    with pytest.raises(VersionMismatch, match="messages of wire version 1 on a link of version 2"):
        decode_messages(body, 2)


def test_newer_messages_are_filtered_out_for_an_older_wire_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftdoc.wire.codec.MESSAGE_VERSIONS", {VersionCall: WIRE_VERSION_MAX})
    old, new = [(GroupId(1), Ping(1, 2, ()))], [(GroupId(0), VersionCall(1, 0))]
    assert messages_supported_by(WIRE_VERSION_MAX, old + new) == old + new
    assert messages_supported_by(WIRE_VERSION_MIN, old + new) == old


def test_messages_with_thousands_of_entries_or_commands_round_trip() -> None:
    commands = tuple(b"%d" % number for number in range(5_000))
    entries = tuple(Entry(Index(n), Term(1), 1, n, b"p" * (n % 7)) for n in range(1, 2_000))
    sent = [
        (GroupId(1), ForwardRequest(1, GroupId(1), commands, 1_000)),
        (GroupId(1), AppendEntries(Term(1), Index(0), Term(0), Index(0), entries, 1, 1, BootId(1))),
    ]
    assert decode_messages(encode_messages(sent)) == sent


def test_arrays_in_an_outcome_are_decoded_as_tuples() -> None:
    sent = ForwardResponse(9, ((0, ("ok", 1 << 20, True, False, [("ok", 5), {"n": [1]}], 12)),))
    ((_, decoded),) = decode_messages(encode_messages([(GroupId(1), sent)]))
    assert decoded == ForwardResponse(9, ((0, ("ok", 1 << 20, True, False, (("ok", 5), {"n": (1,)}), 12)),))


def test_empty_message_list_round_trips() -> None:
    assert decode_messages(encode_messages([])) == []


# Malformed input --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("body", "complaint"),
    [
        (b"", "not msgpack"),
        (b"\xc1", "not msgpack"),
        (b"\x92\x01", "not msgpack"),
        (b"\x92\x01\x90\x00", "not msgpack"),
        (b"\x90", "version"),
        (b"\x01", "version"),
        (bytes(msgpack.packb([1, [], 3])), "version"),
        (bytes(msgpack.packb([1, {}])), "version"),
        (bytes(msgpack.packb([WIRE_VERSION_MAX + 1, []])), f"version {WIRE_VERSION_MAX + 1}"),
        (bytes(msgpack.packb([True, []])), "version bool"),
        (bytes(msgpack.packb([WIRE_VERSION_MAX, [5]])), "group, number, fields"),
        (bytes(msgpack.packb([WIRE_VERSION_MAX, [[1, 2]]])), "group, number, fields"),
        (encode_raw_body(1, 999, []), "number 999"),
        (encode_raw_body(1, True, [1, 1]), "number bool"),
        (encode_raw_body(1, "1", [1, 1]), "number str"),
        (encode_raw_body(1, [1], [1, 1]), "number"),
    ],
)
def test_malformed_frame_body_is_rejected(body: bytes, complaint: str) -> None:
    with pytest.raises(WireError, match=complaint):
        decode_messages(body)


@pytest.mark.parametrize("group", [-1, 1 << 32, True, None, "1", 1.0])
def test_invalid_group_id_is_rejected(group: Any) -> None:
    with pytest.raises(WireError, match="no group"):
        decode_messages(encode_raw_body(group, message_number_of(TimeoutNow), [1, 2]))


@pytest.mark.parametrize(
    ("cls", "fields"),
    [
        (TimeoutNow, [1]),
        (TimeoutNow, [1, 2, 3]),
        (TimeoutNow, [-1, 2]),
        (TimeoutNow, [1, -2]),
        (TimeoutNow, [True, 2]),
        (TimeoutNow, [1.0, 2]),
        (TimeoutNow, [None, 2]),
        (TimeoutNow, {"term": 1}),
        (TimeoutNow, b"\x01\x02"),
        (TimeoutNow, 7),
        (ForwardRequest, [1, 1, [b"x", "text"], 5]),
        (ForwardRequest, [1, 1, b"x", 5]),
        (ForwardRequest, [1, -1, [b"x"], 5]),
        (ForwardRequest, [1, 1 << 32, [b"x"], 5]),
        (Ping, [1, 2, [[1]]]),
        (Ping, [1, 2, [[1, 2, 3]]]),
        (Ping, [1, 2, [[1, -2]]]),
        (Ping, [1, 2, [5]]),
        (Ping, [1, 2, [[1, 2], [1 << 32, 2]]]),
        (Ping, [1, 2, [[1, 2], [1, True]]]),
        (HeartbeatBatch, [1, 2, [1 << 32], [1], [1], [1], [1], [1]]),
        (HeartbeatBatch, [1, 2, [1], [1, -1], [1], [1], [1], [1]]),
        (HeartbeatBatch, [1, 2, [1], [1, True], [1], [1], [1], [1]]),
        (HeartbeatBatch, [1, 2, [1], [1], [1], 1, [1], [1]]),
        (ForwardResponse, [1, [[0, 5]]]),
        (AppendEntries, [1, 1, 1, 1, [[1, 1, 1, 1]], 1, 1, 1]),
        (AppendEntries, [1, 1, 1, 1, [[1, 1, 1, 1, "text"]], 1, 1, 1]),
        (AppendEntries, [1, 1, 1, 1, [[-1, 1, 1, 1, b""]], 1, 1, 1]),
        (AppendEntries, [1, 1, 1, 1, [b""], 1, 1, 1]),
        (AppendEntries, [1, 1, 1, 1, None, 1, 1, 1]),
    ],
)
def test_message_with_invalid_fields_is_rejected(cls: type, fields: Any) -> None:
    with pytest.raises(WireError):
        decode_messages(encode_raw_body(1, message_number_of(cls), fields))


@given(st.binary(max_size=300))
@example(b"\xd6\xff\x00\x00\x00\x00")
@example(b"\xc7\x0c\xff" + b"\xff" * 12)
@example(b"\x81\x81\x01\x02\x01")
@example(b"\x92\x01\x91\x93\x01\x06\xa2\xff\xff")
def test_decoding_random_bytes_raises_only_wire_error(body: bytes) -> None:
    for decode in (decode_messages, decode_handshake):
        try:
            decode(body)
        except WireError:
            continue


@given(items, st.data())
def test_decoding_corrupted_bodies_raises_only_wire_error(sent: list[Any], data: st.DataObject) -> None:
    body = bytearray(encode_messages(sent))
    for _ in range(data.draw(st.integers(1, 3))):
        body[data.draw(st.integers(0, len(body) - 1))] = data.draw(st.integers(0, 255))
    try:
        decode_messages(bytes(body))
    except WireError:
        return


ARRAY_32 = b"\xdd\xff\xff\xff\xff"
ARRAY_16 = b"\xdc\xff\xff"


@pytest.mark.parametrize(
    "body",
    [
        ARRAY_32,
        ARRAY_32 * 1000,
        ARRAY_16 * 1000,
        b"\xdc\x01\x00" * 1000,
        b"\xdd\x00\x00\x10\x00" * 1000,
        b"\xdf\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff" * 1000,
        b"\xc6\xff\xff\xff\xff",
        b"\xdb\xff\xff\xff\xff",
        b"\xc9\xff\xff\xff\xff\x05",
        b"\x91" * 1_000_000,
        b"\x81\x01" * 500_000,
        ARRAY_16 + b"\x91" * 1000,
        ARRAY_16 + b"\xc0" * 60_000,
    ],
    ids=lambda body: f"{body[:6].hex()}x{len(body)}",
)
def test_huge_lengths_and_deep_nesting_are_rejected_with_bounded_memory(body: bytes) -> None:
    tracemalloc.start()
    try:
        for decode in (decode_messages, decode_handshake):
            with pytest.raises(WireError):
                decode(body)
        assert tracemalloc.get_traced_memory()[1] < 4_000_000 + 2 * len(body)
    finally:
        tracemalloc.stop()


# The handshake across versions ------------------------------------------------------------------------


def test_hello_with_unsupported_version_and_unknown_fields_raises_version_mismatch() -> None:
    later_hello = bytes(msgpack.packb(["raftdoc", 8, 9, 1, ["c", "n1", "and", "six", "new", "fields", 1, 2, 3]]))
    with pytest.raises(VersionMismatch, match=f"8 to 9 against {WIRE_VERSION_MIN} to {WIRE_VERSION_MAX}"):
        decode_handshake(later_hello)


def test_refusal_from_an_unsupported_wire_version_is_still_decoded() -> None:
    body = encode_handshake(ConnectionRefusal("wire_version", "too old"), Versions(8, 9))
    assert decode_handshake(body) == (8, 9, ConnectionRefusal("wire_version", "too old"))


def test_handshake_with_an_overlapping_version_range_is_accepted() -> None:
    body = encode_handshake(Welcome(b"m"), Versions(1, 9))
    assert decode_handshake(body).version_max == 9


@pytest.mark.parametrize(
    "body",
    [
        bytes(msgpack.packb(["raftdog", 1, 1, 4, [b"m"]])),
        bytes(msgpack.packb(["raftdoc", 1, 1, 4])),
        bytes(msgpack.packb(["raftdoc", "1", 1, 4, [b"m"]])),
        bytes(msgpack.packb(["raftdoc", 1, 1, True, [b"m"]])),
        bytes(msgpack.packb(["raftdoc", 1, 1, 99, [b"m"]])),
        bytes(msgpack.packb(["raftdoc", 1, 1, 4, ["m"]])),
        bytes(msgpack.packb(["raftdoc", 1, 1, 4, [b"m" * HANDSHAKE_BYTES_MAX]])),
    ],
)
def test_malformed_handshake_is_rejected(body: bytes) -> None:
    with pytest.raises(WireError):
        decode_handshake(body)


def test_non_ascii_strings_in_a_handshake_round_trip() -> None:
    assert len(HANDSHAKE_NUMBERS) == 6
    assert decode_handshake(encode_handshake(ConnectionRefusal(NodeId("nœud"), "日本"))).message == ConnectionRefusal(
        "nœud", "日本"
    )
