"""Follows docs/start/containers.md on three hosts with Podman. It needs root and pebble.

    python -m tests.trials.containers [--rounds N] [--patient | --beside-units]

While the laptop has open connections, the leader's container is then killed and paused, and all
three are upgraded to another image.

A paused host keeps its address and link, so the owner is judged by the frames on the wire. The
trial ends with the image's size, the time of a start, and that of each kind of failover.

Options are added to the page's commands only so that `nefia setup` uses pebble as its CA. The image
is built once for all hosts. For an upgrade, each host adds a layer with another version to it.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import signal
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from pathlib import Path
from urllib.parse import urlencode

import nefia
from nefia.admin import SOCKET_NAME
from nefia.admin.client import AdminClient
from nefia.admin.why import degradations
from nefia.base.errors import NefiaError
from tests.admin.statuses import received
from tests.end_to_end.office import lost_among
from tests.lab.daemon import PATIENT
from tests.lab.hosts import Host
from tests.lab.machines.images import scratch
from tests.lab.machines.podman import IMAGE, ContainerHost, build_image
from tests.lab.tcp import connects
from tests.lab.virtual_ip_watch import has_address
from tests.manual.pages import blocks, commands, prose
from tests.portal.browser import Browser
from tests.portal.provider import CLIENT, SECRET, FakeProvider
from tests.trials import unit_failovers
from tests.trials.company import GATEWAY, NAME, PUBLIC_IP, SERVER, Company
from tests.trials.first_hub import CONNECT, DIALOGUE, answer_setup, invite_laptop
from tests.trials.hub import VIRTUAL_IP
from tests.trials.lan_observer import TUNNEL, Observer
from tests.trials.laptop_traffic import STREAM, open_connections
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
INSIDE = "docker exec nefia"
SETTLE_SECONDS = 660.0
"""A node that fails often is passed over for a while."""
at_leisure = partial(until, seconds=240.0, pause=0.3)
"""On a busy machine, a container's start can take more than a minute."""
MORE_SERVICES = """
  - name: job
    kind: command
    run: [sleep, infinity]
    user: nobody
  - name: events
    kind: reactor
    rules:
      - name: note
        match: {type: "nefia.*"}
        do: [{action: exec, run: [touch, /tmp/heard], user: nobody}]
"""
UNIT = "\n  - {name: web, kind: systemd, unit: nginx}\n"
NEXT_IMAGE = """
FROM {image}
RUN sed -i 's/^__version__ = .*/__version__ = "{version}"/' \\
    /usr/local/lib/nefia/lib/python3*/site-packages/nefia/__init__.py
"""


class Containers(Company):
    """The company, whose machines are hosts with a container each."""

    is_patient = False

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        self.ca_options = self.ca_options.replace("/root/", "/data/")
        self.nodes = [self.add_node(stack, f"node-{number}") for number in (1, 2, 3)]
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self.upgrades = 0
        stack.push(self._show_logs)

    def connect(self, name: str, host: Host) -> None:
        self.switch.plug_in(host, f"10.99.0.{name[-1]}/24")
        host.run("ip", "link", "set", "eth0", "address", mac_of(name))
        host.run("ip", "route", "add", "default", "via", GATEWAY)

    def add_node(self, stack: ExitStack, name: str) -> ContainerHost:
        self.connect(name, host := stack.enter_context(Host()))
        host.run("iptables", "-P", "FORWARD", "DROP")  # Docker does this to its host.
        return stack.enter_context(ContainerHost(name, host, self.directory / name, self._image))

    def trust_pebble(self, node: ContainerHost) -> None:
        shutil.copy(self.pebble.files.ca, node.volume / "pebble.pem")

    def _show_logs(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        for node in self.nodes if error else ():
            print(f"=== {node.name} has {leftovers(node)}\n{node.log()[-6000:]}")

    def settled(self) -> ContainerHost:
        """Return the leader, once no node is degraded and the laptop reaches the server."""

        def healthy_leader() -> ContainerHost | None:
            statuses = {node: ask(node, "status") for node in self.nodes}
            if not all(each and not degradations(received(each)) for each in statuses.values()):
                return None
            return next((node for node in self.nodes if statuses[node]["is_leader"]), None)

        def all_are_fit() -> bool:
            members = ask(self.nodes[0], "members").get("members")
            return bool(members) and all(each["fitness"] == "fit" for each in members)

        at_leisure(healthy_leader, "all nodes are healthy")
        at_leisure(all_are_fit, "all can serve", seconds=SETTLE_SECONDS)
        at_leisure(self.answers, "the laptop reaches the server")
        return at_leisure(healthy_leader, "all nodes are healthy")


def mac_of(name: str) -> str:
    return f"02:00:00:00:00:0{name[-1]}"


def ask(node: ContainerHost, action: str) -> dict:
    """Return the daemon's answer, which is empty if there is none."""
    try:
        with AdminClient(node.volume / "state" / SOCKET_NAME) as client:
            return client.call(action, timeout=2.0)
    except NefiaError:
        return {}


def is_healthy(node: ContainerHost) -> bool:
    return node.succeeds("podman healthcheck run nefia")


def start_containers(company: Containers) -> None:
    [up] = re.findall(r"`podman-compose (--podman-run-args\S+ up -d)`", prose(PAGE))
    for node in company.nodes:
        company.type(node, PREPARE)
        company.type(node, f"docker compose {up}", shows=False)
        at_leisure(lambda n=node: "run nefia setup" in n.log(), "it says that it waits")
        assert node.inspect("Config.StopTimeout") == "90"
        assert not is_healthy(node)


def set_up_hub(company: Containers, dialogue: str = DIALOGUE) -> None:
    """Go on from the waiting containers until the laptop reaches the server."""
    first, *others = company.nodes
    company.trust_pebble(first)
    told = answer_setup(company, first, SETUP, dialogue)
    if company.is_patient:
        lengthen_timeouts(company, first)
    printed = re.findall(JOIN.removeprefix(f"{INSIDE} ").replace("TOKEN", r"\S+"), told)
    for node, command in zip(others, printed, strict=True):
        company.type(node, f"{INSIDE} {command}")
    [link] = re.findall(rf"https://{NAME}/\S+", told)
    file = company.directory / "laptop.conf"
    file.touch(0o600)
    at_leisure(lambda: connects(company.laptop, PUBLIC_IP, 443), "the portal listens")
    file.write_text(invite_laptop(company, link))
    assert not company.answers()
    company.laptop.run("env", "-C", str(company.directory), *shlex.split(CONNECT))
    company.settled()
    company.say("The laptop reaches the office's server.")


def try_tunnel_test(company: Containers) -> None:
    """It cannot run in the node's container, and names the page, whose command works."""
    leader = company.settled()
    standby = next(node for node in company.nodes if node is not leader)
    told = company.type(standby, f"{INSIDE} nefia tunnel test", fails=True)
    assert re.search(rf"not tested .*{PAGE}", told)
    told = company.type(standby, f"{TUNNEL_TEST} {SERVER}:80")
    assert re.search(r"(?m)^connect +ok", told)


def lengthen_timeouts(company: Containers, first: ContainerHost) -> None:
    """The machines that join get the same timeouts."""
    file = first.volume / "config/nefia.yaml"
    raft = f"cluster:\n  raft: {json.dumps(PATIENT)}\n"
    file.write_text(file.read_text().replace("cluster:\n", raft))
    company.type(first, "docker restart -t 90 nefia", shows=False)
    at_leisure(lambda: ask(first, "status").get("is_leader"), "it leads")


def add_services(company: Containers) -> None:
    """A push brings a command and the Reactor to all nodes, and a unit is refused."""
    first = company.nodes[0]
    file = first.volume / "config/nefia.yaml"
    text = file.read_text()
    file.write_text(text + UNIT)
    assert "in a container" in company.type(first, f"{INSIDE} nefia config check", fails=True)
    file.write_text(text + MORE_SERVICES)
    company.type(first, f"{INSIDE} nefia config push --yes")
    leader = company.settled()
    company.type(leader, f"{INSIDE} nefia service list -o wide")
    company.type(leader, f"{INSIDE} nefia service restart job")
    reloads = leader.log().count("reload")
    company.type(leader, "docker exec nefia sh -c 'kill -HUP 1'", shows=False)
    at_leisure(lambda: leader.log().count("reload") > reloads, "the daemon has reloaded")


def sign_in_by_provider(company: Containers) -> None:
    """The provider listens on the leader's loopback, which its container shares."""
    leader = company.settled()
    file = leader.volume / "config/nefia.yaml"
    secret = file.with_name("portal-secret")
    secret.touch(0o600)
    secret.write_text(SECRET)

    async def sign_in(browser: Browser) -> str:
        start = await browser.client.get(f"{browser.url}/openid/start", follow_redirects=False)
        answer = urlencode(provider.authorize(start.headers["location"]))
        return (await browser.open(f"{browser.url}/openid/callback?{answer}")).text

    with ExitStack() as stack:
        with ThreadPoolExecutor(1, initializer=leader.host.move_thread_here) as there:
            provider = there.submit(stack.enter_context, FakeProvider()).result()
        openid = {
            "issuer": provider.issuer,
            "client_id": CLIENT,
            "client_secret_file": f"/etc/nefia/{secret.name}",
            "claim": "groups",
            "staff": ["staff"],
        }
        portal = "    kind: portal\n"
        with_provider = f"{portal}    openid: {json.dumps(openid)}\n"
        file.write_text(file.read_text().replace(portal, with_provider))
        company.type(leader, f"{INSIDE} nefia config push --yes")
        assert company.settled() is leader
        page = company.browse(sign_in)
    assert "My devices" in page, page
    company.say("Anna has signed in by OpenID Connect.")


def work_while_stopped(company: Containers) -> None:
    """A stopped leader leaves nothing on its host, and its files serve another container."""
    node = company.settled()
    stop, recover, start = RECOVER
    company.type(node, stop, shows=False)
    assert node.inspect("State.ExitCode") == "0"
    assert not [each for each in leftovers(node) if re.search(f"nefia|wg0|{VIRTUAL_IP}", each)]
    assert "is correct" in company.type(node, re.sub("cluster recover.*", "config check", recover))
    company.type(node, start, shows=False)
    company.settled()


def await_reactor(company: Containers) -> None:
    """It runs its command for the event of the last failover."""
    leader = company.settled()
    at_leisure(lambda: leader.succeeds(f"{INSIDE} test -e /tmp/heard"), "the Reactor has acted")


def leftovers(node: ContainerHost) -> set[str]:
    """Return the virtual IP, links, tables and rules of iptables that the host has."""
    links = re.findall(r"(?m)^(?!veth)\w+", node.host.run("ip", "-brief", "link"))
    tables = node.host.run("nft", "list", "tables").splitlines()
    rules = node.host.run("iptables", "-S", "FORWARD").splitlines()
    addresses = [VIRTUAL_IP] if has_address(node.host, VIRTUAL_IP) else []
    return {*addresses, *links, *tables, *rules}


def await_successor(company: Containers, old: ContainerHost) -> None:
    others = [node.host for node in company.nodes if node is not old]
    until(lambda: any(has_address(host, VIRTUAL_IP) for host in others), "the address has moved")
    at_leisure(company.answers, "the laptop reaches the server again")


def kill(company: Containers, node: ContainerHost) -> None:
    company.type(node, "docker kill nefia", shows=False)
    await_successor(company, node)
    assert any("table" in each and "nefia" in each for each in leftovers(node))
    began = time.monotonic()
    company.type(node, "docker start nefia", shows=False)
    until(lambda: ask(node, "status").get("state") == "Follower", "it follows", SETTLE_SECONDS)
    assert "portal_socket_failed" not in node.log()
    company.seconds["start, until the node follows"].append(time.monotonic() - began)


def pause(company: Containers, node: ContainerHost) -> None:
    company.type(node, "docker pause nefia", shows=False)
    await_successor(company, node)
    assert "wg0" in leftovers(node)
    company.type(node, "docker unpause nefia", shows=False)


def upgrade(company: Containers, leader: ContainerHost) -> None:
    """Upgrade all nodes, the leader last."""
    company.upgrades += 1
    version = f"{nefia.__version__}.post{company.upgrades}"
    for node in sorted(company.nodes, key=lambda each: each is leader):
        before = node.inspect("Image")
        file = company.directory / "next/Containerfile"
        file.parent.mkdir(exist_ok=True)
        file.write_text(NEXT_IMAGE.format(image=before, version=version))
        node.run("podman", "build", "--network=host", f"--tag={IMAGE}", str(file.parent))
        company.type(node, RECREATE, shows=False)
        assert node.inspect("Image") != before
        at_leisure(partial(node.succeeds, CHECK), "the check succeeds")
    members = ask(leader, "members")["members"]
    assert [each["version"] for each in members] == [version] * len(company.nodes)


def crash(company: Containers, node: ContainerHost) -> None:
    """Only the daemon dies. Its guard proves that the services are gone."""
    started_at = node.inspect("State.StartedAt")
    for pid in node.host.processes():
        if Path(f"/proc/{pid}/cmdline").read_bytes().endswith(b"\0nefia\0daemon\0"):
            os.kill(pid, signal.SIGKILL)
    await_successor(company, node)
    company.settled()
    assert node.inspect("State.StartedAt") == started_at
    assert "daemon_restarts" in node.log()


def go_through(
    company: Containers, observer: Observer, event: Callable[[Containers, ContainerHost], None]
) -> None:
    old = company.settled()
    of_standby = leftovers(next(node for node in company.nodes if node is not old))
    observer.read()  # From here on it sees the old hub, which answers as the connections open.
    with open_connections(company) as traffic:
        event(company, old)
        assert company.settled() is not old
        assert lost_among(traffic) == {}
    at_leisure(lambda: leftovers(old) == of_standby, f"{old.name} has only {of_standby}")
    seen = observer.read()
    for service in (VIRTUAL_IP, TUNNEL):
        # On a busy machine, the successor may hand over once more.
        keys = [(service, mac_of(node.name)) for node in company.nodes]
        spans = sorted(seen[key] for key in keys if key in seen)
        gaps = [first - last for (_, last), (first, _) in pairwise(spans)]
        assert spans[0] == seen[service, mac_of(old.name)]
        assert min(gaps) > 0, f"{service} had two owners: {seen}"
        company.seconds[f"{event.__name__}: {service} has no owner"].append(gaps[0])
    company.seconds[f"{event.__name__}: a stream pauses"].append(traffic[STREAM].pause)
    company.say(f"After the {event.__name__}: one owner at a time, and no connection is lost.")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.containers")
    parser.add_argument("--rounds", type=int, default=1, help="of each event (default 1)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--patient", action="store_true", help="long timeouts, for a busy machine")
    mode.add_argument("--beside-units", action="store_true", help="time a hub under systemd too")
    options = parser.parse_args()
    store = build_image()
    with scratch() as directory, Containers(directory, store, has_virtual_ip=False) as company:
        company.is_patient = options.patient
        start_containers(company)
        set_up_hub(company)
        assert all(map(is_healthy, company.nodes))
        try_tunnel_test(company)
        add_services(company)
        sign_in_by_provider(company)
        # All of the tunnel's packets pass the router.
        observer = Observer(company.router, [VIRTUAL_IP])
        for event in (kill, pause, upgrade, crash) * options.rounds:
            go_through(company, observer, event)
        await_reactor(company)
        work_while_stopped(company)
        size = company.nodes[0].run("podman", "image", "inspect", "--format={{.Size}}", IMAGE)
    if options.beside_units:
        for event, seconds in unit_failovers.stream_pauses(options.rounds).items():
            company.seconds[f"{event}: a stream pauses, under systemd"] = seconds
    print(f"The image has {int(size.stdout) / 1e6:.0f} MB. The medians of {options.rounds}:")
    for what, seconds in sorted(company.seconds.items()):
        print(f"{statistics.median(seconds):7.2f} s  {what}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    main()
