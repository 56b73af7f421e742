"""Keeps an old leader's writes away from a share. See docs/design/shares.md.

* `locate` finds the file systems behind a service's `shared_data`.
* `claims` knows for which of them this machine may still have writes in its cache.
* `fence_client` talks to the share fence, which holds those writes back from NFS after a cut.
* `advice` is what commands tell an operator about a share.
"""
