"""A real node: reads its settings, assembles its components, and runs them.

    server          the main function: starts the node, waits for a signal, drains and stops it
    cores           a node on several CPU cores: its supervisor and its processes
    embedded        the node behind `raftdoc.open`
    runtime         assembles the components
    settings        declares every setting
    setting_values  parses the values of settings
    config          reads the settings from the file, the environment and the flags
    joining         asks a running cluster to accept this node
    first_user      creates the first user of a new cluster
    certificates    loads and reloads certificates
    peer_secrets    what a node proves to its peers if it was given no secret
    backups         runs the scheduled backups
    crash           stops a node that cannot trust its state; the exit codes
    memory          measures memory, and returns it to the system
    systemd         notifies systemd when the node is ready
    tracing         sets up the export of traces
    vitals          the resource usage of the process

Where to find the logic for:

- the precedence of flags, environment variables and the config file: `config.load_settings`
- which combinations of settings are rejected: `config._CONSTRAINTS`
- what a signal does: `server._install_signal_handlers` for SIGTERM and SIGINT, `certificates` for SIGHUP
- what a node does before it stops: `Runtime.drain`
- which peers a node admits: `Runtime._check_peer_admission`
"""
