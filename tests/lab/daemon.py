"""A node that is a child process of the test."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from nefia.tls.keystore import TlsFiles
from tests import fork_server
from tests.lab.node import Node
from tests.releases.installed import program_of
from tests.tls.certificates import Recipe, bake, write
from tests.waiting import SLOWDOWN

PATIENT = {"heartbeat_timeout": "3s", "election_timeout": "3s", "leader_lease": "1500ms"}
"""With these timeouts only a test's faults cost a leader its lease, and a busy machine does not."""
STOP_SECONDS = 15.0 * SLOWDOWN


class Daemon(Node):
    """One node: its files, its process while it runs, and ways to talk to it.

    `prefix` goes before the daemon's command, for example `ip netns exec NAME`.
    """

    release: str | None = None
    """The commit whose daemon and commands it runs, or None for this checkout."""

    def __init__(
        self,
        directory: Path,
        node_id: str,
        address: str,
        *,
        raft: dict[str, Any] | None = None,
        prefix: tuple[str, ...] = (),
        peers: dict[str, str] | None = None,
        tls: TlsFiles | None = None,
    ) -> None:
        self.node_id = node_id
        self.address = address
        self.state_dir = directory / node_id
        self.config = directory / f"{node_id}.yaml"
        self.log = directory / f"{node_id}.log"
        self.prefix = prefix
        self.process: subprocess.Popen[bytes] | None = None
        self.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        cluster: dict[str, Any] = {
            "enabled": True,
            "node_id": node_id,
            "bind_addr": address,
            "advertise_addr": address,
            "peers": [{"id": peer, "address": at} for peer, at in (peers or {}).items()],
            "raft": raft or {},
        }
        if tls is not None:
            paths = {"cert": tls.cert, "key": tls.key, "ca": tls.ca}
            cluster |= {f"tls_{name}_file": str(path) for name, path in paths.items()}
            cluster["tls_enabled"] = True
        self.config.write_text(json.dumps({"cluster": cluster}))  # JSON is YAML

    @property
    def socket(self) -> Path:
        return self.state_dir / "admin.sock"

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def configure(self, **keys: Any) -> None:
        """Replace these top-level keys of its nefia.yaml. Those of `cluster` are added instead."""
        values = json.loads(self.config.read_text())
        keys["cluster"] = values["cluster"] | keys.get("cluster", {})
        self.config.write_text(json.dumps(values | keys))

    def argv(self, *arguments: str) -> list[str]:
        return self.argv_of(self.release, *arguments)

    def argv_of(self, release: str | None, *arguments: str) -> list[str]:
        nefia = program_of(release, "nefia") if release else [sys.executable, "-m", "nefia"]
        options = ["--config", str(self.config), "--state-dir", str(self.state_dir)]
        return [*nefia, *options, *arguments]

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = fork_server.Process(
                [*self.prefix, *self.program()],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | {"NO_COLOR": "1", "NEFIA_STATE_DIR": str(self.state_dir)},
            )

    def program(self) -> list[str]:
        """Return the command that runs the node."""
        return self.argv("daemon")

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        """Send SIGTERM, and return the exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(STOP_SECONDS)

    @property
    def log_text(self) -> str:
        return self.log.read_text(errors="replace") if self.log.exists() else ""


def certified(directory: Path, node_id: str, recipe: str | Recipe = "both") -> TlsFiles:
    """Write a node's TLS files, with a new certificate and key each time."""
    return write(directory / f"{node_id}-tls", bake(recipe, node_id))
