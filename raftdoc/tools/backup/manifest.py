"""The manifest of a backup: its files with their checksums, and the state of the database at its end."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from types import UnionType
from typing import Any, Final, NamedTuple, TypeAlias, get_args, get_origin, get_type_hints

import orjson

from raftdoc.document.json_writer import encode_json, encode_json_trimmed, is_same_json
from raftdoc.query.indexes.definition import EXPIRY_INDEX_NAME
from raftdoc.tools.backup.layouts import (
    PRIMARY_SHARD,
    UNSHARDED_SHARD,
    compute_progress,
    parse_origin_database,
    parse_origin_layout,
    positions_in_layout,
    spans_layouts,
)
from raftdoc.tools.backup.renames import Rename
from raftdoc.tools.console import CommandFailed

TypePredicate: TypeAlias = Callable[[Any], bool]


def build_type_predicate(annotation: Any) -> TypePredicate:
    """Return a predicate that tests whether a value has this type. `True` does not count as an int.

    A valid checksum is not enough, because another program may have written the file.
    """
    if annotation is Any:
        return lambda _: True
    if hasattr(annotation, "_fields"):
        fields = [build_type_predicate(hint) for hint in get_type_hints(annotation).values()]
        return lambda value: all(fits(field) for fits, field in zip(fields, value, strict=True))
    origin = get_origin(annotation)
    inner = [build_type_predicate(each) for each in get_args(annotation) if each is not Ellipsis]
    if origin is UnionType:
        return lambda value: any(fits(value) for fits in inner)
    if origin is dict:
        # JSON keys are always strings, so only the values need a check.
        return lambda value: type(value) is dict and all(map(inner[1], value.values()))
    if origin in (list, tuple):
        return lambda value: type(value) is origin and all(map(inner[0], value))
    return lambda value: type(value) is annotation


NEWEST_FORMAT: Final = 3
OPTIONAL_FIELDS: Final = {"placement": 2, "quota": 2, "definition_changes": 3}
"""The format that each of these fields needs. They are written only if set, because earlier releases reject them."""
SPLIT_FORMAT: Final = 2
"""The format that a chain needs once it has continued after a split."""
FIRST_FORMAT: Final = 1
MANIFEST_FILE: Final = "manifest.json"
BACKUP_NAME_PATTERN: Final = re.compile(r"\d{8}T\d{9}Z-[0-9a-f]{6}-(base|more)")
"""The pattern of the name of a backup's folder."""
TIME_STOP_MS: Final = 253_402_300_800_000
"""The start of the year 10000, which Python's `datetime` cannot represent."""
COLLECTION_ID_STOP: Final = 1 << 32


class ArchiveError(CommandFailed):
    """A backup file is missing, corrupt, or from a later release. The message says which, and what to do."""


class CorruptFile(ArchiveError):
    """A file is corrupt. Neither another key nor another release can read it."""


class FileUnavailable(ArchiveError):
    """The destination failed to return a file, but did not report it as missing. The file may be intact."""


class EncryptionKeyError(FileUnavailable):
    """The key does not decrypt a file. The file may be intact, but a retry will not help."""


class EncryptionKeyMissing(ArchiveError):
    """A file is encrypted, and no key was given."""


class DecryptionFailed(OSError):
    """The destination returned a file, but the key does not decrypt it."""


class StoredFile(NamedTuple):
    name: str
    byte_count: int
    sha256: str


class StoredCollection(NamedTuple):
    name: str
    id: int
    options: dict[str, Any]
    indexes: list[dict[str, Any]]
    document_count: int
    document_bytes: int
    digest: str
    expiring_since_ms: dict[str, int] | None = None
    """The creation time of each index that has `expire_after_s`, keyed by index name.

    None if the collection has no such index, or if the times are not known.
    """
    created_ms: int = 0
    """The collection's creation time, or 0 if it is not known."""


def without_internal_index(indexes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Omit the index that the option `expire_after_s` creates. An inventory lists it, but no request can create it."""
    return [index for index in indexes if index["name"] != EXPIRY_INDEX_NAME]


def have_same_definitions(these: Iterable[StoredCollection], those: Iterable[StoredCollection]) -> bool:
    """Return whether two lists of collections are equal in everything but their documents."""
    one, other = (
        [[each.name, each.id, each.options, each.indexes, each.expiring_since_ms] for each in some]
        for some in (these, those)
    )
    return is_same_json(one, other)


class CollectionInterner:
    """Interns collection definitions, so that manifests share the memory of what has not changed.

    A schedule writes thousands of manifests a day, and each has the options and indexes of all collections. This class
    is thread-safe.
    """

    def __init__(self, known: Iterable[StoredCollection] = ()) -> None:
        self._last: dict[bytes, StoredCollection] = {}
        """The last collection seen for each definition.

        The key is the definition's JSON, because `==` treats true as 1, and ignores the order of an index's fields.
        """
        self.intern(known)

    def intern(self, collections: Iterable[StoredCollection]) -> tuple[StoredCollection, ...]:
        """Return equal collections that reuse already known objects wherever possible."""
        return tuple(map(self._intern_one, collections))

    def _intern_one(self, new: StoredCollection) -> StoredCollection:
        form = encode_json_trimmed([new.name, new.id, new.options, new.indexes, new.expiring_since_ms])
        known = self._last.setdefault(form, new)
        if known != new:
            known = self._last[form] = new._replace(name=known.name, options=known.options, indexes=known.indexes)
        return known


class ConsistentSnapshot(NamedTuple):
    """One point in time across all shards of a database."""

    time_ms: int
    positions: dict[str, int]
    """The position in each shard, keyed by `Record.shard`."""


class DefinitionChange(NamedTuple):
    """A change of a collection or an index in an unsharded database."""

    position: int
    time_ms: int
    operation: str
    collection: str
    definition: dict[str, Any]
    """As in the feed's event. For a rename, the new name is in `to`."""


class Manifest(NamedTuple):
    """The description of a backup. Times are milliseconds since 1970, by the cluster's clock."""

    name: str
    """The name of the backup's folder."""
    database: str
    cluster: str
    release: str
    base: str | None
    """The name of the full backup that this one builds on, or None if this is a full backup."""
    after: int
    """The backup contains the changes after this position."""
    from_ms: int
    """The earliest point in time that the backup can restore."""
    until_ms: int
    position: int
    """The position of the backup's last record."""
    revision: int
    """The highest revision that a document had."""
    token: str
    """The token with which the feed resumes."""
    collections: tuple[StoredCollection, ...]
    files: tuple[StoredFile, ...]
    cuts: tuple[ConsistentSnapshot, ...] = ()
    """For a sharded database, the consistent snapshots that the backup can restore.

    The last one is the end of the backup. `position` then refers to the primary shard.
    """
    behind: dict[str, int] | None = None
    """For a sharded database, the equivalent of `after` for each shard. None for a full backup."""
    renames: tuple[Rename, ...] = ()
    """The collection renames within this backup, in order. `collections` has the final names."""
    changes: dict[str, Any] | None = None
    """The settings of a change log that is always on, such as `{"keep": "7d", "old": true}`.

    None if the change log is enabled on demand by its readers.
    """
    origin: str = ""
    """Distinguishes the database from others that had the same name: `group:created_ms`.

    After a split, the number of the layout at the end of this backup is appended.
    """
    rank_ms: int = 0
    """A lower bound on the end time used to order this backup's history against other histories.

    It keeps the order correct when clocks were wrong. See `chains.compute_base_rank_ms`.
    """
    is_manual: bool = False
    """Whether a user requested this backup.

    Its end stays exactly restorable, even after other backups supersede it. See `chains`.
    """
    placement: dict[str, Any] | None = None
    """The fields of the placement that the database sets itself, or None if there are none."""
    quota: dict[str, Any] | None = None
    """The database's quota, such as `{"bytes": 1000000}`, or None if it has none."""
    definition_changes: tuple[DefinitionChange, ...] | None = None
    """The changes that lead from the previous backup's `collections` to this one's.

    None if there were none, or if they were not recorded. See `definitions`.
    """

    @property
    def database_key(self) -> tuple[str, str]:
        """Distinguishes the database from others that had the same name, in any cluster."""
        return self.cluster, parse_origin_database(self.origin)

    @property
    def history_key(self) -> tuple[str, str, int]:
        """Identifies the backups whose positions are comparable: those of one database, with no data loss between."""
        # Without an origin, another chain may belong to another database, so fall back to the base's name.
        return self.cluster, parse_origin_database(self.origin) or self.base_name, self.rank_ms

    @property
    def ranked_until_ms(self) -> int:
        """The time used to compare this backup with backups of other histories."""
        return max(self.until_ms, self.rank_ms)

    @property
    def progress(self) -> int:
        """A number that increases with every change within one history."""
        return compute_progress(self.positions, self.layout)

    @property
    def layout(self) -> int:
        return parse_origin_layout(self.origin)

    @property
    def layout_positions(self) -> dict[str, int]:
        """The last position in each shard of this backup's layout, keyed by `Record.shard` as the feed sends it."""
        return positions_in_layout(self.positions, self.layout)

    @property
    def positions(self) -> dict[str, int]:
        """The last position in each shard, including shards retired by splits since the base. See `layouts`."""
        return self.cuts[-1].positions if self.cuts else {UNSHARDED_SHARD: self.position}

    @property
    def start_positions(self) -> dict[str, int]:
        """The position in each shard after which this backup's changes begin."""
        return self.behind or {PRIMARY_SHARD if self.cuts else UNSHARDED_SHARD: self.after}

    @property
    def base_name(self) -> str:
        return self.base or self.name

    @property
    def byte_count(self) -> int:
        return sum(file.byte_count for file in self.files)

    def has_reached(self, positions: Mapping[str, int]) -> bool:
        """Return whether this backup ends at or after the given position in each shard."""
        return all(self.positions.get(part, -1) >= position for part, position in positions.items())

    def is_further_than(self, other: Manifest) -> bool:
        """Return whether this backup certainly ends later than `other`, regardless of the clocks."""
        if self.history_key == other.history_key:
            return self.progress > other.progress
        return self.rank_ms > other.ranked_until_ms

    def encode(self) -> bytes:
        """Return the manifest as human-readable JSON that includes its own checksum."""
        members = self._asdict()
        members["collections"] = [collection._asdict() for collection in self.collections]
        members["files"] = [file._asdict() for file in self.files]
        members["cuts"] = [snapshot._asdict() for snapshot in self.cuts]
        members["renames"] = [rename._asdict() for rename in self.renames]
        members["definition_changes"] = [each._asdict() for each in self.definition_changes or ()] or None
        members = {name: value for name, value in members.items() if value is not None or name not in OPTIONAL_FIELDS}
        least = SPLIT_FORMAT if spans_layouts(self.positions) else FIRST_FORMAT
        return encode_with_checksum(members, max(OPTIONAL_FIELDS.get(name, least) for name in members))


def encode_with_checksum(members: dict[str, Any], form: int = FIRST_FORMAT) -> bytes:
    """Encode `members` as a JSON file that includes its format number and its own checksum."""
    members = {"format": form, **members}
    return orjson.dumps({**members, "checksum": _checksum_of(members)}, option=orjson.OPT_INDENT_2)


def _checksum_of(members: dict[str, Any]) -> str:
    # Use orjson only to sort the keys. Its versions format some numbers differently, and another version may read the
    # file.
    ordered = orjson.loads(orjson.dumps(members, option=orjson.OPT_SORT_KEYS))
    return hashlib.sha256(encode_json(ordered)).hexdigest()


ENCRYPTED_MARKER: Final = b"raftdoc sealed"


def parse_with_checksum(name: str, data: bytes) -> dict[str, Any]:
    """Parse a file written by `encode_with_checksum`, verify its checksum, and return its fields.

    Raises:
        ArchiveError: the file is corrupt or encrypted, or was written by a later release.
    """
    if data.startswith(ENCRYPTED_MARKER):
        raise EncryptionKeyMissing(
            f"{name} is encrypted: give its key with --key-file, or to a node with backup_key_file"
        )
    try:
        members: dict[str, Any] = orjson.loads(data)
        checksum, form = members.pop("checksum"), members["format"]
        if form > NEWEST_FORMAT:
            raise ArchiveError(f"{name} has format {form}: use the release of raftdoc that wrote it, or a later one")
        if checksum != _checksum_of(members):
            raise CorruptFile(f"{name} is damaged: its checksum does not fit")
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise CorruptFile(f"{name} is damaged: {error!r}") from None
    del members["format"]
    return members


def parse_manifest(name: str, data: bytes) -> Manifest:
    """Parse and validate a manifest.

    Raises:
        ArchiveError: see `parse_with_checksum`.
    """
    members = parse_with_checksum(name, data)
    try:
        stored = [StoredCollection(**each) for each in members["collections"]]
        members["collections"] = tuple([each._replace(indexes=without_internal_index(each.indexes)) for each in stored])
        members["files"] = tuple([StoredFile(**each) for each in members["files"]])
        members["cuts"] = tuple([ConsistentSnapshot(**each) for each in members.get("cuts", ())])
        members["renames"] = tuple([Rename(**each) for each in members.get("renames", ())])
        changes = members.pop("definition_changes", ())
        manifest = Manifest(**members, definition_changes=tuple([DefinitionChange(**each) for each in changes]) or None)
        _validate_manifest(manifest)
    except (ValueError, KeyError, TypeError) as error:
        raise ArchiveError(f"{name} is damaged: {error!r}") from None
    return manifest


_HAS_MANIFEST_TYPES: Final = build_type_predicate(Manifest)


def _validate_manifest(manifest: Manifest) -> None:
    """Reject a manifest that no writer would produce, so that it cannot break the listing of all backups."""
    if not _HAS_MANIFEST_TYPES(manifest):
        raise TypeError("a member has the wrong type")
    times_ms = manifest.from_ms, manifest.until_ms, *[snapshot.time_ms for snapshot in manifest.cuts]
    if min(times_ms) < 0 or max(times_ms) >= TIME_STOP_MS:
        raise ValueError("a time is out of range")
    if not all(0 <= collection.id < COLLECTION_ID_STOP for collection in manifest.collections):
        raise ValueError("the id of a collection is out of range")
    if manifest.base is None and manifest.cuts and manifest.cuts[0].time_ms > manifest.from_ms:
        raise ValueError("a full backup must not begin before its first consistent snapshot")
    shards = manifest.positions.keys()
    if UNSHARDED_SHARD not in shards or (manifest.cuts and PRIMARY_SHARD not in shards):
        raise ValueError("the position of a shard is missing")
    # This also rejects an origin whose layout is not a number.
    if len(manifest.layout_positions) <= spans_layouts(manifest.positions):
        raise ValueError("the positions of its layout are missing")
    starts_alike = manifest.base is None or manifest.start_positions.keys() == shards
    starts_alike = starts_alike or (spans_layouts(manifest.positions) and manifest.start_positions.keys() < shards)
    if not starts_alike or any(snapshot.positions.keys() != shards for snapshot in manifest.cuts):
        raise ValueError("its positions must all name the same shards")


def format_time(time_ms: int) -> str:
    """Return a time in the form that `--at` takes: 2026-12-19T22:40:00.123Z."""
    moment = datetime.fromtimestamp(time_ms // 1000, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03}Z"
