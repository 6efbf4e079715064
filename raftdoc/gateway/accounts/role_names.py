"""Converts between MongoDB role names and the cluster's role names.

A MongoDB role belongs to a database, but a cluster role does not. So the custom role `clerk` in the database `shop`
becomes the cluster role `shop.clerk`, and two databases that use the same role name do not share privileges.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from raftdoc.access.roles import ROLES_MAX, parse_roles
from raftdoc.document import parse_name
from raftdoc.errors import InvalidName
from raftdoc.errors.mongo_codes import BAD_VALUE
from raftdoc.gateway.options.field_types import wrong_value_error
from raftdoc.gateway.protocol.failures import ROLE_NOT_FOUND, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import ADMIN_DATABASE, MongoCommand, format_bson_for_message

DATABASE_ROLES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "read": "read",
        "readWrite": "readWrite",
        "dbAdmin": "dbAdmin",
        "dbOwner": "owner",
        "owner": "owner",
        "write": "write",
    }
)
"""MongoDB's built-in roles that exist in every database, mapped to raftdoc's roles.

Unlike `dbOwner`, raftdoc's `owner` may shard its database. The mapping is still safe, because in MongoDB a `dbOwner`
can grant itself that right.
"""
CLUSTER_ROLES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "root": "root",
        "readAnyDatabase": "read",
        "readWriteAnyDatabase": "readWrite@*",
        "dbAdminAnyDatabase": "dbAdmin@*",
        "ownerAnyDatabase": "owner",
        "writeAnyDatabase": "write",
        "clusterMonitor": "monitor",
        "monitor": "monitor",
        # Map MongoDB's `backup` role to plain read access. raftdoc's own `backup` role would grant too much: it can
        # also see operations, logs and settings, which MongoDB's role cannot.
        "backup": "read@*",
        "backupAndMonitor": "backup",
    }
)
"""Built-in roles of the `admin` database, mapped to cluster roles.

If several names in this table or in `DATABASE_ROLES` map to the same cluster role, clients see the first one.
"""
ROLES_WITHOUT_EQUIVALENT: Final = frozenset(
    {"userAdmin", "userAdminAnyDatabase", "clusterAdmin", "clusterManager", "hostManager", "restore"}
)
"""MongoDB roles that raftdoc lacks. They can be granted only together with `root`, which includes their rights."""
RESERVED_ROLE_NAMES: Final = frozenset({*DATABASE_ROLES, *CLUSTER_ROLES, *ROLES_WITHOUT_EQUIVALENT})


class MongoRoleName(NamedTuple):
    """A role as MongoDB names it."""

    role: str
    database: str

    def to_document(self) -> Body:
        return {"role": self.role, "db": self.database}

    def to_cluster_name(self) -> str | None:
        """Return the cluster's name for the role, or None if it has no equivalent."""
        is_admin = self.database == ADMIN_DATABASE
        if self.role in DATABASE_ROLES:
            return f"{DATABASE_ROLES[self.role]}@{self.database}"
        if self.role in RESERVED_ROLE_NAMES:
            return CLUSTER_ROLES.get(self.role) if is_admin else None
        # Safety: a custom role with an @ in its name would be mistaken for a built-in role of another database.
        if "@" in self.role + self.database:
            return None
        return self.role if is_admin else f"{self.database}.{self.role}"


def to_mongo_role_name(own: str) -> MongoRoleName:
    """Return MongoDB's name for a role of the cluster."""
    kind, _, database = own.partition("@")
    for name, mapped in CLUSTER_ROLES.items():
        if mapped == own:
            return MongoRoleName(name, ADMIN_DATABASE)
    for name, mapped in DATABASE_ROLES.items():
        if database and mapped == kind:
            return MongoRoleName(name, database)
    database, _, role = own.partition(".")
    is_of_database = database and role and database != ADMIN_DATABASE and role not in RESERVED_ROLE_NAMES
    return MongoRoleName(role, database) if is_of_database else MongoRoleName(own, ADMIN_DATABASE)


def format_roles(roles: Iterable[str]) -> list[Body]:
    return [to_mongo_role_name(role).to_document() for role in roles]


def parse_role_name(value: object, database: str) -> MongoRoleName:
    """Parse a role name sent by a client. A plain string refers to a role in `database`.

    Raises:
        CommandRefused: the value is not a role name.
    """
    match value:
        case str():
            return MongoRoleName(value, database)
        case {"role": str(role), "db": str(other), **rest} if not rest:
            return MongoRoleName(role, other)
    raise wrong_value_error("a role", "a name, or an object with role and db", value, BAD_VALUE)


def parse_command_roles(command: MongoCommand, *, allows_patterns: bool = False) -> tuple[str, ...]:
    """Return the cluster's names for the `roles` of a command.

    Raises:
        CommandRefused: a role is not valid, or has no equivalent.
        InvalidRequest: a name is not valid.
    """
    values = command.get_list("roles")
    if len(values) > ROLES_MAX:
        raise CommandRefused(f"there can be at most {ROLES_MAX} roles, not {len(values)}", BAD_VALUE)
    names = [parse_role_name(value, command.database) for value in values]
    roles = [own for name in names if (own := name.to_cluster_name()) is not None]
    for name in names:
        # Safety: an application that derives a database name from user input does not expect it to act as a wildcard.
        if "*" in name.database and not allows_patterns:
            raise wrong_value_error("the db of a role", "a name", name.database, BAD_VALUE)
        if name.to_cluster_name() is None:
            _check_role_covered(name, roles)
    return parse_roles(roles)


def require_roles(command: MongoCommand, roles: tuple[str, ...]) -> tuple[str, ...]:
    if not roles:
        raise CommandRefused(f"{command.name} must have at least one role", BAD_VALUE)
    return roles


def check_revocable(revoked: Iterable[str], held: Sequence[str]) -> None:
    """Reject revoking a role if the user does not have that role, but has a broader role that includes it.

    Releases up to 0.6.0 stored some roles as broader ones, for example `readWrite` as `owner`. Safety: without this
    check, revoking `readWrite` from such a user would succeed but remove no rights.
    """
    for role in revoked:
        former = {"readWrite@*": "owner", "read@*": "backup"}.get(role) or role.replace("readWrite@", "owner@", 1)
        if former in held and role not in held:
            asked, larger = to_mongo_role_name(role).role, to_mongo_role_name(former).role
            raise CommandRefused(f"the role to revoke is not {asked} but {larger}, which includes it", BAD_VALUE)


def custom_role_name(name: MongoRoleName) -> str:
    """Return the cluster's name for a custom role.

    Raises:
        CommandRefused: the name is invalid, or belongs to a built-in role.
    """
    if name.role in RESERVED_ROLE_NAMES:
        raise CommandRefused(f"the role {name.role} is built in, and cannot be changed", BAD_VALUE)
    try:
        own = MongoRoleName(parse_name(name.role), parse_name(name.database)).to_cluster_name()
        assert own is not None, name
        return parse_name(own)
    except InvalidName as error:
        raise CommandRefused(f"the name of the role is not valid: {error.detail}", BAD_VALUE) from None


def role_not_found_error(name: MongoRoleName) -> CommandRefused:
    role, database = map(format_bson_for_message, name)
    return CommandRefused(f"Could not find role: {role} in {database}", ROLE_NOT_FOUND)


def _check_role_covered(name: MongoRoleName, roles: list[str]) -> None:
    """Reject a role that has no equivalent, unless one of `roles` includes all of its privileges."""
    if name.role not in ROLES_WITHOUT_EQUIVALENT:
        raise role_not_found_error(name)
    if "root" not in roles:
        detail = f"the role {name.role} has no equivalent here: the nearest is root, which allows more"
        raise CommandRefused(detail, ROLE_NOT_FOUND)
