"""Tokens and backups with a valid signature or checksum, but with content that no release writes."""

from __future__ import annotations

import struct
from typing import Any

import msgpack
import pytest
import zstandard

from raftdoc.api.routes.page_cursors import STORED_RESULT_PREFIX, decode_continuation
from raftdoc.database.changes.token import TOKEN_FORMAT_VERSION, decode_token
from raftdoc.errors import InvalidCursor
from raftdoc.tools.backup.archive import BackupContentMismatch
from raftdoc.tools.backup.contents import verify_chain
from raftdoc.tools.backup.manifest import ArchiveError, ConsistentSnapshot, StoredCollection, parse_manifest

from . import backups, tokens


@pytest.mark.parametrize("content", [b"\xc1", *map(msgpack.packb, [1, ("n1", 2, 3, 4), ("n1", 2, "3", None)])])
def test_a_malformed_page_cursor_is_rejected(content: bytes) -> None:
    with pytest.raises(InvalidCursor):
        decode_continuation(STORED_RESULT_PREFIX + content)


@pytest.mark.parametrize(("epoch", "fields"), [(1, (0, 1)), (b"epoch", (0, "1")), (b"epoch", (0, 1, ("c",)))])
def test_a_malformed_feed_token_is_rejected(epoch: object, fields: object) -> None:
    with pytest.raises(InvalidCursor):
        decode_token(msgpack.packb((TOKEN_FORMAT_VERSION, epoch, b"", [fields])), b"epoch", b"")


@pytest.mark.parametrize(
    "content", [b"\xc1", *map(msgpack.packb, [1, ("ann", "2000"), (1, 2000), ("ann", 2000, 0, 0)])]
)
def test_a_malformed_session_token_is_invalid(content: bytes) -> None:
    assert tokens.read_claims(content) is None


@pytest.mark.parametrize(
    "members",
    [
        {"position": None},
        {"name": []},
        {"until_ms": 1 << 60},
        {"base": None, "cuts": (ConsistentSnapshot(3000, {"0": 1, "home": 1}),)},
        {"cuts": (ConsistentSnapshot(3000, {"0": 1}),), "behind": {"0": 0}},
        {"behind": {"1": 0}},
        {"cuts": (ConsistentSnapshot(1, {"0": 1, "home": 1}), ConsistentSnapshot(2, {"0": 2}))},
        {"collections": (StoredCollection("c", -1, {}, [], 0, 0, ""),)},
        {"collections": (StoredCollection("c", 1, {}, [1], 0, 0, ""),)},  # type: ignore[list-item]
    ],
)
def test_a_manifest_with_impossible_field_values_is_rejected(members: dict[str, Any]) -> None:
    with pytest.raises(ArchiveError, match="is damaged"):
        parse_manifest("manifest.json", backups.SECOND._replace(**members).encode())


@pytest.mark.parametrize(
    "packed",
    [
        b"not zstd",
        # A zstd frame header that declares a size of 1 TiB.
        zstandard.FRAME_HEADER + b"\xc0\x00" + struct.pack("<Q", 1 << 40) + b"\x01\0\0",
        *map(
            zstandard.compress,
            [
                b"[]",
                b'{"op":"insert","at":1}',
                b'{"op":[],"at":"0:1","_id":1}',
                b'{"op":"insert","at":"home:1","_id":1}',
                b'{"op":"insert","at":"0:1","_id":[]}',
                b'{"op":"insert","at":"0:1","_id":1,"time_ms":-1,"document":{}}',
            ],
        ),
    ],
)
def test_a_file_of_a_backup_without_valid_records_is_reported(packed: bytes) -> None:
    archive = backups.build_archive(backups.FIRST.encode(), backups.second_manifest(packed).encode(), packed)
    (chain,) = archive.read_listing().chains
    with pytest.raises(BackupContentMismatch):
        verify_chain(archive, chain)
