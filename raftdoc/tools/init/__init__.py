"""`raftdoc init`: writes the files of a production cluster, for an operator to copy to its machines.

    plan      the cluster and its nodes, and what is wrong with them (pure)
    texts     the settings, the unit and the installer of a node, and the operator's next steps (pure)
    folder    writes all that, with the certificates and the secrets

It contacts no machine. It overwrites no file of an operator.
"""
