"""Services that change by a reload, drift, a hub that cannot start, and the failover's record."""

from __future__ import annotations

import json
import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.lab.machines.nspawn import Machine
from tests.lab.tunnels import HUB_IN_TUNNEL, PING_SECONDS
from tests.trials.hub import CONFIG, VIRTUAL_IP, Hub, form, listening, status_of
from tests.waiting import at_leisure

SECOND = "  - {{name: second, kind: address, address: {}/24}}\n"
SLEEPER = "  - {{name: {}, kind: command, run: [sleep, '{}']}}\n"
REACTOR = "  - {name: reactor, kind: reactor, rules: [{name: all, do: [{action: alert}]}]}\n"
OLD, NEW = "10.99.0.20", "10.99.0.21"
BEFORE = SECOND.format(OLD) + SLEEPER.format("kept", 7001) + SLEEPER.format("removed", 7002)
AFTER = SECOND.format(NEW) + SLEEPER.format("kept", 7001) + SLEEPER.format("added", 7003)
TOLERANCE_SECONDS = 0.5
"""The record covers all services, and the ping only the tunnel, with its handshake."""


def set_services(hub: Hub, machine: Machine, services: str) -> None:
    """Replace the services in the machine's nefia.yaml, and reload it."""
    path = machine.root / "etc/nefia/nefia.yaml"
    others = re.sub(r"(?m)^services:.*\n(?:[ -].*\n)*", "", path.read_text())
    path.write_text(f"{others}services:{services or ' []'}\n")
    hub.type(machine, "systemctl reload nefia")


def with_hub(services: str) -> str:
    return CONFIG.partition("services:")[2] + services


def states(machine: Machine) -> dict[str, str]:
    return {each["name"]: each["state"] for each in status_of(machine).get("services", ())}


def all_run(machine: Machine, *names: str) -> None:
    at_leisure(lambda: states(machine) == dict.fromkeys(names, "running"), f"{names} run")


def sleepers(machine: Machine) -> dict[str, str]:
    """Return the PID of each `sleep` of these services, by its argument."""
    listed = machine.run("systemd-cgls", "--no-pager", "--full", "-u", "nefia-guard.service").stdout
    return {seconds: pid for pid, seconds in re.findall(r"(\d+) \S*sleep (700\d)", listed)}


def answers(hub: Hub, address: str) -> bool:
    return "1 received" in hub.remote.run("ping", "-c1", "-W1", address, check=False)


def records(machine: Machine) -> list[str]:
    events = json.loads(machine.run("nefia", "cluster", "history", "-o", "json").stdout)["events"]
    return [each["detail"] for each in events if each["kind"] == "failover"]


@contextmanager
def no_ping_is_lost(hub: Hub) -> Iterator[None]:
    log = hub.directory / "pings"
    ping = hub.remote.start("sh", "-c", f"exec ping -n -i {PING_SECONDS} {HUB_IN_TUNNEL} > {log}")
    try:
        time.sleep(1)
        yield
        time.sleep(1)
    finally:
        ping.send_signal(signal.SIGINT)
        ping.communicate()
    sent = int(re.findall(r"(\d+) packets transmitted", log.read_text())[0])
    answered = {int(each) for each in re.findall(r"icmp_seq=(\d+) ttl", log.read_text())}
    lost = set(range(1, sent)) - answered  # The last one may have been on its way.
    hub.say(f"{sent} pings through the tunnel, {len(lost)} lost")
    assert answered
    assert not lost


def reload(hub: Hub) -> None:
    """A virtual IP changes and services come and go, first on all nodes but one."""
    form(hub, config=CONFIG + BEFORE)
    leader = hub.settled()
    forgotten, other = (each for each in hub.machines if each is not leader)
    term, before = status_of(leader)["term"], sleepers(leader)
    assert [answers(hub, each) for each in (OLD, NEW)] == [True, False]
    with no_ping_is_lost(hub):
        for machine in (other, leader):
            set_services(hub, machine, with_hub(AFTER))
        assert "added" in hub.type(other, "nefia service list")
        all_run(leader, "hub-address", "wg0", "second", "kept", "added")
    assert status_of(leader)["term"] == term
    assert [answers(hub, each) for each in (OLD, NEW)] == [False, True]
    assert (sorted(sleepers(leader)), sleepers(leader)["7001"]) == (
        ["7001", "7003"],
        before["7001"],
    )
    assert OLD not in hub.type(leader, "ip -br address")

    hub.say("the forgotten node has every service, but the old address")
    set_services(hub, forgotten, with_hub(AFTER.replace(NEW, OLD)))
    drift = f"configuration of {forgotten.name} differs"
    at_leisure(lambda: "lacks" not in str(status_of(forgotten)["evidence"]), "it is eligible")
    assert drift in hub.type(leader, "nefia cluster status --check", fails=True)
    assert drift in hub.type(other, "nefia cluster members")
    hub.type(other, f"nefia cluster transfer-leader --to {forgotten.name}", fails=True)
    hub.type(leader, "nefia cluster transfer-leader")
    assert hub.leader() is other
    set_services(hub, forgotten, with_hub(AFTER))

    hub.say("the services that a reload has started are fenced like the others")
    set_services(hub, other, with_hub(AFTER + SLEEPER.format("late", 7004)))
    at_leisure(lambda: "7004" in sleepers(other), "it runs")
    set_services(hub, other, with_hub(AFTER.replace("7003", "7005")))
    at_leisure(lambda: sorted(sleepers(other)) == ["7001", "7005"], "they have changed")
    hub.type(other, "systemctl kill --kill-whom=main --signal=STOP nefia")
    at_leisure(
        lambda: "running" in (*states(leader).values(), *states(forgotten).values()), "moved"
    )
    assert sleepers(other) == {}
    assert "10.99.0.2" not in hub.type(other, "ip -br address | sed 's,10.99.0.2/,,'")
    hub.type(other, "systemctl kill --kill-whom=main --signal=CONT nefia")

    hub.say("a daemon that has started without services gets a Reactor, and then a guard")
    for machine in hub.machines:
        set_services(hub, machine, "")
        hub.type(machine, "systemctl restart nefia")
    leader = hub.leader()
    term = status_of(leader)["term"]
    for machine in hub.machines:
        set_services(hub, machine, f"\n{REACTOR}")
    all_run(leader, "reactor")
    for machine in hub.machines:
        set_services(hub, machine, with_hub(REACTOR))
    assert (hub.settled(), status_of(leader)["term"]) == (leader, term)
    assert hub.type(leader, "nefia cluster history", shows=False).count("reactor runs") == 1


def set_post_up(hub: Hub, hook: str) -> None:
    """Change the hook on the leader last, where the tunnel then restarts."""
    leader = hub.leader()
    for machine in sorted(hub.machines, key=lambda each: each is leader):
        path = machine.root / "etc/wireguard/wg0.conf"
        text = re.sub(r"PostUp.*\n", "", path.read_text())
        path.write_text(text.replace("[Interface]\n", f"[Interface]\nPostUp = {hook}\n"))
        hub.type(machine, "systemctl reload nefia")


def cannot_start(hub: Hub) -> None:
    """One node lacks the firewall's program, which PostUp calls, and later a script of PostUp."""
    form(hub, config=CONFIG + 'http:\n  listen: "127.0.0.1:9780"\n')
    leader = hub.settled()
    lacking, other = (each for each in hub.machines if each is not leader)
    for machine in (leader, other):
        hub.type(machine, "cp /usr/bin/touch /usr/sbin/firewall")
    for machine in hub.machines:
        (machine.root / "etc/wireguard/up.sh").write_text("firewall /run/firewall-is-up\n")
    set_post_up(hub, "firewall /run/firewall-is-up")
    at_leisure(lambda: "firewall-is-up" in leader.run("ls", "/run").stdout, "the tunnel restarts")
    said = "firewall, which PostUp of wg0 needs, cannot be run"
    assert said in hub.type(leader, "nefia cluster members -o wide")
    assert said in hub.type(
        leader, f"nefia cluster transfer-leader --to {lacking.name}", fails=True
    )

    set_post_up(hub, "sh /etc/wireguard/up.sh")
    assert hub.settled() is leader
    earlier = len(records(leader))  # A busy machine may lose a lease while the cluster forms.
    with listening(hub, "a switchover to the node where the hub cannot start") as silence:
        hub.type(leader, f"nefia cluster transfer-leader --to {lacking.name}")
        at_leisure(lambda: hub.leader() is not lacking, "the services move on")
    assert "wg0 has failed on it 3 times" in hub.type(other, "nefia cluster members -o wide")
    check_record(hub, earlier + 1, silence.seconds)

    leader = hub.settled()
    with listening(hub, "a power loss") as silence:
        hub.switch_off(leader)
        at_leisure(lambda: hub.leader() is not lacking and hub.answers(), "the hub is back")
        hub.switch_on(leader)
    assert check_record(hub, earlier + 2, silence.seconds).startswith(f"{leader.name} to ")
    hub.type(leader, "nefia cluster history")
    assert answers(hub, VIRTUAL_IP)


def check_record(hub: Hub, count: int, silent_seconds: float) -> str:
    """Compare the newest record with the ping's silence, the log and the metric."""
    leader = hub.leader()
    found = records(leader)
    hub.say(f"recorded: {found[-1]}")
    assert len(found) == count, found
    seconds = status_of(leader)["last_failover"]["downtime_ms"] / 1000
    assert abs(seconds - silent_seconds) < TOLERANCE_SECONDS
    assert found[-1] in leader.run("journalctl", "-u", "nefia").stdout
    get = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:9780/metrics').read())"
    assert f"downtime_seconds {seconds}" in leader.run("python3", "-c", get).stdout
    return found[-1]


SCENARIOS = [reload, cannot_start]
