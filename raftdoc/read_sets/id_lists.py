"""Lists of ids that are short enough for the `$in` or `$nin` of a filter."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from raftdoc.limits import FILTER_VALUES_MAX
from raftdoc.primitives.batching import fit_batches

ID_LIST_BYTES_MAX: Final = 4096
"""A list of at most this many bytes never exceeds the limits of a filter, whatever its ids are."""


def split_id_lists(ids: Iterable[bytes], count_max: int = FILTER_VALUES_MAX) -> Iterator[list[bytes]]:
    """Split JSON-encoded ids into lists that each fit into a filter."""
    return fit_batches(ids, len, ID_LIST_BYTES_MAX, count_max)
