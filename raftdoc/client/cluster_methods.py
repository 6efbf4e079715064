"""The methods of `AsyncClient` that manage databases, backups, cluster members and access rights.

`from raftdoc import Client` loads this module and must be fast. So asyncio and the database and collection classes are
imported only in the methods that need them.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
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
from raftdoc.client.call import (
    Response,
    build_path,
    derive_request_key,
    derive_transaction_run_key,
    outcome_path,
)
from raftdoc.client.errors import InvalidRequest, missing_is_answer
from raftdoc.client.options import CallOptions, Session
from raftdoc.client.pymongo_names import PymongoHintsMixin
from raftdoc.client.values import NO_PLACEMENT_CHANGE, DatabaseInfo, build_placement_change, encode

if TYPE_CHECKING:
    from raftdoc.client.caller import RequestSender
    from raftdoc.client.database import AsyncDatabase


class AsyncClusterMethods(PymongoHintsMixin):
    """The methods that a client shares with its views, which differ from it only in their call options."""

    _options: CallOptions

    @property
    def _client(self) -> RequestSender:
        """The client that owns the connections."""
        raise NotImplementedError

    # Databases ------------------------------------------------------------------------------------

    def database(self, name: str) -> AsyncDatabase:
        """Return a handle to a database. This sends no request, so a missing database is reported on first use."""
        from raftdoc.client.database import AsyncDatabase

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
        import asyncio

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
        from raftdoc.client.exchange import KEY_REUSED
        from raftdoc.client.uuids import encode_request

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


class AsyncClientView(AsyncClusterMethods):
    """A view of a client with different call options. It uses the client's connections, and is closed with it."""

    def __init__(self, client: RequestSender, options: CallOptions) -> None:
        self._owner = client
        self._options = options

    @property
    def _client(self) -> RequestSender:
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
