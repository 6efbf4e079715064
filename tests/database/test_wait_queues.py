"""The queues for contended keys, against a model of who may have a turn."""

from __future__ import annotations

from itertools import combinations
from random import Random

import pytest

from raftdoc.database.wait_queues import QueuePlace, WaitQueues


@pytest.mark.parametrize("seed", range(5))
def test_a_place_gets_its_turn_exactly_when_no_holder_and_no_older_place_wants_its_keys(seed: int) -> None:
    random, queues, places = Random(seed), WaitQueues(), list[QueuePlace]()
    for _ in range(300):
        holders = [place for place in places if place.has_turn.is_set()]
        if places and random.random() < 0.45:
            queues.leave(places.pop(random.randrange(len(places))))
        else:
            places.append(queues.join(random.sample(range(6), random.randint(1, 3)), (random.randrange(20),)))
        by_age = sorted(places, key=lambda place: (place not in holders, place.age))
        blocked = {later for earlier, later in combinations(by_age, 2) if earlier.keys.keys() & later.keys.keys()}
        assert {place for place in places if not place.has_turn.is_set()} == blocked
    for place in places:
        queues.leave(place)
    assert not queues
