"""Object stores: `s3://bucket/backups`, and whatever else obstore knows (gs://, az://). The extra `backup` brings it.

Credentials come from where the store's own tools take them: the environment, or the machine's role.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final

from raftdoc.database.backups.options import STORES, fault_of_url
from raftdoc.errors import InvalidRequest
from raftdoc.errors.panics import is_panic

SCHEMES: Final = tuple(f"{scheme}://" for scheme in (*STORES, "memory"))
PATIENCE: Final[Any] = {"max_retries": 5, "retry_timeout": timedelta(seconds=30)}
"""Few retries: the writer of backups retries by itself, and reports the reason meanwhile."""
PART_BYTES: Final = 5 << 20
"""A longer file goes to the store in pieces of this size."""
PARTS_AT_ONCE: Final = 2
"""The pieces of a long file that are sent at once. They share the network, and each has to arrive in time
(`server.config.STORE_TIMES`).
"""
MISSING: Final = "object stores need an extra: in a clone of raftdoc, run pip install '.[backup]'"
ABSENT: Final = "raftdoc-never-writes-this.file"
PROXY: Final = "check whether a proxy answers in place of the store"
UNUSABLE: Final = (
    "check the settings of the store (an endpoint begins with https:// or http://); the library has failed"
)


class ObjectStore:
    """An object store as a target; see `target.Target`. A write is durable when the store confirms it."""

    def __init__(self, url: str) -> None:
        """Open the store at a URL.

        Raises:
            InvalidRequest: the library is not installed, or does not take the URL.
        """
        if fault := fault_of_url(url):
            raise InvalidRequest(fault)
        try:
            import obstore
            from obstore.exceptions import BaseError
            from obstore.store import from_url
        except ImportError:
            raise InvalidRequest(MISSING) from None
        self._library: Any = obstore
        self._fault: type[Exception] = BaseError
        self._url = url
        try:
            self._store = from_url(url) if url.startswith("memory:") else from_url(url, retry_config=PATIENCE)
        except (BaseError, ValueError) as error:
            raise InvalidRequest(f"{url} cannot be opened: {_reason(error)}") from None

    def __str__(self) -> str:
        return self._url

    def files(self, prefix: str) -> dict[str, int]:
        folder = prefix.rpartition("/")[0]
        found = self._listed(folder)
        # Safety: the library takes an error with the status 200 for the last page, and also a page that names no next
        # one. The newest backups would be missing. So a listing ends only when a second one has nothing behind it.
        while True:
            try:
                rest = self._listed(folder, after=max(found, default=""))
            except OSError:
                # Not every store can begin behind a name.
                rest = self._listed(folder)
            if max(rest, default="") <= max(found, default=""):
                break
            found |= rest
        # Safety: the library takes a login page for an empty list. A proxy shows that page for any name.
        if not found and self._shows(f"{prefix}{ABSENT}"):
            raise OSError(f"{self._url} lists no files, but answers for any name: {PROXY}")
        return {name: size for name, size in sorted(found.items()) if name.startswith(prefix)}

    def _shows(self, name: str) -> bool:
        with self._told():
            try:
                self._library.head(self._store, name)
            except (FileNotFoundError, self._library.exceptions.PermissionDeniedError):
                return False
        return True

    def _listed(self, folder: str, after: str = "") -> dict[str, int]:
        with self._told():
            pages = self._library.list(self._store, prefix=folder or None, offset=after or None)
            return {file["path"]: file["size"] for files in pages for file in files}

    def read(self, name: str) -> bytes:
        try:
            with self._told():
                return bytes(self._library.get(self._store, name).bytes())
        except FileNotFoundError:
            raise FileNotFoundError(f"{self._url} has no {name}") from None

    def write(self, name: str, data: bytes) -> None:
        try:
            with self._told():
                self._library.put(self._store, name, data, chunk_size=PART_BYTES, max_concurrency=PARTS_AT_ONCE)
        except OSError:
            # Only the response may be lost. A store that has joined the pieces can refuse to do it again
            # (NoSuchUpload).
            if len(data) > PART_BYTES and self._has(name, data):
                return
            raise
        with self._told():
            # Safety: the library follows a 303 with a GET, and takes the page that it gets for the store's consent.
            is_missing = self._lacks(name, len(data))
        if is_missing:
            raise OSError(f"{self._url} has not stored {name}: {PROXY}")

    def _has(self, name: str, data: bytes) -> bool:
        """Return whether the store returns a file with exactly these bytes."""
        try:
            return self.read(name) == data
        except OSError:
            return False

    def _lacks(self, name: str, byte_count: int) -> bool:
        """Return whether the store shows that it has no such file of this size."""
        try:
            return bool(self._library.head(self._store, name)["size"] != byte_count)
        except FileNotFoundError:
            return True
        except self._library.exceptions.PermissionDeniedError:
            # A writer need not have the right to read.
            return False

    def delete(self, name: str) -> None:
        try:
            with self._told():
                self._library.delete(self._store, name)
        except FileNotFoundError:
            # The 404 may come from a proxy, and so may that of a HEAD. A listing fails then.
            if name in self.files(name):
                raise OSError(f"{self._url} has not deleted {name}: {PROXY}") from None

    @contextmanager
    def _told(self) -> Iterator[None]:
        """Raise what the store refuses as an OSError of one line."""
        try:
            yield
        except FileNotFoundError as error:
            raise FileNotFoundError(f"{self._url}: {_reason(error)}") from None
        except self._fault as error:
            raise OSError(f"{self._url}: {_reason(error)}") from None
        except BaseException as error:
            # The library panics if it cannot make a request of its settings.
            if not is_panic(error):
                raise
            raise OSError(f"{self._url}: {UNUSABLE}: {error}") from None


def _reason(error: Exception) -> str:
    """Return what a store says, or else what the library does, in one line."""
    text = str(error)
    # The library cannot skip such an object. Its first line has the name without escapes, so a terminal would hide it.
    if "object with invalid path" in text and (name := re.search(r'^ +path: (".*"),$', text, re.MULTILINE)):
        return f"the name of an object prevents the listing: rename or delete {name[1]} with a tool of the store"
    # Azure adds lines with the time and the id of the request.
    code, message = (re.search(rf"<{member}>([^<\r\n]+)", text) for member in ("Code", "Message"))
    if code is not None and message is not None:
        return f"{code[1]}: {message[1]}"
    line = text.partition("\n")[0].rstrip()
    if page := re.search("<(!doctype )?html", line, re.IGNORECASE):
        return f"{line[: page.start()]}the answer is a web page: {PROXY}"
    # The library says no more than this when it refuses an endpoint without TLS.
    if " http://" in line and line.endswith("builder error"):
        store = "AZURE" if "MicrosoftAzure" in line else "AWS"
        return f"{line}: a store without HTTPS needs {store}_ALLOW_HTTP=true"
    # The line is the same as for a store that is down.
    if refused := re.search(r"InvalidCertificate\(\s*(\w+)", text):
        hint = ": name the file of its CA in SSL_CERT_FILE" if refused[1] == "UnknownIssuer" else ""
        return f"the certificate of the store is refused ({refused[1]}){hint}"
    return line
