"""How a node ends the process that writes its backups."""

from __future__ import annotations

import asyncio
import signal
from asyncio.subprocess import PIPE

import pytest

from raftdoc.server.backup_process import end_process


async def test_a_cancelled_task_kills_a_process_that_does_not_end_in_time() -> None:
    process = await asyncio.create_subprocess_exec("sleep", "600", stdin=PIPE)

    async def attend() -> None:
        try:
            attending.cancel()
            await process.wait()
        finally:
            await end_process(process, 0)

    attending = asyncio.create_task(attend())
    try:
        with pytest.raises(asyncio.CancelledError):
            await attending
        assert process.returncode == -signal.SIGKILL
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
