"""The cluster versions, and the table of features that depend on them. Code and API call a cluster version a `level`.

A cluster has one version, which determines what may be written to the log, to disk and to a peer. A release serves
its own version and the previous one, so nodes of two releases can run side by side while the cluster stays at the older
version. An operator raises the version once every node runs the newer release (`raftdoc cluster finish-upgrade`). It
never goes down. A new cluster starts at the highest version that all its founding nodes support.

Apply supports every version, because each command in a log is replayed at the version that it is stamped with. So a
cluster of an even older version needs no migration. All its nodes stop, and start again with `upgrade_offline`. They
stamp new commands with `SERVED_VERSION_MIN`, and the first such command raises its group to that version.

Code never compares a cluster version with a number. It names the feature that it needs:

    if command.level >= Feature.ENTRY_BUDGETS: ...                    # choose between the new and the old behaviour
    UpgradeUnfinished.check(Feature.COLLATED_IDS, self._node.level)   # reject a request that needs the feature

To add a feature:

1. Add a row to `Feature`, under the version that is not released yet. Released versions are frozen.
2. If an existing command changes its effect, check the command's own level at apply. Apply-time work outside a command
   checks `staged.progress.feature_level`. Below the feature's version, the result must stay the same to the byte.
3. The encoder of a new op, or of a new form of an op's fields, passes the feature as `needs`. Below that version, the
   proposal is rejected with `upgrade_unfinished`.
4. Code outside the state machine checks `Database.level` or `ClusterDirectory.cluster_version`: the cluster version as
   this node knows it, which may lag behind.
5. A new peer message names its feature in `raftdoc.wire.messages.MESSAGE_VERSIONS`. It is not sent over a link of an
   older wire version. Once the feature is active, there are no such links.
6. Write a new on-disk structure only if the data directory has the version's disk format (`DataDirectory.format`).

When `SERVED_VERSION_MIN` reaches a feature's version, delete its checks outside apply, and its row if none is left. So
the rows up to that version exist only for replay. Their old branches stay next to their checks, `document.replay`
parses the values of old commands, and the limits and results that only old commands have are named `REPLAY_*`.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

CLUSTER_VERSION_MIN: Final = 1
"""The first cluster version. Stored data and commands in a log can have any version from this one up."""

SERVED_VERSION_MIN: Final = 6
"""The lowest cluster version at which a node serves requests and proposes commands. Apply must not depend on it."""

CLUSTER_VERSION_MAX: Final = 7
"""The highest cluster version that this release supports."""


class ClusterVersionSpec(NamedTuple):
    """What a cluster version requires of every node."""

    release: str
    """The first release that supports the version."""
    disk_format: int
    """The format of every data directory at this cluster version. Older releases cannot open it."""
    wire_version: int
    """The wire version that every node must speak at this cluster version."""


CLUSTER_VERSIONS: Final[Mapping[int, ClusterVersionSpec]] = MappingProxyType(
    {
        1: ClusterVersionSpec(release="0.1.0", disk_format=1, wire_version=1),
        2: ClusterVersionSpec(release="0.2.0", disk_format=2, wire_version=2),
        3: ClusterVersionSpec(release="0.3.0", disk_format=3, wire_version=3),
        4: ClusterVersionSpec(release="0.4.0", disk_format=4, wire_version=4),
        5: ClusterVersionSpec(release="0.5.0", disk_format=5, wire_version=5),
        6: ClusterVersionSpec(release="0.6.0", disk_format=6, wire_version=6),
        7: ClusterVersionSpec(release="0.7.0", disk_format=7, wire_version=7),
    }
)


class Feature:
    """The first cluster version of each feature. A feature is active if `level >= Feature.NAME`.

    The rows are plain integers, not members of an enum: they are compared for every command at apply, and an enum
    would merge the features of one version into aliases.

    Cluster version N introduces wire version N. So code that depends on a single link, such as the handshake, compares
    the link's wire version with the same rows.
    """

    # Cluster version 2 (release 0.2.0)

    ATOMIC_KEY_LIMIT: Final = 2
    """An atomic command is rejected if it changes too many documents and index entries."""
    CHECKED_OPERANDS: Final = 2
    """An update is rejected if it compares with a value that no document can contain, such as a pattern."""
    CONTINUED_BULKS: Final = 2
    """A bulk command that exceeds its work limit defers its remaining steps instead of rejecting them."""
    DEFERRED_DUPLICATES: Final = 2
    """The build of a unique index fails only for duplicates that still exist when the build ends."""
    ENTRY_BUDGETS: Final = 2
    """A log entry that has written too many bytes of documents or index entries defers its remaining work."""
    EXTENDED_STATE: Final = 2
    """The progress record of a group has additional counters, and its state has format 2."""
    FOLDED_DIGESTS: Final = 2
    """The digest of a database with very many indexes has one value for all indexes of a collection."""
    JOIN_DURING_LEAVE: Final = 2
    """A node can join, or have its join cancelled, while another node is leaving."""
    NO_OP_UPDATES: Final = 2
    """An update is a no-op if it leaves the stored bytes unchanged: the document keeps its revision."""
    NUMERIC_FIELD_ORDER: Final = 2
    """An update adds fields with numeric names in numeric order, even if the names have leading zeros."""
    RECOVERY_EPOCHS: Final = 2
    """A group that was recovered from a loss of quorum starts a new epoch, because its log may have a lost tail."""
    RESTORES: Final = 2
    """A database can be restored or copied, with a fence against the writes of abandoned attempts."""
    RETAINED_KEYS: Final = 2
    """Caller-chosen idempotency keys are retained until they expire, and large responses are stored with them."""
    SIZE_WITHOUT_ID: Final = 2
    """The size limit of an updated document does not count its `_id`."""
    STABLE_ERROR_TEXTS: Final = 2
    """The error messages that apply stores have a revised wording that is the same in every Python version."""
    STORED_NUMBER_FORMS: Final = 2
    """Deleting an index entry removes its stored bytes from the digest, however 0.1.0 formatted its numbers."""
    TIMED_REVISIONS: Final = 2
    """The revisions of a new database start from its creation time, so no ETag of a dropped database matches."""
    TYPED_PATCHES: Final = 2
    """JSON Patch and merge patch treat dates, decimals and other tagged values as scalars, not as objects."""
    UPGRADES: Final = 2
    """Nodes report their release, the cluster version can be raised, and the founding version is recorded."""
    UPSERT_RETRIES: Final = 2
    """An upsert that loses a race for a unique key searches for its document again instead of failing."""

    # Cluster version 3 (release 0.3.0)

    BSON_SIZE_LIMIT: Final = 3
    """A document whose JSON exceeds the size limit is accepted if its BSON fits."""
    CLAIMS: Final = 3
    """A collection that spans shards can have unique indexes, and can be renamed."""
    EXTENDED_NAMES: Final = 3
    """Databases, collections, indexes, fields and ids can have the names that MongoDB allows."""
    EXTENDED_TYPES: Final = 3
    """Documents can contain small longs, NaN, infinities, timestamps, patterns, code, MinKey and MaxKey."""
    HASHED_FILTERS: Final = 3
    """To validate a transaction's queries, apply finds the filters that a write can match in a hash table of their
    values. The number of filters that it evaluates is limited.
    """
    INDEX_CHANGES: Final = 3
    """An index can be hidden, prepared for uniqueness, or given other options without a rebuild."""
    LARGE_INDEX_KEYS: Final = 3
    """A document can have long index keys, and an index entry for each element of a long array."""
    LARGE_TRANSACTIONS: Final = 3
    """Transactions have higher size limits, and small ones share a log entry."""
    OPERATION_TIMES: Final = 3
    """Apply keeps operation times monotonic and stores them, so queries can read a snapshot."""
    QUIESCENCE: Final = 3
    """Idle groups stop sending heartbeats, so a cluster may have thousands of groups."""

    # Cluster version 4 (release 0.4.0)

    RECORD_ARCHIVE: Final = 4
    """The primary shard keeps a copy of the idempotency records of retired shards, and answers in their place."""
    COPIED_DUPLICATES: Final = 4
    """While a split fills a new shard, a duplicate key defers the document's index entries and fails no index."""
    GRADUAL_RETIREMENT: Final = 4
    """RETIRE leaves the collections of a shard in place, and later sweeps drop them."""
    QUOTAS: Final = 4
    """Databases and users can have quotas, and a new index keeps track of the size of its entries."""

    # Cluster version 5 (release 0.5.0)

    KEY_OWNERS: Final = 5
    """An idempotency key names its user, so that one user's keys cannot crowd out those of the others."""
    TOKEN_RESERVE: Final = 5
    """Above the cluster's limit of tokens, there is a reserve for the users that have few."""
    VALIDATION_LOGS: Final = 5
    """The change log retains what only transactions need for minutes, and stops recording it after the last one. A
    query that no command has followed is valid without the log.
    """
    SESSION_RECORDS: Final = 5
    """The writes of a driver's session share an idempotency record, which keeps only the latest result."""
    ADMIN_KEYS: Final = 5
    """Every node accepts an idempotency key with a change of users, roles, tokens, backup schedules or members."""
    ATOMIC_OUTPUTS: Final = 5
    """`$out` checks that its target is unchanged, and a large one switches the target to a staging collection."""
    CAPPED_SNAPSHOTS: Final = 5
    """The change log has the position of a deleted document of a capped collection, so a snapshot can put it back."""

    # Cluster version 6 (release 0.6.0)

    EVICTION_AT_COMMIT: Final = 6
    """A transaction evicts from a capped collection after its last write, instead of after each insert."""
    KEY_SEARCHES: Final = 6
    """After a collection's name has got another distribution, older keys are looked up in all groups before a write."""
    STRICT_GUARDS: Final = 6
    """A write filter rejects an array that it does not ask for, and a file whose folder is not that of its name."""
    GUARD_TERMS: Final = 6
    """A guarded command can limit the size of documents for the user of an issuer, and carry the time of `$$NOW`."""
    COLLATED_IDS: Final = 6
    """A collection with a default collation has an index that rejects a new id if it equals another one."""
    STRICTER_INDEXES: Final = 6
    """An index that rejects duplicates satisfies a request for one that allows them. A conflict says what differs."""
    DEFINITION_FEEDS: Final = 6
    """The change log records every change of an index, and a feed can report options and indexes for backups."""
    SCHEDULES_BY_NAME: Final = 6
    """A backup schedule stays with its name when the database is dropped or renamed."""
    LOST_SHARDS_IN_SPLITS: Final = 6
    """A recovery can close a database that has lost shards even while it is being split."""
    UPDATE_PATHS: Final = 6
    """The change log records the paths that an update names, so that a change stream can describe it by them."""

    # Cluster version 7 (release 0.7.0)

    SCHEMA_PARTS: Final = 7
    """Grants can have the verbs `define` and `alter`, and there are the built-in roles `readWrite` and `dbAdmin`."""
    USER_DATABASES: Final = 7
    """A user's record stores the database in which a MongoDB driver created the user."""
    POSITIONAL_INDEXES: Final = 7
    """A new index on a path such as `a.0.b` treats `0` as an array position.

    Older indexes also store a null entry for each object in `a` that has no field named `0`.
    """
    PRECOMPUTED_STEPS: Final = 7
    """An index build can send computed index entries through the log, so that only the leader reads the documents."""
    COLLATED_VALIDATORS: Final = 7
    """A validator compares strings under the default collation of its collection."""
    SORTED_META: Final = 7
    """A time series can store the subfields of its meta field sorted by name. New time series do so."""
    TENANT_USERS: Final = 7
    """If a JWT issuer accepts tokens from any tenant, the user names that are derived from them include the tenant."""
    ERASED_FAILURES: Final = 7
    """A SWEEP command can erase the error messages of failed indexes, because they may quote deleted documents."""
    COLLATED_CHANGES: Final = 7
    """The conditions and operators of a write by id follow the default collation of its collection."""
    COMPUTED_UPDATES: Final = 7
    """A `replace` in a transaction can carry the flag `as_update`.

    A dry run sets the flag when it reports an update with operators or a pipeline as a `replace` with the new document.
    """
    STATEMENT_TIMES: Final = 7
    """The commit of a driver's transaction carries the time at which each of its statements ran.

    Validators and grants that depend on the current time are checked against these times.
    """
    CLOCK_SNAPSHOTS: Final = 7
    """All nodes share a hybrid logical clock, so a read gets a snapshot of all shards without pausing their writes."""
    KEY_HOLDERS_AT: Final = 7
    """Every node can look up which document had a unique value in a past snapshot, not only in the current state."""
    COMMIT_BY_READ_INDEX: Final = 7
    """A follower advances its commit index from a ReadIndex response, so the leader sends no extra heartbeat."""
    WAIT_TABLES: Final = 7
    """A writer can queue for document locks on other nodes, which grant them to the oldest writer first.

    An open transaction keeps its locks until it ends.
    """
    FREE_IDS: Final = 7
    """In a collection with a shard key, a document id is no longer tied to one shard forever.

    So the id of a deleted document can be reused in another shard, and a document's shard key value can change.
    """
    LOCAL_UNIQUE_KEYS: Final = 7
    """A unique index that contains the shard key is checked within one shard, without claiming values across shards."""
    PREPARED_BATCHES: Final = 7
    """The writes of a PREPARE, and deletes with a filter, can be applied as a batch.

    This needs a version because batching changes the work that is counted for a command, on which replicas must agree.
    """
    CHOSEN_IDS: Final = 7
    """An insert command can store its generated id in its outcome, so that a retry reports the id that was used.

    This lets a node alter a generated id so that the id hashes to the same shard as the document's shard key.
    """
    TIMED_TOKENS: Final = 7
    """The resume token of a change stream includes the cluster time and the stream's database and collection."""
    UPSERT_ERRORS: Final = 7
    """An upsert that cannot build its new document reports that error, even if another document has the id."""
    HISTORY: Final = 7
    """A database can keep history: its change log names the author of each change, and is indexed by document."""
