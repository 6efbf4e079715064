"""`raftdoc backup restore-users`: restores a cluster's users, roles, tokens, issuers and schedules."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from typing import Any, Final

from raftdoc.client.call import build_path
from raftdoc.client.client import AsyncClient
from raftdoc.client.errors import AccessDenied, Conflict, InvalidRequest, NotFound, RaftdocError, Refused
from raftdoc.client.options import CallOptions
from raftdoc.client.values import encode
from raftdoc.primitives.durations import format_duration, try_parse_duration
from raftdoc.tools.backup.access import find_later_schedules, read_access_at
from raftdoc.tools.backup.manifest import ArchiveError, format_time
from raftdoc.tools.backup.target import Target
from raftdoc.tools.console import format_count, print_error, show

TTL_MS_MIN: Final = 1000
WAVE_RECORDS_MAX: Final = 32
"""The maximum number of records that are set concurrently. Each change waits until all nodes confirm it."""
WAVES_MIN: Final = 10
"""The minimum number of waves. A short list is thus set one record at a time, with errors in order."""


async def restore_users(
    connect: Callable[[], AsyncClient], target: Target, at_ms: int | None, destination: str
) -> None:
    """Restore the access state. Users that the backup lacks, and the user who runs this, are unchanged.

    Raises:
        ArchiveError: there is no copy, or the cluster has no administrator yet, so that restoring the first user
            would lock this command out.
        Refused: the first error for a record. It is raised after all others have been set.
    """
    state, before = read_access_at(target, at_ms)
    moment = format_time(state["time_ms"])
    later = find_later_schedules(target, state)
    refusals: list[Refused] = []
    async with connect() as client:
        me = (await client.whoami())["user"]
        if me is None:
            raise ArchiveError("create an administrator first, with `raftdoc user add NAME --role root`, and log in")
        try:
            others = [user for user in state["users"] if user["name"] != me]
            roles = await _restore_roles(client, state["roles"], refusals)
            users = await _set_all(others, lambda user: _put(client, "user", user, refusals))
            tokens = await _set_all(state["tokens"], lambda token: _restore_token(client, token, refusals))
            issuers = await _set_all(state.get("issuers", []), lambda issuer: _restore_issuer(client, issuer, refusals))
            schedules = [
                each for each in state["schedules"] if await _restore_schedule(client, each, later, moment, refusals)
            ]
        except RaftdocError:
            _print_retry_hint(moment)
            raise
        # A copy has either all passwords or none. If it has them, a user without a password had none before either.
        has_passwords = any("keys" in user for user in state["users"])
        without = set() if has_passwords else {user["name"] for user in users}
        if without:
            # An existing user keeps their current password.
            without -= {user["name"] for user in await client.users() if user["has_password"]}
    restored = {"role": roles, "user": users, "token": tokens, "schedule": schedules} | (
        {"issuer": issuers} if issuers else {}
    )
    counts = ", ".join(format_count(len(each), what) for what, each in restored.items())
    show(f"{counts}, as they were at {moment}")
    if before and at_ms is None:
        # A new cluster may already have written its own copy to this destination.
        print_error(f"this is the newest copy in {destination}: {before}")
    if without:
        who = "1 user has" if len(without) == 1 else f"{len(without)} users have"
        print_error(f"{who} no password, because these backups are not encrypted: set new ones")
    if refusals:
        _print_retry_hint(moment)
        raise refusals[0]


async def _restore_roles(
    client: AsyncClient, roles: list[dict[str, Any]], refusals: list[Refused]
) -> list[dict[str, Any]]:
    """Set each role after the roles that it inherits, and return those that the cluster accepted."""
    if not roles:
        return []
    # Safety: a PUT without `roles` keeps the inherited roles, so clear those that were granted after the backup.
    by_name = {role["name"]: {"roles": [], **role} for role in roles}
    order = TopologicalSorter({name: role["roles"] for name, role in by_name.items()})
    try:
        order.prepare()
    except CycleError as error:
        raise ArchiveError(f"the copy is damaged: the role {error.args[1][0]} inherits itself") from None
    restored = []
    while ready := order.get_ready():
        records = [by_name[name] for name in ready if name in by_name]
        restored += await _set_all(records, lambda role: _put(client, "role", role, refusals))
        order.done(*ready)
    return restored


async def _set_all(
    records: list[dict[str, Any]], set_one: Callable[[dict[str, Any]], Awaitable[bool]]
) -> list[dict[str, Any]]:
    """Set records of one kind, and return those that the cluster accepted."""
    size = max(1, min(WAVE_RECORDS_MAX, len(records) // WAVES_MIN))
    taken = []
    for start in range(0, len(records), size):
        wave = records[start : start + size]
        # Safety: wait for all requests even if one fails. An abandoned request could be applied after the command has
        # exited.
        results = await asyncio.gather(*map(set_one, wave), return_exceptions=True)
        for record, result in zip(wave, results, strict=True):
            if isinstance(result, BaseException):
                raise result
            if result:
                taken.append(record)
    return taken


def _print_retry_hint(moment: str) -> None:
    """Print the `--at` time of this copy for a retry.

    Schedules may be running again, so the newest copy will soon lack whatever was not restored.
    """
    print_error(f"not all was restored: to try again, use --at {moment}")


async def _restore_token(client: AsyncClient, token: dict[str, Any], refusals: list[Refused]) -> bool:
    """Restore a token, unless it has expired or its name is taken. Return whether it was restored."""
    expires_ms = token.pop("expires_ms")
    ttl_ms = None if expires_ms is None else expires_ms - time.time_ns() // 1_000_000
    if ttl_ms is not None and ttl_ms < TTL_MS_MIN:
        return False
    return await _put(client, "token", token | {"ttl_ms": ttl_ms}, refusals)


async def _restore_issuer(client: AsyncClient, issuer: dict[str, Any], refusals: list[Refused]) -> bool:
    """Restore an issuer and its bans, without lifting later ones. Return whether it was restored."""
    if "banned" in issuer:
        with suppress(NotFound):
            later = (await client.issuer(issuer["name"])).get("banned", ())
            issuer = issuer | {"banned": sorted({*issuer["banned"], *later})}
    return await _put(client, "issuer", issuer, refusals)


async def _restore_schedule(
    client: AsyncClient,
    schedule: dict[str, Any],
    later: dict[str, dict[str, Any]],
    moment: str,
    refusals: list[Refused],
) -> bool:
    """Restore the backup schedule of a database, and return whether the cluster accepted it.

    `moment` is the time of the copy, and `later` has the latest versions of its schedules.
    """
    database, had_ms = schedule["database"], schedule.get("keep_ms", 0)
    # Safety: use the longer retention. The destination has backups as old as its latest schedule kept them.
    longer = max(schedule, later.get(database, schedule), key=lambda each: each.get("keep_ms", 0))
    keep_ms = longer.get("keep_ms", 0)
    schedule = schedule | {"keep_ms": keep_ms}
    periods = {
        name.removesuffix("_ms"): f"{ms // 1000}s" for name, ms in schedule.items() if name.endswith("_ms") and ms
    }
    running = next((each for each in await client.backups() if each["database"] == database), None)
    is_shorter = running is not None and _keep_ms(running) > keep_ms
    # Safety: omit `keep` if it would permanently delete backups. A shorter `keep` deletes older backups, and any
    # explicit `keep` deletes those from before the schedule.
    left_out = periods.pop("keep", None) if is_shorter or longer.get("spares_earlier") else None
    try:
        begun = await client.schedule_backup(database, schedule["to"], **periods)
    except NotFound as error:
        # The other schedules are running again, so the newest copy will soon lack this schedule.
        print_error(
            f"there is no database {database}: restore it, then run this again with --at {moment} to schedule it"
        )
        refusals.append(error)
        return False
    except InvalidRequest as error:
        print_error(f"the schedule of {database} is not restored: {error.detail}")
        refusals.append(error)
        return False
    if running is not None and running["to"] != schedule["to"]:
        print_error(f"the backups of {database} now go to {schedule['to']}, and no longer to {running['to']}")
    if (left_out or keep_ms != had_ms) and _keep_ms(begun) != had_ms:
        times = f"{begun['keep']}, not {format_duration(had_ms)}"
        print_error(f"the schedule of {database} keeps its backups for {times}: to change that, set it with --keep")
    return True


def _keep_ms(backup: dict[str, Any]) -> int:
    return try_parse_duration(backup["keep"]) or 0


async def _put(client: AsyncClient, kind: str, record: dict[str, Any], refusals: list[Refused]) -> bool:
    """Set a role, user, token or issuer, and return whether the cluster accepted it.

    A rejection is printed and added to `refusals`, so that one record does not prevent the later ones from being
    restored.
    """
    record = dict(record)
    name = record.pop("name")
    try:
        # Safety: do not mark this as repeatable. Without a key, a delayed duplicate would restore a privilege that has
        # since been revoked.
        await client.call("PUT", build_path(f"{kind}s", name), CallOptions(), body=encode(record), is_write=True)
    except (AccessDenied, Conflict, InvalidRequest, NotFound) as error:
        # An administrator's token that has its own roles may set everything except tokens. Any other denial applies to
        # all records.
        if isinstance(error, AccessDenied) and kind != "token":
            raise
        print_error(f"the {kind} {name} is not restored: {error.detail}")
        refusals.append(error)
        return False
    return True
