"""Certificates renew themselves, and a lost CA is replaced, under the shipped units."""

import time
from concurrent.futures import ThreadPoolExecutor

from nefia.tls.ca_rotation import RETIRED_CA_KEY
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, STATEMENTS
from nefia.tls.own_ca import RENEWAL_SPREAD
from tests.lab import faults
from tests.lab.manual_hub import ManualHub
from tests.lab.procedures import follower, join, status_of
from tests.lab.site import Site
from tests.lab.watches import changes_go_on, listening
from tests.trials.scenarios.steps import rotate_line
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


def require_one_new_ca(site, old_ca):
    def converged():
        cas = {content(each, CA) for each in site.powered}
        return len(cas) == 1 and old_ca not in min(cas) and min(cas).count(b"BEGIN") == 1

    at_leisure(converged, "all nodes trust only the new CA")
    site.healthy()
    [holder] = [each.node_id for each in site.powered if content(each, CA_KEY)]
    at_leisure(
        lambda: {status_of(each).get("ca_key_on") for each in site.powered} == {holder},
        "all nodes have found the CA key",
    )


def test_certificates_renew_themselves_without_a_pause(site: Site, hub: ManualHub, timeouts):
    """Short-lived certificates are renewed ten times, through a follower, in one term."""
    first, second, _ = machines = hub.form(timeouts)
    first.type(f"nefia cluster transfer-leader --to {second}")
    for machine in machines:
        options = f"--directory /etc/nefia --lifetime {LIFETIME_SECONDS}s"
        first.type(f"nefia cert issue --node {machine} {options}")
    for machine in machines:
        for name in (KEY, CERT):
            file_of(machine, name).write_bytes(content(first, f"{machine}/{name}"))
    keys = [content(machine, KEY) for machine in machines]
    seen = {machine.node_id: {content(machine, CERT)} for machine in machines}
    term = site.healthy().status()["term"]
    with listening(site, hub.remote) as silence:
        deadline = time.monotonic() + (RENEWALS + 1) * LIFETIME_SECONDS * (0.5 + RENEWAL_SPREAD)
        while min(map(len, seen.values())) <= RENEWALS:
            assert time.monotonic() < deadline, {name: len(each) for name, each in seen.items()}
            time.sleep(1.0)
            for machine in machines:
                seen[machine.node_id].add(content(machine, CERT))
                assert "certificate" not in status_of(machine).get("warning", "")
    assert site.leader() is second
    assert second.status()["term"] == term
    assert "leadership_ends" not in second.journal("nefia")
    assert silence.seconds < MAX_SILENCE_SECONDS
    assert [content(machine, KEY) for machine in machines] == keys
    first.type("systemctl restart nefia")
    site.healthy()


def test_a_lost_ca_is_replaced_without_a_pause(site: Site, hub: ManualHub, timeouts):
    """The only CA key is lost. Later a member is absent from a rotation, and is invited again."""
    first, second, third = hub.form(timeouts)
    old_ca = content(second, CA)
    first.switch_off()
    at_leisure(lambda: "CA key" in status_of(second).get("warning", ""), "status warns")
    second.type("nefia cluster status")
    second.type("nefia cluster invite node-4", fails=True)
    site.leader().type(f"nefia cluster remove-peer --id {first} --revoke")
    line = rotate_line(site)
    second.type("nefia cert rotate-ca </dev/null", fails=True)
    as_nobody = f"setpriv --reuid nobody --clear-groups {line}"
    assert "only root may use" in second.type(as_nobody, fails=True)
    term = site.leader().status()["term"]
    hub.client.await_service()
    with changes_go_on(site), listening(site, hub.remote) as silence:
        second.type(line)
    assert site.leader().status()["term"] == term
    assert silence.seconds < MAX_SILENCE_SECONDS
    require_one_new_ca(site, old_ca)
    fourth = site.add_machine()
    join(second, fourth)
    site.healthy()
    fourth.type("nefia cluster members")

    old_ca = content(second, CA)
    with faults.power_loss(third):
        leader = site.leader()
        assert "will be locked out" in fourth.type(rotate_line(site))
        assert content(second, RETIRED_CA_KEY)
    leader.type("nefia cluster status")
    fourth.type(f"nefia cluster remove-peer --id {third} --forward")
    away = "mkdir /root/old && mv /etc/nefia/nefia.yaml /etc/nefia/*.pem /root/old"
    third.type(f"systemctl stop nefia && {away}")
    join(fourth, third)
    require_one_new_ca(site, old_ca)
    third.type("nefia cluster members")


def test_a_rotation_survives_the_loss_of_the_leader(site: Site, hub: ManualHub, timeouts):
    """The leader loses its power at each step, with the command on a follower and on itself."""
    hub.form(timeouts)
    for step in ("signed", "committed", "trust", "switch", "distrust"):
        kill_leader_at(hub, step, follower(site))
    kill_leader_at(hub, "trust", site.healthy())


def kill_leader_at(hub, step, operators):
    site = hub.site
    leader = site.leader()
    line = rotate_line(site)
    old = {name: content(leader, name) for name in (CA, CERT, STATEMENTS)}
    has_reached = {
        "signed": lambda: any(file_of(operators, "").glob(f"{CA_KEY}.{'?' * 16}")),
        "committed": lambda: content(leader, STATEMENTS) != old[STATEMENTS],
        "trust": lambda: content(leader, CA) != old[CA],
        "switch": lambda: content(leader, CERT) != old[CERT],
        "distrust": lambda: old[CA] not in content(leader, CA),
    }[step]
    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(operators.type, line)
        as_soon_as(has_reached, f"the rotation reaches the step {step}")
        with faults.power_loss(leader):
            site.leader()
            hub.client.await_service()
            if step == "trust":  # The others wait for it, and must say so.
                for machine in site.powered:
                    assert "CA rotation" in machine.type("nefia cluster why || true")
        if operators is not leader:
            command.result()
    require_one_new_ca(site, old[CA])
