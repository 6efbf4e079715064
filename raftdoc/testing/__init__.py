"""A real cluster for testing programs that use raftdoc: real processes, temporary data, loopback only.

    with LocalCluster(nodes=3) as cluster:
        client = Client(cluster.urls)
        cluster.kill("n2")                       # as kill -9 does
        cluster.start("n2")

`LocalCluster(regions=["eu", "uk", "us"])` also delays the links between the regions (`regions`, `relay`).

`LocalIssuer(client, roles=["member"]).token("ada")` signs a token for a made-up user, to test a role (`issuer`).

Installing raftdoc registers pytest fixtures (`plugin`): `raftdoc_cluster` is a running cluster for the whole session,
`raftdoc_database` is a fresh database in it for each test, and `raftdoc_async_database` is that database for asyncio.
`raftdoc_migrated_database` is a copy of what the program's migrations have created, on a single node (`template`).

Use the cluster as a context manager, or call `close`, which terminates its processes. Starting three nodes takes about
a second, so share a cluster between tests, and give each test its own database.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftdoc.testing.cluster import CannotStart, LocalCluster
    from raftdoc.testing.issuer import LocalIssuer

__all__ = ["CannotStart", "LocalCluster", "LocalIssuer"]


def __getattr__(name: str) -> object:
    """Import a public name on first use, because pytest imports this package on every run if raftdoc is installed."""
    if name not in __all__:
        raise AttributeError(f"module 'raftdoc.testing' has no attribute {name!r}")
    from raftdoc.testing import cluster, issuer

    return getattr(issuer if name == "LocalIssuer" else cluster, name)
