"""`$median` and `$percentile` of all groups at once, by the rules of `query.accumulators.percentiles`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np

from raftdoc.columns.arrays import arrays_of
from raftdoc.columns.column import NUMBERS, Column, Kind
from raftdoc.columns.encoding import with_nulls
from raftdoc.columns.numbering import order_by, totals_by
from raftdoc.columns.steps import Numbers
from raftdoc.columns.sums import DOUBLE_SUM_MAX
from raftdoc.query.stages.accumulators import Shares

SHARES_MAX: Final = 64


class Ordered(NamedTuple):
    """The numbers of one group after the other, each group in ascending order."""

    doubles: Numbers
    starts: Numbers
    counts: Numbers

    @classmethod
    def of(cls, column: Column, groups: Numbers, count: int) -> Ordered:
        """Return the numbers of `count` groups, given the group of each row. OTHER is left out."""
        is_number = column.among(*NUMBERS, Kind.DECIMAL)
        doubles, groups = column.doubles()[is_number], groups[is_number]
        # Only the two zeros are equal without being the same, and a sort that is not stable is five times faster.
        order = np.argsort(doubles, kind="stable" if np.signbit(doubles[doubles == 0]).any() else None)
        counts = totals_by(groups, count)
        return cls(doubles[order[order_by(groups[order], count)]], np.cumsum(counts) - counts, counts)

    def percentiles(self, wanted: Shares, *, is_single: bool) -> Column | None:
        """Return the result of each group. None: the ordinary code has to."""
        if len(wanted.shares) > SHARES_MAX or not len(self.doubles) or np.abs(self.doubles).max() > DOUBLE_SUM_MAX:
            return None
        find = self._between if wanted.is_continuous else self._lowest
        found = [with_nulls(Column.of_kind(Kind.DOUBLE, find(share)), self.counts == 0) for share in wanted.shares]
        return found[0] if is_single else arrays_of(found)

    def partials(self, groups: slice) -> Iterator[list[float]]:
        """Yield the `Percentile.partial` of some groups."""
        for start, count in zip(self.starts[groups].tolist(), self.counts[groups].tolist(), strict=True):
            yield self.doubles[start : start + count].tolist()

    def _at(self, offsets: Numbers) -> Numbers:
        doubles: Numbers = self.doubles[(self.starts + offsets.astype(np.int64)) * (self.counts > 0)]
        return doubles

    def _lowest(self, share: float) -> Numbers:
        return self._at(np.maximum(np.ceil(share * self.counts) - 1, 0))

    def _between(self, share: float) -> Numbers:
        ranks = share * (self.counts - 1)
        low, high = self._at(np.floor(ranks)), self._at(np.ceil(ranks))
        return np.where(low == high, low, low + ranks % 1 * (high - low))
