"""Fuzz target for backup manifests and records, as read by listing, verification and restore.

The first byte of an input selects the file that the remaining bytes replace. Except for RAW_MANIFEST, the checksums are
recomputed, because they would otherwise stop the input from reaching the parsers. Random changes rarely leave JSON
valid, so ONE_VALUE replaces a single value in a manifest or record: the second byte selects the file, and the third
byte selects the value.
"""

from __future__ import annotations

import hashlib
from contextlib import closing, suppress
from typing import Any

import orjson
import zstandard

from raftdoc.errors import InvalidId
from raftdoc.tools.backup.archive import BackupArchive
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.definitions import find_definitions
from raftdoc.tools.backup.latest import LatestVersionFilter
from raftdoc.tools.backup.manifest import (
    MANIFEST_FILE,
    ArchiveError,
    ConsistentSnapshot,
    Manifest,
    StoredCollection,
    StoredFile,
    encode_with_checksum,
    format_time,
    parse_manifest,
)
from raftdoc.tools.backup.renames import Rename

WORDS = [
    b"null", b"true", b"-1", b"1e99", b"0.5", b"18446744073709551615", b'""', b"[]", b"{}", b"[1]", b'{"a":1}', b"\n",
    b',"document":', b'"drop"', b'"rename"', b'"delete"', b'"home"', b"../", b"f" * 17, b"\\u0000", b"0",
    b"4000", b'{"0":1}', b'{"$date":1}', b'{"$oid":"a"}', b'"0:-1"',
]  # fmt: skip
RAW_MANIFEST, BASE, INCREMENT, RECORDS, PACKED_RECORDS, ONE_VALUE = range(6)
FILE = "000001.ndjson.zst"
LINES = b"""\
{"op":"insert","at":"0:1","time_ms":2500,"collection":"c","_id":1,"etag":"\\"1f\\"","document":{"_id":1}}
{"op":"delete","at":"0:2","time_ms":2600,"collection":"c","_id":1}
{"op":"rename","at":"0:3","time_ms":2700,"collection":"c","to":"d"}
{"op":"replace","at":"0:4","time_ms":2800,"collection":"e","_id":{"a":"b"},"document":{"_id":{"a":"b"}}}
{"op":"drop","at":"0:5","time_ms":2900,"collection":"e"}
"""
PACKED = zstandard.compress(LINES)
FIRST = Manifest("19700101T000001000Z-000000-base", "shop", "x", "1", None, 0, 1000, 1000, 0, 0, "t", (), ())
SECOND = FIRST._replace(name="19700101T000003000Z-000000-more", base=FIRST.name, until_ms=3000, position=5)


class InMemoryBackupTarget:
    """A read-only backup target in memory."""

    def __init__(self, contents: dict[str, bytes]) -> None:
        self._contents = contents

    def files(self, prefix: str) -> dict[str, int]:
        return {name: len(data) for name, data in sorted(self._contents.items()) if name.startswith(prefix)}

    def read(self, name: str) -> bytes:
        if name not in self._contents:
            raise FileNotFoundError(name)
        return self._contents[name]


def second_manifest(packed: bytes) -> Manifest:
    return SECOND._replace(files=(StoredFile(FILE, len(packed), hashlib.sha256(packed).hexdigest()),))


def manifest_without_checksum(manifest: Manifest) -> bytes:
    members = orjson.loads(manifest.encode())
    del members["checksum"]
    return orjson.dumps(members)


def whole_file_seeds() -> list[bytes]:
    """Return the seed inputs that replace a whole file."""
    collection = StoredCollection("d", 1, {"a": 1}, [{"name": "i"}], 0, 0, "0", {"i": 1})
    full = second_manifest(PACKED)._replace(
        collections=(collection,), renames=(Rename(3, 2700, "c", "d"),), is_manual=True
    )
    cuts = (ConsistentSnapshot(1000, {"home": 0, "0": 0}),)
    return [
        bytes([RAW_MANIFEST]) + full.encode(),
        bytes([BASE]) + manifest_without_checksum(FIRST),
        bytes([BASE]) + manifest_without_checksum(FIRST._replace(cuts=cuts, changes={"keep": "7d"})),
        bytes([INCREMENT]) + manifest_without_checksum(second_manifest(PACKED)),
        bytes([INCREMENT]) + manifest_without_checksum(full),
        bytes([INCREMENT])
        + manifest_without_checksum(
            full._replace(cuts=(ConsistentSnapshot(3000, {"home": 1, "0": 5}),), behind=cuts[0].positions)
        ),
        bytes([RECORDS]) + LINES,
        *(bytes([RECORDS]) + line for line in LINES.splitlines()),
        bytes([PACKED_RECORDS]) + PACKED,
    ]


JSON_FILES = [file for file in whole_file_seeds() if file[0] in (BASE, INCREMENT, RECORDS) and b"\n" not in file]


def seeds() -> list[bytes]:
    return whole_file_seeds() + [bytes([ONE_VALUE, number, number]) + word for number, word in enumerate(WORDS)]


def replace_json_value(file: bytes, number: int, text: bytes) -> bytes:
    """Return the input `file` with one JSON value replaced by `text`. Values are numbered breadth-first."""
    root = [orjson.loads(file[1:])]
    places: list[tuple[Any, Any]] = [(root, 0)]
    for holder, key in places:
        value = holder[key]
        if isinstance(value, dict | list):
            places += [(value, each) for each in (value if isinstance(value, dict) else range(len(value)))]
    holder, key = places[number % len(places)]
    holder[key] = orjson.Fragment(text)
    return file[:1] + orjson.dumps(root[0])


def check(data: bytes) -> None:
    choice, rest = sum(data[:1]) % 6, data[1:]
    if choice == ONE_VALUE:
        check(replace_json_value(JSON_FILES[sum(rest[:1]) % len(JSON_FILES)], sum(rest[1:2]), rest[2:]))
        return
    packed = zstandard.compress(rest) if choice == RECORDS else rest if choice == PACKED_RECORDS else PACKED
    if choice in (BASE, INCREMENT):
        try:
            rest = encode_with_checksum(orjson.loads(rest))
        except (ValueError, TypeError):
            # The input is not a JSON object, so it cannot be given a checksum.
            return
    if choice in (RAW_MANIFEST, BASE, INCREMENT):
        try:
            parse_manifest(MANIFEST_FILE, rest)
        except ArchiveError:
            # Stop here: a listing would only report the same error, and takes a hundred times as long.
            return
    base = rest if choice == BASE else FIRST.encode()
    exercise_archive(
        build_archive(base, rest if choice in (RAW_MANIFEST, INCREMENT) else second_manifest(packed).encode(), packed)
    )


def build_archive(base: bytes, increment: bytes, packed: bytes) -> BackupArchive:
    """Return an archive of two manifests. The second backup has one file."""
    contents = {
        f"shop/{FIRST.name}/{MANIFEST_FILE}": base,
        f"shop/{SECOND.name}/{MANIFEST_FILE}": increment,
        f"shop/{SECOND.name}/{FILE}": packed,
    }
    target: Any = InMemoryBackupTarget(contents)
    return BackupArchive(target, "shop")


def exercise_archive(archive: BackupArchive) -> None:
    listing = archive.read_listing()
    for chain in listing.chains:
        format_time(chain.from_ms)
        format_time(chain.until_ms)
        assert isinstance(chain.document_count, int), chain
        with suppress(ArchiveError):
            verify_chain(archive, chain)
    for time_ms in None, 2750:
        with suppress(ArchiveError, InvalidId), closing(LatestVersionFilter()) as latest:
            moment = archive.find_restore_point(time_ms, listing)
            find_definitions(archive, moment)
            for _, _, records in archive.read_newest_first(moment):
                latest.select_final_versions(list(records))
