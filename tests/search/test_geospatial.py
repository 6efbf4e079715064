"""A geospatial index finds the same documents as a full scan, however far the index lags."""

from __future__ import annotations

import math
from random import Random

import orjson
import pytest

from raftdoc.errors import InvalidQuery, NotIndexable
from raftdoc.limits import APPLY_EFFORT_US_MAX
from raftdoc.query.filters.filter import parse_filter
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.work import IndexingBudget
from raftdoc.query.reads.prefixes import find_result_prefix
from raftdoc.query.reads.requests import parse_aggregate, parse_find
from raftdoc.search import geospatial, point_arrays
from raftdoc.statemachine import commands
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.effort import EffortExceeded
from tests.query.test_geometry import line, point, polygon, square
from tests.search.lagging import LaggingIndexMachine
from tests.statemachine.histories import KEYS, MachineRunner
from tests.support.long import long_case

PLACES = [(180, -17), (40, 88), (0, 0), (-70, -88)]
DISTANCE = {"$meta": "geoNearDistance"}


def _random_position(random, place):
    """Return a position near `place`. Most lie on a grid, to produce equal distances and points on edges."""
    draw = random.randint if random.random() < 0.7 else random.uniform
    return [(place[0] + draw(-4, 4) + 180) % 360 - 180, place[1] + draw(-2, 2)]


def _random_square(random, place):
    (west, _), size = _random_position(random, place), random.choice([1, 2, 4])
    return square(west, place[1] - 1, (west + size + 180) % 360 - 180, place[1] + 1)


def _random_geometry(random, place):
    if random.random() < 0.7:
        return random.choice([list, lambda pair: point(*pair)])(_random_position(random, place))
    a, b, ring = _random_position(random, place), _random_position(random, place), _random_square(random, place)
    return random.choice(
        [{"type": "MultiPoint", "coordinates": [a, b]}, polygon(ring), line(ring[0], ring[2], a), None]
    )


def _random_document(random, id_, is_flat):
    make = _random_position if is_flat else _random_geometry
    stops = [{"at": make(random, random.choice(PLACES))} for _ in range(random.choice([0, 1, 1, 1, 1, 2]))]
    return {"_id": id_, "stops": stops, **random.choice([{"k": 0}, {"k": 1.0}, {"k": [1, 2]}, {}])}


def _random_region(random):
    place = random.choice(PLACES)
    a, b, c = [_random_position(random, place) for _ in range(3)]
    many = {
        "type": "MultiPolygon",
        "coordinates": [polygon(_random_square(random, each))["coordinates"] for each in PLACES],
    }
    areas = [
        {"$geometry": polygon(_random_square(random, place))},
        {"$geometry": many},
        {"$centerSphere": [a, math.pi / 90]},
    ]
    flat = [{"$box": [a, b]}, {"$center": [a, 2]}, {"$polygon": [a, b, c]}]
    touched = [*areas, {"$geometry": point(*a)}, {"$geometry": line(*_random_square(random, place))}]
    return random.choice([{"$geoWithin": random.choice(areas + flat)}, {"$geoIntersects": random.choice(touched)}])


def _random_near_condition(random, is_flat):
    pair = _random_position(random, random.choice(PLACES))
    degrees = random.choice([{}, {"$maxDistance": 2}, {"$minDistance": 1, "$maxDistance": 100}])
    if random.random() < 0.4:
        return {"$nearSphere": pair, **{name: math.radians(each) for name, each in degrees.items()}}
    metres = {name: 111_000 * each for name, each in degrees.items()}
    return {"$near": pair, **degrees} if is_flat else {"$near": {"$geometry": point(*pair), **metres}}


@pytest.mark.usual_cases(2)
@pytest.mark.parametrize("seed", [*range(4), *map(long_case, range(4, 16))])
def test_geospatial_search_matches_a_full_scan_while_the_index_lags(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(geospatial, "BLOCK_ITEMS", 2)
    monkeypatch.setattr(geospatial, "BLOCKS_PER_STEP", 3)
    monkeypatch.setattr(point_arrays, "PAIRS_PER_STEP", 5)
    random, is_flat, stored = Random(seed), seed % 2 == 1, {}
    world = LaggingIndexMachine(tmp_path, {"fields": {"stops.at": "2d" if is_flat else "2dsphere", "k": 1}})
    for _ in range(10):
        for id_ in random.sample(range(70), 12):
            stored[id_] = _random_document(random, id_, is_flat)
            assert world.put(stored[id_]).is_ok
        world.delete(stored.pop(random.choice([*stored]))["_id"])
        if random.random() < 0.7:
            world.build()
        for condition in (_random_region(random), _random_region(random), _random_near_condition(random, is_flat)):
            filter = {"stops.at": condition, **random.choice([{}, {}, {"k": 1}, {"k": {"$in": [None, 2]}}])}
            plain = parse_filter(filter, may_search=True)
            expected = [each for _, each in sorted(stored.items()) if plain.matches(each)]
            if plain.near_node is not None:
                nearest = plain.near_node.nearness.find_nearest
                expected.sort(key=lambda each: nearest(each, ("stops", "at"), lambda _: None)[0])
            assert world.find({"filter": filter, "limit": 9}) == expected, filter
            count = world.run_query("count", {"filter": filter})
            assert (count.members["count"], count.stats.index_name) == (len(expected), world.definition.name)


def make_grid_collection(folder, fields):
    documents = [{"_id": n, "k": n % 10, "at": point(n % 20, n // 20)} for n in range(400)]
    return LaggingIndexMachine(folder, {"fields": fields}, documents)


def geo_near(**members):
    return {"$geoNear": {"near": point(0, 0), **members}}


def test_geo_near_with_a_limit_and_count_fetch_no_extra_documents(tmp_path):
    world = make_grid_collection(tmp_path, {"k": 1, "at": "2dsphere"})
    stages = [geo_near(query={"k": 3}, distanceField="m"), {"$limit": 3}]
    assert [each["_id"] for each in world.aggregate(*stages)] == [3, 23, 43]
    assert world.run_query("aggregate", {"pipeline": stages}).stats.documents_examined == 3
    within = {"at": {"$geoWithin": {"$geometry": polygon(square(0.5, 0.5, 10.5, 5.5))}}}
    count = world.run_query("count", {"filter": within})
    assert (count.members, count.stats.documents_examined) == ({"count": 50}, 0)
    assert world.run_query("count", {"filter": within | {"_id": 21}}).stats.index_name is None


def test_a_row_filter_applies_before_ranks_limits_and_counts(tmp_path):
    world, fives = make_grid_collection(tmp_path, {"at": "2dsphere"}), parse_filter({"k": 5})
    assert [each["_id"] for each in world.aggregate(geo_near(), {"$limit": 2}, row_filter=fives)] == [5, 25]
    for condition in ({"$near": point(0, 0)}, {"$geoWithin": {"$box": [[0, 0], [20, 20]]}}):
        assert world.run_query("count", {"filter": {"at": condition}}, row_filter=fives).members == {"count": 40}


def test_geo_near_returns_the_distance_and_the_nearest_location(tmp_path):
    document = {"_id": 1, "a": [1], "at": [[9, 9], [3, 4]]}
    world = LaggingIndexMachine(tmp_path, {"fields": {"at": "2d"}}, [document])
    stage = geo_near(near=[0, 0], distanceField="a.b", includeLocs="c", distanceMultiplier=2)
    assert world.aggregate(stage, {"$set": {"d": DISTANCE}}) == [document | {"a": {"b": 10.0}, "c": [3, 4], "d": 5.0}]
    body = {"filter": {"at": {"$near": [0, 0]}}, "projection": {"_id": 1, "d": DISTANCE}}
    assert world.find(body) == [{"_id": 1, "d": 5.0}]


def test_a_partial_index_serves_only_filters_with_its_condition(tmp_path):
    documents = [{"_id": 1, "k": 1, "at": [1, 1]}, {"_id": 2, "at": [0, 0]}, {"_id": 3, "at": "unknown"}]
    world = LaggingIndexMachine(tmp_path, {"fields": {"at": "2dsphere"}, "partial": {"k": 1}}, documents)
    assert world.find({"filter": {"at": {"$geoWithin": {"$center": [[0, 0], 2]}}}}) == documents[:2]
    assert world.aggregate(geo_near(query={"k": 1})) == documents[:1]
    with pytest.raises(InvalidQuery, match="unable to find index"):
        world.aggregate(geo_near())


def test_self_intersecting_polygon_is_rejected_on_write(tmp_path):
    world = LaggingIndexMachine(tmp_path, {"fields": {"at": "2dsphere"}}, [{"_id": 1, "at": [0, 0]}])
    assert not world.put({"_id": 1, "at": polygon([[0, 0], [2, 2], [2, 0], [0, 2]])}).is_ok
    assert world.aggregate(geo_near()) == [{"_id": 1, "at": [0, 0]}]


def test_large_polygon_is_validated_off_the_loop_and_only_when_it_changes(tmp_path):
    ring = [[math.cos(n / 200), math.sin(n / 200)] for n in (*range(1000), 0)]
    world = LaggingIndexMachine(tmp_path, {"fields": {"at": "2dsphere"}})

    def put_on_the_loop(**members):
        machine = DatabaseMachine(world.runner.engine, KEYS, effort_max=APPLY_EFFORT_US_MAX)
        return MachineRunner(machine).run_one(
            commands.put("c", 1, orjson.dumps({"_id": 1, "at": polygon(ring), **members}))
        )

    with pytest.raises(EffortExceeded):
        put_on_the_loop()
    assert world.put({"_id": 1, "at": polygon(ring)}).is_ok
    assert put_on_the_loop(name="pond").is_ok


def test_read_set_of_a_near_query_is_not_narrowed_to_an_id_prefix():
    assert find_result_prefix(parse_find({"filter": {"at": {"$near": [0, 0]}}}), 3) is None
    assert find_result_prefix(parse_aggregate({"pipeline": [geo_near(), {"$limit": 3}]}), None) is None


def test_suspended_index_still_rejects_invalid_geometry():
    index = parse_index_definition({"fields": {"at": "2dsphere"}, "collation": {"locale": "en"}})
    assert index.is_suspended
    with pytest.raises(NotIndexable, match="no valid shape"):
        index.create_key_maker().build_entries({"at": [200, 0]}, IndexingBudget(20))
