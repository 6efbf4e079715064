"""The credentials of commands, and the commands for users, roles and tokens.

    choice      which credentials a command sends: --user, RAFTDOC_TOKEN, or a login
    logins      the file in which `raftdoc login` keeps logins
    passwords   asks for passwords, and generates them
    grants      parses grants as they are typed (`read,write@shop/orders*`), and warns if a row filter hides documents

`login`, `logout`, `user`, `role` and `token` are the commands. The last three share `administration`.

No password is an argument of a command, because other users can see the arguments of a process.

Where it is decided:
- which credentials a command sends: `choice.choose`
- how the secret of the cluster admits a command: `choice._proof`
"""
