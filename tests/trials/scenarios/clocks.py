"""The hub comes back by itself from wrong clocks and from 400 days off, under the shipped units.

Containers share the host's clock, so libfaketime changes the date of each daemon alone.
"""

import shutil
import time

from nefia.provisioning.certificates import STEADY_TICKS, TICK_SECONDS
from nefia.tls.keystore import CERT
from tests import faked_time
from tests.trials.hub import PATIENT_CONFIG, form, status_of
from tests.waiting import at_leisure

LIBRARY, OFFSET = "usr/lib/libfaketime.so", "etc/faketime-offset"
ACTED_SECONDS = 2 * STEADY_TICKS * TICK_SECONDS
"""By then a daemon has acted on a wrong date, if it ever does."""


def form_with_own_clocks(hub):
    assert faked_time.LIBRARY, "apt-get install libfaketime"
    variables = faked_time.environment(f"/{LIBRARY}", f"/{OFFSET}")
    settings = "".join(f"Environment={name}={value}\n" for name, value in variables.items())
    for number in (1, 2, 3):
        machine = hub.add(f"node-{number}")
        shutil.copy(faked_time.LIBRARY, machine.root / LIBRARY)
        faked_time.set_offset(machine.root / OFFSET, 0)
        drop_ins = machine.root / "etc/systemd/system/nefia.service.d"
        drop_ins.mkdir(exist_ok=True)
        (drop_ins / "faketime.conf").write_text(f"[Service]\n{settings}")
        machine.run("systemctl", "daemon-reload")
    return form(hub, config=PATIENT_CONFIG)


def set_clocks(hub, machines, days):
    hub.say(f"the clocks of {', '.join(each.name for each in machines)} are off by {days} days")
    for machine in machines:
        faked_time.set_offset(machine.root / OFFSET, days)


def restart(hub, machines, *, days):
    for machine in machines:
        hub.type(machine, "systemctl stop nefia")
    set_clocks(hub, machines, days)
    for machine in machines:
        hub.type(machine, "systemctl start nefia")


def certificates(machines):
    return [(each.root / "etc/nefia" / CERT).read_bytes() for each in machines]


def serves(hub, machines):
    """Wait for a healthy cluster, although status may warn about the date."""
    at_leisure(lambda: all(status_of(m).get("healthy") for m in machines), "all are connected")
    at_leisure(hub.answers, "the hub answers through the tunnel")


def leaps(hub):
    """Clocks leap in both directions: for two seconds or for long, on all nodes or on one."""
    machines = form_with_own_clocks(hub)
    before = certificates(machines)
    for days in (200, -200):
        set_clocks(hub, machines, days)
        time.sleep(2)
        set_clocks(hub, machines, 0)
    time.sleep(ACTED_SECONDS)
    assert certificates(machines) == before

    set_clocks(hub, machines, 200)
    at_leisure(lambda: not {*certificates(machines)} & {*before}, "all renew into the future")
    restart(hub, machines, days=0)
    hub.settled()
    assert certificates(machines) == before

    restart(hub, machines, days=-200)
    serves(hub, machines)
    restart(hub, machines, days=0)
    for machine, days in zip(machines, (400, -400), strict=False):
        restart(hub, [machine], days=days)
        serves(hub, machines)
        at_leisure(
            lambda m=machine: "clock is 400 days" in hub.type(m, "nefia cluster why"),
            "it has compared its date with the others'",
        )
        set_clocks(hub, [machine], 0)
        hub.settled()
    assert certificates(machines) == before


def off_for_400_days(hub):
    """All certificates expire while the hub is off. The node that was revoked before stays out."""
    *members, revoked = machines = form_with_own_clocks(hub)
    hub.type(revoked, "systemctl stop nefia")
    at_leisure(lambda: any(status_of(each).get("is_leader") for each in members), "a member leads")
    hub.type(hub.leader(), f"nefia cluster remove-peer --id {revoked.name} --revoke")
    before = certificates([revoked])
    restart(hub, machines, days=400)
    assert "recover" not in hub.type(members[1], "nefia cluster why")
    serves(hub, members)
    at_leisure(
        lambda: not any("certif" in status_of(m).get("warning", "") for m in members), "well"
    )
    at_leisure(lambda: "was revoked" in status_of(revoked).get("warning", ""), "it is refused")
    assert "invite it again" in hub.type(revoked, "nefia cluster why")
    assert not status_of(revoked)["leader_id"]
    assert certificates([revoked]) == before


SCENARIOS = [leaps, off_for_400_days]
