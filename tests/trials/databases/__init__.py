"""Debian's databases, run by the manual, keep what they have acknowledged."""
