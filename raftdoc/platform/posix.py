"""The part of `OperatingSystem` that Linux and macOS share.

asyncio and uvloop are imported on first use, because `raftdoc.open` loads this module before it can start its node.
"""

from __future__ import annotations

import fcntl
import io
import os
import resource
import select
import shlex
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import IO, TYPE_CHECKING, Final, TextIO

from raftdoc.platform.interface import PRIVATE_FILE_MODE, OperatingSystem, P

if TYPE_CHECKING:
    import asyncio

assert sys.platform != "win32"

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
NICE_INCREMENT: Final = 10
SOCKET_PARENT_BYTES_MAX: Final = 70
"""The longest temporary directory to put sockets in. The path of a Unix socket is limited to 103 bytes on macOS."""


class Posix(OperatingSystem):
    sync_flags = os.O_RDONLY
    can_delete_open_files = True
    detached_process_options = MappingProxyType({"start_new_session": True})
    pipe_write_bytes = select.PIPE_BUF
    linger_format = "ii"

    # Files ----------------------------------------------------------------------------------------

    def open_file(self, path: Path, flags: int, mode: int = PRIVATE_FILE_MODE, *, follow_symlinks: bool = True) -> int:
        return os.open(path, flags if follow_symlinks else flags | os.O_NOFOLLOW, mode)

    def read_at(self, fd: int, size: int, offset: int) -> bytes:
        return os.pread(fd, size, offset)

    def write_at(self, fd: int, data: bytes, offset: int) -> None:
        written = 0
        while written < len(data):
            written += os.pwrite(fd, memoryview(data)[written:], offset + written)

    def replace(self, old: Path, new: Path) -> None:
        old.replace(new)

    def path_length(self, path: str) -> int:
        return len(os.fsencode(path))

    # Locks ----------------------------------------------------------------------------------------

    def open_locked(
        self, path: Path, flags: int, mode: int = PRIVATE_FILE_MODE, *, follow_symlinks: bool = True
    ) -> int:
        fd = self.open_file(path, flags, mode, follow_symlinks=follow_symlinks)
        try:
            fcntl.flock(fd, (fcntl.LOCK_EX if flags & (os.O_WRONLY | os.O_RDWR) else fcntl.LOCK_SH) | fcntl.LOCK_NB)
        except OSError:
            os.close(fd)
            raise
        return fd

    def unlock_and_close(self, fd: int) -> None:
        fcntl.flock(fd, fcntl.LOCK_UN)
        os.close(fd)

    @contextmanager
    def lock_folder(self, folder: Path, *, is_shared: bool = False, wait: bool = False) -> Iterator[None]:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(fd, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))
            yield
        finally:
            os.close(fd)

    # Permissions ----------------------------------------------------------------------------------

    def make_private(self, folder: Path) -> None:
        # A folder that is open to its group but not to everyone was opened on purpose, and is left alone.
        if folder.stat().st_mode & stat.S_IRWXO:
            folder.chmod(stat.S_IRWXU)

    def is_open_to_others(self, status: os.stat_result) -> bool:
        return bool(status.st_mode & (stat.S_IRWXG | stat.S_IRWXO))

    def is_root(self) -> bool:
        return os.geteuid() == 0

    def change_owner(self, file: Path | int, user: int, group: int) -> None:
        if isinstance(file, int):
            os.fchown(file, user, group)
        else:
            os.chown(file, user, group, follow_symlinks=False)

    def copy_permissions(self, source: Path, fd: int, added_mode: int) -> None:
        old = source.stat()
        with suppress(OSError):
            os.fchown(fd, -1, old.st_gid)
        mode = old.st_mode & 0o777 | added_mode
        if os.fstat(fd).st_gid != old.st_gid:
            # This user is not in the old group. Give the new group no more access than other users had.
            mode &= ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
        os.fchmod(fd, mode)

    def copy_owner_and_permissions(self, source: Path, fd: int, allowed_mode: int) -> None:
        old = source.stat()
        os.fchown(fd, old.st_uid, old.st_gid)
        self._copy_access_list(source, fd)
        os.fchmod(fd, old.st_mode & allowed_mode)

    def _copy_access_list(self, source: Path, fd: int) -> None:
        """Copy a file's ACL, on systems where it determines what the mode's group bits mean."""

    # Resources ------------------------------------------------------------------------------------

    def physical_memory_bytes(self) -> int:
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")

    def major_page_faults(self) -> int:
        return resource.getrusage(resource.RUSAGE_SELF).ru_majflt

    def descriptor_limit(self) -> int | None:
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return None if soft == resource.RLIM_INFINITY else soft

    # Processes and signals ------------------------------------------------------------------------

    def spawn_daemon(
        self,
        command: Sequence[str],
        connection: socket.socket,
        output: IO[bytes],
        environment: Mapping[str, str] | None,
    ) -> subprocess.Popen[bytes]:
        # Use a new session, because Ctrl-C in a terminal or notebook signals the whole process group.
        return subprocess.Popen(
            command, stdin=connection.fileno(), stdout=output, stderr=output, env=environment, start_new_session=True
        )

    def initialize_daemon(self) -> socket.socket:
        os.umask(0o077)
        # The parent may have set SIGCHLD to be ignored, which its children inherit.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        return socket.socket(fileno=0)

    def on_stop_signal(self, callback: Callable[[], None], *, include_hangup: bool = False) -> None:
        for number in STOP_SIGNALS:
            _running_loop().add_signal_handler(number, callback)
        if include_hangup and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            _running_loop().add_signal_handler(signal.SIGHUP, callback)

    def restore_stop_signals(self) -> None:
        for number in STOP_SIGNALS:
            _running_loop().remove_signal_handler(number)

    def on_reload_signal(self, callback: Callable[[], None]) -> None:
        _running_loop().add_signal_handler(signal.SIGHUP, callback)

    def request_stop(self, pid: int) -> None:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
            # A paused process handles no signal except SIGKILL until it is resumed.
            self.resume(pid)

    def kill(self, process: subprocess.Popen[bytes]) -> None:
        process.kill()
        process.wait()

    def pause(self, pid: int) -> None:
        os.kill(pid, signal.SIGSTOP)

    def resume(self, pid: int) -> None:
        os.kill(pid, signal.SIGCONT)

    def lower_priority(self, pid: int) -> None:
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, pid, os.getpriority(os.PRIO_PROCESS, 0) + NICE_INCREMENT)

    def quote_command(self, arguments: Sequence[str]) -> str:
        return shlex.join(arguments)

    # Standard streams -----------------------------------------------------------------------------

    def make_blocking(self, fd: int) -> None:
        os.set_blocking(fd, True)

    def writability_check(self, stream: TextIO) -> Callable[[], object]:
        try:
            fd = stream.fileno()
        except (AttributeError, io.UnsupportedOperation):
            # The stream is missing, or is in memory.
            return lambda: True
        return self._writability_check(fd)

    def _writability_check(self, fd: int) -> Callable[[], object]:
        poll = select.poll()
        poll.register(fd, select.POLLOUT)
        return partial(poll.poll, 0)

    async def feed_standard_input(self, reader: asyncio.StreamReader) -> None:
        from asyncio import StreamReaderProtocol

        await _running_loop().connect_read_pipe(lambda: StreamReaderProtocol(reader), sys.stdin)

    # Sockets and the event loop -------------------------------------------------------------------

    def new_event_loop(self) -> asyncio.AbstractEventLoop:
        import uvloop

        return uvloop.new_event_loop()

    def create_socket_folder(self, prefix: str) -> Path:
        import tempfile  # slow to import, and most clients never need it

        is_short = len(os.fsencode(tempfile.gettempdir())) <= SOCKET_PARENT_BYTES_MAX
        return Path(tempfile.mkdtemp(prefix=prefix, dir=None if is_short else "/tmp"))

    def is_socket_folder_trusted(self, folder: Path) -> bool:
        found = folder.lstat()
        return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not self.is_open_to_others(found)

    def listen_locally(self, path: Path, backlog: int | None = None) -> socket.socket:
        return socket.create_server(os.fspath(path), family=socket.AF_UNIX, backlog=backlog)

    async def is_own_user(self, connection: socket.socket) -> bool:
        # Other users cannot enter the socket's folder.
        return True

    def connect_locally(self, path: Path) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.connect(os.fspath(path))
        except OSError:
            connection.close()
            raise
        return connection

    async def connect_protocol_locally(self, path: Path, make_protocol: Callable[[], P]) -> P:
        _, protocol = await _running_loop().create_unix_connection(make_protocol, os.fspath(path))
        return protocol

    def local_socket_authority(self, path: Path) -> str:
        from urllib.parse import quote

        return quote(os.fspath(path), safe="")


def _running_loop() -> asyncio.AbstractEventLoop:
    from asyncio import get_running_loop

    return get_running_loop()
