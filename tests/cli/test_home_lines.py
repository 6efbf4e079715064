"""Commands do their work over a line of 2 Mbit/s. Time is virtual."""

from __future__ import annotations

import asyncio

from raftdoc.cli.files.notes import Notes
from raftdoc.cli.import_runs import Policy
from raftdoc.cli.import_sending import BATCH_BYTES, BATCHES_IN_FLIGHT, Import, Tally
from raftdoc.client.client import AsyncClient
from tests.client.virtual import Cluster

BYTES_PER_S = 250_000


def test_batches_of_an_import_have_time_to_share_the_line() -> None:
    cluster = Cluster(1)
    cluster.nodes[0].work_s = BATCHES_IN_FLIGHT * BATCH_BYTES / BYTES_PER_S

    async def send(client: AsyncClient) -> None:
        run = Import(client, "d", "c", Tally(Notes()), is_upsert=False, is_drop=False, policy=Policy.KEEP)
        await asyncio.gather(*[run._post(f"key-{n}", bytes(BATCH_BYTES), []) for n in range(BATCHES_IN_FLIGHT)])

    cluster.run(send)
    assert cluster.nodes[0].asked == ["POST"] * BATCHES_IN_FLIGHT
