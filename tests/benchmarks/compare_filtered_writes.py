"""Compare the CPU time of uncontended writes by filter between this checkout of raftdoc and another one.

    python -m tests.benchmarks.compare_filtered_writes ../before [--shards 4]

The method is that of `compare_requests`. Every filter has an index, and the requests come from PyMongo.
"""

from __future__ import annotations

import argparse
import random
import secrets
from pathlib import Path
from typing import Any, Final

from pymongo import MongoClient

from .compare_requests import Calls, Side, add_row_arguments, compare_nodes
from .machine import Machine, argument_parser, run
from .measure_gateway import FIELDS, KNOWN
from .systems import SingleNodeRaftdoc

ADD: Final = {"$inc": {"a": 1}}


def users(side: Side) -> Any:
    return side.orders.database.users


def known(field: str) -> dict[str, Any]:
    return {field: random.randrange(KNOWN)}


def new(field: str) -> dict[str, Any]:
    return {field: secrets.token_hex(8)}


CALLS: Final[Calls] = {
    "update": (5, lambda side: users(side).update_one(known("name"), ADD)),
    "update, no match": (5, lambda side: users(side).update_one(new("name"), ADD)),
    "upsert, match": (5, lambda side: users(side).update_one(known("name"), ADD, upsert=True)),
    "upsert, insert": (5, lambda side: users(side).update_one(new("name"), ADD, upsert=True)),
    "upsert, unique insert": (5, lambda side: side.orders.database.emails.update_one(new("email"), ADD, upsert=True)),
    "sorted claim": (
        5,
        lambda side: users(side).find_one_and_update({"is_due": True}, {"$inc": {"due": KNOWN}}, sort={"due": 1}),
    ),
}


def compare(machine: Machine, arguments: argparse.Namespace) -> None:
    settings = {"mongo_shards": arguments.shards}
    nodes = [
        SingleNodeRaftdoc(machine, arguments.checkout.resolve(), **settings),
        SingleNodeRaftdoc(machine, **settings),
    ]
    for node in nodes:
        shop = machine.enter_context(MongoClient[Any](node.mongo_uri)).shop
        shop.users.insert_many([{"name": number, "is_due": True, "due": number, **FIELDS} for number in range(KNOWN)])
        shop.users.create_index("name")
        shop.users.create_index(["is_due", "due"])
        shop.emails.create_index("email", unique=True)
    compare_nodes(machine, nodes, CALLS, arguments)


if __name__ == "__main__":
    parser = argument_parser(__doc__)
    parser.add_argument("checkout", type=Path, help="the folder of the other checkout, of 0.3.0 or later")
    parser.add_argument("--shards", type=int, default=1, help="of the database (1)")
    add_row_arguments(parser)
    run(compare, parser)
