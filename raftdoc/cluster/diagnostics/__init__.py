"""What nodes tell about themselves, and what of it somebody should know.

nodes      asks every node of the cluster, through the one that was asked
report     how one node is
findings   what is wrong in the cluster, in words, and what helps: pure
health     finds out what the rules of findings look at
activity   the requests that the nodes are working on
slow       the requests that took long
indexes    all indexes, with their sizes and their use

`diagnostics` puts them together for `api` and the server.

`index_uses` counts how often queries use each index.
"""
