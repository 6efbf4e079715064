"""Only ranges whose compaction is cheap, and frees much, become due."""

from __future__ import annotations

from raftdoc.limits import MIB
from raftdoc.storage.shrunk_ranges import RANGE_BYTES_MAX, TRACKED_RANGES_MAX, ShrunkRanges


def test_a_range_is_due_once_its_losses_add_up_and_not_after_it_has_grown_again() -> None:
    ranges, taken = ShrunkRanges(), []
    for remaining_mib in (9, 8, 7):
        ranges.record(b"a", freed_bytes=MIB, remaining_bytes=remaining_mib * MIB)
        taken.append(ranges.take_due())
    assert taken == [[], [(b"a", b"b")], []]
    for remaining_mib in (0, 100):
        ranges.record(b"a", freed_bytes=MIB, remaining_bytes=remaining_mib * MIB)
    assert ranges.take_due() == []


def test_a_large_dropped_collection_is_not_compacted_while_it_may_still_be_stored() -> None:
    ranges = ShrunkRanges()
    ranges.record(b"a", freed_bytes=RANGE_BYTES_MAX + 1, remaining_bytes=0)
    assert ranges.take_due() == []


def test_the_number_of_tracked_ranges_is_bounded() -> None:
    ranges = ShrunkRanges()
    for number in range(TRACKED_RANGES_MAX + 1):
        ranges.record(b"%d" % number, freed_bytes=MIB, remaining_bytes=0)
    assert len(ranges.due) <= TRACKED_RANGES_MAX
