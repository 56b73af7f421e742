"""What a hub from `nefia setup` says on its ordinary days, in status, the alerts and the portal.

The words are kept in fixtures/ordinary-days, so that a review shows each change of them.
"""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nefia.provisioning.ca_holder import PATIENCE_SECONDS
from tests.lab import faults
from tests.lab.daemon import PATIENT
from tests.lab.guided_hub import GuidedHub
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine, nspawn
from tests.lab.procedures import MANUAL, PUSH, append, lead_with
from tests.lab.site import PASSED_OVER_SECONDS, Site
from tests.trials.transcripts import Transcript
from tests.waiting import at_leisure

MAX_WORDS = 60
SETTLED_SECONDS = PATIENCE_SECONDS + 6
"""By then every consequence of a fault has become a warning."""
WORKER = """\
  - name: jobs
    kind: command
    run: [nefia, queue, work, --queue, jobs, --, sh, -c, "until [ -e /run/go ]; do sleep 1; done"]
    stop_timeout: 5m
"""
CLOSE_PORT = """table inet office {
    chain input { type filter hook input priority 0; tcp dport 9700 drop; udp dport 9700 drop; }
}"""


class Day(Transcript):
    """Writes down what a hub's reader is told, and holds each text to the rules."""

    def __init__(self, hub: GuidedHub) -> None:
        super().__init__(hub.chat)
        self.hub = hub

    def status(self, machine: NspawnMachine, cause: str = "") -> None:
        """`cause` is the code of the one cause that it must name, or "" for none."""
        said = machine.cli("status").stderr
        assert re.findall(r"(?m)^  code: (\w+)$", said) == ([cause] if cause else []), said
        assert len(said.split()) <= MAX_WORDS, said
        self.note(f"nefia status on {machine}", said)

    def portal(self) -> None:
        page = self.hub.page("/machines")
        entries = [each for each in page.all("details") if "data-code" in each.attrs]
        assert len(entries) <= 1, page.text
        texts = [page.one(id=each).text for each in ("survives", "summary")]
        lines = "\n".join([*texts, *(each.text for each in entries)]).splitlines()
        self.note("the portal", "\n".join(" ".join(it.split()) for it in lines if it.strip()))

    def alerts(self, *titles: str) -> list[str]:
        posts = super().alerts(*titles)
        assert all(len(re.findall(r"\[\w+\]", each)) <= 1 for each in posts)
        return posts


@pytest.fixture(scope="module")
def hub(image: Path) -> Iterator[GuidedHub]:
    with scratch() as disks, Site(disks, nspawn(image), count=0, network=MANUAL) as site:
        yield GuidedHub(site, PATIENT)


@pytest.fixture
def day(hub: GuidedHub) -> Day:
    """Each day begins with node-1 as the leader of a cluster that has nothing to report."""
    lead_with(hub.site, hub.site.machines[0])
    await_calm(hub.site)
    return Day(hub)


def codes_on(machine: NspawnMachine) -> set[str]:
    return {each["code"] for each in machine.json("status")["verdict"]["conditions"]}


def await_calm(site: Site) -> None:
    def is_calm() -> bool:
        is_open = site.serving().call("conditions")["conditions"]
        return not is_open and not any(map(codes_on, site.machines))

    site.healthy()
    at_leisure(is_calm, "only the lasting notices are left", PASSED_OVER_SECONDS, pause=2)


def await_outage_of(machine: NspawnMachine, site: Site) -> None:
    """Wait until what is said of a machine that is off no longer changes.

    The leader records its silence after five heartbeat timeouts, which in this lab is about
    SETTLED_SECONDS. Only then does the portal say since when.
    """

    def is_settled() -> bool:
        conditions = site.serving().json("status")["verdict"]["conditions"]
        recorded = [(each["code"], each["node_id"]) for each in conditions if each["since"]]
        is_pending = any(each["code"] == "pending_warning" for each in conditions)
        return ("member_unreachable", str(machine)) in recorded and not is_pending

    time.sleep(SETTLED_SECONDS)
    at_leisure(is_settled, f"the leader has recorded that {machine} is off")


@contextmanager
def shut_down(machine: NspawnMachine) -> Iterator[None]:
    machine.type("systemctl stop nefia")
    with faults.power_loss(machine):
        yield


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_reboot(day: Day, number: int):
    """node-1 leads, and has the CA key."""
    site = day.hub.site
    machine = site.machines[number - 1]
    day.step(f"{machine} is shut down for a reboot")
    others = site.others(machine)
    with shut_down(machine):
        if site.serving() is not others[0]:  # Either may take over, but the words must not vary.
            site.serving().type(f"nefia cluster transfer-leader --to {others[0]}")
        await_outage_of(machine, site)
        for other in others:
            day.status(other, "member_unreachable")
        day.portal()
    day.step(f"{machine} is back")
    await_calm(site)
    day.status(machine)
    day.alerts()
    day.compare(f"reboot-of-{machine}")


def test_patch_day(day: Day):
    site = day.hub.site
    first, second, _ = site.machines
    day.step("node-2 is drained")
    first.type("nefia cluster drain node-2")
    time.sleep(SETTLED_SECONDS)
    day.status(first, "standby_not_ready")
    day.portal()
    day.step("node-2 is switched off")
    with shut_down(second):
        await_outage_of(second, site)
        day.status(first, "member_unreachable")
        day.portal()
    day.step("node-2 is back, and resumed")
    first.type("nefia cluster resume node-2")
    await_calm(site)
    day.status(first)
    day.alerts()
    day.compare("patch-day")


def test_a_dead_standby(day: Day):
    site = day.hub.site
    first, second, third = site.machines
    day.step("node-3 loses its power")
    with faults.power_loss(third):
        day.alerts("node-3 is down")
        await_outage_of(third, site)
        day.status(first, "member_unreachable")
        day.status(second, "member_unreachable")
        day.portal()
    day.step("node-3 is back")
    day.alerts("all clear")
    day.compare("dead-standby")


def test_a_cut_off_standby(day: Day):
    first, second, _ = day.hub.site.machines
    day.step("a firewall closes the Raft port of node-2")
    second.host.run("nft", CLOSE_PORT)
    at_leisure(lambda: "raft_port_unreachable" in codes_on(second), "node-2 sees it")
    day.alerts("node-2 is cut off")
    day.status(first, "member_unreachable")
    day.status(second, "raft_port_unreachable")
    day.portal()
    day.step("the port is open again")
    second.host.run("nft", "delete table inet office")
    day.alerts("all clear")
    day.compare("closed-port")


def test_a_standby_with_another_address(day: Day):
    first, _, third = day.hub.site.machines
    day.step("DHCP gives node-3 another address")
    third.host.shell("ip address flush dev eth0", "ip address add 10.99.0.33/24 dev eth0")
    at_leisure(lambda: "own_address_missing" in codes_on(third), "node-3 sees it")
    day.alerts("node-3 is cut off")
    day.status(first, "member_unreachable")
    day.status(third, "own_address_missing")
    day.portal()
    third.host.shell("ip address flush dev eth0", "ip address add 10.99.0.3/24 dev eth0")
    third.host.shell("ip route add default via 10.99.0.254")
    day.compare("another-address")


def test_a_switchover_beside_a_job(day: Day):
    site = day.hub.site
    first, second, _ = site.machines
    append(first, WORKER)
    first.type(PUSH)
    site.healthy()
    first.type("nefia queue push --queue jobs 1")
    at_leisure(lambda: "leased" in first.ok("queue", "list", "--queue", "jobs"), "the job runs")
    day.step("a switchover to node-2 waits for a job")
    with faults.switchover(first, to=second):
        time.sleep(SETTLED_SECONDS)
        try:
            day.status(first, "worker_awaits_jobs")
            day.status(second, "worker_awaits_jobs")
            day.portal()
        finally:
            first.type("touch /run/go")
    day.step("the job has ended")
    await_calm(site)
    day.status(second)
    day.alerts()
    day.compare("switchover-beside-a-job")


def test_a_new_member(day: Day):
    site = day.hub.site
    first = site.machines[0]
    fourth = site.add_machine()
    day.step("node-4 is invited")
    told = first.type("nefia cluster invite node-4")
    [line] = re.findall(r"(?m)^nefia cluster join.*", told)
    day.status(first)
    day.step("node-4 has joined")
    fourth.type(f"{line} --start")
    time.sleep(SETTLED_SECONDS)
    day.status(first)
    day.status(fourth)
    day.portal()
    day.alerts()
    day.compare("new-member")
