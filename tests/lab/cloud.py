"""A provider that needs time to move the hub's address, as with a cloud's floating IP."""

import time
from pathlib import Path

from tests.lab.hub import Hub
from tests.lab.tunnels import PORT

NOT_MOVED = f"""table ip cloud {{ chain through {{
    type filter hook forward priority 0; udp dport {PORT} drop
}}; }}"""


class Provider:
    """`service` goes after the hub's. It is ready while the address leads to the hub."""

    def __init__(self, directory: Path) -> None:
        self._moved = directory / "moved"
        self._moved.touch()
        self.service = {
            "name": "floating-ip",
            "kind": "command",
            "run": ["sleep", "infinity"],
            "ready": ["test", "-e", str(self._moved)],
            "start_timeout": "60s",
        }

    def begin_move(self, hub: Hub) -> None:
        """A hub's calls still reach the devices, but their answers reach no hub."""
        self._moved.unlink()
        hub.router.run("nft", NOT_MOVED)

    def finish_move(self, hub: Hub) -> float:
        """Return the time at which the address has arrived, on the monotonic clock."""
        hub.router.run("nft", "delete", "table", "ip", "cloud")
        self._moved.touch()
        return time.monotonic()
