"""`Client`, the blocking form of `AsyncClient`.

Programs often import `Client` but never connect, for example when run with `--help`. So asyncio, TLS and the
connections are imported when a client is created, and the handle classes when its first database is opened.
"""

from __future__ import annotations

import sys
from collections.abc import (
    Mapping,
    Sequence,
)
from os import PathLike
from typing import TYPE_CHECKING, Any

from raftdoc.client.cluster_methods import AsyncClientView, AsyncClusterMethods
from raftdoc.client.facades import make_blocking
from raftdoc.client.options import CallOptions, ClientOptions, Session
from raftdoc.client.pymongo_names import PymongoHintsMixin

if TYPE_CHECKING:
    from raftdoc.client.blocking_handles import Database
    from raftdoc.client.client import AsyncClient
    from raftdoc.client.portal import Portal


class ClusterMethods(PymongoHintsMixin):
    """The methods that a client shares with its views; see `AsyncClusterMethods`."""

    _portal: Portal
    _inner: AsyncClusterMethods

    def database(self, name: str) -> Database:
        """Return a handle to a database. This sends no request, so a missing database is reported on first use."""
        from raftdoc.client.blocking_handles import Database

        return Database(self._portal, self._inner.database(name))

    def __getitem__(self, name: str) -> Database:
        return self.database(name)

    def with_options(self, **changes: Any) -> ClientView:
        """Return a view of this client with different call options; see `CallOptions`."""
        return ClientView(self._portal, self._inner.with_options(**changes))

    def create_database(
        self, name: str, options: dict[str, Any] | None = None, *, placement: Mapping[str, Any] | None = None
    ) -> Database:
        """Create a database if it does not exist; see `AsyncClient.create_database`."""
        self._portal.run(self._inner.create_database(name, options, placement=placement))
        return self.database(name)

    def session(self) -> Session:
        """Return a session; see `AsyncClient.session`."""
        return self._inner.session()

    drop_database = make_blocking(AsyncClusterMethods.drop_database)
    databases = make_blocking(AsyncClusterMethods.databases)
    list_database_names = make_blocking(AsyncClusterMethods.list_database_names)
    cluster = make_blocking(AsyncClusterMethods.cluster)
    request_outcome = make_blocking(AsyncClusterMethods.request_outcome)
    backups = make_blocking(AsyncClusterMethods.backups)
    schedule_backup = make_blocking(AsyncClusterMethods.schedule_backup)
    end_backup = make_blocking(AsyncClusterMethods.end_backup)
    transfer_leader = make_blocking(AsyncClusterMethods.transfer_leader)
    members = make_blocking(AsyncClusterMethods.members)
    member = make_blocking(AsyncClusterMethods.member)
    add_member = make_blocking(AsyncClusterMethods.add_member)
    remove_member = make_blocking(AsyncClusterMethods.remove_member)
    drain = make_blocking(AsyncClusterMethods.drain)
    rebalance = make_blocking(AsyncClusterMethods.rebalance)
    default_placement = make_blocking(AsyncClusterMethods.default_placement)
    set_default_placement = make_blocking(AsyncClusterMethods.set_default_placement)
    finish_upgrade = make_blocking(AsyncClusterMethods.finish_upgrade)
    operation = make_blocking(AsyncClusterMethods.operation)
    whoami = make_blocking(AsyncClusterMethods.whoami)
    users = make_blocking(AsyncClusterMethods.users)
    user = make_blocking(AsyncClusterMethods.user)
    create_user = make_blocking(AsyncClusterMethods.create_user)
    change_user = make_blocking(AsyncClusterMethods.change_user)
    drop_user = make_blocking(AsyncClusterMethods.drop_user)
    roles = make_blocking(AsyncClusterMethods.roles)
    role = make_blocking(AsyncClusterMethods.role)
    create_role = make_blocking(AsyncClusterMethods.create_role)
    drop_role = make_blocking(AsyncClusterMethods.drop_role)
    tokens = make_blocking(AsyncClusterMethods.tokens)
    create_token = make_blocking(AsyncClusterMethods.create_token)
    drop_token = make_blocking(AsyncClusterMethods.drop_token)
    issuers = make_blocking(AsyncClusterMethods.issuers)
    issuer = make_blocking(AsyncClusterMethods.issuer)
    create_issuer = make_blocking(AsyncClusterMethods.create_issuer)
    ban_user = make_blocking(AsyncClusterMethods.ban_user)
    unban_user = make_blocking(AsyncClusterMethods.unban_user)
    drop_issuer = make_blocking(AsyncClusterMethods.drop_issuer)


class Client(ClusterMethods):
    """A blocking client of one cluster, safe to use from any thread. Close it with `close`, or use `with`.

    It has the methods of `AsyncClient`.
    """

    _inner: AsyncClient

    def __init__(
        self,
        urls: Sequence[str],
        options: ClientOptions | None = None,
        call_options: CallOptions | None = None,
        *,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        tls_ca: str | PathLike[str] | None = None,
        tls_cert: str | PathLike[str] | None = None,
        tls_key: str | PathLike[str] | None = None,
        typed: bool = False,
        read_only: bool = False,
        region: str | None = None,
        **changes: Any,
    ) -> None:
        """Create a client, without any I/O. Its thread starts with the first call. See `AsyncClient` for the arguments.

        Raises:
            InvalidUse: there is no address, or one is not valid; or the credentials or an option are not valid.
        """
        from raftdoc.client.client import AsyncClient
        from raftdoc.client.portal import Portal

        self._inner = AsyncClient(
            urls,
            options,
            call_options,
            user=user,
            password=password,
            token=token,
            tls_ca=tls_ca,
            tls_cert=tls_cert,
            tls_key=tls_key,
            typed=typed,
            read_only=read_only,
            region=region,
            **changes,
        )
        self._portal = Portal()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections and stop the background thread. Idempotent."""
        # The garbage collector may call this during interpreter shutdown, when the thread is already gone.
        if not self._portal.is_closed and not sys.is_finalizing():
            self._portal.leave(self._inner.aclose())
            self._portal.close()


class ClientView(ClusterMethods):
    """A view of a client with different call options. It uses the client's connections, and is closed with it."""

    def __init__(self, portal: Portal, inner: AsyncClientView) -> None:
        self._portal = portal
        self._inner = inner
