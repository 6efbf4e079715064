"""The schemas of what nodes tell about themselves: a part of `schemas`."""

from __future__ import annotations

from typing import Final

from raftdoc.api.openapi.shapes import COUNT, COUNT_OR_NULL, TEXT, Schema, array_of, object_of, ref

_TEXT_OR_NULL: Final[Schema] = {"type": ["string", "null"]}
_UNREACHABLE: Final[Schema] = array_of(TEXT) | {"description": "The nodes that did not answer in time."}

DIAGNOSTIC_SCHEMAS: Final[dict[str, Schema]] = {
    "Health": object_of(
        {
            "status": {"enum": ["ok", "warning", "critical"]},
            "findings": array_of(ref("Finding")),
            "nodes": array_of(ref("NodeVitals")),
            "unreachable": _UNREACHABLE,
        }
    ),
    "Finding": object_of(
        {
            "severity": {"enum": ["critical", "warning", "notice"]},
            "code": TEXT | {"description": "The kind of thing that is wrong. It stays the same in later releases."},
            "text": TEXT | {"description": "What is wrong, in a sentence."},
            "help": TEXT | {"description": "What helps."},
            "node": _TEXT_OR_NULL,
            "group": COUNT_OR_NULL,
            "database": _TEXT_OR_NULL,
        }
    ),
    "NodeVitals": object_of(
        {
            "node": TEXT,
            "version": TEXT,
            "started_ms": COUNT_OR_NULL,
            "wall_ms": COUNT | {"description": "The clock of the node."},
            "memory_bytes": COUNT_OR_NULL,
            "disk_bytes": COUNT_OR_NULL | {"description": "What the node has on disk."},
            "disk_free_bytes": COUNT_OR_NULL,
            "disk_size_bytes": COUNT_OR_NULL | {"description": "The size of the file system that the data is on."},
            "clock_skew_ms": {"type": "integer", "description": "How far its clock is ahead of the others."},
        }
    ),
    "History": object_of(
        {
            "step_ms": COUNT,
            "nodes": array_of(ref("NodeHistory")),
            "unreachable": _UNREACHABLE,
        }
    ),
    "RequestsUnderway": object_of({"requests": array_of(ref("RequestUnderway")), "unreachable": _UNREACHABLE}),
    "RequestUnderway": object_of(
        {
            "id": TEXT | {"description": "The name by which it can be cancelled."},
            "node": TEXT,
            "operation": TEXT | {"description": "The id of the operation in this description."},
            "user": _TEXT_OR_NULL,
            "address": TEXT | {"description": "The client's."},
            "database": _TEXT_OR_NULL,
            "collection": _TEXT_OR_NULL,
            "started_ms": COUNT,
            "age_ms": COUNT,
            "docs_examined": COUNT_OR_NULL | {"description": "So far; null: it reads nothing on this node."},
            "keys_examined": COUNT_OR_NULL,
            "can_cancel": {"type": "boolean"},
        }
    ),
    "SlowSettings": object_of({"slow_ms": COUNT | {"description": "0: no request is."}}),
    "SlowSet": object_of({"slow_ms": COUNT, "unreachable": _UNREACHABLE}),
    "SlowRequests": object_of(
        {"slow_ms": COUNT, "requests": array_of(ref("SlowRequest")), "unreachable": _UNREACHABLE}
    ),
    "SlowRequest": object_of(
        {
            "id": TEXT,
            "request_id": TEXT | {"description": "Its `X-Request-Id`, which is in the log as well."},
            "node": TEXT,
            "operation": TEXT,
            "user": _TEXT_OR_NULL,
            "address": TEXT,
            "database": _TEXT_OR_NULL,
            "collection": _TEXT_OR_NULL,
            "started_ms": COUNT,
            "took_ms": {"type": "number"},
            "status": COUNT,
            "query": {
                "type": ["object", "null"],
                "description": "What was asked for. `?` stands for values that the caller may not read.",
            },
            "plan": {"type": ["object", "null"], "description": "As in `explain`."},
            "docs_examined": COUNT_OR_NULL,
            "keys_examined": COUNT_OR_NULL,
        }
    ),
    "IndexOverview": object_of({"indexes": array_of(ref("IndexUse")), "unreachable": _UNREACHABLE}),
    "IndexUse": object_of(
        {
            "database": TEXT,
            "collection": TEXT,
            "name": TEXT,
            "fields": {"type": "object"},
            "unique": {"type": "boolean"},
            "expire_after_s": COUNT_OR_NULL | {"description": "Null: the index deletes no documents."},
            "state": {"enum": ["building", "ready", "failed"]},
            "entry_count": COUNT_OR_NULL | {"description": "Null: the user may not read the whole collection."},
            "bytes": COUNT_OR_NULL | {"description": "About, and before compression; null: the same."},
            "use_count": COUNT | {"description": "The queries that have read it."},
            "last_used_ms": COUNT_OR_NULL,
            "since_ms": COUNT | {"description": "Since when all nodes count: the newest start of one of them."},
        }
    ),
    "NodeHistory": object_of(
        {
            "node": TEXT,
            "times_ms": array_of(COUNT) | {"description": "The end of each step."},
            "series": {
                "type": "object",
                "additionalProperties": array_of({"type": ["number", "null"]}),
                "description": "One number for each step, by the name of the series; null: there is none.",
            },
        }
    ),
}
