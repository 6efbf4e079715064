"""The data directory of one node: its layout, its lock and its identity.

    DIR/
      lock                  held by the process that uses the directory
      open.lock, open.log   present if `raftdoc.open` has run an embedded node in this directory
      format.json           {"format": 7}: the version of this layout; a newer one is rejected
      identity.json         {"cluster", "node", "store", "created_ms"}: whose data this is; never changes
      known_stores.json     {node: store}: the store id that each peer had when it was first seen
      start.json            {"start", "log_segment", "marked", "election_timeout_ms", "old_copy"}: the node's latest
                            boot id; its newest log segment; the latest boot id that the log was marked with; how long
                            leaders may rely on the vote promises of this and earlier runs; why the node must not start
                            again
      known_starts.json     {node: start}: the latest boot id of each peer
      known_addresses.json  {host: [address]}: the last result of DNS for the names of this node and its peers
      unerased.json         {"groups", "erased_ms", "resume"}: the progress of erasing deleted data from the disk;
                            empty if it could not be saved
      log/                  segments of the Raft log, and spares
        owner.json          a copy of the identity, and "start": the latest boot id that has used this log
      state/                RocksDB
        owner.json          a copy of the identity
      derived/              search indexes, which the node rebuilds if they are missing (`segments`)
      cores/                the directories of the additional processes of a node with several cores (`server.cores`)

`store` is generated randomly when the directory is created. It distinguishes a node that has lost its data from its
former self. Such a node must not vote again under its old name.

A directory restored from an old image has the right `store`, but has still lost votes and acknowledged writes. So
starts are numbered, and a peer rejects the node if it has seen a later start, or a different start with the same
number. The same loss occurs if the log is gone, because its volume is not mounted or someone deleted old `*.log` files.
Peers cannot detect that, so the directory records its newest log segment.

log/ and state/ may be separate volumes, and the wrong one may be mounted. So each contains a marker that names its
owner. Release 0.1.0 neither writes nor reads these markers. Its directories get them on their first start with this
release.

The format follows the cluster version (`raftdoc.levels`), and a release opens the formats of all versions that it
knows. A new directory starts with the lowest format that a node serves, and is raised to its cluster's format before
any data of that version is written to it.

Small files are replaced atomically: write a temporary file, fsync it, rename it, and fsync the directory.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Lock
from typing import Any, Final, NamedTuple, Self

from raftdoc.errors import (
    DataDirectoryLocked,
    DiskFailed,
    FormatTooNew,
    FormatTooOld,
    LogCorrupt,
    StateCorrupt,
    WrongCluster,
    WrongStore,
)
from raftdoc.ids import BootId, ClusterId, GroupId, NodeId, StoreId
from raftdoc.levels import CLUSTER_VERSION_MAX, CLUSTER_VERSION_MIN, CLUSTER_VERSIONS, SERVED_VERSION_MIN
from raftdoc.platform.current import system
from raftdoc.platform.new_folders import check_path, create_data_folder
from raftdoc.storage.folders import check_no_dangling_links, describe_dangling_link
from raftdoc.storage.log.segments import parse_segment_name, segment_name
from raftdoc.storage.log.space import NO_SPACE_ERRNOS

FORMAT_MIN: Final = CLUSTER_VERSIONS[CLUSTER_VERSION_MIN].disk_format
FORMAT_MAX: Final = CLUSTER_VERSIONS[CLUSTER_VERSION_MAX].disk_format
"""The range of formats that this release can open."""
SERVED_FORMAT_MIN: Final = CLUSTER_VERSIONS[SERVED_VERSION_MIN].disk_format
"""The lowest format of a running node's directory."""
STORE_ID_BYTES: Final = 16
BOOT_ID_RANDOM_BITS: Final = 40
"""A boot id is the start's number followed by this many random bits, since two copies of a directory count alike."""
PRIVATE_MODE: Final = 0o700
LOST_AND_FOUND: Final = "lost+found"
"""Exists in the root of a new volume, and log/ and state/ may be such roots."""
OWNER_FILE: Final = "owner.json"


class StoreIdentity(NamedTuple):
    cluster: ClusterId
    node: NodeId
    store: StoreId
    created_ms: int


class ErasureRecord(NamedTuple):
    groups: Collection[GroupId] | None = ()
    """The groups whose removed replicas have yet to be erased, or None if that is unknown."""
    erased_ms: int | None = None
    """When the last complete erasure of all deleted data began."""
    resume: tuple[int, bytes] | None = None
    """When an unfinished one began, and the key at which it continues."""


class DataDirectory:
    """An open data directory. It holds the lock until `close`."""

    def __init__(self, path: Path, locks: ExitStack, identity: StoreIdentity, *, format: int, is_new: bool) -> None:
        """Use `open`."""
        self.path = path
        self.identity = identity
        self.is_new = is_new
        """True if this call of `open` created the directory."""
        self.format = format
        """The directory's format version. Data that needs a newer format must not be written until it is raised."""
        self.earlier_timeout_ms = 0
        """How long the vote promises of earlier runs may still be in effect, or 0 if that is unknown."""
        self._locks = locks
        self._start: BootId | None = None
        self._start_lock = Lock()
        """Protects start.json, which the log writer's thread also changes."""

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        cluster: ClusterId,
        node: NodeId,
        now_ms: int = 0,
        random: bytes = b"",
        format_min: int = FORMAT_MIN,
    ) -> Self:
        """Lock the directory of a node, and create it if it is missing or empty.

        Args:
            now_ms: the wall-clock time, stored as the creation time of a new directory.
            random: 16 random bytes for the store id of a new directory. By default they come from the system.
            format_min: the lowest format to accept.

        Raises:
            DataDirectoryLocked: another process is using the directory.
            FormatTooNew: a newer release wrote it.
            FormatTooOld: its format is below `format_min`. Nothing was changed.
            WrongCluster: it belongs to another cluster or node.
            WrongStore: log/ or state/ belongs to another directory.
            StateCorrupt: one of its metadata files is damaged.
            DiskFailed: it cannot be created, read or written.
        """
        _check_utf8_path(path)
        try:
            return cls._open(path, cluster, node, now_ms, random or os.urandom(STORE_ID_BYTES), format_min)
        except OSError as error:
            raise DiskFailed(f"the data directory {path} cannot be used: {error}") from error

    @classmethod
    def _open(cls, path: Path, cluster: ClusterId, node: NodeId, now_ms: int, random: bytes, format_min: int) -> Self:
        if not os.path.isdir(path):
            check_path(path)
        check_no_dangling_links(path)
        with ExitStack() as locks:
            with create_data_folder(path, "lock", is_new=not os.path.exists(path / "identity.json")):
                _lock(locks, path, os.O_RDWR | os.O_CREAT)
            format = _read_format(path)
            identity = _read_identity(path)
            is_new = identity is None
            if identity is None:
                identity = _initialize_directory(path, cluster, node, now_ms, random)
                format = SERVED_FORMAT_MIN
            _check_identity(path, identity, cluster, node)
            if format < format_min:
                raise _build_too_old_error(path, format)
            _check_owners(path, identity)
            _lock_log(locks, path, is_shared=False)
            _make_private(path / "state")
            _sync_directory_entries(path)
            return cls(path, locks.pop_all(), identity, format=format, is_new=is_new)

    @classmethod
    def open_read_only(cls, path: Path) -> Self:
        """Lock the directory of a stopped node without writing anything, because its volume may be read-only.

        Raises:
            DataDirectoryLocked, FormatTooNew, WrongStore, StateCorrupt, DiskFailed: as for `open`.
            OSError: the directory cannot be read, or is not a node's data directory.
        """
        identity = cls.read_identity(path)
        _check_utf8_path(path)
        with ExitStack() as locks:
            # If the lock file does not exist, no node is running here.
            with suppress(FileNotFoundError):
                _lock(locks, path, os.O_RDONLY)
            format = _read_format(path)
            _check_owners(path, identity)
            _lock_log(locks, path, is_shared=True)
            return cls(path, locks.pop_all(), identity, format=format, is_new=False)

    @staticmethod
    def read_identity(path: Path) -> StoreIdentity:
        """Return the identity in a directory, without locking it.

        Raises:
            StateCorrupt: the identity file is damaged.
            NotADirectoryError: this is not a node's data directory.
        """
        identity = _read_identity(path) if path.is_dir() else None
        if identity is None:
            raise NotADirectoryError(f"{path} is not the data directory of a node: it has no identity.json")
        return identity

    @property
    def log_path(self) -> Path:
        return self.path / "log"

    @property
    def state_path(self) -> Path:
        return self.path / "state"

    def known_stores(self) -> dict[NodeId, StoreId]:
        """Return the store id that each peer had when it was first seen.

        Raises:
            StateCorrupt: the record is damaged.
            DiskFailed: it cannot be read.
        """
        record = _read_json_at_startup(self.path / "known_stores.json")
        return {} if record is None else {NodeId(node): StoreId(store) for node, store in record.items()}

    def save_known_stores(self, stores: Mapping[NodeId, StoreId]) -> None:
        """Durably replace the record of the peers' store ids."""
        write_json_file(self.path / "known_stores.json", dict(stores.items()))

    def record_boot(self, random: int, election_timeout_ms: int = 0) -> BootId:
        """Durably record a new start, and return its boot id, which is higher than all earlier ones.

        Args:
            random: BOOT_ID_RANDOM_BITS random bits.
            election_timeout_ms: the vote promise on which leaders may base their leases, even after this process exits.

        Raises:
            WrongStore: the cluster has rejected this directory as an old copy, or log/ is an old copy.
            LogCorrupt: the newest segments of the log, or all of them, are missing.
            StateCorrupt: the record is damaged.
            DiskFailed: it cannot be read or written.
        """
        self.check_not_retired()
        path, record = self.path / "start.json", self._read_boot_record()
        marked = record["marked"]
        start = BootId((boot_sequence_number(record["start"]) + 1) << BOOT_ID_RANDOM_BITS | random)
        try:
            self.check_log()
            newest = self._newest_segment()
            # Safety: this process may exit before the promises of an earlier run expire, and then the next run must
            # keep them.
            earlier_ms = record.get("election_timeout_ms", 0)
            longest_ms = max(election_timeout_ms, earlier_ms)
            write_json_file(
                path, {"start": start, "log_segment": newest, "marked": marked, "election_timeout_ms": longest_ms}
            )
        except OSError as error:
            raise DiskFailed(f"the start of the node cannot be noted in {self.path}: {error}") from error
        self._start = start
        self.earlier_timeout_ms = earlier_ms
        return start

    def check_not_retired(self) -> None:
        """Raise WrongStore if the cluster has rejected this directory as an old copy."""
        if reason := self._read_boot_record().get("old_copy"):
            raise WrongStore(f"{self.path} cannot be used any more: {reason}")

    def check_log(self) -> None:
        """Check that log/ is the one that the node used last. This writes nothing.

        Raises:
            WrongStore, LogCorrupt, StateCorrupt, DiskFailed: as for `record_boot`.
            OSError: log/ cannot be read.
        """
        record = self._read_boot_record()
        known, marked = record["log_segment"], record["marked"]
        if _newest_segment_in(self.log_path) < known:
            # Safety: like a node with an empty directory, this one would vote again, and could help to lose
            # acknowledged writes.
            raise LogCorrupt(
                str(self.log_path / segment_name(known)),
                0,
                "this segment is missing, and it was there before; nothing was changed. If log/ is on a volume of "
                "its own, mount that, then start the node again; if the file is lost, replace the node",
            )
        if self._log_boot_id() < marked:
            # Safety: an old copy may have the newest segment, but lack the votes and acknowledged writes at its end.
            raise WrongStore(
                f"{self.log_path} is not the log that this node used last: it is an older copy, or lacks its "
                f"{OWNER_FILE}; nothing was changed. Mount the right volume, or copy all of its files, then start the "
                "node again; if that log is lost, replace the node"
            )

    def mark_subdirectories(self) -> None:
        """Durably mark log/ and state/ as used by this start.

        Call this once the two are known to match, and before anything is appended to the log.

        Raises:
            DiskFailed: it cannot be written.
        """
        assert self._start is not None
        try:
            if not (self.state_path / OWNER_FILE).exists():
                write_json_file(self.state_path / OWNER_FILE, self.identity._asdict())
            # Never lower the mark: start.json may be an old copy, and the right one may come back.
            start = max(self._start, self._log_boot_id())
            write_json_file(self.log_path / OWNER_FILE, {**self.identity._asdict(), "start": start})
            # Safety: write this last, so that a crash cannot leave a log that looks like an old copy.
            self._update_boot_record(marked=start)
        except OSError as error:
            # A node must be able to start on a full volume. The earlier marks stay valid.
            if error.errno not in NO_SPACE_ERRNOS:
                raise DiskFailed(f"log/ and state/ of {self.path} cannot be marked: {error}") from error

    def clear_earlier_vote_promises(self, election_timeout_ms: int) -> None:
        """Record that later starts need to keep only this run's vote promises.

        Call this once `earlier_timeout_ms` has passed, when those of earlier runs have expired.

        Raises:
            OSError: the record cannot be read or written.
        """
        self._update_boot_record(election_timeout_ms=election_timeout_ms)

    def record_newest_segment(self) -> bool:
        """Record the log's newest segment, so that a later start rejects a shorter log.

        Return whether a log exists yet.

        Raises:
            DiskFailed: it cannot be written.
        """
        try:
            with self._start_lock:
                newest = self._newest_segment()
                if newest:
                    record = read_json_file(self.path / "start.json") or {"start": self._start}
                    write_json_file(self.path / "start.json", {**record, "log_segment": newest})
        except OSError as error:
            raise DiskFailed(f"the log of the node cannot be noted in {self.path}: {error}") from error
        return newest > 0

    def record_segment(self, sequence: int) -> None:
        """Record a new segment. A log that lost it would otherwise look complete, but lack acknowledged writes.

        Raises:
            OSError: the record cannot be read or written.
            StateCorrupt: it is damaged.
        """
        self._update_boot_record(log_segment=sequence)

    def retire(self, reason: str) -> None:
        """Durably mark this directory as an old copy, so that no node starts in it again.

        This does nothing if a later process has started in the directory. In that case it is not a copy: its volume has
        moved to another machine while this process was hung, and this process's lock did not apply there.

        Raises:
            OSError: the record cannot be read or written.
        """
        self._update_boot_record(old_copy=reason)

    def known_boot_ids(self) -> dict[NodeId, BootId]:
        """Return the latest boot id of each peer.

        Raises:
            StateCorrupt: the record is damaged.
            DiskFailed: it cannot be read.
        """
        record = _read_json_at_startup(self.path / "known_starts.json")
        return {} if record is None else {NodeId(node): BootId(start) for node, start in record.items()}

    def save_known_boot_ids(self, starts: Mapping[NodeId, BootId]) -> None:
        """Durably replace the record of the peers' boot ids."""
        write_json_file(self.path / "known_starts.json", dict(starts.items()))

    def known_addresses(self) -> dict[str, list[str]]:
        """Return the last known addresses of host names. A damaged record counts as empty, because DNS replaces it."""
        with suppress(OSError, StateCorrupt, TypeError):
            record = read_json_file(self.path / "known_addresses.json") or {}
            return {host: [str(address) for address in addresses] for host, addresses in record.items()}
        return {}

    def save_known_addresses(self, addresses: Mapping[str, list[str]]) -> None:
        """Durably replace the record of the addresses of host names."""
        write_json_file(self.path / "known_addresses.json", addresses)

    def read_erasure(self) -> ErasureRecord:
        """Return the progress of the erasure. Raises the same errors as `known_stores`."""
        path = self.path / "unerased.json"
        with suppress(OSError):
            if not path.stat().st_size:
                return ErasureRecord(None, 0)
        record = _read_json_at_startup(path) or {}
        resume = (saved := record.get("resume")) and (saved[0], bytes.fromhex(saved[1]))
        return ErasureRecord(record.get("groups", ()), record.get("erased_ms"), resume)

    def save_erasure(self, record: ErasureRecord) -> None:
        """Durably replace the progress of the erasure. If that raises OSError, the next start erases everything."""
        path = self.path / "unerased.json"
        groups, resume = sorted(record.groups or ()), record.resume and (record.resume[0], record.resume[1].hex())
        try:
            write_json_file(path, {"groups": groups, "erased_ms": record.erased_ms, "resume": resume})
        except OSError:
            # Safety: the old record would report removed replicas as erased. Emptying it needs no free space.
            with path.open("wb") as file:
                system.sync(file.fileno())
            raise

    def forget_boot_ids(self) -> None:
        """Accept this directory and the peers' directories as they are, when an operator recovers from data loss."""
        record = read_json_file(self.path / "start.json") or {"start": 0}
        write_json_file(self.path / "start.json", {"start": record["start"], "log_segment": self._newest_segment()})
        self.save_known_boot_ids({})

    def restore_file_ownership(self) -> None:
        """When running as root, give the files here back to the node's user, who could not open them otherwise."""
        if not system.is_root():
            return
        owner = (self.path / "identity.json").stat()
        for pattern in ("lock", "*.json", "log/*.log", "log/spare-*"):
            for file in self.path.glob(pattern):
                # Safety: don't follow symlinks, because that user may have put a link here to another user's file.
                system.change_owner(file, owner.st_uid, owner.st_gid)

    def upgrade_format(self, format: int) -> None:
        """Durably raise the directory's format, after which older releases can no longer open it."""
        assert self.format <= format <= FORMAT_MAX, (self.format, format)
        write_json_file(self.path / "format.json", {"format": format})
        self.format = format

    def close(self) -> None:
        """Release the lock and the directory."""
        self._locks.close()

    def _read_boot_record(self) -> dict[str, Any]:
        """Return the record of the latest start, with the integers `start`, `log_segment` and `marked`."""
        path = self.path / "start.json"
        record = _read_json_at_startup(path)
        if record is None:
            # Release 0.1.0 did not record its log. If the engine has table files, a log must have existed.
            record = {"start": 0, "log_segment": int(any(self.state_path.glob("*.sst")))}
        record = {"log_segment": 0, "marked": 0, **record}
        if not all(isinstance(record.get(name), int) for name in ("start", "log_segment", "marked")):
            raise StateCorrupt(f"{path} is damaged: it does not name a start; replace this node")
        return record

    def _update_boot_record(self, **changes: Any) -> None:
        """Update the record of the latest start, if it still belongs to this process."""
        path = self.path / "start.json"
        with self._start_lock:
            record = read_json_file(path) or {}
            if record.get("start") == self._start:
                write_json_file(path, {**record, **changes})

    def _log_boot_id(self) -> int:
        """Return the latest boot id that the log is marked with, or 0 if it has no mark."""
        start = (read_json_file(self.log_path / OWNER_FILE) or {}).get("start", 0)
        if not isinstance(start, int):
            raise StateCorrupt(f"{self.log_path / OWNER_FILE} is damaged: it does not name a start; replace this node")
        return start

    def _newest_segment(self) -> int:
        """Return the number of the log's newest segment, or 0 if it has none.

        Sync the directory, so the name is durable.
        """
        system.sync_directory(self.log_path)
        return _newest_segment_in(self.log_path)


def _newest_segment_in(path: Path) -> int:
    names = os.listdir(path) if path.exists() else []
    return max((parse_segment_name(name) or 0 for name in names), default=0)


def has_had_log(path: Path) -> bool:
    """Return whether the node of a directory has ever taken part in its cluster. This needs no lock.

    Raises:
        StateCorrupt: its record of starts is damaged.
        DiskFailed, OSError: it cannot be read.
    """
    return bool(
        (_read_json_at_startup(path / "start.json") or {}).get("log_segment") or _newest_segment_in(path / "log")
    )


def boot_sequence_number(start: int) -> int:
    """Return the sequence number of a boot id, which is the number of starts up to and including it."""
    return start >> BOOT_ID_RANDOM_BITS


def read_json_file(path: Path) -> dict[str, Any] | None:
    """Return the JSON object in a small file, or None if there is no such file.

    Raises:
        StateCorrupt: the file does not contain a JSON object.
    """
    try:
        record = json.loads(path.read_bytes())
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise StateCorrupt(f"{path} is damaged: {error}; replace this node") from error
    if not isinstance(record, dict):
        raise StateCorrupt(f"{path} is damaged: it holds no JSON object; replace this node")
    return record


def _read_json_at_startup(path: Path) -> dict[str, Any] | None:
    try:
        return read_json_file(path)
    except OSError as error:
        raise DiskFailed(f"the data directory {path.parent} cannot be used: {error}") from error


def write_json_file(path: Path, record: Mapping[str, Any]) -> None:
    """Atomically and durably replace a small JSON file."""
    beside = path.with_suffix(".new")
    fd = system.open_file(beside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    with open(fd, "wb") as file:
        file.write(json.dumps(record, indent=2).encode() + b"\n")
        file.flush()
        system.sync(fd)
    system.replace(beside, path)
    system.sync_directory(path.parent)


def _lock(locks: ExitStack, path: Path, flags: int) -> None:
    """Lock a directory's lock file until `locks` closes. The lock is shared if the flags are read-only."""
    try:
        locks.callback(os.close, system.open_locked(path / "lock", flags))
    except BlockingIOError as error:
        raise _build_locked_error(path) from error


def _lock_log(locks: ExitStack, path: Path, *, is_shared: bool) -> None:
    """Lock log/ too. If it is a symlink, a copy of the directory has its own lock file, but shares the log."""
    # Ignore other errors: a missing log is rejected later, and some network file systems cannot lock directories.
    with suppress(OSError):
        try:
            locks.enter_context(system.lock_folder(path / "log", is_shared=is_shared))
        except BlockingIOError as error:
            raise _build_locked_error(path / "log") from error


def _build_locked_error(directory: Path) -> DataDirectoryLocked:
    return DataDirectoryLocked(f"{directory} is in use by another process; stop it first")


def _build_too_old_error(path: Path, format: int) -> FormatTooOld:
    return FormatTooOld(
        f"{path} has format {format}, and a rolling upgrade needs cluster version {SERVED_VERSION_MIN}; nothing was "
        "changed. Stop all nodes of the cluster, copy their data directories, and start each node once with "
        f"--upgrade-offline={CLUSTER_VERSION_MAX}. That cannot be undone. Until then, this node can run its previous "
        "release"
    )


def _read_format(path: Path) -> int:
    record = read_json_file(path / "format.json")
    if record is None:
        return FORMAT_MIN
    found = record.get("format")
    if not isinstance(found, int):
        raise StateCorrupt(f"{path / 'format.json'} is damaged: it does not name a format; replace this node")
    if found > FORMAT_MAX:
        raise FormatTooNew(
            f"{path} has format {found}, and this is raftdoc {CLUSTER_VERSIONS[CLUSTER_VERSION_MAX].release}, "
            "which knows formats up to "
            f"{FORMAT_MAX}: run the release that the other nodes run"
        )
    return found


def _read_identity(path: Path) -> StoreIdentity | None:
    record = read_json_file(path / "identity.json")
    if record is None:
        return None
    try:
        return StoreIdentity(
            ClusterId(record["cluster"]), NodeId(record["node"]), StoreId(record["store"]), int(record["created_ms"])
        )
    except (KeyError, TypeError, ValueError) as error:
        raise StateCorrupt(f"{path / 'identity.json'} is damaged: {error!r}; replace this node") from error


def _initialize_directory(path: Path, cluster: ClusterId, node: NodeId, now_ms: int, random: bytes) -> StoreIdentity:
    """Initialize a new data directory. It counts as existing once its identity file exists."""
    _reject_leftover_data(path)
    identity = StoreIdentity(cluster, node, StoreId(random.hex()), now_ms)
    (path / "log").mkdir(exist_ok=True)
    write_json_file(path / "format.json", {"format": SERVED_FORMAT_MIN})
    write_json_file(path / "identity.json", identity._asdict())
    return identity


def _check_utf8_path(path: Path) -> None:
    """Raise DiskFailed for a path that is not UTF-8, because the RocksDB binding accepts no other.

    The binding ignores the locale. Under Latin-1, it would put the state of `café` into a different directory.
    """
    try:
        spelled = str(path).encode()
    except UnicodeEncodeError:
        raise DiskFailed(f"the path of a data directory must be UTF-8, not {os.fsencode(path)!r}") from None
    # Release 0.1.0 created such pairs of directories, and those nodes must still start.
    if spelled != os.fsencode(path) and not (
        os.path.exists(path / "identity.json") and os.path.isdir(spelled + b"/state")
    ):
        raise DiskFailed(f"the path {path} is not ASCII, and the locale is not UTF-8: set PYTHONUTF8=1")


def _make_private(state: Path) -> None:
    """Restrict a directory to the node's user, because RocksDB creates world-readable files."""
    state.mkdir(mode=PRIVATE_MODE, exist_ok=True)
    # This fails if the directory has another owner, who has opened it to this user.
    with suppress(PermissionError):
        system.make_private(state)


def _sync_directory_entries(path: Path) -> None:
    """Make the directory's entries durable, and its own entry in each of its ancestors.

    A process that was killed while creating them can leave entries that are visible but not on disk, because `mkdir -p`
    does not sync.
    """
    device = path.stat().st_dev
    for directory in (path, *path.resolve().parents):
        if directory.stat().st_dev != device:
            break
        # A directory that this user cannot read was created by someone else.
        with suppress(PermissionError):
            system.sync_directory(directory)


def _reject_leftover_data(path: Path) -> None:
    """Reject a directory that has data but no identity file, because it is not a new one."""
    for part in ("log", "state"):
        if (path / part).is_dir() and any(name != LOST_AND_FOUND for name in os.listdir(path / part)):
            raise StateCorrupt(
                f"{path} has data in {part}/ but no identity.json. Mount the right volumes; if only that file is lost, "
                f"restore it (state/{OWNER_FILE} is a copy, from release 0.2.0 on), or replace this node"
            )


def _check_owners(path: Path, identity: StoreIdentity) -> None:
    """Reject a log or state that is marked as another directory's, or whose volume is not mounted."""
    for part in ("log", "state"):
        if fault := describe_dangling_link(path / part):
            raise DiskFailed(f"{fault}. Mount that volume, then start the node again")
        owner = read_json_file(path / part / OWNER_FILE)
        if owner is not None and owner.get("store") != identity.store:
            # Safety: if the log indexes happened to match, the node would serve these documents, and send them to
            # others as a leader.
            raise WrongStore(
                f"{path / part} belongs to node {owner.get('node')!r} of cluster {owner.get('cluster')!r} with store "
                f"{owner.get('store')}, but identity.json names node {identity.node!r} of cluster {identity.cluster!r} "
                f"with store {identity.store}; nothing was changed. Mount the right volume, then start the node again; "
                "if it is lost, replace the node"
            )


def _check_identity(path: Path, identity: StoreIdentity, cluster: ClusterId, node: NodeId) -> None:
    if identity.cluster != cluster:
        raise WrongCluster(f"{path} belongs to cluster {identity.cluster!r}, not to {cluster!r}")
    if identity.node != node:
        raise WrongCluster(f"{path} belongs to node {identity.node!r}, not to {node!r}")
