"""Results are equal with the cache of shapes, prefetching, partial decoding and the sort of few entries on and off."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.document import bulky_fields, member_search
from raftdoc.query.filters import shapes
from raftdoc.query.plans import execute, index_order
from raftdoc.query.plans.cache import QueryShape
from raftdoc.query.reads import frames, sorted_rows
from raftdoc.query.reads.prepared import prepare_read
from tests.database.world import InProcessCluster
from tests.query.test_caches import list_reads, with_other_values
from tests.statemachine.drawn import RandomQueryGenerator
from tests.storage.slow_disk import SlowDiskEngine
from tests.support.long import scale_example_count

OPTIMIZATIONS = frozenset({"caches", "prefetching", "partial decoding", "few entries"})
EMBEDDING = [0.25, 1e-7] * 700


@contextmanager
def only(optimizations: frozenset[str]) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if "caches" not in optimizations:
            patch.setattr(QueryShape, "describe", lambda *_: None)
            patch.setattr(shapes, "SHAPE_BYTES_MAX", 0)
            patch.setattr(shapes, "try_bind_spelling", lambda *_: None)
            patch.setattr(frames, "SHAPE_BYTES_MAX", 0)
        if "few entries" not in optimizations:
            patch.setattr(index_order, "_try_sort_few_entries", lambda *_: None)
            patch.setattr(execute, "try_read_only_id_keys", lambda *_: None)
            patch.setattr(sorted_rows, "FEW_ROWS_MAX", -1)
        if "partial decoding" not in optimizations:
            patch.setattr(bulky_fields, "SINGLE_DECODE_BYTES_MAX", 0)
            patch.setattr(member_search, "WIDE_DOCUMENT_BYTES", 1 << 30)
        yield


async def run_program(seed: int, optimizations: frozenset[str]) -> list[Any]:
    """Return the results of reads and updates of a few shapes, each with several values."""
    generator, results, cluster = RandomQueryGenerator(seed), [], InProcessCluster(1)
    slow = SlowDiskEngine()
    if "prefetching" in optimizations:
        cluster.members["n1"].engine = slow
    async with cluster as world:
        await world.create("shop")
        node, indexes = world.database("n1"), generator.indexes()
        for index in {str(each["fields"]): each for each in indexes}.values():
            await node.create_index(world.request(), "shop", "c", {**index, "unique": False})
        documents = [{"_id": n, **each, "v": EMBEDDING * (n % 2)} for n, each in enumerate(generator.documents(24))]
        items = [(each["_id"], orjson.dumps(each)) for each in documents]
        await node.create_documents(world.request(), "shop", "c", items, atomic=False)
        for shape, sort in [({}, None), *[(generator.filter(), generator.sort(indexes)) for _ in range(3)]]:
            for filter in [with_other_values(shape, generator) for _ in range(3 if shape else 1)]:
                for kind, body in [*list_reads(filter, sort), ("get_many", {"ids": [*range(0, 30, 2)]})]:
                    slow.evict_all()
                    work = prepare_read((kind, body, None, None))
                    results.append((await node.run_query(world.request(), "shop", "c", work, max_time_ms=None))[0])
                slow.evict_all()
                spec = UpdateSpec(
                    filter=filter, update={"$set": {"b": generator.value()}, "$inc": {"u": 1}}, multi=True
                )
                results.append((await node.change_documents(world.request(), "shop", "c", spec)).modified)
        assert bool(world.node("n1").metrics.prefetched_keys.value) == ("prefetching" in optimizations)
        assert bool(world.node("n1").metrics.plans_reused.value) == ("caches" in optimizations)
    return results


@pytest.mark.real_time
@settings(max_examples=scale_example_count(12), deadline=None)
@given(
    st.integers(0, 1 << 32), st.just(OPTIMIZATIONS) | st.frozensets(st.sampled_from(sorted(OPTIMIZATIONS)), min_size=1)
)
async def test_no_optimization_changes_a_result(seed: int, optimizations: frozenset[str]) -> None:
    with only(frozenset()):
        expected = await run_program(seed, frozenset())
    with only(optimizations):
        assert repr(await run_program(seed, optimizations)) == repr(expected)
