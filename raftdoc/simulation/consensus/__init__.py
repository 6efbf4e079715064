"""The `cores` simulation level: each node's Raft core, log, state machine and pending calls, with no event loop.

    world = ConsensusWorld(seed)  # picks random sizes, speeds and faults
    world.run()                  # raises if an invariant is broken

Effects are visible only when they are durable. The log is the production log, on in-memory files that lose unsynced
writes in a crash. Tasks, sockets, routing between nodes and multiple groups are not simulated here.

The modules: `run` runs one seed. `plan` picks its random parameters, `world` holds the event heap, and `nemesis`
injects the faults. A `host` has a `clock` and a `disk`, handles requests from `clients` in `serving`, and reaches its
peers through `network` and `streams`. `drawing` prints a run as a diagram.
"""
