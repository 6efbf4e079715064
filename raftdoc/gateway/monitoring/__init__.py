"""What monitoring tools ask a node. A value that the node does not measure is left out.

server_status     serverStatus
collection_stats  collStats and the stage $collStats
profiler          profile, and the collection system.profile
usage             the counters of commands and connections
"""
