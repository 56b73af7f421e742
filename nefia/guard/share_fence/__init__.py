"""The share fence: a process that lets writes reach an NFS server only while the lease lives.

A kill ends a service's processes, but not their dirty pages. A `hard` mount retries those for ever,
so they arrive when a cut is over, on top of the next leader's data. The share fence holds them back
in the kernel. If another node has had the services meanwhile, it discards them, as a power cut
would. See docs/design/shares.md.

It is no part of the guard's process. It needs CAP_SYS_ADMIN, which neither the daemon nor the guard
has. It has to outlive both, and its threads wait inside the kernel for as long as a server is away.

* `protocol` has its messages and files, and `fence` its decisions.
* `gate` is the lease in nftables, and `discard` empties the cache and the sockets behind it.
* `__main__` starts the process.
"""
