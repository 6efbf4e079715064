"""The workload interface, and request helpers shared by the workloads."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any, ClassVar, NamedTuple, Protocol
from urllib.parse import quote

from jepsen_lite.clients import Client
from jepsen_lite.exchange import DATABASE_PATH, Reply, Request
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.simulation.checkers.verdict import CheckReport
from raftdoc.simulation.history import HistoryEvent, Operation, RaftPosition

SETTLE_TIMEOUT_S = 40.0
RETRY_S = 0.2
TRANSIENT_STATUSES = frozenset((0, 503, 504, 507))
"""507 is among them because a group accepts writes only some time after its disks have space again."""
UPDATE_PATCH = "application/vnd.raftdoc.update+json"


class RunEvidence(NamedTuple):
    """The recorded data of a run that the checks use, read from the run's directory."""

    events: Sequence[HistoryEvent]
    operations: Sequence[Operation]
    effects: Mapping[str, Sequence[RaftPosition]]
    """The log position of each write that took effect, by idempotency key, in the workload's group."""
    final: Any
    """The final observation of the workload, after everything was healed."""
    is_looked_up: bool = True
    """Whether the idempotency keys were looked up in the cluster. If not, `effects` is empty and meaningless."""
    starved_s: float = 0.0
    """How long the harness was starved of CPU time, in seconds."""


class Workload(Protocol):
    ok_min: ClassVar[Mapping[str, int]]
    """The minimum number of successful operations per 10 s, by operation name."""
    is_resolved: ClassVar[bool]
    """Whether the recorded idempotency keys belong to the test database, and are looked up after healing."""

    async def prepare(self, client: Client) -> None:
        """Prepare the data before faults begin."""
        ...

    async def step(self, client: Client) -> None:
        """Do one operation."""
        ...

    async def finish(self, client: Client) -> Any:
        """Read the final state after all faults are healed. Return the data that `check` needs, as JSON."""
        ...

    @staticmethod
    def check(evidence: RunEvidence) -> list[CheckReport]:
        """Check the run, offline."""
        ...


class ClusterNotRecovered(RuntimeError):
    """The cluster did not serve a request in time, although no fault is active."""


def document_path(collection: str, key: str | None = None) -> str:
    """Return the URL path of a collection's documents, or of one document if `key` is given."""
    path = f"{DATABASE_PATH}/collections/{collection}/docs"
    return path if key is None else f"{path}/{quote(key, safe='')}"


def command_path(collection: str, verb: str) -> str:
    """Return the URL path of a collection command, such as `query` or `update`."""
    return f"{DATABASE_PATH}/collections/{collection}/{verb}"


def idempotency_headers(client: Client, **headers: str) -> dict[str, str]:
    """Return headers with a new idempotency key."""
    return {"Idempotency-Key": client.new_idempotency_key(), **headers}


async def send_with_retries(client: Client, request: Request) -> Reply:
    """Retry a request until it succeeds or definitely fails with a status outside `TRANSIENT_STATUSES`.

    The request is not recorded in the history.

    Raises:
        ClusterNotRecovered: there was no such response within `SETTLE_TIMEOUT_S`.
    """
    clock = client.shared.clock
    deadline_s = clock.unstarved_elapsed_s() + SETTLE_TIMEOUT_S
    while True:
        answer = await client.send(request)
        if answer.outcome == "ok" or (answer.status not in TRANSIENT_STATUSES and answer.outcome == "fail"):
            return answer
        if clock.unstarved_elapsed_s() > deadline_s:
            raise ClusterNotRecovered(f"{request.method} {request.path}: {answer}")
        await asyncio.sleep(RETRY_S)


async def count_shards(client: Client) -> int:
    """Return how many shards the tested database has."""
    return len((await send_with_retries(client, Request("GET", DATABASE_PATH))).body.get("parts", [None]))


async def is_ever_sharded(client: Client) -> bool:
    """Return whether the tested database has several shards at any time of the run."""
    return client.shared.has_splits or await count_shards(client) > 1


def ids_in_all_shards(prefix: str, shard_count: int) -> list[str]:
    """Return one id for each shard of a database."""
    found: dict[int, str] = {}
    numbers = count()
    while len(found) < shard_count:
        id = f"{prefix}-{next(numbers)}"
        found.setdefault(shard_of(hash_of(id_key(id)), shard_count), id)
    return list(found.values())


async def read_all(client: Client, collection: str, limit: int = 500) -> list[dict[str, Any]]:
    """Return all documents of a collection, page by page.

    Raises:
        ClusterNotRecovered: a page could not be read.
    """
    found: list[dict[str, Any]] = []
    cursor: str | None = None
    while True:
        more = "" if cursor is None else f"&cursor={quote(cursor, safe='')}"
        answer = await send_with_retries(client, Request("GET", f"{document_path(collection)}?limit={limit}{more}"))
        if answer.outcome != "ok":
            raise ClusterNotRecovered(f"{collection} cannot be read: {answer}")
        found += answer.body["documents"]
        cursor = answer.body["cursor"]
        if cursor is None:
            return found


def accept_errors(answer: Reply, *codes: str) -> Reply:
    """Convert a failure with one of these error codes into a success without a body."""
    if answer.outcome == "fail" and answer.error in codes:
        return answer._replace(outcome="ok", body=None, error=None)
    return answer
