"""Splits long responses into pieces, with flow control. No I/O: each method returns the pieces to send.

A peer link also carries the log, so responses must not saturate it. Only a few pieces per response, and a few responses
per peer, are in flight at a time. A piece is lost only when its link breaks, which ends the RPC. So nothing is ever
resent, and a response is freed once its last piece is sent.
"""

from __future__ import annotations

from collections import deque

from raftdoc.limits import ANSWER_PIECE_BYTES, ANSWER_PIECES_IN_FLIGHT, ANSWERS_IN_FLIGHT_MAX_PEER
from raftdoc.wire.messages import ResponsePiece


class _OutgoingResponse:
    __slots__ = ("data", "next_sequence")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.next_sequence = 0


class ResponseSendQueue:
    """The responses being sent to one peer, in the order in which they were added."""

    def __init__(self) -> None:
        self._active: dict[int, _OutgoingResponse] = {}
        self._waiting: deque[tuple[int, bytes]] = deque()
        self.byte_count = 0
        """The total size of the responses held here."""

    def add(self, request_id: int, data: bytes) -> list[ResponsePiece]:
        """Accept a response; return the pieces to send now."""
        if len(data) <= ANSWER_PIECE_BYTES:
            return [ResponsePiece(request_id, 0, len(data), data)]
        self.byte_count += len(data)
        if len(self._active) >= ANSWERS_IN_FLIGHT_MAX_PEER:
            self._waiting.append((request_id, data))
            return []
        return self._start_response(request_id, data)

    def on_ack(self, request_id: int, piece_count: int) -> list[ResponsePiece]:
        """Record how many pieces the caller has received, and return the pieces to send now."""
        answer = self._active.get(request_id)
        return [] if answer is None else self._fill_window(request_id, answer, piece_count)

    def drop(self, request_id: int) -> list[ResponsePiece]:
        """Drop a response that nobody waits for any more; return the pieces of other responses to send now."""
        if request_id in self._active:
            return self._finish_response(request_id)
        for waiting in self._waiting:
            if waiting[0] == request_id:
                self._waiting.remove(waiting)
                self.byte_count -= len(waiting[1])
                break
        return []

    def _start_response(self, request_id: int, data: bytes) -> list[ResponsePiece]:
        answer = self._active[request_id] = _OutgoingResponse(data)
        return self._fill_window(request_id, answer, 0)

    def _fill_window(self, request_id: int, answer: _OutgoingResponse, taken_count: int) -> list[ResponsePiece]:
        data = answer.data
        pieces: list[ResponsePiece] = []
        while answer.next_sequence < taken_count + ANSWER_PIECES_IN_FLIGHT:
            start = answer.next_sequence * ANSWER_PIECE_BYTES
            if start >= len(data):
                return pieces + self._finish_response(request_id)
            content = data[start : start + ANSWER_PIECE_BYTES]
            pieces.append(ResponsePiece(request_id, answer.next_sequence, len(data), content))
            answer.next_sequence += 1
        return pieces

    def _finish_response(self, request_id: int) -> list[ResponsePiece]:
        self.byte_count -= len(self._active.pop(request_id).data)
        return self._start_response(*self._waiting.popleft()) if self._waiting else []


class ResponseAssembler:
    """One response that arrives in pieces, in any order."""

    __slots__ = ("_parts", "taken_count")

    def __init__(self) -> None:
        self._parts: dict[int, bytes] = {}
        self.taken_count = 0
        """The number of consecutive pieces received, counting from the first."""

    def add(self, piece: ResponsePiece) -> bytes | None:
        """Accept a piece; return the response if it is complete now."""
        if piece.sequence == 0 and len(piece.data) == piece.total_bytes:
            return piece.data
        self._parts[piece.sequence] = piece.data
        while self.taken_count in self._parts:
            self.taken_count += 1
        if self.taken_count * ANSWER_PIECE_BYTES < piece.total_bytes:
            return None
        return b"".join([self._parts[sequence] for sequence in range(self.taken_count)])
