"""The cluster versions, and what each one brings. Identifiers and the API call a cluster version a `level`.

A cluster has one version. It says what may be written: to the log, to disk, to a peer. A release knows its own version
and those before it, so nodes of two releases run side by side as long as the cluster stays at the older one's version;
an operator raises it when every node runs the newer release (`raftdoc cluster finish-upgrade`). A new cluster begins at
the highest version that all of its first nodes know.

To bring something new with a version:

1. Add a line to the version that is not released yet. Once a version is released, nothing is added to it.
2. A command that changes what it *does* checks its version at apply: `command[1] >= 2`. Work outside a command checks
   `staged.progress.feature_level`. Below that version, it does what it did before, to the byte.
3. A new op names its version in its row (`raftdoc.statemachine.commands.ops`), and a new form of its fields in its
   encoder. Below that version, the proposal is refused. `Database.level` and `Directory.level` say where the cluster
   stands, as this node knows it; it never goes down.
4. A new peer message names the wire version that it came with (`raftdoc.wire.messages`). It is sent from that cluster
   version on, when every link speaks that wire version.
5. A new form on disk is written only where the directory has the version's disk format (`DataDirectory.format`).
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from raftdoc.deferred import NamedTuple

LEVEL_MIN: Final = 1
"""The lowest cluster version that this release runs at."""

LEVEL_MAX: Final = 3
"""The highest cluster version that this release knows."""

CALLS_SINCE: Final = 2
"""From this cluster version on, nodes ask each other for what is in a database by RPC (`routing.dispatcher`).
Below it, `api` hands requests on by HTTP."""

CLAIMS_SINCE: Final = 3
"""From this cluster version on, a collection that spans shards can have unique indexes, and can be renamed."""
SPLITS_SINCE: Final = 3
"""The cluster version from which a database can be split."""

KINDS_SINCE: Final = 3
"""From this cluster version on, there are views, capped collections, time series, and validators that are filters."""

QUIESCENT_SINCE: Final = 3
"""From this cluster version on, idle groups become quiescent, and so a cluster may have thousands of them."""


class Level(NamedTuple):
    release: str
    """The first release that knows the version."""
    disk_format: int
    """The format of every data directory at this cluster version. It keeps older releases out."""
    wire_version: int
    """The wire version that every node speaks at this cluster version. A node that does not is refused."""
    brings: tuple[str, ...]
    """One line for each thing that is done, written or sent from this version on."""


LEVELS: Final[Mapping[int, Level]] = MappingProxyType(
    {
        1: Level(release="0.1.0", disk_format=1, wire_version=1, brings=()),
        2: Level(
            release="0.2.0",
            disk_format=2,
            wire_version=2,
            brings=(
                "catalog: the command RAISE_LEVEL",
                "updates: new members named by digits come in the order of their numbers, leading zeros or not",
                "peers: RPCs, so that a node without a replica of a database reaches one that has it",
                "idempotency: callers' own keys stay their time, and are refused when there is no room for more",
                "idempotency: a caller's own key that is free again meets nothing that is left of its earlier request",
                "idempotency: a caller's own key is free when it has expired, even if its record is not forgotten yet",
                "idempotency: the commands of bulks and updates record what the whole is and how far it came",
                "idempotency: ids made for the lines of a bulk with a key rise in their order",
                "updates: a bulk that reads or writes much is done with several commands, instead of in part",
                "updates: an entry that has changed 8 MiB leaves its other changes of single documents to later ones",
                "updates: an ordered bulk may go on behind documents that are not there",
                "updates: an upsert that another one forestalled under a unique index is looked for again",
                "updates: a condition on elements that compares them with a regular expression is refused",
                "idempotency: large documents that a find-and-modify answers are remembered",
                "collections: options, a schema for their documents and what becomes of those that break it",
                "writes: an atomic command that changes more than 100,000 documents and entries of indexes is refused",
                "changes: the command SET_CHANGES, and the change log that it switches on",
                "collections: the command RENAME_COLLECTION, and its record in the change log",
                "changes: the step UPDATED, by which the result of an update is logged as an update",
                "changes: feeds, and the RPC by which a node without a replica reads them",
                "peers: a follower with readers of feeds asks its leader to tell it of commits at once",
                "indexes: a unique one that is being built fails for duplicates that are still there at its end",
                "indexes: an entry that has made 32 MiB of index entries of arrays leaves other work to later ones",
                "indexes: after 128 MiB of them, CREATE_MANY refuses its other documents",
                "indexes: the command EXPIRE says at which entry to begin, and the leader's clock",
                "indexes: DROP_INDEX for a failed one only; the primary shard notes the last request for each index",
                "indexes: DROP_INDEX for one with certain fields only",
                "transactions: the command TRANSACTION",
                "transactions: the commands PREPARE, DECIDE, FINISH and RESOLVE, and what they lock",
                "transactions: PREPARE keeps every write of a document, and FINISH logs them all in their order",
                "transactions: PREPARE notes the bytes that its writes read or wrote",
                "transactions: DECIDE names all checks that fail, or else the first write that fails in any group",
                "catalog: a node may join, or be given up while it joins, although another one is leaving",
                "catalog: the record of the cluster has the version at which it began",
                "cursors: they are encrypted, so that they tell no id or value of a document",
                "documents: the `_id` of a new one may be an object",
                "updates: the `_id` does not count for the length of the changed document",
                "access: the command GUARDED, for the writes of users with row filters",
                "databases: revisions begin by the time of the first command, so that no earlier ETag fits",
                "databases: the commands BEGIN_RESTORE, NOTE_RESTORE and RENAME_DATABASE",
                "databases: the commands SET_FENCE and FENCED, and the attempt at a restore in those of the catalog",
                "databases: the commands TAKE_LEASE, RENEW_LEASE and RAISE_EPOCH",
                "databases: the record of one says where in the catalog's log it was renamed",
                "databases: the command BEGIN_EPOCH, behind a log that has lost its end",
                "databases: BEGIN_EPOCH notes that a group has begun anew",
                "backups: the commands SET_BACKUP and NOTE_BACKUP",
                "backups: a schedule still needs the key after any later note, and when its database is renamed",
                "access: the commands SET_USER, SET_ROLE, ADD_TOKEN and DROP_ACCESS",
                "access: if there is no room for a token, it takes the place of the one that has expired first",
                "updates: the refusal of a failed `test` in a JSON Patch says so",
                "updates: the refusal of a reserved name in a patch says what it is reserved for",
                "updates: the refusal of too deep a result names no line and column",
                "updates: the text of a refusal is the same in every version of Python",
                "updates: a `test` in a JSON Patch compares dates, decimals and their like by value",
                "updates: a `$push` that leaves the same elements changes nothing, in every version of Python",
                "updates: a change whose result is the stored document keeps its revision",
                "updates: a merge patch replaces dates, decimals and their like as a whole",
                "peers: RPCs by which nodes tell about themselves",
                "peers: the digest of a database with very many indexes has one name for those of a collection",
                "databases: shards, each with a group of its own, and the commands for them",
                "databases: ALIGN gives the shards the settings of the change log",
                "databases: the RPCs for a consistent snapshot of all shards",
                "catalog: the command KEEP_LEADER, so that a group stays with the leader that an operator has chosen",
                "peers: nodes tell each other the size and the load of their replicas, and the space on their disk",
                "peers: with that, they tell which groups they lead",
                "peers: nodes tell each other for how long they refuse votes after they have heard a leader",
            ),
        ),
        3: Level(
            release="0.3.0",
            disk_format=3,
            wire_version=3,
            brings=(
                "peers: the share of a shard in a pipeline names the order into which its stages were rewritten",
                "peers: that share can be a page, whose skipped documents are not sent",
                "updates: a command does the statements of a driver up to the first that is refused (`Mode.PREFIX`)",
                "peers: the RPCs by which a node has the leader hold back the other writes of a busy document",
                "queries: nodes keep long results, and ask each other for their pages; cursors name such a result",
                "access: the command CHANGE_ROLES",
                "members: the additional processes of a node, such as `n1~2`, which show the certificate of that node",
                "peers: idle groups become quiescent, and nodes tell each other that they are alive",
                "catalog: a cluster may have more than 256 databases and 1,024 groups",
                "collections: views, time series, clustered ones, validators, and writes that no validator checks",
                "collections: capped ones, their order in the change log, and the commands SET_ORDER and COPY_CAPPED",
                "idempotency: the command PUT_MANY, whose puts share one record",
                "transactions: they may have 100,000 writes and 200,000 checks, more bytes and more entries of indexes",
                "transactions: short ones share an entry, which leaves them to later ones when it has changed much",
                "transactions: many checks of queries are looked up by the values that they ask for",
                "queries: results, and the rows and sums of shards, have the longs and the NaN that were computed",
                "documents: longs that fit 32 bits, NaN, infinite doubles, timestamps, patterns, code, MinKey, MaxKey",
                "updates: `$inc`, `$mul` and `$bit` keep longs, may give NaN, and give a double 15 digits in a decimal",
                "indexes: a document may have long keys, and as many entries as a long array has elements",
                "indexes: the kinds hashed and wildcard, and the options hidden and prepare_unique",
                "indexes: the kind text; peers: queries and updates with `$text` and `$meta`",
                "indexes: the kind search; peers: `$search`",
                "indexes: the kind vector, which SET_INDEX can define anew; peers: `$vectorSearch` and `$rankFusion`",
                "indexes: the kinds 2dsphere and 2d, which refuse shapes that are not valid; peers: their operators",
                "indexes: the commands CREATE_INDEXES and SET_INDEX; ALIGN has cohorts, and changes options in place",
                "peers: a query can ask what its joins have read",
                "names: databases, collections and indexes may have those of MongoDB, also in grants and roles",
                "indexes: a collation, with the version of its tables; the command REBUILD_INDEX",
                "collections: a default collation, which a MODIFY by filter does not pass",
                "peers: queries and updates with a collation; nodes tell each other the version of their tables",
                "peers: a query can read a snapshot; the RPCs that take one, and that find an operation time",
                "peers: a write can ask for its operation time",
                "log time: it moves on by a millisecond where the operation time would go back",
                "changes: the change log notes the operation time at which it begins",
                "transactions: DECIDE keeps its operation time, and FINISH logs its changes with it",
                "documents: names may begin with `$`, and filters and indexes may have those of a DBRef",
                "documents: the `_id` may be null, empty, `.`, `..`, a DBRef, or have up to 2 KiB",
                "documents: one fits the limit of 16 MiB also if only its BSON does, and commands are longer for that",
                "log: the commands PIECE and ASSEMBLE, which bring a large command in several entries",
                "databases: splits, with their commands in the catalog and in the groups, and their RPCs",
                "idempotency: the command REMEMBER, by which the attempts of an insert agree on ids that rise",
                "indexes: unique ones over shards; the commands PERMITTED, TAKE_CLAIMS, REVOKE and FAIL_INDEX",
                "collections: one that spans shards can be renamed; ALIGN follows by its id",
                "peers: the RPC that finds the holders of unique keys; the share of a shard names its collection",
            ),
        ),
    }
)
