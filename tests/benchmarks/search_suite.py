"""Places with a description, searched by words and by distance. A suite of `compare_mongodb`."""

from __future__ import annotations

from collections.abc import Callable
from itertools import accumulate, product
from random import Random
from typing import Any, Final

from .shop_suite import find, pipeline

PLACES: Final = "places"
CITIES: Final = [(13.40, 52.52), (-73.99, 40.73), (139.69, 35.69), (-46.63, -23.55), (179.98, -16.8)]
SYLLABLES: Final = ["ba", "ko", "mu", "ti", "ra", "zo", "vi", "nu", "po", "da"]
WORDS: Final = [*map("".join, product(SYLLABLES, repeat=4))]
"""By their frequencies, which follow Zipf's law."""
SQUARE: Final = [[13.3, 52.45], [13.5, 52.45], [13.5, 52.55], [13.3, 52.55], [13.3, 52.45]]
INDEXES: Final = [(PLACES, [("text", "text")]), (PLACES, [("where", "2dsphere")])]


def collections(count: int) -> dict[str, list[dict[str, Any]]]:
    random, weights = Random(3), [*accumulate(1 / rank for rank in range(1, len(WORDS) + 1))]
    places = []
    for id in range(count):
        east, north = random.choice(CITIES)
        where = point((random.gauss(east, 0.2) + 180) % 360 - 180, random.gauss(north, 0.15))
        text = " ".join(random.choices(WORDS, cum_weights=weights, k=random.randint(10, 60)))
        places.append({"_id": id, "kind": random.randrange(20), "text": text, "where": where})
    return {PLACES: places}


def point(east: float, north: float) -> dict[str, Any]:
    return {"type": "Point", "coordinates": [east, north]}


def text(search: str) -> dict[str, Any]:
    return {"$text": {"$search": search}}


def every(search: str) -> Callable[[Any], Any]:
    return find(text(search), {"_id": 1}, fields={"_id": 1}, of=PLACES)


def best(search: str) -> Callable[[Any], Any]:
    ranked = {"$project": {"score": {"$meta": "textScore"}}}, {"$sort": {"score": -1, "_id": 1}}
    return pipeline({"$match": text(search)}, *ranked, {"$limit": 10}, of=PLACES)


def count_of(filter: dict[str, Any]) -> Callable[[Any], Any]:
    return lambda db: db[PLACES].count_documents(filter)


ROWS: Final[dict[str, Callable[[Any], Any]]] = {
    "text: a rare word": every(WORDS[7000]),
    "text: best ten of a common word": best(WORDS[20]),
    "text: best ten of three words": best(f"{WORDS[50]} {WORDS[400]} {WORDS[3000]}"),
    "text: a phrase": every(f'"{WORDS[30]} {WORDS[11]}"'),
    "text: count, without another word": count_of(text(f"{WORDS[100]} -{WORDS[10]}")),
    "geo: twenty nearest": find(
        {"where": {"$near": {"$geometry": point(*CITIES[1])}}}, {}, 20, fields={"_id": 1}, of=PLACES
    ),
    "geo: nearest of a kind, at the date line": pipeline(
        {"$geoNear": {"near": point(*CITIES[4]), "distanceField": "m", "query": {"kind": 3}}},
        {"$limit": 10},
        {"$project": {"m": {"$round": ["$m", 0]}}},
        of=PLACES,
    ),
    "geo: count in a polygon": count_of(
        {"where": {"$geoWithin": {"$geometry": {"type": "Polygon", "coordinates": [SQUARE]}}}}
    ),
}
