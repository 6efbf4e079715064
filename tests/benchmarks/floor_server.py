"""A server that does only the unavoidable work of the four queries of `compare_floor`.

    python -m tests.benchmarks.floor_server FOLDER PORT DOCUMENTS

It has raftdoc's libraries and its stored form: JSON documents and index entries in RocksDB. Each query is one straight
function, as a compiler would emit it. There are no users, limits, pauses, caches or planner, so this is a lower bound.
"""

from __future__ import annotations

import asyncio
import struct
import sys
from collections.abc import Iterator
from datetime import datetime, timedelta
from itertools import islice
from typing import Any

import bson
import orjson
import uvloop
from rocksdict import BlockBasedOptions, Cache, Options, Rdict

from . import shop_suite
from .machine import LOOPBACK

Document = dict[str, Any]
int32, number = struct.Struct("<i").pack, struct.Struct(">q").pack
OP_QUERY, OP_REPLY, OP_MSG = 2004, 1, 2013
HELLO = bson.encode({"ok": 1.0, "isWritablePrimary": True, "ismaster": True, "maxWireVersion": 21})
ELEMENT_NAMES = [b"\x03%d\0" % n for n in range(10_000)]
CURSOR_END = bson.encode({"id": bson.Int64(0), "ns": "shop.orders"})[4:]
REPLY_END = bson.encode({"ok": 1.0})[4:]
EPOCH, MS = datetime(1970, 1, 1), timedelta(milliseconds=1)

tables, options = BlockBasedOptions(), Options(raw_mode=True)
tables.set_block_cache(Cache(256 << 20))
options.set_block_based_table_factory(tables)
db = Rdict(sys.argv[1], options)


def newest_first(at: datetime) -> bytes:
    return number(2**62 - (at - EPOCH) // MS)


def load(count: int) -> None:
    for order in shop_suite.collections(count)["orders"]:
        id, at = number(order["_id"]), newest_first(order["at"])
        db[b"d" + id] = orjson.dumps(order | {"at": {"$date": (order["at"] - EPOCH) // MS}})
        db[b"c" + number(order["customer"]) + at + id] = b""
        db[b"s" + order["state"].encode() + b"\0" + at + id] = b""
        db[b"k" + order["coupon"].encode() + b"\0" + id] = b""
    db.flush()


def document_keys(entries: Any, prefix: bytes, start: bytes = b"") -> Iterator[bytes]:
    entries.seek(prefix + start)
    while entries.valid() and (key := entries.key()).startswith(prefix):
        yield b"d" + key[-8:]
        entries.next()


def to_bson(order: Document) -> bytes:
    order["at"] = bson.DatetimeMS(order["at"]["$date"])
    return bson.encode(order)


def of_customer(where: Document, limit: int) -> list[bytes]:
    keys = islice(document_keys(db.iter(), b"c" + number(where["customer"])), limit)
    return [to_bson(orjson.loads(text)) for text in db.get([*keys])]


def of_state(where: Document, limit: int) -> list[bytes]:
    keys = document_keys(db.iter(), b"s" + where["state"].encode() + b"\0", newest_first(where["at"]["$lte"]))
    country, found = where.get("address.country"), []
    while len(found) < limit and (texts := db.get([*islice(keys, 32 if country else limit)])):
        found += [order for order in map(orjson.loads, texts) if not country or order["address"]["country"] == country]
    return [*map(to_bson, found[:limit])]


def of_coupons(where: Document, limit: int) -> list[bytes]:
    entries = db.iter()
    keys = [
        key for each in sorted(where["coupon"]["$in"]) for key in document_keys(entries, b"k" + each.encode() + b"\0")
    ]
    return [bson.encode({"_id": order["_id"], "total": order["total"]}) for order in map(orjson.loads, db.get(keys))]


STATEMENTS = {"customer": of_customer, "state": of_state, "coupon": of_coupons}


class Connection(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self.transport, self.received = transport, b""

    def data_received(self, data: bytes) -> None:
        message = self.received = self.received + data
        if len(message) < 16 or len(message) < int.from_bytes(message[:4], "little"):
            return
        self.received = b""
        if message[12:16] == int32(OP_QUERY):
            reply = int32(OP_REPLY) + bytes(16) + int32(1) + HELLO
        else:
            reply = int32(OP_MSG) + bytes(5) + self.run(bson.decode(message[21:]))
        self.transport.write(int32(12 + len(reply)) + int32(1) + message[4:8] + reply)

    def run(self, command: Document) -> bytes:
        if "find" not in command:
            return HELLO
        documents = STATEMENTS[next(iter(command["filter"]))](command["filter"], command.get("limit", 0))
        array = b"".join([part for pair in zip(ELEMENT_NAMES, documents, strict=False) for part in pair])
        cursor = b"\x04firstBatch\0" + int32(len(array) + 5) + array + b"\0" + CURSOR_END
        body = b"\x03cursor\0" + int32(len(cursor) + 4) + cursor + REPLY_END
        return int32(len(body) + 4) + body


async def serve(port: int) -> None:
    server = await asyncio.get_running_loop().create_server(Connection, LOOPBACK, port)
    await server.serve_forever()


if __name__ == "__main__":
    load(int(sys.argv[3]))
    uvloop.run(serve(int(sys.argv[2])))
