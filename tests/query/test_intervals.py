"""Intersection and containment of interval sets, in time linear in their sizes."""

from __future__ import annotations

from collections.abc import Iterator

from hypothesis import given
from hypothesis import strategies as st

from raftdoc.query.plans.intervals import (
    Interval,
    Intervals,
    contains,
    inequality_interval,
    intersection,
    merge_intervals,
    point_interval,
)

_numbers = st.integers(0, 12)
_single = st.one_of(
    st.builds(point_interval, _numbers),
    st.builds(inequality_interval, st.sampled_from(["$gt", "$gte"]), _numbers),
    st.builds(inequality_interval, st.sampled_from(["$lt", "$lte"]), _numbers),
)
_sets = st.lists(_single, max_size=6).map(merge_intervals)


def numbers_in(intervals: Intervals) -> set[int]:
    return {number for number in range(13) if contains(intervals, (point_interval(number),))}


@given(_sets, _sets)
def test_intersection_contains_exactly_the_values_in_both_sets(left: Intervals, right: Intervals) -> None:
    both = intersection(left, right)
    assert numbers_in(both) == numbers_in(left) & numbers_in(right)
    assert list(both) == sorted(both, key=lambda interval: interval.low.boundary())


@given(_sets, _sets)
def test_set_contains_another_exactly_if_their_intersection_is_the_other(left: Intervals, right: Intervals) -> None:
    assert contains(left, right) == (intersection(left, right) == right)


class CountingIntervals(tuple[Interval, ...]):
    """A tuple of intervals that counts accesses to its elements."""

    looks = 0

    def __getitem__(self, at):  # type: ignore[no-untyped-def]
        CountingIntervals.looks += 1
        return super().__getitem__(at)

    def __iter__(self) -> Iterator[Interval]:
        for interval in super().__iter__():
            CountingIntervals.looks += 1
            yield interval


def test_intersection_and_containment_take_linear_time() -> None:
    CountingIntervals.looks = 0
    left, right = (
        CountingIntervals(merge_intervals([point_interval(2 * number + odd) for number in range(4096)]))
        for odd in (0, 1)
    )
    assert intersection(left, right) == ()
    assert not contains(left, right)
    assert CountingIntervals.looks < 10 * 4096
