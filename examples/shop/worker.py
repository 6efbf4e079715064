"""A worker that packs orders and sends mail. Run any number of them, and kill them at any time.

    python examples/shop/worker.py MAIL_FOLDER URL...

Packing only writes to the database, so it happens exactly once. Mail cannot be part of a transaction. So the
transaction puts it into an **outbox**, from which it is sent at least once, with a key that identifies a repeat.
"""

from __future__ import annotations

import asyncio
import sys
from datetime import timedelta
from functools import partial
from pathlib import Path

from jobs import Job
from model import Shop

from raftdoc import AsyncClient, AsyncTransaction

LEASE = timedelta(seconds=5)
"""Longer than a job takes. It is also the delay before a failed job is tried again."""
CONCURRENCY = 4


async def pack(shop: Shop, job: Job) -> None:
    order = await shop.orders.find_one({"merchant": job.payload["merchant"], "id": job.payload["order"]})
    if order is None:
        raise LookupError(f"there is no order for {job}")

    def write(txn: AsyncTransaction) -> None:
        txn["parcels"].insert_one({"merchant": order.merchant, "order": order.id, "lines": order.lines})
        shop.outbox.add(txn, {"user": order.user, "text": f"{order.id} is on its way"})

    await shop.packing.finish(job, write)


async def send_mail(shop: Shop, folder: Path, job: Job) -> None:
    # The folder stands for a mail service, and the file name for its idempotency key: a repeat adds no second mail.
    await asyncio.to_thread((folder / f"{job.id}.txt").write_text, job.payload["text"])
    # Finish after sending. A crash in between repeats the mail, whereas the other order would lose it.
    await shop.outbox.finish(job)


async def main(folder: Path, urls: list[str]) -> None:
    async with AsyncClient(urls) as client, asyncio.TaskGroup() as tasks:
        shop = Shop(client)
        for _ in range(CONCURRENCY):
            tasks.create_task(shop.packing.work(partial(pack, shop), LEASE))
            tasks.create_task(shop.outbox.work(partial(send_mail, shop, folder), LEASE))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2:]))
