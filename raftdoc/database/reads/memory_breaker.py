"""A circuit breaker: it ends the queries that hold documents before the system kills the node for lack of memory.

The limits of single stages do not protect a node, because a pipeline can have many stages, and many queries run at
once. The breaker measures the process: JSON takes five to thirty times its size in Python, so a count of bytes would
refuse some queries far too early, and others too late.

The allocator keeps much of what an ended query has freed. The next query fills that without any growth of the process,
so each retry would add GROWTH_BYTES_MIN. Therefore the breaker also remembers how many objects were too many.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from raftdoc.errors import QueryOverBudget
from raftdoc.errors.mongo_codes import EXCEEDED_MEMORY_LIMIT
from raftdoc.limits import MIB, NS_PER_MS
from raftdoc.query.context import Budget

SAMPLE_NS: Final = 10 * NS_PER_MS
"""How long a measurement serves: each takes calls to the system."""
GROWTH_BYTES_MIN: Final = 16 * MIB
"""A query ends only if the process has grown by this much while it ran. So small queries still work on a node whose
memory is taken by something else."""
GROWTH_OBJECTS_MIN: Final = GROWTH_BYTES_MIN // 128
COUNTED_BYTES_PER_NS: Final = 32
"""A count of objects takes 3 ms for each GiB, and serves ten times as long."""


def can_hold_much(kind: str, body: Mapping[str, object]) -> bool:
    """Return whether a read request may need more memory than its answer does."""
    if kind == "distinct" or body.get("pipeline"):
        return True
    # Safety: writes find their document in this way, and their idempotency key would remember a refusal.
    if body.get("limit") == 1 and not body.get("skip"):
        return False
    sort = body.get("sort")
    return bool(sort) and sort not in ({"_id": 1}, {"_id": -1})


class MemoryBreaker:
    """The loop and the threads of queries all call it. A race costs only another measurement."""

    def __init__(self, resident_bytes: Callable[[], int], object_count: Callable[[], int], bytes_max: int) -> None:
        """`bytes_max`: 0 means no limit."""
        self._resident_bytes = resident_bytes
        self._object_count = object_count
        self._bytes_max = bytes_max
        self._sample_bytes = 0
        self._sampled_ns: int | None = None
        self._objects_max = 0
        """A little less than the process had when it last grew above the limit; 0: it never did."""
        self._sample_objects = 0
        self._counted_ns: int | None = None

    def check(self, budget: Budget, now_ns: int) -> None:
        """Call this before each slice of a query, except the first one of a brief query.

        Raises:
            QueryOverBudget: the process is above the limit, and has grown while this query ran.
        """
        if not (budget.can_hold_much and self._bytes_max):
            return
        if self._sampled_ns is None or now_ns - self._sampled_ns >= SAMPLE_NS:
            self._sample_bytes, self._sampled_ns = self._resident_bytes(), now_ns
        resident = self._sample_bytes
        budget.resident_bytes_min = min(budget.resident_bytes_min or resident, resident)
        if resident <= self._bytes_max:
            return
        if resident - budget.resident_bytes_min >= GROWTH_BYTES_MIN:
            self._objects_max = self._objects(now_ns) * 9 // 10
        elif not self._has_filled_again(budget, now_ns):
            return
        raise QueryOverBudget(
            f"the node takes {resident // MIB} MiB of memory, and its memory_bytes_max is {self._bytes_max // MIB} "
            "MiB: let the query hold fewer documents, or send it again when fewer large queries run",
            pointer="",
            mongo_code=EXCEEDED_MEMORY_LIMIT,
        )

    def _has_filled_again(self, budget: Budget, now_ns: int) -> bool:
        """Return whether the memory that ended queries have freed was used up while this query ran."""
        # Most queries need only one slice, and should not wait for a count.
        if not (self._objects_max and budget.spent_ns):
            return False
        objects = self._objects(now_ns)
        budget.object_count_min = min(budget.object_count_min or objects, objects)
        return objects > self._objects_max and objects - budget.object_count_min >= GROWTH_OBJECTS_MIN

    def _objects(self, now_ns: int) -> int:
        if self._counted_ns is None or now_ns - self._counted_ns >= self._sample_bytes // COUNTED_BYTES_PER_NS:
            self._sample_objects, self._counted_ns = self._object_count(), now_ns
        return self._sample_objects
