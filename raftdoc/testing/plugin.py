"""pytest fixtures for programs that use raftdoc. No process starts until a test requests a fixture."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

import pytest

if TYPE_CHECKING:
    from raftdoc.client.blocking import Client, Database
    from raftdoc.client.database import AsyncDatabase
    from raftdoc.testing.cluster import LocalCluster
    from raftdoc.testing.template import DatabaseTemplate


@pytest.fixture(scope="session")
def raftdoc_cluster() -> Iterator[LocalCluster]:
    """A running cluster of three nodes, for the whole session."""
    from raftdoc.testing.cluster import LocalCluster

    with LocalCluster(nodes=3) as cluster:
        yield cluster


@pytest.fixture
def raftdoc_database(raftdoc_cluster: LocalCluster) -> Iterator[Database]:
    """A fresh database in `raftdoc_cluster`, accessed through a blocking client. It is dropped after the test."""
    from raftdoc.client.blocking import Client

    name = f"test-{uuid4().hex}"
    with Client(raftdoc_cluster.urls) as client:
        yield client.create_database(name)
        client.drop_database(name)


@pytest.fixture
def raftdoc_async_database(raftdoc_cluster: LocalCluster, raftdoc_database: Database) -> Iterator[AsyncDatabase]:
    """The database of `raftdoc_database`, accessed through an `AsyncClient`. It works with any asyncio test runner."""
    yield from _open_async(raftdoc_cluster, raftdoc_database.name)


@pytest.fixture(scope="session")
def raftdoc_node() -> Iterator[LocalCluster]:
    """A running one-node cluster for the whole session. Writes are cheaper than in `raftdoc_cluster`."""
    from raftdoc.testing.cluster import LocalCluster

    with LocalCluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def raftdoc_migrations(pytestconfig: pytest.Config) -> Path:
    """The folder of the migrations: `migrations` in pytest's root directory. Override this fixture to use another."""
    return pytestconfig.rootpath / "migrations"


@pytest.fixture(scope="session")
def _raftdoc_node_client(raftdoc_node: LocalCluster) -> Iterator[Client]:
    from raftdoc.client.blocking import Client

    with Client(raftdoc_node.urls) as client:
        yield client


@pytest.fixture(scope="session")
def _raftdoc_templates() -> dict[Path, DatabaseTemplate]:
    """Caches the migrated template for each migrations folder, since tests can override `raftdoc_migrations`."""
    return {}


@pytest.fixture
def raftdoc_migrated_database(
    _raftdoc_node_client: Client, _raftdoc_templates: dict[Path, DatabaseTemplate], raftdoc_migrations: Path | str
) -> Iterator[Database]:
    """A fresh database in `raftdoc_node`, with all `raftdoc_migrations` applied. It is dropped after the test.

    The migrations run once for the session, and each test gets a copy of the result.
    """
    from raftdoc.client.migrations.runner import migrate
    from raftdoc.testing.template import DatabaseTemplate

    client, folder, name = _raftdoc_node_client, Path(raftdoc_migrations), f"test-{uuid4().hex}"
    if folder not in _raftdoc_templates:
        original = client.create_database(f"template-{uuid4().hex}")
        try:
            migrate(original, folder)
            _raftdoc_templates[folder] = DatabaseTemplate(original)
        finally:
            client.drop_database(original.name)
    yield _raftdoc_templates[folder].create_copy(client, name)
    client.drop_database(name)


@pytest.fixture
def raftdoc_async_migrated_database(
    raftdoc_node: LocalCluster, raftdoc_migrated_database: Database
) -> Iterator[AsyncDatabase]:
    """The database of `raftdoc_migrated_database`, accessed through an `AsyncClient`."""
    yield from _open_async(raftdoc_node, raftdoc_migrated_database.name)


def _open_async(cluster: LocalCluster, database: str) -> Iterator[AsyncDatabase]:
    from raftdoc.testing.fixture_client import FixtureClient

    client = FixtureClient(cluster.urls)
    yield client.database(database)
    client.request_close()
