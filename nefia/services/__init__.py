"""What only the leader runs: tunnels, addresses, commands, hooks and the Reactor (SPEC 9, 10).

`leadership` decides from when and until when, and `supervisor` starts and stops in order; both know
a service and a guard by `interface` alone. `guard_client` speaks to the guard process, which alone
starts and ends whatever lives outside this process. `tunnel`, `program` and the Reactor are what
else there is of services, and `wiring` makes them all for a node. `flows` has `conntrackd` bring
a gateway's connections to the next leader.
"""
