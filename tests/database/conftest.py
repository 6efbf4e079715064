"""Lets the tests here import `world` beside them, and runs them in virtual time."""

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))

from tests.database.virtual_time import SteadyLoop


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    if item.get_closest_marker("real_time"):
        return {"real": asyncio.new_event_loop}
    return {f"seed{seed}": partial(SteadyLoop, seed) for seed in range(config.getoption("--loop-seeds"))}
