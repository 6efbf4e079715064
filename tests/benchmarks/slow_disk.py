"""A slow disk for the servers of a comparison, and a collection to put on it. The page cache would hide a real one."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import bson
import pymongo
from bson.raw_bson import RawBSONDocument

from .machine import Machine, find_program, output_of

WORDS: Final = [f"{random.Random(number).getrandbits(40):x}" for number in range(5000)]
BATCH_DOCUMENTS: Final = 2000
DOCUMENTS_PER_USER: Final = 20

Call = Callable[[Any], Awaitable[Any]]


class SlowDisk:
    """Servers that start with `variables` wait for each read of a table file, inside `enabled`. Needs a C compiler."""

    def __init__(self, machine: Machine, read_us: int) -> None:
        folder = machine.folder()
        library, self._switch = folder / "slow_disk.so", folder / "enabled"
        source = Path(__file__).with_suffix(".c")
        output_of([find_program("cc"), "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"])
        self.variables = {
            "LD_PRELOAD": str(library),
            "SLOW_DISK_US": str(read_us),
            "SLOW_DISK_SWITCH": str(self._switch),
        }

    @contextmanager
    def enabled(self) -> Iterator[None]:
        self._switch.touch()
        try:
            yield
        finally:
            self._switch.unlink()


def load_collection(machine: Machine, uris: Sequence[str], count: int) -> None:
    """Fill `cold.c` of each system with the same documents of about 700 bytes, and index `user` and `key`."""
    draw = random.Random(5)
    collections = [machine.enter_context(pymongo.MongoClient(uri)).cold.c for uri in uris]

    def generate(number: int) -> RawBSONDocument:
        fields = {"user": draw.randrange(count // DOCUMENTS_PER_USER), "key": draw.randbytes(8).hex(), "n": 0}
        return RawBSONDocument(bson.encode({"_id": number, **fields, "body": " ".join(draw.choices(WORDS, k=55))}))

    for first in range(0, count, BATCH_DOCUMENTS):
        batch = [*map(generate, range(first, min(first + BATCH_DOCUMENTS, count)))]
        for collection in collections:
            collection.insert_many(batch, ordered=False)
    for collection in collections:
        collection.create_index("user")
        collection.create_index("key", unique=True)


def list_random_calls(count: int) -> dict[str, Call]:
    """Return operations by name, each on random documents of that collection."""

    def draw_user() -> int:
        return random.randrange(count // DOCUMENTS_PER_USER)

    return {
        "find by id": lambda c: c.find_one({"_id": random.randrange(count)}),
        "a user's 20 documents": lambda c: c.find({"user": draw_user()}).to_list(),
        "update by id": lambda c: c.update_one({"_id": random.randrange(count)}, {"$inc": {"n": 1}}),
        "insert under a unique index": lambda c: c.insert_one({"user": draw_user(), "key": random.randbytes(8).hex()}),
    }
