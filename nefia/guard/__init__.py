"""The guard: a small process of its own that alone starts and ends external services (SPEC 9).

A daemon that is stopped, wedged, suspended or killed cannot stop anything; the guard can. It keeps
its imports few, since it has to stay small and in memory.

`tenure` decides until when services may run, and `lives` what each of them does next: both are
pure. What they ask for stands in `plan`, and `loop` does it, with `children` and `cgroups` for
processes. What a service of nefia.yaml asks of them is a plan that `kinds` makes; `address` and
`wireguard`, with its `kernel_lease`, are those that speak to the kernel, and `systemd` runs units.
`ipc` is what the daemon says and hears.
"""

from __future__ import annotations

# What every command of a service finds in its environment.
NODE_ID, CLUSTER_ID, ROLE = "NEFIA_NODE_ID", "NEFIA_CLUSTER_ID", "NEFIA_ROLE"
TERM, REASON = "NEFIA_TERM", "NEFIA_REASON"
FOLLOWER = "follower"

LEFTOVERS_ENVIRONMENT = {CLUSTER_ID: "", TERM: "0", REASON: "an earlier guard has left it"}
"""Nobody knows in which term they were begun, and a guard that starts knows no cluster yet. The
node is in the guard's own environment, from whoever starts it."""
