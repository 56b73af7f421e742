"""The kernel interfaces that the guard uses.

* `processes` starts, finds and kills commands, with `cgroups` and `procfs`.
* `netlink` handles interfaces, addresses and routes, and `nftables` holds leases in the kernel.
* `syscalls` has the timers, and the other calls that Python lacks.
"""
