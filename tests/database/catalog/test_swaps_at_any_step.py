"""Swap the names of two databases at each step of a request.

The request must change only one of the databases, and report its true outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from typing import Any, NamedTuple

import pytest

from raftdoc.node.node import Node
from raftdoc.routing.router import Router
from tests.api.wire import WireResponse
from tests.database.broken_requests import (
    ORDERS,
    SETTLE_S,
    SHOP,
    Case,
    Client,
    HttpCall,
    LostResponse,
    claimed_outcomes,
    steps_after_each_loss,
)
from tests.database.virtual_time import SteadyLoop, let_pass
from tests.database.world import InProcessCluster
from tests.routing.test_true_outcomes import OF_DATA
from tests.support.long import long_case

TWIN = "/v1/dbs/twin"
NOT_SWEPT = {"do_batch", "delete_database", "rename_database", "put_backup", "delete_backup"}
"""Excluded cases: each line of a batch is a separate request, and the other cases change the catalog."""
CASES = {name: case for name, case in OF_DATA.items() if name not in NOT_SWEPT}
ALWAYS = {"create_collection", "delete_collection"}
"""The other cases run with `--long`."""


class Trial(NamedTuple):
    answer: WireResponse
    states: list[list[dict[str, Any]]]
    """The states of both databases, immediately after a success and again after background work has finished."""
    step_count: int


class Swapper:
    """Delays the response to one write or read barrier until the names have been swapped."""

    def __init__(self, world: InProcessCluster, step: int) -> None:
        self.step_count = 0
        self._swapping: asyncio.Task[None] | None = None
        self._world = world
        self._step = step

    def install(self, patch: pytest.MonkeyPatch) -> None:
        attempt, barrier = Router._attempt, Node.read_barrier

        def write(router: Router, group: Any, command: bytes, deadline_ns: int, waiter: Any, request: Any) -> None:
            def deliver_result(_: object) -> None:
                if not waiter.done():
                    waiter.set_exception(done.exception()) if done.exception() else waiter.set_result(done.result())

            done = asyncio.get_running_loop().create_future()
            attempt(router, group, command, deadline_ns, done, request)
            asyncio.ensure_future(self._delay_result(asyncio.wait([done]))).add_done_callback(deliver_result)

        patch.setattr(Router, "_attempt", write)
        patch.setattr(
            Node, "read_barrier", lambda *arguments, **options: self._delay_result(barrier(*arguments, **options))
        )

    async def finish(self) -> None:
        """Start no more swaps, even if steps of the request are still running, and wait for a swap in progress."""
        self._step = 0
        if self._swapping is not None:
            await self._swapping

    async def _delay_result(self, step: Awaitable[Any]) -> Any:
        result = await step
        self.step_count += 1
        if self.step_count == self._step:
            self._swapping = asyncio.create_task(self._swap())
            await asyncio.shield(self._swapping)
        return result

    async def _swap(self) -> None:
        for name, to in (("shop", "away"), ("twin", "shop"), ("away", "twin")):
            await self._world.database("n1").rename_database(self._world.request(), name, to)


async def states_of(client: Client) -> list[dict[str, Any]]:
    return [
        {name.removeprefix(path): value for name, value in (await client._database_state(path)).items()}
        for path in (SHOP, TWIN)
    ]


async def _run_trial(
    case: Case, part_counts: tuple[int, int], headers: dict[str, str], step: int, loss: LostResponse
) -> Trial:
    async with InProcessCluster(1, leases=False) as world:
        client, swapper = Client(world, "n1"), Swapper(world, step)
        documents = HttpCall("POST", f"{ORDERS}/docs", [{"_id": id, "n": 1} for id in "abcdef"])
        for path, count in zip((SHOP, TWIN), part_counts, strict=True):
            for ask in HttpCall("PUT", SHOP, {"parts": count}), documents, *case.before:
                assert (await client.send(ask._replace(path=ask.path.replace(SHOP, path)))).status < 300
        with pytest.MonkeyPatch.context() as patch:
            loss.install(patch, lambda: swapper.step_count)
            swapper.install(patch)
            answer = await client.send(case.ask, **headers)
        await swapper.finish()
        # After an error, the shards may apply a collection change later, so the state is not checked immediately.
        at_once = [await states_of(client)] if answer.status < 300 else []
        await let_pass(SETTLE_S)
        settled = await states_of(client)
        await client.server.close(drain_s=0)
        return Trial(answer, [*at_once, settled], swapper.step_count)


def find_wrong_outcomes(
    case: Case, part_counts: tuple[int, int], headers: dict[str, str], *, after_loss: int = 0
) -> Iterator[str]:
    def run_trial(loss: LostResponse, step: int = 0) -> Trial:
        with asyncio.Runner(loop_factory=lambda: SteadyLoop(0)) as runner:
            return runner.run(_run_trial(case, part_counts, headers, step, loss))

    whole = run_trial(LostResponse())
    done, before = whole.states[-1]
    assert whole.step_count
    assert done != before, whole.answer.body
    steps = [(0, step + 1) for step in range(whole.step_count)]
    if after_loss:
        steps = [*steps_after_each_loss(lambda loss: run_trial(loss).step_count, after_loss)]
    for lost, step in steps:
        answer, moments, _ = run_trial(LostResponse(lost), step)
        where = f"{lost=}, {step=}: {answer.status} {answer.body[:300]!r}"
        if (
            answer.status >= 400
            and answer.code != "database_not_found"
            and not (lost and answer.code == "outcome_unknown")
        ):
            yield f"{where} names another cause"
        for states in moments:
            if before not in states:
                yield f"{where} has changed both databases"
            state = next((each for each in states if each != before), before)
            for outcome, names in claimed_outcomes(case.ask, answer, {*before, *done, *state}):
                wanted = {"applied": done, "not_applied": before, "unknown": state}[outcome]
                if wrong := {name: state.get(name) for name in names if state.get(name, ...) != wanted.get(name, ...)}:
                    yield f"{where} is {outcome}, but {wrong}"


@pytest.mark.extended
def test_index_becomes_unique_in_only_one_of_two_swapped_databases() -> None:
    assert [*find_wrong_outcomes(CASES["change_index unique"], (1, 1), {})] == []


@pytest.mark.extended
@pytest.mark.parametrize("has_key", [False, long_case(True)])
@pytest.mark.parametrize("part_counts", [(2, 2), (1, 2), long_case((2, 1))], ids=str)
@pytest.mark.parametrize("name", [name if name in ALWAYS else long_case(name) for name in CASES])
def test_request_during_a_swap_changes_one_database_and_reports_its_true_outcome(
    name: str, part_counts: tuple[int, int], has_key: bool
) -> None:
    headers = {"Idempotency_Key": "k"} if has_key else {}
    found = list(find_wrong_outcomes(CASES[name], part_counts, headers))
    assert not found, "\n".join(found)
