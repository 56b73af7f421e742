"""The steps of docs/start/containers.md that differ with Podman."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count

import nefia
from tests.lab.company import Company
from tests.lab.machines.podman import IMAGE, PodmanMachine, build_image
from tests.manual.pages import prose
from tests.trials import containers as page
from tests.trials.containers import (
    company_of,
    set_up_hub,
)

NEXT_IMAGE = """
FROM {image}
RUN sed -i 's/^__version__ = .*/__version__ = "{version}"/' \\
    /usr/local/lib/nefia/lib/python3*/site-packages/nefia/__init__.py
"""
_upgrades = count(1)


def is_healthy(node: PodmanMachine) -> bool:
    return node.succeeds("podman healthcheck run nefia")


@contextmanager
def podman_hub(raft: dict[str, str]) -> Iterator[Company]:
    """Yield a company whose laptop reaches the server through a hub of this checkout's image."""
    [up] = re.findall(r"`podman-compose (--podman-run-args\S+ up -d)`", prose(page.PAGE))
    with company_of(partial(PodmanMachine, store=build_image())) as company:
        for node in company.site.machines:
            page.start(node, f"docker compose {up}")
            assert node.inspect("Config.StopTimeout") == "720", "a stop would kill a leader early"
            assert not is_healthy(node), "a container without a node counts as healthy"
        set_up_hub(company, raft)
        yield company


def upgrade(company: Company, leader: PodmanMachine) -> None:
    """Each machine adds a layer with another version to its image."""
    version = f"{nefia.__version__}.post{next(_upgrades)}"
    file = company.site.directory / "next/Containerfile"
    file.parent.mkdir(exist_ok=True)
    for node in company.site.machines:
        file.write_text(NEXT_IMAGE.format(image=node.inspect("Image"), version=version))
        node.run("podman", "build", "--network=host", f"--tag={IMAGE}", str(file.parent))
    page.replace_containers(company, leader, version)


EVENTS = (page.kill, page.pause, upgrade, page.crash)
