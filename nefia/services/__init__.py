"""The daemon's side of the services that only the leader runs.

* `tenure` decides when the leader may run services, and `supervisor` starts and stops them in
  order, by the table in `phases`. Both know services and the guard only through `interface`.
* `turn` has the waits before a tenure. `reports` and `service_history` tell the cluster how the
  services fare.
* `kinds` declares each kind of service, and nothing else tells them apart.
* `factory` creates the services of a node, and the tasks around them.
* `guard_client` talks to the guard process, which alone starts and stops everything outside the
  daemon. `guarded` represents those services, and `fencing_status` reports what fences each.
* `checks` has the health checks, and decides if this node is eligible to lead.
* `links` follows the state of the network interfaces.
* `virtual_ip`, `conntrack` and `systemd_units` are the daemon's parts of those features.
  `worker_units` adds what a unit with `finishes_jobs` needs.
* `reactor` and `embedded` are services that run inside the daemon.
"""
