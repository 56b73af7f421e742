"""The Raft protocol as a pure state machine.

This package uses no event loop, clock, file, socket or logger, and its randomness is injected.
`node.replication.replica` drives it.

    entries, configuration, messages   the values that are stored and sent
    quorum, log, timing                majorities; the log; timeouts, leases and epochs
    core                               `Raft`: terms, roles and the inputs
    election, follower, leader, lapse  the behaviour of each role
    progress, pacing                   the leader's view of one follower's log; when it sends
    durability, effects                the interface to the disk and to the driver
    leader_preference, priority        the order in which voters are preferred as leader
    removal                            how a node learns that it was removed
    repair                             recovery from a corrupt log
    validation                         rejection of messages that no honest node sends

Section numbers such as "4.2.3" cite Ongaro's dissertation, "Consensus: Bridging Theory and
Practice" (2014). "Paper 5.4" cites "In Search of an Understandable Consensus Algorithm".
"""
