"""The schemas of bodies, as JSON Schema 2020-12: part of the OpenAPI description."""

from __future__ import annotations

from typing import Final

from raftdoc import errors, limits
from raftdoc.api.openapi.access_schemas import ACCESS_SCHEMAS
from raftdoc.api.openapi.backup_schemas import BACKUP_SCHEMAS
from raftdoc.api.openapi.diagnostic_schemas import DIAGNOSTIC_SCHEMAS
from raftdoc.api.openapi.feed_schemas import FEED_SCHEMAS
from raftdoc.api.openapi.file_schemas import FILE_SCHEMAS
from raftdoc.api.openapi.query_schemas import QUERY_SCHEMAS
from raftdoc.api.openapi.shapes import COUNT, COUNT_OR_NULL, TEXT, Schema, array_of, object_of, ref
from raftdoc.api.openapi.write_schemas import WRITE_SCHEMAS
from raftdoc.api.protocol.errors import STATUS
from raftdoc.errors import CATALOGUE, MISSING

TIME_MS: Final[Schema] = COUNT | {"description": "Milliseconds since 1970, UTC."}
NODE: Final[Schema] = TEXT | {"description": "The id of a node."}
NODE_OR_NULL: Final[Schema] = {"type": ["string", "null"], "description": "The id of a node; null: unknown."}
VERSION: Final[Schema] = {
    "type": ["string", "null"],
    "description": "The release that it runs; null: unknown to the answering node.",
}
NODE_STATE: Final[Schema] = {
    "enum": ["joining", "member", "draining", "leaving", "removed"],
    "description": "The state of the node.",
}
_ADDRESSES: Final[Schema] = {
    "http": TEXT | {"description": "Its URL for clients."},
    "peer": TEXT | {"description": "Its address for other nodes, host:port."},
    "host": TEXT | {"description": "The machine on which it runs. If possible, replicas are on different machines."},
}
TAG: Final[Schema] = TEXT | {
    "description": "The entity tag, with its quotes, to be sent as If-Match.",
    "pattern": '^"[0-9a-f]+"$',
}


def codes() -> list[str]:
    """Return every code that a problem can have."""
    shown = [code for code, cls in CATALOGUE.items() if not issubclass(cls, errors.Fatal)]
    return sorted({*shown, *(f"{what}_not_found" for what in MISSING)})


def _problem_members() -> Schema:
    return {
        "type": TEXT | {"pattern": "^urn:raftdoc:problem:[a-z-]+$"},
        "title": TEXT,
        "status": {"enum": sorted(set(STATUS.values()))},
        "detail": TEXT,
        "code": {"enum": codes()},
        "retryable": {"type": "boolean", "description": "Whether the same request may succeed later."},
        "outcome": {
            "enum": ["applied", "not_applied", "unknown"],
            "description": "What happened to the write. This is always correct; unknown means that it cannot be known.",
        },
        "errors": array_of(
            object_of(
                {
                    "pointer": TEXT | {"description": "A JSON Pointer to the error."},
                    "line": {"type": "integer", "minimum": 1, "description": "The line of an NDJSON body."},
                    "code": {"enum": codes()},
                    "detail": TEXT,
                },
                optional=("pointer", "line", "code"),
            )
        ),
        "limit": COUNT | {"description": "The limit that the request exceeds."},
        "leader": NODE_OR_NULL,
        "first": COUNT | {"description": "The oldest change that is kept."},
        "mongo_code": COUNT | {"description": "The dialect's number for an error in a query."},
        "index": {
            "type": ["string", "null"],
            "description": "The index that refused the document; null: the id is taken.",
        },
        "key": TEXT | {"description": "The indexed values by path, as JSON."},
        "rule": TEXT | {"description": "The keyword of the schema that the document breaks: a JSON Pointer."},
        "node": NODE | {"description": "The node that answered."},
        "request_id": TEXT,
    }


_EXTRAS: Final = ("errors", "limit", "leader", "first", "mongo_code", "index", "key", "rule")

_INDEX_OPTIONS: Final[Schema] = {
    "name": TEXT,
    "fields": {
        "type": "object",
        "additionalProperties": {"enum": [1, -1]},
        "minProperties": 1,
        "maxProperties": limits.INDEX_FIELDS_MAX,
        "description": "Paths and their directions. The order matters.",
    },
    "unique": {"type": "boolean"},
    "sparse": {"type": "boolean", "description": "Whether documents without any of the fields are left out."},
    "partial": {"type": "object", "description": "The index only has documents that match this filter."},
    "expire_after_s": COUNT | {"description": "Documents are deleted when the date in the field is this old."},
}

_CHANGES_SETTINGS: Final[Schema] = {
    "keep": TEXT | {"description": "How long changes are kept: `90m`, `24h`, `7d`."},
    "old": {"type": "boolean", "description": "Whether the old documents are kept as well."},
}

_COLLECTION_OPTIONS: Final[Schema] = {
    "schema": {
        "type": ["object", "boolean", "null"],
        "description": "The JSON Schema for every document; null removes it.",
    },
    "on_violation": {
        "enum": ["refuse", "warn"],
        "description": "What happens to a document that breaks it: refuse, or write and report in Raftdoc-Violation.",
    },
}

_LOAD: Final[Schema] = {
    "description": "The shares of a processor core that the group takes on its leader, and on each other node. An "
    "estimate, and a mean over about 30 s. null: the answering node does not know it yet.",
    "anyOf": [
        {"type": "null"},
        object_of({"leader": {"type": "number", "minimum": 0}, "follower": {"type": "number", "minimum": 0}}),
    ],
}

SCHEMAS: Final[dict[str, Schema]] = {
    **QUERY_SCHEMAS,
    **FEED_SCHEMAS,
    **FILE_SCHEMAS,
    **ACCESS_SCHEMAS,
    **BACKUP_SCHEMAS,
    **DIAGNOSTIC_SCHEMAS,
    **WRITE_SCHEMAS,
    "Problem": object_of(_problem_members(), optional=_EXTRAS, description="RFC 9457 problem details."),
    "ResultProblem": object_of(
        {name: schema for name, schema in _problem_members().items() if name not in ("node", "request_id")},
        optional=(*_EXTRAS, "detail"),
    ),
    "Object": {"type": "object"},
    "Text": TEXT,
    "Status": object_of({"status": {"enum": ["alive", "ready"]}}),
    "Welcome": object_of(
        {
            "name": {"const": "raftdoc"},
            "version": TEXT,
            "node": NODE | {"description": "The node that answered."},
            "about": TEXT,
            "links": {"type": "object", "additionalProperties": TEXT, "description": "Paths of this server."},
        }
    ),
    "Options": {
        "type": "object",
        "description": "Options by name. An unknown option is refused, with its JSON Pointer.",
    },
    "Id": {
        "type": ["string", "number", "boolean", "object"],
        "description": "A string of 1-512 bytes, a number, a boolean, or an object.",
    },
    "Document": {
        "type": "object",
        "properties": {"_id": ref("Id")},
        "description": "A JSON object. `_id` is its only reserved member.",
    },
    "Database": object_of(
        {
            "name": TEXT,
            "group": COUNT | {"description": "Its home group."},
            "created_ms": TIME_MS,
            "options": {"type": "object", "description": "`parts`: into how many groups its documents are spread."},
            "replicas": array_of(NODE) | {"description": "Of its home group."},
            "parts": array_of(ref("Part")) | {"description": "Only of a database that has several."},
            "changes": {
                "description": "The change log; false: it is off. Only in the answer for a single database.",
                "anyOf": [
                    {"const": False},
                    object_of({**_CHANGES_SETTINGS, "always": {"type": "boolean"}, "bytes": COUNT}),
                ],
            },
        },
        optional=("parts", "changes"),
    ),
    "Part": object_of(
        {
            "group": COUNT,
            "replicas": array_of(NODE),
            "leader": NODE_OR_NULL,
            "document_count": {
                "type": ["integer", "null"],
                "description": "null: the part does not answer now, or the answer is about several databases.",
            },
            "document_bytes": {"type": ["integer", "null"]},
            "load": _LOAD,
        }
    ),
    "DatabaseSettings": object_of(
        {
            "changes": {
                "description": "true or an object keeps the change log on; false switches it off and deletes it.",
                "anyOf": [{"type": "boolean"}, object_of(_CHANGES_SETTINGS, optional=tuple(_CHANGES_SETTINGS))],
            }
        },
        optional=("changes",),
    ),
    "Databases": object_of({"databases": array_of(ref("Database"))}),
    "Collection": object_of(
        {
            "name": TEXT,
            "created_ms": TIME_MS,
            "document_count": COUNT,
            "document_bytes": COUNT,
            # Without a title, generators call it CollectionOptions, as the request is called.
            "options": {"title": "StoredOptions", "type": "object", "properties": _COLLECTION_OPTIONS},
            "id": COUNT | {"description": "Never used again in this database."},
            "digest": {
                "type": ["string", "null"],
                "description": "Over all documents and their revisions: replicas with the same state have the same. "
                "A restored or copied collection has another one: compare the checksums of the databases instead. "
                "Null: the user may not read the whole collection.",
            },
        }
    ),
    "CollectionOptions": object_of(_COLLECTION_OPTIONS, optional=tuple(_COLLECTION_OPTIONS)),
    "Collections": object_of({"collections": array_of(ref("Collection"))}),
    "IndexRequest": object_of(_INDEX_OPTIONS, optional=tuple(name for name in _INDEX_OPTIONS if name != "fields")),
    "Index": object_of(
        {
            **_INDEX_OPTIONS,
            "state": {"enum": ["building", "ready", "failed"]},
            "multikey": array_of(TEXT) | {"description": "The fields with an array on their path in any document."},
            "entry_count": COUNT_OR_NULL | {"description": "Null: the user may not read the whole collection."},
            "created_ms": TIME_MS,
            "operation": TEXT
            | {"description": "The id for `/v1/operations/{operation}`, which shows the progress of the build."},
            "failure": {"type": ["string", "null"], "description": "Why the build failed, with the documents' ids."},
        },
        optional=("partial", "expire_after_s"),
    ),
    "Indexes": object_of({"indexes": array_of(ref("Index"))}),
    "Written": object_of({"_id": ref("Id"), "etag": TAG}),
    "ResultsLine": object_of(
        {"_id": ref("Id"), "status": {"type": "integer"}, "etag": TAG, "error": ref("ResultProblem")},
        optional=("etag", "error"),
        description="The result for the document on the same line of the request, not counting empty lines.",
    ),
    "RequestRecord": object_of(
        {
            "key": TEXT,
            "outcome": {
                "enum": ["applied", "not_applied", "unknown"],
                "description": "`unknown`: the write is unfinished.",
            },
            "code": {"enum": ["ok", *codes()]},
            "status": {"type": "integer", "description": "The answer to the write."},
            "etag": {"type": ["string", "null"]},
            "entry": {
                "type": ["integer", "null"],
                "description": "The index of a write that has an `etag` in the log of its group, if it is known.",
            },
            "time_ms": TIME_MS,
            "expires_ms": TIME_MS | {"description": "The time from which the key may be forgotten."},
            "state": {
                "enum": ["done", "unfinished"],
                "description": "`unfinished`: a part was done. Sent again with its key, the write continues.",
            },
            "done": {
                "type": ["integer", "null"],
                "description": "The number of changed documents, for a write that may change many.",
            },
            "total": {
                "type": ["integer", "null"],
                "description": "The approximate number of documents that it affects.",
            },
            "answer": {"description": "Of a transaction that was done: what the client has left with its key."},
        }
    ),
    "Replica": object_of({"node": NODE, "role": TEXT, "applied_index": {"type": ["integer", "null"]}}),
    "Group": object_of(
        {
            "id": COUNT,
            "database": {"type": ["string", "null"], "description": "null: the catalog."},
            "leader": NODE_OR_NULL,
            "term": COUNT,
            "commit_index": COUNT,
            "replicas": array_of(ref("Replica")),
            "part": {
                "type": ["integer", "null"],
                "description": "The part of the database that it serves, from 1 on. null: it serves all of it, or is "
                "the home group of the parts.",
            },
            "document_bytes": {
                "type": ["integer", "null"],
                "description": "The size of its documents; null: the answering node does not know it yet.",
            },
            "load": _LOAD,
        }
    ),
    "Groups": object_of({"groups": array_of(ref("Group"))}),
    "Member": object_of(
        {
            "id": NODE,
            **_ADDRESSES,
            "alive": {"type": "boolean"},
            "state": NODE_STATE,
            "version": VERSION,
            "store_id": TEXT | {"description": "The id of its data directory."},
        }
    ),
    "Membership": object_of(
        {
            "id": NODE,
            **_ADDRESSES,
            "state": NODE_STATE,
            "alive": {"type": "boolean", "description": "Whether the answering node hears from it."},
            "groups": array_of(COUNT) | {"description": "The groups of databases with a replica on this node."},
            "version": VERSION,
        }
    ),
    "Memberships": object_of({"members": array_of(ref("Membership"))}),
    "MemberChange": object_of(
        {"member": ref("Membership"), "operation": TEXT | {"description": "The id for /v1/operations/{operation}."}}
    ),
    "JoinRequest": object_of(
        {
            "id": NODE,
            "store_id": TEXT | {"description": "The id of its data directory."},
            "cluster_id": TEXT,
            **_ADDRESSES,
            "level_max": COUNT | {"description": "The highest level that it knows; the default is the first one."},
        },
        optional=("level_max",),
    ),
    "DrainRequest": object_of(
        {"node": NODE, "undo": {"type": "boolean", "description": "Allow replicas on the node again."}},
        optional=("undo",),
    ),
    "RebalanceRequest": object_of(
        {"dry_run": {"type": "boolean", "description": "Only show the necessary steps."}}, optional=("dry_run",)
    ),
    "Rebalancing": object_of(
        {
            "moves": COUNT | {"description": "The number of steps."},
            "steps": array_of(ref("RebalancingStep")),
            "operation": {
                "type": ["string", "null"],
                "description": "The id for /v1/operations/{operation}; null: nothing was started.",
            },
        }
    ),
    "RebalancingStep": object_of(
        {
            "group": COUNT,
            "database": {"type": ["string", "null"], "description": "null: the database has just been dropped."},
            "kind": {"enum": ["replica", "leadership"]},
            "from": NODE_OR_NULL | {"description": "null: the group gets an additional replica."},
            "to": NODE_OR_NULL | {"description": "null: the group loses a replica."},
            "why": TEXT,
        }
    ),
    "Operation": object_of(
        {
            "id": TEXT,
            "kind": {"enum": ["join", "drain", "remove", "rebalance", "build_index", "update"]},
            "state": {"enum": ["running", "done", "failed"]},
            "detail": TEXT,
            "done": COUNT,
            "total": COUNT | {"description": "The number of documents, replicas or steps."},
        }
    ),
    "Cluster": object_of(
        {
            "cluster_id": TEXT,
            "node": NODE | {"description": "The node that answered."},
            "members": array_of(ref("Member")),
            "groups": array_of(ref("Group")),
            "limits": {"type": "object", "additionalProperties": {"type": "integer"}},
            "level": COUNT | {"description": "The level that determines what the cluster writes and does."},
            "upgrade": {
                "type": ["object", "null"],
                "description": "null: the cluster is at the highest level that this node knows.",
                "required": ["level", "waits_for"],
                "properties": {
                    "level": COUNT | {"description": "The level that `finish-upgrade` leads to."},
                    "waits_for": array_of(TEXT)
                    | {"description": "The reasons why the upgrade cannot be finished; empty: it can be."},
                },
                "additionalProperties": False,
            },
        }
    ),
    "FinishUpgradeRequest": object_of({}),
    "FinishedUpgrade": object_of(
        {"level": COUNT, "raised": {"type": "boolean", "description": "false: the cluster had this level already."}}
    ),
    "Transfer": object_of({"group": COUNT, "to": NODE_OR_NULL}),
    "NewName": object_of({"to": TEXT | {"description": "The new name."}}),
    "NewCollectionName": object_of(
        {
            "to": TEXT | {"description": "The new name."},
            "drop_target": {"type": "boolean", "description": "Whether a collection that has this name is deleted."},
        },
        optional=("drop_target",),
    ),
    "RestoreNote": object_of(
        {
            "above": TEXT
            | {
                "pattern": "^[0-9]+$",
                "description": "To begin with: a log index above all that the earlier database had.",
            },
            "note": {"type": "object", "description": "`options` of the database show it as `restoring`."},
        },
        optional=("above",),
    ),
    "Checksums": object_of({"checksums": {"type": "object", "additionalProperties": TEXT}}),
    "TransferRequest": object_of(
        {"group": COUNT, "to": NODE_OR_NULL | {"description": "null, or without it: the group chooses."}},
        optional=("to",),
    ),
}

NDJSON_LINES: Final = {
    "Page": "PageLine",
    "Results": "ResultsLine",
    "Document": "Document",
    "BulkLine": "BulkLine",
    "BatchLine": "BatchLine",
    "BatchResults": "BatchResultsLine",
    "BulkResults": "BulkResultsLine",
    "Changes": "ChangeLine",
}
"""The schema of one line, for bodies that are NDJSON."""

PARAMETERS: Final[dict[str, Schema]] = {
    "limit": {"type": "integer", "minimum": 1, "maximum": limits.LIST_LIMIT_MAX, "default": limits.LIST_LIMIT_DEFAULT},
    "cursor": {"type": "string", "maxLength": limits.HTTP_PATH_BYTES_MAX},
    "filter": TEXT,
    "prefix": TEXT,
    "sort": TEXT,
    "fields": TEXT,
    "skip": COUNT | {"maximum": limits.SKIP_MAX},
    "since": {"type": "string", "maxLength": limits.CURSOR_BYTES_MAX, "default": "now"},
    "snapshot": {"enum": ["true", "false"], "default": "false"},
    "until": {"type": "string", "pattern": "^[0-9]+:[0-9]+(,[0-9]+:[0-9]+)*$"},
    "atomic": {"enum": ["true", "false"], "default": "false"},
    "ordered": {"enum": ["true", "false"], "default": "true"},
    "past_missing": {"enum": ["true", "false"], "default": "false"},
    "pretty": {"enum": ["", "true", "false"], "default": "false"},
    "id_type": {"enum": ["string", "json"], "default": "string"},
    "node": TEXT,
    "database": TEXT,
    "since_ms": COUNT | {"default": 0},
}
