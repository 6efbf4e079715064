"""Who the commands are to a cluster, and the commands about users, roles and tokens.

    choice      which credentials a command sends: --user, RAFTDOC_TOKEN, or a login
    logins      the file in which `raftdoc login` keeps logins
    passwords   asks for passwords, and makes them
    grants      reads grants as they are typed (`read,write@shop/orders*`), and says if one hides documents

`login`, `logout`, `user`, `role` and `token` are the commands. The last three share `administration`.

No password is an argument of a command, because others can see the arguments of a process.
"""
