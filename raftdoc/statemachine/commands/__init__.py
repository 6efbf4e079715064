"""The replicated commands: their definitions and encoding. Import from this package, not its modules.

A command is a msgpack array. It is encoded once, where the request enters, and the same bytes go to the log, to the
peers and to apply:

    [op, level, request, fields of the op ...]

- `op` is the number of the operation. The meaning of a number never changes.
- `level` is the cluster version at which the command is applied (`raftdoc.levels`). The *effect* of an op changes only
  with a new version. Its *fields* change only with a new op, or in a way that is detectable from their count or type.
  A command is encoded with the lowest served version that supports it, and `encode_batch` raises that to the cluster's.
- `request` is nil, or [idempotency key, fingerprint, retention in ms]. The first command of a multi-command
  request may append [commands, documents, is ordered, skips missing] to describe the whole request.

`ops.decode` returns a named tuple, so fields are read as `command.collection`. The field names are listed in `ops.Op`.

The payload of an entry is an array of commands. Every node must support an op before any node proposes it, because
apply stops at an unknown op. So a node never proposes a command that needs a higher version than the cluster's
(`check_proposable`).

    ops            the table of ops: number, fields and traits
    envelope       the header common to all commands, and the payload of an entry
    inspection     reads properties of an encoded command
    authors        who has sent a command, for history
    documents      puts, deletes, updates and bulk writes
    transactions   transactions, and the steps of a two-phase commit
    collections    collections and indexes
    databases      a group's change log, restores, epochs and closing
    shards         keeps the groups of a sharded database in sync
    claims         unique indexes across shards
    bindings       collections with a shard key
    reclaiming     which commands are accepted when the disk is full
    resharding     the steps of a split
    fencing        fences for restores, and leases for `$out`
    pieces         a large command that is split across several entries
    catalog        the cluster, its nodes, databases and backups
    access         users, roles and tokens

To add an operation:
1. Add a row to `ops.Op`, with its field names. Its traits decide how locks, shards, holds and the tools treat it.
2. Write its encoder in the module for its topic, and export it here.
3. Write its handler in the folder of its feature, and register it in the table in `statemachine.handlers`.
4. Add a row to the unreleased version in `raftdoc.levels`, and pass it to `encode` as `needs`. Add an example of the
   command's bytes to the tests of this package.
5. If feeds must report it, record it in `statemachine.changes.log`. `statemachine.changes.since` and
   `database.changes.scope` read that record.
"""

from raftdoc.statemachine.commands.access import (
    AccessKind,
    add_token,
    change_roles,
    drop_access,
    set_ban,
    set_issuer,
    set_issuer_keys,
    set_role,
    set_user,
)
from raftdoc.statemachine.commands.catalog import (
    CURSOR_KEY_BYTES,
    QuotaSubject,
    add_node,
    begin_rebalancing,
    change_policy,
    change_quota,
    create_database,
    drop_database,
    end_rebalancing,
    follow_cluster,
    forget_database,
    initialise,
    keep_leader,
    open_database,
    place_group,
    raise_cluster_version,
    record_backup_status,
    record_restore_progress,
    register_node,
    rename_database,
    set_backup,
    set_node_state,
    set_size_limit,
    settle_group,
)
from raftdoc.statemachine.commands.claims import fail_index, revoke_claims, take_claims, wrap_with_permits
from raftdoc.statemachine.commands.collections import (
    build_index,
    copy_capped,
    create_collection,
    create_index,
    create_indexes,
    create_staging,
    drop_collection,
    drop_failed_index,
    drop_index,
    drop_index_with_fields,
    encode_collection_options,
    erase_index_failures,
    expire,
    rebuild_index,
    rename_collection,
    set_collection,
    set_index,
    set_order,
    sweep,
    switch_collection,
    watch_collection,
)
from raftdoc.statemachine.commands.databases import (
    EMPTY_RESTART_LOST_MAX,
    ChangesAction,
    begin_epoch,
    begin_restore,
    close_database,
    set_changes,
    store_request_value,
)
from raftdoc.statemachine.commands.documents import (
    CREATE_MANY_ITEMS_MAX,
    IMPOSSIBLE_REVISION,
    PreviousChunk,
    create,
    create_many,
    delete,
    expected_revision,
    modify,
    put,
    put_many,
    wrap_following,
    wrap_with_guards,
    write_many,
)
from raftdoc.statemachine.commands.envelope import encode_batch, encode_options
from raftdoc.statemachine.commands.fencing import (
    raise_lease_epoch,
    renew_lease,
    set_fence,
    take_lease,
    wrap_existing_only,
    wrap_unsharded_only,
    wrap_with_fence,
    wrap_with_lease,
)
from raftdoc.statemachine.commands.inspection import (
    bulk_size,
    change_count,
    check_proposable,
    collections_to_close,
    is_schema_change,
    is_supported,
    op_of,
    request_of,
    unordered_bulk_key,
    unwrap_fence,
    unwrap_guard,
    writes_documents,
)
from raftdoc.statemachine.commands.ops import Op
from raftdoc.statemachine.commands.pieces import assemble, store_piece
from raftdoc.statemachine.commands.resharding import (
    advance_split,
    archive_layout,
    archive_records,
    begin_filling,
    begin_split,
    drop_archive,
    end_split,
    forget_layout,
    freeze,
    look_up_archived_outcome,
    look_up_outcome,
    open_shard,
    retire,
    set_auto_split,
    store_copied_documents,
    thaw,
    update_shard_schema,
)
from raftdoc.statemachine.commands.shards import (
    CollectionDescription,
    align_collections,
    assign_shard_role,
    register_idempotency_key,
    settle_collections,
)
from raftdoc.statemachine.commands.transactions import (
    ParticipantShare,
    build_transaction_id,
    decide,
    finish,
    prepare,
    record_rejection,
    resolve,
    transaction,
)
