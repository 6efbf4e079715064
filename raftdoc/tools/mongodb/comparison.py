"""Compares a copy with its source.

Documents are compared while the application still runs, because that takes as long as the copy did. One that differs
is only a suspect: the change that explains it may be on its way. During the application's pause, only the counts are
compared. They reveal documents that the copy has and the source lacks.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import NoReturn

from raftdoc.tools.backup.manifest import ArchiveFault, StoredCollection
from raftdoc.tools.mongodb.documents import key_of, shown_id
from raftdoc.tools.mongodb.follower import Follower, is_time_series, is_view, pages_of


async def compare_documents(follower: Follower) -> None:
    """Compare the collections that were not compared yet, except time series.

    Raises:
        ArchiveFault: a document differs.
    """
    for collection in [*follower.collections.values()]:
        name = collection.name
        if not is_view(collection) and not is_time_series(collection) and name not in follower.compared:
            await _compare(follower, collection)
            await follower.catch_up()
            if suspects := follower.suspects[name]:
                await refuse(follower, name, f"the document with the _id {shown_id(min(suspects))} differs")
            if follower.has(name):
                follower.compared.add(name)


async def refresh_time_series(follower: Follower) -> None:
    """Store the new and changed documents of time series. MongoDB reports no changes of them."""
    for collection in filter(is_time_series, [*follower.collections.values()]):
        await _compare(follower, collection)
        if suspects := follower.suspects[collection.name]:
            await refuse(follower, collection.name, f"the document with the _id {shown_id(min(suspects))} differs")


async def _compare(follower: Follower, collection: StoredCollection) -> None:
    """Make suspects of the documents that the copy lacks."""
    name, target, count = collection.name, follower.target, 0
    total = await follower.source.estimate(name)
    follower.progress.begin(f"documents of {name} compared")
    async with aclosing(pages_of(follower.source, collection)) as pages:
        while follower.has(name) and (page := await anext(pages, None)):
            found = follower.records_by_key(name, page)
            lacking = await target.lacking(name, [*found.values()])
            if lacking and is_time_series(collection):
                await target.new.take(lacking)
                lacking = await target.lacking(name, lacking)
            texts = {record.document for record in lacking}
            follower.suspects[name] |= {key for key, record in found.items() if record.document in texts}
            count += len(page)
            follower.progress.show(count, count / max(1, total))
            await follower.catch_up_if_due()


async def order_capped(follower: Follower) -> None:
    """Give the documents of capped collections the order of their inserts. They were copied in that of their ids."""
    for name in [
        name for name, each in follower.collections.items() if "cap_bytes" in each.options and follower.has(name)
    ]:
        count = 0
        async with aclosing(follower.source.pages_as_stored(name, only_ids=True)) as pages:
            async for page in pages:
                records = follower.misfits.records(
                    name, [key for key in page if key_of(key) not in follower.skipped[name]]
                )
                placed = [record._replace(order=count + number) for number, record in enumerate(records, 1)]
                await follower.target.new.put_in_order(name, placed)
                count += len(records)


async def miscounted(follower: Follower) -> list[str]:
    """Return the collections whose count differs from that of their source, apart from skipped documents."""
    counts = await follower.target.counts()
    names = [name for name, each in follower.collections.items() if not is_view(each)]
    return [
        name for name in names if await follower.source.count(name) - len(follower.skipped[name]) != counts.get(name)
    ]


async def refuse(follower: Follower, name: str, reason: str) -> NoReturn:
    """Drop a collection that differs, so that the next run copies it again, and raise ArchiveFault."""
    await follower.forget(name)
    advice = (
        "Run the command again" if follower.has_changes else "Stop all writes to MongoDB, and run the command again"
    )
    raise ArchiveFault(f"the copy of {name} is not equal to its source: {reason}. {advice}: it copies {name} anew")
