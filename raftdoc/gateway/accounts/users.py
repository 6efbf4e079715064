"""createUser, updateUser, dropUser, usersInfo, grantRolesToUser and revokeRolesFromUser.

User names are unique in the whole cluster, and a user can log in with any database as `authSource`. But as in MongoDB,
these commands find a user only if they are sent to the database in which the user was created.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Final

from raftdoc.access.passwords import MECHANISM
from raftdoc.access.roles import effective_grants
from raftdoc.auth.accounts import EXTERNAL_DATABASE, AccessChange, UserChange, check_may_change, parse_user_name
from raftdoc.database.database import Database
from raftdoc.errors import InvalidName, NotFound, PreconditionFailed
from raftdoc.errors.mongo_codes import BAD_VALUE, TYPE_MISMATCH
from raftdoc.gateway.accounts.changes import (
    declare_account_command,
    get_account_name,
)
from raftdoc.gateway.accounts.privileges import grants_to_privileges
from raftdoc.gateway.accounts.role_names import (
    check_revocable,
    format_roles,
    parse_command_roles,
    require_roles,
    to_mongo_role_name,
)
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import ADMIN_DATABASE, CommandSpec, MongoCommand
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.levels import Feature
from raftdoc.limits import USERS_MAX
from raftdoc.statemachine.catalog.access_records import UserRecord, decode_grants, expand_roles

USER_EXISTS: Final = 51003
USER_FIELDS: Final = ("pwd", "roles", "mechanisms", "digestPassword")


class UserCommands:
    def __init__(self, database: Database, settings: GatewaySettings) -> None:
        self._database = database
        self._accounts = database.accounts
        self._timeout_ms = settings.request_timeout_ms

    def command_specs(self) -> Mapping[str, CommandSpec]:
        declare = partial(declare_account_command, self._timeout_ms)
        shown = ("showPrivileges", "showCustomData", "showAuthenticationRestrictions")
        return {
            "createUser": declare(self.create, *USER_FIELDS),
            # Users may change their own password, so the handler checks the privilege itself.
            "updateUser": declare(self.update, *USER_FIELDS, needs=()),
            "dropUser": declare(self.drop),
            "grantRolesToUser": declare(self.grant, "roles"),
            "revokeRolesFromUser": declare(self.revoke, "roles"),
            "usersInfo": declare(self.describe, *shown, only_looks=True),
        }

    async def create(self, command: MongoCommand) -> AccessChange:
        name = parse_command_user(command)
        change = UserChange(parse_command_password(command), roles=parse_command_roles(command), grants=())
        if change.password is None and command.database != EXTERNAL_DATABASE:
            raise CommandRefused(f"createUser must have a pwd, except in the database {EXTERNAL_DATABASE}", BAD_VALUE)
        if self._database.level >= Feature.USER_DATABASES:
            change = change._replace(database=command.database)
        try:
            return await self._accounts.set_user(command.request, name, change, must_exist=False, must_be_new=True)
        except PreconditionFailed:
            detail = f'User "{name}@{command.database}" already exists: a name can be used in only one database'
            raise CommandRefused(detail, USER_EXISTS) from None

    async def update(self, command: MongoCommand) -> AccessChange:
        name, roles = parse_command_user(command), parse_command_roles(command) if "roles" in command.body else None
        change = UserChange(parse_command_password(command), roles=roles)
        check_may_change(command.request.caller, name, change)
        if change == UserChange():
            raise CommandRefused("updateUser must have a pwd or roles", BAD_VALUE)
        await self._find_user(command)
        return await self._accounts.set_user(command.request, name, change, must_exist=True)

    async def drop(self, command: MongoCommand) -> AccessChange:
        return await self._accounts.drop_user(command.request, (await self._find_user(command)).name)

    async def grant(self, command: MongoCommand) -> AccessChange:
        roles = require_roles(command, parse_command_roles(command))
        return await self._accounts.change_roles(command.request, (await self._find_user(command)).name, granted=roles)

    async def revoke(self, command: MongoCommand) -> AccessChange:
        roles = require_roles(command, parse_command_roles(command, allows_patterns=True))
        user = await self._find_user(command)
        check_revocable(roles, user.roles)
        return await self._accounts.change_roles(command.request, user.name, revoked=roles)

    async def _find_user(self, command: MongoCommand) -> UserRecord:
        """Return the user that a command names. Raises NotFound if it does not belong to the command's database."""
        user = await self._accounts.get_user(command.request, parse_command_user(command))
        if not _belongs_to(user, command.database):
            error = NotFound("user", user.name)
            error.detail += f" in {command.database}: that user is in the database {user.database or ADMIN_DATABASE}"
            raise error
        return user

    async def describe(self, command: MongoCommand) -> Body:
        users = {user.name: user for user in await self._accounts.list_users(command.request)}
        asked = command.body[command.name]
        is_all = asked == {"forAllDBs": True}
        if not is_all and asked != 1:
            named = [(users[name], database) for name, database in parse_requested_users(command) if name in users]
            shown = [await self._describe_with_privileges(command, *each) for each in named if _belongs_to(*each)]
            return {"users": shown, "ok": 1.0}
        if command.get_flag("showPrivileges"):
            raise CommandRefused("showPrivileges needs the names of the users", BAD_VALUE)
        shown = []
        for user in users.values():
            database = (user.database or ADMIN_DATABASE) if is_all else command.database
            if _belongs_to(user, database):
                shown.append(_format_user(user, database))
            # Yield to the event loop, because each user can have a hundred roles.
            await asyncio.sleep(0)
        return {"users": shown, "ok": 1.0}

    async def _describe_with_privileges(self, command: MongoCommand, user: UserRecord, database: str) -> Body:
        """Describe a user, including all its privileges if the command requests them."""
        shown = _format_user(user, database)
        await asyncio.sleep(0)
        if not command.get_flag("showPrivileges"):
            return shown
        records = {role.name: role for role in await self._accounts.list_roles(command.request)}
        roles = expand_roles(user.roles, records)
        privileges = grants_to_privileges(effective_grants(roles, decode_grants(user.grants_json), {}))
        for name in sorted(records.keys() & roles):
            privileges += grants_to_privileges(decode_grants(records[name].grants_json))
            await asyncio.sleep(0)
        return {**shown, "inheritedRoles": format_roles(roles), "inheritedPrivileges": privileges}


def _belongs_to(user: UserRecord, database: str) -> bool:
    """Return whether the commands that are sent to a database can find a user.

    A user that was created over HTTP, or before cluster version 7, has no database of its own. It is found in `admin`,
    in the databases of its roles, and in `$external` if it has no password.
    """
    if user.database:
        return user.database == database
    if database == ADMIN_DATABASE or (database == EXTERNAL_DATABASE and user.keys is None):
        return True
    return any(to_mongo_role_name(role).database == database for role in user.roles)


def parse_command_user(command: MongoCommand) -> str:
    try:
        return parse_user_name(get_account_name(command))
    except InvalidName as error:
        raise CommandRefused(error.detail, BAD_VALUE) from None


def parse_command_password(command: MongoCommand) -> str | None:
    """Return the command's password, or None if it has none. Error messages never include the password.

    Raises:
        CommandRefused: the password is not a string, or is meant for another mechanism.
    """
    password = command.body.get("pwd")
    if password is not None and type(password) is not str:
        raise CommandRefused("pwd must be a string", TYPE_MISMATCH)
    if not command.get_flag("digestPassword", default=True):
        raise CommandRefused(f"digestPassword must be true: {MECHANISM} needs the password itself", BAD_VALUE)
    if "mechanisms" in command.body and MECHANISM not in command.get_list("mechanisms"):
        raise CommandRefused(f"mechanisms must have {MECHANISM}, the only one for passwords", BAD_VALUE)
    return password


def parse_requested_users(command: MongoCommand) -> list[tuple[str, str]]:
    """Return the users that `usersInfo` names, each with its database."""
    asked = command.body[command.name]
    values = asked if isinstance(asked, list) else [asked]
    most = USERS_MAX if not command.get_flag("showPrivileges") else 1
    if len(values) > most:
        raise CommandRefused(f"this usersInfo can name at most {most} users, not {len(values)}", BAD_VALUE)
    return [*dict.fromkeys(_parse_user_reference(value, command.database) for value in values)]


def _parse_user_reference(value: object, database: str) -> tuple[str, str]:
    match value:
        case str():
            return str(value), database
        case {"user": str(name), "db": str(other)}:
            return str(name), str(other)
    raise wrong_value_error("a user", "a name, or an object with user and db", value, BAD_VALUE)


def _format_user(user: UserRecord, database: str) -> Body:
    return {
        "_id": f"{database}.{user.name}",
        "user": user.name,
        "db": database,
        "roles": format_roles(user.roles),
        "mechanisms": ["external"] if user.keys is None else [MECHANISM],
    }
