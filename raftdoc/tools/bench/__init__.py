"""The load generator of `raftdoc bench`. It takes a whole core, so run it in its own process.

    plan             the parameters of a load, and its result
    load             prepares the database, runs the load, and collects the metrics of the nodes
    run              the closed loop of one load, and its counters
    workload         requests that are encoded before the clock starts
    connection       a minimal HTTP connection
    histogram        latencies with a bounded relative error
    exposition       parses the text of `/metrics`
    monitor          samples the CPU and the data of each node over time
    neighbours       measures how much heavy requests delay small ones
    heavy_requests   those heavy requests
    report           the result as text and as JSON
    plot             the result as a picture

Name the file system of the nodes' data next to every figure: `LoadReport` has it if the nodes report it.
"""
