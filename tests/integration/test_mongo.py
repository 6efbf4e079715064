"""A MongoDB driver hides the loss of a node from the application."""

from __future__ import annotations

import os
import re
import signal
import threading
from typing import Any

import pytest
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tests.cli.dev_process import DevProcess, reserve_ports, wait_for_leader

pytestmark = pytest.mark.processes
WRITERS = 8
BEFORE = 50
"""The number of documents that each writer inserts before the leader is killed, and again afterwards."""


@pytest.mark.extended
@pytest.mark.parametrize("identity", [[], ["--replica-set", "rs0"]], ids=["routers", "replica set"])
@pytest.mark.extended_cases(1)
def test_no_write_fails_and_none_is_lost_or_doubled_when_the_leader_is_killed(identity: list[str]) -> None:
    # A node rejects writes when its disk stalls for half this timeout, which can happen on a busy machine.
    patient = {"RAFTDOC_ELECTION_TIMEOUT_MS": "3000"}
    with DevProcess("--ephemeral", "--mongo", str(reserve_ports(3)), *identity, **patient) as dev:
        dev.wait_until_ready()
        uri = re.search(r"mongodb://\S+", dev.stdout)
        assert uri is not None
        client: MongoClient[Any] = MongoClient(uri[0])
        orders, counters = client.shop.orders, client.shop.counters
        counters.insert_one({"_id": "sold", "n": 0})
        half_way, killed = threading.Barrier(WRITERS + 1), threading.Event()
        errors: list[Exception] = []

        def write(writer: int) -> None:
            try:
                for number in range(2 * BEFORE):
                    if number == BEFORE:
                        half_way.wait(60)
                    orders.insert_one({"_id": f"{writer}-{number}"})
                    counters.update_one({"_id": "sold"}, {"$inc": {"n": 1}})
                    assert orders.find_one({"_id": f"{writer}-{number}"}) is not None
                    if number == BEFORE:
                        killed.wait(60)
            except (PyMongoError, AssertionError) as error:
                errors.append(error)
                half_way.abort()

        writers = [threading.Thread(target=write, args=(number,)) for number in range(WRITERS)]
        for thread in writers:
            thread.start()
        half_way.wait(60)
        os.kill(dev.pids()[wait_for_leader(dev.urls[0], "shop")], signal.SIGKILL)
        killed.set()
        for thread in writers:
            thread.join(100)
        assert errors == []
        assert orders.count_documents({}) == counters.find_one({})["n"] == 2 * BEFORE * WRITERS
        client.close()
