"""Scenarios on a real network, in which every node has a host of its own and faults drop packets.

    commands   runs each scenario on new hosts
    scenarios  the faults, and what must hold during each
    nodes      a cluster on the hosts, and requests to it
    services   a DNS server, a slow link, and nginx with the example configuration
    hosts      the hosts: network namespaces on one bridge

The runs of the other packages put a proxy between the nodes, so the kernel, DNS and reverse proxies are never affected.
"""
