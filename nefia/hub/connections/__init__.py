"""Lets the open connections through a gateway survive a failover.

The leader follows its kernel's connection tracking, and sends each change to the standbys over the
members' connections. They keep a copy in memory. The next leader puts its copy into its kernel
before its tunnel has a peer. docs/design/open-connections.md has the reasons.

Each part imports only those after it:

replication  one node's part: its table, the calls of the leader, and the purge of old entries
succession   one tunnel's connections on one node, from standby to leader and back
serving      what the leader does while the tunnel runs
feed         sends the changes to one standby
copy         a standby's copy, and the messages that update it (pure)
tracker      keeps a ledger in step with the kernel
ledger       the leader's connections, and which of them are within the caps (pure)
table        the nftables table that labels connections, and keeps a node from resetting them
kernel       makes one node's changes to its conntrack table in order, in a thread
conntrack    reads and writes the kernel's entries
connection   what is known of one connection, and whose it is (pure)
"""
