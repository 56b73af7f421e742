"""The steps of docs/start/containers.md at a `Company`, with Docker or with Podman.

Options are added to the page's commands only so that `nefia setup` uses pebble as its CA.
"""

import json
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from typing import Any

from tests.lab import faults
from tests.lab.company import PUBLIC_IP, SERVER, Company
from tests.lab.first_hub import CONNECT, DIALOGUE, answer_setup, invite_laptop, printed_link
from tests.lab.machines.base import Kind, Machine
from tests.lab.machines.container import INSIDE, ContainerMachine, kill_container, pause_container
from tests.lab.machines.images import scratch
from tests.lab.procedures import MANUAL, VIRTUAL_IP, status_of
from tests.lab.site import Site
from tests.lab.sniffer import TUNNEL, Sniffer
from tests.lab.tcp import connects
from tests.lab.virtual_ip_watch import has_address, holders
from tests.manual.pages import blocks, commands
from tests.trials.laptop_traffic import open_connections
from tests.waiting import until

PAGE = "docs/start/containers.md"
(
    (_BUILD, _SAVE),
    (LOAD,),
    (PREPARE, UP),
    (SETUP,),
    (JOIN,),
    (RECREATE, CHECK),
    (BACK_UP,),
    RECOVER,
    RESTORE,
    REMOVE,
    (TUNNEL_TEST,),
) = ([command for command, _ in commands(block)] for block in blocks(PAGE))
START_SECONDS = 240.0
"""On a busy machine, a container's start can take more than a minute."""

patiently = partial(until, seconds=START_SECONDS, pause=0.3)


@contextmanager
def company_of(kind: Kind, count: int = 3) -> Iterator[Company]:
    """Yield a company whose machines have no container yet."""
    with scratch() as directory, Site(directory, kind, count=count, network=MANUAL) as site:
        company = Company(site)
        company.ca_options = company.ca_options.replace("/root/", "/data/")
        yield company


def start(node: ContainerMachine, up: str = UP) -> None:
    logged = len(node.log_text)
    node.type(PREPARE)
    node.type(up)
    patiently(lambda: "run nefia setup" in node.log_text[logged:], "it says that it waits")


def trust_pebble(company: Company, node: ContainerMachine) -> None:
    shutil.copy(company.pebble.files.ca, node.volume / "pebble.pem")


def set_up_hub(company: Company, raft: dict[str, str], dialogue: str = DIALOGUE) -> None:
    """Go on from the waiting containers until the laptop reaches the server."""
    first = company.site.machines[0]
    trust_pebble(company, first)
    told = answer_setup(company, first, SETUP, dialogue)
    join_others(company, told, raft)
    patiently(lambda: connects(company.laptop, PUBLIC_IP, 443), "the portal listens")
    company.connect(invite_laptop(company, printed_link(told)), CONNECT)
    settled(company)


def join_others(company: Company, told: str, raft: dict[str, str]) -> None:
    """Run the commands that `nefia setup` has printed. All nodes get these timeouts."""
    first, *others = company.site.machines
    if raft:
        with_timeouts = f"cluster:\n  raft: {json.dumps(raft)}\n"
        first.config.write_text(first.config.read_text().replace("cluster:\n", with_timeouts))
        first.type("docker restart -t 90 nefia")
        patiently(lambda: status_of(first).get("is_leader"), "it leads")
    printed = re.findall(JOIN.removeprefix(f"{INSIDE} ").replace("TOKEN", r"\S+"), told)
    for node, command in zip(others, printed, strict=True):
        node.type(f"{INSIDE} {command}")


def settled(company: Company) -> Any:
    """Return the leader, once all nodes are healthy and eligible, and the laptop is served."""
    company.site.healthy(START_SECONDS)
    company.site.settle()
    patiently(company.answers, "the laptop reaches the server")
    return company.site.healthy(START_SECONDS)


def standby_of(company: Company) -> Any:
    return company.site.others(settled(company))[0]


def try_tunnel_test(standby: ContainerMachine) -> None:
    told = standby.type(f"{TUNNEL_TEST} {SERVER}:80")
    assert re.search(r"(?m)^connect +ok", told), "the tunnel's test has not reached the server"


def leftovers(node: ContainerMachine) -> set[str]:
    """Return the virtual IP, links, tables and rules of iptables that the host has."""
    links = re.findall(r"(?m)^(?!veth)\w+", node.host.run("ip", "-brief", "link"))
    listed = node.host.run("nft", "list", "tables").splitlines()
    tables = [each for each in listed if "nefia_isolation" not in each]  # It stays until a reboot.
    rules = node.host.run("iptables", "-S", "FORWARD").splitlines()
    addresses = [VIRTUAL_IP] if has_address(node.host, VIRTUAL_IP) else []
    return {*addresses, *links, *tables, *rules}


# Events on the leader.


def await_successor(company: Company, old: Machine) -> None:
    until(lambda: holders(company.site.others(old), VIRTUAL_IP), "the address has moved")
    patiently(company.answers, "the laptop reaches the server again")


def kill(company: Company, node: ContainerMachine) -> None:
    with kill_container(node):
        await_successor(company, node)
        assert any(re.match("table .*nefia", it) for it in leftovers(node)), "nothing fences it"
    patiently(lambda: status_of(node).get("state") == "Follower", "it follows")
    assert "portal_socket_failed" not in node.log_text, "the portal cannot have its ports again"


def pause(company: Company, node: ContainerMachine) -> None:
    with pause_container(node):
        await_successor(company, node)
        assert "wg0" in leftovers(node), "the page says that the link stays"


def replace_containers(company: Company, leader: ContainerMachine, version: str) -> None:
    """Upgrade all nodes, the leader last. Their machines have the new image."""
    _fail_to_replace(leader)
    for node in [*company.site.others(leader), leader]:
        before = node.inspect("Image")
        node.type(PREPARE)
        node.type(RECREATE)
        assert node.inspect("Image") != before, f"{node} still has the old image"
        patiently(partial(node.succeeds, CHECK), "the check succeeds")
    versions = [each["version"] for each in leader.call("members")["members"]]
    assert versions == [version] * len(company.site.machines), versions


def _fail_to_replace(node: ContainerMachine) -> None:
    """The new version refuses the configuration, so the old container goes on."""
    started_at = node.inspect("State.StartedAt")
    valid = node.config.read_text()
    node.config.write_text(valid.replace("enabled: true", "# enabled: true", 1))
    assert "cluster.enabled" in node.type(RECREATE, fails=True)
    node.config.write_text(valid)
    assert node.inspect("State.StartedAt") == started_at


def crash(company: Company, node: ContainerMachine) -> None:
    """Only the daemon dies. Its guard proves that the services are gone."""
    started_at = node.inspect("State.StartedAt")
    logged = len(node.log_text)
    with faults.kill(node):
        await_successor(company, node)
    settled(company)
    assert node.inspect("State.StartedAt") == started_at, "the whole container has restarted"
    assert "daemon_restarts" in node.log_text[logged:], "the restart is not logged"


def go_through(company: Company, sniffer: Sniffer, event: Callable[[Company, Any], None]) -> None:
    """The event moves the hub, which has one owner at a time and loses no connection.

    A paused host keeps its address and link, so the owner is judged by the frames on the wire.
    The sniffer belongs on the router, which all of the tunnel's packets pass.
    """
    old = settled(company)
    of_standby = leftovers(company.site.others(old)[0])
    sniffer.read()  # From here on it sees the old hub, which answers as the connections open.
    with open_connections(company):
        event(company, old)
        assert settled(company) is not old, f"{old} still leads"
    patiently(lambda: leftovers(old) == of_standby, f"{old} has only {of_standby}")
    seen = sniffer.read()
    for service in (VIRTUAL_IP, TUNNEL):
        # On a busy machine, the successor may hand over once more.
        keys = [(service, node.mac) for node in company.site.machines]
        spans = sorted(seen[key] for key in keys if key in seen)
        gaps = [first - last for (_, last), (first, _) in pairwise(spans)]
        assert spans[0] == seen[service, old.mac], f"{service} was not first on {old}: {seen}"
        assert min(gaps) > 0, f"{service} had two owners: {seen}"
