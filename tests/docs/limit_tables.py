"""The tables of docs/reference/limits.md. The first row is the header, and the numbers come from the code."""

from __future__ import annotations

from raftdoc import limits
from raftdoc.access.grants import GRANTS_MAX
from raftdoc.auth.signatures import KEYS_MAX
from raftdoc.database.interactive.transaction import HELD_BYTES_MAX as TRANSACTION_BYTES_MAX
from raftdoc.database.interactive.transaction import LIFETIME_PER_STEP_MS, LIFETIME_S_MAX
from raftdoc.gateway.reads.cursors import CURSORS_MAX, IDLE_S_MAX
from raftdoc.gateway.reads.cursors import HELD_BYTES_MAX as CURSOR_BYTES_MAX
from raftdoc.gateway.request.command import WRITES_MAX as MONGO_WRITES_MAX
from raftdoc.gateway.transactions.open_transactions import TRANSACTIONS_MAX
from raftdoc.query.context import DOCUMENT_STEPS_MAX, REQUEST_STEPS_MAX
from raftdoc.query.expressions.arrays import ARRAY_LENGTH_MAX
from raftdoc.query.expressions.date_text import FORMAT_LENGTH_MAX
from raftdoc.query.expressions.regexes import MATCHES_MAX
from raftdoc.query.expressions.scope import EXPRESSION_DEPTH_MAX
from raftdoc.query.expressions.strings import STRING_BYTES_MAX, TRIM_CHARS_MAX
from raftdoc.query.sort import SORT_FIELDS_MAX
from raftdoc.query.spec_size import TOTAL_INSTRUCTIONS_MAX
from raftdoc.query.values.extent import CHARACTERS_MAX, DEPTH_MAX, VALUES_MAX
from raftdoc.statemachine.commands import CREATE_MANY_ITEMS_MAX
from raftdoc.statemachine.documents.update_steps import ATOMIC_STEPS_MAX
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS

HEAD = ("Limit", "Value")


def format_count(count: int) -> str:
    return f"{count:,}"


def format_size(byte_count: int) -> str:
    for power, unit in ((40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")):
        if byte_count % (1 << power) == 0:
            return f"{byte_count >> power} {unit}"
    return f"{byte_count:,} bytes"


LIMITS: dict[str, list[tuple[str, ...]]] = {
    "data": [
        HEAD,
        ("Document size, without `_id` (setting `document_bytes_max`)", format_size(limits.DOCUMENT_BYTES_MAX)),
        ("JSON of a document that fits 16 MiB only as BSON", format_size(limits.DOCUMENT_BYTES_CEILING)),
        ("Writes above 4 MiB that wait in one database or shard", format_size(limits.LARGE_WAITING_BYTES_MAX)),
        ("Nesting depth of a document", format_count(limits.DOCUMENT_DEPTH_MAX)),
        ("Size of an `_id`", format_size(limits.DOCUMENT_ID_BYTES_MAX)),
        ("Bytes in the name of a database", format_count(limits.NAME_LENGTH_MAX)),
        ("Bytes in the name of a collection", format_count(limits.COLLECTION_NAME_BYTES_MAX)),
        ("Bytes in the name of an index", format_count(limits.INDEX_NAME_BYTES_MAX)),
        ("File size", format_size(limits.FILE_BYTES_MAX)),
        ("File name", format_size(limits.FILE_NAME_BYTES_MAX)),
        ("Days for which a signed URL is valid", str(limits.SIGNED_URL_MS_MAX // (24 * 3600 * 1000))),
    ],
    "the cluster": [
        HEAD,
        ("Nodes", format_count(limits.CLUSTER_NODES_MAX)),
        ("Replicas of a Raft group", format_count(limits.REPLICAS_MAX)),
        ("Databases", format_count(limits.DATABASES_MAX)),
        ("Shards of a database (option `parts`)", format_count(limits.SHARDS_MAX)),
        (
            "Raft groups of all databases: one for each database, and one for each shard",
            format_count(limits.GROUPS_MAX),
        ),
        ("Collections of a database; files take three of them", format_count(limits.COLLECTIONS_MAX)),
        ("Users", format_count(limits.USERS_MAX)),
        ("Tokens", format_count(limits.TOKENS_MAX)),
        ("Issuers; keys of each", f"{limits.ISSUERS_MAX}; {KEYS_MAX}"),
        ("Roles", format_count(limits.ROLES_MAX)),
        ("Custom roles that other roles inherit", format_count(limits.INHERITED_ROLES_MAX)),
        ("Pairs of a role and a role that it inherits directly", format_count(limits.INHERITANCE_LINKS_MAX)),
        ("Different lookups in the grants of a user or role", format_count(limits.LOOKUPS_MAX)),
        (
            "Matches of a lookup",
            f"{limits.LOOKUP_MATCHES_MAX}, and {format_size(limits.LOOKUP_BYTES_MAX)} of ids and values",
        ),
        ("Grants of a user or role, as `GET` shows them", f"{GRANTS_MAX}, and {format_size(limits.GRANTS_BYTES_MAX)}"),
    ],
    "requests": [
        HEAD,
        ("Path and query string", format_size(limits.HTTP_PATH_BYTES_MAX)),
        ("One header", format_size(limits.HTTP_HEADER_BYTES_MAX)),
        ("`Authorization`, `Last-Event-ID`", format_size(limits.HTTP_TOKEN_HEADER_BYTES_MAX)),
        ("`Raftdoc-Timeout`", f"{limits.REQUEST_TIMEOUT_MS_MAX // 1000} s"),
        ("Body of a query or update, unless `document_bytes_max` needs more", format_size(limits.QUERY_BODY_BYTES_MAX)),
        ("Body about a database, collection, index or the cluster", format_size(limits.OPTIONS_BYTES_MAX)),
        ("Body about a user or role", format_size(limits.ACCOUNT_BYTES_MAX)),
        (
            "Nesting depth of a body or line that holds documents, filters or updates",
            format_count(limits.BODY_DEPTH_MAX),
        ),
        (
            "NDJSON insert, bulk or imported file",
            f"{format_count(limits.BULK_DOCUMENTS_MAX)} lines, and {format_size(limits.BULK_BYTES_MAX)}",
        ),
        ("Documents of an atomic insert", format_count(CREATE_MANY_ITEMS_MAX)),
        ("Lines of an atomic bulk; documents of an atomic update or delete", format_count(ATOMIC_STEPS_MAX)),
        ("Size of an atomic request", format_size(limits.ATOMIC_BATCH_BYTES_MAX)),
        ("Documents plus index entries that an atomic request changes", format_count(limits.ATOMIC_KEYS_MAX)),
        ("Operations of a JSON Patch", format_count(limits.PATCH_OPERATIONS_MAX)),
        ("Documents or files in a page (`limit`)", format_count(limits.LIST_LIMIT_MAX)),
        ("`skip`", format_count(limits.SKIP_MAX)),
        ("Fields of a sort", format_count(SORT_FIELDS_MAX)),
        ("Ids of a `get-many`", format_count(limits.GET_MANY_IDS_MAX)),
        ("Result of a `distinct`", format_size(limits.DISTINCT_BYTES_MAX)),
        ("Characters of a label", format_count(limits.LABEL_CHARACTERS_MAX)),
        ("Idempotency key", format_size(limits.IDEMPOTENCY_KEY_BYTES_MAX)),
    ],
    "live queries": [
        HEAD,
        ("Queries of a stream", format_count(limits.LIVE_QUERIES_MAX)),
        (
            "One result",
            f"{format_count(limits.LIVE_DOCUMENTS_MAX)} documents, and {format_size(limits.LIVE_RESULT_BYTES_MAX)}",
        ),
        ("One run of a query", f"{limits.LIVE_RUN_MS_MAX // 1000} s"),
        ("All queries and results of a node", format_size(limits.LIVE_NODE_BYTES_MAX)),
        ("The same for one user of an issuer", format_size(limits.LIVE_EXTERNAL_USER_BYTES_MAX)),
    ],
    "transactions": [
        HEAD,
        ("Writes", format_count(LARGE_LIMITS.write_count)),
        ("Checks", format_count(LARGE_LIMITS.check_count)),
        ("New documents and updates", format_size(LARGE_LIMITS.byte_count)),
        ("The same with all ids and checks", format_size(LARGE_LIMITS.command_bytes)),
        ("Stored documents that it changes or deletes, per shard", format_size(LARGE_LIMITS.work_bytes)),
        ("Stored documents that it checks by `id` and `filter`, per shard", format_size(LARGE_LIMITS.work_bytes)),
        ("Changed documents plus index entries, per shard", format_count(LARGE_LIMITS.key_count)),
        ("`answer`", format_size(limits.TRANSACTION_ANSWER_BYTES_MAX)),
    ],
    "indexes": [
        HEAD,
        ("Indexes of a collection", format_count(limits.INDEXES_MAX)),
        ("Fields of an index", format_count(limits.INDEX_FIELDS_MAX)),
        ("Definition of an index, as JSON", format_size(limits.INDEX_DEFINITION_BYTES_MAX)),
        ("Index key", format_size(limits.INDEX_KEY_BYTES_MAX)),
        ("Values of one document in all indexes", format_count(limits.INDEX_ENTRIES_PER_DOCUMENT_MAX)),
        ("Keys of one document in all indexes", format_size(limits.INDEX_BYTES_PER_DOCUMENT_MAX)),
        ("Steps for one document in one index", format_count(limits.INDEX_SHARE_MAX)),
        ("Steps for one document in all indexes", format_count(limits.INDEX_WORK_MAX)),
        ("Entries for the arrays of documents that are inserted together", format_size(limits.INSERT_INDEX_BYTES_MAX)),
    ],
    "query size": [
        ("Limit", "Value", "Where it must be short"),
        (
            "Terms: object members, and array elements that are objects, arrays or field paths",
            format_count(limits.QUERY_PARTS_MAX),
            format_count(limits.SHORT_QUERY_PARTS_MAX),
        ),
        (
            "Values: all array elements, and everything in `$literal`",
            format_count(limits.QUERY_VALUES_MAX),
            format_count(limits.SHORT_QUERY_VALUES_MAX),
        ),
        (
            "Values of one `$in` or `$nin`",
            format_count(limits.QUERY_VALUES_MAX),
            format_count(limits.FILTER_VALUES_MAX),
        ),
        ("Values of one `$all`", format_count(limits.FILTER_VALUES_MAX), "the same"),
        ("Nesting depth of logical operators and `$elemMatch`", format_count(limits.FILTER_DEPTH_MAX), "the same"),
        (
            "Nesting depth of the filter or update of a write, or of a check",
            format_count(limits.BODY_DEPTH_MAX),
            "the same",
        ),
        ("Instructions of all regular expressions", format_count(TOTAL_INSTRUCTIONS_MAX), "the same"),
    ],
    "query work": [
        ("Work for one document", "Limit", "Error"),
        (
            "Comparisons of a filter, or of a sort by arrays",
            f"{format_count(limits.FILTER_TESTS_MAX)}, "
            f"or {limits.DOCUMENT_TESTS_PER_BYTE_MAX} per byte of JSON if that is more",
            "`query_over_budget` (146)",
        ),
        (
            "Comparisons and changes of array elements in an update",
            format_count(limits.UPDATE_TESTS_MAX),
            "`update_refused` (2)",
        ),
        ("Size of all elements that an update has changed so far", "`document_bytes_max`", "`too_large`"),
        (
            "Steps of schema validation",
            f"{format_count(limits.RULE_STEPS_MAX)}, or {limits.RULE_STEPS_PER_BYTE_MAX} per byte if that is more",
            "`schema_violation`",
        ),
    ],
    "expressions": [
        ("Limit", "Value", "`mongo_code`"),
        (
            "Loop steps (`$map`, `$filter`, `$reduce` and similar) in one request",
            format_count(REQUEST_STEPS_MAX),
            "146",
        ),
        ("Loop steps for one document", format_count(DOCUMENT_STEPS_MAX), "146"),
        ("Elements of an array from `$range` or `$concatArrays`", format_count(ARRAY_LENGTH_MAX), "146"),
        ("Characters of a string", format_count(STRING_BYTES_MAX), "146"),
        ("Members and elements of a value", format_count(VALUES_MAX), "10334"),
        ("Characters of all strings and names in a value", format_count(CHARACTERS_MAX), "10334"),
        ("Nesting depth of a value", format_count(DEPTH_MAX), "15"),
        ("Nesting depth of an expression", format_count(EXPRESSION_DEPTH_MAX), "15"),
        ("Distinct characters in the `chars` of a trim", format_count(TRIM_CHARS_MAX), "146"),
        ("Characters of a date format", format_count(FORMAT_LENGTH_MAX), "146"),
        ("Matches of `$regexFindAll`", format_count(MATCHES_MAX), "51151"),
    ],
    "pipelines": [
        HEAD,
        ("Stages", format_count(limits.PIPELINE_STAGES_MAX)),
        ("Nesting depth of pipelines", format_count(limits.PIPELINE_DEPTH_MAX)),
        (
            "Memory of a sort, `$group`, `$bucketAuto`, `$sample` or result before it spills",
            format_size(limits.SPILL_AFTER_BYTES),
        ),
        ("Temporary files of a node (setting `spill_bytes_max`; code 292)", format_size(limits.SPILL_BYTES_MAX)),
        (
            "JSON in one group, in all results of a `$facet`, or joined to one document by `$lookup` (code 292)",
            format_size(limits.PIPELINE_BYTES_MAX),
        ),
        (
            "JSON that `$graphLookup` finds for one document; operands of a `$setWindowFields` partition (code 292)",
            format_size(limits.PIPELINE_BYTES_MAX),
        ),
        ("Documents that one `$densify` adds (code 5897900)", format_count(limits.DENSIFY_DOCUMENTS_MAX)),
    ],
    "the gateway": [
        HEAD,
        ("Connections of a node (setting `http_connections_max`)", "follows the memory and the limit on open files"),
        ("Message, in either direction", f"{limits.MONGO_MESSAGE_BYTES_MAX:,} bytes"),
        ("Writes in one command", format_count(MONGO_WRITES_MAX)),
        (
            "Open cursors and change streams of a node",
            f"{format_count(CURSORS_MAX)}, and {format_size(CURSOR_BYTES_MAX)}",
        ),
        ("Idle time of a cursor", f"{IDLE_S_MAX // 60} minutes"),
        ("Open transactions of a node", f"{format_count(TRANSACTIONS_MAX)}, and {format_size(TRANSACTION_BYTES_MAX)}"),
        ("Duration of a transaction", f"{LIFETIME_S_MAX} s, plus {LIFETIME_PER_STEP_MS} ms for each read and write"),
    ],
}
