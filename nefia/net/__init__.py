"""The transport between nodes: framed connections, one-way lanes for Raft, and calls.

Each node dials each peer and sends its Raft messages on those connections, which are called lanes.
Entries have a lane of their own, so a large batch never delays a heartbeat. The accepting side of a
lane only listens. A third connection carries all calls to that peer, and their answers.
A node uses `mesh.Mesh` and implements `interfaces.MeshEvents`.

    channel        one connection and its frames
    congestion     what the kernel does and knows about a narrow link
    handshake      the handshake's values and rules (pure)
    trust          which certificates are accepted for which node (pure)
    public_addresses  which nodes may use one without mTLS (pure)
    interfaces     what the mesh needs from its node, and the events that it reports
    dialer         the dialling side of the handshake, and probes
    acceptor       the accepting side, and its limits
    link           the connections to one peer, and its addresses
    lane           one of those connections, with reconnection
    repeats        keeps entries that are still on their way from being sent again
    call           the declaration of a call between members
    calls          how a node serves and makes calls
    caller         the calling side of their connection, and its replacement
    callee         the answering side, and its limits
    call_wire      the frames of that connection
    liveness       detects that a peer's process has died (pure)
    clones         remembers second machines with a member's identity
    transfer       the transfer of a snapshot
    resolver       the members' host names, and their last addresses
    datagrams      the UDP port beside the Raft port
    datagram_keys  authenticates the members' datagrams (pure)
    bypass         the datagrams to one peer, and when they cause a redial
    mesh           all of these together

TLS is behind `base.streams.Network`, so this package treats all streams alike.
"""
