"""Black-box tests of a running raftdoc cluster, through HTTP, signals and files.

    commands    the command line
    run         one run: cluster, clients, nemesis, healing, data collection, verdicts
    cluster     the nodes as processes; `links` has the proxies between them, and between clients and nodes
    clients     send requests and record them: the invocation before sending, the completion after parsing
    clock       the time of a run, excluding the time when the harness was starved of CPU
    workloads   the clients' operations, and the checks of their history
    faults      each fault, how it is detected, and how it is healed
    month       advances the clock of a soak through many days; `resources` checks that resource use levels off
    judge       runs every checker on the files of a run directory, without the cluster
    network     scenarios on separate hosts, with faults of real packets, DNS and nginx
    views       HTML and SVG reports for a run directory

These rules apply throughout:

1. The recorded order is authoritative. Every request is recorded before it is sent, and every response as soon as it
   is known.
2. `fail` is certain: nothing was sent, or the node says so. The idempotency key is looked up later to verify that.
3. A fault counts only if it had an observable effect: in a node's counters, log or exit code, or in the proxy's bytes.
4. If a checker cannot decide, the verdict is `unknown`, and that is a failure.
"""
