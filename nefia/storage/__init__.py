"""Everything that a node keeps on disk: its identity, term and vote, log and snapshots.

* `interface` defines `LogStore`, and `file_store` implements it for a data directory.
* `wal` is the write-ahead log, and `snapshot` has the snapshot files.
* `startup` loads the state at a start, and records or repairs corruption.
* `recovery` is `nefia cluster recover`.
* `backup` is the encrypted file of `nefia backup`.
* `files`, `io_thread` and `locking` are the system calls, threads and lock that these use.
"""
