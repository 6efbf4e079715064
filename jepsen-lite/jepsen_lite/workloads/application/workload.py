"""The operations of the application, and its reads at the end of a run."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from itertools import count, cycle
from typing import Any, ClassVar, Final

from jepsen_lite.clients import Client
from jepsen_lite.cluster import HAS_DRIVER, USER
from jepsen_lite.exchange import DATABASE_PATH, Reply, Request
from jepsen_lite.workloads.application import checks
from jepsen_lite.workloads.application.backups import Backups
from jepsen_lite.workloads.application.checks import DOWNLOAD, LOG_EVENT, PUBLISH, READ_LOG, SEARCH, SET_EMAIL, UPLOAD
from jepsen_lite.workloads.application.content import (
    ACCOUNT_IDS,
    ACCOUNTS,
    ARTICLE_IDS,
    ARTICLES,
    EMAILS,
    EVENTS,
    EVENTS_MAX,
    FILE_NAMES,
    WORDS,
    file_content,
    file_version,
    word_for_version,
)
from jepsen_lite.workloads.application.drivers import Driver, MongoDriver, PythonDriver
from jepsen_lite.workloads.application.feeds import ReceivedChanges
from jepsen_lite.workloads.workload import (
    RETRY_S,
    SETTLE_TIMEOUT_S,
    ClusterNotRecovered,
    RunEvidence,
    command_path,
    send_with_retries,
)
from raftdoc.simulation.checkers.unique import FINAL_READ, HOLDERS_READ
from raftdoc.simulation.checkers.verdict import CheckReport, build_report

OPERATIONS_PER_S: Final = 12.0
"""Operations per second. Three nodes with two processes each sustain this on two cores that also do other work."""
SETTINGS: Final = {"changes-keep-ms-min": "1m"}
CHANGE_LOG_RETENTION: Final = "3m"
"""Longer than the time between two backups, so that most of them are incremental."""
FIRST_BACKUP_S: Final = 3.0
BACKUP_INTERVAL_S: Final = 60.0
SETUP_REQUESTS: Final = (
    Request("PATCH", DATABASE_PATH, {"changes": {"keep": CHANGE_LOG_RETENTION}}),
    Request("PUT", f"{DATABASE_PATH}/collections/{EVENTS}", {"cap_bytes": 1_000_000, "cap_documents": EVENTS_MAX}),
    Request("POST", command_path(ACCOUNTS, "indexes"), {"name": "email", "fields": {"email": 1}, "unique": True}),
    Request("POST", command_path(ARTICLES, "indexes"), {"fields": {"words": "text"}}),
    Request("POST", command_path(ARTICLES, "indexes"), {"fields": {"words": "search"}}),
)


class ApplicationWorkload:
    """Uses unique indexes, search, files, capped collections, feeds and backups through both client libraries."""

    ok_min: ClassVar[Mapping[str, int]] = {SET_EMAIL: 2, PUBLISH: 2} | dict.fromkeys(
        (HOLDERS_READ, SEARCH, UPLOAD, DOWNLOAD, LOG_EVENT, READ_LOG), 1
    )
    is_resolved: ClassVar[bool] = False

    def __init__(self) -> None:
        self._versions: dict[str, Iterator[int]] = defaultdict(lambda: count(1))
        """The next version, by kind of write."""
        writes = (self._set_email, self._publish, self._log_event)
        reads = (self._read_email_owners, self._search, self._download, self._read_log)
        # A fixed cycle instead of a random choice, so that even a short run has every operation.
        self._steps: Iterator[Callable[[Client], Awaitable[Reply]]] = cycle(
            (*writes, *reads, self._upload, *writes, self._search, self._download, self._set_email, self._publish)
        )
        self._feeds = {PythonDriver.name: ReceivedChanges(), MongoDriver.name: ReceivedChanges()}

    async def prepare(self, client: Client) -> None:
        shared = client.shared
        if not HAS_DRIVER:
            raise ClusterNotRecovered("the application workload needs pymongo")
        for request in SETUP_REQUESTS:
            if (reply := await send_with_retries(client, request)).outcome != "ok":
                raise ClusterNotRecovered(f"{request.method} {request.path} is rejected: {reply}")
        token = shared.credentials.get("Authorization", "").removeprefix("Bearer ") or None
        self._python = PythonDriver(shared.urls, token, shared.clock)
        self._mongo = MongoDriver(shared.mongo_url, *((USER, shared.password) if token else ()))
        assert shared.backup_folder is not None
        self._backups = Backups(self._python, shared.backup_folder)
        self._readers = [
            asyncio.create_task(self._feeds[PythonDriver.name].follow_watch(self._python)),
            asyncio.create_task(self._feeds[MongoDriver.name].follow_change_stream(self._mongo)),
        ]
        if not await _wait_until(client, lambda: all(feed.is_open for feed in self._feeds.values())):
            raise ClusterNotRecovered(f"the feeds do not start: {[feed.error for feed in self._feeds.values()]}")
        for name in FILE_NAMES:
            await _retry(client, self._upload, name)
        self._backup_due_s = shared.clock.unstarved_elapsed_s() + FIRST_BACKUP_S

    async def step(self, client: Client) -> None:
        clock = client.shared.clock
        if clock.unstarved_elapsed_s() < self._backup_due_s:
            await next(self._steps)(client)
            return
        # No other client starts a backup until this one has been restored.
        self._backup_due_s = float("inf")
        await self._backups.back_up_and_restore(client)
        self._backup_due_s = clock.unstarved_elapsed_s() + BACKUP_INTERVAL_S

    async def finish(self, client: Client) -> Any:
        try:
            await self._check_email_owners(client)
            # These writes come after all others, so a feed that has delivered them is complete.
            last = {id: (await _retry(client, self._publish, id)).body for id in ARTICLE_IDS}
            await _wait_until(client, lambda: all(one.error or one.has_received(last) for one in self._feeds.values()))
            await _retry(client, self._backups.back_up_and_restore)
        finally:
            for reader in self._readers:
                reader.cancel()
            await asyncio.wait(self._readers)
            await self._python.close()
            await self._mongo.close()
        for reader in self._readers:
            if not reader.cancelled():
                reader.result()
        return {name: {"events": feed.events, "error": feed.error} for name, feed in self._feeds.items()}

    @staticmethod
    def check(evidence: RunEvidence) -> list[CheckReport]:
        history, feeds = evidence.operations, evidence.final
        return [
            checks.check_accounts(history),
            checks.check_searches(history),
            checks.check_files(history),
            checks.check_capped(history),
            checks.check_feeds(history, feeds)
            if feeds
            else build_report("feed", [], ["the feeds were not read to the end"]),
            checks.check_backups(history),
        ]

    async def _check_email_owners(self, client: Client) -> None:
        """Try to give each email to a new account, then read all accounts. Every email must have one holder."""
        for email in EMAILS:
            await _retry(client, self._set_email, f"last-{email}", email)
        holders = await _retry(client, self._read_email_owners)
        await client.perform_as_one_operation(FINAL_READ, None, [*EMAILS], lambda: asyncio.sleep(0, holders))

    # Operations -----------------------------------------------------------------------------------

    async def _set_email(self, client: Client, id: str = "", email: str = "") -> Reply:
        random, driver = client.random, self._choose_driver(client)
        # Half of the writes set an email that no other write has, and so release the account's previous one.
        email = email or random.choice((random.choice(EMAILS), f"{next(self._versions[SET_EMAIL])}@example.com"))
        id = id or random.choice(ACCOUNT_IDS)
        return await _perform_write(
            client, driver, SET_EMAIL, id, email, driver.put(ACCOUNTS, {"_id": id, "email": email})
        )

    async def _read_email_owners(self, client: Client) -> Reply:
        async def read() -> list[Any]:
            return [[one["_id"], one["email"]] for one in await self._python.find_all(ACCOUNTS)]

        # Only the Python client can request a consistent snapshot of all shards.
        return await _perform_read(client, self._python, HOLDERS_READ, None, None, read())

    async def _publish(self, client: Client, id: str = "") -> Reply:
        driver, version = self._choose_driver(client), next(self._versions[PUBLISH])
        id = id or client.random.choice(ARTICLE_IDS)
        article = {"_id": id, "version": version, "words": f"a {word_for_version(version)} article"}
        return await _perform_write(client, driver, PUBLISH, id, version, driver.put(ARTICLES, article))

    async def _search(self, client: Client) -> Reply:
        driver, word = self._choose_driver(client), client.random.choice(WORDS)
        stages = ({"$match": {"$text": {"$search": word}}}, {"$search": {"text": {"query": word, "path": "words"}}})

        async def search() -> list[Any]:
            found = await driver.aggregate(ARTICLES, [client.random.choice(stages)])
            return [[one["_id"], one["version"]] for one in found]

        return await _perform_read(client, driver, SEARCH, None, word, search())

    async def _upload(self, client: Client, name: str = "") -> Reply:
        # Avoid GridFS: its upload adds a version instead of replacing the file, so the data would grow.
        name, version = name or client.random.choice(FILE_NAMES), next(self._versions[UPLOAD])
        upload = self._python.database.upload(name, file_content(version))
        return await _perform_write(client, self._python, UPLOAD, name, version, upload)

    async def _download(self, client: Client) -> Reply:
        driver, name = self._choose_driver(client), client.random.choice(FILE_NAMES)

        async def download() -> int | str:
            return file_version(await driver.download(name))

        return await _perform_read(client, driver, DOWNLOAD, name, None, download())

    async def _log_event(self, client: Client) -> Reply:
        driver, id = self._choose_driver(client), next(self._versions[LOG_EVENT])
        return await _perform_write(client, driver, LOG_EVENT, None, id, driver.insert(EVENTS, {"_id": id}))

    async def _read_log(self, client: Client) -> Reply:
        driver = self._choose_driver(client)

        async def read() -> list[int]:
            return [one["_id"] for one in await driver.find_all(EVENTS)]

        return await _perform_read(client, driver, READ_LOG, None, None, read())

    def _choose_driver(self, client: Client) -> Driver:
        return self._python if client.random.random() < 0.5 else self._mongo


async def _perform_write(
    client: Client, driver: Driver, f: str, key: str | None, value: Any, call: Awaitable[Any]
) -> Reply:
    async def act() -> Reply:
        return (await driver.await_reply(call, is_write=True))._replace(body=value)

    return await client.perform_as_one_operation(f, key, value, act)


async def _perform_read(
    client: Client, driver: Driver, f: str, key: str | None, value: Any, call: Awaitable[Any]
) -> Reply:
    return await client.perform_as_one_operation(f, key, value, lambda: driver.await_reply(call, is_write=False))


async def _retry(client: Client, operation: Callable[..., Awaitable[Reply]], *arguments: str) -> Reply:
    """Repeat an operation on a healthy cluster until it succeeds or a unique index rejects it.

    Raises:
        ClusterNotRecovered: the operation did not succeed in time.
    """
    clock = client.shared.clock
    deadline_s = clock.unstarved_elapsed_s() + SETTLE_TIMEOUT_S
    while (reply := await operation(client, *arguments)).outcome != "ok" and reply.error != "duplicate_key":
        if clock.unstarved_elapsed_s() > deadline_s:
            raise ClusterNotRecovered(f"{operation.__name__} fails on a healthy cluster: {reply.error}")
        await asyncio.sleep(RETRY_S)
    return reply


async def _wait_until(client: Client, is_done: Callable[[], bool]) -> bool:
    """Wait until a condition is true, and return whether that happened before the deadline."""
    clock = client.shared.clock
    deadline_s = clock.unstarved_elapsed_s() + SETTLE_TIMEOUT_S
    while not is_done() and clock.unstarved_elapsed_s() < deadline_s:  # noqa: ASYNC110  # the deadline skips starved time
        await asyncio.sleep(RETRY_S)
    return is_done()
