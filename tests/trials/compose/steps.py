"""What the trials of Compose projects share: deploying one, and waiting for it."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from nefia.linux import cgroups
from tests.lab.hosts import Host
from tests.lab.procedures import PUSH, status_of
from tests.lab.site import Site
from tests.trials.compose.machines import DockerHost
from tests.trials.programs.steps import MOVE_SECONDS, set_services
from tests.waiting import at_leisure

PORT = 8080


def page_at(address: str, seconds: float = 1.0, port: int = PORT) -> str:
    """Return what the project's web server says, or "". Call it in a client's network."""
    with suppress(OSError), socket.create_connection((address, port), seconds) as connection:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        with connection.makefile() as answer:
            return answer.read().partition("\n\n")[2].strip()
    return ""


def fetched(client: Host, address: str) -> str:
    return client.call(page_at, address)


def has_processes(machine: DockerHost, service: str) -> bool:
    return machine.is_on and cgroups.is_populated(machine.cgroup_of(service))


def all_could_lead(site: Site) -> bool:
    statuses = map(status_of, site.machines)
    return all(
        each.get("healthy") and each["evidence"]["fitness"]["fitness"] != "unfit"
        for each in statuses
    )


def settled(site: Site, service: str) -> DockerHost:
    """Return the leader, once it alone runs the project, and each machine could take over."""

    def find() -> list[DockerHost]:
        running = [each for each in site.machines if has_processes(each, service)]
        is_settled = len(running) == 1 and running[0].runs_services() and all_could_lead(site)
        return running if is_settled else []

    return at_leisure(find, f"one machine runs {service}", MOVE_SECONDS)[0]


def only_project(name: str) -> str:
    """Return `services:` with one project, which stores nothing."""
    keys = f"file: /srv/{name}/compose.yaml, accept_local_data: []"
    return f"services: [{{name: {name}, kind: compose, {keys}}}]\n"


def push(site: Site, services: str) -> None:
    at_leisure(lambda: all_could_lead(site), "all machines could lead", MOVE_SECONDS)
    set_services(site.machines[0], services)
    site.machines[0].type(PUSH)


@contextmanager
def deployed(site: Site, name: str, text: str, keys: str = "") -> Iterator[DockerHost]:
    """Run a project as the only service, and yield its leader. `keys` are in YAML's flow style."""
    site.machines[0].write(f"srv/{name}/compose.yaml", text)
    file = f"/srv/{name}/compose.yaml"
    if "data:" not in keys:
        keys = f"accept_local_data: [], {keys}"
    try:
        push(site, f"services: [{{name: {name}, kind: compose, file: {file}, {keys}}}]\n")
        yield settled(site, name)
    finally:
        push(site, "services: []\n")
