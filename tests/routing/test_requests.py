"""A request cannot be changed, and what is derived from it shares or has its own report."""

from __future__ import annotations

import asyncio

import pytest

from raftdoc.gateway.request.command import ConnectionSession, MongoCommand
from raftdoc.gateway.request.retries import build_keyed_request
from raftdoc.ids import GroupId, Index
from raftdoc.routing.requests import Request, RequestReport, cancel_request

GROUP = GroupId(7)


def build_command() -> MongoCommand:
    return MongoCommand({"insert": "orders", "$db": "shop"}, ConnectionSession(1), 0, 100)


def test_no_field_of_a_request_can_be_assigned() -> None:
    request = Request(0, RequestReport())
    for name in (*Request.__struct_fields__, "indexes"):
        with pytest.raises(AttributeError):
            setattr(request, name, None)


def test_request_with_other_options_shares_the_report_but_a_fork_does_not() -> None:
    request = Request(0, RequestReport())
    request._replace(consistency="stale").report.merge_log_index(GROUP, Index(1))
    for fork in (request.fork(), request.for_shard(GROUP), request.subrequest()):
        assert fork.report == RequestReport()
        fork.report.merge_log_index(GROUP, Index(2))
    assert request.report.indexes == ((GROUP, 1),)


def test_registered_key_is_not_fresh_in_any_derived_request() -> None:
    request = Request(0, RequestReport(), is_key_fresh=True)
    earlier = request._replace(layout=1)
    assert request.for_shard(GROUP).has_fresh_key
    request.report.is_key_registered = True
    assert not any(each.has_fresh_key for each in (request, earlier, request.fork(), request.for_shard(GROUP)))


def test_part_of_a_command_replaces_the_request_of_the_whole() -> None:
    command = build_command()
    part = command.with_database("other").with_body({"createIndexes": "orders"})
    detached = part.with_request(part.request.fork())
    part.restart_timeout(5)
    cancel_request(command)
    assert command.request is part.request
    assert (command.request.deadline_ns - detached.request.deadline_ns, detached.request.is_cancelled) == (5, False)
    assert (part.request.is_cancelled, command.database, detached.database) == (True, "shop", "other")


async def test_only_the_first_statement_is_dropped_if_its_client_leaves() -> None:
    command = build_command()
    command.request.slot.departure = departure = asyncio.get_running_loop().create_future()
    first, second = [build_keyed_request(command, b"", position) for position in range(2)]
    assert (first.departure, second.departure, first.subrequest().departure) == (departure, None, None)
    assert first.slot is second.slot is command.request.slot
