"""Tracks the steps of one `$out` or `$merge` request, including the progress of earlier attempts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Final, NamedTuple

import orjson

from raftdoc.database.descriptions import UNFINISHED_OUTCOME_CODE, RequestStatus
from raftdoc.database.outputs.lease import OutputLease
from raftdoc.database.outputs.spec import OutputStage
from raftdoc.database.statements.commits import TransactionCheck, TransactionWrite
from raftdoc.database.store import DocumentStore, find_request_status
from raftdoc.document import encode_json
from raftdoc.errors import Conflict, KeyReused, KeysFull, NotFound, OutcomeUnknown, RaftdocError
from raftdoc.limits import NS_PER_S
from raftdoc.primitives.backoff import exponential_backoff
from raftdoc.routing.outcomes import error_from_code, mark_errors_applied
from raftdoc.routing.requests import Request
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR, can_be_reused
from raftdoc.statemachine.outcome import Idempotency, Outcome

COMPLETED_SORT_KEY: Final = b"\xff"
"""A sort key that is greater than those of all documents, and marks completion. No other key starts with this byte."""
BACKOFF_S_MIN: Final = 0.02
BACKOFF_S_MAX: Final = 2.0
StepCommitter = Callable[[Request, bytes], Awaitable[bool]]
"""Commits a step under the request's key, and stores an answer with it. Returns whether the key was already used."""


class OutputResult(NamedTuple):
    """The result of a completed request."""

    replayed: bool = False
    """True if an earlier attempt completed the request."""
    time_ms: int = 0
    """The time of completion, or 0 if the request has no idempotency key and the time is not needed."""


class OutputProgress:
    def __init__(self, store: DocumentStore, request: Request, output: OutputStage, bytes_max: int) -> None:
        self._store = store
        self.request = request
        self._output = output
        self._bytes_max = bytes_max
        self._attempt = store.now_ns()
        """A unique id of this attempt, by which it recognizes its own steps."""
        self._noted_ns = store.now_ns()
        """When this attempt started, or last recorded progress without writes."""
        self._number = 0
        """The number of the last step key that has been used."""
        self._begun_ms = 0
        """The log time of the first step, once it is known. Later steps that are older belong to an expired request."""
        self.sort_key = b""
        """All documents up to this sort key have been processed."""
        self.written = 0
        """The number of writes applied to the target collection."""
        self._is_overtaken = False
        """True if another attempt has committed a step since `begin`."""
        self.has_begun = False
        """True once an `$out` holds its lease, has its result, and has started to work on its target."""
        self.has_switched = False
        """True if an attempt has completed an `$out` by `commit_switch`."""
        self._wait_count = 0
        self._lease: OutputLease | None = None

    @property
    def has_idempotency_key(self) -> bool:
        """Whether the request has an idempotency key, so that there can be other attempts."""
        return self.request.idempotency is not None

    @property
    def can_continue(self) -> bool:
        """Whether work remains, and no other attempt has committed a step since `begin`."""
        return self.sort_key != COMPLETED_SORT_KEY and not self._is_overtaken

    @property
    def lease(self) -> OutputLease:
        """The lease on the target collection. Valid only inside `hold_lease`."""
        assert self._lease is not None
        return self._lease

    @asynccontextmanager
    async def hold_lease(self) -> AsyncIterator[None]:
        """Hold the lease on the collection, so that no other request replaces its documents concurrently.

        Raises:
            Conflict: this attempt stalled, and another request has taken the lease.
        """
        lease = OutputLease(self._store, self.request, self._output.database, self._output.collection)
        try:
            await lease.acquire()
            self._lease = lease
            yield
        except RaftdocError as error:
            await lease.release_after_error()
            if error.code != Conflict.code:
                raise
            # Another attempt may have committed the last step in time, or may still commit it under a new lease.
            await self.refresh()
            if self.sort_key != COMPLETED_SORT_KEY:
                if not self.written:
                    # If there were writes, the caller sets this outcome itself, and says whether a retry is safe.
                    error.outcome = "unknown"
                raise
        else:
            await lease.release()
        finally:
            self._lease = None

    async def renew_lease_if_due(self) -> None:
        """Renew the lease if one is held and renewal is due. Call this before each step."""
        if self._lease is not None:
            await self._lease.renew_if_needed()

    async def begin(self) -> bool:
        """Start or restart from the first document. Return False if the request is already complete.

        If another attempt has overtaken this one, wait as long as it keeps committing steps. Otherwise the two could
        livelock.
        """
        while self.has_begun and self._is_overtaken and self.sort_key != COMPLETED_SORT_KEY:
            self._is_overtaken = False
            left_s = (self.request.deadline_ns - self._store.now_ns()) / NS_PER_S
            await asyncio.sleep(min(left_s, exponential_backoff(BACKOFF_S_MIN, self._wait_count, bound=BACKOFF_S_MAX)))
            self._wait_count += 1
            await self.refresh()
        self._is_overtaken = False
        return self.sort_key != COMPLETED_SORT_KEY

    def build_step_request(self) -> Request:
        """Return the request for one step, fenced by the lease if one is held."""
        step = self.request.subrequest()
        return step if self._lease is None else self._lease.fence_request(step)

    def build_internal_request(self) -> Request:
        """Return the request for a step that runs with the node's own rights. It stays bound to the same database."""
        step = self.build_step_request()
        return step._replace(caller=self._store.build_internal_request(step).caller, on_behalf_of=step.author_name)

    @contextmanager
    def unkeyed_write_request(self) -> Iterator[Request]:
        """Yield the request for a write without a step key, then merge its indexes into the client's request."""
        subrequest = self.build_step_request()
        yield subrequest
        self.request.report.merge(subrequest.report)

    async def find_earlier_result(self) -> OutputResult | None:
        """Return the result of an earlier request with the same key, or None if no such request completed.

        Raises:
            KeyReused: the key belongs to another request.
            KeyExpired: the record of the earlier request has expired.
        """
        key = self.request.idempotency
        if key is None:
            return None
        if await self._get_key_status(key) is None:
            if self._output.is_fed_back:
                await self.refresh()
            return None
        # Report a replay even if the key has expired since the lookup, because this is still a retry.
        return (await self._commit_empty_transaction(key))._replace(replayed=True)

    async def refresh(self) -> None:
        """Update the progress by looking up the step keys that any attempt has used.

        Raises:
            OutcomeUnknown: another attempt has written part of a collection that the pipeline reads, so the pipeline
                would now return a different result.
        """
        is_first, attempt = True, self._attempt
        while (key := await self._idempotency_for_step(self._number + 1)) is not None:
            request_status = await self._get_key_status(key)
            if request_status is None:
                break
            self._number += 1
            if not request_status.outcome.is_ok:
                # The whole step was rejected.
                continue
            if is_first:
                # Replay the step, so that the response's indexes cover the steps that were found.
                await self._commit_empty_transaction(key, request_status.outcome.data["answer"])
                is_first = False
            answer = orjson.loads(request_status.outcome.data["answer"])
            self.sort_key, self.written, attempt = bytes.fromhex(answer["place"]), answer["written"], answer["attempt"]
            self.has_switched = answer.get("switched", False)
            self._is_overtaken |= attempt != self._attempt
        if self._output.is_fed_back and attempt != self._attempt and self.sort_key != COMPLETED_SORT_KEY:
            # The client will retry. If the other attempt is still running, the client eventually gets its result.
            raise OutcomeUnknown(
                f"another attempt has written a part of {self._output.collection}, from which the pipeline reads: it "
                "cannot be done again"
            )

    async def skip_to(self, sort_key: bytes) -> None:
        """Skip documents that need no write. Record the progress whenever half of the remaining time has passed.

        Without that record, each retry would read the documents again, and might never get further.
        """
        now_ns = self._store.now_ns()
        is_due = now_ns - self._noted_ns >= self.request.deadline_ns - now_ns
        # Record nothing for a pipeline that reads its target, because a recorded step would forbid a retry.
        if is_due and self.has_idempotency_key and not self._output.is_fed_back:
            self._noted_ns = now_ns
            await self.commit_step([], sort_key)
        else:
            self.sort_key = sort_key

    async def commit_step(
        self, writes: Sequence[TransactionWrite], sort_key: bytes, *, checks: Sequence[TransactionCheck] = ()
    ) -> bool:
        """Commit the writes for all documents up to a sort key, as one step.

        Return False if the step key was already used. `self.sort_key` then has the combined progress of all attempts.

        Raises:
            Cancelled: the request was cancelled.
            RaftdocError: a write was rejected, and nothing was applied.
        """

        async def commit(step: Request, answer: bytes | None) -> bool:
            answer = answer if step.idempotency else None
            done = await self._store.commit_transaction(
                step, self._output.database, checks, writes, bytes_max=self._bytes_max, answer=answer
            )
            return done.replayed

        return await self._commit(commit, sort_key, len(writes), {}, has_writes=bool(writes))

    async def commit_switch(self, switch: StepCommitter) -> None:
        """Commit the only step of a large `$out`. Raises the same errors as `commit_step`."""
        if await self._commit(switch, COMPLETED_SORT_KEY, 0, {"switched": True}, has_writes=True):
            self.has_switched = True

    async def _commit(
        self, commit: StepCommitter, sort_key: bytes, write_count: int, notes: dict[str, object], *, has_writes: bool
    ) -> bool:
        self.request.check_not_cancelled()
        await self.renew_lease_if_due()
        key = await self._idempotency_for_step(self._number + 1)
        self._number += 1
        written = self.written + write_count
        # Do not treat the key as fresh, even if the client generated it for this request: another attempt may write in
        # other shards.
        subrequest = self.build_step_request()._replace(idempotency=key, is_per_document=self._output.name == "$merge")
        answer = {"place": sort_key.hex(), "written": written, "attempt": self._attempt}
        try:
            is_replayed = await commit(subrequest, encode_json(answer | notes))
        except RaftdocError as error:
            if not error.replayed:
                if error.code == Conflict.code:
                    # A shard's fence rejects a step without checking its key, so `refresh` has to look this key up.
                    self._number -= 1
                raise
            # The replayed rejection may belong to different writes under the same key.
            await self.refresh_including_last_step()
            return False
        self.request.report.merge(subrequest.report)
        if not is_replayed:
            self.sort_key, self.written = sort_key, written
            return True
        try:
            # The step was retried after a lost response, or a copy of this request ran concurrently.
            await self.refresh_including_last_step()
        except RaftdocError as error:
            if has_writes and not self.written:
                # Safety: these writes may have been applied, and `written` does not count them yet.
                error.outcome = "unknown"
            raise
        return False

    async def refresh_including_last_step(self) -> None:
        """Like `refresh`, but also look up the key of the last step again."""
        self._number -= 1
        await self.refresh()

    async def mark_complete(self) -> OutputResult:
        """Record that the request is complete."""
        key = self.request.idempotency
        if key is None:
            return OutputResult()
        # Safety: this uses up the key of the next step, which another attempt may have in flight.
        while self.sort_key != COMPLETED_SORT_KEY:
            await self.commit_step([], COMPLETED_SORT_KEY)
        with mark_errors_applied():
            try:
                return await self._commit_empty_transaction(key)
            except KeysFull as error:
                # Step keys are exempt from this limit. Replace the usual advice to use another key, which would repeat
                # the writes.
                raise KeysFull(
                    "the pipeline has written its whole result, but there is no room for its idempotency key. "
                    "Do not run it again: under another key, it would write a second time"
                ) from error

    async def _get_key_status(self, key: Idempotency) -> RequestStatus | None:
        """Return the recorded status of a key, or None if the key is unused.

        Raises:
            KeyReused: the key belongs to another request. A later write would not detect that if the key expired first.
        """
        request_status = await find_request_status(
            self._store, self.build_step_request(), self._output.database, key.key
        )
        if request_status is None or request_status.outcome.time_ms < key.begun_ms:
            return None
        if request_status.fingerprint != key.fingerprint:
            raise error_from_code(KeyReused.code, {})
        return request_status

    async def _commit_empty_transaction(self, key: Idempotency, answer: bytes | None = None) -> OutputResult:
        """Commit an empty transaction with a key. If the key was used, the original result or rejection is replayed."""
        subrequest = self.build_step_request()._replace(idempotency=key)
        done = await self._store.commit_transaction(
            subrequest, self._output.database, [], [], bytes_max=self._bytes_max, answer=answer
        )
        self.request.report.merge(subrequest.report)
        return OutputResult(done.replayed, done.time_ms)

    async def _idempotency_for_step(self, number: int) -> Idempotency | None:
        key = self.request.idempotency
        if key is None:
            return None
        if number > 1 and not self._begun_ms and can_be_reused(key.key):
            first = await self._get_key_status(key._replace(key=_step_key(key.key, 1)))
            self._begun_ms = 0 if first is None else first.outcome.time_ms
        return key._replace(key=_step_key(key.key, number), begun_ms=self._begun_ms if number > 1 else 0)


async def find_unfinished_status(look_up: Callable[[str], Awaitable[RequestStatus]], key: str) -> RequestStatus | None:
    """Return the status of a pipeline that has committed a step under a key, or None if no pipeline has.

    Call this if the key itself has no record. A pipeline uses the key itself only when all of its steps are done.
    """
    number = 1
    try:
        while not (step := await look_up(_step_key(key, number))).outcome.is_ok:
            number += 1
    except NotFound as error:
        if error.what != "request":
            raise
        return None
    # Check that the step belongs to a pipeline, because other kinds of request derive the same step keys.
    data = step.outcome.data
    if not isinstance(data, dict) or "place" not in orjson.loads(data.get("answer") or b"{}"):
        return None
    return RequestStatus(key, Outcome(UNFINISHED_OUTCOME_CODE, time_ms=step.outcome.time_ms), step.expires_ms)


def _step_key(key: str, number: int) -> str:
    return f"{key}{DERIVED_KEY_SEPARATOR}{number}"
