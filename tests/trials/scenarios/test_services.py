"""Services that change by a reload, drift, a hub that cannot start, and the failover's record."""

import re

from tests.lab import faults
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.manual_hub import SERVICES, TUNNEL, ManualHub
from tests.lab.procedures import VIRTUAL_IP, YAML, status_of
from tests.lab.site import Site
from tests.lab.watches import listening
from tests.trials.scenarios.steps import undisturbed
from tests.waiting import at_leisure

SECOND = "  - {{name: second, kind: address, address: {}/24}}\n"
SLEEPER = "  - {{name: {}, kind: command, run: [sleep, '{}']}}\n"
REACTOR = "  - {name: reactor, kind: reactor, rules: [{name: all, do: [{action: alert}]}]}\n"
OLD = "10.99.0.20"
NEW = "10.99.0.21"
BEFORE = SECOND.format(OLD) + SLEEPER.format("kept", 7001) + SLEEPER.format("removed", 7002)
AFTER = SECOND.format(NEW) + SLEEPER.format("kept", 7001) + SLEEPER.format("added", 7003)
TOLERANCE_SECONDS = 0.5
"""The record covers all services, and the ping only the tunnel, with its handshake."""


def set_services(machine: NspawnMachine, services: str) -> None:
    """Replace the services in the machine's nefia.yaml, and reload it."""
    path = machine.root / YAML
    others = re.sub(r"(?m)^services:.*\n(?:[ -].*\n)*", "", path.read_text())
    path.write_text(others + services)
    machine.type("systemctl reload nefia")


def states(machine: NspawnMachine) -> dict[str, str]:
    return {each["name"]: each["state"] for each in status_of(machine).get("services", ())}


def all_run(machine: NspawnMachine, *names: str) -> None:
    at_leisure(lambda: states(machine) == dict.fromkeys(names, "running"), f"{names} run")


def sleepers(machine: NspawnMachine) -> dict[str, str]:
    """Return the PID of each `sleep` of these services, by its argument."""
    listed = machine.run("systemd-cgls", "--no-pager", "--full", "-u", "nefia-guard.service").stdout
    return {seconds: pid for pid, seconds in re.findall(r"(\d+) \S*sleep (700\d)", listed)}


def records(machine: NspawnMachine) -> list[str]:
    events = machine.json("cluster", "history")["events"]
    return [each["detail"] for each in events if each["kind"] == "failover"]


def test_a_reload_changes_only_the_edited_services(site: Site, hub: ManualHub, timeouts):
    """A virtual IP changes and services come and go, first on all nodes but one."""
    hub.form(timeouts, SERVICES + BEFORE)
    leader = site.healthy()
    forgotten, other = site.others(leader)
    term = leader.status()["term"]
    before = sleepers(leader)
    assert [hub.answers(each) for each in (OLD, NEW)] == [True, False]
    with undisturbed(hub):
        for machine in (other, leader):
            set_services(machine, SERVICES + AFTER)
        assert "added" in other.type("nefia service list")
        all_run(leader, "hub-address", "wg0", "second", "kept", "added")
    assert leader.status()["term"] == term
    assert [hub.answers(each) for each in (OLD, NEW)] == [False, True]
    assert sorted(sleepers(leader)) == ["7001", "7003"]
    assert sleepers(leader)["7001"] == before["7001"], "an unchanged service was restarted"
    assert OLD not in leader.type("ip -br address")

    # The forgotten node has every service, but the old address.
    set_services(forgotten, SERVICES + AFTER.replace(NEW, OLD))
    drift = f"configuration of {forgotten} differs"
    at_leisure(lambda: "lacks" not in str(status_of(forgotten)["evidence"]), "it is eligible")
    assert drift in leader.type("nefia cluster status --check", fails=True)
    assert drift in other.type("nefia cluster members")
    other.type(f"nefia cluster transfer-leader --to {forgotten}", fails=True)
    leader.type("nefia cluster transfer-leader")
    assert site.leader() is other
    set_services(forgotten, SERVICES + AFTER)

    # The services that a reload has started are fenced like the others.
    set_services(other, SERVICES + AFTER + SLEEPER.format("late", 7004))
    at_leisure(lambda: "7004" in sleepers(other), "it runs")
    set_services(other, SERVICES + AFTER.replace("7003", "7005"))
    at_leisure(lambda: sorted(sleepers(other)) == ["7001", "7005"], "they have changed")
    with faults.freeze(other):
        at_leisure(
            lambda: "running" in (*states(leader).values(), *states(forgotten).values()), "moved"
        )
        assert sleepers(other) == {}
        assert "10.99.0.2" not in other.type("ip -br address | sed 's,10.99.0.2/,,'")

    # A daemon that has started without services gets a Reactor, and then a guard.
    with hub.client.away(because="the tunnel is no service for a while"):
        for machine in site.powered:
            set_services(machine, "services: []\n")
            machine.type("systemctl restart nefia")
    leader = site.leader()
    term = leader.status()["term"]
    for machine in site.powered:
        set_services(machine, f"services:\n{REACTOR}")
    all_run(leader, "reactor")
    for machine in site.powered:
        set_services(machine, SERVICES + REACTOR)
    assert site.healthy() is leader
    assert leader.status()["term"] == term
    assert leader.type("nefia cluster history").count("reactor runs") == 1


def set_post_up(site: Site, hook: str) -> None:
    """Change the hook on the leader last, where the tunnel then restarts."""
    leader = site.leader()
    for machine in sorted(site.powered, key=lambda each: each is leader):
        path = machine.root / TUNNEL
        text = re.sub(r"PostUp.*\n", "", path.read_text())
        path.write_text(text.replace("[Interface]\n", f"[Interface]\nPostUp = {hook}\n"))
        machine.type("systemctl reload nefia")


def test_the_hub_leaves_a_node_where_it_cannot_start(site: Site, hub: ManualHub, timeouts):
    """One node lacks the firewall's program, which a script of PostUp calls."""
    hub.form(timeouts, SERVICES + 'http:\n  listen: "127.0.0.1:9780"\n')
    leader = site.healthy()
    lacking, other = site.others(leader)
    for machine in (leader, other):
        machine.type("cp /usr/bin/touch /usr/sbin/firewall")
    for machine in site.powered:
        machine.write("etc/wireguard/up.sh", "firewall /run/firewall-is-up\n")
    set_post_up(site, "sh /etc/wireguard/up.sh")
    at_leisure(lambda: "firewall-is-up" in leader.run("ls", "/run").stdout, "the tunnel restarts")
    assert site.healthy() is leader
    earlier = len(records(leader))  # A busy machine may lose a lease while the cluster forms.
    with listening(site, hub.remote) as silence:
        leader.type(f"nefia cluster transfer-leader --to {lacking}")
        at_leisure(lambda: site.leader() is not lacking, "the services move on")
    assert "wg0 has failed on it 3 times" in other.type("nefia cluster members -o wide")
    check_record(site, earlier + 1, silence.seconds)

    leader = site.healthy()
    with listening(site, hub.remote) as silence, faults.power_loss(leader):
        at_leisure(lambda: site.leader() is not lacking and hub.answers(), "the hub is back")
    assert check_record(site, earlier + 2, silence.seconds).startswith(f"{leader} to ")
    leader.type("nefia cluster history")
    assert hub.answers(VIRTUAL_IP)


def check_record(site: Site, count: int, silent_seconds: float) -> str:
    """Compare the newest record with the ping's silence, the log and the metric."""
    leader = site.leader()
    found = records(leader)
    assert len(found) == count, found
    seconds = status_of(leader)["last_failover"]["downtime_ms"] / 1000
    assert abs(seconds - silent_seconds) < TOLERANCE_SECONDS
    assert found[-1] in leader.journal("nefia")
    get = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:9780/metrics').read())"
    assert f"downtime_seconds {seconds}" in leader.run("python3", "-c", get).stdout
    return found[-1]
