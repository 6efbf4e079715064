"""Where backups are stored: files by name, written at once and never changed."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from raftdoc.storage.folders import link_fault, naming, sync_folder
from raftdoc.tools.backup.manifest import MANIFEST, NAME

PART: Final = ".part"
FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class Target(Protocol):
    def files(self, prefix: str) -> dict[str, int]:
        """Return the sizes in bytes of all files whose names begin with a prefix, in the order of the names.

        Raises:
            OSError: they cannot be listed.
        """
        ...

    def read(self, name: str) -> bytes:
        """Return a whole file.

        Raises:
            OSError: it cannot be read.
        """
        ...

    def write(self, name: str, data: bytes) -> None:
        """Store a file. It is there whole and durable when this returns, or not at all.

        Raises:
            OSError: it cannot be stored.
        """
        ...

    def delete(self, name: str) -> None: ...


class Folder:
    """A directory, for example of a mounted share."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._used: set[Path] = set()
        """The folders of the databases whose backups were read or written, unless `delete` has emptied them."""

    def __str__(self) -> str:
        return str(self.path)

    def files(self, prefix: str) -> dict[str, int]:
        found: dict[str, int] = {}
        place = prefix.rpartition("/")[0]
        if self._named_alike(place) is not None:
            return found
        self._refuse_dead_links(place.partition("/")[0])
        for folder, inner, names in os.walk(self.path / place, onerror=_pass_over_missing, followlinks=True):
            inner[:] = [name for name in inner if self._is_followed(Path(folder, name))]
            found.update(self._sizes(Path(folder), names, prefix))
        if not self.path.is_dir():
            # Safety: in an empty destination, a schedule begins with all documents. If the share came back meanwhile,
            # no backup would have the points in time since the last one.
            raise FileNotFoundError(f"there is no folder {self.path}")
        return dict(sorted(found.items()))

    def _refuse_dead_links(self, database: str) -> None:
        """Fail if the folder of a database is a link that leads nowhere. No name: that of any database."""
        for top in [self.path / database] if database else self.path.glob("*"):
            if fault := link_fault(top):
                # Safety: `verify` would skip a database, and `prune` would delete the users of its backups.
                raise FileNotFoundError(f"{fault}: mount that disk, or delete the link")

    def _is_followed(self, folder: Path) -> bool:
        """The folder of a database or of a backup may be a link to another disk. Other links may lead in a circle."""
        return folder.parent == self.path or self._is_backup(folder) or not folder.is_symlink()

    def _sizes(self, folder: Path, names: list[str], prefix: str) -> Iterator[tuple[str, int]]:
        """Yield the names and sizes of the files in one folder.

        A link to a disk that is not mounted counts as a file that cannot be read, so no earlier one stands in.
        """
        if MANIFEST not in names and self._is_backup(folder) and folder.is_symlink():
            # No writer makes links, so it is not an unfinished backup. It may be the mount point of a disk.
            yield f"{folder.parent.name}/{folder.name}/{MANIFEST}", 0
        for path in [folder / name for name in names]:
            name = path.relative_to(self.path).as_posix()
            if name.startswith(prefix):
                try:
                    yield name, path.stat().st_size
                except FileNotFoundError:
                    # Unless it is a link, it was deleted meanwhile.
                    if path.is_symlink():
                        yield (f"{name}/{MANIFEST}" if self._is_backup(path) else name), 0

    def _is_backup(self, folder: Path) -> bool:
        return NAME.fullmatch(folder.name) is not None and folder.parent.parent == self.path

    def read(self, name: str) -> bytes:
        path = self.path / name
        data = path.read_bytes()
        self._used.add(path.parent.parent)
        return data

    def write(self, name: str, data: bytes) -> None:
        try:
            if self.path.is_dir():
                self._write(self.path / name, name, data)
                return
        except FileNotFoundError:
            # A share can go away at any step.
            if self.path.is_dir():
                raise
        raise FileNotFoundError(f"there is no folder {self.path}")

    def _write(self, path: Path, name: str, data: bytes) -> None:
        for folder in (path.parent.parent, path.parent):
            # Never the target itself: a share that is not mounted must not become a folder of this machine.
            if folder != self.path and not folder.is_dir():
                if folder in self._used:
                    # Safety: a share that goes away can leave an empty folder of this machine in its place.
                    raise FileNotFoundError(f"the folder {folder} is gone: if it is on a share, mount that again")
                folder.mkdir(exist_ok=True)
                _give_to_owner(folder)
        other = self._named_alike(name)
        if other is not None:
            raise FileExistsError(
                f"{self.path} takes {name.partition('/')[0]} for {other}, which has backups: use another folder"
            )
        part = path.with_name(path.name + PART)
        try:
            with naming(path), part.open("wb") as file:
                _give_to_owner(part)
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            part.replace(path)
        except OSError as error:
            if error.errno in FULL:
                raise OSError(error.errno, f"there is no room left for {len(data)} bytes", str(self.path)) from error
            raise
        finally:
            part.unlink(missing_ok=True)
        self._used.add(path.parent.parent)
        for folder in path.parents:
            # It may be new, and its name is in the one above it.
            sync_folder(folder)
            if folder == self.path:
                break

    def _named_alike(self, name: str) -> str | None:
        """Return the folder of another database that this file system shows under a name; None: it shows none.

        Some take `Shop` for `shop`, as that of macOS and most shares of Windows. The backups of both would be one.
        """
        own = name.partition("/")[0]
        if not own or not self.path.is_dir():
            return None
        names = os.listdir(self.path)
        if own in names or not (self.path / own).exists():
            return None
        return next((each for each in names if each.lower() == own.lower()), None)

    def delete(self, name: str) -> None:
        path = self.path / name
        if self._is_backup(path.parent) and path.parent.is_symlink():
            # Safety: the files behind the link may belong to another destination.
            path.parent.unlink(missing_ok=True)
            return
        path.unlink(missing_ok=True)
        with suppress(OSError):
            # It is not empty, or another process has just deleted it.
            path.parent.rmdir()
            with os.scandir(path.parent.parent) as others:
                if not any(others):
                    # A first backup was given up, perhaps for lack of room. The next one may go to another disk.
                    self._used.discard(path.parent.parent)


def _give_to_owner(path: Path) -> None:
    """Give what root has made to the owner of its folder: a node could not continue with its backups there."""
    if os.geteuid() != 0:
        return
    # Some shares change no owner.
    with suppress(OSError):
        owner = path.parent.stat()
        if owner.st_uid != 0:
            # Safety: that user may have put a link here to a file of another user.
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _pass_over_missing(error: OSError) -> None:
    """Raise what keeps a folder from being listed. One that was deleted meanwhile has no files."""
    # A file system has this folder at its top, and only root can read it.
    if not isinstance(error, FileNotFoundError) and Path(error.filename or "").name != "lost+found":
        raise error
