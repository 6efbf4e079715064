"""Fetches the keys of issuers by OpenID Connect Discovery, and stores them in the catalog.

Tokens are verified only with stored keys. So all nodes accept the same tokens, a node needs no provider after a
restart, and the removal of a key is an access change like any other. Every node fetches the keys periodically, and when
a token names an unknown key. If a fetch fails, the stored keys stay.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftdoc.access.issuers import TENANT_PLACEHOLDER, Issuer, PublicKey, is_secure_url
from raftdoc.auth.signatures import KEY_REQUIREMENTS, parse_key_set
from raftdoc.errors import InvalidRequest, Unavailable, format_for_message
from raftdoc.ids import CATALOG_GROUP, Index
from raftdoc.limits import NS_PER_S
from raftdoc.node.background_tasks import BackgroundTasks
from raftdoc.node.node import Node
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.router import Router
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.access_records import IssuerRecord

log = logging.getLogger("raftdoc.auth")

DISCOVERY_PATH: Final = "/.well-known/openid-configuration"
REFRESH_INTERVAL_S: Final = 300
"""A key that the provider has removed is accepted for at most this long."""
FETCH_PAUSE_NS: Final = 5 * NS_PER_S
"""Tokens with unknown keys cause at most one fetch in this time, for each issuer and process."""
FETCH_TIMEOUT_S: Final = 4
CATALOG_TIMEOUT_NS: Final = 5 * NS_PER_S


@dataclass(slots=True)
class _FetchState:
    task: asyncio.Task[None] | None = None
    next_ns: int = 0
    """The earliest time at which a token may cause another fetch."""
    error: str | None = None
    """Why the last fetch has failed."""


class IssuerKeyFetcher:
    def __init__(
        self,
        node: Node,
        directory: ClusterDirectory,
        router: Router,
        background_tasks: BackgroundTasks,
        fetch_json: Callable[[str], Awaitable[Any]],
        propagate: Callable[[Index, int], Awaitable[object]],
    ) -> None:
        """`fetch_json` is `Platform.fetch_json`, and `propagate` is as in `Accounts`."""
        self._node = node
        self._now_ns = node.clock.now_ns
        self._directory = directory
        self._router = router
        self._attempt = background_tasks.suppress_failure
        self._fetch_json = fetch_json
        self._propagate = propagate
        self._states: dict[int, _FetchState] = {}
        """By `IssuerRecord.epoch`, which is unique."""
        self._tasks: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Refresh the keys of all issuers periodically, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            try:
                while True:
                    await asyncio.sleep(REFRESH_INTERVAL_S)
                    records = self._directory.catalog.access.issuers.values()
                    self._states = {r.epoch: self._start_fetch(r) for r in records if r.settings.uses_discovery}
            finally:
                self._tasks = None

    async def fetch_now(self, name: str, deadline_ns: int) -> str | None:
        """Fetch and store the keys of an issuer that an administrator has set. Return the reason of a failure."""
        record = self._directory.catalog.access.issuers.get(name)
        if record is None or not record.settings.uses_discovery:
            return None
        await self._wait_for_fetch(self._start_fetch(record), deadline_ns)
        # The administrator may be waiting for a leaked key to stop working, on every node.
        await self._propagate(self._directory.catalog.applied_index, deadline_ns)
        return self.last_error(record)

    async def fetch_unknown_key(self, record: IssuerRecord, deadline_ns: int) -> None:
        """Fetch and store the keys of an issuer because of a token, unless another token has just caused a fetch."""
        if not record.settings.uses_discovery:
            return
        state, now_ns = self._states.setdefault(record.epoch, _FetchState()), self._now_ns()
        if now_ns >= state.next_ns:
            state.next_ns = now_ns + FETCH_PAUSE_NS
            self._start_fetch(record)
        await self._wait_for_fetch(state, deadline_ns)

    def last_error(self, record: IssuerRecord) -> str | None:
        """Return why this process's last fetch of an issuer's keys has failed, or None if it has not."""
        state = self._states.get(record.epoch)
        return state.error if state is not None and record.settings.uses_discovery else None

    def _start_fetch(self, record: IssuerRecord) -> _FetchState:
        state = self._states.setdefault(record.epoch, _FetchState())
        if state.task is None and self._tasks is not None:
            # An empty context, so that the work is not charged to the database of some request.
            state.task = self._tasks.create_task(self._update_keys(record, state), context=Context())
        return state

    async def _wait_for_fetch(self, state: _FetchState, deadline_ns: int) -> None:
        if state.task is not None:
            # Safety: the fetch outlives the request. Otherwise a client that disconnects could abort every fetch.
            await asyncio.wait([state.task], timeout=(deadline_ns - self._now_ns()) / NS_PER_S)

    async def _update_keys(self, record: IssuerRecord, state: _FetchState) -> None:
        with self._attempt("fetching the keys of an issuer", CATALOG_GROUP):
            try:
                keys = await self._download_keys(record.settings)
            except (Unavailable, InvalidRequest) as error:
                if error.detail != state.error:
                    log.warning("cannot fetch the keys of an issuer issuer=%s reason=%s", record.name, error.detail)
                state.error = error.detail
            else:
                state.error = None if keys else f"the provider publishes no usable key: {KEY_REQUIREMENTS}"
                if keys != record.keys:
                    await self._store_keys(record, keys)
        state.task = None

    async def _download_keys(self, settings: Issuer) -> tuple[PublicKey, ...]:
        url = settings.keys_url or settings.url
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                if not settings.keys_url:
                    base = url.replace(TENANT_PLACEHOLDER, "common").removesuffix("/")
                    url = _read_keys_url(url, await self._fetch_json(base + DISCOVERY_PATH))
                jwks = await self._fetch_json(url)
        except TimeoutError:
            raise Unavailable(f"{url} did not respond within {FETCH_TIMEOUT_S} s") from None
        return await self._node.executors.run_password_hash(partial(parse_key_set, jwks, may_be_empty=True))

    async def _store_keys(self, record: IssuerRecord, keys: tuple[PublicKey, ...]) -> None:
        deadline_ns = self._now_ns() + CATALOG_TIMEOUT_NS
        key = self._router.new_idempotency_key(CATALOG_GROUP)
        command = commands.set_issuer_keys(record.name, keys, expected=record.version, idempotency=key)
        # If the precondition fails, another node has stored keys since this fetch began. They may be newer.
        await self._router.write(CATALOG_GROUP, command, deadline_ns, has_key=True)
        await self._router.read_barrier(CATALOG_GROUP, deadline_ns)


def _read_keys_url(url: str, metadata: object) -> str:
    """Return the `jwks_uri` in the metadata of the provider at `url`."""
    fields = metadata if isinstance(metadata, dict) else {}
    issuer, keys_url = fields.get("issuer"), fields.get("jwks_uri")
    if issuer != url:
        raise Unavailable(
            f"the provider calls itself {format_for_message(issuer)}, not {url!r}: they must be equal, or give jwks_uri"
        )
    # Safety: only a provider on this machine may direct a node to an HTTP server on this machine.
    if not isinstance(keys_url, str) or not is_secure_url(keys_url, allows_loopback=url.startswith("http:")):
        raise Unavailable(f"the provider's jwks_uri must be an https URL, not {format_for_message(keys_url)}")
    return keys_url
