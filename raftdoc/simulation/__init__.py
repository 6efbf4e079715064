"""Deterministic simulation of whole clusters from one seed, and checkers for the clients' histories.

    history      the clients' operations and their responses, one event per line
    checkers     pure functions: history in, verdict out
    judge        runs the checkers that every level needs
    consensus    simulates each node's consensus core, state machine and disk model on one event heap
    nodes        simulates whole nodes, as the server builds them, on an event loop with virtual time
    levels       the simulation levels, and the coverage that a sweep of each must reach
    sweep        runs many seeds; each `worker` process prints a `seed_result` for each of its seeds
    shrink       finds a small set of faults that still reproduces a failure

The caller must follow these rules:
1. Identify a run by its seed and nothing else. Code in a run uses no real clock, takes all randomness from the seed,
   and never iterates over a set of strings.
2. Count the verdict `unknown` as a failure: a run in which nothing happened proves nothing.
3. Do not catch exceptions from checkers: they make the run invalid.

HTTP, sockets and threads are not simulated.
"""
