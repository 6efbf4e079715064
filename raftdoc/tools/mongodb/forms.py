"""Translates the options and the indexes of a collection, as MongoDB lists them, and reports those that do not fit."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from raftdoc.document.names import parse_collection_name
from raftdoc.errors import InvalidRequest, RaftdocError
from raftdoc.gateway.codec.values import bson_to_json
from raftdoc.gateway.options.collection_options import CREATE_OPTION_TYPES, parse_create_options
from raftdoc.gateway.options.index_specifications import parse_specification, translate_index_specification
from raftdoc.gateway.options.search_indexes import DEFAULT_TYPE, parse_search_index_model
from raftdoc.gateway.options.time_series import BUCKETS_PREFIX
from raftdoc.limits import INDEXES_MAX
from raftdoc.query.collections.options import build_initial_options, check_options
from raftdoc.query.indexes.definition import ID_INDEX_NAME
from raftdoc.query.values.collation import is_simple
from raftdoc.tools.backup.definitions import to_listed_form
from raftdoc.tools.backup.manifest import StoredCollection

VALIDATION_OPTIONS: Final = ("validator", "validationLevel", "validationAction")
STORAGE_OPTIONS: Final = frozenset({"autoIndexId", "flags", "recordIdsReplicated", "recordPreImages", "temp"})
"""Options that only affect how MongoDB stores or replicates a collection. They are ignored."""
SIMPLE_COLLATION: Final = {"locale": "simple"}
TIME_INDEX_NAME: Final = "raftdoc_copy_time"


class MongoCollectionInfo(NamedTuple):
    """A collection or a view as `listCollections` and `listIndexes` describe it."""

    name: str
    options: Mapping[str, Any]
    indexes: Sequence[Mapping[str, Any]] = ()
    search_indexes: Sequence[Mapping[str, Any]] = ()


class TranslatedCollection(NamedTuple):
    collection: StoredCollection | None
    """The collection without its misfits. None if the collection itself does not fit."""
    misfits: list[str]


def is_internal(name: str) -> bool:
    """Return whether a collection is MongoDB's own storage of views, time series or profiles."""
    return name in ("system.views", "system.profile") or name.startswith((BUCKETS_PREFIX, "system.resharding."))


def is_view(collection: StoredCollection) -> bool:
    return "view_on" in collection.options


def is_capped(collection: StoredCollection) -> bool:
    return "cap_bytes" in collection.options


def is_time_series(collection: StoredCollection) -> bool:
    return "time_series" in collection.options


def with_time_index(collection: StoredCollection) -> StoredCollection:
    """Return a collection with the index by which a time series is compared. The finished copy does not have it."""
    if not is_time_series(collection) or "expire_after_s" in collection.options:
        # Expiry has an index on the time field.
        return collection
    fields = {collection.options["time_series"]["time_field"]: 1}
    if len(collection.indexes) == INDEXES_MAX or any(index["fields"] == fields for index in collection.indexes):
        return collection
    index = {"name": TIME_INDEX_NAME, "fields": fields, "unique": False, "sparse": False}
    return collection._replace(indexes=[*collection.indexes, index])


def translate_collection(listed: MongoCollectionInfo, now_ms: int) -> TranslatedCollection:
    """Translate the options and indexes of a collection to raftdoc's."""
    misfits = []
    try:
        if parse_collection_name(listed.name).startswith("system."):
            raise InvalidRequest("raftdoc has no system collections")
        options = _translate_options(
            {name: value for name, value in listed.options.items() if name not in VALIDATION_OPTIONS}, now_ms
        )
    except RaftdocError as error:
        return TranslatedCollection(
            None, [f"the whole {'view' if 'viewOn' in listed.options else 'collection'}: {error.detail}"]
        )
    try:
        options = _translate_options(listed.options, now_ms)
    except RaftdocError as error:
        misfits.append(f"its validator: {error.detail}")
    translations: list[tuple[str, Callable[[], dict[str, Any] | None]]] = [
        *((each["name"], partial(_translate_index, each, options.get("collation"))) for each in listed.indexes),
        *((each["name"], partial(_translate_search_index, each)) for each in listed.search_indexes),
    ]
    indexes: dict[str, dict[str, Any]] = {}
    for name, translate in translations:
        try:
            if (specification := translate()) is not None:
                _add_index(indexes, specification)
        except RaftdocError as error:
            misfits.append(f"the index {name}: {error.detail}")
    return TranslatedCollection(StoredCollection(listed.name, 0, options, [*indexes.values()], 0, 0, ""), misfits)


def _translate_options(given: Mapping[str, Any], now_ms: int) -> dict[str, Any]:
    if unknown := sorted(given.keys() - CREATE_OPTION_TYPES.keys() - STORAGE_OPTIONS - {"collation"}):
        raise InvalidRequest(f"raftdoc has no option {unknown[0]}")
    options = parse_create_options(dict(given), now_ms)
    check_options(options)
    return build_initial_options(options | {"sorted_meta": "metaField" in given.get("timeseries", ())})


def _translate_index(given: Mapping[str, Any], default: object) -> dict[str, Any] | None:
    """Return the specification of an index, or None for the `_id` index. `default` is the collection's collation."""
    if given["name"] == ID_INDEX_NAME or given.get("clustered"):
        return None
    # An index that is listed without a collation has the simple collation, not that of its collection.
    specification = translate_index_specification({"collation": SIMPLE_COLLATION, **given})
    if specification is not None and default is None and is_simple(specification["collation"]):
        del specification["collation"]
    return specification


def _translate_search_index(given: Mapping[str, Any]) -> dict[str, Any]:
    definition = bson_to_json(given["latestDefinition"])
    return parse_search_index_model(
        {"name": given["name"], "type": given.get("type", DEFAULT_TYPE), "definition": definition}
    )


def _add_index(indexes: dict[str, dict[str, Any]], specification: dict[str, Any]) -> None:
    """Add an index in the form in which a node lists it, so that an unchanged index is never rebuilt."""
    index = to_listed_form(parse_specification(specification).to_specification())
    if index["name"] in indexes:
        raise InvalidRequest("another index has this name")
    if len(indexes) == INDEXES_MAX:
        raise InvalidRequest(f"a collection can have at most {INDEXES_MAX} indexes besides _id")
    indexes[index["name"]] = index
