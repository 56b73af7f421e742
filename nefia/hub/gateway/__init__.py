"""A hub with `gateway: true`: what its peers send is forwarded, translated and admitted.

A packet has to pass every base chain at a hook, so a table of nefia's own can translate it, but
cannot accept it. Each firewall is therefore asked in its own way.

keeper       keeps all of it in force while a tunnel's link exists, and removes it afterwards
records      remembers the gateways for the next daemon
table        nefia's own table: NAT, the MSS clamp, and counters of what the firewalls let through
nat          finds the links of `nat_source`, and the ports that no peer may get
notices      says which connections end at a failover, since they have the leader's own address
isolation    limits what else the machine forwards, with `isolation_table` and `guest_links`

exposure     says when the machine forwards for its neighbours nevertheless
uplinks      finds out whether this node has lost the way to the peers' networks
firewalls    goes through the three below
iptables     admits the tunnel in FORWARD, where ufw and Docker drop
firewalld    admits the tunnel by a zone and a policy
chains       finds the other chains that drop, which only their owner should change
"""
