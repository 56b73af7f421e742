"""Log output as the daemon writes it, for programs that embed a node (docs/guides/embedding.md)."""

from nefia.daemon.logs import configure

__all__ = ["configure"]
