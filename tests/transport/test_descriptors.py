"""Client connections cannot use the file descriptors that are reserved for the node's own files."""

from __future__ import annotations

import resource

import pytest

from raftdoc.limits import DESCRIPTORS_MIN, DESCRIPTORS_RESERVED, HTTP_CONNECTIONS_MAX, STATE_OPEN_FILES_MAX
from raftdoc.server.memory import default_connections_max
from raftdoc.transport.client_listener import GUESTS_MAX
from raftdoc.transport.descriptors import count_table_descriptors, is_reserved


def reserved_count(monkeypatch: pytest.MonkeyPatch, limit: int) -> int:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    return sum(map(is_reserved, range(limit)))


@pytest.mark.parametrize("limit", [768, 1024, 4096])
def test_descriptors_are_reserved_for_all_table_files_of_the_state(monkeypatch: pytest.MonkeyPatch, limit: int) -> None:
    assert reserved_count(monkeypatch, limit) == DESCRIPTORS_RESERVED + STATE_OPEN_FILES_MAX


@pytest.mark.parametrize(("limit", "table_count"), [(1024, 256), (8192, 256), (65_536, 19_114), (1 << 20, 65_536)])
def test_open_tables_follow_the_limit_and_leave_descriptors_for_clients(
    monkeypatch: pytest.MonkeyPatch, limit: int, table_count: int
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    assert count_table_descriptors() == table_count
    assert not is_reserved(table_count + min(limit // 4, HTTP_CONNECTIONS_MAX))
    assert is_reserved(limit - table_count)


@pytest.mark.parametrize(
    ("limit", "memory_gib", "count"),
    [(1024, 16, 576), (8192, 16, 5712), (65_536, 16, 20_433), (1 << 20, 16, 65_536), (1 << 20, 0.25, 4096)],
)
def test_connection_limit_follows_descriptors_and_memory_and_leaves_some_for_health_checks(
    monkeypatch: pytest.MonkeyPatch, limit: int, memory_gib: float, count: int
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    assert default_connections_max(int(memory_gib * (1 << 30))) == count
    assert not is_reserved(count + GUESTS_MAX)


def test_table_files_get_no_reserved_descriptors_at_the_lowest_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    assert reserved_count(monkeypatch, DESCRIPTORS_MIN) == DESCRIPTORS_RESERVED
