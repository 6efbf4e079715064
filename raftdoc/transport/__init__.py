"""Links between nodes. A message may be lost, and may overtake another. It never arrives twice.

    transport   the seam: Transport, and its contract
    handshake   proves who is at the other end of a connection, without I/O
    acceptor    accepts connections, and finds out whether a caller speaks TLS; HTTP uses it too
    links       connections: asyncio protocols around handshake and frames
    sender      the sending end of one lane to one peer: queue, dialling, back-off
    roster      knows the current life of each peer
    tcp         Transport over TCP
    memory      Transport inside one process, for tests and simulation: its links can be cut, and it is deterministic
    metrics     the metrics of the TCP transport
    settings    its limits
    listener    the receiving end: the connections that others have dialled
    encryption  TLS under the handshake
    client_listener  accepts and ends the connections of clients; `descriptors` keeps some for the node's own files
    pause_detector  notices that the process has stood still, so that the requests of clients are too old
    tasks       tasks that can run for as long as the transport

The caller's duties:

1. Call `set_receiver` before `start`. Both callbacks only take note: they do not call the transport before they return.
2. Call `send` at most once per peer, lane and turn: one call is one frame.
3. Wait for answers only with a deadline. `on_unreachable` reports that messages on their way may be lost.

A node sends only on connections that it dialled, and receives only on connections that others dialled. So each
direction between two nodes has its own connections, and a cut in one direction affects only that one. Each direction
has two, so that heartbeats do not queue behind bulk data.

This package does not repeat, order or acknowledge anything. Raft does.
"""
