"""Check that docs/internals/storage.md, and the docstrings that describe the formats, match the code."""

from __future__ import annotations

import re
from pathlib import Path

from raftdoc.limits import LOG_BYTES_MAX, LOG_SEGMENT_BYTES, MIB
from raftdoc.storage import data_directory, keyspace
from raftdoc.storage.log import frames, records, segments

DOCUMENT = (Path(__file__).parents[2] / "docs" / "internals" / "storage.md").read_text()


def test_every_kind_of_key_is_in_the_docstring_of_its_module() -> None:
    in_module = set(re.findall(r"^    0x([0-9a-f]{2})  ([A-Z_]+) ", keyspace.__doc__ or "", re.MULTILINE))
    kinds = {(f"{kind:02x}", kind.name) for kind in keyspace.KeyKind}
    assert in_module == kinds


def test_documented_lengths_and_magic_numbers_match_the_code() -> None:
    frame, segment = frames.__doc__ or "", segments.__doc__ or ""
    assert sum(map(int, re.findall(r"^ +[a-z_]+ +(\d)\b", frame, re.MULTILINE))) == frames.HEADER_BYTES
    assert f"header, {frames.HEADER_BYTES} bytes" in frame
    assert frames.FRAME_MAGIC.to_bytes(4, "little").decode() in frame
    assert f"{segments.HEADER_BYTES} bytes: magic" in segment
    assert f"the last {segments.TRAILER_BYTES} bytes" in segment


def test_records_have_the_documented_fields_in_the_documented_order() -> None:
    fields = ", ".join(records.LogRecord._fields)
    assert f"`[{fields}]`" in " ".join(DOCUMENT.split())


def test_documented_defaults_match_the_code() -> None:
    assert f"of {LOG_SEGMENT_BYTES // MIB} MiB (`log_segment_bytes`)" in DOCUMENT
    assert f"`log_bytes_max` ({LOG_BYTES_MAX // (1024 * MIB)} GiB)" in DOCUMENT
    assert f'{{"format": {data_directory.FORMAT_MAX}}}' in DOCUMENT
