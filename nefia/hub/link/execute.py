"""Runs wg and ip for a tunnel."""

from nefia.base.execute import Execute, execute

__all__ = ["Execute", "execute"]
