"""What follows from the records of users and roles."""

from __future__ import annotations

from raftdoc.statemachine.access_records import AccessState, RoleRecord, UserRecord


def test_only_the_roles_that_are_asked_for_are_read() -> None:
    """Each change of access makes a new state. To read a thousand roles for it held the loop for up to seconds."""
    roles = {
        "chief": RoleRecord("chief", b'[{"verbs":["admin"]}]', 0),
        "other": RoleRecord("other", b"to read this fails", 0),
    }
    access = AccessState(1, {"ada": UserRecord("ada", (), ("chief",), b"[]", 0, 1)}, roles)
    assert access.has_administrator()
    assert access.grants_of_roles.get("missing") is None
