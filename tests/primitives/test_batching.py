"""Batches keep every item in order, and respect their limits."""

from __future__ import annotations

from raftdoc.primitives.batching import fill_batches, fit_batches


def test_filled_batch_ends_with_the_item_that_reaches_a_limit() -> None:
    assert [*fill_batches([2, 3, 9, 1, 1, 1, 1], int, 5, 3)] == [[2, 3], [9], [1, 1, 1], [1]]


def test_fitted_batch_ends_before_the_item_that_exceeds_a_limit() -> None:
    assert [*fit_batches([2, 3, 1, 9, 1, 1, 1, 1], int, 5, 3)] == [[2, 3], [1], [9], [1, 1, 1], [1]]


def test_no_items_give_no_batch() -> None:
    assert [*fill_batches([], int, 5), *fit_batches([], int, 5, 3)] == []
