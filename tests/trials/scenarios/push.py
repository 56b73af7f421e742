"""`nefia config push` and `invite --witness` on machines, in the sandbox of the shipped units."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.lab.machines.nspawn import LOOK_SECONDS, Machine
from tests.lab.tunnels import HUB_IN_TUNNEL, new_pair
from tests.trials import killing_daemon
from tests.trials.hub import (
    CONFIG,
    PATIENT_CONFIG,
    Hub,
    changes_go_on,
    elections,
    form,
    join,
    listening,
    status_of,
)
from tests.waiting import until

YAML = "etc/nefia/nefia.yaml"
SCRIPT = "etc/nefia/scripts/report.sh"
SECOND_IP = """\
  - name: second
    kind: address
    address: 10.99.0.20/24
"""
REPORT = """\
  - name: report
    kind: command
    run: [/etc/nefia/scripts/report.sh]
    env: {API_TOKEN: never-shown}
"""
PING_SECONDS = 0.005
AFTERWARDS_SECONDS = 2.0


def edit(hub: Hub, machine: Machine, old: str, new: str, path: str = YAML) -> None:
    """Replace `old`, or append `new` if `old` is empty."""
    hub.say(f"{machine.name}# editor /{path}")
    text = (machine.root / path).read_text()
    assert old in text
    (machine.root / path).write_text(text.replace(old, new) if old else text + new)


def write_script(machine: Machine, word: str) -> None:
    script = machine.root / SCRIPT
    script.parent.mkdir(exist_ok=True)
    script.write_text(f"#!/bin/sh\necho {word} > /run/report\nexec sleep infinity\n")
    script.chmod(0o755)


def reported(machine: Machine) -> str:
    time.sleep(LOOK_SECONDS)
    return machine.run("cat", "/run/report", check=False).stdout.strip()


def versions(hub: Hub) -> set[int | None]:
    time.sleep(LOOK_SECONDS)
    return {status_of(each).get("config_version", {}).get("node") for each in hub.machines}


def answers(hub: Hub, address: str) -> bool:
    return "1 received" in hub.remote.run("ping", "-c1", "-W1", address, check=False)


def files(hub: Hub) -> dict[Path, bytes]:
    trees = [each.root / "etc" / name for each in hub.machines for name in ("nefia", "wireguard")]
    return {p: p.read_bytes() for tree in trees for p in tree.rglob("*") if p.is_file()}


@contextmanager
def undisturbed(hub: Hub) -> Iterator[None]:
    """During the block, nobody is elected and every ping through the tunnel is answered."""
    before = elections(hub)
    log = hub.directory / "ping.log"
    command = f"exec ping -n -D -i {PING_SECONDS} {HUB_IN_TUNNEL} > {log}"
    with hub.remote.start("sh", "-c", command) as ping:
        try:
            time.sleep(1)
            yield
            time.sleep(1)
            assert ping.poll() is None
            replies = [int(n) for n in re.findall(r"from .* icmp_seq=(\d+) ttl", log.read_text())]
            last = replies[-1] + round(AFTERWARDS_SECONDS / PING_SECONDS)
            until(lambda: f"icmp_seq={last} ttl" in log.read_text(), "pings go on")
        finally:
            ping.kill()
    replies = sorted(map(int, re.findall(r"icmp_seq=(\d+) ttl", log.read_text())))
    hub.say(f"{replies[-1]} pings through the tunnel, {replies[-1] - len(replies)} lost")
    times = {int(n): at for at, n in re.findall(r"\[(\S+)\].* icmp_seq=(\d+)", log.read_text())}
    gaps = {n - 1: at for n, at in times.items() if n > 1 and n - 1 not in times}
    assert replies == [*range(1, len(replies) + 1)], f"lost pings, and when: {gaps}"
    assert elections(hub) == before


def change(hub: Hub) -> None:
    """One command changes a virtual IP and adds a service, while one node is off."""
    form(hub, config=PATIENT_CONFIG + SECOND_IP)
    leader = hub.settled()
    pusher, absent = (each for each in hub.machines if each is not leader)
    assert answers(hub, "10.99.0.20")
    edit(hub, absent, "", "# A note of this node.\npriority: 50\n")
    peer = new_pair()
    with undisturbed(hub):
        hub.switch_off(absent)
        edit(hub, pusher, "10.99.0.20", "10.99.0.21")
        edit(hub, pusher, "", REPORT)
        write_script(pusher, "one")
        added = f"\n[Peer]\nPublicKey = {peer.public}\nPresharedKey = {peer.private}\n"
        edit(hub, pusher, "", added + "AllowedIPs = 10.77.0.12/32\n", "etc/wireguard/wg0.conf")
        shown = hub.type(pusher, "nefia config push --yes")
        assert "never-shown" not in shown
        assert peer.private not in shown
        until(lambda: reported(leader) == "one", "the new service runs")
        until(lambda: answers(hub, "10.99.0.21"), "the new address answers")
        assert not answers(hub, "10.99.0.20")
        assert peer.public in hub.type(leader, "wg show wg0 peers")
        hub.switch_on(absent)
        until(lambda: versions(hub) == {1}, "the absent node has caught up")
        assert hub.settled() is leader
    assert "# A note of this node.\npriority: 50\n" in hub.type(absent, f"cat /{YAML}")
    hub.type(leader, f"nefia cluster transfer-leader --to {absent.name}")
    until(lambda: reported(absent) == "one" and answers(hub, "10.99.0.21"), "it runs the new ones")
    assert not answers(hub, "10.99.0.20")
    hub.settled()
    with undisturbed(hub):
        text = (absent.root / YAML).read_text()
        edit(hub, absent, re.search(r"(?s) *- name: report.*never-shown}\n", text)[0], "")
        hub.type(absent, "nefia config push --yes")
        assert "report" not in hub.type(leader, "nefia service list")
        hub.settled()


def broken(hub: Hub) -> None:
    """Followers push the repair and the removal of a service that all nodes have given up on."""
    form(hub, config=CONFIG + SECOND_IP)

    def push_first(machine: Machine, keys: str, *, fails: bool = False) -> None:
        """Push a first service with these keys, or its removal."""
        text = re.sub(r".*name: bad.*\n", "", (machine.root / YAML).read_text())
        added = f"\\1- {{name: bad, kind: hook, {keys}}}\n" if keys else ""
        (machine.root / YAML).write_text(re.sub(r"( *)- name: hub-address", added + r"\g<0>", text))
        hub.type(machine, "nefia config push --yes", fails=fails)

    def all_have_given_up() -> bool:
        time.sleep(LOOK_SECONDS)
        shown = hub.machines[0].run("nefia", "cluster", "members", "-o", "wide").stdout
        return shown.count("times in a row") == len(hub.machines)

    def runs_everything(machine: Machine) -> bool:
        time.sleep(LOOK_SECONDS)
        return {each["state"] for each in status_of(machine)["services"]} == {"running"}

    for remedy, is_stopped in (("on_promote: [/bin/true]", False), ("", False), ("", True)):
        leader = hub.settled()
        push_first(leader, "on_promote: [/bin/false]", fails=True)
        assert (hub.leader(), hub.answers()) == (leader, True)
        hub.type(leader, "nefia cluster transfer-leader")
        until(all_have_given_up, "all nodes have given up")
        leader = hub.leader()
        if is_stopped:
            hub.type(leader, "nefia service stop bad")
            until(hub.answers, "the hub answers")
        pusher = next(each for each in hub.machines if each is not leader)
        term = status_of(leader)["term"]
        push_first(pusher, remedy)
        hub.settled()
        hub.type(pusher, "nefia cluster history --limit 12")
        assert status_of(leader)["term"] == term

    hub.say("the first service breaks on all nodes, and the hub behind it comes back by itself")
    for machine in hub.machines:
        hub.type(machine, "touch /run/ok")
    checked = "check: [test, -e, /run/ok], check_interval: 200ms, start_timeout: 1s"
    push_first(pusher, f"on_promote: [/bin/true], {checked}")
    with listening(hub, "a fault common to all nodes"):
        for machine in hub.machines:
            hub.type(machine, "rm /run/ok")
        until(lambda: all_have_given_up() and hub.answers(), "the hub answers")
        hub.type(pusher, "nefia service list")
        leader = hub.leader()
        hub.type(leader, "touch /run/ok")
        until(partial(runs_everything, leader), "the service is back")
        # The others would stay suspect for minutes, unless their configuration changed.
        push_first(pusher, "")


def refusals(hub: Hub) -> None:
    """Each refused push leaves all files as they were."""
    first, second, third = form(hub)
    edit(hub, second, "", "  - {name: rules, kind: hook, on_promote: [only-here]}\n")
    for machine in (first, second):
        hub.type(machine, "ln -s /bin/true /usr/local/bin/only-here")

    def refused(machine: Machine, command: str, reason: str) -> None:
        before = files(hub)
        assert reason in hub.type(machine, command, fails=True)
        assert files(hub) == before
        assert versions(hub) == {None}

    refused(second, "runuser -u nobody -- nefia config push --yes", "only root may push")
    refused(second, "nefia config push --yes", "node-3: only-here")
    hub.type(third, "ln -s /bin/true /usr/local/bin/only-here")
    refused(second, "nefia config push", "needs confirmation")
    pid = "$(systemctl show --value -p MainPID nefia)"
    assert "PRIVATE" not in hub.type(
        second, f"cat /proc/{pid}/root/etc/nefia/operator-key.pem || true", shows=False
    )
    hub.type(second, "systemctl stop nefia nefia-guard")
    hub.type(second, "mv /etc/nefia/operator-key.pem /root && systemctl start nefia")
    refused(second, "nefia config push --yes", "this node has no operator key")
    for machine in hub.machines:
        edit(hub, machine, "tls_enabled: true", "tls_enabled: false")
        hub.type(machine, "systemctl restart nefia")
    hub.leader()
    refused(first, "nefia config push --yes", "a push needs TLS")


def killed(hub: Hub) -> None:
    """The leader dies at each step, of its own push and of a follower's. All nodes converge."""
    form(hub, config=PATIENT_CONFIG)
    for machine in hub.machines:
        killing_daemon.install(machine)
        hub.type(machine, "systemctl daemon-reload && systemctl restart nefia")
    leader = hub.settled()
    edit(hub, leader, "", REPORT)
    write_script(leader, "word-1")
    hub.type(leader, "nefia config push --yes")
    version, word = 1, "word-1"
    cases = [(step, True) for step in killing_daemon.STEPS]
    cases += [(step, False) for step in killing_daemon.STEPS_OF_EVERY_NODE]
    with changes_go_on(hub):
        for number, (step, is_own) in enumerate(cases, 2):
            leader = hub.settled()
            pusher = leader if is_own else hub.follower()
            hub.say(f"{leader.name} will be killed at: {step}")
            flag = leader.root / "etc/nefia/kill-at"
            flag.write_text(step)
            write_script(pusher, f"word-{number}")
            told = hub.type(pusher, "nefia config push --yes || true")
            until(lambda flag=flag: not flag.exists(), "the leader has died at that step")
            if is_own and step == "check":  # The operator has not confirmed anything yet.
                assert "in force" not in told
                write_script(pusher, word)
            else:
                version, word = version + 1, f"word-{number}"
            until(lambda v=version: versions(hub) == {v}, f"all nodes have version {version}")
            scripts = {(each.root / SCRIPT).read_bytes() for each in hub.machines}
            assert [word.encode() in each for each in scripts] == [True]
            leader = hub.settled()
            until(lambda m=leader, w=word: reported(m) == w, "the leader runs that version")


def history(hub: Hub) -> None:
    """Neither an earlier snapshot nor a recovery changes the files or the trusted key."""
    first, *others = form(hub)
    hub.type(first, "nefia snapshot save /var/tmp/early.snapshot")
    edit(hub, first, "", SECOND_IP)
    hub.type(first, "nefia config push --yes")
    before = files(hub)
    hub.settled()
    hub.type(first, "nefia snapshot restore /var/tmp/early.snapshot")
    hub.settled()
    assert (versions(hub), files(hub)) == ({1}, before)
    for machine in others:
        hub.switch_off(machine)
    before = files(hub)
    hub.type(first, "systemctl stop nefia")
    hub.type(first, "nefia cluster recover --lost node-2 --lost node-3")
    hub.type(first, "systemctl start nefia")
    until(lambda: answers(hub, "10.99.0.20"), "the survivor runs the pushed services")
    assert (versions(hub), files(hub)) == ({1}, before)
    assert "Nothing to push" in hub.type(first, "nefia config push --yes")
    edit(hub, first, "10.99.0.20", "10.99.0.21")
    assert "Version 2 is in force" in hub.type(first, "nefia config push --yes")


def witness(hub: Hub) -> None:
    """Two servers and a witness without WireGuard survive the loss of each."""
    first, _ = form(hub, 2)
    third = hub.add("node-3")
    hub.type(
        third, "apt-get purge --yes wireguard-go; rm /usr/bin/wg /usr/bin/wg-quick", shows=False
    )
    join(hub, first, third, "--witness")
    until(lambda: status_of(hub.leader())["failure_tolerance"] == 1, "the witness votes")
    hub.settled()
    edit(hub, first, "", SECOND_IP)
    hub.type(first, "nefia config push --yes")
    hub.settled()
    hub.type(third, "nefia cluster status --check; nefia cluster members -o wide")
    hub.type(third, "nefia config push --yes", fails=True)
    key = re.search(r"PrivateKey = (\S+)", (first.root / "etc/wireguard/wg0.conf").read_text())[1]
    edit(hub, third, "may_lead: false", "may_lead: true")
    hub.type(third, "systemctl restart nefia")
    until(lambda: "gets no files" in status_of(third).get("warning", ""), "its claim is refused")
    edit(hub, third, "may_lead: true", "may_lead: false")
    hub.type(third, "systemctl restart nefia")
    hub.type(third, f"! grep -rlF '{key}' /etc/nefia /etc/wireguard /var/lib/nefia", shows=False)
    assert not (third.root / "etc/nefia/operator-key.pem").exists()
    with changes_go_on(hub):
        for machine in [*hub.machines]:
            leader = hub.settled()
            if machine not in (leader, third):
                hub.type(leader, f"nefia cluster transfer-leader --to {machine.name}")
                hub.settled()
            with listening(hub, f"loss of {machine.name}"):
                hub.switch_off(machine)
                until(lambda: hub.answers() and answers(hub, "10.99.0.20"), "the hub answers")
                assert hub.leader() is not third
                hub.switch_on(machine)


SCENARIOS = (change, broken, refusals, killed, history, witness)
