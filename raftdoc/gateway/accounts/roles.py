"""createRole, updateRole, dropRole, rolesInfo, and the commands that grant and revoke a role's privileges and roles."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from raftdoc.access.grants import Grant
from raftdoc.access.roles import grants_of_role
from raftdoc.auth.accounts import AccessChange
from raftdoc.database.database import Database
from raftdoc.errors import PreconditionFailed
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.gateway.accounts.changes import (
    declare_account_command,
    get_account_name,
)
from raftdoc.gateway.accounts.privileges import add_grants, grants_to_privileges, privileges_to_grants, remove_grants
from raftdoc.gateway.accounts.role_names import (
    CLUSTER_ROLES,
    DATABASE_ROLES,
    RESERVED_ROLE_NAMES,
    MongoRoleName,
    check_revocable,
    custom_role_name,
    format_roles,
    parse_command_roles,
    parse_role_name,
    require_roles,
    to_mongo_role_name,
)
from raftdoc.gateway.protocol.failures import CommandRefused, report_conflict_as
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import ADMIN_DATABASE, CommandSpec, MongoCommand
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.limits import MONGO_MESSAGE_BYTES_MAX, ROLES_MAX
from raftdoc.statemachine.catalog.access_records import RoleRecord, decode_grants, expand_roles

ROLE_EXISTS: Final = 51002
INVALID_ROLE_MODIFICATION: Final = 49
ROLE_NAME_BYTES: Final = 32
"""The smallest size of a role's name in a response."""


class RoleCommands:
    def __init__(self, database: Database, settings: GatewaySettings) -> None:
        self._accounts = database.accounts
        self._timeout_ms = settings.request_timeout_ms

    def command_specs(self) -> Mapping[str, CommandSpec]:
        declare = partial(declare_account_command, self._timeout_ms)
        shown = ("showPrivileges", "showBuiltinRoles", "showAuthenticationRestrictions")
        return {
            "createRole": declare(self.create, "privileges", "roles"),
            "updateRole": declare(self.update, "privileges", "roles"),
            "grantPrivilegesToRole": declare(partial(self._change_grants, add_grants), "privileges"),
            "revokePrivilegesFromRole": declare(partial(self._change_grants, remove_grants), "privileges"),
            "grantRolesToRole": declare(self.grant_roles, "roles"),
            "revokeRolesFromRole": declare(self.revoke_roles, "roles"),
            "dropRole": declare(self.drop),
            "rolesInfo": declare(self.describe, *shown, only_looks=True),
        }

    async def create(self, command: MongoCommand) -> AccessChange:
        name, grants = _parse_command_role(command), _parse_command_grants(command)
        roles = _parse_inherited_roles(command)
        try:
            return await _await_change(
                self._accounts.set_role(command.request, name, grants, roles=roles, must_be_new=True)
            )
        except PreconditionFailed:
            raise CommandRefused(
                f'Role "{get_account_name(command)}@{command.database}" already exists', ROLE_EXISTS
            ) from None

    async def update(self, command: MongoCommand) -> AccessChange:
        """Replace a role's privileges, its inherited roles, or both. An omitted field stays unchanged."""
        name, roles, request = _parse_command_role(command), _parse_inherited_roles(command), command.request
        if roles is not None and "privileges" not in command.body:
            return await _await_change(
                self._accounts.change_inherited_roles(request, name, granted=roles, revoked=None)
            )
        grants = _parse_command_grants(command)
        await self._accounts.get_role(request, name)
        return await _await_change(self._accounts.set_role(request, name, grants, roles=roles))

    async def grant_roles(self, command: MongoCommand) -> AccessChange:
        name = _parse_command_role(command)
        roles = require_roles(command, parse_command_roles(command))
        return await _await_change(self._accounts.change_inherited_roles(command.request, name, granted=roles))

    async def revoke_roles(self, command: MongoCommand) -> AccessChange:
        name = _parse_command_role(command)
        roles = require_roles(command, parse_command_roles(command, allows_patterns=True))
        check_revocable(roles, (await self._accounts.get_role(command.request, name)).roles)
        return await _await_change(self._accounts.change_inherited_roles(command.request, name, revoked=roles))

    async def _change_grants(
        self, change: Callable[[tuple[Grant, ...], tuple[Grant, ...]], tuple[Grant, ...]], command: MongoCommand
    ) -> AccessChange:
        name, given = _parse_command_role(command), _parse_command_grants(command)
        if not given:
            raise CommandRefused(f"{command.name} must have at least one privilege", BAD_VALUE)
        return await self._accounts.change_grants(command.request, name, lambda own: change(own, given))

    async def drop(self, command: MongoCommand) -> AccessChange:
        return await self._accounts.drop_role(command.request, _parse_command_role(command))

    async def describe(self, command: MongoCommand) -> Body:
        records = {record.name: record for record in await self._accounts.list_roles(command.request)}
        shown, size = [], 0
        for name in _parse_requested_roles(command, records):
            own = name.to_cluster_name()
            if own is None or (own not in records and name.role not in RESERVED_ROLE_NAMES):
                continue
            role = {"_id": f"{name.database}.{name.role}", **name.to_document(), "isBuiltin": own not in records}
            direct = records[own].roles if own in records else ()
            inherited = expand_roles(direct, records)
            role |= {"roles": format_roles(direct), "inheritedRoles": format_roles(inherited)}
            # Many roles can inherit the same ones, so the response can be far larger than all records together.
            size += ROLE_NAME_BYTES * len(inherited)
            if command.get_flag("showPrivileges"):
                size += sum(len(records[each].grants_json) for each in inherited if each in records)
                role["privileges"] = privileges = _list_privileges(own, records)
                role["inheritedPrivileges"] = all_privileges = [*privileges]
                for each in inherited:
                    await asyncio.sleep(0)
                    all_privileges += _list_privileges(each, records)
            if size > MONGO_MESSAGE_BYTES_MAX:
                raise CommandRefused("the response to rolesInfo would be too large: name fewer roles", BAD_VALUE)
            # Yield, because describing all roles in one go would block the event loop for seconds.
            await asyncio.sleep(0)
            shown.append(role)
        return {"roles": shown, "ok": 1.0}


async def _await_change(change: Awaitable[AccessChange]) -> AccessChange:
    """Await a change of a role, and report a cycle with MongoDB's code."""
    with report_conflict_as(INVALID_ROLE_MODIFICATION):
        return await change


def _list_privileges(name: str, records: Mapping[str, RoleRecord]) -> list[Body]:
    """Return the privileges of a role, without those that it inherits."""
    grants = decode_grants(records[name].grants_json) if name in records else grants_of_role(name, {})
    return grants_to_privileges(grants or ())


def _parse_inherited_roles(command: MongoCommand) -> tuple[str, ...] | None:
    return None if command.body.get("roles") is None else parse_command_roles(command)


def _parse_command_role(command: MongoCommand) -> str:
    return custom_role_name(MongoRoleName(get_account_name(command), command.database))


def _parse_command_grants(command: MongoCommand) -> tuple[Grant, ...]:
    return privileges_to_grants(command.get_list("privileges"))


def _parse_requested_roles(command: MongoCommand, records: Mapping[str, RoleRecord]) -> list[MongoRoleName]:
    """Return the roles that `rolesInfo` names, whether or not they exist."""
    asked, database = command.body[command.name], command.database
    if asked != 1:
        values = asked if isinstance(asked, list) else [asked]
        if len(values) > ROLES_MAX:
            raise CommandRefused(f"rolesInfo can name at most {ROLES_MAX} roles, not {len(values)}", BAD_VALUE)
        return [*dict.fromkeys(parse_role_name(value, database) for value in values)]
    built_in = [*DATABASE_ROLES, *(CLUSTER_ROLES if database == ADMIN_DATABASE else ())]
    names = [name for name in map(to_mongo_role_name, records) if name.database == database]
    return [*names, *(MongoRoleName(role, database) for role in built_in if command.get_flag("showBuiltinRoles"))]
