"""Decides whether a quorum exists, given the nodes and links that the nemesis has taken down."""

from __future__ import annotations

import pytest
from jepsen_lite.quorum import has_majority_of_all_groups, has_quorum, partition_side_of

RING = {frozenset(pair) for pair in ("ab", "bc", "cd", "de", "ea")}


@pytest.mark.parametrize(
    ("voters", "down", "cut", "is_there"),
    [
        ("abc", "", [], True),
        ("abc", "a", [], True),
        ("abc", "ab", [], False),
        ("abc", "", ["ab", "ba", "ac", "ca"], True),
        ("abc", "", ["ab", "ac"], True),
        ("abc", "", ["ab", "ac", "bc"], False),
        ("abc", "b", ["ac"], False),
        ("abcd", "ab", [], False),
        ("abcde", "", [a + b for a in "abcde" for b in "abcde" if a != b and frozenset(a + b) not in RING], True),
    ],
)
def test_quorum_needs_one_node_with_two_way_links_to_a_majority(
    voters: str, down: str, cut: list[str], is_there: bool
) -> None:
    found = has_quorum(voters, lambda node: node not in down, lambda source, target: source + target not in cut)
    assert found is is_there


@pytest.mark.parametrize(
    ("up", "cut", "side"),
    [
        ("abcd", [], "abcd"),
        ("abc", [], "abc"),
        ("bcd", [], ""),
        ("abcd", ["da", "db", "dc"], "abc"),
        ("abcd", ["ab", "ac", "ad"], "a"),
        ("abcd", ["ad"], "abcd"),
        ("abcd", ["ab", "cd"], "abcd"),
        ("abcd", ["ac", "ad", "bd"], ""),
    ],
)
def test_partition_side_is_connected_through_one_relay_and_isolated_from_other_nodes(
    up: str, cut: list[str], side: str
) -> None:
    assert partition_side_of("a", list(up), lambda a, b: a + b not in cut) == set(side)


@pytest.mark.parametrize(
    ("side", "voters", "replica_count", "is_enough"),
    [
        ("abd", ["abcde", "abc", "bde"], 3, True),
        ("abd", ["abcde", "abc", "cde"], 3, False),
        ("ab", ["abcde", "abc"], 3, False),
        ("abe", ["abcde", "abcd"], 3, False),
        ("bcde", ["abcde", "abc"], 2, False),
    ],
)
def test_partition_side_needs_a_majority_of_every_group_including_moving_ones(
    side: str, voters: list[str], replica_count: int, is_enough: bool
) -> None:
    assert has_majority_of_all_groups(frozenset(side), dict(enumerate(voters)), replica_count) is is_enough
