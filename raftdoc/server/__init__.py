"""Puts the parts of a real node together: reads the settings, and runs the node.

    settings      the table of settings; `config` reads them from the file, the environment and the flags
    runtime       every part of a node, put together
    server        starts the parts, waits for a signal, drains and stops them
    joining       a new node asks a running one to accept it
    crash         ends a node that cannot trust its state; the exit codes
    backups       runs a process for each scheduled backup of the databases that this node leads

`setting_values` checks the value of each setting. `backups` runs one process for backups, and `backups`
gives users, roles, tokens and schedules the form in which they are backed up.

`certificates`, `memory`, `descriptors` and `vitals` look after the process itself.
"""
