"""Links between nodes. A message may be lost, and may overtake another. It never arrives twice.

    transport        the interface Transport, and its contract
    tcp              Transport over TCP
    memory           Transport inside one process, for tests and simulation: deterministic, with links that can be cut
    sender           the sending end of one lane to one peer: queue, dialling, back-off
    listener         the receiving end: the connections that peers have dialled
    links            connections: asyncio protocols around the handshake and frames
    handshake        authenticates the other end of a connection, without I/O
    encryption       TLS below the handshake
    roster           the current epoch (boot id) of each peer
    tasks            tasks that live as long as the transport
    settings         the limits of the TCP transport
    metrics          its metrics

The ports for HTTP and MongoDB clients use these modules too:

    acceptor         accepts connections, and detects whether a caller speaks TLS
    client_listener  limits and drains the connections of clients
    descriptors      reserves file descriptors for the node's own files
    pause_detector   detects that the process was paused, so that waiting requests are too old

The caller's duties:

1. Call `set_receiver` before `start`. Both callbacks only take note: they do not call the transport before they return.
2. Call `send` at most once per peer, lane and turn: one call is one frame.
3. Wait for answers only with a deadline. `on_unreachable` reports that messages on their way may be lost.

A node sends only on connections that it dialled, and receives only on connections that others dialled. So each
direction between two nodes has its own connections, and a cut in one direction affects only that one. Each direction
has two, so that heartbeats do not queue behind bulk data.

This package does not repeat, order or acknowledge anything. Raft does.

Where it is decided:

- whether a caller is a peer: `handshake`; whether it is a second process under one id: `roster`
- whether a node accepts one more client connection: `opened` in `client_listener`
- whether a request that waited for a paused node may still run: `notice` and `may_have_waited` in `pause_detector`
"""
