"""Three servers with mTLS, each with a network and a disk of its own, and a script's push to them.

They are the lab's cheapest machines, so they have no systemd. Each daemon writes the files itself.
"""

import http.client
import json
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tests.end_to_end.own_disks import OwnDisk
from tests.lab.hosts import Host
from tests.lab.machines.base import Place
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.network import VIRTUAL_IP
from tests.lab.site import Site

PUSH_SECONDS = 900
ANSWER_SECONDS = 5.0


class Server(OwnDisk, NamespaceMachine):
    """It has no nefia.yaml until it founds or joins a cluster."""

    def __init__(self, place: Place, *, raft: dict[str, str]) -> None:
        super().__init__(place)
        self.raft = raft
        self.disk = place.directory
        self.seen = place.directory.with_name("disk")
        self.seen.mkdir(exist_ok=True)
        self.disk.chmod(0o755)
        self.config.unlink()
        self.config = self.disk / "nefia/nefia.yaml"

    def start_system(self, power: ExitStack) -> None:
        self.host.run("mount", "--bind", str(self.disk), str(self.seen))
        super().start_system(power)

    def entrance(self) -> list[str]:
        return [*self.prefix]

    def program(self) -> list[str]:
        return self.argv("daemon")[len(self.prefix) :]

    def declare(self, *services: dict[str, Any]) -> None:
        """Write these services into its nefia.yaml, for the next push."""
        self.config.write_text(json.dumps(self.settings() | {"services": services}))

    def script(
        self, *arguments: str, seconds: float = PUSH_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        """Run `nefia config` as a CI job does: with no terminal, and nobody to answer."""
        return subprocess.run(
            self.argv("config", *arguments, "--yes"),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            start_new_session=True,
            timeout=seconds,
        )


@contextmanager
def three_servers(raft: dict[str, str]) -> Iterator[Site]:
    """Yield a cluster without services. It is in /opt, since a service may write below /tmp."""
    with tempfile.TemporaryDirectory(prefix="nefia-", dir="/opt") as name:
        Path(name).chmod(0o755)  # Otherwise all code would count as a secret.
        with Site(Path(name), partial(Server, raft=raft)) as site:
            first, *others = site.machines
            first.found([])
            for each in others:
                each.join(first)
            site.settle()
            yield site


def page_at(port: int, seconds: float = ANSWER_SECONDS, address: str = VIRTUAL_IP) -> str | None:
    """Return the page at the virtual IP, or None unless it has the status 200."""
    connection = http.client.HTTPConnection(address, port, timeout=seconds)
    try:
        connection.request("GET", "/")
        answer = connection.getresponse()
        return answer.read().decode() if answer.status == 200 else None
    except OSError, http.client.HTTPException:
        return None
    finally:
        connection.close()


def page_for(client: Host, port: int) -> str | None:
    return client.call(page_at, port)


def differences(build: Path, copy: Path) -> str:
    argv = ["diff", "--recursive", "--brief", "--no-dereference", "-x", "__pycache__", build, copy]
    found = subprocess.run(argv, capture_output=True, text=True)
    return found.stdout + found.stderr
