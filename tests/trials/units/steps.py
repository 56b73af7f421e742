"""Steps on a cluster whose units the tests write themselves."""

from tests.lab.procedures import status_of
from tests.lab.site import Site
from tests.trials.programs.steps import set_services

VIRTUAL_IP = "{name: ip, kind: address, address: 10.1.0.10/24, interface: lan1}"


def configure(site: Site, *services: str):
    set_services(site.machines[0], f"services: [{', '.join(services)}]\n")
    return site.machines[0]


def codes(machine, level: str) -> set[str]:
    return {each["code"] for each in status_of(machine).get(level, ())}


def wire(machine, network: str) -> None:
    number = machine.node_id[-1]
    machine.type("ip link delete lan1; ip link add lan1 type veth peer name other")
    machine.type("ip link set other up && ip link set lan1 up")
    machine.type(f"ip address add {network}.{number}/24 dev lan1")
