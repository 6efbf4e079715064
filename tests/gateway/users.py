"""Creates users for tests. The first user, ada, creates the others."""

from __future__ import annotations

from raftdoc.access.grants import Grant
from raftdoc.auth.accounts import UserChange
from raftdoc.routing.requests import Request
from tests.database.world import InProcessCluster

PASSWORD = "correct horse"


def admin_request(world: InProcessCluster) -> Request:
    """Return a request authenticated as ada, or an anonymous one while the cluster has no users."""
    database, request = world.database("n1"), world.request()
    if not database.access.is_open:
        keys = database.access.get_scram_keys("ada", "")
        request = request._replace(caller=database.access.finish_login("ada", keys, "", is_right=True))
    return request


async def add_user(
    world: InProcessCluster, name: str, *roles: str, password: str | None = PASSWORD, grants: tuple[Grant, ...] = ()
) -> None:
    """Create or change a user."""
    change = UserChange(password=password, roles=roles, grants=grants)
    await world.database("n1").accounts.set_user(admin_request(world), name, change, must_exist=False)
