"""The write-ahead log in `<data-dir>/raft.db/`, and the stable store for term and vote.

* `log_files` writes the log. Start there.
* `format` defines frames and sectors, and `stable_store` the two state files.
* `reader` replays the files and detects corruption, and `index` says where each entry is.
* `set_aside` keeps the logs that were corrupt, discarded or partly overwritten.
* `direct_writer` appends in a thread of its own.
"""
