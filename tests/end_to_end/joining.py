"""A node that gets its configuration by an invitation."""

from pathlib import Path

from tests.lab.daemon import Daemon


class BareDaemon(Daemon):
    """It has no nefia.yaml yet. That file and its certificates go into its state directory."""

    def __init__(self, directory: Path, node_id: str, address: str) -> None:
        super().__init__(directory, node_id, address)
        self.config.unlink()
        self.config = self.state_dir / "nefia.yaml"


def votes(machine: BareDaemon) -> bool:
    return (machine.ask("status") or {}).get("state") in ("Follower", "Leader")
