"""Credential handling for commands, and the commands that manage users, roles, tokens and issuers.

    choice      selects the credentials that a command sends: --user, RAFTDOC_TOKEN, or a stored login
    logins      the file in which `raftdoc login` stores logins
    passwords   prompts for and generates passwords
    grants      parses the short form of grants (`read,write@shop/orders*`), and warns if a row filter hides documents

`login`, `logout`, `user`, `role`, `token` and `issuer` are the commands. The last four share `administration`.

Passwords are never passed as command-line arguments, because other users can see the arguments of a process.

Where to find the logic for:

- which credentials a command sends: `choice.select_credentials`
- how a command authenticates with the cluster secret: `choice._credentials_from_secret`
"""
