"""The state of a group's collections when a layout ended, stored in the META record `inventory/LAYOUT`.

A backup of the old layout ends at the switch, and uses these options, indexes and digests no matter how much later it
is taken. Other backups end at an inventory of the current state.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgpack
import orjson

from raftdoc.document import encode_json
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.outcome import CollectionInfo


class InventoryIndex(NamedTuple):
    specification: bytes
    """JSON."""
    name: str
    state: str
    created_ms: int


class InventoryCollection(NamedTuple):
    info: CollectionInfo
    indexes: tuple[InventoryIndex, ...]


def inventory_name(layout: int) -> str:
    return f"inventory/{layout}"


def encode_inventory(collections: Mapping[str, Collection]) -> bytes:
    encoded: bytes = msgpack.packb([_fields_of(collections[name]) for name in sorted(collections)])
    return encoded


def _fields_of(collection: Collection) -> tuple[object, ...]:
    definitions = [(index.definition, index.created_ms) for index in collection.indexes]
    indexes = [(encode_json(each.to_specification()), each.name, each.state, ms) for each, ms in definitions]
    *counts, _, digest = collection.info()
    return counts, collection.options, digest, indexes


def decode_inventory(encoded: bytes) -> list[InventoryCollection]:
    listed = []
    for (name, id_, created_ms, count, byte_count), options, digest, indexes in msgpack.unpackb(encoded):
        info = CollectionInfo(name, id_, created_ms, count, byte_count, orjson.loads(options), digest)
        listed.append(InventoryCollection(info, tuple([InventoryIndex(*each) for each in indexes])))
    return listed
