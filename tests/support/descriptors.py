"""Context managers that leave this process with few or no free file descriptors."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager

from raftdoc.limits import DESCRIPTORS_RESERVED


@contextmanager
def few_descriptors_left() -> Iterator[None]:
    """Lower the descriptor limit of this process, so that only a few descriptors remain available."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    last = max(map(int, os.listdir("/proc/self/fd")))
    taken = [os.open(os.devnull, os.O_RDONLY)]
    while taken[-1] < last:
        # Fill the gaps: the kernel always allocates the lowest free descriptor.
        taken.append(os.open(os.devnull, os.O_RDONLY))
    resource.setrlimit(resource.RLIMIT_NOFILE, (taken[-1] + DESCRIPTORS_RESERVED // 2, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        for fd in taken:
            os.close(fd)


@contextmanager
def no_descriptors_left() -> Iterator[None]:
    """Lower the descriptor limit of this process, and use up all remaining descriptors."""
    taken: list[int] = []
    with few_descriptors_left():
        try:
            while True:
                try:
                    taken.append(os.open(os.devnull, os.O_RDONLY))
                except OSError:
                    break
            yield
        finally:
            for fd in taken:
                os.close(fd)
