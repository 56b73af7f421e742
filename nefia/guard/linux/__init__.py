"""The kernel interfaces that the guard uses.

* `processes` starts, finds and kills commands, with `cgroups` and `procfs`.
* `netlink` handles interfaces, addresses and routes, and `nftables` the firewall's tables.
* `syscalls` has the timers, and the other calls that Python lacks.
"""
