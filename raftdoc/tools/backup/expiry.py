"""The TTL rules of a collection: which documents they delete, and how a restore suspends them."""

from __future__ import annotations

from typing import Any

from raftdoc.client.call import encode_path_segment
from raftdoc.client.exchange import encode_last_segment
from raftdoc.database.backups.options import SECOND_MS
from raftdoc.query.expressions.calendar import tagged_date
from raftdoc.tools.backup.manifest import StoredCollection
from raftdoc.tools.console import print_error


def _list_rules(collection: StoredCollection) -> list[tuple[str, dict[str, Any]]]:
    """Return the date field of each TTL rule, with the index or the collection options that define the rule."""
    options = collection.options
    rules = [(next(iter(index["fields"])), index) for index in collection.indexes if "expire_after_s" in index]
    if "expire_after_s" in options:
        rules.append((options["time_series"]["time_field"] if "time_series" in options else "_id", options))
    return rules


def expiry_filters(collection: StoredCollection, now_ms: int) -> list[dict[str, Any]]:
    """Return a filter for each TTL rule of a collection. It matches the documents that have expired by a time."""
    filters = []
    for field, rule in _list_rules(collection):
        latest = tagged_date(now_ms - rule["expire_after_s"] * SECOND_MS, "")
        filters.append({"$and": [rule.get("partial", {}), {field: {"$lte": latest}}]})
    return filters


def plan_expiry(database: str, collection: StoredCollection, *, suspends: bool) -> StoredCollection:
    """Warn of the TTL rules of a collection that is about to be restored, and return the definition to restore.

    With `suspends`, the rules are removed, and the message has the request that resumes each. A TTL index becomes an
    ordinary one, so queries can use it meanwhile, and resuming needs no build.
    """
    for field, rule in _list_rules(collection):
        seconds = rule["expire_after_s"]
        path = f"/v1/dbs/{encode_path_segment(database)}/collections/{encode_path_segment(collection.name)}"
        if rule is not collection.options:
            path += f"/indexes/{encode_last_segment(rule['name'], 'name_type')}"
        print_error(
            f'expiry in {collection.name} will be suspended. To resume it: PATCH {path} {{"expire_after_s": {seconds}}}'
            if suspends
            else f"restored documents of {collection.name} expire immediately if {field} is over {seconds} seconds "
            "old. To keep them, restore with --suspend-expiry"
        )
    if not suspends:
        return collection
    options, *indexes = (
        {name: value for name, value in each.items() if name != "expire_after_s"}
        for each in (collection.options, *collection.indexes)
    )
    return collection._replace(options=options, indexes=indexes)
