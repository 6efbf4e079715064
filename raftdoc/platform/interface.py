"""The interface to the operating system. `linux`, `macos` and `windows` implement it, and `current` selects one.

This is an abstract class instead of a protocol, because many operations are optimizations or measurements that only
some systems offer. Their default here is the portable fallback. Operations that protect data have no default.

Files are passed as descriptors, which work with `os.close`, `os.fstat`, `os.write` and `open` on every system. Methods
raise OSError unless they say otherwise.
"""

from __future__ import annotations

import os
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, TextIO, TypeVar

if TYPE_CHECKING:
    import asyncio
    import subprocess

PRIVATE_FILE_MODE: Final = 0o600
UNKNOWN_FILESYSTEM: Final = "unknown"

P = TypeVar("P", bound="asyncio.Protocol")


class OperatingSystem(ABC):
    name: str
    """The name for messages, such as "macOS"."""

    def explain_linux_only(self, feature: str) -> str | None:
        """Return a sentence that says that a feature needs Linux, or None on Linux."""
        return f"{feature} works only on Linux, and this is {self.name}"

    # Files ----------------------------------------------------------------------------------------

    durable_write_flags: int
    """The flags for opening a file that is passed to `write_durably`."""
    sync_flags: int
    """The flags for opening a file or a folder only to pass it to `sync`."""
    can_delete_open_files: bool
    """Whether a file can be deleted while it is memory-mapped, or while a library has it open."""

    @abstractmethod
    def open_file(self, path: Path, flags: int, mode: int = PRIVATE_FILE_MODE, *, follow_symlinks: bool = True) -> int:
        """Open a file like `os.open`. It is binary, is not inherited, and can be renamed or deleted while open.

        Raises:
            BlockingIOError: the file is locked, and this system forbids opening a locked file for writing.
        """

    @abstractmethod
    def read_at(self, fd: int, size: int, offset: int) -> bytes:
        """Read up to `size` bytes at an offset. Several threads may share the descriptor."""

    @abstractmethod
    def write_at(self, fd: int, data: bytes, offset: int) -> None:
        """Write all of `data` at an offset, without making it durable."""

    @abstractmethod
    def sync(self, fd: int) -> None:
        """Make a file's contents or a folder's entries survive a power loss. This includes the drive's own cache."""

    def write_durably(self, fd: int, buffers: Sequence[bytes], offset: int) -> None:
        """Write the buffers one after another. They survive a power loss when this returns."""
        self.write_at(fd, b"".join(buffers), offset)
        self.sync(fd)

    def write_back(self, fd: int) -> None:
        """Send a file's dirty pages to the drive, so that a later `sync` is short. This does not make them durable."""
        os.fsync(fd)

    def sync_directory(self, folder: Path) -> None:
        """Make a folder's entries durable."""
        fd = self.open_file(folder, self.sync_flags)
        try:
            self.sync(fd)
        finally:
            os.close(fd)

    def complete_library_syncs(self, folder: Path) -> None:  # noqa: B027
        """Make durable what a library has synced in a folder, on systems where a plain fsync is not enough."""

    @abstractmethod
    def preallocate(self, fd: int, size: int) -> None:
        """Allocate the space of an empty file, which then reads as `size` zeros."""

    def evict_from_cache(self, fd: int) -> None:  # noqa: B027
        """Drop a synced file's pages from the cache, on systems that keep the pages of a failed write readable."""

    @abstractmethod
    def replace(self, old: Path, new: Path) -> None:
        """Rename a file over another file, or a folder over an empty folder. `sync_directory` makes that durable."""

    @abstractmethod
    def filesystem_type(self, path: Path) -> str:
        """Return the lowercase type of a path's file system, or UNKNOWN_FILESYSTEM. The path need not exist."""

    # Names ----------------------------------------------------------------------------------------

    path_length_max: int
    """The longest absolute path that this process and its libraries can open, as measured by `path_length`."""

    @abstractmethod
    def path_length(self, path: str) -> int:
        """Return the length of a path, in the unit in which the system limits it."""

    def explain_invalid_name(self, name: str) -> str | None:
        """Return why no file can have this name, or None. This does not check the length."""
        return "it contains a null character" if "\0" in name else None

    # Locks ----------------------------------------------------------------------------------------

    @abstractmethod
    def open_locked(
        self, path: Path, flags: int, mode: int = PRIVATE_FILE_MODE, *, follow_symlinks: bool = True
    ) -> int:
        """Open and lock a file. The lock is exclusive if the file is opened for writing, and otherwise shared.

        The lock is held until the descriptor is closed. Others can still open the file for reading.

        Raises:
            BlockingIOError: a conflicting lock is held.
        """

    def unlock_and_close(self, fd: int) -> None:
        """Release the lock of `open_locked`, even if a forked process has a copy of the descriptor."""
        os.close(fd)

    @abstractmethod
    def lock_folder(self, folder: Path, *, is_shared: bool = False, wait: bool = False) -> AbstractContextManager[None]:
        """Lock a folder without creating a file in it. The lock is released if the process exits.

        Raises:
            BlockingIOError: a conflicting lock is held, and `wait` is False.
        """

    # Permissions ----------------------------------------------------------------------------------

    @abstractmethod
    def make_private(self, folder: Path) -> None:
        """Restrict a folder, and the files that are later created in it, to this user."""

    @abstractmethod
    def is_open_to_others(self, status: os.stat_result) -> bool:
        """Return whether a file's mode gives other users any access. False on systems without modes."""

    @abstractmethod
    def is_root(self) -> bool:
        """Return whether this process creates files that their intended user cannot open, unless it gives them away."""

    @abstractmethod
    def change_owner(self, file: Path | int, user: int, group: int) -> None:
        """Give a file to the user and group of a `stat` result; -1 changes nothing. Symlinks are not followed."""

    @abstractmethod
    def copy_permissions(self, source: Path, fd: int, added_mode: int) -> None:
        """Give a new file or folder the group and permissions of `source`, plus `added_mode`."""

    @abstractmethod
    def copy_owner_and_permissions(self, source: Path, fd: int, allowed_mode: int) -> None:
        """Give a new file the owner, group and access list of `source`, and its mode within `allowed_mode`."""

    # Clocks ---------------------------------------------------------------------------------------

    lease_clock_counts_suspend: bool
    """Whether `lease_clock` is certain to advance while the machine is suspended. If not, leases are unsafe."""

    @abstractmethod
    def lease_clock(self) -> Callable[[], int]:
        """Return a clock in nanoseconds that is never set."""

    @abstractmethod
    def raw_clock(self) -> Callable[[], int]:
        """Return a clock in nanoseconds whose rate is not adjusted. It may stand still during a suspend."""

    # Resources ------------------------------------------------------------------------------------

    @abstractmethod
    def resident_bytes(self, pid: int | None = None) -> int:
        """Return the memory that a process (by default, this one) occupies, or 0 if the system does not report it."""

    @abstractmethod
    def physical_memory_bytes(self) -> int:
        """Return the memory of the machine."""

    def usable_memory_bytes(self) -> int:
        """Return the memory that this process may use, which a container may limit."""
        return self.physical_memory_bytes()

    def usable_cores(self) -> int:
        """Return how many cores this process may keep busy."""
        return os.cpu_count() or 1

    def release_free_memory(self) -> None:  # noqa: B027
        """Return the allocator's free memory to the system, if the allocator does not do that by itself."""

    @abstractmethod
    def major_page_faults(self) -> int:
        """Return how often this process has waited for the disk to read a page of a mapped file."""

    @abstractmethod
    def descriptor_limit(self) -> int | None:
        """Return how many files and sockets this process may have open, or None if there is no limit."""

    @abstractmethod
    def raise_descriptor_limit(self) -> None:
        """Raise `descriptor_limit` as far as this process may."""

    # Processes and signals ------------------------------------------------------------------------

    detached_process_options: Mapping[str, Any]
    """The arguments of `subprocess.Popen` for a child that does not receive the terminal's Ctrl-C."""

    @abstractmethod
    def spawn_daemon(
        self,
        command: Sequence[str],
        connection: socket.socket,
        output: IO[bytes],
        environment: Mapping[str, str] | None,
    ) -> subprocess.Popen[bytes]:
        """Start a process that may outlive this one. It gets `connection` from `initialize_daemon`."""

    @abstractmethod
    def initialize_daemon(self) -> socket.socket:
        """Reset inherited state in a process that `spawn_daemon` started, and return its connection."""

    @abstractmethod
    def on_stop_signal(self, callback: Callable[[], None], *, include_hangup: bool = False) -> None:
        """Call `callback` in the running event loop for each Ctrl-C or `request_stop`.

        With `include_hangup`, also call it if the terminal is closed, unless the process ignores that, as under nohup.
        """

    @abstractmethod
    def restore_stop_signals(self) -> None:
        """Undo `on_stop_signal`, so that the next Ctrl-C interrupts the program."""

    @abstractmethod
    def on_reload_signal(self, callback: Callable[[], None]) -> None:
        """Call `callback` in the running event loop for each SIGHUP, on systems that have this signal."""

    @abstractmethod
    def request_stop(self, pid: int) -> None:
        """Trigger a process's `on_stop_signal` callback, even if it is paused. A process without one is terminated."""

    @abstractmethod
    def kill(self, process: subprocess.Popen[bytes]) -> None:
        """Kill a child process, and wait until it has exited."""

    @abstractmethod
    def pause(self, pid: int) -> None:
        """Freeze a process until `resume`."""

    @abstractmethod
    def resume(self, pid: int) -> None: ...

    @abstractmethod
    def lower_priority(self, pid: int) -> None:
        """Let a process yield the CPU to this one. Do nothing if it has already exited."""

    def disable_wakeup_preemption(self) -> None:  # noqa: B027
        """Keep the calling thread from interrupting others whenever it wakes up, on systems that can do that."""

    def exit_with_parent(self) -> None:  # noqa: B027
        """Have this process killed when its parent exits, on systems that can do that."""

    def notify_service_manager(self, address: str, state: bytes) -> None:
        """Send a state to the socket of systemd. Source: sd_notify(3)."""
        raise OSError(self.explain_linux_only("systemd"))

    @abstractmethod
    def quote_command(self, arguments: Sequence[str]) -> str:
        """Return a command line that the user can paste into a shell."""

    # Standard streams -----------------------------------------------------------------------------

    @abstractmethod
    def make_blocking(self, fd: int) -> None:
        """Put a stream into blocking mode, in case an earlier program has left it in non-blocking mode."""

    @abstractmethod
    def writability_check(self, stream: TextIO) -> Callable[[], object]:
        """Return a function that says whether the stream can take `pipe_write_bytes` without blocking."""

    pipe_write_bytes: int

    @abstractmethod
    async def feed_standard_input(self, reader: asyncio.StreamReader) -> None:
        """Start feeding standard input, which must be a pipe, into `reader`."""

    def is_broken_pipe(self, error: OSError) -> bool:
        """Return whether an error from writing to a standard stream means that its reader is gone."""
        return isinstance(error, BrokenPipeError)

    # Sockets and the event loop -------------------------------------------------------------------

    can_listen_on_reserved_port = False
    """Whether a process can listen on a port that another socket has bound with SO_REUSEADDR, but does not use."""
    linger_format: str
    """The layout of the value of SO_LINGER, for `struct`."""

    @abstractmethod
    def new_event_loop(self) -> asyncio.AbstractEventLoop:
        """Return the event loop for a node. It supports `add_reader` and subprocesses."""

    @abstractmethod
    def enable_keepalive(self, sock: socket.socket, *, idle_s: int, interval_s: int, probe_count: int) -> None:
        """Close a TCP connection whose peer does not respond to `probe_count` probes."""

    def limit_peer_silence(self, sock: socket.socket, silence_ms_max: int) -> None:
        """Close a TCP connection whose peer has acknowledged nothing for about this long."""
        # Linux accepts at most 127 probes, so a longer limit needs a longer interval.
        interval_s = silence_ms_max // 127_000 + 1
        probe_count = max(1, silence_ms_max // 1000 // interval_s)
        self.enable_keepalive(sock, idle_s=1, interval_s=interval_s, probe_count=probe_count)

    def has_peer_closed(self, sock: socket.socket) -> bool:
        """Return whether the peer has stopped sending, on systems that report that before its last bytes are read."""
        return False

    def retransmission_count(self, sock: socket.socket) -> int:
        """Return how often TCP has resent data since the last acknowledgement, or 0 if the system does not say."""
        return 0

    def acknowledged_bytes(self, sock: socket.socket) -> int:
        """Return how many bytes the peer's machine has acknowledged, or 0 if the system does not report it."""
        return 0

    # Local sockets --------------------------------------------------------------------------------
    # A local socket is identified by a path in a private folder, and connects only processes of one user.

    @abstractmethod
    def create_socket_folder(self, prefix: str) -> Path:
        """Create a private temporary folder whose path is short enough for local sockets."""

    @abstractmethod
    def is_socket_folder_trusted(self, folder: Path) -> bool:
        """Return whether the local sockets in a folder can only lead to processes of this user.

        Raises:
            FileNotFoundError: the folder does not exist.
        """

    @abstractmethod
    def listen_locally(self, path: Path, backlog: int | None = None) -> socket.socket:
        """Listen on a local socket. The caller must check each connection with `is_own_user`."""

    @abstractmethod
    async def is_own_user(self, connection: socket.socket) -> bool:
        """Return whether a connection that a local socket has accepted may be served."""

    @abstractmethod
    def connect_locally(self, path: Path) -> socket.socket:
        """Return a blocking connection to a local socket.

        Raises:
            FileNotFoundError, ConnectionRefusedError: nothing listens there.
        """

    @abstractmethod
    async def connect_protocol_locally(self, path: Path, make_protocol: Callable[[], P]) -> P:
        """Connect a protocol to a local socket. Raises the same errors as `connect_locally`."""

    @abstractmethod
    def local_socket_authority(self, path: Path) -> str:
        """Return how a URI names a local socket in place of a host."""


def is_tcp(sock: socket.socket) -> bool:
    return sock.family in (socket.AF_INET, socket.AF_INET6)
