"""The main limits of the system, each with its unit in its name.

Other limits are defined at the top of the module that they concern, such as `GRANTS_MAX` in `access/grants.py`. A limit
that an operator may change is a setting in `server/settings.py`, and its default is defined here.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

# Time -------------------------------------------------------------------------------------------
NS_PER_US: Final = 1000
NS_PER_MS: Final = 1_000_000
NS_PER_S: Final = 1_000_000_000
S_PER_DAY: Final = 24 * 3600
TICK_INTERVAL_MS: Final = 25
HEARTBEAT_INTERVAL_MS: Final = 100
ELECTION_TIMEOUT_MS: Final = 1000
"""W: a follower refuses votes for this long after hearing from a leader. Timeouts are drawn from [W, 2W)."""
QUIESCE_AFTER_MS: Final = 5000
"""A group that has had no request for this long becomes quiescent."""
CLOCK_RATE_ERROR_MAX: Final = 0.01
"""rho: the largest difference between the clock rates of two nodes."""
LEASE_MARGIN_MS: Final = 5
SLOW_MS: Final = 100
"""The default threshold of the slow log."""

REQUEST_TIMEOUT_MS: Final = 10_000
REQUEST_TIMEOUT_MS_PER_MIB: Final = 1000
"""The default timeout grows by this much for each whole MiB of a body, or of a document that is changed."""
REQUEST_TIMEOUT_MS_MAX: Final = 600_000
DRAIN_TIMEOUT_MS: Final = 10_000
WALL_CLOCK_SKEW_MS_MAX: Final = 10_000
LOOP_BLOCK_MS_MAX: Final = 5

# Documents --------------------------------------------------------------------------------------
DOCUMENT_BYTES_MAX: Final = 16 * MIB
"""MongoDB's limit, and the highest value of the setting. A document is accepted if its JSON or its BSON fits."""
DOCUMENT_BYTES_CEILING: Final = 30 * MIB
"""The maximum JSON size of a document that fits the limit only as BSON.

In JSON, binary data grows by a third, and an ObjectId in an array by three quarters.
"""
DOCUMENT_ROOM_BYTES: Final = 32 * KIB
"""Allowance in a request beyond its document: for the operation, and the `_id` (at most twice, with escapes)."""
DOCUMENT_TEXT_FACTOR: Final = 3
"""The factor by which whitespace and escapes may lengthen a document's JSON text.

A JSON escape takes up to three times the bytes of the non-ASCII character that it stands for.
"""
DOCUMENT_DEPTH_MAX: Final = 100
BODY_DEPTH_MAX: Final = DOCUMENT_DEPTH_MAX + 10
"""Maximum nesting depth of a body or line with documents. A transaction adds five levels around the fields of a `$set`.

It also limits filters and updates in the log, because apply uses up to seven stack frames per level.
"""
DOCUMENT_ID_BYTES_MAX: Final = 2 * KIB
"""Ids must be short: an id appears in every index entry of its document, in cursors, and escaped in request paths."""
NAME_LENGTH_MAX: Final = 120
"""Maximum length in bytes of the name of a database, node, role or token."""
COLLECTION_NAME_BYTES_MAX: Final = 255
INDEX_NAME_BYTES_MAX: Final = 1024
"""The escaped names of a database, a collection and an index must together fit into HTTP_PATH_BYTES_MAX."""
INTEGER_MIN: Final = -(1 << 63)
INTEGER_MAX: Final = (1 << 63) - 1
LIST_LIMIT_DEFAULT: Final = 100
LIST_LIMIT_MAX: Final = 10_000
LIST_BYTES_MAX: Final = 16 * MIB
FILTER_DEPTH_MAX: Final = 100
"""Maximum nesting depth of `$and $or $nor $not $elemMatch`."""
FILTER_VALUES_MAX: Final = 4096
"""Maximum number of values in one `$all`, and in one `$in` or `$nin` of a short filter (`query/spec_size.py`)."""
FILTER_TESTS_MAX: Final = 1_000_000
"""Maximum comparisons per document in a filter or sort (conditions or fields, times array elements): about 200 ms."""
DOCUMENT_TESTS_PER_BYTE_MAX: Final = 2
"""Raises FILTER_TESTS_MAX for large documents, so that a short filter can scan any document a few times."""
UPDATE_TESTS_MAX: Final = 1_000_000
"""Maximum array element tests that one update's conditions and operators may make per document: about 200 ms."""
SKIP_MAX: Final = 10_000_000
SORT_BYTES_MAX: Final = 64 * MIB
"""Memory limit for one query's sort, if it cannot spill to disk."""
SPILL_AFTER_BYTES: Final = 32 * MIB
"""A sort or a grouping spills to a temporary file once it holds this much in memory."""
SPILL_MEMORY_BYTES: Final = 128 * MIB
"""How much of a node's temporary files stays in memory."""
SPILL_FILE_PREFIX: Final = "spill-"
"""Of the temporary files and folders that have a name in the data directory. A start deletes them."""
SPILL_BYTES_MAX: Final = 16 * 1024 * MIB
"""The default limit of a node's temporary files on disk."""
COLUMN_BYTES_MAX: Final = 512 * MIB
"""The default memory limit for a node's columns."""
COLUMN_DOCUMENTS_MIN: Final = 5000
"""A smaller collection gets no columns."""
SEARCH_BUILD_BYTES: Final = 512 * MIB
"""The default memory limit for all search index builds on a node together."""
SEARCH_STEP_ROWS: Final = 1024
"""Rows added to a segment of a derived index per step. Other jobs run between the steps."""
DISTINCT_BYTES_MAX: Final = 16 * MIB
SCAN_SLICE_BYTES: Final = 64 * KIB
"""A scan checks the clock after this many bytes of documents, or after 16 documents."""
GET_MANY_IDS_MAX: Final = 10_000
BULK_BYTES_MAX: Final = 64 * MIB
BULK_DOCUMENTS_MAX: Final = 100_000
IMPORT_MEMORY_BYTES_MAX: Final = 1024 * MIB
"""For the process that parses an uploaded file. A workbook with the documents of a full bulk needs several hundred."""
IMPORTS_MAX: Final = 8
"""Concurrent imports on one node. Each holds its file or its documents in memory."""
IMPORTS_PER_OWNER_MAX: Final = 2
"""Files are parsed in the order of arrival, so this bounds how long one user can delay the others."""
ATOMIC_BATCH_BYTES_MAX: Final = 8 * MIB
ATOMIC_KEYS_MAX: Final = 100_000
"""Maximum documents and index entries changed by one atomic command. They form one engine write of about 90 ms."""
PATCH_OPERATIONS_MAX: Final = 1000
"""Maximum operations in one JSON Patch, which is applied without yielding."""

# Files ------------------------------------------------------------------------------------------
FILE_NAME_BYTES_MAX: Final = 1024
"""A file name has to fit into an index."""
FILE_BYTES_MAX: Final = 1 << 42
SIGNED_URL_MS_DEFAULT: Final = 15 * 60 * 1000
SIGNED_URLS_MAX: Final = 200
"""In one request. Each download costs a read."""
SIGNED_URL_MS_MAX: Final = 7 * 24 * 3600 * 1000
"""How long a signed URL can be valid. A leaked URL cannot be revoked without its signer's credential."""
FILE_UPLOADS_MAX: Final = 256
"""Concurrent uploads per node. Each buffers up to 1 MiB, in addition to the shared FILE_CHUNKS_SENT_MAX chunks."""
FILE_STARTS_MAX: Final = 4
"""How many of a node's uploads to one database may be writing at a time, whether their first chunks or a later one."""
FILE_SMALL_STARTS_MAX: Final = 64
"""Like FILE_STARTS_MAX, but for small files, whose time goes to round trips.

Together, that many small files are as large as FILE_CHUNKS_SENT_MAX chunks.
"""
FILE_CHUNKS_SENT_MAX: Final = 32
"""Maximum number of chunks in flight (sent but not yet stored) over all uploads of a node."""
FILTERED_FILES_MAX: Final = 2000
"""Files whose chunks one write may cover under a row filter. Their ids have to fit into the guard of a command."""
FILTERED_READ_FILES_MAX: Final = 100_000
"""Files whose chunks one read may cover under a row filter. The read holds all their ids in memory."""
FILE_KEPT_MS: Final = 10 * 60 * 1000
"""How long the data of a replaced or deleted file is retained for its readers.

The data of an upload that was interrupted by its node's failure is retained equally long.
"""

# The catalog ------------------------------------------------------------------------------------
DATABASES_MAX: Final = 8192
QUOTAS_MAX: Final = 2 * DATABASES_MAX
"""Maximum number of database names with a quota. The name of a dropped database can still have one."""
BACKUP_SCHEDULES_MAX: Final = 2 * DATABASES_MAX
"""Maximum number of database names with a backup schedule, including the names of dropped databases."""
QUOTA_NEARLY_FULL_RATIO: Final = 0.9
"""A database that has this part of its size quota is reported as nearly full."""
SHARDS_MAX: Final = 64
"""Maximum number of shards per database."""
SHARD_BYTES_LARGE: Final = 16 * 1024 * MIB
"""With `"parts": "auto"`, a database gets more shards when the documents of one shard exceed this size."""
SHARD_BUSY_SHARE: Final = 0.5
"""The database also gets more shards when one shard uses more than this fraction of a CPU core on its leader."""
GROUPS_MAX: Final = 16_384
"""Maximum number of groups over all databases. Every shard, including the primary shard, is one group."""
NODE_GROUPS_MAX: Final = 8192
"""By default, a new sharded database may not bring a node above this many groups."""
REPLICAS: Final = 3
"""Replicas of a database's group, if the cluster has enough nodes."""
REPLICAS_MAX: Final = 7
REMOVED_NODES_MAX: Final = 4096
"""The ids of removed nodes are retained, so that they are never reused."""
COLLECTIONS_MAX: Final = 10_000
"""Maximum number of collections per database."""
USERS_MAX: Final = 10_000
ROLES_MAX: Final = 1000
INHERITED_ROLES_MAX: Final = 100
"""Maximum number of custom roles that other roles inherit. A user can have as many directly, so inheritance at most
doubles the grants that one login parses.
"""
INHERITANCE_LINKS_MAX: Final = 5000
"""Maximum number of (role, inherited role) pairs in a cluster. Following them all takes about a millisecond."""
TOKENS_MAX: Final = 10_000
ISSUERS_MAX: Final = 100

RULE_STEPS_MAX: Final = 100_000
"""Maximum steps to validate one document against its collection's schema: about 200 ms."""
RULE_STEPS_PER_BYTE_MAX: Final = 2
"""Raises RULE_STEPS_MAX for large documents."""

VIOLATIONS_EXAMINED_MAX: Final = 10_000
"""Maximum documents validated for one page of `C/violations`: about half a second."""

# Indexes ----------------------------------------------------------------------------------------
INDEXES_MAX: Final = 64
"""Maximum number of indexes per collection."""
INDEX_FIELDS_MAX: Final = 32
INDEX_DEFINITION_BYTES_MAX: Final = 16 * KIB
"""Maximum JSON size of a definition.

It is rewritten at every build step, and its filter is evaluated on every write.
"""
INDEX_KEY_BYTES_MAX: Final = 40 * MIB
"""An index entry, including the exact form of its values, must fit into one frame of a snapshot."""
INDEX_ENTRIES_PER_DOCUMENT_MAX: Final = 200_000
"""Maximum entries of one document over all indexes, counting array elements and values below wildcards.

All of them change in a single write to the engine.
"""
INDEX_BYTES_PER_DOCUMENT_MAX: Final = 128 * MIB
"""Maximum total size of the keys of those entries, plus any other long keys of the document.

The entry for each array element repeats the other fields of its index.
"""
INDEX_WORK_MAX: Final = 512_000
"""Maximum index work (fields times array elements) for one document over all indexes: about 300 ms.

A document with more bytes than this is allowed one unit of work per byte.
"""
INDEX_SHARE_MAX: Final = 64_000
"""The part of INDEX_WORK_MAX that a single index may use."""
TTL_S_MAX: Final = (1 << 31) - 1
INDEX_STEP_DOCUMENTS_MAX: Final = 400
INDEX_STEP_BYTES_MAX: Final = 128 * KIB
"""One step of an index build is applied without yielding, and takes about 3 ms."""
INDEX_LONG_STEP_DOCUMENTS_MAX: Final = 3000
"""The document limit of a *long step*: a step of an index build that runs while no client is writing.

The leader computes the index entries of such a step in a thread, and sends them to all replicas.
"""
INDEX_STEPS_IN_FLIGHT_MAX: Final = 3
"""The limit on index build steps in flight while no client writes. Each step can delay a new write by about 4 ms."""
INDEX_STEPS_IN_FLIGHT_MAX_BUSY: Final = 8
"""The limit on index build steps in flight while clients write.

The steps run in the same cycles as the clients' writes, and take 3 ms in total.
"""
INDEX_STEP_DOCUMENTS_MAX_BUSY: Final = 52
INDEX_STEP_INTERVAL_MS_BUSY: Final = 3
"""Size and interval of build steps while clients write.

They give 17,000 documents per second, and use about 20 % of a core on each node.
"""
INDEX_BUSY_MS: Final = 250
"""How long a group counts as busy after the last write of a client."""
EXPIRE_DOCUMENTS_MAX: Final = 64
"""The documents that one step of expiry deletes, unless it has to keep up with inserts."""
EXPIRE_BYTES_MAX: Final = 2 * MIB
"""One command stops expiring documents once it has expired this many bytes."""

# Queries ----------------------------------------------------------------------------------------
QUERY_PARTS_MAX: Final = 250_000
"""Maximum fields and nested elements in a filter, update, projection or pipeline. Each takes 3 to 15 us to parse."""
QUERY_VALUES_MAX: Final = 500_000
"""Maximum number of elements in all arrays of a query. Each takes 0.1 to 3 us to parse."""
QUERY_BODY_BYTES_MAX: Final = 8 * MIB
"""Maximum HTTP body of a query or update: enough for 100,000 UUIDs, or twice as many ObjectIds."""
SHORT_QUERY_PARTS_MAX: Final = 2048
SHORT_QUERY_VALUES_MAX: Final = 8192
"""The lower limits on parts and values for queries that are parsed during apply or on the event loop."""
PIPELINE_STAGES_MAX: Final = 1000
PIPELINE_DEPTH_MAX: Final = 20
"""Maximum nesting depth of pipelines, as in `$lookup`."""
DENSIFY_DOCUMENTS_MAX: Final = 500_000
"""Maximum documents that one `$densify` adds, as in MongoDB."""
PIPELINE_BYTES_MAX: Final = 64 * MIB
"""Maximum JSON size of the documents held by one sort, group or join. As Python objects they take five times that."""

# Exactly once -----------------------------------------------------------------------------------
IDEMPOTENCY_KEY_BYTES_MAX: Final = 128
IDEMPOTENCY_RETENTION_MS: Final = 24 * 3600 * 1000
TRANSACTION_ANSWER_BYTES_MAX: Final = 64 * KIB
"""Maximum JSON size of the result that a client stores with a transaction's idempotency key."""
TRANSACTION_MS: Final = 30_000
"""The time within which a two-phase commit must finish. Each group compares it with its own log time."""
IDEMPOTENCY_RECORDS_MAX: Final = 1_000_000
"""Maximum idempotency records per database.

Above this, or above IDEMPOTENCY_RECENT_BYTES_MAX, the oldest UUIDv7 keys are evicted early.
"""
IDEMPOTENCY_RECENT_BYTES_MAX: Final = 1024 * MIB
IDEMPOTENCY_KEPT_BYTES_MAX: Final = 8192 * MIB
"""Maximum total size of the keys that are not UUIDv7, which are never evicted early. Above it, new ones are rejected.

This is about 100,000,000 keys, or 1,100 per second for a day. They take twice as many bytes on disk.
"""
IDEMPOTENCY_ANSWER_BYTES_MAX: Final = 64 * KIB
"""Maximum size of one record, excluding a separately stored document and the client's own result."""
IDEMPOTENCY_ANSWERS_BYTES_MAX: Final = 512 * MIB
"""Maximum total size of the separately stored documents. Above it, the oldest are evicted early."""
IDEMPOTENCY_KEY_AHEAD_MS_MAX: Final = 5 * 60 * 1000
IDEMPOTENCY_KEY_AGE_MS_MIN: Final = 60_000
"""A user's UUIDv7 is not evicted early until it is this old, which is several default timeouts."""

# Change log -------------------------------------------------------------------------------------
CHANGES_KEEP_MS: Final = 24 * 3600 * 1000
CHANGES_KEEP_MS_MIN: Final = 3600 * 1000
"""Changes are kept at least this long, whatever their size."""
CHANGES_KEEP_MS_MAX: Final = 90 * 24 * 3600 * 1000
CHANGES_HOLD_MS: Final = 7 * 24 * 3600 * 1000
"""How long the change log retains a migration's changes, and therefore how long the migration can be undone."""
CHANGES_BYTES_MAX: Final = 1024 * MIB
"""Changes are deleted early once their size exceeds both this limit and a tenth of the documents' size."""
LABEL_CHARACTERS_MAX: Final = 200
"""The maximum length of a write's label. It is small because the label is stored with every change of the write."""
CHANGES_UNREAD_MS_MAX: Final = 7 * 24 * 3600 * 1000
"""A change log that nobody has read for this long is disabled."""
VALIDATION_KEEP_MS: Final = 15 * 60 * 1000
VALIDATION_BYTES_MAX: Final = 256 * MIB
"""The retention of a change log that only transactions use. No driver's transaction stays open for longer, and no
validation examines more.
"""

# Live queries -----------------------------------------------------------------------------------
LIVE_QUERIES_MAX: Final = 256
"""The queries of one stream. A page shares one stream among all its components."""
LIVE_DOCUMENTS_MAX: Final = 5000
LIVE_RESULT_BYTES_MAX: Final = 4 * MIB
"""The size of one result, which is computed again and compared after every write that may affect it."""
LIVE_RUN_MS_MAX: Final = 2000
LIVE_NODE_BYTES_MAX: Final = 256 * MIB
"""The memory of all live queries on a node, with their results."""
LIVE_EXTERNAL_USER_BYTES_MAX: Final = 16 * MIB
"""The part of it that one user of an identity provider, or one visitor, can take."""

# Entries and proposals --------------------------------------------------------------------------
ENTRY_COMMANDS_MAX: Final = 256
ENTRY_BYTES_MAX: Final = 128 * KIB
"""Maximum size of a batch of commands, because an entry is applied without yielding: 300 small documents in 3 ms.

A single command may be larger, up to COMMAND_BYTES_MAX.
"""
ENTRY_WORK_BYTES_MAX: Final = 8 * MIB
"""Once an entry has changed this many bytes of documents, its remaining single-document changes are resent.

The leader sizes entries by the documents as they are when it proposes, but earlier entries can still enlarge them.
"""
ENTRY_INDEX_BYTES_MAX: Final = 32 * MIB
"""Like ENTRY_WORK_BYTES_MAX, but for the memory of array index entries added or removed: about 140,000 short ones."""
INSERT_INDEX_BYTES_MAX: Final = 128 * MIB
"""Once a command that inserts many documents has produced this many bytes of index entries, it rejects the rest."""
APPLY_WORK_BYTES_MAX: Final = 512 * KIB
"""Once one call of apply has changed this many bytes of documents, the remaining entries wait for the next call."""
COMMAND_BYTES_MAX: Final = 31 * MIB
"""A transaction may be longer: see `statemachine/transactions/transaction_limits.py`."""
PIECE_BYTES: Final = 1 * MIB
"""A large command enters the log in pieces of this size: see `node/large_commands.py`."""
LARGE_WAITING_BYTES_MAX: Final = 128 * MIB
"""Maximum total size of the large commands that are queued in one group to be sent in pieces."""
UNCOMMITTED_BYTES_MAX_GROUP: Final = 48 * MIB
UNCOMMITTED_BYTES_MAX_NODE: Final = 128 * MIB
APPLY_LAG_ENTRIES_MAX: Final = 4096
READ_QUEUE_MAX: Final = 10_000
PROPOSALS_WAITING_MAX: Final = 50_000
APPLY_SLICE_MS: Final = 2
APPLY_REST_MS: Final = 20
"""How long a replica batches committed entries before it applies them, if no request is waiting for it."""
SATURATED_APPLY_REST_MS: Final = 100
"""How long a replica on a saturated node collects committed entries before it applies them as one batch.

With many shards, a group may receive only one entry within the usual APPLY_REST_MS. The fixed overhead per batch would
then be a third of the time spent applying.
"""
STALE_READS_EXPECTED_MS: Final = 10_000
"""For this long after a stale read, a replica does not delay applying entries by SATURATED_APPLY_REST_MS.

More stale reads are likely to follow, and the delay would make them return older data.
"""
DIGEST_INTERVAL_ENTRIES: Final = 1024
"""Replicas compare their states each time they have applied this many entries."""
APPLY_FETCH_KEYS: Final = 32
"""How many documents apply prefetches together, and therefore holds in memory at a time."""
APPLY_CHANGES_MAX: Final = 500
"""A slice of apply ends after the entry that reaches this many changed keys.

A limit in bytes would not be enough: an index build step has few bytes but does much work.
"""
APPLY_ACCESS_CHANGES_MAX: Final = 8
"""A slice of apply ends after this many changes to users, roles and tokens. Each copies all records of its kind."""
APPLY_EFFORT_US_MAX: Final = 10_000
"""An entry with a higher estimated apply time is computed in a thread instead of on the event loop."""
LONG_COMMAND_US: Final = 2000
"""A bulk command with a higher estimated apply time gets its own entry, and is throttled before it enters the log."""
LONG_IN_FLIGHT_US_MAX: Final = 20_000
"""Maximum estimated apply time of the long commands in flight in one group. A single command may exceed it."""
SCAN_SLICE_MS: Final = 1

# Replication ------------------------------------------------------------------------------------
INFLIGHT_MESSAGES_MAX: Final = 256
INFLIGHT_BYTES_MAX: Final = 8 * MIB
APPEND_BYTES_MAX: Final = 1 * MIB
CORES_MAX: Final = 32
"""Maximum number of processes per node. Each counts towards CLUSTER_NODES_MAX."""
CORE_PORT_OFFSET: Final = 100
"""The default offset between a node's port and the corresponding port of its first process."""
PORT_MAX: Final = 65535
CLUSTER_NODES_MAX: Final = 64

# Snapshots --------------------------------------------------------------------------------------
SNAPSHOT_CHUNK_BYTES: Final = 256 * KIB
"""Bytes of keys and values per chunk: about 600 small documents, which block the event loop for 2 ms."""
SNAPSHOT_WINDOW_CHUNKS: Final = 16
"""Maximum chunks that are sent but not yet written by the receiver, which buffers them in memory."""
SNAPSHOT_WINDOW_BYTES: Final = 8 * MIB
"""The send window in bytes of keys and values. A single chunk may exceed it."""
SNAPSHOT_STREAMS_MAX: Final = 2
"""How many snapshots a node sends concurrently, and how many it receives concurrently."""
SNAPSHOT_BYTES_PER_S: Final = 16 * MIB
"""The snapshot rate limit on a node that is also handling writes."""
SNAPSHOT_IDLE_BYTES_PER_S: Final = 512 * MIB
SNAPSHOT_RESEND_MS: Final = 1000
"""After this long without a response, the sender probes whether its chunks were lost."""
SNAPSHOT_SILENCE_MS_MAX: Final = 30_000
"""Either side aborts a stream after receiving nothing on it for this long."""
SNAPSHOT_BACKOFF_MS_MIN: Final = 200
SNAPSHOT_BACKOFF_MS_MAX: Final = 10_000
SNAPSHOT_DAMAGES_MAX: Final = 8
"""A stream is aborted after this many damaged chunks."""
SNAPSHOT_HOLD_MS: Final = 10_000
"""How long after a transfer the log following the snapshot is retained, so the follower needs no second snapshot."""
SNAPSHOT_PROGRESS_MS: Final = 5000
INCARNATION_DROP_KEYS: Final = 500
INCARNATION_DROP_PAUSE_MS: Final = 2

# Certificates -----------------------------------------------------------------------------------
CERTIFICATE_LOOK_S: Final = 10
CERTIFICATE_WARNING_DAYS: Final = 30
"""A certificate with less time left has to be renewed."""

# The wire ---------------------------------------------------------------------------------------
FRAME_BYTES_MAX: Final = 64 * MIB
PEER_QUEUE_BYTES_MAX: Final = 64 * MIB
PEER_QUEUE_FRAMES_MAX: Final = 4096
PEER_QUEUE_RESERVE_FACTOR: Final = 4
"""Messages that are never resent may fill a queue to this multiple of its limits. Beyond that, the link is closed."""
PEER_HEARTBEAT_QUEUE_BYTES_MAX: Final = 1 * MIB
"""Heartbeats and responses that are queued behind more than this many bytes would arrive too late to be useful."""
PEER_WRITE_BUFFER_BYTES_MAX: Final = 1 * MIB
"""How many bytes may be in a connection's write buffer before frames start to queue."""
PEER_SILENCE_MS_MAX: Final = 3000
"""A connection counts as broken if its peer acknowledges or reads nothing for this long."""
PEER_LOOK_INTERVAL_MS: Final = 1000
PEER_QUIET_LOOKS_MAX: Final = 10
"""The number of checks without a frame after which a node's old process counts as hung.

This applies while the node's new process waits to connect.
"""
PEER_HANDSHAKES_MAX: Final = 256
"""Maximum connections that have not finished the handshake. Above this, the oldest is closed."""
PEER_CLOSE_TIMEOUT_MS: Final = 500
PEER_FIRST_MEETING_MS: Final = 10_000
"""For this long after startup, a node does not warn about peers that it has never connected to."""
HANDSHAKE_TIMEOUT_MS: Final = 2000
"""The minimum. A node allows twice its election timeout, because a handshake takes up to five round trips."""
PEER_RENEWAL_MS_MAX: Final = 600_000
"""The time allowed for reconnecting to all peers, one link at a time, after certificates have changed."""
RECONNECT_BACKOFF_MS_MIN: Final = 20
RECONNECT_BACKOFF_MS_MAX: Final = 1000

# RPCs between nodes -----------------------------------------------------------------------------
CALLS_MAX: Final = 10_000
"""Maximum outgoing RPCs in flight on a node. The same limit applies separately to incoming RPCs."""
PATIENT_CALLS_MAX: Final = 5_000
"""How many of the CALLS_MAX RPCs may be long polls of feeds. The rest is reserved for RPCs that do not wait."""
CALLS_BYTES_MAX: Final = 32 * MIB
"""Maximum total size of a node's outgoing RPCs in flight: half of a peer's queue, if all go to one peer."""
ANSWER_PIECE_BYTES: Final = 256 * KIB
ANSWER_PIECES_IN_FLIGHT: Final = 4
"""Maximum pieces of one response that are sent but not yet acknowledged."""
ANSWERS_IN_FLIGHT_MAX_PEER: Final = 8
"""Maximum long responses being sent to one peer at a time. Their pieces in flight fill an eighth of its queue."""
ANSWERS_BYTES_MAX: Final = 256 * MIB
"""Maximum total size of the long responses that a node is assembling, and separately of those that it is sending.

A single feed batch may be larger, because it contains a whole entry.
"""

# The log on disk --------------------------------------------------------------------------------
LOG_SEGMENT_BYTES: Final = 16 * MIB
"""Segments are small because recovery scans up to one, and a new node writes two before it starts."""
LOG_BYTES_MAX: Final = 1024 * MIB
"""Above this size, lagging groups' entries in old segments are rewritten at the head, so those can be deleted."""
LOG_CACHE_BYTES: Final = 32 * MIB
"""Size of a node's in-memory cache of the newest log entries."""
LOG_LOOP_WRITE_BYTES_MAX: Final = 64 * KIB
"""Writes up to this size are written and synced on the event loop, instead of in the log writer's thread."""
LOG_LOOP_WRITE_US_MAX: Final = 5000
"""After a write that took longer than this, the thread does all writes for LOG_LOOP_WRITE_PAUSE times that duration."""
LOG_LOOP_WRITE_MEAN_US_MAX: Final = 2000
"""If small writes take longer than this on average, the thread does all of them."""
LOG_LOOP_WRITE_PAUSE: Final = 32
"""Ensures that slow writes block the event loop for at most 1/32 of the time."""
DISK_RESERVE_BYTES: Final = 64 * MIB
ERASE_INTERVAL_MS: Final = 7 * 24 * 3600 * 1000
"""How often a node erases deleted data. A week costs little, and is well within the usual month for an erasure."""
FLUSH_APPLIED_BYTES: Final = 32 * MIB
FLUSH_KEYS: Final = 100_000
"""The state is flushed after this many changed keys. Replaying them after a crash takes about a second.

A limit in log bytes would not be enough: an indexed document changes many keys with few bytes.
"""
FLUSH_PRECOMPUTED_DIVISOR: Final = 3
"""Index entries that the leader has precomputed are divided by this number when they count towards FLUSH_KEYS.

They are that many times faster to replay than other keys. Counting them in full would cause more flushes, and the
resulting compactions would take a sixth of an index build's CPU time.
"""
FLUSH_DELETION_WEIGHT: Final = 3
"""A deleted key counts this many times towards FLUSH_KEYS.

Until a flush and the following compaction, every seek to the first entry of an index must skip all tombstones before
it. That makes job queues slow.
"""
BLOCK_CACHE_BYTES: Final = 64 * MIB
"""RocksDB's cache for data, index and filter blocks together. A server's default is usually larger."""
STATE_OPEN_FILES_MAX: Final = 256
"""The table files that RocksDB keeps open if the descriptor limit is low: see `transport.descriptors`."""

# HTTP -------------------------------------------------------------------------------------------
ACCESS_GRACE_MS: Final = 5 * 60 * 1000
"""How long a node keeps authenticating users after losing contact with a majority of the catalog group."""
HTTP_CONNECTIONS_MAX: Final = 4096
"""The connection limit of a node with little memory. The default follows the machine: see `server.memory`."""
OPTIONS_BYTES_MAX: Final = 32 * KIB
"""Maximum body size of an operation that does not carry documents."""
LOOKUPS_MAX: Final = 8
"""Different lookups in the grants of one user or role. Each request of their user may have to run all of them."""
LOOKUP_MATCHES_MAX: Final = 500
LOOKUP_BYTES_MAX: Final = 128 * KIB
"""What one lookup may find. Its values travel with every call to another node, and in the guards of every write."""
GRANTS_BYTES_MAX: Final = 32 * KIB
"""Maximum stored size of the grants of a user or role. It can exceed their size in the request."""
ACCOUNT_BYTES_MAX: Final = GRANTS_BYTES_MAX + 16 * KIB
"""Maximum body that sets a user or role. A restore sends the largest possible grants, roles and keys together."""
PARSED_AT_ONCE_BYTES_MAX: Final = 32 * KIB
"""Larger input is parsed in a thread. A smaller document blocks the event loop for at most LOOP_BLOCK_MS_MAX."""
QUERY_PARSED_AT_ONCE_BYTES_MAX: Final = 4 * KIB
"""A larger filter or pipeline is parsed in a thread. Compiling it to closures takes about 5 us per field."""
PARSE_QUEUE_BYTES_MAX: Final = 128 * MIB
"""Maximum total size of the bodies and lines queued for the parser thread. A single one may have any size."""
PACKED_BYTES_MIN: Final = 1 * KIB
"""Larger responses are compressed for clients that accept it. Clients compress larger bodies likewise."""
PACKED_AT_ONCE_BYTES_MAX: Final = 64 * KIB
"""Larger content is compressed in a thread. This size takes 0.1 ms with zstd and 0.6 ms with gzip."""
DESCRIPTORS_MIN: Final = 512
"""The file descriptors that a node needs at least: for the state (256), the log, peer links, and some clients."""
DESCRIPTORS_RESERVED: Final = 64
"""This many of the process's file descriptors are withheld from clients, because the node opens files as it runs."""
HTTP_HEADER_BYTES_MAX: Final = 8190
HTTP_HEADER_KEPT_BYTES_MAX: Final = 4 * KIB
"""A connection caches its last header up to this size, because the next request may repeat it."""
HTTP_PATH_BYTES_MAX: Final = 8192
"""Maximum length of path and query.

It must differ from the limit of a header field, because the parser reports only which limit was exceeded.
"""
HTTP_PIPELINE_MAX: Final = 32
"""Maximum pipelined requests queued per connection. Further requests are left in the socket."""
HTTP_IDLE_S_MAX: Final = 75
CLIENT_PROBE_IDLE_S: Final = 120
"""TCP keepalive: after this long without a packet, the kernel starts to probe a client's connection."""
CLIENT_PROBE_INTERVAL_S: Final = 20
CLIENT_PROBES_MAX: Final = 9
HTTP_TLS_HANDSHAKE_S_MAX: Final = 10
HTTP_FIRST_REQUEST_S: Final = 0.5
"""How long a stopping node waits for the first request on a new connection."""
HTTP_LINGER_S_MAX: Final = 2
"""After rejecting a request in mid-body, keep reading for this long, so that the client receives the response."""
CURSOR_BYTES_MAX: Final = 15 * KIB
"""The length of a feed token with the longest ids of two shards. The cursor of a list can be longer."""
HTTP_TOKEN_HEADER_BYTES_MAX: Final = 32 * KIB
"""Maximum length of `Last-Event-ID` and `Authorization`. A JWT of Entra ID with 200 groups has about 12 KiB."""

# MongoDB's protocol -----------------------------------------------------------------------------
MONGO_MESSAGE_BYTES_MAX: Final = 48_000_000
"""MongoDB's limit. Drivers split larger messages."""
MONGO_DOCUMENT_BYTES_MAX: Final = 16 * MIB
"""MongoDB's limit.

Drivers send no larger document. raftdoc limits the JSON size, and numbers are up to six times as long in
BSON.
"""
