"""Emulates the users of a MongoDB without access control: they can log in, but nothing is enforced.

Test suites create a user, log in with it, and keep using their other connections without logging in. Creating a real
cluster user would lock those connections out. So with the setting `mongo_unenforced_users`, the user commands operate
on documents in `admin.system.users` instead, as in MongoDB.

Safety: these users exist only while the cluster is open (has no access control), and logging in as one does not give
the connection a caller identity. So the setting allows nothing that a client could not do without it, and a locked
cluster ignores it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftdoc.access.passwords import MECHANISM, PasswordKeys, check_new_password, format_keys, parse_keys
from raftdoc.database.database import Database
from raftdoc.database.store import find_first_page
from raftdoc.document import encode_json
from raftdoc.errors import DuplicateKey, InvalidRequest, LastAdministrator, LoginRequired, NotFound
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.gateway.accounts.role_names import RESERVED_ROLE_NAMES, parse_role_name, role_not_found_error
from raftdoc.gateway.accounts.users import (
    USER_EXISTS,
    parse_command_password,
    parse_command_user,
    parse_requested_users,
)
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import (
    ADMIN_DATABASE,
    CommandHandler,
    CommandSpec,
    MongoCommand,
)
from raftdoc.gateway.request.databases import write_creating_database
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.limits import USERS_MAX
from raftdoc.routing.fast_path import maybe_await
from raftdoc.statemachine.documents.update_steps import ChangeKind

USERS_NAMESPACE: Final = (ADMIN_DATABASE, "system.users")
BAD_CREDENTIALS_MESSAGE: Final = "the user or the password is wrong"


class UnenforcedUsers:
    def __init__(self, database: Database, settings: GatewaySettings) -> None:
        self._database = database
        self._settings = settings

    @property
    def is_in_use(self) -> bool:
        return self._settings.mongo_unenforced_users and self._database.access.is_open

    def command_specs(self, of_cluster: Mapping[str, CommandSpec]) -> Mapping[str, CommandSpec]:
        """Return the specs of the user commands, wrapped so that this class handles them while it is in use."""
        handlers: dict[str, CommandHandler] = {
            "createUser": self._create,
            "updateUser": self._update,
            "dropUser": self._drop,
            "grantRolesToUser": self._grant,
            "revokeRolesFromUser": self._revoke,
            "usersInfo": self._describe,
        }
        return {
            name: replace(row, handle=partial(self._dispatch, handlers[name], row.handle))
            for name, row in of_cluster.items()
        }

    async def _dispatch(self, own: CommandHandler, of_cluster: CommandHandler, command: MongoCommand) -> Body:
        if self.is_in_use:
            return await maybe_await(own(command))
        try:
            return await maybe_await(of_cluster(command))
        except (CommandRefused, InvalidRequest, LastAdministrator) as error:
            if command.name == "createUser" and self._database.access.is_open:
                error.detail += ". For a test suite that expects no access control, see mongo_unenforced_users"
            raise

    async def get_password_keys(self, command: MongoCommand, name: str, database: str) -> PasswordKeys:
        """Return the password keys to verify a login against.

        Raises:
            LoginRequired: there is no such user, or the client may not use an open cluster.
            InvalidRequest: a client has corrupted the user's document.
        """
        is_admitted = command.session.is_local or not self._settings.is_exposed
        users = await self._find_users(command, {"_id": _user_document_id(name, database)}) if is_admitted else []
        if not users:
            raise LoginRequired(BAD_CREDENTIALS_MESSAGE)
        return parse_keys(str(users[0].get("credentials")))

    async def _create(self, command: MongoCommand) -> Body:
        name, fields = (
            parse_command_user(command),
            {"roles": await self._parse_stored_roles(command), **await self._build_credentials(command)},
        )
        if "credentials" not in fields:
            raise CommandRefused("createUser must have a pwd", BAD_VALUE)
        id = _user_document_id(name, command.database)
        text = encode_json({"_id": id, "user": name, "db": command.database, **fields})
        create = partial(self._database.create_document, command.request, *USERS_NAMESPACE, id, text)
        try:
            await write_creating_database(self._database, command, create, name=ADMIN_DATABASE)
        except DuplicateKey:
            raise CommandRefused(f'User "{name}@{command.database}" already exists', USER_EXISTS) from None
        return {"ok": 1.0}

    async def _update(self, command: MongoCommand) -> Body:
        fields = await self._build_credentials(command)
        if "roles" in command.body:
            fields["roles"] = await self._parse_stored_roles(command)
        if not fields:
            raise CommandRefused("updateUser must have a pwd or roles", BAD_VALUE)
        return await self._patch_user(command, {"$set": fields})

    async def _grant(self, command: MongoCommand) -> Body:
        return await self._patch_user(
            command, {"$addToSet": {"roles": {"$each": await self._parse_stored_roles(command)}}}
        )

    async def _revoke(self, command: MongoCommand) -> Body:
        return await self._patch_user(command, {"$pullAll": {"roles": await self._parse_stored_roles(command)}})

    async def _patch_user(self, command: MongoCommand, update: Body) -> Body:
        bytes_max = self._settings.document_bytes_max
        patch = partial(self._database.patch_document, kind=ChangeKind.UPDATE, body=update, bytes_max=bytes_max)
        return await self._write_user(command, patch)

    async def _drop(self, command: MongoCommand) -> Body:
        return await self._write_user(command, self._database.delete_document)

    async def _write_user(self, command: MongoCommand, write: Callable[..., Awaitable[object]]) -> Body:
        """Change or delete the document of the user that a command names."""
        name = parse_command_user(command)
        try:
            await write(command.request, *USERS_NAMESPACE, _user_document_id(name, command.database), if_match=None)
        except NotFound:
            raise NotFound("user", name) from None
        return {"ok": 1.0}

    async def _describe(self, command: MongoCommand) -> Body:
        if command.get_flag("showPrivileges"):
            raise CommandRefused("showPrivileges has no meaning for a user that is not enforced", BAD_VALUE)
        asked = command.body[command.name]
        if asked in (1, {"forAllDBs": True}):
            users = await self._find_users(command, {"db": command.database} if asked == 1 else {})
        else:
            users = await self._find_users(
                command, {"_id": {"$in": [_user_document_id(*named) for named in parse_requested_users(command)]}}
            )
        shown = [{name: value for name, value in user.items() if name != "credentials"} for user in users]
        return {"users": [{**user, "mechanisms": [MECHANISM]} for user in shown], "ok": 1.0}

    async def _find_users(self, command: MongoCommand, filter_: Body) -> list[dict[str, Any]]:
        """Return the users that match a filter.

        Raises:
            CommandRefused: the users do not fit in one response.
        """
        query = {"filter": filter_, "limit": USERS_MAX}
        try:
            users, is_more = await find_first_page(
                self._database, command.build_step_request(), *USERS_NAMESPACE, query
            )
        except NotFound:
            # The database does not exist until the first user is created.
            return []
        if is_more:
            raise CommandRefused("there are too many users to list: read admin.system.users", BAD_VALUE)
        return users

    async def _build_credentials(self, command: MongoCommand) -> Body:
        """Return the `credentials` field for the command's password, or {} if it has no password.

        As in MongoDB, a password of any length is accepted.
        """
        password = parse_command_password(command)
        if password is None:
            return {}
        check_new_password(password, chars_min=1)
        return {"credentials": format_keys(await self._database.accounts.derive_password_keys(password))}

    async def _parse_stored_roles(self, command: MongoCommand) -> list[Any]:
        """Return the command's roles in their stored form.

        Raises:
            CommandRefused: a role is neither built in nor defined in the cluster.
        """
        names = dict.fromkeys(parse_role_name(value, command.database) for value in command.get_list("roles"))
        custom = {role.name for role in await self._database.accounts.list_roles(command.request)}
        for name in names:
            if name.role not in RESERVED_ROLE_NAMES and name.to_cluster_name() not in custom:
                raise role_not_found_error(name)
        return [name.to_document() for name in names]


def _user_document_id(name: str, database: str) -> str:
    return f"{database}.{name}"
