"""Data directories of the first release (log format 3), and their one-time migration.

That release kept its log in two files: the LMDB database `raft.db`, and `raft.journal` for the
newest entries. Its snapshots are read as they are.
"""
