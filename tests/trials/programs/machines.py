"""A cluster of three machines that have the programs, and a fourth host for their clients."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import ENVIRONMENT, NspawnMachine, nspawn
from tests.lab.procedures import YAML, form_cluster, own_config
from tests.lab.site import Site
from tests.opened import Opened
from tests.waiting import at_leisure
from tools.debian_system import layer

REDIS = "192.0.2.100"


class Outside(Opened):
    """A host without nefia, at the address `REDIS`. It has the programs too, and runs Redis."""

    def __init__(self, site: Site, image: Path) -> None:
        self.root = site.directory / "outside"
        self._site = site
        self._image = image

    def open(self, stack: ExitStack) -> None:
        stack.enter_context(layer(self._image, self.root))
        self.host = self._site.add_host(100)
        self.prefix = (*self.host.prefix, "chroot", str(self.root), *ENVIRONMENT)
        redis = ("redis-server", "--bind", REDIS, "--protected-mode", "no", "--save", "")
        self.host.keep("chroot", str(self.root), *ENVIRONMENT, *redis)
        at_leisure(lambda: "PONG" in self.run(f"redis-cli -h {REDIS} ping || true"), "Redis is up")

    def run(self, line: str) -> str:
        """Run a shell's line as root, and return its output. A failure raises AssertionError."""
        return self.host.run("chroot", str(self.root), *ENVIRONMENT, "sh", "-c", line)

    write = NspawnMachine.write


@contextmanager
def cluster_with(image: Path, timeouts: dict[str, str]) -> Iterator[Site]:
    """Yield three machines that have formed a cluster with mTLS, which has no services yet."""
    with scratch() as directory, Site(directory, nspawn(image)) as site:
        first = site.machines[0]
        first.write(YAML, own_config(first, timeouts))
        form_cluster(*site.machines)
        site.healthy()
        yield site
