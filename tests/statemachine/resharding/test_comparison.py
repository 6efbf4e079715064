"""The incremental comparison of old and new shards agrees with one recomputed from scratch."""

from __future__ import annotations

from itertools import product
from random import Random

from raftdoc.ids import GroupId, Index
from raftdoc.statemachine.resharding.comparison import SplitComparison
from raftdoc.statemachine.resharding.survey import CollectionShare, ModificationTracker
from raftdoc.statemachine.staging import DIGEST_MASK

OLD, NEW = (GroupId(1), GroupId(2)), (GroupId(3), GroupId(4))
Holdings = dict[tuple[GroupId, str], CollectionShare]


def totals(holdings: Holdings, groups: tuple[GroupId, ...]) -> dict[tuple[int, str], tuple[int, int, int]]:
    sums: dict[tuple[int, str], tuple[int, int, int]] = {}
    for (group, name), each in holdings.items():
        if group in groups:
            count, size, digest = sums.get((each.id, name), (0, 0, 0))
            digest = (digest + int(each.digest, 16)) & DIGEST_MASK
            sums[each.id, name] = count + each.document_count, size + each.document_bytes, digest
    return sums


def test_a_collection_differs_exactly_if_its_totals_differ() -> None:
    random, comparison, holdings = Random(1), SplitComparison(OLD), Holdings()
    contents = [(0, 0, "0"), (1, 0, "0"), (0, 1, "0"), (0, 0, "1"), (0, 0, f"{DIGEST_MASK:x}")]
    results = set()
    for _ in range(3000):
        group, name = random.choice(OLD + NEW), random.choice("ab")
        holding = CollectionShare(random.choice([1, 1, 1, 2]), name, *random.choices(contents, [9, 1, 1, 1, 1])[0], ())
        holdings[group, name] = holding
        if random.random() < 0.3:
            del holdings[group, name]
        comparison.update(group, name, holdings.get((group, name)))
        differing = [name for (_, name), _ in totals(holdings, OLD).items() ^ totals(holdings, NEW).items()]
        assert comparison.find_differing_collection() == min(differing, default=None)
        assert sorted(comparison.collection_names(group)) == sorted(name for each, name in holdings if each == group)
        results.add(comparison.find_differing_collection())
    assert results == {None, "a", "b"}


def test_an_index_is_pending_unless_it_is_ready_or_has_failed_in_an_old_group() -> None:
    comparison = SplitComparison(OLD)
    for old, new in product([None, "ready", "building", "failed"], repeat=2):
        for group, state in ((OLD[0], old), (NEW[0], new)):
            indexes = () if state is None else (("by_n", state, f"in {group}"),)
            comparison.update(group, "a", CollectionShare(1, "a", 0, 0, "0", indexes))
        assert comparison.failed_indexes() == ({(1, "by_n"): "in 1"} if old == "failed" else {})
        pending = [state for state in (old, new) if state == "building" or (state == "failed" and old != "failed")]
        assert [state for _, _, state in comparison.pending_indexes()] == pending


def test_modifications_list_the_collections_that_changed_after_an_index() -> None:
    random, modifications, last = Random(1), ModificationTracker(Index(3)), dict[str, int]()
    for index in range(4, 20):
        names = random.sample("abcd", random.randrange(3))
        modifications.record(names, Index(index))
        last |= dict.fromkeys(names, index)
        for since in range(3, index + 1):
            assert sorted(modifications.modified_since(Index(since))) == sorted(
                name for name in last if last[name] > since
            )
    assert modifications.modified_since(Index(2)) is None


def test_dropped_collections_do_not_accumulate_in_the_comparison() -> None:
    comparison, sizes = SplitComparison(OLD), set()
    for id in range(1, 4):
        for holding in (CollectionShare(id, f"c{id}", 1, 1, "1", (("by_n", "building", ""),)), None):
            for group in OLD + NEW:
                comparison.update(group, f"c{id}", holding)
        sizes.add(sum(map(len, vars(comparison).values())))
    assert len(sizes) == 1
