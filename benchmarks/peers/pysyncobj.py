"""PySyncObj: another Raft in Python. Its journal is a mapped file that is never synced."""

import sys
from importlib.util import find_spec
from pathlib import Path

from benchmarks.peers.lines import LineCluster

DEFAULT_TICK_SECONDS = 0.05
DEFAULT_APPEND_SECONDS = 0.1


class PySyncObjCluster(LineCluster):
    """A PySyncObj cluster. Its loop waits `tick_seconds` for the network before it sends."""

    @staticmethod
    def missing() -> str:
        """Return the command that installs PySyncObj, or "" if it is installed."""
        return "" if find_spec("pysyncobj") else "pip install pysyncobj"

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        *,
        tick_seconds: float = DEFAULT_TICK_SECONDS,
        append_seconds: float = DEFAULT_APPEND_SECONDS,
    ) -> None:
        program = [sys.executable, "-m", "benchmarks.peers.pysyncobj_node"]
        options = [f"--tick={tick_seconds}", f"--append-period={append_seconds}"]
        super().__init__(directory, program + options, nodes)
