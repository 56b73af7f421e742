"""Drives the Raft core: proposes changes, applies them and repairs the log."""
