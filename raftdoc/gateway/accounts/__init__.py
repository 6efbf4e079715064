"""The cluster's users and roles, managed with MongoDB's commands. The rights and guards are those of HTTP.

users       createUser, updateUser, dropUser, usersInfo, grantRolesToUser, revokeRolesFromUser
unenforced  the same commands for test suites, on users that restrict nobody
roles       createRole, updateRole, dropRole, rolesInfo
privileges  MongoDB's privileges as grants, and back
role_names  MongoDB's role names as the cluster's, and back
changes     what the commands that change an account share
"""
