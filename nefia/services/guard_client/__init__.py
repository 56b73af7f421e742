"""The daemon's side of the guard.

* `client` keeps a guard available over a `connection`, and kills one that freezes.
* `external_service` represents each service that the guard runs.
* `promotions` records the promoted hooks in a `promotion_file`, until they are demoted.
* `fallback_fencing` fences in the place of a dead guard.
* `fence_peers` tells the guard where to send its proof.
"""
