"""Reads the folder that `mongodump` writes for a database: NAME.bson and NAME.metadata.json, each perhaps with .gz."""

from __future__ import annotations

import gzip
import json
import re
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from io import BufferedIOBase
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import unquote_plus

import bson
from bson import json_util
from bson.codec_options import DatetimeConversion
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument

from raftdoc.gateway.options.time_series import BUCKETS_PREFIX
from raftdoc.limits import MIB, MONGO_DOCUMENT_BYTES_MAX
from raftdoc.primitives.batching import fill_batches
from raftdoc.telemetry.reasons import describe_failure
from raftdoc.tools.console import CannotRun
from raftdoc.tools.mongodb.documents import LENGTH_BYTES, decode
from raftdoc.tools.mongodb.forms import MongoCollectionInfo, is_internal

DOCUMENTS_SUFFIX: Final = ".bson"
METADATA_SUFFIX: Final = ".metadata.json"
GZIP_SUFFIX: Final = ".gz"
OPLOG: Final = "oplog"
SERVER_DATABASES: Final = ("admin", "config", "local")
PAGE_DOCUMENTS_MAX: Final = 4000
PAGE_BYTES: Final = 4 * MIB
RAW_BYTES_MAX: Final = MONGO_DOCUMENT_BYTES_MAX + MIB
"""A document that claims to be longer than this is corrupt."""
_STRING_OR_BARE_NAME: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"|\b([A-Za-z_]\w*+)(?=\s*:)', re.DOTALL)
"""Early versions of `mongodump` wrote the names `options` and `indexes` without quotes."""
_JSON_OPTIONS: Final = json_util.JSONOptions(datetime_conversion=DatetimeConversion.DATETIME_MS)


class DumpedCollection(NamedTuple):
    listed: MongoCollectionInfo
    file: Path | None
    """The file with the documents, or with the buckets of a time series. None for a view."""


def find_folder(given: Path, database: str) -> Path:
    """Return the folder of one database: `given` itself, or a subfolder if `given` is the dump of a whole server.

    Raises:
        CannotRun: there is no such folder, or there are several and none is named `database`.
    """
    with _translate_read_errors(given):
        if _files_by_stem(given, METADATA_SUFFIX) or _files_by_stem(given, DOCUMENTS_SUFFIX).keys() - {OPLOG}:
            return given
        inner = [each for each in sorted(given.iterdir()) if each.is_dir() and each.name not in SERVER_DATABASES]
        found = {
            unquote_plus(each.name): each
            for each in inner
            if _files_by_stem(each, METADATA_SUFFIX) or _files_by_stem(each, DOCUMENTS_SUFFIX)
        }
    if database in found or len(found) == 1:
        return found.get(database) or next(iter(found.values()))
    if found:
        raise CannotRun(f"{given} has the dumps of {', '.join(found)}: name the folder of one")
    raise CannotRun(f"{given} is not a folder of mongodump. For other files, name a collection before the file")


def count_oplog_writes(folder: Path) -> int:
    """Return how many writes to this database `mongodump --oplog` recorded while it ran.

    A transaction is recorded under `admin`, so every command there counts too.
    """
    names = [f"{OPLOG}{DOCUMENTS_SUFFIX}{ending}" for ending in ("", GZIP_SUFFIX)]
    folder, count = folder.resolve(), 0
    for file in filter(Path.is_file, map(folder.parent.joinpath, names)):
        with _translate_read_errors(file):
            entries = (RawBSONDocument(raw) for page in read_pages(file) for raw in page)
            spaces = (str(entry.get("ns")) for entry in entries if entry.get("op") != "n")
            count += sum(space == "admin.$cmd" or space.startswith(f"{folder.name}.") for space in spaces)
    return count


def list_dump(folder: Path) -> list[DumpedCollection]:
    """Return the collections and views in the order of their names.

    Raises:
        CannotRun: a file is missing or damaged.
    """
    with _translate_read_errors(folder):
        files, descriptions = _files_by_stem(folder, DOCUMENTS_SUFFIX), _files_by_stem(folder, METADATA_SUFFIX)
    found = []
    for stem in files.keys() | descriptions.keys():
        listed = (
            _read_metadata(descriptions[stem], stem)
            if stem in descriptions
            else MongoCollectionInfo(unquote_plus(stem), {})
        )
        if stem.startswith(BUCKETS_PREFIX) and (series := stem.removeprefix(BUCKETS_PREFIX)) not in descriptions:
            raise CannotRun(f"the dump is not complete: {folder / series}{METADATA_SUFFIX} is missing")
        if is_internal(listed.name):
            continue
        if stem in files and BUCKETS_PREFIX + stem in files:
            raise CannotRun(f"{folder} has two dumps of the time series {listed.name}: dump again into an empty folder")
        data_stem = BUCKETS_PREFIX + stem if "timeseries" in listed.options and stem not in files else stem
        if data_stem not in files and "viewOn" not in listed.options:
            raise CannotRun(f"the dump is not complete: {folder / data_stem}{DOCUMENTS_SUFFIX} is missing")
        found.append(DumpedCollection(listed, None if "viewOn" in listed.options else files[data_stem]))
    return sorted(found, key=lambda each: each.listed.name)


def _files_by_stem(folder: Path, ending: str) -> dict[str, Path]:
    """Return the files that have a suffix, keyed by the rest of their names."""
    found: dict[str, Path] = {}
    for file in sorted(folder.iterdir()):
        name = file.name.removesuffix(GZIP_SUFFIX)
        # On file systems without extended attributes, macOS adds a file `._NAME` for each file.
        is_wanted = name.endswith(ending) and not name.startswith("._") and file.is_file()
        if is_wanted and found.setdefault(name.removesuffix(ending), file) != file:
            raise CannotRun(f"{folder} has two dumps, one with --gzip: {name} is there twice")
    return found


def _read_metadata(file: Path, stem: str) -> MongoCollectionInfo:
    with _translate_read_errors(file), _open(file) as stream:
        text = _STRING_OR_BARE_NAME.sub(lambda found: b'"%s"' % found[1] if found[1] else found[0], stream.read())
        metadata = decode(bson.encode(json.loads(text, object_hook=_decode_extended_json)))
        # `mongodump` truncates long collection names in file names.
        listed = MongoCollectionInfo(
            metadata.get("collectionName") or unquote_plus(stem),
            metadata.get("options") or {},
            metadata.get("indexes") or [],
        )
        are_named = all(isinstance(index, dict) and "name" in index for index in listed.indexes)
        if not (are_named and isinstance(listed.name, str) and isinstance(listed.options, dict)):
            raise ValueError("it does not describe a collection")
        # Early versions of MongoDB listed the whole `create` command as the options.
        return listed._replace(options={name: value for name, value in listed.options.items() if name != "create"})


def _decode_extended_json(fields: dict[str, Any]) -> Any:
    """Decode an object of Extended JSON. `$regex` is left alone, because in a validator it is an operator."""
    return fields if "$regex" in fields or "$ref" in fields else json_util.object_hook(fields, _JSON_OPTIONS)


def read_pages(file: Path) -> Iterator[list[bytes]]:
    """Yield the documents of a file.

    Raises:
        CannotRun: the file is corrupt or truncated.
    """
    return fill_batches(_read_documents(file), len, PAGE_BYTES, PAGE_DOCUMENTS_MAX)


def _read_documents(file: Path) -> Iterator[bytes]:
    with _translate_read_errors(file), _open(file) as stream:
        while head := stream.read(LENGTH_BYTES):
            size = int.from_bytes(head, "little")
            raw = head + stream.read(size - LENGTH_BYTES) if LENGTH_BYTES < size <= RAW_BYTES_MAX else b""
            if len(raw) != size or not raw.endswith(b"\0"):
                raise ValueError("a document is cut short or damaged")
            yield raw


def _open(file: Path) -> BufferedIOBase:
    return gzip.open(file) if file.name.endswith(GZIP_SUFFIX) else file.open("rb")


@contextmanager
def _translate_read_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, EOFError, zlib.error, ValueError, TypeError, ArithmeticError, BSONError) as error:
        raise CannotRun(f"{path} cannot be read: {describe_failure(error).removeprefix(f'{path}: ')}") from None
