"""Certificates renew themselves, and a lost CA is replaced, under the shipped units."""

import re
import time
from concurrent.futures import ThreadPoolExecutor

from nefia.tls.ca_rotation import RETIRED_CA_KEY
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, STATEMENTS
from nefia.tls.own_ca import RENEWAL_SPREAD
from tests.trials.hub import changes_go_on, form, join, listening, status_of
from tests.waiting import as_soon_as, at_leisure

RENEWALS = 10
LIFETIME_SECONDS = 120
MAX_SILENCE_SECONDS = 0.5
"""Pings are 50 ms apart, and a failover would take over a second."""


def file_of(machine, name):
    return machine.root / "etc/nefia" / name


def content(machine, name):
    path = file_of(machine, name)
    return path.read_bytes() if path.exists() else b""


def rotate_line(hub):
    """Return the command with the keys that the machines themselves show."""
    shown = [
        hub.type(each, f"nefia cert inspect /etc/nefia/{CERT}", shows=False)
        for each in hub.machines
    ]
    keys = [re.search(r"Key SHA-256: +(\w+)", text)[1] for text in shown]
    return "nefia cert rotate-ca " + " ".join(f"--confirm {key}" for key in keys)


def require_one_new_ca(hub, old_ca):
    def converged():
        cas = {content(each, CA) for each in hub.machines}
        return len(cas) == 1 and old_ca not in min(cas) and min(cas).count(b"BEGIN") == 1

    at_leisure(converged, "all nodes trust only the new CA")
    hub.settled()
    [holder] = [each.name for each in hub.machines if content(each, CA_KEY)]
    at_leisure(
        lambda: {status_of(each).get("ca_key_on") for each in hub.machines} == {holder},
        "all nodes have found the CA key",
    )


def renewals(hub):
    """Short-lived certificates are renewed ten times, through a follower, in one term."""
    first, second, _ = machines = form(hub)
    hub.type(first, f"nefia cluster transfer-leader --to {second.name}")
    for machine in machines:
        options = f"--directory /etc/nefia --lifetime {LIFETIME_SECONDS}s"
        hub.type(first, f"nefia cert issue --node {machine.name} {options}", shows=False)
    for machine in machines:
        for name in (KEY, CERT):
            file_of(machine, name).write_bytes(content(first, f"{machine.name}/{name}"))
    keys = [content(machine, KEY) for machine in machines]
    seen = {machine.name: {content(machine, CERT)} for machine in machines}
    term = status_of(hub.settled())["term"]
    with listening(hub, f"{RENEWALS} renewals") as silence:
        deadline = time.monotonic() + (RENEWALS + 1) * LIFETIME_SECONDS * (0.5 + RENEWAL_SPREAD)
        while min(map(len, seen.values())) <= RENEWALS:
            assert time.monotonic() < deadline, {name: len(each) for name, each in seen.items()}
            time.sleep(1.0)
            for machine in machines:
                seen[machine.name].add(content(machine, CERT))
                assert "certificate" not in status_of(machine).get("warning", "")
    assert (hub.leader(), status_of(second)["term"]) == (second, term)
    assert "leadership_ends" not in hub.type(second, "journalctl -u nefia", shows=False)
    assert silence.seconds < MAX_SILENCE_SECONDS
    assert [content(machine, KEY) for machine in machines] == keys
    hub.say(f"each certificate was renewed {RENEWALS} times in term {term}")
    hub.type(first, "systemctl restart nefia")
    hub.settled()


def first_node_destroyed(hub):
    """The only CA key is lost. Later a member is absent from a rotation, and is invited again."""
    first, second, third = form(hub)
    old_ca = content(second, CA)
    hub.switch_off(first)
    at_leisure(lambda: "CA key" in status_of(second).get("warning", ""), "status warns")
    hub.type(second, "nefia cluster status")
    hub.type(second, "nefia cluster invite node-4", fails=True)
    hub.type(hub.leader(), f"nefia cluster remove-peer --id {first.name} --revoke")
    line = rotate_line(hub)
    hub.type(second, "nefia cert rotate-ca </dev/null", fails=True)
    as_nobody = f"setpriv --reuid nobody --clear-groups {line}"
    assert "only root may use" in hub.type(second, as_nobody, fails=True)
    term = status_of(hub.leader())["term"]
    at_leisure(hub.answers, "the hub answers through the tunnel")
    with changes_go_on(hub), listening(hub, "a CA rotation") as silence:
        hub.type(second, line)
    assert status_of(hub.leader())["term"] == term
    assert silence.seconds < MAX_SILENCE_SECONDS
    require_one_new_ca(hub, old_ca)
    fourth = hub.add("node-4")
    join(hub, second, fourth)
    hub.settled()
    hub.type(fourth, "nefia cluster members")

    old_ca = content(second, CA)
    hub.switch_off(third)
    leader = hub.leader()
    assert "will be locked out" in hub.type(fourth, rotate_line(hub))
    assert content(second, RETIRED_CA_KEY)
    hub.switch_on(third)
    hub.type(leader, "nefia cluster status")
    hub.type(fourth, f"nefia cluster remove-peer --id {third.name} --forward")
    away = "mkdir /root/old && mv /etc/nefia/nefia.yaml /etc/nefia/*.pem /root/old"
    hub.type(third, f"systemctl stop nefia && {away}")
    join(hub, fourth, third)
    require_one_new_ca(hub, old_ca)
    hub.type(third, "nefia cluster members")


def leader_killed_in_rotation(hub):
    """The leader loses its power at each step, with the command on a follower and on itself."""
    form(hub)
    for step in ("signed", "committed", "trust", "switch", "distrust"):
        kill_leader_at(hub, step, hub.follower())
    kill_leader_at(hub, "trust", hub.settled())


def kill_leader_at(hub, step, operators):
    leader, line = hub.leader(), rotate_line(hub)
    old = {name: content(leader, name) for name in (CA, CERT, STATEMENTS)}
    has_reached = {
        "signed": lambda: any(file_of(operators, "").glob(f"{CA_KEY}.{'?' * 16}")),
        "committed": lambda: content(leader, STATEMENTS) != old[STATEMENTS],
        "trust": lambda: content(leader, CA) != old[CA],
        "switch": lambda: content(leader, CERT) != old[CERT],
        "distrust": lambda: old[CA] not in content(leader, CA),
    }[step]
    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(hub.type, operators, line)
        as_soon_as(has_reached, f"the rotation reaches the step {step}")
        hub.switch_off(leader)
        hub.say(f"{leader.name} was killed at the step {step}")
        hub.leader()
        at_leisure(hub.answers, "the hub answers through the tunnel")
        if step == "trust":  # The others wait for it, and must say so.
            for machine in hub.machines:
                assert "CA rotation" in hub.type(machine, "nefia cluster why || true")
        hub.switch_on(leader)
        if operators is not leader:
            command.result()
    require_one_new_ca(hub, old[CA])


SCENARIOS = [first_node_destroyed, leader_killed_in_rotation, renewals]
