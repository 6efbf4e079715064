"""Three in-process nodes whose gateways support fail points, for the drivers' specification tests:

    python -m tests.gateway.judged PORT         the two other nodes are on the ports after it

The fail points mimic those of MongoDB's test builds, to the extent that the tests use them. They are not part of the
product.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from random import Random
from typing import Any

from raftdoc.gateway.dispatcher import CommandDispatcher
from raftdoc.gateway.protocol.failures import TRANSIENT_TRANSACTION_LABEL, CommandRefused
from raftdoc.gateway.protocol.framing import Body, WireMessage
from raftdoc.gateway.request.command import ConnectionSession
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transaction_runner import TRANSACTION_END_COMMANDS
from raftdoc.routing.fast_path import maybe_await
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster

RETRIED = frozenset({6, 7, 89, 91, 134, 189, 262, 9001, 10107, 11600, 11602, 13435, 13436})
"""Error codes that a real server labels as RetryableWriteError."""


BEGUN_AGAIN = frozenset({24, 112, 246, 251, 267})
"""Error codes after which a transaction can be restarted."""


ALWAYS = 1 << 30


class FailPointDisconnect(RuntimeError):
    """Raised to close the connection when a fail point requests it."""


class FailPoint:
    """A fail point: `failCommand` fails the named commands, `onPrimaryTransactionalWrite` retryable writes."""

    def __init__(self, command: Body) -> None:
        mode = command["mode"]
        self.name = command["configureFailPoint"]
        self.data: Body = command.get("data", {})
        self._skip = mode.get("skip", 0) if isinstance(mode, dict) else 0
        """The number of statements to let through before the fail point triggers."""
        self._times = 0 if mode == "off" else ALWAYS if mode == "alwaysOn" else mode.get("times", ALWAYS)

    def should_trigger(self, message: WireMessage) -> bool:
        """Return whether a command triggers the fail point, and update the counters."""
        name = next(iter(message.body))
        if self.name == "failCommand":
            is_met = name in self.data.get("failCommands", ())
        else:
            is_met = "txnNumber" in message.body and message.body.get("autocommit") is None
        if not is_met or self._times <= 0:
            return False
        count = len(message.body.get("updates") or message.body.get("deletes") or ("one",))
        if count <= self._skip:
            self._skip -= count
            return False
        self._skip = 0
        self._times -= 1
        return True

    @property
    def fails_before_write(self) -> bool:
        """Whether the write fails before it is applied. The connection is closed in either case."""
        return "failBeforeCommitExceptionCode" in self.data


class FailingDispatcher(CommandDispatcher):
    """Behaves like the real dispatcher, except for commands that trigger a fail point."""

    points: dict[str, FailPoint]
    done: set[tuple[bytes, int]]
    """Completed writes, as (session id, transaction number). A retry of one of these writes nothing."""

    async def dispatch(self, message: WireMessage, session: ConnectionSession, size: int) -> Body:
        name = next(iter(message.body))
        if name == "configureFailPoint":
            point = FailPoint(message.body)
            self.points[point.name] = point
            return {"ok": 1.0}
        write = message.body.get("lsid", {}).get("id", b""), message.body.get("txnNumber", 0)
        points = [point for point in self.points.values() if point.name == "failCommand" or write not in self.done]
        met = [point for point in points if point.should_trigger(message)]
        for point in met:
            if point.name == "failCommand":
                await self._fail(point.data, message)
            elif point.fails_before_write:
                raise FailPointDisconnect
        answer = await maybe_await(super().dispatch(message, session, size))
        self.done.add(write)
        for point in met:
            if "writeConcernError" in point.data:
                answer["writeConcernError"] = point.data["writeConcernError"]
                answer |= {"errorLabels": point.data["errorLabels"]} if "errorLabels" in point.data else {}
            if point.name != "failCommand":
                raise FailPointDisconnect
        if name == "getParameter":
            answer["enableTestCommands"] = True
        return answer

    async def _fail(self, data: Body, message: WireMessage) -> None:
        if data.get("blockConnection"):
            with suppress(TimeoutError):
                async with asyncio.timeout(data["blockTimeMS"] / 1000):
                    await asyncio.Event().wait()
        if data.get("closeConnection"):
            raise FailPointDisconnect
        if "errorCode" in data:
            labels = data.get("errorLabels", _error_labels(data["errorCode"], message.body))
            raise CommandRefused("Failing command via 'failCommand' failpoint", data["errorCode"], labels=tuple(labels))


def _error_labels(number: int, command: Body) -> list[str]:
    """Return the labels that a real server gives an error."""
    is_held = command.get("autocommit") is False
    is_end = next(iter(command)) in TRANSACTION_END_COMMANDS
    if is_held and (number in BEGUN_AGAIN or (number in RETRIED and not is_end)):
        return [TRANSIENT_TRANSACTION_LABEL]
    return ["RetryableWriteError"] if number in RETRIED and "txnNumber" in command else []


async def serve(port: int) -> None:
    async with InProcessCluster(3) as world:
        addresses = {id: f"127.0.0.1:{port + number}" for number, id in enumerate(world.ids)}
        settings = GatewaySettings(mongo_replica_set="judged", mongo_advertise=addresses)
        points: dict[str, FailPoint] = {}
        done: set[tuple[bytes, int]] = set()
        for number, id in enumerate(world.ids):
            fatal = world.members[id].fatal.append
            server = GatewayServer(world.database(id), settings, Registry(), Random(1), fatal)
            dispatcher: Any = server._dispatcher  # the product has no hook for this
            dispatcher.__class__, dispatcher.points, dispatcher.done = FailingDispatcher, points, done
            await server.start("127.0.0.1", port + number)
        print(f"serving on port {port}", flush=True)  # noqa: T201
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(int(sys.argv[1])))
