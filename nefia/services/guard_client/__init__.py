"""The daemon's side of the guard.

* `client` keeps a guard available over a `connection`, and kills one that freezes.
* `state` has the guard's phases, as the daemon knows them.
* `fallback_fencing` fences in the place of a dead guard.
* `fence_peers` tells the guard where to send its proof.
"""
