"""The behaviour of a WireGuard hub. Its records are in `state`, and its keys in `config`.

Each part imports only those after it:

wg_easy/    reads the data of wg-easy
feature     what the hub adds to a daemon
need        decides whether a daemon loads it
actions/    the admin actions, and those of the portal's socket
answers/    watches whether the clients get answers
dns/        the name server
people/     who has devices, and what the provider says about them
standby     does what it can of a start in advance
hubs        finds a node's tunnels and their peers, for the actions
service     the `Service` that starts a tunnel and keeps its peers in sync
peers/      who is a peer, by the tunnel's file and the replicated state
connections/  copies a gateway's open connections to the standbys
gateway/    translates addresses, and admits the peers through firewalls
access/     restricts what each group of peers may reach
link/       configures the link that the guard has created
"""
