"""Requests after healing wait for a cluster that still recovers, but not for a definite rejection."""

from types import SimpleNamespace

import pytest
from jepsen_lite.exchange import Reply, Request
from jepsen_lite.workloads.workload import send_with_retries


@pytest.mark.parametrize(("first", "returned"), [(507, 200), (409, 409), (503, 200), (504, 200), (0, 200)])
async def test_only_a_failure_that_passes_by_itself_is_retried(first, returned):
    replies = [Reply(first, {}, None, "fail", "error", "n1"), Reply(200, {}, None, "ok", None, "n1")]

    async def send(_):
        return replies.pop(0)

    client = SimpleNamespace(send=send, shared=SimpleNamespace(clock=SimpleNamespace(unstarved_elapsed_s=lambda: 0)))
    assert (await send_with_retries(client, Request("GET", "/"))).status == returned
