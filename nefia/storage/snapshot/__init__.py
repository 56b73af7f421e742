"""Snapshot files: their format, their directory and saved copies."""
