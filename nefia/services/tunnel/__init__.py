"""The daemon's part of a WireGuard hub. The guard creates the link; the daemon configures it.

service            the `Service` that starts the tunnel and keeps its peers in sync
admission          decides which peers are admitted, from the file and the replicated state
device, routes     apply that with wg and ip, which `execute` runs
endpoints          records where peers were last seen, so that the next hub can reach them
replicated_state   the tunnel's access to the replicated state
resolver           looks up the host names in `Endpoint`
hubs               finds the node's tunnels and their peers, for the admin API
peer_admin         performs the admin API's requests about peers
peer_directory     looks peers up, and converts between the API's peers and the stored ones
peer_search        filters, orders and pages them
hook_script        the bash script with which the guard creates the link and runs the hooks
hook_overrides     keeps what the hooks have changed with wg
quarantine         blocks new connections from peers while the hooks run
forwarding         turns IP forwarding on, and warns if it is off or the hooks' NAT is gone
access/            restricts what each group of peers may reach
gateway/           masquerades, and admits the peers through firewalls
"""
