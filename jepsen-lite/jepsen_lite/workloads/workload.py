"""The interface of every workload."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any, ClassVar, NamedTuple, Protocol
from urllib.parse import quote

from jepsen_lite.clients import Client
from jepsen_lite.exchange import DATABASE, Reply, Request
from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from raftdoc.simulation.checkers.verdict import Report
from raftdoc.simulation.history import Event, Operation, RaftPosition

SETTLE_TIMEOUT_S = 40.0
RETRY_S = 0.2
UPDATE_PATCH = "application/vnd.raftdoc.update+json"


class Evidence(NamedTuple):
    """The data of a run for its checks, read from its directory."""

    events: Sequence[Event]
    operations: Sequence[Operation]
    effects: Mapping[str, Sequence[RaftPosition]]
    """The log position of each write that took effect, by idempotency key, in the workload's group."""
    final: Any
    """The final observation of the workload, after everything was healed."""
    is_looked_up: bool = True
    """Whether the cluster was asked about the keys. Otherwise `effects` is empty and has no meaning."""
    starved_s: float = 0.0
    """How long the machine withheld time from the harness."""


class Workload(Protocol):
    ok_min: ClassVar[Mapping[str, int]]
    """The number of ok answers that each operation needs in 10 s."""
    is_resolved: ClassVar[bool]
    """Whether the recorded keys belong to the database, so that each is looked up after healing."""

    async def prepare(self, client: Client) -> None:
        """Prepare the data before faults begin."""
        ...

    async def step(self, client: Client) -> None:
        """Do one operation."""
        ...

    async def finish(self, client: Client) -> Any:
        """Look once more after everything was healed. Return what `check` needs of it, as JSON."""
        ...

    @staticmethod
    def check(evidence: Evidence) -> list[Report]:
        """Check the run, offline."""
        ...


class NotSettled(RuntimeError):
    """A healed cluster does not answer."""


def path_of(collection: str, key: str | None = None) -> str:
    """Return the path of a collection's documents, or of one."""
    path = f"{DATABASE}/collections/{collection}/docs"
    return path if key is None else f"{path}/{quote(key, safe='')}"


def command(collection: str, verb: str) -> str:
    """Return the path of a command: query, update, ..."""
    return f"{DATABASE}/collections/{collection}/{verb}"


def keyed(client: Client, **headers: str) -> dict[str, str]:
    """Return headers with a new idempotency key."""
    return {"Idempotency-Key": client.new_id(), **headers}


async def insist(client: Client, request: Request) -> Reply:
    """Send a request, unrecorded, until it succeeds, or is refused for certain with another status than 503.

    Raises:
        NotSettled: this took too long.
    """
    clock = client.shared.clock
    deadline_s = clock.given_s() + SETTLE_TIMEOUT_S
    while True:
        answer = await client.send(request)
        if answer.outcome == "ok" or (answer.status not in {0, 503, 504} and answer.outcome == "fail"):
            return answer
        if clock.given_s() > deadline_s:
            raise NotSettled(f"{request.method} {request.path}: {answer}")
        await asyncio.sleep(RETRY_S)


async def count_shards(client: Client) -> int:
    """Return how many shards the tested database has."""
    return len((await insist(client, Request("GET", DATABASE))).body.get("parts", [None]))


async def meets_shards(client: Client) -> bool:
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
        NotSettled: the cluster does not answer.
    """
    found: list[dict[str, Any]] = []
    cursor: str | None = None
    while True:
        more = "" if cursor is None else f"&cursor={quote(cursor, safe='')}"
        answer = await insist(client, Request("GET", f"{path_of(collection)}?limit={limit}{more}"))
        if answer.outcome != "ok":
            raise NotSettled(f"{collection} cannot be read: {answer}")
        found += answer.body["documents"]
        cursor = answer.body["cursor"]
        if cursor is None:
            return found


def nothing(answer: Reply, *codes: str) -> Reply:
    """Return an answer in which a refusal for one of these reasons becomes an ok without a body."""
    if answer.outcome == "fail" and answer.error in codes:
        return answer._replace(outcome="ok", body=None, error=None)
    return answer
