"""One Redis that syncs every write before it answers."""

import shutil
import socket
from pathlib import Path

from benchmarks.peers.processes import HOST, Servers
from tests.processes import free_ports

PROGRAM = "redis-server"


class RedisServer(Servers):
    @staticmethod
    def missing() -> str:
        """Return the command that installs Redis, or "" if it is installed."""
        return "" if shutil.which(PROGRAM) else "apt-get install redis-server"

    def __init__(self, directory: Path) -> None:
        [self._port] = free_ports(1)
        place = ["--bind", HOST, "--port", str(self._port), "--dir", str(directory)]
        durability = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        super().__init__(directory, [[PROGRAM, *place, *durability]])

    def find_leader(self) -> str | None:
        """Return the server's URL once it listens."""
        with socket.socket() as probe:
            is_listening = probe.connect_ex((HOST, self._port)) == 0
        return f"redis://{HOST}:{self._port}/0" if is_listening else None
