"""Web servers as their manuals deploy them, and what a client sees of their stops.

Each answers `/slow` after some seconds, and logs the path of a request that it cannot serve.
"""

import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from attrs import field, frozen

from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.network import VIRTUAL_IP
from tests.lab.site import Site
from tests.trials.programs.machines import Outside
from tests.trials.programs.steps import Deployment, install, plain_unit
from tests.waiting import at_leisure

SLOW_SECONDS = 3
FINISHED = "finished"
"""The end of the answer to `/slow`, which must be sent in parts."""


@frozen(kw_only=True)
class Server:
    name: str
    port: int
    services: str
    """`services:` of nefia.yaml, with the virtual IP."""
    unit: str = ""
    """Its unit, if it has `kind: systemd`."""
    own_unit: str
    """The text of a unit that runs it without nefia."""
    files: Mapping[str, str] = field(factory=dict)
    commands: Sequence[str] = ()
    """With `files`, these install it on a machine."""
    farewell: str
    """It prints this at the end of a graceful stop."""


class Visitor:
    """Asks a server from outside, with curl."""

    def __init__(self, outside: Outside, port: int) -> None:
        self._outside = outside
        self._port = port

    def get(self, path: str, ip: str = VIRTUAL_IP) -> str:
        """Return the answer, which is empty if there is none."""
        url = f"http://{ip}:{self._port}{path}"
        return self._outside.host.run("curl", "-s", "--max-time", "2", url, check=False)

    @contextmanager
    def waiting(self, ip: str = VIRTUAL_IP) -> Iterator[Callable[[], bool]]:
        """Begin a slow request. Yield a function that tells whether its whole answer arrives."""
        argv = ("curl", "-sN", "--max-time", "30", f"http://{ip}:{self._port}/slow")
        with subprocess.Popen((*self._outside.host.prefix, *argv), stdout=subprocess.PIPE) as curl:
            assert curl.stdout.read(1), "the answer has not begun"
            yield lambda: curl.stdout.read().decode().endswith(FINISHED)


def stops_gracefully_under_systemd(
    server: Server, machine: NspawnMachine, visitor: Visitor
) -> bool:
    """Return whether a request outlasts `systemctl stop`, where nefia has no part."""
    with plain_unit(machine, "plain.service", server.own_unit):
        at_leisure(lambda: visitor.get("/", machine.ip), "it answers")
        with visitor.waiting(machine.ip) as is_answered:
            machine.type("systemctl stop --no-block plain")
            return is_answered()


def go_through_all_steps(deployment: Deployment, server: Server, visitor: Visitor) -> None:
    visitor.get("/before-the-crash")
    at_leisure(lambda: "/before-the-crash" in deployment.last_lines(), "it logs the request")
    deployment.crash()
    assert "/before-the-crash" in deployment.last_lines()

    with visitor.waiting() as is_answered, deployment.switchover():
        assert is_answered()
    assert server.farewell in deployment.last_lines()

    deployment.power_loss()


def try_out(site: Site, outside: Outside, server: Server) -> None:
    visitor = Visitor(outside, server.port)
    install(site, server.files, server.commands)
    assert stops_gracefully_under_systemd(server, site.machines[0], visitor)
    with Deployment(
        site, server.services, server.name, unit=server.unit, works=lambda _: visitor.get("/")
    ) as deployment:
        go_through_all_steps(deployment, server, visitor)
