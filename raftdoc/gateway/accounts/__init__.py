"""Manages the cluster's users and roles with MongoDB commands, with the same checks as the HTTP API.

users       createUser, updateUser, dropUser, usersInfo, grantRolesToUser, revokeRolesFromUser
unenforced  the same commands for test suites, on users whose privileges are not enforced
roles       createRole, updateRole, dropRole, rolesInfo, grantPrivilegesToRole, revokePrivilegesFromRole
privileges  converts between MongoDB privileges and grants
role_names  converts between MongoDB role names and the cluster's role names
changes     helpers shared by the commands on users and roles
"""
