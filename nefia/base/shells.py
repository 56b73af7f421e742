"""Facts about Unix shells."""

SHELLS = frozenset({"sh", "ash", "bash", "busybox", "dash", "ksh", "zsh"})
"""The names of their programs."""
SIGNAL_EXIT_BASE = 128
"""A shell reports a process that a signal has ended as this plus the signal's number."""
