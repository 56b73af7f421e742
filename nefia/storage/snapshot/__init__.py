"""Snapshots on disk.

* `interface` defines `SnapshotStore`, and `file_store` implements it for a data directory.
* `format` defines the bytes of a snapshot.
* `backup` saves a snapshot as one file, and reads such files.
"""
