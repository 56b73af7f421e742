"""Log output as the daemon writes it, for programs that embed a node (docs/reference/python.md)."""

from nefia.daemon.logs import configure

__all__ = ["configure"]
