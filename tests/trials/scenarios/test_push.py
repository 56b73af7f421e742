"""`nefia config push` and `invite --witness` on machines, in the sandbox of the shipped units."""

import re

from tests.lab import faults
from tests.lab.daemon import PATIENT
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.manual_hub import SERVICES, TUNNEL, ManualHub
from tests.lab.observer import Check
from tests.lab.procedures import PUSH, YAML, append, edit, follower, join, lead_with, status_of
from tests.lab.site import Site
from tests.lab.tunnels import new_pair
from tests.lab.watches import changes_go_on
from tests.trials.scenarios import killing_daemon
from tests.trials.scenarios.steps import files, tunnel_key, undisturbed, versions
from tests.waiting import at_leisure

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


def write_script(machine: NspawnMachine, word: str) -> None:
    machine.write(SCRIPT, f"#!/bin/sh\necho {word} > /run/report\nexec sleep infinity\n")


def reported(machine: NspawnMachine) -> str:
    return machine.run("cat", "/run/report", check=False).stdout.strip()


def test_a_push_disturbs_no_other_service(site: Site, hub: ManualHub):
    """One command changes a virtual IP and adds a service, while one node is off."""
    hub.form(PATIENT, SERVICES + SECOND_IP)
    leader = site.healthy()
    pusher, absent = site.others(leader)
    assert hub.answers("10.99.0.20")
    append(absent, "# A note of this node.\npriority: 50\n")
    peer = new_pair()
    with undisturbed(hub):
        with faults.power_loss(absent):
            edit(pusher, "10.99.0.20", "10.99.0.21")
            append(pusher, REPORT)
            write_script(pusher, "one")
            added = f"\n[Peer]\nPublicKey = {peer.public}\nPresharedKey = {peer.private}\n"
            append(pusher, added + "AllowedIPs = 10.77.0.12/32\n", TUNNEL)
            shown = pusher.type(PUSH)
            assert "never-shown" not in shown
            assert peer.private not in shown
            at_leisure(lambda: reported(leader) == "one", "the new service runs")
            at_leisure(lambda: hub.answers("10.99.0.21"), "the new address answers")
            assert not hub.answers("10.99.0.20")
            assert peer.public in leader.type("wg show wg0 peers")
        at_leisure(lambda: versions(site) == {1}, "the absent node has caught up")
        assert site.healthy() is leader
    assert "# A note of this node.\npriority: 50\n" in absent.type(f"cat /{YAML}")
    leader.type(f"nefia cluster transfer-leader --to {absent}")
    at_leisure(
        lambda: reported(absent) == "one" and hub.answers("10.99.0.21"), "it runs the new ones"
    )
    assert not hub.answers("10.99.0.20")
    site.healthy()
    with undisturbed(hub):
        text = (absent.root / YAML).read_text()
        edit(absent, re.search(r"(?s) *- name: report.*never-shown}\n", text)[0], "")
        absent.type(PUSH)
        assert "report" not in leader.type("nefia service list")
        site.healthy()


def test_a_push_repairs_a_broken_service(site: Site, hub: ManualHub, timeouts):
    """Followers push the repair and the removal of a service that no node can start."""
    hub.form(timeouts, SERVICES + SECOND_IP)
    site.observer.waive(Check.WRONG_DOWNTIME, because="the client does not use the broken service")

    def push_last(machine: NspawnMachine, keys: str, *, fails: bool = False) -> None:
        """Push a last service with these keys, or its removal."""
        text = re.sub(r".*name: bad.*\n", "", (machine.root / YAML).read_text())
        added = f"  - {{name: bad, kind: hook, {keys}}}\n" if keys else ""
        machine.write(YAML, text + added)
        machine.type(f"{PUSH} --no-revert", fails=fails)

    def all_have_given_up() -> bool:
        shown = site.powered[0].ok("cluster", "members", "-o", "wide")
        return shown.count("times in a row") == len(site.powered)

    for remedy, is_stopped in (("on_promote: [/bin/true]", False), ("", False), ("", True)):
        leader = site.healthy()
        push_last(leader, "on_promote: [/bin/false]", fails=True)
        assert site.leader() is leader
        assert hub.answers()
        leader.type("nefia cluster transfer-leader")
        at_leisure(hub.answers, "the hub answers beside the failed version's service")
        leader = site.leader()
        if is_stopped:
            leader.type("nefia service stop bad")
        pusher = site.others(leader)[0]
        term = leader.status()["term"]
        push_last(pusher, remedy)
        site.healthy()
        pusher.type("nefia cluster history --limit 12")
        assert leader.status()["term"] == term

    # The service breaks on all nodes, and the hub comes back by itself.
    for machine in site.powered:
        machine.type("touch /run/ok")
    checked = "check: [test, -e, /run/ok], check_interval: 200ms, start_timeout: 1s"
    push_last(pusher, f"on_promote: [/bin/true], {checked}")
    for machine in site.powered:
        machine.type("rm /run/ok")
    at_leisure(lambda: all_have_given_up() and hub.answers(), "the hub answers")
    pusher.type("nefia service list")
    leader = site.leader()
    leader.type("touch /run/ok")
    at_leisure(leader.runs_services, "the service is back")
    # The others would stay suspect for minutes, unless their configuration changed.
    push_last(pusher, "")
    site.healthy()


def test_a_refused_push_changes_no_file(site: Site, hub: ManualHub, timeouts):
    first, second, third = hub.form(timeouts)
    append(second, "  - {name: rules, kind: hook, on_promote: [only-here]}\n")
    for machine in (first, second):
        machine.type("ln -s /bin/true /usr/local/bin/only-here")

    def refused(machine: NspawnMachine, command: str, reason: str) -> None:
        before = files(site)
        assert reason in machine.type(command, fails=True)
        assert files(site) == before
        assert versions(site) == {None}

    refused(second, "runuser -u nobody -- nefia config push --yes", "only root may push")
    refused(second, PUSH, "node-3: only-here")
    third.type("ln -s /bin/true /usr/local/bin/only-here")
    refused(second, "nefia config push", "needs confirmation")
    pid = "$(systemctl show --value -p MainPID nefia)"
    assert "PRIVATE" not in second.type(f"cat /proc/{pid}/root/etc/nefia/operator-key.pem || true")
    second.type("systemctl stop nefia nefia-guard")
    second.type("mv /etc/nefia/operator-key.pem /root && systemctl start nefia")
    refused(second, PUSH, "this node has no operator key")
    for machine in site.powered:
        edit(machine, "tls_enabled: true", "tls_enabled: false")
        machine.type("systemctl restart nefia")
    site.leader()
    refused(first, PUSH, "a push needs TLS")


def test_a_push_survives_the_death_of_the_leader(site: Site, hub: ManualHub):
    """The leader dies at each step, of its own push and of a follower's. All nodes converge."""
    hub.form(PATIENT)
    for machine in site.powered:
        killing_daemon.install(machine)
        machine.type("systemctl daemon-reload && systemctl restart nefia")
    leader = site.healthy()
    append(leader, REPORT)
    write_script(leader, "word-1")
    leader.type(PUSH)
    version = 1
    word = "word-1"
    cases = [(step, True) for step in killing_daemon.STEPS]
    cases += [(step, False) for step in killing_daemon.STEPS_OF_EVERY_NODE]
    with changes_go_on(site):
        for number, (step, is_own) in enumerate(cases, 2):
            leader = site.healthy()
            pusher = leader if is_own else follower(site)
            print(f"{leader} will be killed at: {step}")
            flag = leader.write("etc/nefia/kill-at", step)
            write_script(pusher, f"word-{number}")
            told = pusher.type("nefia config push --yes || true")
            at_leisure(lambda flag=flag: not flag.exists(), "the leader has died at that step")
            if is_own and step == "check":  # The operator has not confirmed anything yet.
                assert "in force" not in told
                write_script(pusher, word)
            else:
                version += 1
                word = f"word-{number}"
            at_leisure(lambda v=version: versions(site) == {v}, f"all nodes have version {version}")
            scripts = {(each.root / SCRIPT).read_bytes() for each in site.powered}
            assert [word.encode() in each for each in scripts] == [True]
            leader = site.healthy()
            at_leisure(lambda m=leader, w=word: reported(m) == w, "the leader runs that version")


def test_a_push_outlasts_a_restore_and_a_recovery(site: Site, hub: ManualHub, timeouts):
    """Neither an earlier snapshot nor a recovery changes the files or the trusted key."""
    first, *others = hub.form(timeouts)
    first.type("nefia snapshot save /var/tmp/early.snapshot")
    append(first, SECOND_IP)
    first.type(PUSH)
    before = files(site)
    site.healthy()
    first.type("nefia snapshot restore /var/tmp/early.snapshot --yes")
    site.healthy()
    assert versions(site) == {1}
    assert files(site) == before
    for machine in others:
        machine.switch_off()
    before = files(site)
    first.type("systemctl stop nefia")
    first.type("nefia cluster recover --lost node-2 --lost node-3")
    first.type("systemctl start nefia")
    at_leisure(lambda: hub.answers("10.99.0.20"), "the survivor runs the pushed services")
    assert versions(site) == {1}
    assert files(site) == before
    assert "Nothing to push" in first.type(PUSH)
    edit(first, "10.99.0.20", "10.99.0.21")
    assert "Version 2 is in force" in first.type(PUSH)


def test_a_witness_votes_and_gets_no_secret(site: Site, hub: ManualHub, timeouts):
    """Two servers and a witness without WireGuard survive the loss of each."""
    first, _ = hub.form(timeouts, count=2)
    third = site.add_machine()
    third.type("apt-get purge --yes wireguard-go; rm /usr/bin/wg /usr/bin/wg-quick")
    join(first, third, "--witness")
    at_leisure(lambda: status_of(site.leader())["failure_tolerance"] == 1, "the witness votes")
    site.healthy()
    append(first, SECOND_IP)
    first.type(PUSH)
    site.healthy()
    third.type("nefia cluster status --check; nefia cluster members -o wide")
    third.type(PUSH, fails=True)
    key = tunnel_key(first)
    edit(third, "may_lead: false", "may_lead: true")
    third.type("systemctl restart nefia")
    at_leisure(
        lambda: "gets no files" in status_of(third).get("warning", ""), "its claim is refused"
    )
    edit(third, "may_lead: true", "may_lead: false")
    third.type("systemctl restart nefia")
    third.type(f"! grep -rlF '{key}' /etc/nefia /etc/wireguard /var/lib/nefia")
    assert not (third.root / "etc/nefia/operator-key.pem").exists()
    site.healthy()
    with changes_go_on(site):
        for machine in site.machines:
            if machine is not third:
                lead_with(site, machine)
            with faults.power_loss(machine):
                at_leisure(lambda: hub.answers() and hub.answers("10.99.0.20"), "the hub answers")
                assert site.leader() is not third
            site.healthy()
