"""Runs `raftdoc` commands as processes, and reads a database through a driver for comparison."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from bson.codec_options import CodecOptions
from bson.raw_bson import RawBSONDocument
from pymongo import MongoClient
from pymongo.database import Database

from raftdoc.client.control import call
from tests.cli.dev_process import READY_TIMEOUT_S, wait_until
from tests.support.forked import ForkedCommand

RAW = CodecOptions(document_class=RawBSONDocument)
DEFAULTS = (("validationLevel", "strict"), ("validationAction", "error"))
RESTORING = {"raftdoc_restore": "yes"}
SWITCH = "You can switch now"


class RunningNode(NamedTuple):
    url: str
    uri: str
    driver: MongoClient[Any]


class CommandProcess:
    """`raftdoc` as a child process. `output` has its standard output and standard error."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        self._file = folder / f"output-{len([*folder.glob('output-*')])}"
        self.process = ForkedCommand(arguments, self._file)

    def __enter__(self) -> CommandProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    @property
    def output(self) -> str:
        return self._file.read_text()

    def wait_for_output(self, text: str) -> None:
        wait_until(lambda: text in self.output or self.process.poll() is not None, text)
        assert text in self.output, self.output

    def wait_for_exit_code(self, code: int) -> str:
        with self, suppress(subprocess.TimeoutExpired):
            self.process.wait(READY_TIMEOUT_S)
        assert self.process.returncode == code, self.output
        return self.output

    def switch(self) -> None:
        self.process.send_signal(signal.SIGINT)


class SourceAndTarget:
    """A source database, and the node that it is copied to."""

    def __init__(self, uri: str, source: Database[Any], node: RunningNode, folder: Path) -> None:
        self.uri, self.source, self.node, self._folder = f"{uri}/{source.name}", source, node, folder
        self.name = f"{source.name}-copy"
        self.unfinished = f"{node.url}/v1/dbs/{self.name}.restoring"

    def copy(self, *options: str) -> CommandProcess:
        return CommandProcess(self._folder, "copy", self.uri, self.name, "--url", self.node.url, *options)

    def copied_contents(self) -> dict[str, Any]:
        return contents(self.node.driver[self.name])

    def count(self, collection: str) -> int:
        """Return the number of documents in the unfinished copy."""
        found = call("GET", f"{self.unfinished}/collections/{collection}", **RESTORING).json()
        return found.get("document_count", 0)


@contextmanager
def open_source_and_target(uri: str, node: RunningNode, folder: Path) -> Iterator[SourceAndTarget]:
    with MongoClient(uri, datetime_conversion="DATETIME_MS") as client:
        yield SourceAndTarget(uri, client[folder.name], node, folder)


def contents(database: Database[Any]) -> dict[str, Any]:
    """Return everything that a driver sees of a database: options, indexes, and the bytes of the documents."""
    found = {}
    for info in database.list_collections():
        name, options = info["name"], dict(each for each in info["options"].items() if each not in DEFAULTS)
        if not name.startswith("system."):
            documents = [bytes(each.raw) for each in database.get_collection(name, RAW).find()]
            if "timeseries" in options:
                # MongoDB returns the fields of a measurement in its own order.
                documents = [repr(sorted(each.items())).encode() for each in database[name].find()]
                options = options["timeseries"]["timeField"]
            ordered = documents if "capped" in options else sorted(documents)
            found[name] = (options, {} if "viewOn" in options else _indexes(database, name), ordered)
    return found


def _indexes(database: Database[Any], name: str) -> dict[str, Any]:
    indexes = database[name].index_information()
    for index in indexes.values():
        # Some versions list these defaults.
        if index.get("collation") == {"locale": "simple"}:
            del index["collation"]
        index.pop("2dsphereIndexVersion", None)
    return {name: index for name, index in indexes.items() if name != "_id_"}
