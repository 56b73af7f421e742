"""Keeps an old leader's writes away from a share. See docs/design/shares.md.

* `locate` finds the file systems behind a service's `shared_data`.
* `claims` knows for which of them this machine may still have writes in its cache.
"""
