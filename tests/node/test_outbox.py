"""How the messages of a cycle are divided into frames."""

from __future__ import annotations

from types import SimpleNamespace

from raftdoc.node.outbox import Outbox
from raftdoc.raft.messages import ReadIndexRequest, TimeoutNow
from raftdoc.transport.transport import Lane
from raftdoc.wire.messages import ClockReading, DatabaseCall


def test_held_small_messages_share_the_next_frame_and_its_later_clock_reading():
    frames, times = [], iter([10, 20])
    outbox = Outbox(
        SimpleNamespace(send=lambda *frame: frames.append(frame)),
        SimpleNamespace(routes={}),
        SimpleNamespace(is_shared=True, now=lambda: next(times)),
    )
    call, early, late = DatabaseCall(1, b"", 100), ReadIndexRequest(1, 1, 1), TimeoutNow(1, 1)
    outbox.put("n2", 1, call)
    outbox.put("n2", 1, early)
    outbox.send(holds_small=True)
    outbox.put("n2", 2, late)
    outbox.send()
    assert frames == [
        ("n2", Lane.BULK, [(0, ClockReading(10)), (1, call)]),
        ("n2", Lane.HEARTBEAT, [(0, ClockReading(20)), (1, early), (2, late)]),
    ]
