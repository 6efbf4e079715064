"""The handshake admits only the expected node with the cluster secret, and explains each refusal."""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.ids import BootId, ClusterId, NodeId, StoreId
from raftdoc.transport.handshake import (
    DialledHandshake,
    DiallerHandshake,
    HandshakeRefused,
    LocalIdentity,
    encode_refusal,
    founders_digest,
)
from raftdoc.transport.transport import Lane, Peer, Refusal
from raftdoc.wire.codec import Versions, decode_handshake, encode_handshake
from raftdoc.wire.messages import BootstrapProof, Challenge, HandshakeProof, Hello, Welcome

SECRET = b"correct horse"
NONCE_A, NONCE_B = b"a" * 32, b"b" * 32


def make_local_identity(node: str, *, cluster: str = "c1", secret: bytes = SECRET) -> LocalIdentity:
    return LocalIdentity(ClusterId(cluster), NodeId(node), StoreId(f"s{node}"), BootId(int(node[1:]) * 100), secret)


def make_dialler(me: LocalIdentity, *, expected: str = "n2", lane: Lane = Lane.BULK) -> DiallerHandshake:
    return DiallerHandshake(me, NodeId(expected), lane, NONCE_A)


def run_handshake(ours: DiallerHandshake, theirs: DialledHandshake) -> None:
    """Exchange handshake messages until both sides are done."""
    challenge = theirs.receive(ours.hello())
    assert challenge is not None
    proof = ours.receive(challenge)
    assert proof is not None
    assert theirs.receive(proof) is None
    assert ours.receive(theirs.welcome()) is None


def capture_refusal(ours: DiallerHandshake, theirs: DialledHandshake) -> Refusal:
    with pytest.raises(HandshakeRefused) as caught:
        run_handshake(ours, theirs)
    assert caught.value.is_ours
    return caught.value.refusal


def test_both_sides_know_the_peer_identity_after_the_handshake() -> None:
    ours, theirs = make_dialler(make_local_identity("n1")), DialledHandshake(make_local_identity("n2"), NONCE_B)
    run_handshake(ours, theirs)
    assert theirs.peer == Peer(NodeId("n1"), StoreId("sn1"), BootId(100))
    assert theirs.lane is Lane.BULK
    assert ours.peer == Peer(NodeId("n2"), StoreId("sn2"), BootId(200))


def test_acceptor_learns_the_advertised_address_of_the_dialler() -> None:
    moved = LocalIdentity(ClusterId("c1"), NodeId("n1"), StoreId("sn1"), BootId(100), SECRET, "10.0.0.7:8000")
    theirs = DialledHandshake(make_local_identity("n2"), NONCE_B)
    run_handshake(make_dialler(moved), theirs)
    assert theirs.peer == Peer(NodeId("n1"), StoreId("sn1"), BootId(100), "10.0.0.7:8000")


@pytest.mark.parametrize(
    ("caller", "called", "agreed"),
    [((1, 1), (1, 1), 1), ((1, 2), (1, 1), 1), ((1, 1), (1, 2), 1), ((1, 2), (1, 2), 2), ((2, 3), (1, 2), 2)],
)
def test_both_sides_agree_on_the_highest_version_that_both_speak(
    caller: tuple[int, int], called: tuple[int, int], agreed: int
) -> None:
    ours = make_dialler(replace(make_local_identity("n1"), versions=Versions(*caller)))
    theirs = DialledHandshake(replace(make_local_identity("n2"), versions=Versions(*called)), NONCE_B)
    run_handshake(ours, theirs)
    assert ours.peer is not None
    assert theirs.peer is not None
    assert (ours.peer.wire_version, theirs.peer.wire_version) == (agreed, agreed)


def test_secret_does_not_appear_in_repr() -> None:
    assert "horse" not in repr(make_local_identity("n1"))


@pytest.mark.parametrize(
    ("caller", "called", "expected", "code", "words"),
    [
        (
            make_local_identity("n1", cluster="c9"),
            make_local_identity("n2"),
            "n2",
            "wrong_cluster",
            "belongs to cluster c9, this one to c1",
        ),
        (
            make_local_identity("n1", secret=b"wrong"),
            make_local_identity("n2"),
            "n2",
            "wrong_secret",
            "not have the same cluster secret",
        ),
        (
            make_local_identity("n1", secret=b""),
            make_local_identity("n2"),
            "n2",
            "wrong_secret",
            "not have the same cluster secret",
        ),
        (make_local_identity("n2"), make_local_identity("n2"), "n2", "own_id", "both ends say that they are node n2"),
        (
            make_local_identity("n1"),
            make_local_identity("n3"),
            "n2",
            "other_node",
            "this is node n3; the caller expected n2",
        ),
    ],
)
def test_a_foreign_node_is_refused_with_the_reason(
    caller: LocalIdentity, called: LocalIdentity, expected: str, code: str, words: str
) -> None:
    refusal = capture_refusal(make_dialler(caller, expected=expected), DialledHandshake(called, NONCE_B))
    assert refusal.code == code
    assert words in refusal.detail


def challenge_body(**changes: object) -> bytes:
    challenge = Challenge(ClusterId("c1"), NodeId("n2"), StoreId("s"), BootId(5), 1, NONCE_B)
    return encode_handshake(challenge._replace(**changes))


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (challenge_body(cluster="c9"), "wrong_cluster"),
        (challenge_body(node="n1"), "own_id"),
        (challenge_body(node="n3"), "other_node"),
        (challenge_body(version=Versions().highest + 1), "wire_version"),
        (challenge_body(nonce=b"short"), "malformed"),
        (encode_handshake(Welcome(b"m" * 32)), "malformed"),
        (encode_handshake(HandshakeProof(b"m" * 32)), "malformed"),
        (b"\xc1", "malformed"),
        (bytes(msgpack.packb(["raftdoc", 8, 9, 2, []])), "wire_version"),
    ],
)
def test_dialler_validates_the_challenge_of_the_acceptor(body: bytes, code: str) -> None:
    with pytest.raises(HandshakeRefused) as caught:
        make_dialler(make_local_identity("n1")).receive(body)
    assert (caught.value.refusal.code, caught.value.is_ours) == (code, True)


def hello_body(**changes: object) -> bytes:
    hello = Hello(ClusterId("c1"), NodeId("n1"), StoreId("s"), BootId(5), NodeId("n2"), "", Lane.BULK, NONCE_A)
    return encode_handshake(hello._replace(**changes))


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (hello_body(lane=9), "malformed"),
        (hello_body(lane=-1), "malformed"),
        (hello_body(nonce=b""), "malformed"),
        (hello_body(address="nowhere"), "malformed"),
        (encode_handshake(HandshakeProof(b"m" * 32)), "malformed"),
        (encode_handshake(Welcome(b"m" * 32)), "malformed"),
        (bytes(msgpack.packb(["raftdoc", 9, 9, 1, ["a", "new", "form"]])), "wire_version"),
    ],
)
def test_acceptor_validates_the_hello_of_the_dialler(body: bytes, code: str) -> None:
    with pytest.raises(HandshakeRefused) as caught:
        DialledHandshake(make_local_identity("n2"), NONCE_B).receive(body)
    assert (caught.value.refusal.code, caught.value.is_ours) == (code, True)


def test_acceptor_without_the_secret_is_detected() -> None:
    ours, theirs = make_dialler(make_local_identity("n1")), DialledHandshake(make_local_identity("n2"), NONCE_B)
    challenge = theirs.receive(ours.hello())
    assert challenge is not None
    ours.receive(challenge)
    with pytest.raises(HandshakeRefused, match="wrong_secret"):
        ours.receive(encode_handshake(Welcome(b"\x00" * 32)))


FOUNDER = replace(make_local_identity("n1"), founders=lambda: [NodeId("n1"), NodeId("n2")])


def test_founder_sends_the_founding_nodes() -> None:
    theirs = DialledHandshake(make_local_identity("n2"), NONCE_B)
    run_handshake(make_dialler(FOUNDER), theirs)
    assert theirs.peer is not None
    assert theirs.peer.founders == founders_digest([NodeId("n2"), NodeId("n1")])


def test_founder_proof_is_invalid_without_its_founding_nodes() -> None:
    ours, theirs = make_dialler(FOUNDER), DialledHandshake(make_local_identity("n2"), NONCE_B)
    challenge = theirs.receive(ours.hello())
    assert challenge is not None
    proof = ours.receive(challenge)
    assert proof is not None
    message = decode_handshake(proof).message
    assert isinstance(message, BootstrapProof)
    with pytest.raises(HandshakeRefused, match="wrong_secret"):
        theirs.receive(encode_handshake(HandshakeProof(message.mac)))


def test_reflected_proof_is_not_accepted_as_a_welcome() -> None:
    ours, theirs = make_dialler(make_local_identity("n1")), DialledHandshake(make_local_identity("n2"), NONCE_B)
    challenge = theirs.receive(ours.hello())
    assert challenge is not None
    proof = ours.receive(challenge)
    assert proof is not None
    message = decode_handshake(proof).message
    assert isinstance(message, HandshakeProof)
    with pytest.raises(HandshakeRefused, match="wrong_secret"):
        ours.receive(encode_handshake(Welcome(message.mac)))


def test_replayed_handshake_fails_against_a_new_nonce() -> None:
    ours, theirs = make_dialler(make_local_identity("n1")), DialledHandshake(make_local_identity("n2"), NONCE_B)
    challenge = theirs.receive(ours.hello())
    assert challenge is not None
    proof = ours.receive(challenge)
    assert proof is not None
    again = DialledHandshake(make_local_identity("n2"), b"c" * 32)
    again.receive(ours.hello())
    with pytest.raises(HandshakeRefused, match="wrong_secret"):
        again.receive(proof)


@given(st.sampled_from(["hello", "challenge"]), st.integers(0, 200), st.integers(1, 255))
def test_byte_modified_in_transit_is_detected(which: str, position: int, mask: int) -> None:
    def corrupt_byte(body: bytes) -> bytes:
        at = position % len(body)
        return body[:at] + bytes([body[at] ^ mask]) + body[at + 1 :]

    def shake_hands() -> None:
        ours, theirs = make_dialler(make_local_identity("n1")), DialledHandshake(make_local_identity("n2"), NONCE_B)
        challenge = theirs.receive(corrupt_byte(ours.hello()) if which == "hello" else ours.hello())
        assert challenge is not None
        proof = ours.receive(corrupt_byte(challenge) if which == "challenge" else challenge)
        assert proof is not None
        theirs.receive(proof)

    with pytest.raises(HandshakeRefused):
        shake_hands()


def test_repeated_handshake_message_is_refused() -> None:
    ours, theirs = make_dialler(make_local_identity("n1")), DialledHandshake(make_local_identity("n2"), NONCE_B)
    challenge = theirs.receive(ours.hello())
    assert challenge is not None
    with pytest.raises(HandshakeRefused, match="Hello is not what comes next"):
        theirs.receive(ours.hello())
    proof = ours.receive(challenge)
    assert proof is not None
    with pytest.raises(HandshakeRefused, match="Challenge is not what comes next"):
        ours.receive(challenge)
    theirs.receive(proof)
    with pytest.raises(HandshakeRefused, match="Proof is not what comes next"):
        theirs.receive(proof)
    welcome = theirs.welcome()
    ours.receive(welcome)
    with pytest.raises(HandshakeRefused, match="Welcome is not what comes next"):
        ours.receive(welcome)


@pytest.mark.parametrize(
    "side", [make_dialler(make_local_identity("n1")), DialledHandshake(make_local_identity("n2"), NONCE_B)]
)
def test_refusal_from_the_peer_is_marked_as_remote(side: DiallerHandshake | DialledHandshake) -> None:
    with pytest.raises(HandshakeRefused) as caught:
        side.receive(encode_refusal(Refusal("not_admitted", "come back later")))
    assert caught.value.refusal == Refusal("not_admitted", "come back later")
    assert not caught.value.is_ours


SECRET_SETS = st.lists(
    st.sampled_from([b"first secret", b"second secret", b"third secret"]), min_size=1, max_size=2, unique=True
)


def make_rotating_identity(node: str, secrets: list[bytes]) -> LocalIdentity:
    return replace(make_local_identity(node, secret=secrets[0]), previous_secret=b"".join(secrets[1:]))


@given(SECRET_SETS, SECRET_SETS)
def test_nodes_connect_exactly_if_they_share_a_secret_and_both_learn_which(
    ours: list[bytes], theirs: list[bytes]
) -> None:
    dialler = make_dialler(make_rotating_identity("n1", ours))
    dialled = DialledHandshake(make_rotating_identity("n2", theirs), NONCE_B)
    if shared := set(ours) & set(theirs):
        run_handshake(dialler, dialled)
        assert set(dialler.shared_secrets) == set(dialled.shared_secrets) == shared
    else:
        assert capture_refusal(dialler, dialled).code == "wrong_secret"
