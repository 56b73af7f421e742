"""The steps of docs/start/containers.md that need real Docker, and other work for its machines."""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from attrs import frozen

from tests.lab import faults
from tests.lab.company import Company
from tests.lab.machines.docker import DockerMachine, build_image
from tests.lab.machines.images import scratch
from tests.lab.site import Site
from tests.lab.tcp import connects
from tests.releases.installed import export
from tests.trials import containers as page
from tests.trials.busy_hosts import CONTAINER, OWN_NETWORK, Surroundings
from tests.trials.containers import (
    patiently,
)
from tools.debian_package import ROOT

OTHER_IMAGE = "localhost/other"
"""nefia's image under another name, for the machines' own containers. It has wg and Python."""
OTHER_CONTAINER = (
    f"docker run -d --name other --restart always {OTHER_IMAGE} python3 -m http.server 80"
)


@frozen
class Image:
    file: Path
    """`docker save` has written it."""
    checkout: Path


@contextmanager
def built(release: str | None = None) -> Iterator[Image]:
    """Yield the image of this checkout, or of a commit."""
    with scratch() as directory:
        checkout = export(release, directory / "checkout") if release else ROOT
        yield Image(build_image(checkout, directory), checkout)


def load(image: Image, *nodes: DockerMachine) -> None:
    """Give the machines an image, and the two files that go with it, but no checkout."""

    def load_one(node: DockerMachine) -> None:
        (node.checkout / "scripts").mkdir(exist_ok=True)
        for name in ("compose.yaml", "scripts/prepare-host"):
            shutil.copy(image.checkout / name, node.checkout / name)
        shutil.copy(image.file, node.checkout / "nefia.tar")
        loaded = node.type(page.LOAD).split()[-1]
        (node.checkout / "nefia.tar").unlink()
        if not node.succeeds(f"docker image inspect {OTHER_IMAGE}"):
            node.run("docker", "tag", loaded, OTHER_IMAGE)

    with ThreadPoolExecutor() as pool:
        [*pool.map(load_one, nodes)]


def start_on_busy_hosts(site: Site, image: Image, own_tunnel: str = "wg0") -> Surroundings:
    """Give each machine other work, record it, and then start nefia's container there.

    The work is a tunnel, and a container whose port is not published.
    """
    around = Surroundings(site)
    load(image, *site.machines)
    for node in site.machines:
        around.write_own_network(node, own_tunnel)
        node.type(OTHER_CONTAINER)
        _begin_other_work(node)
        open_ways = around.record(node)
        assert len(open_ways) == 2, open_ways
        page.start(node)
    return around


def _begin_other_work(node: DockerMachine) -> None:
    node.type(OWN_NETWORK)
    patiently(lambda: connects(node.host, CONTAINER), "the other container listens")


def reboot(company: Company, node: DockerMachine, *, has_successor: bool = True) -> None:
    """A busy host loses its power. It has no init that would begin its other work again."""
    with faults.power_loss(node):
        if has_successor:
            page.await_successor(company, node)
    _begin_other_work(node)
