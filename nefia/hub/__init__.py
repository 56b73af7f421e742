"""The behaviour of a WireGuard hub. Its records are in `state`, and its keys in `config`.

Each part imports only those after it:

commands/   `nefia tunnel` and `nefia portal`
feature     what the hub adds to a daemon
need        decides whether a daemon loads it
actions/    the admin actions, and those of the portal's socket
hubs        finds a node's tunnels and their peers, for the actions
service     the `Service` that starts a tunnel and keeps its peers in sync
peers/      who is a peer, by the tunnel's file and the replicated state
connections/  copies a gateway's open connections to the standbys
gateway/    translates addresses, and admits the peers through firewalls
access/     restricts what each group of peers may reach
link/       configures the link that the guard has created
"""
