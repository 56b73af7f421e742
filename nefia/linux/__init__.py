"""The kernel's interfaces. They import little, because the guard uses them too.

* `netlink` handles interfaces, addresses and routes, and `nftables` the firewall's tables.
* `wireguard` reads a tunnel's key and port.
* `cgroups` keeps a service's processes together, so that all of them can be killed.
* `ip_versions` finds out whether a link can have an IPv6 address.
* `mounts` lists the mounted file systems, and `tcp_sockets` destroys connections.
* `syscalls` has the timers, and the other calls that fencing needs and Python lacks.
"""
