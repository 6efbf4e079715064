"""`AsyncClient`, the entry point of the library: it owns the connections, and sends all requests.

async with AsyncClient(["http://127.0.0.1:8101", "http://127.0.0.1:8102"]) as client:
    orders = client.database("shop").collection("orders")
    await orders.put("42", {"item": "ink", "qty": 3})
"""

from __future__ import annotations

import asyncio
import os
import warnings
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from os import PathLike
from random import Random
from typing import TYPE_CHECKING, Any

from raftdoc.client.access import (
    TOKEN_TTL_S,
    AccessChange,
    Grants,
    NewToken,
    RoleNames,
    UserQuota,
    issuer_settings,
    parse_access_change,
    parse_new_token,
    role_settings,
    token_settings,
    user_settings,
)
from raftdoc.client.backoff import RetryBudget
from raftdoc.client.batches import BatchedCall, BatchQueue, BatchQueues
from raftdoc.client.call import (
    Call,
    Response,
    build_path,
    compress_call,
    derive_request_key,
    derive_transaction_run_key,
    make_call,
    outcome_path,
)
from raftdoc.client.collection_schemas import CheckedSchemas
from raftdoc.client.connection import ResponseHead
from raftdoc.client.credentials import build_credentials
from raftdoc.client.database import AsyncDatabase
from raftdoc.client.errors import AccessDenied, InvalidRequest, InvalidUse, missing_is_answer
from raftdoc.client.exchange import KEY_REUSED
from raftdoc.client.generated_ids import IdempotencyKeyGenerator
from raftdoc.client.nodes import Balancer, parse_node, parse_nodes
from raftdoc.client.options import CallOptions, ClientOptions, Session
from raftdoc.client.pymongo_names import PymongoHintsMixin
from raftdoc.client.retry import Retrier
from raftdoc.client.topology import Topology
from raftdoc.client.tracing import start_span
from raftdoc.client.transaction_run import find_turn_calls
from raftdoc.client.uuids import encode_request
from raftdoc.client.values import NO_PLACEMENT_CHANGE, DatabaseInfo, build_placement_change, encode

if TYPE_CHECKING:
    from raftdoc.client.otel import CallSpan


class AsyncClusterMethods(PymongoHintsMixin):
    """The methods that a client shares with its views, which differ from it only in their call options."""

    _options: CallOptions

    @property
    def _client(self) -> AsyncClient:
        """The client that owns the connections."""
        raise NotImplementedError

    # Databases ------------------------------------------------------------------------------------

    def database(self, name: str) -> AsyncDatabase:
        """Return a handle to a database. This sends no request, so a missing database is reported on first use."""
        return AsyncDatabase(self._client, name, self._options)

    def __getitem__(self, name: str) -> AsyncDatabase:
        return self.database(name)

    def with_options(self, **changes: Any) -> AsyncClientView:
        """Return a view of this client with different call options; see `CallOptions`."""
        return AsyncClientView(self._client, self._options.changed(changes))

    async def create_database(
        self, name: str, options: dict[str, Any] | None = None, *, placement: Mapping[str, Any] | None = None
    ) -> AsyncDatabase:
        """Create a database if it does not exist, and return it when it accepts writes.

        For `placement`, see `AsyncDatabase.set_placement`.
        """
        if placement is not None:
            options = {**(options or {}), "placement": dict(placement)}
        await self._client.call(
            "PUT", build_path("dbs", name), self._options, body=encode(options or {}), is_write=True
        )
        return self.database(name)

    async def drop_database(self, name: str) -> bool:
        """Delete a database with everything in it; return False if it did not exist."""
        self._client.schemas.invalidate(name)
        with missing_is_answer("database_not_found"):
            await self._client.call("DELETE", build_path("dbs", name), self._options, is_write=True)
            return True
        return False

    async def databases(self) -> list[DatabaseInfo]:
        """Return the descriptions of the databases that the user may see."""
        response = await self._client.call("GET", build_path("dbs"), self._options)
        return response.map_list_field("databases", database_info)

    async def list_database_names(self) -> list[str]:
        """Return the names of the databases that the user may see."""
        return [info.name for info in await self.databases()]

    async def cluster(self) -> dict[str, Any]:
        """Return the members, groups and limits of the cluster, as one node sees them."""
        return (await self._client.call("GET", "/v1/cluster", self._node_local_options())).json_object()

    async def request_outcome(self, key: str, *, database: str | None = None) -> dict[str, Any] | None:
        """Return the outcome of the write with this idempotency key, or None if no such write has been decided yet.

        `state` is `done`, or `unfinished` if only part of a large write was applied. Omit `database` for a key that
        changed databases, access or members. For a transaction's key, the result describes its last decided run.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._options.timeout_s
        record = await self._fetch_request_record(key, database, self._options)
        # A rejected write may be a failed run of a transaction, so also look up the key of the next run.
        while database is not None and record is not None and record.get("outcome") == "not_applied":
            key = derive_transaction_run_key(key, 1)
            options = self._options.changed({"timeout_s": max(0.001, deadline_s - loop.time())})
            if (later := await self._fetch_request_record(key, database, options)) is None:
                break
            record = later
        return record

    async def _fetch_request_record(
        self, key: str, database: str | None, options: CallOptions
    ) -> dict[str, Any] | None:
        path = outcome_path(key, database)
        with missing_is_answer("request_not_found"):
            return (await self._client.call("GET", path, options.never_stale(), database=database)).json_object()
        return None

    # Backups --------------------------------------------------------------------------------------

    async def backups(self) -> list[dict[str, Any]]:
        """Return the scheduled backups and their progress."""
        return (await self._client.call("GET", "/v1/backups", self._options)).member("backups", list)

    async def schedule_backup(
        self,
        database: str,
        to: str,
        *,
        every: str | None = None,
        base: str | None = None,
        keep: str | None = None,
        verify: str | None = None,
        drill: str | None = None,
    ) -> dict[str, Any]:
        """Schedule backups of a database. The cluster writes them to an object store, or to a folder on its nodes.

        The keyword arguments are durations, such as `keep="30d"`: see docs/operate/backup.md.
        """
        periods = {"every": every, "base": base, "keep": keep, "verify": verify, "drill": drill}
        settings = {"to": to, **{name: period for name, period in periods.items() if period is not None}}
        return (await self._send_admin_request("PUT", build_path("dbs", database, "backup"), settings)).json_object()

    async def end_backup(self, database: str) -> bool:
        """Remove the backup schedule of a database; return False if it had none. Existing backups are kept."""
        with missing_is_answer("backup_not_found"):
            await self._send_admin_request("DELETE", build_path("dbs", database, "backup"))
            return True
        return False

    # The cluster ----------------------------------------------------------------------------------

    async def transfer_leader(self, group: int, to: str | None = None) -> None:
        """Start transferring the leadership of a group. Use `cluster` to see the result."""
        await self._send_admin_request(
            "POST",
            "/v1/cluster/transfer-leader",
            {"group": group} | ({} if to is None else {"to": to}),
            key=None,
            is_repeatable=True,
        )

    async def members(self) -> list[dict[str, Any]]:
        """Return the nodes of the cluster, as the catalog lists them."""
        return (await self._client.call("GET", "/v1/cluster/members", self._options)).member("members", list)

    async def member(self, node: str) -> dict[str, Any]:
        """Return the description of one node."""
        return (await self._client.call("GET", build_path("cluster", "members", node), self._options)).json_object()

    async def add_member(self, member: Mapping[str, str]) -> dict[str, Any]:
        """Add a node to the cluster. `raftdoc serve --join` calls this automatically."""
        return await self._change_members("POST", "/v1/cluster/members", member)

    async def remove_member(self, node: str) -> dict[str, Any]:
        """Start removing a node. Its replicas first move to other nodes; use `operation` to follow the progress."""
        return await self._change_members("DELETE", build_path("cluster", "members", node))

    async def drain(self, node: str, *, undo: bool = False) -> dict[str, Any]:
        """Start moving all replicas off a node. With `undo`, allow the node to hold replicas again."""
        return await self._change_members("POST", "/v1/cluster/drain", {"node": node, "undo": undo})

    async def rebalance(self, *, dry_run: bool = False) -> dict[str, Any]:
        """Start to rebalance replicas and leaders; with `dry_run`, only return the steps.

        Pass the result's `operation` field to the `operation` method to follow the progress. The field is None if
        nothing was started.
        """
        return await self._change_members("POST", "/v1/cluster/rebalance", {"dry_run": dry_run})

    async def default_placement(self) -> dict[str, Any]:
        """Return the cluster's default for the fields that the placement of a database does not set."""
        return (await self._client.call("GET", "/v1/cluster/placement", self._options)).json_object()

    async def set_default_placement(
        self, /, placement: Mapping[str, Any] | None = NO_PLACEMENT_CHANGE, **fields: Any
    ) -> dict[str, Any]:
        """Change fields of the default placement, and return it. Existing databases follow it too.

        This method takes the same arguments as `AsyncDatabase.set_placement`.
        """
        body = encode(build_placement_change(placement, fields))
        response = await self._client.call("PATCH", "/v1/cluster/placement", self._options, body=body, is_write=True)
        return response.json_object()

    async def finish_upgrade(self) -> dict[str, Any]:
        """Raise the cluster version, which enables the new features. Nodes of older releases then stop working.

        It is safe to call this again.

        Raises:
            Conflict: a member runs an older release, or cannot be reached.
        """
        response = await self._send_admin_request("POST", "/v1/cluster/finish-upgrade", key=None, is_repeatable=True)
        return response.json_object()

    async def operation(self, name: str) -> dict[str, Any]:
        """Return the progress of a long-running operation: a membership change, a rebalance or an index build."""
        return (await self._client.call("GET", build_path("operations", name), self._options)).json_object()

    def session(self) -> Session:
        """Return a new session. A read with `with_options(session=...)` observes all earlier reads and writes in it."""
        return Session()

    # Users, roles and tokens ----------------------------------------------------------------------

    async def whoami(self) -> dict[str, Any]:
        """Return the user of this client, and that user's rights. `locked` is False if the cluster has no users."""
        return (await self._client.call("GET", "/v1/me", self._node_local_options())).json_object()

    async def users(self) -> list[dict[str, Any]]:
        """Return the descriptions of all users."""
        return (await self._client.call("GET", build_path("users"), self._options)).member("users", list)

    async def user(self, name: str) -> dict[str, Any]:
        """Return the description of one user."""
        return (await self._client.call("GET", build_path("users", name), self._options)).json_object()

    async def create_user(
        self,
        name: str,
        password: str | None = None,
        *,
        roles: RoleNames = (),
        grants: Grants = (),
        replace: bool = False,
        quota: UserQuota | None = None,
    ) -> AccessChange:
        """Create a user. The first one locks the cluster, and must have the role `root`.

        With `replace`, an existing user gets the given roles and grants instead of the old ones, and the password if
        one is given. For `quota`, see `change_user`.

        Raises:
            Conflict: the cluster would have no administrator afterwards.
            PreconditionFailed: the user exists, and `replace` is False.
        """
        return await self._create("users", name, user_settings(password, roles, grants, quota), replace=replace)

    async def change_user(
        self,
        name: str,
        *,
        password: str | None = None,
        roles: RoleNames | None = None,
        grants: Grants | None = None,
        quota: UserQuota | None = None,
    ) -> AccessChange:
        """Update the given settings of a user, and leave the rest unchanged. Users may change their own password.

        `quota` changes the limits that it names, such as `{"requests_per_s": 100, "connections": None}`.

        Raises:
            Conflict: the cluster would have no administrator afterwards.
        """
        settings = user_settings(password, roles, grants, quota)
        return parse_access_change(await self._send_admin_request("PATCH", build_path("users", name), settings))

    async def drop_user(self, name: str) -> AccessChange | None:
        """Delete a user and the user's tokens; return None if the user did not exist.

        Raises:
            Conflict: the user is the last administrator.
        """
        return await self._drop("user", name)

    async def roles(self) -> list[dict[str, Any]]:
        """Return all roles, including the built-in ones."""
        return (await self._client.call("GET", build_path("roles"), self._options)).member("roles", list)

    async def role(self, name: str) -> dict[str, Any]:
        """Return the description of one role."""
        return (await self._client.call("GET", build_path("roles", name), self._options)).json_object()

    async def create_role(
        self, name: str, grants: Grants, *, roles: RoleNames | None = None, replace: bool = False
    ) -> AccessChange:
        """Create a role. If `roles` is given, it inherits exactly those.

        Raises:
            PreconditionFailed: the role exists, and `replace` is False.
        """
        return await self._create("roles", name, role_settings(grants, roles), replace=replace)

    async def drop_role(self, name: str) -> AccessChange | None:
        """Delete a role; return None if it did not exist.

        Raises:
            Conflict: a user, a token or another role still has the role.
        """
        return await self._drop("role", name)

    async def tokens(self) -> list[dict[str, Any]]:
        """Return this user's tokens, or all tokens for an administrator. The secret values are not included."""
        return (await self._client.call("GET", build_path("tokens"), self._options)).member("tokens", list)

    async def create_token(
        self, name: str, *, user: str | None = None, roles: RoleNames | None = None, ttl_s: float | None = TOKEN_TTL_S
    ) -> NewToken:
        """Create a token for this or another user. The secret (`token` in the result) cannot be retrieved later.

        With `roles`, the token may do only what both these roles and its user allow. If `ttl_s` is None, it never
        expires.

        Raises:
            Conflict: there is a token with this name. If the outcome is `applied`, an earlier call with the same
                `idempotency_key` has created it.
        """
        settings = token_settings(user, roles, ttl_s)
        # With a seed, a retry gets the secret of the attempt whose response was lost.
        seeded = encode(settings | {"seed": os.urandom(32).hex()}, typed=self._options.typed)
        response = await self._send_admin_request("PUT", build_path("tokens", name), settings, keyed_body=seeded)
        return parse_new_token(response)

    async def drop_token(self, name: str) -> AccessChange | None:
        """Delete a token, so that the cluster no longer accepts it; return None if it did not exist."""
        return await self._drop("token", name)

    async def issuers(self) -> list[dict[str, Any]]:
        """Return the identity providers whose tokens the cluster accepts."""
        return (await self._client.call("GET", build_path("issuers"), self._options)).member("issuers", list)

    async def issuer(self, name: str) -> dict[str, Any]:
        """Return the description of one issuer."""
        return (await self._client.call("GET", build_path("issuers", name), self._options)).json_object()

    async def create_issuer(
        self,
        name: str,
        *,
        issuer: str | Sequence[str] | None = None,
        audience: str | Sequence[str] | None = None,
        roles: RoleNames,
        jwks: Mapping[str, Any] | None = None,
        quota: UserQuota | None = None,
        user_quota: UserQuota | None = None,
        document_bytes_max: int | None = None,
        jwks_uri: str | None = None,
        signed_urls_for: str | None = None,
        replace: bool = False,
    ) -> AccessChange:
        """Accept the JWTs of the provider at the URL `issuer`.

        The name `anonymous` takes no `issuer` and no `audience`: it gives its roles to requests without a credential.
        `quota` is for all of the issuer's users together, and `user_quota` for each. An omitted limit has its default.

        Raises:
            PreconditionFailed: there is an issuer with this name, and `replace` is False.
        """
        settings = issuer_settings(
            roles,
            issuer=issuer,
            audience=audience,
            jwks=jwks,
            quota=quota,
            user_quota=user_quota,
            document_bytes_max=document_bytes_max,
            jwks_uri=jwks_uri,
            signed_urls_for=signed_urls_for,
        )
        return await self._create("issuers", name, settings, replace=replace)

    async def ban_user(self, issuer: str, subject: str) -> AccessChange:
        """Reject the tokens and the signed URLs of the issuer's user whose claim `sub` is `subject`."""
        return parse_access_change(
            await self._send_admin_request("PUT", build_path("issuers", issuer, "bans", subject))
        )

    async def unban_user(self, issuer: str, subject: str) -> AccessChange:
        """Lift the ban of a user."""
        path = build_path("issuers", issuer, "bans", subject)
        return parse_access_change(await self._send_admin_request("DELETE", path))

    async def drop_issuer(self, name: str) -> AccessChange | None:
        """Delete an issuer, so that the cluster no longer accepts its tokens; return None if it did not exist."""
        return await self._drop("issuer", name)

    # Internals ------------------------------------------------------------------------------------

    def _node_local_options(self) -> CallOptions:
        """Return the options for an endpoint that a node serves locally. Such endpoints reject consistency headers."""
        return self._options.changed({"consistency": "linearizable", "max_staleness_ms": None, "session": None})

    async def _send_admin_request(
        self, method: str, path: str, settings: Mapping[str, Any] | None = None, **details: Any
    ) -> Response:
        """Send a request that changes the cluster rather than data. `details` are passed to `AsyncClient.call`.

        A request without an idempotency key is resent after a lost response only with `is_repeatable`, because a
        delayed attempt could undo the caller's later changes.

        Programs may make several of these calls under one key of their own. If another request has used that key, this
        one takes the next key of a fixed sequence, so a repeated call finds its own record again.
        """
        body = b"" if settings is None else encode_request(settings, self._options)
        options, key, number = self._options, self._options.idempotency_key, 0
        while True:
            try:
                return await self._client.call(method, path, options, is_write=True, body=body, **details)
            except InvalidRequest as error:
                if key is None or error.code != KEY_REUSED:
                    raise
            number += 1
            options = options.changed({"idempotency_key": derive_request_key(f"{key} {method} {path}", number)})

    async def _create(self, kind: str, name: str, settings: Mapping[str, Any], *, replace: bool) -> AccessChange:
        conditions = [] if replace else [("If-None-Match", "*")]
        response = await self._send_admin_request("PUT", build_path(kind, name), settings, conditions=conditions)
        return parse_access_change(response)

    async def _drop(self, kind: str, name: str) -> AccessChange | None:
        with missing_is_answer(f"{kind}_not_found"):
            return parse_access_change(await self._send_admin_request("DELETE", build_path(f"{kind}s", name)))
        return None

    async def _change_members(
        self, method: str, path: str, settings: Mapping[str, Any] | None = None
    ) -> dict[str, Any]:
        """Send a membership change. It is retried even without a key: the node to drain is often the one that hangs."""
        return (await self._send_admin_request(method, path, settings, is_repeatable=True)).json_object()


class AsyncClient(AsyncClusterMethods):
    """A client of one cluster, for one event loop. Close it with `aclose`, or use `async with`.

    The client discovers the leaders and retries requests when that is safe. A forked process may use the same client
    from its own event loop.
    """

    _topology: Topology | None = None
    """A class-level default, because `__del__` also runs if the call to `__init__` failed with invalid arguments."""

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
        """Create a client, without any I/O. `urls` name some of the nodes; the client discovers the others.

        A cluster that has users requires either a user and password, or a token. For https addresses, `tls_ca` is the
        file with the nodes' CA, and `tls_cert` and `tls_key` are the client's own certificate. For `read_only` and
        `region`, see `ClientOptions`. Other keyword arguments are those of `CallOptions`, such as `timeout_s=60` or
        `typed=True`, and override `call_options`.

        Raises:
            InvalidUse: there is no address, or one is not valid; or the credentials or an option are not valid.
        """
        self._is_closed = False
        self._nodes = parse_nodes(urls)
        self._client_options = options or ClientOptions()
        if credentials := build_credentials(user, password, token):
            self._client_options = replace(self._client_options, credentials=credentials)
        if read_only:
            self._client_options = replace(self._client_options, read_only=read_only)
        if region is not None:
            self._client_options = replace(self._client_options, region=region)
        files: dict[str, Any] = {"tls_ca": tls_ca, "tls_cert": tls_cert, "tls_key": tls_key}
        if given := {name: file for name, file in files.items() if file is not None}:
            self._client_options = replace(self._client_options, **given)
        self._options = (call_options or CallOptions()).changed({**changes, "typed": typed} if typed else changes)
        self.schemas = CheckedSchemas()
        self.keys = IdempotencyKeyGenerator()
        self.starting_watches: dict[asyncio.Future[Any], str] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the connections of the client belong to."""
        self._retrier: Retrier | None = None
        self._lanes: BatchQueues | None = None
        self._process = os.getpid()
        self._left_alone: list[object] = []
        """Objects inherited from the parent in a fork. They are kept alive, because closing them would break the
        parent.
        """

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close all connections. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._topology is not None and self._process == os.getpid():
            await self._topology.close()

    def __del__(self) -> None:
        if self._topology is not None and not self._is_closed and self._process == os.getpid():
            message = f"{self!r} was never closed: use `with` or `close`, or in asyncio `async with` or `aclose`"
            warnings.warn(message, ResourceWarning, stacklevel=2, source=self)

    def __repr__(self) -> str:
        return f"AsyncClient({[node.url for node in self._nodes]})"

    def __reduce__(self) -> tuple[type[AsyncClient], tuple[object, ...]]:
        """Pickle as a new client, which opens its own connections in the other process."""
        return AsyncClient, ([node.url for node in self._nodes], self._client_options, self._options)

    @property
    def _client(self) -> AsyncClient:
        return self

    def identify_cluster(self) -> frozenset[str]:
        """See `RequestSender.identify_cluster`."""
        return frozenset() if self._topology is None else self._topology.identify_cluster()

    # Calls ----------------------------------------------------------------------------------------

    async def call(
        self,
        method: str,
        path: str,
        options: CallOptions,
        *,
        is_write: bool = False,
        line: BatchedCall | None = None,
        **details: Any,
    ) -> Response:
        """Send any request of the HTTP API and return its response; see `make_call` for the details.

        If `line` is given, it is the equivalent batch line, which lets this call be batched with concurrent calls.

        Raises:
            RaftdocError: see the exception hierarchy in `errors`.
        """
        deadline_s = (
            asyncio.get_running_loop().time() + options.timeout_s + options.extra_time_s(details.get("body", b""))
        )

        async def send_unbatched() -> Response:
            call = self._build_call(method, path, options, span, is_write=is_write, **details)
            return await retrier.run(await compress_call(call) if options.compress else call, deadline_s)

        span = start_span(method, path)
        try:
            retrier = await self._ensure_ready(deadline_s, details.get("database") if is_write else None)
            lane = None if line is None else self._get_batch_queue(details["database"], options, is_write=is_write)
            if (turn_calls := find_turn_calls()) is not None:
                details["has_turn"] = True
                async with turn_calls:
                    response = await send_unbatched()
            elif line is None or lane is None:
                response = await send_unbatched()
            else:
                if span is not None and span.parent.is_sampled:
                    line = line._replace(traceparent=span.parent.format())
                response = await lane.submit(line, send_unbatched, deadline_s, span)
        except BaseException as error:
            if span is not None:
                span.end(error)
            raise
        if span is not None:
            span.end(None)
        return response

    def _get_batch_queue(self, database: str, options: CallOptions, *, is_write: bool) -> BatchQueue | None:
        """Return the batching lane for a single-document call, or None if the call needs its own request."""
        assert self._lanes is not None
        if is_write and (self._client_options.read_only or not self._client_options.idempotency):
            return None
        return self._lanes.get_queue(database, options, is_write=is_write)

    async def stream(
        self,
        method: str,
        path: str,
        options: CallOptions,
        *,
        silence_s: float | None = None,
        is_endless: bool = False,
        on_head: Callable[[ResponseHead], None] | None = None,
        **details: Any,
    ) -> AsyncGenerator[bytes, None]:
        """Send a read and yield the body of its response as it arrives.

        With `silence_s`, the body has no deadline, but each piece must arrive within that time of the previous one.
        """
        deadline_s = (
            asyncio.get_running_loop().time() + options.timeout_s + options.extra_time_s(details.get("body", b""))
        )
        with start_span(method, path) or nullcontext() as span:
            retrier = await self._ensure_ready(deadline_s, None)
            call = self._build_call(method, path, options, span, is_write=False, **details)
            assert self._topology is not None
            async for piece in retrier.stream(
                call, deadline_s, silence_s=silence_s, is_endless=is_endless, on_head=on_head
            ):
                if self._is_closed:
                    # `aclose` does not close connections that are in use, and a stream can hold one for a long time.
                    raise InvalidUse("the client is closed")
                if is_endless and span is not None:
                    # A feed never ends, so its span covers only its start.
                    span.end(None)
                # Keep the topology fresh. A program that only watches may make no call for months, during which every
                # node it knows could be replaced.
                self._topology.refresh()
                yield piece

    def _build_call(
        self,
        method: str,
        path: str,
        options: CallOptions,
        span: CallSpan | None,
        *,
        is_write: bool,
        is_check_only: bool = False,
        keyed_body: bytes | None = None,
        **details: Any,
    ) -> Call:
        """`is_check_only` marks the commit of a transaction without writes, which a read-only client may send.

        If the write gets an idempotency key, `keyed_body` replaces its body.
        """
        if is_write and self._client_options.read_only and not is_check_only:
            detail = "this client cannot write: it has read_only=True, or its folder is not writable"
            raise AccessDenied(detail, code="access_denied")
        wants_key = options.idempotency_key is not None or self._client_options.idempotency
        if is_write and not wants_key:
            details["key"] = None
        elif is_write and "key" not in details:
            details["key"] = options.idempotency_key or self.keys.next_key()
            if keyed_body is not None:
                details["body"] = keyed_body
        call = make_call(method, path, options, is_read=not is_write, **details)
        return call if span is None else call.with_trace(span.parent.format(), (span,))

    async def _ensure_ready(self, deadline_s: float, written_database: str | None) -> Retrier:
        """Bind the client to the running event loop, wait until the topology is known, and return the `Retrier`."""
        if self._is_closed:
            raise InvalidUse("the client is closed")
        loop = asyncio.get_running_loop()
        if self._process != os.getpid():
            self._left_alone.append((self._loop, self._topology, self._retrier, self._lanes))
            self._loop, self._process = None, os.getpid()
        if self._loop is None:
            self._bind_to_loop(loop)
        if self._loop is not loop:
            raise InvalidUse("the client belongs to another event loop: make one for each")
        assert self._topology is not None
        assert self._retrier is not None
        if self._topology.is_refresh_due():
            await self._topology.ensure_discovered(deadline_s)
        if self.starting_watches:
            watches = [task for task, database in self.starting_watches.items() if database == written_database]
            # After a fork, some can be tasks of the parent's loop, which never finish here.
            if own := [task for task in watches if task.get_loop() is loop]:
                await asyncio.wait(own, timeout=deadline_s - loop.time())
        return self._retrier

    def _bind_to_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        options, random = self._client_options, Random()
        self._loop = loop
        self._topology = Topology([parse_node(node.url) for node in self._nodes], options, loop)
        balancer = Balancer(options.balance, random)
        self._retrier = Retrier(self._topology, balancer, RetryBudget(options.retry_rate_max), random)
        self._lanes = BatchQueues(self._retrier, self.keys)


class AsyncClientView(AsyncClusterMethods):
    """A view of a client with different call options. It uses the client's connections, and is closed with it."""

    def __init__(self, client: AsyncClient, options: CallOptions) -> None:
        self._owner = client
        self._options = options

    @property
    def _client(self) -> AsyncClient:
        return self._owner


def database_info(info: dict[str, Any]) -> DatabaseInfo:
    """Convert a database description from a response to a `DatabaseInfo`."""
    return DatabaseInfo(
        info["name"],
        info["group"],
        info["created_ms"],
        info.get("options", {}),
        tuple(info.get("replicas", ())),
        tuple([tuple(part["replicas"]) for part in info.get("parts", ())]),
        placement=info.get("placement"),
        quota=info.get("quota"),
    )
