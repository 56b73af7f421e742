"""The write-ahead log and the stable store for term and vote."""
