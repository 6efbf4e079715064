"""`OperatingSystem` on Linux."""

from __future__ import annotations

import fcntl
import math
import os
import re
import resource
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from errno import EACCES, EINVAL, ENOSYS, ENOTTY, EOPNOTSUPP, EPERM
from functools import cached_property, partial
from pathlib import Path
from struct import Struct
from typing import TYPE_CHECKING, Final

from raftdoc.platform.interface import UNKNOWN_FILESYSTEM

# When mypy checks another system, it skips the rest of this module.
assert sys.platform == "linux"

from raftdoc.platform.posix import Posix  # noqa: E402

if TYPE_CHECKING:
    import ctypes

IOV_MAX: Final = 1024
INODE_FLAGS: Final = Struct("i")
FS_IOC_GETFLAGS: Final = 0x80086601
FS_IOC_SETFLAGS: Final = 0x40086602
FS_NOCOW_FL: Final = 0x00800000
FLAGS_UNSUPPORTED_ERRNOS: Final = (ENOTTY, EOPNOTSUPP, EINVAL, ENOSYS, EPERM, EACCES)
"""The errors returned where FS_NOCOW_FL is not supported, or where setting it is not permitted."""
ACL_ATTRIBUTE: Final = "system.posix_acl_access"
OCTAL_ESCAPE: Final = rb"\\([0-3][0-7]{2})"

PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
STATM_PATH: Final = "/proc/self/statm"
STATM_BYTES_MAX: Final = 256
PR_SET_PDEATHSIG: Final = 1

BYTES_ACKED: Final = Struct("120xQ")
"""The offset of `tcpi_bytes_acked` in `struct tcp_info`."""
TCP_ESTABLISHED: Final = b"\x01"
"""The first byte of that struct, `tcpi_state`, while both directions are open."""


class Linux(Posix):
    name = "Linux"
    durable_write_flags = os.O_RDWR | os.O_DSYNC
    path_length_max = 4095
    lease_clock_counts_suspend = True
    can_listen_on_reserved_port = True

    def __init__(self, root: Path = Path("/")) -> None:
        """`root` is the directory in which /proc and /sys describe the mounts and the cgroups."""
        self._root = root

    def explain_linux_only(self, feature: str) -> str | None:
        return None

    # Files ----------------------------------------------------------------------------------------

    def sync(self, fd: int) -> None:
        os.fsync(fd)

    def write_durably(self, fd: int, buffers: Sequence[bytes], offset: int) -> None:
        """With O_DSYNC, this is a single system call, which blocks once and releases the GIL once."""
        written = os.pwritev(fd, buffers[:IOV_MAX], offset)
        if written < sum(map(len, buffers)):
            # A write is short near a full disk, above 2 GiB, or with more than IOV_MAX buffers.
            self.write_at(fd, b"".join(buffers)[written:], offset + written)

    def write_back(self, fd: int) -> None:
        os.fdatasync(fd)

    def preallocate(self, fd: int, size: int) -> None:
        _disable_copy_on_write(fd)
        os.posix_fallocate(fd, 0, size)

    def evict_from_cache(self, fd: int) -> None:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def filesystem_type(self, path: Path) -> str:
        """Mount points are bytes in an unknown encoding. Spaces and backslashes in them are written as octal escapes.

        Source: proc(5), /proc/self/mountinfo. The mount point is the fifth field, and the type is the first field after
        the dash.
        """
        try:
            lines = (self._root / "proc/self/mountinfo").read_bytes().split(b"\n")
        except OSError:
            return UNKNOWN_FILESYSTEM
        best, found = b"", UNKNOWN_FILESYSTEM
        target = os.fsencode(os.path.realpath(path))
        for line in lines:
            fields = line.split(b" ")
            if b"-" not in fields[6:-1]:
                continue
            mount = re.sub(OCTAL_ESCAPE, lambda escape: bytes([int(escape[1], 8)]), fields[4])
            is_above = target == mount or target.startswith(mount.rstrip(b"/") + b"/")
            # Of two mounts on the same point, the later one is visible.
            if is_above and len(mount) >= len(best):
                best, found = mount, fields[fields.index(b"-", 6) + 1].decode("ascii", "backslashreplace")
        return found

    def _copy_access_list(self, source: Path, fd: int) -> None:
        # This fails if the file has no ACL.
        with suppress(OSError):
            os.setxattr(fd, ACL_ATTRIBUTE, os.getxattr(source, ACL_ATTRIBUTE))

    # Clocks ---------------------------------------------------------------------------------------

    def lease_clock(self) -> Callable[[], int]:
        return partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME)

    def raw_clock(self) -> Callable[[], int]:
        return partial(time.clock_gettime_ns, time.CLOCK_MONOTONIC_RAW)

    # Resources ------------------------------------------------------------------------------------

    def resident_bytes(self, pid: int | None = None) -> int:
        """Mapped files, such as those of search indexes, are excluded, because the kernel reclaims their pages."""
        try:
            # Queries call this up to a hundred times a second, and a buffered file would need twice the system calls.
            descriptor = os.open(STATM_PATH if pid is None else f"/proc/{pid}/statm", os.O_RDONLY)
            try:
                _, resident, of_files, *_ = os.read(descriptor, STATM_BYTES_MAX).split()
            finally:
                os.close(descriptor)
        except OSError:
            return 0
        return (int(resident) - int(of_files)) * PAGE_BYTES

    def usable_memory_bytes(self) -> int:
        limits = [
            _read_kernel_file(folder / "memory.max") or _read_kernel_file(folder / "memory.limit_in_bytes")
            for folder in self._cgroup_folders("memory")
        ]
        return min([self.physical_memory_bytes(), *(int(limit) for limit in limits if limit.isdecimal())])

    def usable_cores(self) -> int:
        return max(1, min([len(os.sched_getaffinity(0)), *map(math.floor, self._cgroup_cpu_limits())]))

    def _cgroup_cpu_limits(self) -> Iterator[float]:
        """Yield the CPU limits, in cores, of the process's cgroup and its ancestors."""
        for folder in self._cgroup_folders("cpu"):
            quota, _, period = _read_kernel_file(folder / "cpu.max").partition(" ")
            if not quota:
                quota = _read_kernel_file(folder / "cpu.cfs_quota_us")
                period = _read_kernel_file(folder / "cpu.cfs_period_us")
            if quota.isdecimal() and period.isdecimal():
                yield int(quota) / int(period)

    def _cgroup_folders(self, controller: str) -> Iterator[Path]:
        """Yield the folders of the process's cgroup and its ancestors, for both cgroup v2 and v1."""
        for line in _read_kernel_file(self._root / "proc/self/cgroup").splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                mount, own = self._root / "sys/fs/cgroup" / controllers, Path(name.lstrip("/"))
                # In a container, the process's cgroup may be at the root of the mount, whatever its name is.
                yield from (mount / folder for folder in (own, *own.parents))

    def release_free_memory(self) -> None:
        # Only glibc has malloc_trim. Other allocators return memory by themselves.
        if trim := getattr(self._libc, "malloc_trim", None):
            trim(0)

    def raise_descriptor_limit(self) -> None:
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))

    @cached_property
    def _libc(self) -> ctypes.CDLL:
        import ctypes

        return ctypes.CDLL(None)

    # Processes ------------------------------------------------------------------------------------

    def disable_wakeup_preemption(self) -> None:
        # This is only a hint to the scheduler, and some sandboxes forbid the call.
        with suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))

    def exit_with_parent(self) -> None:
        self._libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)

    def notify_service_manager(self, address: str, state: bytes) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.setblocking(False)
            manager.sendto(state, "\0" + address[1:] if address.startswith("@") else address)

    # Sockets --------------------------------------------------------------------------------------

    def enable_keepalive(self, sock: socket.socket, *, idle_s: int, interval_s: int, probe_count: int) -> None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, probe_count)

    def limit_peer_silence(self, sock: socket.socket, silence_ms_max: int) -> None:
        super().limit_peer_silence(sock, silence_ms_max)
        # This overrides the number of probes, and also applies while data is unacknowledged, when no probes are sent.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silence_ms_max)

    def has_peer_closed(self, sock: socket.socket) -> bool:
        if sock.family == socket.AF_UNIX:
            poll = select.poll()
            poll.register(sock.fileno(), select.POLLRDHUP)
            return bool(poll.poll(0))
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != TCP_ESTABLISHED

    def retransmission_count(self, sock: socket.socket) -> int:
        # The count is the third byte of struct tcp_info.
        return 0 if sock.family == socket.AF_UNIX else sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)[2]

    def acknowledged_bytes(self, sock: socket.socket) -> int:
        if sock.family == socket.AF_UNIX:
            return 0
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_ACKED.size)
        return int(BYTES_ACKED.unpack(info)[0]) if len(info) == BYTES_ACKED.size else 0


def _disable_copy_on_write(fd: int) -> None:
    """Make writes to a new file overwrite its bytes in place, even on copy-on-write file systems.

    Otherwise, on btrfs, a write to allocated space needs new space, so on a full disk not even a vote could be written.
    This also disables the file system's checksums, but the log's frames have their own.

    Source: FS_IOC_GETFLAGS(2const). FS_NOCOW_FL only takes effect on empty files.
    """
    flags = bytearray(INODE_FLAGS.size)
    try:
        fcntl.ioctl(fd, FS_IOC_GETFLAGS, flags)
        fcntl.ioctl(fd, FS_IOC_SETFLAGS, INODE_FLAGS.pack(INODE_FLAGS.unpack(flags)[0] | FS_NOCOW_FL))
    except OSError as error:
        if error.errno not in FLAGS_UNSUPPORTED_ERRNOS:
            raise


def _read_kernel_file(file: Path) -> str:
    """Return the contents of a kernel file, or "" if this system lacks or hides it."""
    try:
        return os.fsdecode(file.read_bytes()).strip()
    except OSError:
        return ""
